//! Image jobs: announce to all nodes, upload to the chosen one, and retry with the same ID until there is a result.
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
//! The [`client_core`](crate::api::client_core) decides each step. A job first waits until the link has room for it.
//!
//! 1. The client announces the request (ID, operation, size) to **all** nodes, with its measurements of the links.
//! 2. Each node responds with its load and its current coordinator. The coordinator's response includes the placement
//!    (`image_cloud_core::job_placement`). If waiting for the placement would cost too much, or it is late, the client
//!    picks the node in the same way. The coordinator policy waits in both cases. The round-robin and single-node
//!    policies skip steps 1 and 2.
//! 3. The client uploads the image to the chosen node only, with the request ID as `Idempotency-Key` (`upload.rs`).
//! 4. The node runs admission control before reading the image. If it is overloaded, it returns `Busy` with a retry
//!    delay (`image_cloud_core::job_admission`). Clients take turns in its queue (`image_cloud_core::job_scheduler`).
//! 5. A low-priority worker thread seals (encrypts) or labels the image ([`image`](image_cloud_image)). A decoder panic
//!    fails only that request.
//! 6. The response body is the output PNG. Nodes serve duplicate IDs from a small bounded cache.
//!
//! If another attempt would finish much sooner, the client sends the job again with the same ID, and takes the first
//! response. It then closes the other connection, which cancels the job there unless it is already running. Rejected
//! attempts are retried until the deadline.

mod run;
mod upload;

pub use upload::ImageOwnershipTerms;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_protocol::id::{NodeId, RequestId};
use image_cloud_protocol::job::{ImageJobKind, ImageLabel, SealedImageEncoding};

pub use crate::api::client_core::{JobAttempt, JobPlacementSource};
pub use crate::api::placement_policy::PlacementPolicy;
use crate::api::{NodeRequestError, UserRequestSigner};

/// A logical request, which may take several attempts.
#[derive(Clone, Debug)]
pub struct Job {
    /// The request ID, reused across retries.
    pub id: RequestId,
    /// The raw contents of the image file.
    pub image: Bytes,
    /// The file name, stored in the sealed payload.
    pub name: String,
    pub work: JobSpec,
}

/// A job's operation and parameters.
#[derive(Clone, Debug)]
pub enum JobSpec {
    /// Seals (encrypts) the image with the given encoding.
    Seal(SealedImageEncoding),
    /// Seals the image for an owner and the owner's recipients.
    SealOwned(SealedImageEncoding, ImageOwnershipTerms),
    /// Labels the image with user names and a quota.
    Label(ImageLabel),
    /// Labels the image with a signed request, for nodes that serve only registered users.
    SignedLabel(ImageLabel, Arc<UserRequestSigner>),
}

impl JobSpec {
    /// The operation to announce.
    pub const fn operation(&self) -> ImageJobKind {
        match self {
            JobSpec::Seal(_) | JobSpec::SealOwned(..) => ImageJobKind::Seal,
            JobSpec::Label(_) | JobSpec::SignedLabel(..) => ImageJobKind::Label,
        }
    }

    /// The request signer, if any.
    fn signer(&self) -> Option<&Arc<UserRequestSigner>> {
        match self {
            JobSpec::SealOwned(_, ImageOwnershipTerms { signer, .. }) | JobSpec::SignedLabel(_, signer) => Some(signer),
            JobSpec::Seal(_) | JobSpec::Label(_) => None,
        }
    }
}

/// The result of a successful job.
#[derive(Clone, Debug)]
pub struct JobOutput {
    /// The output PNG.
    pub image: Bytes,
    /// The node that ran the job.
    pub node: NodeId,
    /// Server-side time from admission to response.
    pub job_time: Duration,
    /// Whether the response came from the node's idempotency cache.
    pub repeated: bool,
    /// All attempts, ending with the successful one.
    pub attempts: Vec<JobAttempt>,
}

/// The breakdown of a successful job's time. The four parts add up to its latency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobTimes {
    /// Choosing a node for the successful upload, and any earlier attempts.
    pub placement: Duration,
    /// The upload, the download, and waiting for the link.
    pub transfer: Duration,
    /// Waiting for a worker.
    pub queue: Duration,
    /// On the worker.
    pub work: Duration,
}

/// A job that was permanently rejected or exceeded its deadline.
#[derive(Clone, Debug)]
pub struct JobError {
    pub id: RequestId,
    /// All attempts, in order. Empty if the job failed validation or was never sent.
    pub attempts: Vec<JobAttempt>,
    /// The error from the last attempt.
    pub last: NodeRequestError,
    /// Time from the start of the call to the final failure.
    pub took: Duration,
}

impl fmt::Display for JobError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.attempts.is_empty()
            && let NodeRequestError::Timeout(limit) = &self.last
        {
            return write!(
                formatter,
                "no upload started within {} ms: the job waited for the network link or the coordinator",
                limit.as_millis()
            );
        }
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

impl std::error::Error for JobError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_that_never_started_reports_its_time_limit() {
        let last = NodeRequestError::Timeout(Duration::from_secs(2));
        let error = JobError { id: RequestId([0; 16]), attempts: Vec::new(), last, took: Duration::from_secs(3) };
        assert!(error.to_string().starts_with("no upload started within 2000 ms"), "{error}");
    }
}
