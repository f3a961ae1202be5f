//! One record per request. Statistics, outages and the report are all computed from these records.

use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::Operation;
use image_cloud_client::{Attempt, PlacedBy, RequestFailed};

/// The result of one request. Times count from the start of the load.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    /// Number of the request in the run, from 0.
    pub index: u64,
    /// The client actor that sent it, from 0.
    pub client: u32,
    /// The kind of the request. For a view it also says whether the view was granted or denied.
    pub kind: Kind,
    /// Position of the picture that was sent.
    pub picture: usize,
    /// When the request was due: at the planned time in the open model, and when it was sent in the closed model.
    pub intended: Duration,
    pub sent: Duration,
    /// When the result arrived.
    pub finished: Duration,
    /// Size of the picture that was sent.
    pub bytes_in: u64,
    /// Every attempt, in order.
    pub attempts: Vec<AttemptRecord>,
    pub outcome: Outcome,
}

/// The kind of a request. For a view, it includes the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Seal a picture.
    Seal,
    /// Label a picture.
    Label,
    /// View a picture, and the key was released.
    View,
    /// View a picture, and the view was denied. With `--op share` that may be the right answer.
    Refusal,
}

impl Kind {
    /// The name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Kind::Seal => "seal",
            Kind::Label => "label",
            Kind::View => "view",
            Kind::Refusal => "refusal",
        }
    }

    /// Whether the request is a job: a picture travels to a node that was chosen for it, and comes back. Other requests go to the
    /// coordinator.
    pub const fn is_job(self) -> bool {
        matches!(self, Kind::Seal | Kind::Label)
    }
}

impl From<Operation> for Kind {
    fn from(operation: Operation) -> Kind {
        match operation {
            Operation::Seal => Kind::Seal,
            Operation::Label => Kind::Label,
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
pub enum Outcome {
    /// Answered, and the answer was right, as far as it was checked.
    Answered {
        /// The node that answered.
        node: NodeId,
        /// How long the node itself worked on the job.
        job_time: Duration,
        /// Size of the answer.
        bytes_out: u64,
    },
    /// Answered, but a check found the answer wrong.
    Wrong {
        /// The node that answered.
        node: NodeId,
        /// The fault that the check found.
        why: String,
    },
    Failed {
        /// A short word under which failures are counted: `timeout`, `busy`, ...
        reason: String,
        /// One line for people.
        detail: String,
    },
    /// Never sent. This happens in the open model if the client had too many requests in flight until the deadline.
    NotSent,
}

impl Record {
    /// Time from when the request was due to its result: how long a user would have waited.
    pub fn latency(&self) -> Duration {
        self.finished.saturating_sub(self.intended)
    }

    /// Time from the actual send to the result. In the open model it hides how long the request waited to be sent.
    pub fn service_time(&self) -> Duration {
        self.finished.saturating_sub(self.sent)
    }

    /// The node that gave a right answer.
    pub fn answered_by(&self) -> Option<NodeId> {
        match self.outcome {
            Outcome::Answered { node, .. } => Some(node),
            _ => None,
        }
    }

    /// The short word under which this failure is counted. `None` for a right answer.
    pub fn failure(&self) -> Option<&str> {
        match &self.outcome {
            Outcome::Answered { .. } => None,
            Outcome::Wrong { .. } => Some("wrong_answer"),
            Outcome::Failed { reason, .. } => Some(reason),
            Outcome::NotSent => Some("not_sent"),
        }
    }
}

/// A request that got no answer.
#[derive(Clone, Debug)]
pub struct Refused {
    /// A short word under which failures are counted.
    pub reason: String,
    /// One line for people.
    pub detail: String,
    pub attempts: Vec<Attempt>,
}

impl From<RequestFailed> for Refused {
    fn from(failed: RequestFailed) -> Refused {
        Refused { reason: failed.last.code(), detail: failed.to_string(), attempts: failed.attempts }
    }
}
