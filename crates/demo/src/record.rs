//! Per-request records, from which the statistics, outages and report are computed.

use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::Operation;
use image_cloud_client::{Attempt, JobError, PlacedBy};

/// The result of one request. Times are relative to the start of the load.
#[derive(Clone, Debug, PartialEq)]
pub struct RequestRecord {
    /// Zero-based index of the request in the run.
    pub index: u64,
    /// Zero-based index of the sending client.
    pub client: u32,
    /// The request kind. For a view, it also indicates whether the view was granted.
    pub kind: RequestKind,
    /// Index of the input image.
    pub picture: usize,
    /// The scheduled send time in the open-loop model; the actual send time in the closed-loop model.
    pub intended: Duration,
    pub sent: Duration,
    /// When the result arrived.
    pub finished: Duration,
    /// Size of the input image.
    pub bytes_in: u64,
    /// Every attempt, in order.
    pub attempts: Vec<AttemptRecord>,
    pub outcome: RequestOutcome,
}

/// The kind of request. Views are split by result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A seal job.
    Seal,
    /// A label job.
    Label,
    /// A granted view: the key was released.
    View,
    /// A denied view. With `--op share`, this may be the correct response.
    Refusal,
}

impl RequestKind {
    /// Returns the name used in reports.
    pub const fn name(self) -> &'static str {
        match self {
            RequestKind::Seal => "seal",
            RequestKind::Label => "label",
            RequestKind::View => "view",
            RequestKind::Refusal => "refusal",
        }
    }

    /// Returns whether this is an image job, which is placed on a chosen node. Other requests go to the coordinator.
    pub const fn is_job(self) -> bool {
        matches!(self, RequestKind::Seal | RequestKind::Label)
    }
}

impl From<Operation> for RequestKind {
    fn from(operation: Operation) -> RequestKind {
        match operation {
            Operation::Seal => RequestKind::Seal,
            Operation::Label => RequestKind::Label,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct AttemptRecord {
    /// The node that was tried. `None` if no node could be chosen.
    pub node: Option<NodeId>,
    /// Whether the coordinator or the client chose the node.
    pub placed_by: PlacedBy,
    pub took: Duration,
    /// Why the attempt failed, if it did.
    pub failure: Option<String>,
}

/// The final result of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum RequestOutcome {
    /// Succeeded and passed verification, if it was verified.
    Answered {
        /// The node that responded.
        node: NodeId,
        /// Processing time on the node.
        job_time: Duration,
        /// Response size.
        bytes_out: u64,
    },
    /// Received a response that failed verification.
    Wrong {
        /// The node that responded.
        node: NodeId,
        /// The verification error.
        why: String,
    },
    Failed {
        /// Short code for grouping failures, e.g. `timeout` or `busy`.
        reason: String,
        /// Human-readable description.
        detail: String,
    },
    /// Dropped in the open-loop model because the client was at its in-flight limit until the deadline.
    NotSent,
}

impl RequestRecord {
    /// Returns the time from the scheduled send to the result, as a user would experience it.
    pub fn latency(&self) -> Duration {
        self.finished.saturating_sub(self.intended)
    }

    /// Returns the time from the actual send to the result, excluding any open-loop queueing delay.
    pub fn service_time(&self) -> Duration {
        self.finished.saturating_sub(self.sent)
    }

    /// Returns the node that responded, if the request succeeded.
    pub fn successful_node(&self) -> Option<NodeId> {
        match self.outcome {
            RequestOutcome::Answered { node, .. } => Some(node),
            _ => None,
        }
    }

    /// Returns the failure code, or `None` if the request succeeded.
    pub fn failure(&self) -> Option<&str> {
        match &self.outcome {
            RequestOutcome::Answered { .. } => None,
            RequestOutcome::Wrong { .. } => Some("wrong_answer"),
            RequestOutcome::Failed { reason, .. } => Some(reason),
            RequestOutcome::NotSent => Some("not_sent"),
        }
    }
}

/// A request that failed after all attempts.
#[derive(Clone, Debug)]
pub struct RequestError {
    /// Short code for grouping failures.
    pub reason: String,
    /// Human-readable description.
    pub detail: String,
    pub attempts: Vec<Attempt>,
}

impl From<JobError> for RequestError {
    fn from(error: JobError) -> RequestError {
        RequestError { reason: error.last.code(), detail: error.to_string(), attempts: error.attempts }
    }
}
