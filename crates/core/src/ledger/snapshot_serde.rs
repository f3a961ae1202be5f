//! Snapshot deserializers that read the ledger's collections element by element. The collections' own `Deserialize`
//! impls preallocate based on the length prefix, so a corrupt length could exhaust memory.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use image_cloud_protocol::ledger::LedgerTime;
use imbl::{OrdMap, OrdSet, Vector};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// Deserializes borrowed bytes with a single copy.
pub(super) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    struct BytesVisitor;
    impl Visitor<'_> for BytesVisitor {
        type Value = Bytes;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
            Ok(Bytes::copy_from_slice(bytes))
        }
    }
    deserializer.deserialize_bytes(BytesVisitor)
}

/// A key in the key-value table.
#[derive(Deserialize)]
#[serde(rename = "Key")]
pub(super) struct SnapshotKvKey(#[serde(deserialize_with = "bytes")] Bytes);

/// An entry in the expiry index: expiry time and key.
#[derive(Deserialize)]
#[serde(rename = "DueKey")]
pub(super) struct KvExpiryIndexEntry(LedgerTime, #[serde(deserialize_with = "bytes")] Bytes);

impl From<SnapshotKvKey> for Bytes {
    fn from(key: SnapshotKvKey) -> Bytes {
        key.0
    }
}

impl From<KvExpiryIndexEntry> for (LedgerTime, Bytes) {
    fn from(KvExpiryIndexEntry(expires, key): KvExpiryIndexEntry) -> (LedgerTime, Bytes) {
        (expires, key)
    }
}

/// Deserializes a map element by element. Keys are read as `Stored` and converted.
pub(super) fn map<'de, Stored, D, K, V>(deserializer: D) -> Result<OrdMap<K, V>, D::Error>
where
    Stored: Deserialize<'de> + Into<K>,
    D: Deserializer<'de>,
    K: Ord + Clone,
    V: Deserialize<'de> + Clone,
{
    struct MapVisitor<Stored, K, V>(PhantomData<(Stored, K, V)>);
    impl<'de, Stored, K, V> Visitor<'de> for MapVisitor<Stored, K, V>
    where
        Stored: Deserialize<'de> + Into<K>,
        K: Ord + Clone,
        V: Deserialize<'de> + Clone,
    {
        type Value = OrdMap<K, V>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("a map")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<OrdMap<K, V>, A::Error> {
            let mut map = OrdMap::new();
            while let Some((key, value)) = access.next_entry::<Stored, V>()? {
                map.insert(key.into(), value);
            }
            Ok(map)
        }
    }
    deserializer.deserialize_map(MapVisitor(PhantomData::<(Stored, K, V)>))
}

/// Deserializes a set element by element. Elements are read as `Stored` and converted.
pub(super) fn set<'de, Stored, D, K>(deserializer: D) -> Result<OrdSet<K>, D::Error>
where
    Stored: Deserialize<'de> + Into<K>,
    D: Deserializer<'de>,
    K: Ord + Clone,
{
    struct SetVisitor<Stored, K>(PhantomData<(Stored, K)>);
    impl<'de, Stored: Deserialize<'de> + Into<K>, K: Ord + Clone> Visitor<'de> for SetVisitor<Stored, K> {
        type Value = OrdSet<K>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("a set")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<OrdSet<K>, A::Error> {
            let mut set = OrdSet::new();
            while let Some(element) = access.next_element::<Stored>()? {
                set.insert(element.into());
            }
            Ok(set)
        }
    }
    deserializer.deserialize_seq(SetVisitor(PhantomData::<(Stored, K)>))
}

/// Deserializes a vector element by element.
pub(super) fn vector<'de, D, T>(deserializer: D) -> Result<Vector<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Clone,
{
    struct VectorVisitor<T>(PhantomData<T>);
    impl<'de, T: Deserialize<'de> + Clone> Visitor<'de> for VectorVisitor<T> {
        type Value = Vector<T>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("a sequence")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Vector<T>, A::Error> {
            let mut vector = Vector::new();
            while let Some(element) = access.next_element()? {
                vector.push_back(element);
            }
            Ok(vector)
        }
    }
    deserializer.deserialize_seq(VectorVisitor(PhantomData))
}
