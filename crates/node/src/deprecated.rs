//! Code that only programs written against earlier releases call, such as the old names of renamed methods. New code
//! must not call it.

use crate::actor::node_core::{KnownPeers, NodeCore, NodeCoreEffect};
use crate::admin::NodeError;
use crate::admin::restore::{DisasterRecoveryPlan, check_backup};
use crate::admin::restore_error::DisasterRecoveryError;
use crate::admin::restore_images::ImageRestoreOptions;
use crate::data_dir::{DataDir, DataDirError};
use crate::jobs::{Admission, JobAdmissionRequest, JobQueue, ResponseMemoryGuard};
use crate::raft::error::{ElectionCampaignError, LeadershipTransferError, ProposeError, RaftError};
use crate::raft::handle::RaftGroup;
use crate::raft::log_store::LogStore;
use crate::raft::replicated_state::ReplicatedState;
use crate::raft::stall_timer::StallTimer;
use crate::raft::{AppliedWrite, ExportedState, MembershipError, RaftNode};
use crate::services::BlobStoreError;
use crate::services::backup::{BackupStream, start_backup_with_references};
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
use image_cloud_base::forward;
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
    forward! {
        fn see_raft(self: &mut Self, now: MonotonicTime, view: RaftView) -> Vec<NodeCoreEffect> => on_raft_change;
        fn hear(self: &mut Self, now: MonotonicTime, heartbeat: Heartbeat) -> Vec<NodeCoreEffect> => on_heartbeat;
        fn lose_connection(self: &mut Self, now: MonotonicTime, member: MemberId)
            -> Vec<NodeCoreEffect> => on_disconnect;
        fn follow(self: &mut Self, now: MonotonicTime, membership: Membership)
            -> Vec<NodeCoreEffect> => on_membership_change;
    }
}

impl KnownPeers {
    forward! {
        fn follow(self: &mut Self, membership: Membership) => set_membership;
        fn hear(self: &mut Self, heartbeat: Heartbeat, received_at: MonotonicTime) => record_heartbeat;
        fn is_anybody_there(self: &Self, now: MonotonicTime) -> bool => has_reachable_peer;
        fn silences(self: &Self, now: MonotonicTime) -> BTreeMap<MemberId, Duration> => heartbeat_ages;
    }
}

impl DataDir {
    forward! {
        fn mark_old_copy(self: &Self, stale_data: StaleData) -> Result<(), DataDirError> => mark_stale;
        fn old_copy(self: &Self) -> Result<Option<StaleData>, DataDirError> => stale_data;
        fn level(self: &Self) -> ClusterVersion => cluster_version;
        fn note_level(self: &Self, version: ClusterVersion) -> Result<(), DataDirError> => set_cluster_version;
    }
}

impl NodeError {
    forward! {
        fn is_damage(self: &Self) -> bool => is_corruption;
    }
}

impl DisasterRecoveryPlan {
    forward! {
        fn of_backup(file: &Path, id: NodeId, config: &ClusterConfig, secrets: &Path)
            -> Result<DisasterRecoveryPlan, NodeError> => from_backup;
        async fn of_disk(id: NodeId, config: &ClusterConfig)
            -> Result<DisasterRecoveryPlan, NodeError> => from_disk.await;
        async fn check_neighbours(self: &Self, config: &ClusterConfig)
            -> Result<(), NodeError> => check_local_peers.await;
        fn former(self: &Self) -> &BTreeMap<MemberId, MemberAddresses> => former_members;
        fn in_words(self: &Self) -> Result<String, NodeError> => describe;
        async fn begin(self: Self) -> Result<Option<PathBuf>, NodeError> => execute.await;
    }
}

impl DisasterRecoveryError {
    forward! {
        const fn is_damage(self: &Self) -> bool => is_corruption;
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
type SubmitJobCallback = Box<dyn FnOnce(Bytes) -> BoxFuture<'static, Result<CompletedJob, ProblemDetails>> + Send>;

fn to_admission_result(admission: Admission) -> JobAdmissionResult {
    match admission {
        Admission::Repeated { output, checksum } => JobAdmissionResult::Repeated { done: output, checksum },
        Admission::Admitted(job) => JobAdmissionResult::Admitted(Box::new(move |image| {
            Box::pin(async move { job.run(std::future::ready(Ok(image))).await.map(|(output, _)| output) })
        })),
    }
}

impl JobQueue {
    forward! {
        fn sending(self: &Self, bytes: u64) -> ResponseMemoryGuard => track_response;
    }

    /// Admits a job that has no deadline.
    pub async fn reserve(&self, request: JobAdmissionRequest) -> Result<JobAdmissionResult, ProblemDetails> {
        self.admit(request, JobTerms::default()).await.map(to_admission_result)
    }
}

impl<R: AsyncRuntime> RaftGroup<R> {
    forward! {
        async fn initialise(self: &Self, members: BTreeMap<MemberId, MemberAddresses>)
            -> Result<(), ElectionCampaignError> => initialize.await;
        async fn hand_over(self: &Self, to: MemberId)
            -> Result<(), LeadershipTransferError> => transfer_leadership.await;
        async fn hand_over_without_entries(self: &Self, to: MemberId)
            -> Result<(), LeadershipTransferError> => force_transfer_leadership.await;
        async fn answering(self: &Self, members: &BTreeSet<MemberId>) -> BTreeSet<MemberId> => reachable_members.await;
        fn must_lead(self: &Self) -> Result<(), ProposeError> => ensure_leader;
        async fn take_in(self: &Self, membership: &Membership, member: MemberId, addresses: MemberAddresses)
            -> Result<(), MembershipError> => add_learner.await;
    }
}

impl LogStore {
    forward! {
        fn syncs(self: &Self) -> Arc<StallTimer> => sync_timer;
    }
}

impl RaftNode {
    forward! {
        async fn log_end(self: &Self) -> Option<(Term, LogPosition)> => last_log_position.await;
        fn confirmed(self: &Self) -> AckedLogPositions => replication_progress;
        fn leads(self: &Self) -> bool => is_leader;
        fn is_full_of_writes(self: &Self) -> bool => is_write_queue_full;
        async fn writes_answered(self: &Self) => wait_for_pending_writes.await;
        async fn write_anywhere(self: &Self, write: LedgerWriteCommand)
            -> Result<AppliedWrite, ProposeError> => write_or_forward.await;
        fn date(self: &Self) -> UnixMillis => cluster_time;
        fn hear_clock(
            self: &Self, member: MemberId, peer_time: UnixMillis, received_at: MonotonicTime
        ) => record_clock_sample;
        fn wrong_clocks(self: &Self) -> Vec<ClockSkew> => skewed_clocks;
        fn syncs(self: &Self) -> (u64, Duration) => sync_stats;
        async fn read_barrier_anywhere(self: &Self) -> Result<(), ProposeError> => read_barrier.await;
        fn level(self: &Self) -> ClusterVersion => cluster_version;
        fn cause_of(self: &Self, coordinator: ElectedCoordinator) -> Option<ElectionCause> => election_cause;
        fn unconfirmed(self: &Self) -> Duration => quorum_wait_time;
        fn disk_waits(self: &Self) -> Duration => disk_wait_time;
    }
}

impl ExportedState {
    forward! {
        async fn of_stopped(node: MemberId, directory: &Path) -> Result<ExportedState, RaftError> => load_offline.await;
        async fn leave_to(self: Self, member: MemberId, addresses: MemberAddresses, directory: &Path)
            -> Result<(), RaftError> => restore_as_sole_member.await;
    }
}

impl StallTimer {
    forward! {
        fn begin(self: &Self, now: MonotonicTime) => start;
        fn end(self: &Self) => stop;
        fn count(self: &Self, now: MonotonicTime) => stop_and_record;
        fn counted(self: &Self) -> (u64, Duration) => totals;
        fn waits(self: &Self, now: MonotonicTime) -> Duration => elapsed;
    }
}

impl ReplicatedState {
    forward! {
        fn leave_to(
            self: &mut Self, old_members: &BTreeSet<MemberId>, member: MemberId, unix_ms: u64
        ) => reset_to_sole_member;
        fn level(self: &Self) -> ClusterVersion => cluster_version;
    }
}

impl BlobService {
    forward! {
        fn is_on(self: &Self) -> bool => is_enabled;
        async fn begin(self: &Self, file: BlobRef)
            -> Result<(Option<BlobWriter>, BlobTransferPermit), ProblemDetails> => start_upload.await;
        async fn spread(self: &Self, file: BlobRef) -> Result<(), ProblemDetails> => replicate.await;
        async fn check(self: &Self, file: BlobRef) -> Result<(), ProblemDetails> => check_exists.await;
        async fn answer(self: &Self, caller: MemberId, request: BlobRequest) -> BlobResponse => handle_request.await;
        async fn follow_ledger(self: &Self) => run_resync_loop.await;
        async fn follow_keys(self: &Self) => run_key_sync_loop.await;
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
}

impl BlobStore {
    forward! {
        fn piece(self: &Self, file: BlobRef, offset: u64) -> Option<Vec<u8>> => read_chunk;
        async fn begin(self: &Self, file: BlobRef) -> Result<BlobWriter, BlobStoreError> => start_write.await;
    }
}

impl BlobWriter {
    forward! {
        async fn add(self: &mut Self, chunk: &[u8]) -> Result<(), BlobStoreError> => write_chunk.await;
    }
}

impl RightsService {
    forward! {
        async fn write_letter(self: &Self, signer: AuthenticatedUser, inbox_request: InboxRequest)
            -> Result<InboxResponse, ProblemDetails> => submit_inbox_request.await;
        async fn letters(self: &Self, signer: AuthenticatedUser, after: u64, limit: usize)
            -> Result<InboxPage, ProblemDetails> => list_inbox.await;
        async fn act(self: &Self, signed_header: SignedImageHeader, action: ImageRightsAction)
            -> Result<ImageRightsActionResponse, ProblemDetails> => apply_action.await;
        async fn look(self: &Self, signed_header: SignedImageHeader, after: u64)
            -> Result<RightsInfo, ProblemDetails> => rights_info.await;
        fn wrap(self: &Self, signer: AuthenticatedUser, header_request: SealedImageHeaderRequest)
            -> Result<SealedImageHeaderResponse, ProblemDetails> => create_header;
        async fn make_link(self: &Self, signer: AuthenticatedUser, link_request: CreateShareLinkRequest)
            -> Result<InboxResponse, ProblemDetails> => create_link.await;
        async fn look_at_link(self: &Self, id: UserId)
            -> Result<ShareLinkVisitorInfo, ProblemDetails> => link_status.await;
        async fn view_by_link(self: &Self, id: UserId, view_request: ShareLinkViewRequest)
            -> Result<ShareLinkViewResponse, ProblemDetails> => record_link_view.await;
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
}

impl LedgerService {
    forward! {
        fn refuses_writes(self: &Self) -> Option<ProblemDetails> => overload_error;
        async fn read_barrier_of_leader(self: &Self) -> Result<(), ProblemDetails> => leader_read_barrier.await;
        fn leader_elsewhere(self: &Self) -> Option<String> => remote_leader_url;
        async fn revision_after(self: &Self, revision: u64) => wait_for_revision_after.await;
        fn at(self: &Self, leader: MemberId) -> ProblemDetails => redirect_to;
    }
}

impl MembershipService {
    forward! {
        async fn change_for_peer(self: Self, request: &[u8]) -> Vec<u8> => handle_forwarded_change.await;
    }
}

impl ShareLinkBaseUrl {
    forward! {
        fn made(self: &Self, number: u64) -> CreateShareLinkResponse => to_create_response;
    }
}

impl Node {
    forward! {
        fn is_named(self: &Self, host: &str) -> bool => has_host_name;
        fn fresh_id(self: &Self) -> RequestId => new_request_id;
    }

    /// Handles an announcement that has no hints.
    pub async fn announce(&self, jobs: JobAnnouncementBatch) -> Result<Vec<EncryptionResponse>, ProblemDetails> {
        self.place_jobs(jobs, PlacementHints::default()).await
    }

    /// Admits a job that has no deadline.
    pub async fn reserve(&self, job: JobAdmissionRequest) -> Result<JobAdmissionResult, ProblemDetails> {
        self.admit(job, JobTerms::default()).await.map(to_admission_result)
    }
}

impl SharedNodeState {
    forward! {
        fn hear(self: &Self, member: MemberId, received_at: MonotonicTime) => record_heartbeat;
        fn present(self: &Self, window: Duration) -> BTreeSet<MemberId> => reachable_members;
        fn tell_of_refusal(self: &Self, client_ip: String) => record_auth_failure;
    }
}

impl FailureGate {
    forward! {
        fn shut(self: &Self) => close;
        fn is_shut(self: &Self) -> bool => is_closed;
        async fn opened(self: &Self) => wait_until_open.await;
    }
}

impl NetworkFaults {
    forward! {
        fn know(self: &Self, peers: impl IntoIterator<Item = NodeId>) => set_peers;
        fn standing(self: &Self) -> Vec<NetworkLinkFault> => active_faults;
        fn cut_in(self: &Self, peer: NodeId) -> bool => is_inbound_cut;
        fn cut_out(self: &Self, peer: NodeId) -> bool => is_outbound_cut;
        async fn healed(self: &Self, gate: &FailureGate, peer: NodeId) => wait_until_healed.await;
    }
}

impl FaultInjector {
    forward! {
        fn take(self: &mut Self, frame: Vec<u8>) -> Option<Vec<u8>> => submit;
        fn take_once(self: &mut Self, frame: Vec<u8>) -> Option<Vec<u8>> => submit_once;
        async fn due(self: &mut Self) -> Vec<u8> => next_delayed.await;
    }
}

impl PeerPool {
    forward! {
        fn follow(self: &Self, membership: &Membership) => update_membership;
        async fn introduce(self: &Self, to: NodeId, address: HostAndPort, version: ClusterVersion, timeout: Duration)
            -> Result<HandshakeNodeStatus, DialError> => identify.await;
        fn met(self: &Self, node: NodeId) -> Option<(MemberId, MemberAddresses)> => peer_identity;
        fn problem(self: &Self, node: NodeId) -> Option<String> => last_dial_error;
        fn lost(self: &Self) -> watch::Receiver<BTreeSet<MemberId>> => lost_members;
        fn own_status(self: &Self) -> watch::Receiver<OwnMembershipStatus> => membership_status;
        fn has_old_copy(self: &Self, stale_data: StaleData) => mark_stale;
        fn set_silent(self: &Self, is_muted: bool) => set_muted;
        async fn change(self: &Self, to: NodeId, request: Vec<u8>, timeout: Duration)
            -> Result<Vec<u8>, RpcError> => forward_membership_change.await;
        async fn kept(self: &Self, to: MemberId, request: BlobRequest, timeout: Duration)
            -> Result<BlobResponse, RpcError> => blob_request.await;
        fn found(self: &Self, member: MemberId) -> Option<MemberAddresses> => verified_addresses;
    }
}

impl OwnMembershipStatus {
    forward! {
        fn old_copy(self: Self) -> Option<StaleData> => stale_data;
    }
}

impl FailedTlsConnection {
    forward! {
        async fn leave(self: Self, timeout: Duration) => close_gracefully.await;
    }
}

impl PeerTlsFailure {
    forward! {
        fn of(error: &io::Error) -> Option<PeerTlsFailure> => from_io_error;
    }
}

/// Like [`check_backup`] with the default configuration, but returns a single text.
///
/// # Errors
/// Returns the [`DisasterRecoveryError`] that a restore from this file would fail with.
pub fn verify_backup(file: &Path, secrets: &Path) -> Result<String, NodeError> {
    let (summary, images) = check_backup(file, &ClusterConfig::default(), secrets, &ImageRestoreOptions::default())?;
    Ok(format!("{summary}{images}.\n"))
}

/// Starts a backup of all state committed before the call. The cluster keeps accepting commands, which are not
/// included.
///
/// # Errors
/// Fails if the read barrier cannot reach a quorum.
pub async fn start_backup(node: &Node) -> Result<BackupStream, ProblemDetails> {
    start_backup_with_references(node).await.map(|(chunks, _)| chunks)
}
