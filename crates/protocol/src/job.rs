//! Client-to-node messages for image jobs, and the HTTP routes for jobs and node administration.
//!
//! A client first *announces* a job to all nodes, and the coordinator responds with a *placement*: the node to which
//! the client should upload the image. Despite its name, [`EncryptionRequest`] announces both kinds of job: *sealing*
//! (encrypting) and labeling.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{NodeId, NodeLoad, RequestId};
use crate::load::JobWork;
use crate::status::{ElectedCoordinator, NodeState};

/// The operation to perform on an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Operation)]
pub enum ImageJobKind {
    /// Encrypt the original and embed it in an Access Denied image.
    Seal,
    /// Embed user names and a quota in the image's least significant bits.
    Label,
}

impl ImageJobKind {
    pub const ALL: &[ImageJobKind] = &[ImageJobKind::Seal, ImageJobKind::Label];
}

impl std::fmt::Display for ImageJobKind {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.pad(match self {
            ImageJobKind::Seal => "seal",
            ImageJobKind::Label => "label",
        })
    }
}

impl JobWork {
    /// Labeling decodes and encodes every pixel, so it takes roughly this many times as long per byte as sealing.
    const LABEL_COST: u64 = 16;
    /// Sizes are announced by clients. The limit keeps sums of work from overflowing.
    const MAX_BYTES: u64 = 1 << 32;

    /// Estimates the work of an operation on an image of `bytes` bytes. One unit is the work of sealing one byte.
    pub fn new(operation: ImageJobKind, bytes: u64) -> JobWork {
        let bytes = bytes.clamp(1, Self::MAX_BYTES);
        JobWork(match operation {
            ImageJobKind::Seal => bytes,
            ImageJobKind::Label => bytes * Self::LABEL_COST,
        })
    }
}

/// A job request, announced to **all** nodes before the image is uploaded to one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EncryptionRequest {
    /// The request ID, unchanged across retries.
    pub request_id: RequestId,
    /// The operation to perform.
    pub operation: ImageJobKind,
    /// Size of the image in bytes.
    pub size_bytes: u64,
}

/// Request body of `POST /api/v1/announcements`: a batch of at most [`JobAnnouncementBatch::MAX_REQUESTS`] pending job
/// requests. The response is a list of [`EncryptionResponse`] in the same order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Announcement)]
pub struct JobAnnouncementBatch {
    /// The announced requests.
    pub requests: Vec<EncryptionRequest>,
}

impl JobAnnouncementBatch {
    /// Maximum number of requests in one announcement.
    pub const MAX_REQUESTS: usize = 256;
}

/// A node's response to an announced request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EncryptionResponse {
    /// The ID of the announced request.
    pub request_id: RequestId,
    /// The responding node.
    pub node: NodeId,
    /// The node's state. Only Active nodes accept jobs.
    pub state: NodeState,
    /// The node's load.
    pub load: NodeLoad,
    /// The confirmed coordinator known to the node.
    pub coordinator: Option<ElectedCoordinator>,
    /// The node assigned to run the job. Set only by the coordinator.
    pub placement: Option<NodeId>,
}

/// The output encoding of an encrypted image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = SealForm)]
pub enum SealedImageEncoding {
    /// Huffman-coded: about 1.04 times the payload size. The default.
    #[default]
    Compact,
    /// Uncompressed blocks: twice the payload size, but faster to write and read.
    Stored,
}

/// The label written by `client label` and read by `client read-label`. Encoded as the JSON
/// `{"usernames":[…],"quota":n}`, with the fields in this order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageLabel {
    /// The users allowed to view the image.
    pub usernames: Vec<String>,
    /// The number of views allowed.
    pub quota: u64,
}

/// HTTP routes and header names, shared by the client and the server.
pub mod route {
    /// `POST`: a [`JobAnnouncementBatch`](super::JobAnnouncementBatch).
    pub const ANNOUNCEMENTS: &str = "/api/v1/announcements";
    /// `POST`: image bytes in, sealed PNG out. Query: `form=compact|stored`, `name=FILE`.
    pub const SEAL: &str = "/api/v1/images/seal";
    /// `POST`: image bytes in, labeled PNG out. Query: `to=alice,bob`, `quota=5`.
    pub const LABEL: &str = "/api/v1/images/label";
    /// `GET`: a [`NodeStatus`](crate::status::NodeStatus).
    pub const STATUS: &str = "/api/v1/status";
    /// `GET`: the node's [`NodeEvent`](crate::event::NodeEvent)s with `seq` ≥ `?since=N`, oldest first, at
    /// most 1,024.
    pub const EVENTS: &str = "/api/v1/events";
    /// `GET`: up to 64 [`ElectionResult`](crate::election::ElectionResult)s recorded in the log, oldest
    /// first.
    pub const ELECTIONS: &str = "/api/v1/cluster/elections";
    /// `GET`: the [`LogTail`](crate::log_tail::LogTail) of this node. Query: `last=20`, `all=true`.
    pub const LOG: &str = "/api/v1/cluster/log";
    /// `POST`: raises the cluster version to the newest supported one. Response:
    /// [`ClusterUpgradeResponse`](crate::status::ClusterUpgradeResponse).
    pub const UPGRADE: &str = "/api/v1/cluster/upgrade";
    /// `POST`: simulates a failure of this node. Body: a
    /// [`SimulateFailureRequest`](crate::state_sync::SimulateFailureRequest).
    pub const FAIL: &str = "/api/v1/node/fail";
    /// `POST`: adds temporary load to this node. Body: an [`AddLoadRequest`](crate::load::AddLoadRequest).
    pub const LOAD: &str = "/api/v1/node/load";
    /// `POST`: puts the node in standby. Response: a
    /// [`NodeControlResponse`](crate::status::NodeControlResponse).
    pub const SHUTDOWN: &str = "/api/v1/node/shutdown";
    /// `POST`: takes the node out of standby. Response: a
    /// [`NodeControlResponse`](crate::status::NodeControlResponse).
    pub const RESTART: &str = "/api/v1/node/restart";
    /// `GET`, `POST`: the node's [`NetworkLinkFault`](crate::network_faults::NetworkLinkFault)s. A posted
    /// list replaces the previous one.
    pub const FAULTS: &str = "/api/v1/faults";
    /// `GET`: the OpenAPI 3.1 specification.
    pub const OPENAPI: &str = "/api/v1/openapi.json";
    /// `GET`: liveness probe. Never depends on a quorum.
    pub const LIVEZ: &str = "/livez";
    /// `GET`: Prometheus metrics.
    pub const METRICS: &str = "/metrics";
    /// `GET`: readiness probe for image jobs.
    pub const READYZ: &str = "/readyz";
    /// `GET`: readiness probe that also covers key-value reads and writes.
    pub const READYZ_FOR_STORE: &str = "/readyz?for=store";
    /// Request header: the intended cluster's name, as in its CA certificate. Nodes of other clusters reject the
    /// request.
    pub const CLUSTER: &str = "x-cluster";
    /// Request header: the [`RequestId`](crate::id::RequestId). A retry with the same ID does not run the job again.
    pub const REQUEST_ID: &str = "idempotency-key";
    /// Request header: `true` cancels a queued job when the client closes the connection, even only its sending side.
    pub const CANCEL_ON_CLOSE: &str = "x-cancel-on-close";
    /// Request header: an ID that the client process chooses. Nodes share their workers fairly between clients.
    pub const CLIENT_ID: &str = "x-client-id";
    /// Request header: how long the client will wait for the job, in milliseconds.
    pub const TIMEOUT_MS: &str = "x-timeout-ms";
    /// Request header of an announcement: [`PlacementHints`](crate::placement::PlacementHints).
    pub const PLACEMENT_HINTS: &str = "x-placement-hints";
    /// Response header for a request with a client ID: a [`NodeReport`](crate::placement::NodeReport).
    pub const NODE_REPORT: &str = "x-node-report";
    /// Response header: the time that the job waited for a worker, in microseconds.
    pub const QUEUE_MICROS: &str = "x-queue-micros";
    /// Response header: the time that the job spent on a worker, in microseconds.
    pub const WORK_MICROS: &str = "x-work-micros";
    /// Response header: the node that ran the job.
    pub const NODE: &str = "x-node";
    /// Header: the leader's address, if another node handled the request. Sending requests there directly saves a hop.
    pub const LEADER: &str = "x-leader";
    /// Response header: time from admission to completion, in microseconds.
    pub const JOB_MICROS: &str = "x-job-micros";
    /// Response header: `true` if the response came from the deduplication cache.
    pub const REPEATED: &str = "x-repeated";
    /// Response header of the status: the node's wall-clock time, in Unix milliseconds.
    pub const UNIX_MS: &str = "x-unix-ms";
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use utoipa::PartialSchema;

    use super::*;

    #[test]
    fn all_job_kinds_are_listed() {
        assert_eq!(json!(ImageJobKind::ALL), json!(ImageJobKind::schema())["enum"]);
    }
}
