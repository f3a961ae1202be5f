//! Cluster keys and the key ring. Each image is encrypted with its own data key, which a cluster key in turn encrypts
//! (*wraps*). The key ring also holds earlier cluster keys, so that images stay readable after a key rotation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::error::ImageError;
pub use image_cloud_protocol::id::{ClusterId, ImageNonce, KeyId, UserId};

/// The key with which a cluster wraps data keys. `Debug` output shows only the key ID.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey([u8; 32]);

impl ClusterKey {
    /// Creates a key from bytes, which must be random.
    pub const fn new(bytes: [u8; 32]) -> Self {
        ClusterKey(bytes)
    }

    /// Returns the key ID: eight bytes that reveal nothing about the key.
    pub fn id(&self) -> KeyId {
        KeyId::from_key(&self.0)
    }

    /// Returns the raw key. Store it only where its owner alone can read it.
    pub const fn secret_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "ClusterKey(id {})", self.id())
    }
}

/// A cluster's keys. The current key seals (encrypts) new images, old keys can still unseal, and retired keys are known
/// only by ID.
#[derive(Clone, Debug)]
pub struct KeyRing {
    current: ClusterKey,
    old: BTreeMap<KeyId, ClusterKey>,
    retired: BTreeSet<KeyId>,
}

impl KeyRing {
    /// Creates a key ring. A key listed in `retired` is unusable, even if it is also passed as the current key or an
    /// old key.
    pub fn new(current: ClusterKey, old: impl IntoIterator<Item = ClusterKey>, retired: BTreeSet<KeyId>) -> KeyRing {
        let old_with_ids = old.into_iter().map(|key| (key.id(), key));
        let old = old_with_ids.filter(|(id, _)| !retired.contains(id)).collect();
        KeyRing { current, old, retired }
    }

    /// Returns the key used to seal new images.
    pub const fn current(&self) -> &ClusterKey {
        &self.current
    }

    /// Returns all keys that can unseal, the current key first.
    pub fn keys(&self) -> impl Iterator<Item = &ClusterKey> {
        let old_keys = self.old.values().filter(|key| **key != self.current);
        let all_keys = std::iter::once(&self.current).chain(old_keys);
        all_keys.filter(|key| !self.retired.contains(&key.id()))
    }

    /// Looks up a key by ID.
    ///
    /// # Errors
    /// Returns [`ImageError::RetiredKey`] for a retired key, or [`ImageError::WrongKey`] for an unknown one.
    pub fn key(&self, id: KeyId) -> Result<&ClusterKey, ImageError> {
        if self.retired.contains(&id) {
            return Err(ImageError::RetiredKey { key: id });
        }
        let current_id = self.current.id();
        let key = if id == current_id { Some(&self.current) } else { self.old.get(&id) };
        key.ok_or(ImageError::WrongKey { file: id, own: current_id })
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
    use crate::limits::ImageSizeLimits;
    use crate::seal_header::{DataKey, ImageAccessTerms, ImageKeyWrap, SealedImageHeader};

    fn key(seed: u8) -> ClusterKey {
        ClusterKey::new([seed; 32])
    }

    fn header(key: &ClusterKey) -> SealedImageHeader {
        let wrap = ImageKeyWrap {
            data_key: DataKey([9; 32]),
            terms: ImageAccessTerms::default(),
            media_type: String::new(),
            name: "cat".into(),
        };
        let (cluster, nonce) = (ClusterId([1; 32]), ImageNonce([2; 32]));
        SealedImageHeader::create(&wrap, key, cluster, nonce, 5, &ImageSizeLimits::default()).unwrap()
    }

    #[test]
    fn old_keys_are_accepted_and_retired_keys_are_rejected() {
        let ring = KeyRing::new(key(3), [key(2), key(1)], [key(1).id(), key(7).id()].into());
        for seed in [3, 2] {
            assert_eq!(ring.open(&header(&key(seed))).unwrap().name, "cat", "key {seed}");
        }
        for seed in [1, 7] {
            let error = ring.open(&header(&key(seed))).unwrap_err();
            assert_eq!(error, ImageError::RetiredKey { key: key(seed).id() });
            assert!(error.to_string().contains(&format!("{}, which was retired", key(seed).id())), "{error}");
        }
        let unknown_key_error = ring.open(&header(&key(8))).unwrap_err();
        assert_eq!(unknown_key_error, ImageError::WrongKey { file: key(8).id(), own: key(3).id() });
        let usable_ids: Vec<KeyId> = ring.keys().map(ClusterKey::id).collect();
        assert_eq!(usable_ids, [key(3).id(), key(2).id()]);
    }

    #[test]
    fn retired_key_is_rejected_even_if_current() {
        let ring = KeyRing::new(key(3), [key(3)], [key(3).id()].into());
        assert_eq!(ring.open(&header(&key(3))), Err(ImageError::RetiredKey { key: key(3).id() }));
        assert_eq!(ring.keys().count(), 0);
    }
}
