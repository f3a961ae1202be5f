//! Per-request records, from which the statistics, outages and report are computed.

use std::time::Duration;

use image_cloud_base::cli::variants;
use image_cloud_client::{JobAttempt, JobError, JobPlacementSource, JobTimes};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::ImageJobKind;

/// The result of one request. Times are relative to the start of the load.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LoadRequestRecord {
    /// Zero-based index of the request in the run.
    pub index: u64,
    /// Zero-based index of the sending client.
    pub client: u32,
    /// The request kind. For a view, it also indicates whether the view was granted.
    pub kind: LoadRequestKind,
    /// Index of the input image.
    pub image_index: usize,
    /// The scheduled send time in the open-loop model; the actual send time in the closed-loop model.
    pub intended: Duration,
    pub sent: Duration,
    /// When the result arrived.
    pub finished: Duration,
    /// Size of the input image.
    pub bytes_in: u64,
    /// Every attempt, in order.
    pub attempts: Vec<RequestAttemptRecord>,
    pub outcome: LoadRequestOutcome,
    /// The breakdown of a job's latency into phases, if the node that responded reported its timings.
    pub times: Option<JobTimes>,
    /// Whether the request belongs to the warm-up, which is left out of the statistics. The indices and times of such
    /// requests count from the start of the warm-up.
    pub is_warm_up: bool,
}

/// The kind of request. Views are split by result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LoadRequestKind {
    /// A job that encrypts an image.
    Seal,
    /// A job that embeds user names and a view quota in an image.
    Label,
    /// A granted view: the key was released.
    View,
    /// A denied view. With `--op share`, this may be the correct response.
    DeniedView,
}

impl LoadRequestKind {
    /// Returns the name used in reports.
    pub const fn name(self) -> &'static str {
        match self {
            LoadRequestKind::Seal => "seal",
            LoadRequestKind::Label => "label",
            LoadRequestKind::View => "view",
            LoadRequestKind::DeniedView => "refusal",
        }
    }

    pub(crate) fn from_name(name: &str) -> Option<LoadRequestKind> {
        variants::all::<LoadRequestKind>().iter().copied().find(|kind| kind.name() == name)
    }

    /// Returns whether this is an image job, which is placed on a chosen node. Other requests go to the coordinator.
    pub const fn is_job(self) -> bool {
        match self {
            LoadRequestKind::Seal | LoadRequestKind::Label => true,
            LoadRequestKind::View | LoadRequestKind::DeniedView => false,
        }
    }
}

impl From<ImageJobKind> for LoadRequestKind {
    fn from(operation: ImageJobKind) -> LoadRequestKind {
        match operation {
            ImageJobKind::Seal => LoadRequestKind::Seal,
            ImageJobKind::Label => LoadRequestKind::Label,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RequestAttemptRecord {
    /// The node that was tried. `None` if no node could be chosen.
    pub node: Option<NodeId>,
    /// Whether the coordinator or the client chose the node.
    pub placed_by: JobPlacementSource,
    pub took: Duration,
    /// Why the attempt failed, if it did.
    pub failure: Option<String>,
}

impl RequestAttemptRecord {
    /// An attempt that was canceled because an earlier one succeeded does not count as failed.
    fn has_failed(&self) -> bool {
        self.failure.as_deref().is_some_and(|code| code != "cancelled")
    }
}

/// The final result of a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LoadRequestOutcome {
    /// Succeeded and passed verification, if it was verified.
    Responded {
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

impl LoadRequestRecord {
    /// Returns the time from the scheduled send to the result, as a user would experience it.
    pub fn latency(&self) -> Duration {
        self.finished.saturating_sub(self.intended)
    }

    /// Returns the time from the actual send to the result, excluding any open-loop queueing delay.
    pub fn service_time(&self) -> Duration {
        self.finished.saturating_sub(self.sent)
    }

    /// Returns the fraction of the job's work that was done in the `last` part of the request. It is 1 if the node did
    /// not report its times.
    pub(crate) fn work_share_in(&self, last: Duration) -> f64 {
        match self.times {
            Some(times) if times.work > last => last.div_duration_f64(times.work),
            _ => 1.0,
        }
    }

    /// Returns the node that responded, if the request succeeded.
    pub fn successful_node(&self) -> Option<NodeId> {
        match self.outcome {
            LoadRequestOutcome::Responded { node, .. } => Some(node),
            _ => None,
        }
    }

    /// Returns the node of each failed attempt.
    pub fn failed_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.attempts.iter().filter(|attempt| attempt.has_failed()).filter_map(|attempt| attempt.node)
    }

    /// Returns the failure code, or `None` if the request succeeded.
    pub fn failure(&self) -> Option<&str> {
        match &self.outcome {
            LoadRequestOutcome::Responded { .. } => None,
            LoadRequestOutcome::Wrong { .. } => Some("wrong_answer"),
            LoadRequestOutcome::Failed { reason, .. } => Some(reason),
            LoadRequestOutcome::NotSent => Some("not_sent"),
        }
    }
}

/// A request that failed after all attempts.
#[derive(Clone, Debug)]
pub(crate) struct FailedRequestError {
    /// Short code for grouping failures.
    pub reason: String,
    /// Human-readable description.
    pub detail: String,
    pub attempts: Vec<JobAttempt>,
}

impl From<JobError> for FailedRequestError {
    fn from(error: JobError) -> FailedRequestError {
        FailedRequestError { reason: error.last.code(), detail: error.to_string(), attempts: error.attempts }
    }
}
