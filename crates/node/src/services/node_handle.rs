//! The node's services, as used by the HTTP handlers: `node.ledger.write(…)`, `node.rights.apply_action(…)`.

use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use image_cloud_base::identity::ClusterKeyPair;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_core::failure_injection;
use image_cloud_core::job_scheduler::JobTerms;
use image_cloud_image::ImageTask;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::job::{EncryptionResponse, JobAnnouncementBatch};
use image_cloud_protocol::kv::MAX_REQUEST_OVERHEAD_BYTES;
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::message_summary::Endpoint;
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::node_counters::NodeCounters;
use image_cloud_protocol::placement::PlacementHints;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::share_links::CreateShareLinkResponse;
use image_cloud_protocol::sharing_api::ClusterIdentityResponse;
use image_cloud_protocol::status::{NodeState, NodeStatus};
use serde::Deserialize;
use tokio::sync::Notify;
use utoipa::ToSchema;

use super::{
    BlobService, HeaderService, InboxService, InvitationService, JoinService, KeySync, LedgerService,
    MembershipService, OwnerService, RightsService, ShareLinkService, TokenSync, UserService,
};
use crate::actor::node_core::NodeCoreEvent;
use crate::actor::{GetStatus, NodeActor, PlaceJobs, process_stats};
use crate::console::log_message;
use crate::jobs::{Admission, JobAdmissionRequest, JobQueue, WorkerContext, random_bytes};
use crate::raft::{RaftNode, StateHashError};
use crate::state::SharedNodeState;
use crate::state::quorum::time_without_quorum;
use crate::transport::{NetworkFaults, PeerPool};

/// `Retry-After` value if the node is not Active or has no coordinator, in milliseconds. It is short because the client
/// can try another node.
const RETRY_AFTER_MS: u64 = 20;

/// `Retry-After` value while another state hash is being computed, in milliseconds.
const HASH_RETRY_AFTER_MS: u64 = 200;

/// The parts of a running node that requests reach: its components, and one service per subject.
pub(crate) struct Node {
    pub actor: Addr<NodeActor>,
    pub shared: Arc<SharedNodeState>,
    pub raft: RaftNode,
    pub peers: PeerPool,
    pub jobs: JobQueue,
    pub worker_context: Arc<WorkerContext>,
    /// Injected faults on the node's network links.
    pub faults: NetworkFaults,
    pub limits: RequestLimits,
    pub link_base_url: ShareLinkBaseUrl,
    /// Notified when an operator requests a shutdown to standby.
    pub standby_requested: Notify,

    pub ledger: LedgerService,
    pub membership: MembershipService,
    pub join: JoinService,
    pub users: UserService,
    pub invitations: InvitationService,
    pub headers: HeaderService,
    pub rights: RightsService,
    pub inbox: InboxService,
    pub share_links: ShareLinkService,
    pub owners: OwnerService,
    pub blobs: Arc<BlobService>,
    pub key_sync: Arc<KeySync>,
    pub token_sync: TokenSync,
}

/// The base URL of share links.
#[derive(Clone, Debug)]
pub(crate) struct ShareLinkBaseUrl {
    /// The part of a share link that precedes `#` and the secret.
    pub address: String,
    /// Whether this is the configured public address rather than the loopback default.
    pub is_public: bool,
}

impl ShareLinkBaseUrl {
    /// Builds the response for the newly created link `number`.
    pub fn to_create_response(&self, number: u64) -> CreateShareLinkResponse {
        CreateShareLinkResponse { number, address: self.address.clone(), is_public: self.is_public }
    }
}

/// The kind of service that a readiness check tests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Need)]
pub enum ReadinessKind {
    /// Image jobs, which do not depend on other nodes.
    #[default]
    Jobs,
    /// Reads, writes and views, which require a coordinator.
    Store,
}

/// Request limits that are enforced before the body is read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestLimits {
    /// Maximum size of an original image.
    pub original_bytes: u64,
    pub upload_time: Duration,
    /// Maximum key length in the key-value store.
    pub key_bytes: usize,
    /// Maximum value size in the key-value store.
    pub value_bytes: usize,
}

impl RequestLimits {
    /// Maximum total size of the keys and values in one request, which must fit in one log entry.
    pub const fn request_bytes(&self) -> usize {
        self.value_bytes + MAX_REQUEST_OVERHEAD_BYTES
    }

    /// Maximum size of a JSON body, allowing for base64 and field name overhead.
    pub const fn json_bytes(&self) -> usize {
        2 * self.request_bytes()
    }
}

impl Node {
    pub(crate) fn counters(&self) -> NodeCounters {
        let election_messages = self.raft.group().votes().sent_messages();
        NodeCounters { worker_busy_ms: self.jobs.busy_time().as_millis() as u64, election_messages }
    }

    /// Whether `host` is this node's host name in its configuration or the membership, and thus a valid `Host` header.
    pub fn has_host_name(&self, host: &str) -> bool {
        if has_http_host_name(&self.shared.addresses, host) {
            return true;
        }
        let memberships = self.raft.memberships();
        let membership = memberships.borrow();
        membership.addresses.get(&self.shared.member).is_some_and(|addresses| has_http_host_name(addresses, host))
    }

    /// Returns the cluster ID, public key and time that a client needs to sign requests. The caller supplies
    /// `needs_invitation` and `nodes`, because they differ between clients.
    ///
    /// # Errors
    /// Fails if the cluster ID is not known yet.
    pub fn identity(
        &self,
        needs_invitation: bool,
        nodes: Vec<String>,
    ) -> Result<ClusterIdentityResponse, ProblemDetails> {
        let cluster_key = self.worker_context.keys.current();
        Ok(ClusterIdentityResponse {
            cluster_id: self.ledger.cluster_id()?,
            key_id: cluster_key.id().to_string(),
            public_key: ClusterKeyPair::new(cluster_key.secret_bytes()).public(),
            now: self.raft.cluster_time(),
            needs_invitation,
            stores_images: self.blobs.is_enabled(),
            nodes,
            version: self.raft.cluster_version(),
        })
    }

    fn knows_cluster_id(&self) -> bool {
        self.worker_context.cluster_id.get().is_some()
    }

    /// Fails while this node is still waiting for the cluster to form. The error names any unreachable nodes.
    fn check_formed(&self) -> Result<(), ProblemDetails> {
        let is_waiting = !self.knows_cluster_id() && self.shared.view().state == NodeState::Recovering;
        if is_waiting { Err(self.ledger.no_cluster_id()) } else { Ok(()) }
    }

    /// Handles a client's announcement of image jobs, which precedes their upload. The responses help the client find
    /// the node that should run each job.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub(crate) async fn place_jobs(
        &self,
        announcement: JobAnnouncementBatch,
        hints: PlacementHints,
    ) -> Result<Vec<EncryptionResponse>, ProblemDetails> {
        self.check_formed()?;
        let node = self.shared.node();
        for request in &announcement.requests {
            log_message(node, Endpoint::Client, Endpoint::Node(node), request);
        }
        let responses = self.actor.send(PlaceJobs(announcement, hints)).await.map_err(stopping_error)?;
        for response in &responses {
            log_message(node, Endpoint::Node(node), Endpoint::Client, response);
        }
        Ok(responses)
    }

    /// Runs admission control for an image job before its image is read.
    ///
    /// # Errors
    /// Fails if the node is not Active or is overloaded, or if the request ID belongs to another job.
    pub(crate) async fn admit(&self, job: JobAdmissionRequest, terms: JobTerms) -> Result<Admission, ProblemDetails> {
        self.check_formed()?;
        let state = self.shared.view().state;
        if state != NodeState::Active {
            return Err(not_active_error(state));
        }
        // An encrypted (sealed) image embeds the cluster ID. If the ID is still unknown, reject the job before the
        // upload.
        let needs_cluster_id = match job.work {
            ImageTask::Seal { .. } => true,
            ImageTask::Label { .. } => false,
        };
        if needs_cluster_id && !self.knows_cluster_id() {
            return Err(self.ledger.no_cluster_id());
        }
        self.jobs.admit(job, terms).await
    }

    /// Returns the node's status.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn status(&self) -> Result<NodeStatus, ProblemDetails> {
        process_stats::refresh().await;
        let mut status = *self.actor.send(GetStatus).await.map_err(stopping_error)?;
        status.warnings.extend(self.blobs.report().warnings);
        status.warnings.extend(self.key_sync.missing_key_warnings());
        Ok(status)
    }

    /// Simulates a failure of this node.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn fail(&self, duration: Duration) -> Result<(), ProblemDetails> {
        self.actor
            .send(NodeCoreEvent::from(failure_injection::FailureInjectorInput::Command(duration)))
            .await
            .map_err(stopping_error)
    }

    /// Replaces the injected faults on the node's network links.
    ///
    /// # Errors
    /// Fails without changing anything if any fault is invalid.
    pub fn set_faults(&self, faults: &[NetworkLinkFault]) -> Result<(), ProblemDetails> {
        self.faults.replace(faults).map_err(|error| ProblemDetails::new(ProblemCode::BadRequest, error.to_string()))?;
        let faults = self.faults.active_faults();
        let level = if faults.is_empty() { log::Level::Info } else { log::Level::Warn };
        self.shared.record(level, NodeEventKind::LinkFaults { faults });
        Ok(())
    }

    /// Records a readiness probe and checks that the node can provide the requested kind of service.
    pub fn check_ready(&self, kind: ReadinessKind) -> Result<(), ProblemDetails> {
        self.record_readiness_probe();
        let state = self.shared.view().state;
        if state != NodeState::Active {
            return Err(not_active_error(state));
        }
        match kind {
            ReadinessKind::Jobs => Ok(()),
            ReadinessKind::Store => self.check_store_ready(),
        }
    }

    fn record_readiness_probe(&self) {
        let mut probes = self.shared.asked_ready.lock();
        let (count, last_probe) = &mut *probes;
        *count += 1;
        *last_probe = now();
    }

    fn check_store_ready(&self) -> Result<(), ProblemDetails> {
        // While this node and a peer have different cluster keys, one of them cannot open some images.
        if let Some(warning) = self.key_sync.missing_key_warnings().pop() {
            return Err(ProblemDetails::new(ProblemCode::NotActive, warning.text).retry_after(RETRY_AFTER_MS));
        }
        if let Some(leaderless) = time_without_quorum(&self.shared) {
            let detail = format!(
                "this node has had no coordinator for {:.0} s and accepts only image jobs",
                leaderless.as_secs_f64()
            );
            return Err(ProblemDetails::new(ProblemCode::NoQuorum, detail).retry_after(RETRY_AFTER_MS));
        }
        match self.shared.ledger_state() {
            NodeState::Active => self.ledger.check_write_gate(),
            state => Err(not_active_error(state)),
        }
    }

    /// Returns the number of applied log entries and the hash of the resulting state.
    ///
    /// # Errors
    /// Fails if another hash is being computed.
    pub async fn state_hash(&self) -> Result<(u64, [u8; 32]), ProblemDetails> {
        let raft = self.raft.clone();
        let internal = |error: String| ProblemDetails::new(ProblemCode::Internal, error);
        let result = spawn_blocking(move || raft.state_hash()).await.map_err(|error| internal(error.to_string()))?;
        result.map_err(|error| match error {
            StateHashError::Busy => {
                ProblemDetails::new(ProblemCode::Overloaded, error.to_string()).retry_after(HASH_RETRY_AFTER_MS)
            }
            error => internal(error.to_string()),
        })
    }
}

/// Generates an ID for a request that has none. A seeded generator would repeat IDs after a restart, and those requests
/// would be wrongly deduplicated.
pub(crate) fn new_request_id() -> Result<RequestId, ProblemDetails> {
    random_bytes().map(RequestId)
}

fn has_http_host_name(addresses: &MemberAddresses, host: &str) -> bool {
    matches!(&addresses.http, HostAndPort::Name(name, _) if name.eq_ignore_ascii_case(host))
}

fn stopping_error(error: actix::MailboxError) -> ProblemDetails {
    ProblemDetails::new(ProblemCode::Internal, format!("the node is stopping: {error}"))
}

fn not_active_error(state: NodeState) -> ProblemDetails {
    let advice = match state {
        NodeState::Stopping => "is not accepting new jobs while it drains; hint: send the request to another node",
        _ => "will accept jobs once it is Active",
    };
    ProblemDetails::new(ProblemCode::NotActive, format!("this node is {state} and {advice}"))
        .retry_after(RETRY_AFTER_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_mailbox_is_reported_as_a_stopping_node() {
        let problem = stopping_error(actix::MailboxError::Closed);
        assert_eq!(problem.code, ProblemCode::Internal);
        assert!(problem.detail.starts_with("the node is stopping"), "{problem:?}");
    }

    #[test]
    fn advice_of_an_inactive_node_depends_on_its_state() {
        for (state, advice) in [(NodeState::Stopping, "to another node"), (NodeState::Recovering, "once it is Active")]
        {
            let problem = not_active_error(state);
            assert_eq!((problem.code, problem.retry_after_ms), (ProblemCode::NotActive, Some(20)));
            assert!(problem.detail.ends_with(advice), "{problem:?}");
        }
    }
}
