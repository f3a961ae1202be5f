//! Identifiers and small shared value types: terms, log positions and loads.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A node's user-facing ID, from 1 to 65,535: the `2` in `cloud-node 2` and in `config/cluster.toml`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct NodeId(pub u16);

impl fmt::Display for NodeId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl FromStr for NodeId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse() {
            Ok(0) | Err(_) => {
                Err(format!("\"{text}\" is not a node ID (expected a number from 1 to 65535, e.g. cloud-node 1)"))
            }
            Ok(number) => Ok(NodeId(number)),
        }
    }
}

/// A random ID assigned when a data directory is created, so that a node whose disk was wiped is not mistaken for the
/// previous voter.
///
/// Encoded as a hex string in JSON, because most JSON parsers cannot represent 64-bit integers exactly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, ToSchema)]
#[schema(value_type = String, pattern = "^[0-9a-f]{16}$")]
pub struct Incarnation(pub u64);

impl fmt::Display for Incarnation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

impl FromStr for Incarnation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_valid_hex = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match u64::from_str_radix(text, 16) {
            Ok(number) if is_valid_hex => Ok(Incarnation(number)),
            _ => Err(format!("\"{}\" is not a valid incarnation", text.escape_debug())),
        }
    }
}

impl Serialize for Incarnation {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { serializer.collect_str(self) } else { self.0.serialize(serializer) }
    }
}

impl<'de> Deserialize<'de> for Incarnation {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
        } else {
            u64::deserialize(deserializer).map(Incarnation)
        }
    }
}

/// A member of the Raft group: a node ID and the incarnation of its data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct MemberId {
    /// The node ID.
    pub node: NodeId,
    /// The incarnation of the node's data directory.
    pub incarnation: Incarnation,
}

/// For tests only, including the Raft library's test suite. Maps 3 to node 3 with incarnation 3.
impl From<u64> for MemberId {
    fn from(number: u64) -> Self {
        MemberId { node: NodeId(number as u16), incarnation: Incarnation(number) }
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.node, self.incarnation)
    }
}

/// A Raft term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct Term(pub u64);

impl fmt::Display for Term {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// The position of a log's last entry. Ordered as in Raft: by the term of the last entry, then by its index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct LogPosition {
    /// Term of the last entry; 0 when the log is empty.
    pub term: Term,
    /// The log length, including compacted entries: the last index + 1, or 0 if the log is empty.
    pub length: u64,
}

impl fmt::Display for LogPosition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.term, self.length)
    }
}

/// A node's load in jobs per worker, rounded to two decimals so that rankings match the displayed values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(from = "f64", into = "f64")]
#[schema(value_type = f64, minimum = 0)]
#[schema(as = Load)]
pub struct NodeLoad(u32);

impl NodeLoad {
    /// Creates a load of `hundredths` / 100 jobs per worker.
    pub const fn from_hundredths(hundredths: u32) -> Self {
        NodeLoad(hundredths)
    }

    /// Returns the load in hundredths of a job per worker.
    pub const fn hundredths(self) -> u32 {
        self.0
    }
}

impl From<f64> for NodeLoad {
    /// Rounds to two decimals. NaN and negative values map to 0.
    fn from(jobs_per_worker: f64) -> Self {
        // Float-to-integer casts saturate: NaN becomes 0, and infinity becomes the maximum load.
        NodeLoad((jobs_per_worker * 100.0).round() as u32)
    }
}

impl From<NodeLoad> for f64 {
    fn from(load: NodeLoad) -> f64 {
        f64::from(load.0) / 100.0
    }
}

impl fmt::Display for NodeLoad {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{:02}", self.0 / 100, self.0 % 100)
    }
}

/// Defines an ID type of `$length` bytes, encoded as hex in text and JSON and as raw bytes in binary formats. The
/// optional last argument is a function that extracts the hex digits from alternative input forms.
macro_rules! hexadecimal_id {
    ($(#[$doc:meta])* $name:ident, $length:literal, $description:literal, $pattern:literal $(, $normalize:path)?) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, utoipa::ToSchema)]
        #[schema(value_type = String, pattern = $pattern)]
        pub struct $name(pub [u8; $length]);

        impl std::fmt::Display for $name {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(&data_encoding::HEXLOWER.encode_display(&self.0), formatter)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(self, formatter)
            }
        }

        impl std::str::FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                let digit_count = 2 * $length;
                let parse_error = || {
                    let escaped = text.escape_debug();
                    format!("\"{escaped}\" is not {} (expected {digit_count} hexadecimal digits)", $description)
                };
                let digits = text;
                $(let digits = &*$normalize(digits);)?
                let mut bytes = [0; $length];
                if digits.len() != digit_count {
                    return Err(parse_error());
                }
                let hexadecimal = data_encoding::HEXLOWER_PERMISSIVE;
                hexadecimal.decode_mut(digits.as_bytes(), &mut bytes).map_err(|_| parse_error())?;
                Ok($name(bytes))
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() { serializer.collect_str(self) } else { self.0.serialize(serializer) }
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                use serde::de::Error as _;
                if deserializer.is_human_readable() {
                    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
                } else {
                    <[u8; $length]>::deserialize(deserializer).map($name)
                }
            }
        }
    };
}
pub(crate) use hexadecimal_id;

hexadecimal_id!(
    /// Identifies one logical client request across retries: 32 hexadecimal digits or a UUID, optionally quoted.
    RequestId, 16, "a request ID", r#"^"?([0-9A-Fa-f]{32}|[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12})"?$"#,
    normalize_request_id
);
hexadecimal_id!(
    /// Identifies a cluster's ledger: the BLAKE3-256 hash of its initial membership, including the random incarnations.
    ClusterId, 32, "a cluster ID", "^[0-9A-Fa-f]{64}$"
);
hexadecimal_id!(
    /// Identifies a user: the hash of the public keys they first registered.
    UserId, 32, "a user ID", "^[0-9A-Fa-f]{64}$"
);
hexadecimal_id!(
    /// Identifies a user's current signing and encryption keys by their hash.
    UserKeyId, 8, "a user key ID", "^[0-9A-Fa-f]{16}$"
);
hexadecimal_id!(
    /// Identifies an encrypted image: the BLAKE3-256 hash of its entire header.
    ImageId, 32, "an image ID", "^[0-9A-Fa-f]{64}$"
);
// A key wrap is the part of an encrypted image's header that only nodes can decrypt.
hexadecimal_id!(
    /// The public 32-byte random nonce of one key wrap.
    ImageNonce, 32, "an image nonce", "^[0-9A-Fa-f]{64}$"
);
hexadecimal_id!(
    /// Identifies a cluster key with eight bytes that reveal nothing about the key.
    KeyId, 8, "a cluster key ID", "^[0-9A-Fa-f]{16}$"
);

/// Strips surrounding quotes and UUID dashes from a request ID. Most clients generate UUIDs, and the `Idempotency-Key`
/// specification quotes the value.
fn normalize_request_id(text: &str) -> Cow<'_, str> {
    let unquoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text);
    // A UUID has five groups of digits, separated by dashes.
    let group_lengths = unquoted.split('-').map(str::len);
    let is_uuid = group_lengths.eq([8, 4, 4, 4, 12]);
    if is_uuid { unquoted.replace('-', "").into() } else { unquoted.into() }
}

impl KeyId {
    pub fn from_key(cluster_key: &[u8; 32]) -> KeyId {
        let hash = blake3::derive_key("image-cloud 2026 cluster key id v1", cluster_key);
        KeyId(*hash.first_chunk().expect("hash is 32 bytes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_rounded_to_display_precision() {
        assert_eq!(NodeLoad::from(0.504).to_string(), "0.50");
        assert_eq!(NodeLoad::from(f64::NAN), NodeLoad::from_hundredths(0));
        assert_eq!(f64::from(NodeLoad::from_hundredths(1234)), 12.34);
    }

    #[test]
    fn request_id_round_trips_and_rejects_invalid_input() {
        let id = RequestId([7; 16]);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert!("+7070707070707070707070707070707".parse::<RequestId>().is_err());
        assert!("07".parse::<RequestId>().is_err());
        assert_eq!("AB".repeat(16).parse(), Ok(RequestId([0xab; 16])));
        assert!("é".repeat(16).parse::<RequestId>().is_err());
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(json, "\"07070707070707070707070707070707\"");
        assert_eq!(serde_json::from_str::<RequestId>(&json).unwrap(), id);
    }

    /// Near misses of the UUID and quoted forms must be rejected.
    #[test]
    fn request_id_accepts_uuid_and_quoted_forms() {
        let id = "0123456789abcdef0123456789abcdef".parse::<RequestId>().unwrap();
        let uuid = "01234567-89ab-cdef-0123-456789abcdef";
        for form in [uuid.to_owned(), uuid.to_uppercase(), format!("\"{uuid}\""), format!("\"{id}\"")] {
            assert_eq!(form.parse(), Ok(id), "{form}");
        }
        let invalid_inputs = [
            "\"",
            "\"\"",
            &format!("\"{id}"),
            &format!("\"\"{id}\"\""),
            "0123456789ab-cdef-0123-4567-89abcdef",
            "01234567-89ab-cdef-0123-456789abcde-",
            "01234567-89ab-cdef-0123456789abcdef",
        ];
        for input in invalid_inputs {
            assert!(input.parse::<RequestId>().is_err(), "{input}");
        }
        assert!(format!("\"{}\"", UserId([7; 32])).parse::<UserId>().is_err(), "only request IDs may be quoted");
    }

    /// Many JSON parsers lose precision on 64-bit integers.
    #[test]
    fn incarnation_serializes_as_json_string() {
        let incarnation = Incarnation(u64::MAX - 1);
        let json = serde_json::to_string(&incarnation).unwrap();
        assert_eq!(json, "\"fffffffffffffffe\"");
        assert_eq!(serde_json::from_str::<Incarnation>(&json).unwrap(), incarnation);
        assert!(serde_json::from_str::<Incarnation>("\"+ffffffffffffffe\"").is_err());
    }
}
