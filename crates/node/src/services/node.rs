//! The services of a running node, which the HTTP handlers call: `node.ledger.write(…)`, `node.rights.act(…)`.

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

/// `Retry-After` of a node that is not Active or has no coordinator, in milliseconds. It is short, as the client can ask another node.
const RETRY_AFTER_MS: u64 = 20;

/// `Retry-After` while the state is already being hashed for another caller, in milliseconds.
const HASH_PAUSE_MS: u64 = 200;

pub struct Node {
    pub actor: Addr<NodeActor>,
    pub desk: Desk,
    pub shared: Arc<Shared>,
    /// Simulated faults of the node's links.
    pub faults: Faults,
    pub limits: Limits,
    pub ledger: LedgerAccess,
    pub membership: MembershipService,
    pub rights: RightsDesk,
    pub kept: Arc<KeptPictures>,
    pub link_place: LinkPlace,
    /// Draws request ids if the system's randomness fails.
    pub random: Mutex<SmallRng>,
    /// Notified when an operator shuts the node down. Its process then stands by.
    pub stand_by: Arc<Notify>,
}

/// Where links to pictures are opened.
#[derive(Clone, Debug)]
pub struct LinkPlace {
    /// What stands before `#` and the secret.
    pub address: String,
    /// Whether it is the address of the settings, which others reach.
    pub is_public: bool,
}

impl LinkPlace {
    /// The answer about the link with this number.
    pub fn made(&self, number: u64) -> LinkMade {
        LinkMade { number, address: self.address.clone(), is_public: self.is_public }
    }
}

/// What a caller needs the node for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Need {
    /// Image jobs, which need no other node.
    #[default]
    Jobs,
    /// Reads, writes and views, which need a coordinator.
    Store,
}

/// Limits that are checked before a body is read.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Size of the largest original image.
    pub original_bytes: u64,
    pub upload_time: Duration,
    /// Longest key of the key-value store.
    pub key_bytes: usize,
    /// Largest value of the key-value store.
    pub value_bytes: usize,
}

impl Limits {
    /// The most bytes that the keys and values of one request may have together: they must fit into one log entry.
    pub const fn request_bytes(&self) -> usize {
        self.value_bytes + BESIDE_VALUE_BYTES
    }

    /// The largest JSON body in bytes. Base64 and field names add to the size of the values.
    pub const fn json_bytes(&self) -> usize {
        2 * self.request_bytes()
    }
}

impl Node {
    /// Whether `host` is a name of this node, by its own settings or by the membership. A `Host` header may then contain it.
    pub fn is_named(&self, host: &str) -> bool {
        let is_it = |place: &Place| matches!(&place.http, Address::Name(name, _) if name.eq_ignore_ascii_case(host));
        is_it(&self.shared.place)
            || self.ledger.raft.memberships().borrow().places.get(&self.shared.member).is_some_and(is_it)
    }

    /// An id for a request that came without one.
    pub fn fresh_id(&self) -> RequestId {
        // A seeded generator alone would repeat its ids after a restart. A request with a repeated id gets the answer of the first one.
        let mut bytes = [0; 16];
        if aws_lc_rs::rand::fill(&mut bytes).is_err() {
            self.random.lock().fill(&mut bytes);
        }
        RequestId(bytes)
    }

    /// # Errors
    /// The node is stopping.
    pub async fn announce(&self, announcement: Announcement) -> Result<Vec<EncryptionResponse>, Problem> {
        self.actor.send(Announced(announcement)).await.map_err(stopping)
    }

    /// Admits an image job, or refuses it, before its image is read.
    ///
    /// # Errors
    /// The node is not Active or has too much work, or the request id belongs to another job.
    pub async fn reserve(&self, order: JobOrder) -> Result<Reservation, Problem> {
        let state = self.shared.view().state;
        if state != NodeState::Active {
            return Err(not_active(state));
        }
        // A locked picture contains the cluster id. While this node does not know it, refuse the job before the image is sent.
        if matches!(order.work, Task::Seal { .. }) && self.rights.tools.cluster_id.get().is_none() {
            return Err(self.ledger.no_cluster_id());
        }
        self.desk.reserve(order).await
    }

    /// # Errors
    /// The node is stopping.
    pub async fn status(&self) -> Result<NodeStatus, Problem> {
        self.actor.send(StatusAsked).await.map(|status| *status).map_err(stopping)
    }

    /// Simulates a failure of this node.
    ///
    /// # Errors
    /// The node is stopping.
    pub async fn fail(&self, duration: Duration) -> Result<(), Problem> {
        self.actor.send(CoreInput::Failure(failure_injection::Input::Command(duration))).await.map_err(stopping)
    }

    /// Replaces the simulated faults of the node's links.
    ///
    /// # Errors
    /// One of the faults cannot be simulated. Then none is changed.
    pub fn set_faults(&self, faults: &[LinkFault]) -> Result<(), Problem> {
        self.faults.replace(faults).map_err(|error| Problem::new(ProblemCode::BadRequest, error.to_string()))?;
        let faults = self.faults.standing();
        self.shared.record(log::Level::Warn, EventKind::LinkFaults { faults });
        Ok(())
    }

    /// # Errors
    /// Why the node cannot do what the caller needs it for.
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

    /// The number of log entries that this node has applied, and the hash of the resulting state.
    ///
    /// # Errors
    /// Another hash is being computed.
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
