//! The node's services, as used by the HTTP handlers: `node.ledger.write(…)`, `node.rights.act(…)`.

use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::job::{Announcement, EncryptionResponse};
use image_cloud_base::protocol::kv::BESIDE_VALUE_BYTES;
use image_cloud_base::protocol::membership::Place;
use image_cloud_base::protocol::network_faults::LinkFault;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::protocol::share_links::LinkMade;
use image_cloud_base::protocol::status::{NodeState, NodeStatus};
use image_cloud_base::time::now;
use image_cloud_core::failure_injection;
use image_cloud_image::Task;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde::Deserialize;
use tokio::sync::Notify;
use utoipa::ToSchema;

use super::blobs::KeptPictures;
use super::ledger::LedgerAccess;
use super::members::MembershipService;
use super::rights::RightsDesk;
use crate::actor::node_core::CoreInput;
use crate::actor::{Announced, NodeActor, StatusAsked};
use crate::jobs::{Desk, JobOrder, Reservation};
use crate::raft::HashError;
use crate::state::Shared;
use crate::state::quorum::without_quorum;
use crate::transport::Faults;

/// `Retry-After` value if the node is not Active or has no coordinator, in milliseconds. It is short because the client
/// can try another node.
const RETRY_AFTER_MS: u64 = 20;

/// `Retry-After` value while another state hash is being computed, in milliseconds.
const HASH_PAUSE_MS: u64 = 200;

pub struct Node {
    pub actor: Addr<NodeActor>,
    pub desk: Desk,
    pub shared: Arc<Shared>,
    /// Injected faults on the node's network links.
    pub faults: Faults,
    pub limits: Limits,
    pub ledger: LedgerAccess,
    pub membership: MembershipService,
    pub rights: RightsDesk,
    pub kept: Arc<KeptPictures>,
    pub link_place: LinkPlace,
    /// Fallback generator for request IDs if the system RNG fails.
    pub random: Mutex<SmallRng>,
    /// Notified when an operator requests a shutdown to standby.
    pub stand_by: Arc<Notify>,
}

/// The base URL of share links.
#[derive(Clone, Debug)]
pub struct LinkPlace {
    /// The part of a share link that precedes `#` and the secret.
    pub address: String,
    /// Whether this is the configured public address rather than the loopback default.
    pub is_public: bool,
}

impl LinkPlace {
    /// Builds the response for the newly created link `number`.
    pub fn made(&self, number: u64) -> LinkMade {
        LinkMade { number, address: self.address.clone(), is_public: self.is_public }
    }
}

/// The kind of service that a readiness check tests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Need {
    /// Image jobs, which do not depend on other nodes.
    #[default]
    Jobs,
    /// Reads, writes and views, which require a coordinator.
    Store,
}

/// Request limits that are enforced before the body is read.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum size of an original image.
    pub original_bytes: u64,
    pub upload_time: Duration,
    /// Maximum key length in the key-value store.
    pub key_bytes: usize,
    /// Maximum value size in the key-value store.
    pub value_bytes: usize,
}

impl Limits {
    /// Maximum total size of the keys and values in one request, which must fit in one log entry.
    pub const fn request_bytes(&self) -> usize {
        self.value_bytes + BESIDE_VALUE_BYTES
    }

    /// Maximum size of a JSON body, allowing for base64 and field name overhead.
    pub const fn json_bytes(&self) -> usize {
        2 * self.request_bytes()
    }
}

impl Node {
    /// Whether `host` is this node's host name in its configuration or the membership, and thus a valid `Host` header.
    pub fn is_named(&self, host: &str) -> bool {
        let is_it = |place: &Place| matches!(&place.http, Address::Name(name, _) if name.eq_ignore_ascii_case(host));
        is_it(&self.shared.place)
            || self.ledger.raft.memberships().borrow().places.get(&self.shared.member).is_some_and(is_it)
    }

    /// Generates an ID for a request that has none.
    pub fn fresh_id(&self) -> RequestId {
        // Prefer the system RNG: a seeded generator would repeat IDs after a restart, and those requests would be
        // wrongly deduplicated.
        let mut bytes = [0; 16];
        if aws_lc_rs::rand::fill(&mut bytes).is_err() {
            self.random.lock().fill(&mut bytes);
        }
        RequestId(bytes)
    }

    /// Handles a job announcement.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn announce(&self, announcement: Announcement) -> Result<Vec<EncryptionResponse>, Problem> {
        self.actor.send(Announced(announcement)).await.map_err(stopping)
    }

    /// Runs admission control for an image job before its image is read.
    ///
    /// # Errors
    /// Fails if the node is not Active or is overloaded, or if the request ID belongs to another job.
    pub async fn reserve(&self, order: JobOrder) -> Result<Reservation, Problem> {
        let state = self.shared.view().state;
        if state != NodeState::Active {
            return Err(not_active(state));
        }
        // A sealed image embeds the cluster ID. If it is still unknown, reject the job before the upload.
        if matches!(order.work, Task::Seal { .. }) && self.rights.tools.cluster_id.get().is_none() {
            return Err(self.ledger.no_cluster_id());
        }
        self.desk.reserve(order).await
    }

    /// Returns the node's status.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn status(&self) -> Result<NodeStatus, Problem> {
        self.actor.send(StatusAsked).await.map(|status| *status).map_err(stopping)
    }

    /// Simulates a failure of this node.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn fail(&self, duration: Duration) -> Result<(), Problem> {
        self.actor.send(CoreInput::Failure(failure_injection::Input::Command(duration))).await.map_err(stopping)
    }

    /// Replaces the injected faults on the node's network links.
    ///
    /// # Errors
    /// Fails without changing anything if any fault is invalid.
    pub fn set_faults(&self, faults: &[LinkFault]) -> Result<(), Problem> {
        self.faults.replace(faults).map_err(|error| Problem::new(ProblemCode::BadRequest, error.to_string()))?;
        let faults = self.faults.standing();
        self.shared.record(log::Level::Warn, EventKind::LinkFaults { faults });
        Ok(())
    }

    /// Records a readiness probe and checks that the node can provide the requested kind of service.
    pub fn check_ready(&self, need: Need) -> Result<(), Problem> {
        {
            let mut asked = self.shared.asked_ready.lock();
            *asked = (asked.0 + 1, now());
        }
        let state = self.shared.view().state;
        if state != NodeState::Active {
            return Err(not_active(state));
        }
        let Some(quiet) = without_quorum(&self.shared).filter(|_| need == Need::Store) else { return Ok(()) };
        let detail =
            format!("this node has had no coordinator for {:.0} s: it takes image jobs only", quiet.as_secs_f64());
        Err(Problem::new(ProblemCode::NoQuorum, detail).retry_after(RETRY_AFTER_MS))
    }

    /// Returns the number of applied log entries and the hash of the resulting state.
    ///
    /// # Errors
    /// Fails if another hash is being computed.
    pub async fn state_hash(&self) -> Result<(u64, [u8; 32]), Problem> {
        let raft = self.ledger.raft.clone();
        let internal = |error: String| Problem::new(ProblemCode::Internal, error);
        let hashed = tokio::task::spawn_blocking(move || raft.state_hash()).await;
        hashed.map_err(|error| internal(error.to_string()))?.map_err(|error| match error {
            HashError::Busy => Problem::new(ProblemCode::Overloaded, error.to_string()).retry_after(HASH_PAUSE_MS),
            error => internal(error.to_string()),
        })
    }
}

fn stopping(error: actix::MailboxError) -> Problem {
    Problem::new(ProblemCode::Internal, format!("the node is stopping: {error}"))
}

fn not_active(state: NodeState) -> Problem {
    let advice = match state {
        NodeState::Stopping => "it finishes its jobs and takes no new ones; send the request to another node",
        _ => "it takes jobs when it is Active",
    };
    Problem::new(ProblemCode::NotActive, format!("this node is {state}: {advice}")).retry_after(RETRY_AFTER_MS)
}
