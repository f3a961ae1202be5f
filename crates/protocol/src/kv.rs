//! The key-value store's HTTP API: JSON request and response bodies, and routes.
//!
//! Keys are UTF-8 in this API. Printable values (see [`as_printable_text`]) are sent as text in `value`, and all others
//! as base64 in `value_base64`.
//!
//! The store is part of the *ledger*, the state that Raft replicates.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::RequestId;
use crate::ledger::{KvOperation, KvOperationResult, KvPrecondition, VersionedKeyValue};
use crate::problem_details::ProblemDetails;

/// Default key length limit: 4 KiB.
pub const DEFAULT_MAX_KEY_BYTES: usize = 4 << 10;
/// Default value size limit: 1 MiB.
pub const DEFAULT_MAX_VALUE_BYTES: usize = 1 << 20;
/// Upper bound for the configurable key limit, in bytes. A key of this length fits in a URL path even if fully
/// percent-encoded.
pub const MAX_KEY_BYTES: usize = 16 << 10;
/// Upper bound for the configurable value limit, in bytes. A value of this size fits in one frame between nodes,
/// including overhead.
pub const MAX_VALUE_BYTES: usize = 1536 << 10;
/// Maximum number of operations per request.
pub const MAX_OPERATIONS: usize = 256;
/// Request size allowance for keys and small values, on top of one maximum-size value. The entire request must fit in
/// one log entry.
pub const MAX_REQUEST_OVERHEAD_BYTES: usize = 64 << 10;

/// Returns the value as text if it is UTF-8 with no control characters other than tabs and line endings. JSON would
/// expand any other control character to six bytes.
pub(crate) fn as_printable_text(value: &[u8]) -> Option<&str> {
    // This loop scans bytes instead of characters. This crate is optimized for size, which makes decoding characters
    // slow: it would take a tenth of the time that a node spends on reads.
    let mut rest = value;
    while let [byte, tail @ ..] = rest {
        match byte {
            b' '..=b'~' | b'\t' | b'\r' | b'\n' => {}
            // All other ASCII characters are control characters.
            0..=0x7f => return None,
            // These two bytes encode the control characters U+0080 to U+009F.
            0xc2 if matches!(tail, [0x80..=0x9f, ..]) => return None,
            _ => {}
        }
        rest = tail;
    }
    std::str::from_utf8(value).ok()
}

/// Returns the `value` and `value_base64` fields. Exactly one is set, depending on whether [`as_printable_text`]
/// accepts the value.
pub fn text_or_base64(value: &[u8]) -> (Option<String>, Option<String>) {
    match as_printable_text(value) {
        Some(text) => (Some(text.to_owned()), None),
        None => (None, Some(BASE64.encode(value))),
    }
}

/// The response to a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename = "Written")]
#[schema(as = Written)]
pub struct KvWriteResponse {
    /// Commit index of the write: the number of log entries up to and including it.
    pub commit: u64,
    /// The ledger revision after the write.
    pub revision: u64,
    /// The result of each operation.
    pub results: Vec<KvOperationResult>,
}

/// The response to a list request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Listed)]
pub struct KvListResponse {
    /// Commit index at which the list was read.
    pub commit: u64,
    /// The ledger revision.
    pub revision: u64,
    /// The items, sorted by key.
    pub items: Vec<KvItem>,
    /// Whether more items exist. To get the next page, pass the last key as `after=`.
    pub more: bool,
}

/// A key with its value and metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Item)]
pub struct KvItem {
    /// The key.
    pub key: String,
    /// The value, if it is UTF-8 without control characters other than tab, line feed and carriage return.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The base64-encoded value, if it cannot be sent as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// The revision at which the key was last modified.
    pub mod_revision: u64,
    /// Number of writes since the key was created.
    pub version: u64,
    /// Expiry time, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_unix_ms: Option<u64>,
}

impl KvItem {
    /// Returns the decoded value.
    ///
    /// # Errors
    /// Fails if `value_base64` is not valid base64.
    pub fn bytes(&self) -> Result<Vec<u8>, String> {
        if let Some(text) = &self.value {
            return Ok(text.clone().into_bytes());
        }
        match &self.value_base64 {
            Some(encoded) => BASE64.decode(encoded).map_err(|error| error.to_string()),
            None => Ok(Vec::new()),
        }
    }
}

impl From<VersionedKeyValue> for KvItem {
    fn from(entry: VersionedKeyValue) -> Self {
        let (text, encoded) = text_or_base64(&entry.value);
        KvItem {
            key: String::from_utf8_lossy(&entry.key).into_owned(),
            value: text,
            value_base64: encoded,
            create_revision: entry.create_revision,
            mod_revision: entry.mod_revision,
            version: entry.version,
            expires_unix_ms: entry.expires.map(|expires| expires.0),
        }
    }
}

/// An event streamed by `GET /api/v1/watch`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Changed)]
pub struct KvWatchEvent {
    /// The revision of the change.
    pub revision: u64,
    /// The key.
    pub key: String,
    /// The key's new value and metadata. Null if the key was deleted or has expired.
    pub item: Option<KvItem>,
}

/// Request body of `POST /api/v1/kv`: operations that are applied atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Batch)]
pub struct KvAtomicBatch {
    /// The operations, applied in order.
    pub operations: Vec<KvBatchOperation>,
}

/// One operation of a [`KvAtomicBatch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[schema(as = BatchOperation)]
pub enum KvBatchOperation {
    /// Sets a key.
    Put {
        /// The key.
        key: String,
        /// The value as text.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        value: Option<String>,
        /// The base64-encoded value, as an alternative to `value`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        value_base64: Option<String>,
        /// Time to live, in milliseconds.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expires_in_ms: Option<u64>,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: String,
    },
    /// Fails the batch unless the key meets a condition. Set exactly one condition.
    Require {
        /// The key.
        key: String,
        /// Require the key to exist (true) or not exist (false).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        present: Option<bool>,
        /// Require the key to have been last modified at this revision.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mod_revision: Option<u64>,
        /// Require this text value. For binary values, use `mod_revision`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        value: Option<String>,
    },
    /// Increments an integer value.
    Add {
        /// The key.
        key: String,
        /// The amount to add.
        by: i64,
        /// The minimum allowed result.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        floor: Option<i64>,
    },
}

impl KvBatchOperation {
    /// Converts the operation to its log representation.
    ///
    /// # Errors
    /// Returns a one-line message unless a `put` has exactly one value and a `require` has exactly one condition.
    pub fn into_operation(self) -> Result<KvOperation, String> {
        Ok(match self {
            KvBatchOperation::Put { key, value, value_base64, expires_in_ms } => {
                let value = match (value, value_base64) {
                    (Some(text), None) => Bytes::from(text),
                    (None, Some(encoded)) => match BASE64.decode(&encoded) {
                        Ok(decoded) => Bytes::from(decoded),
                        Err(error) => return Err(format!("invalid value_base64 for {key:?}: {error}")),
                    },
                    _ => return Err(format!("put {key:?}: exactly one of value and value_base64 is required")),
                };
                KvOperation::Put { key: key.into(), value, expires_in_ms }
            }
            KvBatchOperation::Delete { key } => KvOperation::Delete { key: key.into() },
            KvBatchOperation::Require { key, present, mod_revision, value } => {
                let expect = match (present, mod_revision, value) {
                    (Some(false), None, None) => KvPrecondition::Absent,
                    (Some(true), None, None) => KvPrecondition::Present,
                    (None, Some(revision), None) => KvPrecondition::ModRevision(revision),
                    (None, None, Some(value)) => KvPrecondition::Value(value.into()),
                    _ => {
                        return Err(format!(
                            "require {key:?}: exactly one of present, mod_revision and value is required"
                        ));
                    }
                };
                KvOperation::Require { key: key.into(), expect }
            }
            KvBatchOperation::Add { key, by, floor } => KvOperation::Add { key: key.into(), by, floor },
        })
    }
}

/// Request body of `POST /api/v1/bulk`: independent requests that share one response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Bulk)]
pub struct KvBulkRequest {
    /// The requests. The response is sent after all of them complete.
    pub requests: Vec<KvBulkRequestItem>,
}

/// One request of a [`KvBulkRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[schema(as = BulkRequest)]
pub enum KvBulkRequestItem {
    /// Reads a key.
    Read {
        /// The key.
        key: String,
        /// Read the node's local state, which may be stale.
        #[serde(default)]
        stale: bool,
    },
    /// Applies the operations atomically, like a [`KvAtomicBatch`].
    Write {
        /// The `idempotency-key` of this write, unchanged across retries.
        id: RequestId,
        /// The operations, applied in order.
        operations: Vec<KvBatchOperation>,
    },
}

/// The response to a [`KvBulkRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = BulkAnswers)]
pub struct KvBulkResponse {
    /// The result of each request, in request order.
    #[serde(rename = "answers")]
    pub results: Vec<KvBulkItemResult>,
}

/// The result of one request in a [`KvBulkRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = BulkAnswer)]
pub enum KvBulkItemResult {
    /// The read succeeded.
    Read {
        /// Commit index at which the key was read.
        commit: u64,
        /// The ledger revision.
        revision: u64,
        /// The key and its value. Null if the key does not exist.
        item: Option<KvItem>,
    },
    /// The write succeeded.
    Written(KvWriteResponse),
    /// The request failed.
    Refused(ProblemDetails),
}

/// Response body of `GET /api/v1/cluster/hash`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = StateHash)]
pub struct StateHashResponse {
    /// Number of log entries that this node has applied.
    pub commit: u64,
    /// Hex-encoded BLAKE3-256 hash of the resulting state.
    pub hash: String,
}

/// HTTP routes and headers of the key-value store, shared by the client and the server.
pub mod route {
    use std::borrow::Cow;
    use std::str::Utf8Error;

    use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

    /// `GET` lists keys. `POST` applies a [`KvAtomicBatch`](super::KvAtomicBatch).
    pub const KV: &str = "/api/v1/kv";
    /// A single key: `GET`, `PUT`, `DELETE`, or `POST` to increment.
    pub const KEY: &str = "/api/v1/kv/{key}";
    /// `POST`: a [`KvBulkRequest`](super::KvBulkRequest).
    pub const BULK: &str = "/api/v1/bulk";
    /// `GET`: a [`StateHashResponse`](super::StateHashResponse).
    pub const HASH: &str = "/api/v1/cluster/hash";
    /// `GET`: a stream of [`KvWatchEvent`](super::KvWatchEvent) values as server-sent events. Query: `prefix=`,
    /// `after=REVISION`.
    pub const WATCH: &str = "/api/v1/watch";
    /// The server-sent events comment with which a node ends a watch stream if it may be missing changes.
    pub const WATCH_WITHOUT_QUORUM: &str = "no quorum: this node may be missing changes; hint: resume on another node";

    /// Returns the URL path for a key. Returns `None` for `.` and `..`, which URL parsers treat as dot segments even
    /// when percent-encoded.
    pub fn key_to_path(key: &str) -> Option<String> {
        let is_dot_segment = |segment: &str| matches!(segment, "." | "..");
        if is_dot_segment(key) {
            return None;
        }
        // Leave slashes unescaped for readability, unless the key has empty or dot segments that an HTTP library might
        // normalize.
        let can_keep_slashes = key.split('/').all(|segment| !segment.is_empty() && !is_dot_segment(segment));
        let encode_set = if can_keep_slashes { PATH_ENCODE_SET } else { SEGMENT_ENCODE_SET };
        Some(format!("{KV}/{}", utf8_percent_encode(key, encode_set)))
    }

    /// Extracts the key from a URL path.
    ///
    /// # Errors
    /// Fails if the percent-decoded key is not valid UTF-8.
    pub fn path_to_key(path: &str) -> Result<Cow<'_, str>, Utf8Error> {
        let encoded = path.strip_prefix(KV).and_then(|rest| rest.strip_prefix('/')).unwrap_or_default();
        percent_decode_str(encoded).decode_utf8()
    }

    /// Characters to percent-encode when a key's slashes are preserved.
    const PATH_ENCODE_SET: &AsciiSet = &SEGMENT_ENCODE_SET.remove(b'/');
    /// Characters to percent-encode when a key must be a single path segment. Includes the slash.
    const SEGMENT_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

    /// Response header: the commit index that the response reflects.
    pub const COMMIT: &str = "x-commit";
    /// Response header: the ledger revision.
    pub const REVISION: &str = "x-revision";
    /// Response header for a single key: the revision at which it was created.
    pub const CREATE_REVISION: &str = "x-create-revision";
    /// Response header for a single key: the revision at which it was last modified.
    pub const MOD_REVISION: &str = "x-mod-revision";
    /// Response header for a single key: the number of writes since it was created.
    pub const VERSION: &str = "x-version";
    /// Response header for a single key with a TTL: its expiry time, in Unix milliseconds.
    pub const EXPIRES: &str = "x-expires-unix-ms";
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn parse(text: &str) -> Result<KvOperation, String> {
        serde_json::from_str::<KvBatchOperation>(text).map_err(|error| error.to_string())?.into_operation()
    }

    #[test]
    fn operations_parse_and_ambiguous_ones_are_rejected() {
        let key = Bytes::from("k");
        let value = Bytes::from("v");
        assert_eq!(
            parse(r#"{"op":"put","key":"k","value":"v"}"#),
            Ok(KvOperation::Put { key: key.clone(), value: value.clone(), expires_in_ms: None })
        );
        assert_eq!(
            parse(r#"{"op":"put","key":"k","value_base64":"dg==","expires_in_ms":5}"#),
            Ok(KvOperation::Put { key: key.clone(), value, expires_in_ms: Some(5) })
        );
        assert_eq!(
            parse(r#"{"op":"require","key":"k","present":false}"#),
            Ok(KvOperation::Require { key, expect: KvPrecondition::Absent })
        );
        for invalid in [
            r#"{"op":"put","key":"k"}"#,
            r#"{"op":"put","key":"k","value":"v","value_base64":"dg=="}"#,
            r#"{"op":"put","key":"k","value_base64":"?"}"#,
            r#"{"op":"require","key":"k"}"#,
            r#"{"op":"require","key":"k","present":true,"value":"v"}"#,
            r#"{"op":"drop","key":"k"}"#,
            r#"{"op":"delete","key":"k","prefix":true}"#,
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    /// The server must decode the same key that the client encoded, regardless of URL normalization by the HTTP
    /// library.
    #[test]
    fn every_key_round_trips_through_its_url() {
        let round_trips = |key: &str| {
            let Some(path) = route::key_to_path(key) else { return matches!(key, "." | "..") };
            let url = url::Url::parse(&format!("http://127.0.0.1:8001{path}?stale=true")).unwrap();
            route::path_to_key(url.path()).unwrap() == key
        };
        for key in [
            "a",
            "a/b",
            "/",
            "//",
            "/a",
            "//a",
            "a/",
            "a//b",
            ".",
            "..",
            "./a",
            "../a",
            "a/..",
            "a/../b",
            "a/./b",
            "/..",
            "%2e",
            "%2e%2e",
            "a/%2e%2e/b",
            "a%2fb",
            "a b",
            "a?b",
            "a#b",
            "a\\b",
            "\\..\\",
            "\t",
            "\n",
            "\0",
            "ä/ö",
            "a;b",
            "...",
            ".a",
            "a/...",
        ] {
            assert!(round_trips(key), "{key:?}");
        }
        assert_eq!(route::key_to_path("user/7.name").unwrap(), "/api/v1/kv/user/7.name");
        let mut rng = SmallRng::seed_from_u64(1);
        let url_syntax: Vec<char> = "a./%2eE?#\\ \t~".chars().collect();
        let mut any_text: Vec<char> = (' '..='~').collect();
        for same_utf8_length in ['\u{80}'..'\u{800}', '\u{800}'..'\u{10000}', '\u{10000}'..char::MAX] {
            any_text.extend((0..30).map(|_| rng.random_range(same_utf8_length.clone())));
        }
        for alphabet in [url_syntax, any_text] {
            for _ in 0..256 {
                let key: String = (0..rng.random_range(1..=20)).map(|_| alphabet.choose(&mut rng).unwrap()).collect();
                assert!(round_trips(&key), "{key:?}");
            }
        }
    }

    /// A control character expands to six bytes in JSON. As text, such a value would exceed the size limits of list and
    /// watch clients.
    #[test]
    fn control_characters_force_base64() {
        assert_eq!(as_printable_text(b"a\tb\r\nc"), Some("a\tb\r\nc"));
        for value in [&b"\0"[..], b"a\x1b[31m", b"\x7f", b"\xff"] {
            assert_eq!(as_printable_text(value), None, "{value:?}");
        }
        let value = Bytes::from(vec![0; DEFAULT_MAX_VALUE_BYTES]);
        let entry = VersionedKeyValue {
            key: "k".into(),
            value,
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            expires: None,
        };
        assert!(serde_json::to_vec(&KvItem::from(entry)).unwrap().len() < 3 * DEFAULT_MAX_VALUE_BYTES / 2);
    }

    #[test]
    fn text_is_printable_unless_it_has_a_control_character() {
        for character in ('\0'..'\u{1000}').chain([char::MAX]) {
            let (text, expected) = (format!("é{character}"), !character.is_control() || "\t\r\n".contains(character));
            assert_eq!(as_printable_text(text.as_bytes()).is_some(), expected, "{character:?}");
        }
    }

    #[test]
    fn binary_value_round_trips_through_json() {
        let entry = VersionedKeyValue {
            key: Bytes::from("k"),
            value: Bytes::from_static(&[0xff, 0, 1]),
            create_revision: 1,
            mod_revision: 2,
            version: 3,
            expires: None,
        };
        let item: KvItem = serde_json::from_str(&serde_json::to_string(&KvItem::from(entry)).unwrap()).unwrap();
        assert_eq!(item.bytes().unwrap(), [0xff, 0, 1]);
    }
}
