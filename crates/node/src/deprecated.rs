//! Forwarders that keep the released names of renamed or replaced methods working. New code must not call them.

use crate::actor::node_core::{KnownPeers, NodeCore, NodeCoreEffect};
use crate::admin::NodeError;
use crate::admin::restore::DisasterRecoveryPlan;
use crate::admin::restore_error::DisasterRecoveryError;
use crate::data_dir::{DataDir, DataDirError};
use crate::jobs::{Admission, JobAdmissionRequest, JobQueue, ResponseMemoryGuard};
use crate::raft::error::{ElectionCampaignError, LeadershipTransferError, ProposeError, RaftError};
use crate::raft::handle::RaftGroup;
use crate::raft::log_store::LogStore;
use crate::raft::replicated_state::ReplicatedState;
use crate::raft::stall_timer::StallTimer;
use crate::raft::{AppliedWrite, ExportedState, MembershipError, RaftNode};
use crate::services::BlobStoreError;
use crate::services::{
    AuthenticatedUser, BlobService, BlobStore, BlobTransferPermit, BlobWriter, LedgerService, MembershipService, Node,
    RightsService, ShareLinkBaseUrl, SignedImageHeader,
};
use crate::state::SharedNodeState;
use crate::transport::dial::DialError;
use crate::transport::failure_gate::FailureGate;
use crate::transport::faults::{FaultInjector, NetworkFaults};
use crate::transport::tls::{FailedTlsConnection, PeerTlsFailure};
use crate::transport::{OwnMembershipStatus, PeerPool, RpcError};
use bytes::Bytes;
use futures::future::BoxFuture;
use image_cloud_base::config::ClusterConfig;
use image_cloud_base::id::{LogPosition, MemberId, NodeId, RequestId, Term, UserId};
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::blobs::{BlobRef, BlobRequest, BlobResponse, FileHash};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::election::Heartbeat;
use image_cloud_base::protocol::election_cause::ElectionCause;
use image_cloud_base::protocol::inbox::{InboxPage, InboxRequest, InboxResponse};
use image_cloud_base::protocol::job::{EncryptionResponse, JobAnnouncementBatch};
use image_cloud_base::protocol::ledger::LedgerWriteCommand;
use image_cloud_base::protocol::membership::{HandshakeNodeStatus, MemberAddresses};
use image_cloud_base::protocol::network_faults::NetworkLinkFault;
use image_cloud_base::protocol::placement::PlacementHints;
use image_cloud_base::protocol::problem_details::ProblemDetails;
use image_cloud_base::protocol::rights::ImageRightsAction;
use image_cloud_base::protocol::share_links::{
    CreateShareLinkRequest, CreateShareLinkResponse, ShareLinkViewRequest, ShareLinkViewResponse, ShareLinkVisitorInfo,
};
use image_cloud_base::protocol::sharing_api::{
    ImageRightsActionResponse, RightsInfo, SealedImageHeaderRequest, SealedImageHeaderResponse,
};
use image_cloud_base::protocol::status::{ClockSkew, ElectedCoordinator, StaleData};
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::election::RaftView;
use image_cloud_core::job_admission::CompletedJob;
use image_cloud_core::job_scheduler::JobTerms;
use image_cloud_core::membership::Membership;
use image_cloud_core::membership::connection_policy::AckedLogPositions;
use openraft::AsyncRuntime;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

impl NodeCore {
    #[deprecated(note = "renamed to `on_raft_change`")]
    pub fn see_raft(&mut self, now: MonotonicTime, view: RaftView) -> Vec<NodeCoreEffect> {
        self.on_raft_change(now, view)
    }

    #[deprecated(note = "renamed to `on_heartbeat`")]
    pub fn hear(&mut self, now: MonotonicTime, heartbeat: Heartbeat) -> Vec<NodeCoreEffect> {
        self.on_heartbeat(now, heartbeat)
    }

    #[deprecated(note = "renamed to `on_disconnect`")]
    pub fn lose_connection(&mut self, now: MonotonicTime, member: MemberId) -> Vec<NodeCoreEffect> {
        self.on_disconnect(now, member)
    }

    #[deprecated(note = "renamed to `on_membership_change`")]
    pub fn follow(&mut self, now: MonotonicTime, membership: Membership) -> Vec<NodeCoreEffect> {
        self.on_membership_change(now, membership)
    }
}

impl KnownPeers {
    #[deprecated(note = "renamed to `set_membership`")]
    pub fn follow(&mut self, membership: Membership) {
        self.set_membership(membership);
    }

    #[deprecated(note = "renamed to `record_heartbeat`")]
    pub fn hear(&mut self, heartbeat: Heartbeat, received_at: MonotonicTime) {
        self.record_heartbeat(heartbeat, received_at);
    }

    #[deprecated(note = "renamed to `has_reachable_peer`")]
    pub fn is_anybody_there(&self, now: MonotonicTime) -> bool {
        self.has_reachable_peer(now)
    }

    #[deprecated(note = "renamed to `heartbeat_ages`")]
    pub fn silences(&self, now: MonotonicTime) -> BTreeMap<MemberId, Duration> {
        self.heartbeat_ages(now)
    }
}

impl DataDir {
    #[deprecated(note = "renamed to `mark_stale`")]
    pub fn mark_old_copy(&self, stale_data: StaleData) -> Result<(), DataDirError> {
        self.mark_stale(stale_data)
    }

    #[deprecated(note = "renamed to `stale_data`")]
    pub fn old_copy(&self) -> Result<Option<StaleData>, DataDirError> {
        self.stale_data()
    }

    #[deprecated(note = "renamed to `cluster_version`")]
    pub fn level(&self) -> ClusterVersion {
        self.cluster_version()
    }

    #[deprecated(note = "renamed to `set_cluster_version`")]
    pub fn note_level(&self, version: ClusterVersion) -> Result<(), DataDirError> {
        self.set_cluster_version(version)
    }
}

impl NodeError {
    #[deprecated(note = "renamed to `is_corruption`")]
    pub fn is_damage(&self) -> bool {
        self.is_corruption()
    }
}

impl DisasterRecoveryPlan {
    #[deprecated(note = "renamed to `from_backup`")]
    pub fn of_backup(
        file: &Path,
        id: NodeId,
        config: &ClusterConfig,
        secrets: &Path,
    ) -> Result<DisasterRecoveryPlan, NodeError> {
        Self::from_backup(file, id, config, secrets)
    }

    #[deprecated(note = "renamed to `from_disk`")]
    pub async fn of_disk(id: NodeId, config: &ClusterConfig) -> Result<DisasterRecoveryPlan, NodeError> {
        Self::from_disk(id, config).await
    }

    #[deprecated(note = "renamed to `check_local_peers`")]
    pub async fn check_neighbours(&self, config: &ClusterConfig) -> Result<(), NodeError> {
        self.check_local_peers(config).await
    }

    #[deprecated(note = "renamed to `former_members`")]
    pub fn former(&self) -> &BTreeMap<MemberId, MemberAddresses> {
        self.former_members()
    }

    #[deprecated(note = "renamed to `describe`")]
    pub fn in_words(&self) -> Result<String, NodeError> {
        self.describe()
    }

    #[deprecated(note = "renamed to `execute`")]
    pub async fn begin(self) -> Result<Option<PathBuf>, NodeError> {
        self.execute().await
    }
}

impl DisasterRecoveryError {
    #[deprecated(note = "renamed to `is_corruption`")]
    pub const fn is_damage(&self) -> bool {
        self.is_corruption()
    }
}

/// The result of `reserve`.
pub enum JobAdmissionResult {
    /// The job is admitted and its image may be read. Dropping the callback unused releases the job's slot.
    Admitted(SubmitJobCallback),
    /// A response for this request ID is cached. It is valid only if the new image has the same CRC-32.
    Repeated { done: CompletedJob, checksum: u32 },
}

/// Runs an admitted job on its image.
pub type SubmitJobCallback = Box<dyn FnOnce(Bytes) -> BoxFuture<'static, Result<CompletedJob, ProblemDetails>> + Send>;

fn to_admission_result(admission: Admission) -> JobAdmissionResult {
    match admission {
        Admission::Repeated { output, checksum } => JobAdmissionResult::Repeated { done: output, checksum },
        Admission::Admitted(job) => JobAdmissionResult::Admitted(Box::new(move |image| {
            Box::pin(async move { job.run(std::future::ready(Ok(image))).await.map(|(output, _)| output) })
        })),
    }
}

impl JobQueue {
    /// Admits a job that has no deadline.
    pub async fn reserve(&self, request: JobAdmissionRequest) -> Result<JobAdmissionResult, ProblemDetails> {
        self.admit(request, JobTerms::default()).await.map(to_admission_result)
    }

    #[deprecated(note = "renamed to `track_response`")]
    pub fn sending(&self, bytes: u64) -> ResponseMemoryGuard {
        self.track_response(bytes)
    }
}

impl<R: AsyncRuntime> RaftGroup<R> {
    #[deprecated(note = "renamed to `initialize`")]
    pub async fn initialise(&self, members: BTreeMap<MemberId, MemberAddresses>) -> Result<(), ElectionCampaignError> {
        self.initialize(members).await
    }

    #[deprecated(note = "renamed to `transfer_leadership`")]
    pub async fn hand_over(&self, to: MemberId) -> Result<(), LeadershipTransferError> {
        self.transfer_leadership(to).await
    }

    #[deprecated(note = "renamed to `force_transfer_leadership`")]
    pub async fn hand_over_without_entries(&self, to: MemberId) -> Result<(), LeadershipTransferError> {
        self.force_transfer_leadership(to).await
    }

    #[deprecated(note = "renamed to `reachable_members`")]
    pub async fn answering(&self, members: &BTreeSet<MemberId>) -> BTreeSet<MemberId> {
        self.reachable_members(members).await
    }

    #[deprecated(note = "renamed to `ensure_leader`")]
    pub fn must_lead(&self) -> Result<(), ProposeError> {
        self.ensure_leader()
    }

    #[deprecated(note = "renamed to `add_learner`")]
    pub async fn take_in(
        &self,
        membership: &Membership,
        member: MemberId,
        addresses: MemberAddresses,
    ) -> Result<(), MembershipError> {
        self.add_learner(membership, member, addresses).await
    }
}

impl LogStore {
    #[deprecated(note = "renamed to `sync_timer`")]
    pub fn syncs(&self) -> Arc<StallTimer> {
        self.sync_timer()
    }
}

impl RaftNode {
    #[deprecated(note = "renamed to `last_log_position`")]
    pub async fn log_end(&self) -> Option<(Term, LogPosition)> {
        self.last_log_position().await
    }

    #[deprecated(note = "renamed to `replication_progress`")]
    pub fn confirmed(&self) -> AckedLogPositions {
        self.replication_progress()
    }

    #[deprecated(note = "renamed to `is_leader`")]
    pub fn leads(&self) -> bool {
        self.is_leader()
    }

    #[deprecated(note = "renamed to `is_write_queue_full`")]
    pub fn is_full_of_writes(&self) -> bool {
        self.is_write_queue_full()
    }

    #[deprecated(note = "renamed to `wait_for_pending_writes`")]
    pub async fn writes_answered(&self) {
        self.wait_for_pending_writes().await;
    }

    #[deprecated(note = "renamed to `write_or_forward`")]
    pub async fn write_anywhere(&self, write: LedgerWriteCommand) -> Result<AppliedWrite, ProposeError> {
        self.write_or_forward(write).await
    }

    #[deprecated(note = "renamed to `cluster_time`")]
    pub fn date(&self) -> UnixMillis {
        self.cluster_time()
    }

    #[deprecated(note = "renamed to `record_clock_sample`")]
    pub fn hear_clock(&self, member: MemberId, peer_time: UnixMillis, received_at: MonotonicTime) {
        self.record_clock_sample(member, peer_time, received_at);
    }

    #[deprecated(note = "renamed to `skewed_clocks`")]
    pub fn wrong_clocks(&self) -> Vec<ClockSkew> {
        self.skewed_clocks()
    }

    #[deprecated(note = "renamed to `sync_stats`")]
    pub fn syncs(&self) -> (u64, Duration) {
        self.sync_stats()
    }

    #[deprecated(note = "renamed to `read_barrier`")]
    pub async fn read_barrier_anywhere(&self) -> Result<(), ProposeError> {
        self.read_barrier().await
    }

    #[deprecated(note = "renamed to `cluster_version`")]
    pub fn level(&self) -> ClusterVersion {
        self.cluster_version()
    }

    #[deprecated(note = "renamed to `election_cause`")]
    pub fn cause_of(&self, coordinator: ElectedCoordinator) -> Option<ElectionCause> {
        self.election_cause(coordinator)
    }

    #[deprecated(note = "renamed to `quorum_wait_time`")]
    pub fn unconfirmed(&self) -> Duration {
        self.quorum_wait_time()
    }

    #[deprecated(note = "renamed to `disk_wait_time`")]
    pub fn disk_waits(&self) -> Duration {
        self.disk_wait_time()
    }
}

impl ExportedState {
    #[deprecated(note = "renamed to `load_offline`")]
    pub async fn of_stopped(node: MemberId, directory: &Path) -> Result<ExportedState, RaftError> {
        Self::load_offline(node, directory).await
    }

    #[deprecated(note = "renamed to `restore_as_sole_member`")]
    pub async fn leave_to(
        self,
        member: MemberId,
        addresses: MemberAddresses,
        directory: &Path,
    ) -> Result<(), RaftError> {
        self.restore_as_sole_member(member, addresses, directory).await
    }
}

impl StallTimer {
    #[deprecated(note = "renamed to `start`")]
    pub fn begin(&self, now: MonotonicTime) {
        self.start(now);
    }

    #[deprecated(note = "renamed to `stop`")]
    pub fn end(&self) {
        self.stop();
    }

    #[deprecated(note = "renamed to `stop_and_record`")]
    pub fn count(&self, now: MonotonicTime) {
        self.stop_and_record(now);
    }

    #[deprecated(note = "renamed to `totals`")]
    pub fn counted(&self) -> (u64, Duration) {
        self.totals()
    }

    #[deprecated(note = "renamed to `elapsed`")]
    pub fn waits(&self, now: MonotonicTime) -> Duration {
        self.elapsed(now)
    }
}

impl ReplicatedState {
    #[deprecated(note = "renamed to `reset_to_sole_member`")]
    pub fn leave_to(&mut self, old_members: &BTreeSet<MemberId>, member: MemberId, unix_ms: u64) {
        self.reset_to_sole_member(old_members, member, unix_ms);
    }

    #[deprecated(note = "renamed to `cluster_version`")]
    pub fn level(&self) -> ClusterVersion {
        self.cluster_version()
    }
}

impl BlobService {
    #[deprecated(note = "renamed to `is_enabled`")]
    pub fn is_on(&self) -> bool {
        self.is_enabled()
    }

    #[deprecated(note = "renamed to `start_upload`")]
    pub async fn begin(&self, file: BlobRef) -> Result<(Option<BlobWriter>, BlobTransferPermit), ProblemDetails> {
        self.start_upload(file).await
    }

    #[deprecated(note = "nodes stream blobs, which need not be local files")]
    pub async fn open(&self, user: UserId, offer: u64) -> Result<(File, BlobRef, BlobTransferPermit), ProblemDetails> {
        self.download_to_file(self.open_offer(user, offer).await?).await
    }

    #[deprecated(note = "nodes stream blobs, which need not be local files")]
    pub async fn open_for_link(
        &self,
        link: UserId,
        file: BlobRef,
    ) -> Result<(File, BlobRef, BlobTransferPermit), ProblemDetails> {
        self.download_to_file(self.open_linked(link, file).await?).await
    }

    #[deprecated(note = "renamed to `replicate`")]
    pub async fn spread(&self, file: BlobRef) -> Result<(), ProblemDetails> {
        self.replicate(file).await
    }

    #[deprecated(note = "renamed to `check_exists`")]
    pub async fn check(&self, file: BlobRef) -> Result<(), ProblemDetails> {
        self.check_exists(file).await
    }

    #[deprecated(note = "renamed to `handle_request`")]
    pub async fn answer(&self, caller: MemberId, request: BlobRequest) -> BlobResponse {
        self.handle_request(caller, request).await
    }

    #[deprecated(note = "renamed to `run_resync_loop`")]
    pub async fn follow_ledger(&self) {
        self.run_resync_loop().await;
    }

    #[deprecated(note = "renamed to `run_key_sync_loop`")]
    pub async fn follow_keys(&self) {
        self.run_key_sync_loop().await;
    }
}

impl BlobStore {
    #[deprecated(note = "renamed to `read_chunk`")]
    pub fn piece(&self, file: BlobRef, offset: u64) -> Option<Vec<u8>> {
        self.read_chunk(file, offset)
    }

    #[deprecated(note = "renamed to `start_write`")]
    pub async fn begin(&self, file: BlobRef) -> Result<BlobWriter, BlobStoreError> {
        self.start_write(file).await
    }
}

impl BlobWriter {
    #[deprecated(note = "renamed to `write_chunk`")]
    pub async fn add(&mut self, chunk: &[u8]) -> Result<(), BlobStoreError> {
        self.write_chunk(chunk).await
    }
}

impl RightsService {
    #[deprecated(note = "renamed to `submit_inbox_request`")]
    pub async fn write_letter(
        &self,
        signer: AuthenticatedUser,
        inbox_request: InboxRequest,
    ) -> Result<InboxResponse, ProblemDetails> {
        self.submit_inbox_request(signer, inbox_request).await
    }

    #[deprecated(note = "renamed to `list_inbox`")]
    pub async fn letters(
        &self,
        signer: AuthenticatedUser,
        after: u64,
        limit: usize,
    ) -> Result<InboxPage, ProblemDetails> {
        self.list_inbox(signer, after, limit).await
    }

    #[deprecated(note = "renamed to `apply_action`")]
    pub async fn act(
        &self,
        signed_header: SignedImageHeader,
        action: ImageRightsAction,
    ) -> Result<ImageRightsActionResponse, ProblemDetails> {
        self.apply_action(signed_header, action).await
    }

    #[deprecated(note = "renamed to `rights_info`")]
    pub async fn look(&self, signed_header: SignedImageHeader, after: u64) -> Result<RightsInfo, ProblemDetails> {
        self.rights_info(signed_header, after).await
    }

    #[deprecated(note = "renamed to `create_header`")]
    pub fn wrap(
        &self,
        signer: AuthenticatedUser,
        header_request: SealedImageHeaderRequest,
    ) -> Result<SealedImageHeaderResponse, ProblemDetails> {
        self.create_header(signer, header_request)
    }

    #[deprecated(note = "renamed to `create_link`")]
    pub async fn make_link(
        &self,
        signer: AuthenticatedUser,
        link_request: CreateShareLinkRequest,
    ) -> Result<InboxResponse, ProblemDetails> {
        self.create_link(signer, link_request).await
    }

    #[deprecated(note = "renamed to `link_status`")]
    pub async fn look_at_link(&self, id: UserId) -> Result<ShareLinkVisitorInfo, ProblemDetails> {
        self.link_status(id).await
    }

    #[deprecated(note = "nodes stream blobs, which need not be local files")]
    pub async fn open_link_blob(
        &self,
        id: UserId,
        hash: FileHash,
    ) -> Result<(File, BlobRef, BlobTransferPermit), ProblemDetails> {
        self.kept.download_to_file(self.download_link_blob(id, hash).await?).await
    }

    #[deprecated(note = "nodes stream blobs, which need not be local files")]
    pub async fn file_of_link(
        &self,
        id: UserId,
        hash: FileHash,
    ) -> Result<(File, BlobRef, BlobTransferPermit), ProblemDetails> {
        self.kept.download_to_file(self.download_link_blob(id, hash).await?).await
    }

    #[deprecated(note = "renamed to `record_link_view`")]
    pub async fn view_by_link(
        &self,
        id: UserId,
        view_request: ShareLinkViewRequest,
    ) -> Result<ShareLinkViewResponse, ProblemDetails> {
        self.record_link_view(id, view_request).await
    }
}

impl LedgerService {
    #[deprecated(note = "renamed to `overload_error`")]
    pub fn refuses_writes(&self) -> Option<ProblemDetails> {
        self.overload_error()
    }

    #[deprecated(note = "renamed to `leader_read_barrier`")]
    pub async fn read_barrier_of_leader(&self) -> Result<(), ProblemDetails> {
        self.leader_read_barrier().await
    }

    #[deprecated(note = "renamed to `remote_leader_url`")]
    pub fn leader_elsewhere(&self) -> Option<String> {
        self.remote_leader_url()
    }

    #[deprecated(note = "renamed to `wait_for_revision_after`")]
    pub async fn revision_after(&self, revision: u64) {
        self.wait_for_revision_after(revision).await;
    }

    #[deprecated(note = "renamed to `redirect_to`")]
    pub fn at(&self, leader: MemberId) -> ProblemDetails {
        self.redirect_to(leader)
    }
}

impl MembershipService {
    #[deprecated(note = "renamed to `handle_forwarded_change`")]
    pub async fn change_for_peer(self, request: &[u8]) -> Vec<u8> {
        self.handle_forwarded_change(request).await
    }
}

impl ShareLinkBaseUrl {
    #[deprecated(note = "renamed to `to_create_response`")]
    pub fn made(&self, number: u64) -> CreateShareLinkResponse {
        self.to_create_response(number)
    }
}

impl Node {
    /// Handles an announcement that has no hints.
    pub async fn announce(&self, jobs: JobAnnouncementBatch) -> Result<Vec<EncryptionResponse>, ProblemDetails> {
        self.place_jobs(jobs, PlacementHints::default()).await
    }

    /// Admits a job that has no deadline.
    pub async fn reserve(&self, job: JobAdmissionRequest) -> Result<JobAdmissionResult, ProblemDetails> {
        self.admit(job, JobTerms::default()).await.map(to_admission_result)
    }

    #[deprecated(note = "renamed to `has_host_name`")]
    pub fn is_named(&self, host: &str) -> bool {
        self.has_host_name(host)
    }

    #[deprecated(note = "renamed to `new_request_id`")]
    pub fn fresh_id(&self) -> RequestId {
        self.new_request_id()
    }
}

impl SharedNodeState {
    #[deprecated(note = "renamed to `record_heartbeat`")]
    pub fn hear(&self, member: MemberId, received_at: MonotonicTime) {
        self.record_heartbeat(member, received_at);
    }

    #[deprecated(note = "renamed to `reachable_members`")]
    pub fn present(&self, window: Duration) -> BTreeSet<MemberId> {
        self.reachable_members(window)
    }

    #[deprecated(note = "renamed to `record_auth_failure`")]
    pub fn tell_of_refusal(&self, client_ip: String) {
        self.record_auth_failure(client_ip);
    }
}

impl FailureGate {
    #[deprecated(note = "renamed to `close`")]
    pub fn shut(&self) {
        self.close();
    }

    #[deprecated(note = "renamed to `is_closed`")]
    pub fn is_shut(&self) -> bool {
        self.is_closed()
    }

    #[deprecated(note = "renamed to `wait_until_open`")]
    pub async fn opened(&self) {
        self.wait_until_open().await;
    }
}

impl NetworkFaults {
    #[deprecated(note = "renamed to `set_peers`")]
    pub fn know(&self, peers: impl IntoIterator<Item = NodeId>) {
        self.set_peers(peers);
    }

    #[deprecated(note = "renamed to `active_faults`")]
    pub fn standing(&self) -> Vec<NetworkLinkFault> {
        self.active_faults()
    }

    #[deprecated(note = "renamed to `is_inbound_cut`")]
    pub fn cut_in(&self, peer: NodeId) -> bool {
        self.is_inbound_cut(peer)
    }

    #[deprecated(note = "renamed to `is_outbound_cut`")]
    pub fn cut_out(&self, peer: NodeId) -> bool {
        self.is_outbound_cut(peer)
    }

    #[deprecated(note = "renamed to `wait_until_healed`")]
    pub async fn healed(&self, gate: &FailureGate, peer: NodeId) {
        self.wait_until_healed(gate, peer).await;
    }
}

impl FaultInjector {
    #[deprecated(note = "renamed to `submit`")]
    pub fn take(&mut self, frame: Vec<u8>) -> Option<Vec<u8>> {
        self.submit(frame)
    }

    #[deprecated(note = "renamed to `submit_once`")]
    pub fn take_once(&mut self, frame: Vec<u8>) -> Option<Vec<u8>> {
        self.submit_once(frame)
    }

    #[deprecated(note = "renamed to `next_delayed`")]
    pub async fn due(&mut self) -> Vec<u8> {
        self.next_delayed().await
    }
}

impl PeerPool {
    #[deprecated(note = "renamed to `update_membership`")]
    pub fn follow(&self, membership: &Membership) {
        self.update_membership(membership);
    }

    #[deprecated(note = "renamed to `identify`")]
    pub async fn introduce(
        &self,
        to: NodeId,
        address: HostAndPort,
        version: ClusterVersion,
        timeout: Duration,
    ) -> Result<HandshakeNodeStatus, DialError> {
        self.identify(to, address, version, timeout).await
    }

    #[deprecated(note = "renamed to `peer_identity`")]
    pub fn met(&self, node: NodeId) -> Option<(MemberId, MemberAddresses)> {
        self.peer_identity(node)
    }

    #[deprecated(note = "renamed to `last_dial_error`")]
    pub fn problem(&self, node: NodeId) -> Option<String> {
        self.last_dial_error(node)
    }

    #[deprecated(note = "renamed to `lost_members`")]
    pub fn lost(&self) -> watch::Receiver<BTreeSet<MemberId>> {
        self.lost_members()
    }

    #[deprecated(note = "renamed to `membership_status`")]
    pub fn own_status(&self) -> watch::Receiver<OwnMembershipStatus> {
        self.membership_status()
    }

    #[deprecated(note = "renamed to `mark_stale`")]
    pub fn has_old_copy(&self, stale_data: StaleData) {
        self.mark_stale(stale_data);
    }

    #[deprecated(note = "renamed to `set_muted`")]
    pub fn set_silent(&self, is_muted: bool) {
        self.set_muted(is_muted);
    }

    #[deprecated(note = "renamed to `forward_membership_change`")]
    pub async fn change(&self, to: NodeId, request: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, RpcError> {
        self.forward_membership_change(to, request, timeout).await
    }

    #[deprecated(note = "renamed to `blob_request`")]
    pub async fn kept(&self, to: MemberId, request: BlobRequest, timeout: Duration) -> Result<BlobResponse, RpcError> {
        self.blob_request(to, request, timeout).await
    }

    #[deprecated(note = "renamed to `verified_addresses`")]
    pub fn found(&self, member: MemberId) -> Option<MemberAddresses> {
        self.verified_addresses(member)
    }
}

impl OwnMembershipStatus {
    #[deprecated(note = "renamed to `stale_data`")]
    pub fn old_copy(self) -> Option<StaleData> {
        self.stale_data()
    }
}

impl FailedTlsConnection {
    #[deprecated(note = "renamed to `close_gracefully`")]
    pub async fn leave(self, timeout: Duration) {
        self.close_gracefully(timeout).await;
    }
}

impl PeerTlsFailure {
    #[deprecated(note = "renamed to `from_io_error`")]
    pub fn of(error: &io::Error) -> Option<PeerTlsFailure> {
        Self::from_io_error(error)
    }
}
