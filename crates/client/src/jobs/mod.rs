//! Image jobs: announced to all nodes, uploaded to the chosen one, repeated with the same id until there is one result.
//!
//! ```text
//! client                       node 1 (coordinator)     node 2              node 3
//!   │ 1 EncryptionRequest ────────▶│───────────────────────▶│──────────────────▶│
//!   │ 2 ◀── load, coordinator, placement: node 3            │ load              │ load
//!   │ 3 POST image ────────────────────────────────────────────────────────────▶│
//!   │                                                            4 admit, 5 work│
//!   │ 6 ◀───────────────────────────────────────────── PNG, x-node, x-job-micros│
//! ```
//!
//! 1. The client announces the request to **all** nodes: id, operation, size. Requests that arrive during an announcement share the next
//!    one (`calls/announcer.rs`).
//! 2. Every node answers with its load and the coordinator that it knows; the coordinator's answer carries the placement
//!    ([`core::placement`](crate::core::placement)). If no placement comes within 100 ms, the client chooses the least-loaded node itself
//!    (`round.rs`).
//! 3. The image travels once, to the chosen node, with the request id as `Idempotency-Key` (`upload.rs`).
//! 4. The node admits the job before it reads the image, or answers `Busy` with the time to wait ([`core::jobs`](crate::core::jobs)).
//! 5. A worker thread at low priority seals or labels it ([`image`](crate::image)). If a decoder panics, only that request fails.
//! 6. The answer is the finished PNG. A lost or refused attempt is repeated with the same id, full jitter and a deadline (`run.rs`); a node
//!    answers a repeated id from a small bounded cache. Two nodes may both do the work; the client keeps the first good answer.

mod announce_round;
mod backoff;
mod run;
mod upload;

pub use upload::Ownership;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::id::{NodeId, RequestId};
use image_cloud_base::protocol::job::{Label, Operation, SealForm};

use crate::api::{AttemptError, Signer};

/// One logical request.
#[derive(Clone, Debug)]
pub struct Job {
    /// The request's id, which is the same in every attempt.
    pub id: RequestId,
    /// The image file's bytes, as they are.
    pub image: Bytes,
    /// The file's name, kept inside the seal.
    pub name: String,
    pub work: Work,
}

/// The operation of a job, with its parameters.
#[derive(Clone, Debug)]
pub enum Work {
    /// Seal in this form.
    Seal(SealForm),
    /// Seal in this form, for an owner and the readers whom the owner names.
    SealOwned(SealForm, Ownership),
    /// Label with these names and quota.
    Label(Label),
    /// Label with these names and quota. A user signs the request, for nodes that work only for registered users.
    SignedLabel(Label, Arc<Signer>),
}

impl Work {
    /// The operation as it is announced.
    pub const fn operation(&self) -> Operation {
        match self {
            Work::Seal(_) | Work::SealOwned(..) => Operation::Seal,
            Work::Label(_) | Work::SignedLabel(..) => Operation::Label,
        }
    }

    /// The user who signs the request, if any.
    fn signer(&self) -> Option<&Arc<Signer>> {
        match self {
            Work::SealOwned(_, Ownership { signer, .. }) | Work::SignedLabel(_, signer) => Some(signer),
            Work::Seal(_) | Work::Label(_) => None,
        }
    }
}

/// Who chose the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacedBy {
    /// The coordinator's placement.
    Coordinator,
    /// The client chose the least-loaded node itself: no coordinator answered within 100 ms.
    Client,
}

impl PlacedBy {
    /// The name in headers and reports.
    pub const fn as_str(self) -> &'static str {
        match self {
            PlacedBy::Coordinator => "coordinator",
            PlacedBy::Client => "client",
        }
    }
}

/// One attempt of a request, for the report.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The node that was tried; none if no node answered the announcement.
    pub node: Option<NodeId>,
    pub placed_by: PlacedBy,
    /// How long the attempt took, announcing included.
    pub took: Duration,
    /// The part of `took` until the node was chosen.
    pub announce: Duration,
    /// Why it failed, if it did: `busy`, `timeout`, `connection`, `not_active`, `dropped`, `no_node`, ...
    pub failure: Option<String>,
}

/// The one result of a request.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The finished PNG.
    pub image: Bytes,
    /// The node that did the job.
    pub node: NodeId,
    /// The node's own time from admission to answer.
    pub job_time: Duration,
    /// Whether the node answered from its cache of repeated ids, without a second job.
    pub repeated: bool,
    /// Every attempt, the successful one last.
    pub attempts: Vec<Attempt>,
}

/// A request that has no result: refused for good, or not answered before its deadline.
#[derive(Clone, Debug)]
pub struct RequestFailed {
    pub id: RequestId,
    /// Every attempt, in order. There is none if the job itself is invalid.
    pub attempts: Vec<Attempt>,
    /// Why the last attempt failed.
    pub last: AttemptError,
    /// From the first announcement to giving up.
    pub took: Duration,
}

impl fmt::Display for RequestFailed {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.last.fmt(formatter)?;
        if let Some(node) = self.attempts.last().and_then(|attempt| attempt.node) {
            write!(formatter, " (node {node})")?;
        }
        if self.attempts.len() > 1 {
            write!(formatter, ", {} attempts in {:.1} s", self.attempts.len(), self.took.as_secs_f64())?;
        }
        Ok(())
    }
}

impl std::error::Error for RequestFailed {}
