//! The inputs and effects of the [`ClientCore`](super::ClientCore).
//!
//! A *call* is one logical request, and an *attempt* sends it to one node. An *announcement* describes jobs to a node,
//! without their images. A *probe* checks whether a node responds, and asks for the progress of uploads.
//!
//! A node's *report* describes its load. The *link* is the client's network connection, on which uploads wait for room.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::{EncryptionRequest, EncryptionResponse};
use image_cloud_protocol::placement::{NodeReport, PlacementHints};
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::upload_progress::UploadReport;

use super::contact::Health;
use super::nodes::NodeUrl;
use super::rules::RetryRules;
use crate::api::error::NodeRequestError;
use crate::api::placement_policy::PlacementPolicy;
use crate::api::request_signer::UserRequestSigner;

pub type CallId = u64;

/// Identifies one HTTP request. Nodes report the progress of an upload by it.
pub type ExchangeId = u64;

#[derive(Debug)]
pub enum ClientInput {
    Call(CallId, Box<CallSpec>),
    /// Start a *watch*: probe the node, and emit [`ClientEffect::Finish`] once its health is the given one or worse.
    Watch(CallId, NodeUrl, Health),
    /// Follow the [`Progress`] of a download of this size, which belongs to no call.
    Download(ExchangeId, NodeUrl, u64),
    /// The caller no longer waits for this call, watch or download.
    Dropped(CallId),
    /// A request that belongs to no call has ended.
    Observed(NodeUrl, Result<(), NodeRequestError>),
    /// An announcement has ended. On success, there is one response per announced job.
    Announced(ExchangeId, Result<(Vec<EncryptionResponse>, Option<NodeReport>), NodeRequestError>),
    Probed(NodeUrl, Result<Option<UploadReport>, NodeRequestError>),
    Progress(ExchangeId, Progress),
    /// An attempt has ended.
    Ended(CallId, ExchangeId, Result<(), NodeRequestError>),
    /// This computer no longer has the address from which it connected to these nodes.
    Disconnected(Vec<NodeUrl>),
    /// [`wake_at`](super::ClientCore::wake_at) has passed.
    Time,
}

#[derive(Debug)]
pub enum ClientEffect {
    /// Results in [`ClientInput::Announced`], unless it is cancelled.
    Announce(Announcement),
    /// Results in [`ClientInput::Probed`].
    Probe(Probe),
    /// Results in [`ClientInput::Ended`], unless it is cancelled or its call finishes.
    Send(CallId, Attempt),
    /// Close the connection of a call's attempt. Without a call ID, close the connection of an announcement.
    Cancel(Option<CallId>, ExchangeId),
    /// Tell the user why the call is waiting.
    ReportWait(CallId, NodeRequestError),
    /// Close the call's connections, and return the outcome to the caller.
    Finish(CallId, Box<CallOutcome>),
}

#[derive(Clone, Debug)]
pub struct CallSpec {
    pub kind: CallKind,
    pub rules: RetryRules,
    pub started_at: MonotonicTime,
    /// The node to try first, which need not be in the client's list of nodes.
    pub preferred: Option<NodeUrl>,
}

#[derive(Clone, Debug)]
pub enum CallKind {
    /// A small request, which does not wait for the link.
    Request,
    /// An upload with a small response, for which the node may then need `processing_time`.
    Upload {
        bytes: u64,
        processing_time: Duration,
    },
    Job(AnnouncedJob, PlacementPolicy),
    /// A copy of a job for the preferred node, which only renews the measurements of that node.
    Trial(AnnouncedJob),
}

#[derive(Clone, Debug)]
pub struct AnnouncedJob {
    pub request: EncryptionRequest,
    /// Signs the announcement, for nodes that serve only registered users.
    pub signer: Option<Arc<UserRequestSigner>>,
}

#[derive(Clone, Debug)]
pub struct Announcement {
    pub id: ExchangeId,
    pub url: NodeUrl,
    /// Empty if the client only needs the node's report.
    pub requests: Vec<EncryptionRequest>,
    pub hints: PlacementHints,
    /// The job whose signer and request ID authenticate the whole announcement.
    pub signed_as: AnnouncedJob,
    pub timeout: Duration,
}

#[derive(Clone, Debug)]
pub struct Probe {
    pub url: NodeUrl,
    /// The uploads to ask about.
    pub uploads: Vec<ExchangeId>,
    pub timeout: Duration,
}

#[derive(Clone, Debug)]
pub struct Attempt {
    pub id: ExchangeId,
    pub url: NodeUrl,
    /// The time after which a job's result could no longer be downloaded before the deadline.
    pub time_limit: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
pub enum Progress {
    /// The connection has accepted more of the upload than the HTTP client buffers.
    Buffered,
    /// The node has accepted the whole upload, and its response begins.
    Response(ResponseHead),
    /// This many more bytes have been downloaded.
    Received(u64),
}

#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseHead {
    pub bytes: u64,
    pub node: Option<NodeId>,
    pub report: Option<NodeReport>,
    /// The job's time in the node's queue and on its worker, if reported.
    pub queue_and_work: Option<(Duration, Duration)>,
}

#[derive(Clone, Debug)]
pub struct CallOutcome {
    /// The node whose attempt succeeded.
    pub result: Result<NodeUrl, CallFailure>,
    /// A job's attempts, ending with the successful one.
    pub attempts: Vec<JobAttempt>,
    /// The time that the call waited for room on the link.
    pub link_wait: Duration,
    /// A node that should now get a [trial](CallKind::Trial) of this job.
    pub trial: Option<NodeUrl>,
}

/// Why a call gave up.
#[derive(Clone, Debug)]
pub struct CallFailure {
    /// The node that caused the error, or `None` if the error concerns all nodes.
    pub(crate) url: Option<NodeUrl>,
    pub(crate) error: NodeRequestError,
    /// Whether an attempt may have been applied.
    pub(crate) outcome_unknown: bool,
}

/// The source of a placement decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobPlacementSource {
    /// The coordinator assigned the node.
    Coordinator,
    /// The client chose the node, because waiting for the coordinator would cost too much or it did not respond in
    /// time.
    Client,
}

impl JobPlacementSource {
    /// The name used in headers and reports.
    pub const fn as_str(self) -> &'static str {
        match self {
            JobPlacementSource::Coordinator => "coordinator",
            JobPlacementSource::Client => "client",
        }
    }
}

/// The record of a single attempt, for reporting.
#[derive(Clone, Debug)]
pub struct JobAttempt {
    /// The target node, or `None` if no node responded to the announcement.
    pub node: Option<NodeId>,
    pub placed_by: JobPlacementSource,
    /// Total duration, including the announcement.
    pub took: Duration,
    /// The portion of `took` spent choosing a node.
    pub announce: Duration,
    /// The error code if the attempt failed: `busy`, `connection`, `not_active`, `dropped`, `no_node`, etc. An attempt
    /// that was still open when the job ended has `timeout`, or `cancelled` if an earlier attempt succeeded or the job
    /// moved to a faster node.
    pub failure: Option<String>,
}
