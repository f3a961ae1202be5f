//! How a client learns how much of its uploads has arrived.
//!
//! The client labels each upload with a random ID. It lists these IDs in its *probes*, the requests that check if a
//! node is alive, and the node responds with a report. IDs and reports travel in headers.

use serde::{Deserialize, Serialize};

/// Request header: a decimal 64-bit ID on an upload, or a comma-separated list of them on a probe.
pub const UPLOAD_ID: &str = "x-upload-id";
/// Response header of a probe that lists IDs: an [`UploadReport`].
pub const UPLOAD_REPORT: &str = "x-upload-report";

/// Maximum number of upload IDs in a probe. Further IDs are ignored.
pub const MAX_QUERIED_UPLOADS: usize = 256;

/// A node's report on the uploads that a probe lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UploadReport {
    /// The received bytes for each ID, or `None` if the node is not handling such a request.
    pub received: Vec<Option<u64>>,
    /// The node's time limits. Anyone can send a probe, so the node reveals them only to a client with an open upload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<UploadTimeLimits>,
}

/// A node's `http.upload_s` and `http.connection_s` settings, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadTimeLimits {
    pub upload_ms: u64,
    pub connection_ms: u64,
}
