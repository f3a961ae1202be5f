//! Keys and ids of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::error::ImageError;
pub use image_cloud_base::id::{ClusterId, ImageNonce, KeyId, UserId};

/// The secret under which a cluster wraps data keys. Its debug form shows the key id only.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey([u8; 32]);

impl ClusterKey {
    /// Makes a key of these bytes, which must be random.
    pub const fn new(bytes: [u8; 32]) -> Self {
        ClusterKey(bytes)
    }

    /// The id of the key: eight bytes that reveal nothing about it.
    pub fn id(&self) -> KeyId {
        KeyId::of(&self.0)
    }

    /// The key itself. It may only be written where nobody but its owner can read it.
    pub const fn secret_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "ClusterKey(id {})", self.id())
    }
}

/// The keys of a cluster. The current key seals new images, the old keys still open what they sealed, and of the retired keys only the ids
/// are known.
#[derive(Clone, Debug)]
pub struct KeyRing {
    current: ClusterKey,
    old: BTreeMap<KeyId, ClusterKey>,
    retired: BTreeSet<KeyId>,
}

impl KeyRing {
    /// Makes a ring of these keys. A key whose id is among the retired ones opens nothing, even if it is also the current key or an old
    /// one.
    pub fn new(current: ClusterKey, old: impl IntoIterator<Item = ClusterKey>, retired: BTreeSet<KeyId>) -> KeyRing {
        let old = old.into_iter().map(|key| (key.id(), key)).filter(|(id, _)| !retired.contains(id)).collect();
        KeyRing { current, old, retired }
    }

    /// The key under which new images are sealed.
    pub const fn current(&self) -> &ClusterKey {
        &self.current
    }

    /// All keys that open something, the current one first.
    pub fn keys(&self) -> impl Iterator<Item = &ClusterKey> {
        let all = std::iter::once(&self.current).chain(self.old.values().filter(|key| **key != self.current));
        all.filter(|key| !self.retired.contains(&key.id()))
    }

    /// The key with this id.
    ///
    /// # Errors
    /// [`ImageError::RetiredKey`], and [`ImageError::WrongKey`] for a key that was never in this ring.
    pub fn key(&self, id: KeyId) -> Result<&ClusterKey, ImageError> {
        if self.retired.contains(&id) {
            return Err(ImageError::RetiredKey { key: id });
        }
        let own = self.current.id();
        let found = if id == own { Some(&self.current) } else { self.old.get(&id) };
        found.ok_or(ImageError::WrongKey { file: id, own })
    }
}

impl From<ClusterKey> for KeyRing {
    fn from(current: ClusterKey) -> KeyRing {
        KeyRing { current, old: BTreeMap::new(), retired: BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::header::{DataKey, Header, Terms, Wrap};
    use crate::limits::Limits;

    fn key(seed: u8) -> ClusterKey {
        ClusterKey::new([seed; 32])
    }

    fn header(key: &ClusterKey) -> Header {
        let wrap =
            Wrap { data_key: DataKey([9; 32]), terms: Terms::default(), media_type: String::new(), name: "cat".into() };
        let (cluster, nonce) = (ClusterId([1; 32]), ImageNonce([2; 32]));
        Header::create(&wrap, key, cluster, nonce, 5, &Limits::default()).unwrap()
    }

    #[test]
    fn old_keys_open_images_and_retired_keys_are_refused() {
        let ring = KeyRing::new(key(3), [key(2), key(1)], [key(1).id(), key(7).id()].into());
        for seed in [3, 2] {
            assert_eq!(ring.open(&header(&key(seed))).unwrap().name, "cat", "key {seed}");
        }
        for seed in [1, 7] {
            let error = ring.open(&header(&key(seed))).unwrap_err();
            assert_eq!(error, ImageError::RetiredKey { key: key(seed).id() });
            assert!(error.to_string().contains(&format!("{}, which was retired", key(seed).id())), "{error}");
        }
        let stranger = ring.open(&header(&key(8))).unwrap_err();
        assert_eq!(stranger, ImageError::WrongKey { file: key(8).id(), own: key(3).id() });
        let opening: Vec<KeyId> = ring.keys().map(ClusterKey::id).collect();
        assert_eq!(opening, [key(3).id(), key(2).id()]);
    }

    #[test]
    fn a_retired_key_opens_nothing_even_if_it_is_current() {
        let ring = KeyRing::new(key(3), [key(3)], [key(3).id()].into());
        assert_eq!(ring.open(&header(&key(3))), Err(ImageError::RetiredKey { key: key(3).id() }));
        assert_eq!(ring.keys().count(), 0);
    }
}
