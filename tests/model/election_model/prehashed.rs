//! A shared value with a cached hash. Model states share the values that a step leaves unchanged, so each is hashed
//! only once.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrehashedArc<T>(Arc<(u64, T)>);

impl<T: Hash> PrehashedArc<T> {
    pub fn new(value: T) -> Self {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        PrehashedArc(Arc::new((hasher.finish(), value)))
    }
}

impl<T> PrehashedArc<T> {
    pub fn get(&self) -> &T {
        &self.0.1
    }
}

impl<T> Hash for PrehashedArc<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0.0);
    }
}

/// Compares hashes first. The order is arbitrary, but consistent with equality.
impl<T: Ord> Ord for PrehashedArc<T> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.0.cmp(&other.0)
    }
}

impl<T: Ord> PartialOrd for PrehashedArc<T> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
