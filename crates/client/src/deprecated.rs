//! Code that only programs written against earlier releases call, such as the old names of renamed methods. New code
//! must not call it.
//!
//! Those that `tests/released/library.rs` calls are hidden instead of deprecated, so that it compiles without warnings.

use crate::api::send_liveness_probe;
use crate::api::{
    ClientCredentials, ClientError, ClientSettings, Cluster, NetworkLinkFaults, NodeAddress, NodeRequestError,
    NodeStatusResult, RemainingVoters, RunningNode, SimulatedFailureTarget, UserRequestSigner,
};
use crate::jobs::PlacementPolicy;
use crate::keystore::{
    CatalogEntry, KeyStore, OriginalImageHash, RequestJournalEntry, UserIdentity, ViewLeaseError, ViewLeaseStore,
};
use crate::node_runner::{CombinedNodeLog, NodeProcesses, NodeRunner, NodeRunnerError};
use crate::observe::{
    ClusterObserver, ClusterOverview, ClusterPollResult, ClusterUpgradeStatus, NodeOverview, RaftLogComparison,
};
use crate::p2p::{IncomingOffer, P2pServer, P2pTransferError};
use crate::sharing::albums::Album;
use crate::sharing::audit::ImageAuditReport;
use crate::sharing::output_file::{OutputDestination, OutputWriteError, OverwritePolicy, PendingOutputWriter};
use crate::sharing::{
    CreatedShareLink, DecryptedInboxItem, DecryptedShareLink, OpenedImage, PreviewMetadata, SealedImageFile,
    ShareLinkImageCopy, ShareLinkOptions, ShareOptions, SharingError, UploadedBlob, UserNames, UserSession,
    ViewOutputTarget,
};
use crate::web::dashboard::fault_buttons::{ButtonAction, DashboardButtonSet};
use crate::web::dashboard::history::{DashboardHistory, DashboardUpdate, TimelineEvent};
use crate::web::dashboard::lesson_panel::{LessonPanel, LessonPanelState};
use crate::web::dashboard::poller::ClusterMonitor;
use crate::web::dashboard::request_stats::SharedRequestStats;
use crate::web::dashboard::view_model::{ClusterObservation, DashboardFrame, LiveMetrics};
use crate::web::dashboard::{DashboardError, DashboardServer};
use bytes::Bytes;
use image_cloud_base::config::ClusterConfig;
use image_cloud_base::config::secrets::{ClusterConnectionDetails, NodeSecrets, SecretsError};
use image_cloud_base::forward;
use image_cloud_base::id::{ClusterId, ImageId, MemberId, NodeId, RequestId, UserId};
use image_cloud_base::identity::{BlobKey, UserPrivateKeys, ViewKey};
use image_cloud_base::protocol::blobs::{BlobRef, OfferBlob};
use image_cloud_base::protocol::inbox::{InboxItem, InboxRequest, InboxResponse};
use image_cloud_base::protocol::invitation::InvitationCode;
use image_cloud_base::protocol::log_tail::LogTail;
use image_cloud_base::protocol::network_faults::NetworkLinkFault;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::rights::ImageRightsAction;
use image_cloud_base::protocol::share_links::{CreateShareLinkRequest, CreateShareLinkResponse, ShareLinkList};
use image_cloud_base::protocol::sharing_api::{
    ClusterIdentityResponse, ImageRightsActionRequest, ImageRightsActionResponse, ImageRightsLookupRequest, RightsInfo,
    UserChangeResponse,
};
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeStatus};
use image_cloud_base::protocol::user::User;
use image_cloud_image::error::ImageError;
use image_cloud_image::limits::ImageSizeLimits;
use reqwest::{Response, Upgraded};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

impl Cluster {
    forward! {
        async fn kept(self: &Self, signer: &UserRequestSigner, item_number: u64, offset: u64)
            -> Result<Response, ClientError> => download_blob.await;
        async fn write_letter(self: &Self, signer: &UserRequestSigner, id: RequestId, request: &InboxRequest)
            -> Result<InboxResponse, ClientError> => send_inbox_request.await;
        async fn letters(self: &Self, signer: &UserRequestSigner)
            -> Result<Vec<InboxItem>, ClientError> => list_inbox.await;
        async fn log_ends(self: &Self, limit: usize, include_all: bool)
            -> Vec<(String, Result<LogTail, String>)> => log_tails.await;
        async fn addresses_here(self: &Self) -> Vec<IpAddr> => local_addresses.await;
        async fn anyone_answers(self: &Self) -> Result<(), ClientError> => ping_any.await;
        async fn node_of(self: &Self, target: SimulatedFailureTarget)
            -> Result<NodeId, ClientError> => resolve_target.await;
        async fn only(self: &Self, node: NodeId) -> Result<Cluster, ClientError> => for_node.await;
        async fn coordinator_by_their_word(self: &Self) -> Option<ElectedCoordinator> => reported_coordinator.await;
        fn nobody_answers(self: &Self) -> ClientError => unavailable_error;
        fn refusal(self: &Self) -> Option<ClientError> => non_retryable_error;
        async fn any_node(self: &Self, signer: &UserRequestSigner) -> Option<NodeId> => pick_relay_node.await;
        async fn joint(self: &Self, signer: &UserRequestSigner, node: NodeId, item_number: Option<u64>)
            -> Result<Upgraded, ClientError> => open_relay.await;
        async fn living(self: &Self, cluster: ClusterId, members: &BTreeSet<MemberId>)
            -> Vec<RunningNode> => find_running_nodes.await;
        async fn picture_links(self: &Self, signer: &UserRequestSigner)
            -> Result<ShareLinkList, ClientError> => list_share_links.await;
        async fn expel(self: &Self, id: RequestId, user: UserId)
            -> Result<UserChangeResponse, ClientError> => remove_user.await;
        async fn reset(self: &Self, id: RequestId, user: UserId)
            -> Result<UserChangeResponse, ClientError> => reset_user_keys.await;
        async fn act(self: &Self, signer: &UserRequestSigner, id: RequestId, request: &ImageRightsActionRequest)
            -> Result<ImageRightsActionResponse, ClientError> => apply_rights_action.await;
        async fn act_traced(self: &Self, signer: &UserRequestSigner, id: RequestId, request: &ImageRightsActionRequest)
            -> (Vec<Option<NodeId>>, Result<ImageRightsActionResponse, ClientError>)
            => apply_rights_action_traced.await;
        async fn look(self: &Self, signer: &UserRequestSigner, id: RequestId, request: &ImageRightsLookupRequest)
            -> Result<RightsInfo, ClientError> => query_rights.await;
        async fn voters_left_without(self: &Self, node: NodeId)
            -> Result<RemainingVoters, ClientError> => remaining_voters.await;
        async fn others_have_left(self: &Self, voters: &RemainingVoters) -> bool => has_lost_quorum_since.await;
        async fn coordinator_other_than(self: &Self, node: NodeId)
            -> Result<ElectedCoordinator, ClientError> => wait_for_new_coordinator.await;
    }

    forward! {
        hidden:
        async fn keep(self: &Self, signer: &UserRequestSigner, blob: Bytes)
            -> Result<BlobRef, ClientError> => upload_blob.await;
        async fn letter(self: &Self, signer: &UserRequestSigner, number: u64)
            -> Result<Option<InboxItem>, ClientError> => inbox_item.await;
        async fn make_link(self: &Self, signer: &UserRequestSigner, id: RequestId, request: &CreateShareLinkRequest)
            -> Result<CreateShareLinkResponse, ClientError> => create_share_link.await;
        async fn close_link(self: &Self, signer: &UserRequestSigner, number: u64)
            -> Result<InboxResponse, ClientError> => revoke_share_link.await;
        async fn told(self: &Self, signer: &UserRequestSigner, file: &SealedImageFile)
            -> Result<Option<ImageAuditReport>, ClientError> => audit_report.await;
    }
}

impl NodeRequestError {
    forward! {
        fn is_worth_a_retry(self: &Self) -> bool => is_retryable;
    }
}

impl ClientError {
    forward! {
        fn refusal(self: &Self) -> Option<ProblemCode> => problem_code;
    }
}

impl NetworkLinkFaults {
    forward! {
        fn standing(reports: &[NodeStatusResult]) -> NetworkLinkFaults => from_reports;
        fn of(self: &Self, node: NodeId) -> Vec<NetworkLinkFault> => for_node;
    }
}

impl ClientSettings {
    forward! {
        async fn invited(invitation: &InvitationCode) -> Result<ClientSettings, ClientError> => from_invitation.await;
        fn beside(config: &ClusterConfig, secrets: &NodeSecrets, seed: u64) -> Self => from_node_secrets;
    }
}

impl NodeAddress {
    forward! {
        fn configured(config: &ClusterConfig) -> Vec<NodeAddress> => from_config;
    }
}

impl ClientCredentials {
    forward! {
        fn found(config: &ClusterConfig, token: Option<&Path>, ca: Option<&Path>) -> Result<Self, SecretsError> => load;
    }
}

impl UserRequestSigner {
    forward! {
        fn fresh(cluster: ClusterId) -> Result<UserRequestSigner, SecretsError> => generate;
    }
}

impl RemainingVoters {
    forward! {
        fn are_incomplete(self: &Self) -> bool => is_degraded;
        fn are_enough(self: &Self) -> bool => has_quorum;
    }
}

impl OriginalImageHash {
    forward! {
        fn of(original: &[u8]) -> OriginalImageHash => from_bytes;
    }
}

impl UserIdentity {
    forward! {
        fn pictures(self: &Self) -> Result<Vec<CatalogEntry>, SecretsError> => catalog_entries;
        fn picture(self: &Self, image: ImageId) -> Result<Option<CatalogEntry>, SecretsError> => catalog_entry;
        fn go_back_to(self: &mut Self, secret: UserPrivateKeys) => revert_to;
        fn keep_album(self: &Self, album: &Album) -> Result<(), SecretsError> => save_album;
        fn forget_album(self: &Self, name: &str) -> Result<(), SecretsError> => delete_album;
        fn keep_glimpse(self: &Self, image: ImageId, metadata: &PreviewMetadata)
            -> Result<(), SecretsError> => save_preview_metadata;
        fn keep_own_preview(self: &Self, image: ImageId, metadata: &PreviewMetadata)
            -> Result<(), SecretsError> => save_owner_preview;
        fn own_preview(self: &Self, image: ImageId) -> Option<PreviewMetadata> => owner_preview;
    }

    forward! {
        hidden:
        fn keep(self: &Self, entry: &CatalogEntry) -> Result<(), SecretsError> => save_catalog_entry;
        fn glimpse(self: &Self, image: ImageId) -> Option<PreviewMetadata> => preview_metadata;
    }
}

impl KeyStore {
    forward! {
        fn pictures(self: &Self, prefix: &str) -> Result<Vec<CatalogEntry>, SecretsError> => catalog_entries;
        fn joined(self: &Self, cluster: ClusterId)
            -> Result<Option<ClusterConnectionDetails>, SecretsError> => find_cluster;
        fn remember(self: &Self, cluster: &Cluster, identity: &ClusterIdentityResponse)
            -> Result<(), SecretsError> => remember_cluster;
    }

    /// Returns the first of `clusters` that this machine administers and that responds, and updates its record. If
    /// `urls` is not empty, only those addresses are tried. Blocks for up to two seconds per cluster.
    ///
    /// If no node responds, falls back to the first administered cluster whose record is the only one that lists any of
    /// the tried addresses.
    pub fn find_administered(
        &self,
        clusters: &[ClusterConnectionDetails],
        urls: &[String],
    ) -> Option<AdministeredCluster> {
        let mut fallback = None;
        for record in clusters {
            let Some(directory) = self.admin_directory(record.cluster) else { continue };
            let tried_urls = if urls.is_empty() { &record.nodes } else { urls };
            if let Some(nodes) = self.refresh_member_urls(record, tried_urls) {
                return Some(AdministeredCluster { nodes, directory });
            }
            if fallback.is_none() && is_only_cluster_at(tried_urls, record, clusters) {
                fallback = Some(AdministeredCluster { nodes: record.nodes.clone(), directory });
            }
        }
        fallback
    }
}

impl RequestJournalEntry {
    forward! {
        fn take(identity: &UserIdentity, image: ImageId, action: ImageRightsAction, new_id: RequestId)
            -> Result<RequestJournalEntry, SecretsError> => acquire;
        fn is_view_open(identity: &UserIdentity, image: ImageId) -> Result<bool, SecretsError> => has_pending_view;
    }
}

impl<'a> ViewLeaseStore<'a> {
    forward! {
        fn of(identity: &'a UserIdentity) -> Result<ViewLeaseStore<'a>, SecretsError> => open;
        fn end_return(self: &Self, image: ImageId, request: RequestId, accepted: bool)
            -> Result<(), ViewLeaseError> => finish_return;
    }
}

impl RaftLogComparison {
    forward! {
        fn of(tails: &[LogTail], limit: usize) -> RaftLogComparison => from_tails;
    }
}

impl ClusterObserver {
    forward! {
        async fn look_for(self: &mut Self, node: NodeId) -> ClusterPollResult => poll_node.await;
    }

    forward! {
        hidden:
        async fn look(self: &mut Self) -> ClusterPollResult => poll.await;
    }
}

impl ClusterOverview {
    forward! {
        fn of(reports: &[NodeStatusResult]) -> ClusterOverview => from_reports;
        fn cut_off(self: &Self) -> impl Iterator<Item = String> => partition_warnings;
        fn names_a_silent_coordinator(self: &Self) -> bool => is_coordinator_unreachable;
    }
}

impl NodeOverview {
    forward! {
        fn is_cut_off(self: &Self, coordinator: Option<ElectedCoordinator>) -> bool => is_stale_leader;
    }
}

impl ClusterUpgradeStatus {
    forward! {
        fn of(statuses: &[&NodeStatus], coordinator: Option<NodeId>, unavailable: Vec<NodeId>)
            -> Option<ClusterUpgradeStatus> => from_statuses;
        fn why_not_yet(self: &Self) -> Option<String> => blocker;
        fn in_words(self: &Self) -> Option<String> => describe;
    }
}

impl IncomingOffer {
    forward! {
        hidden:
        fn of(item: &DecryptedInboxItem, recipient: UserId)
            -> Result<IncomingOffer, P2pTransferError> => from_inbox_item;
    }
}

impl P2pServer {
    forward! {
        async fn stay(self: &Self) -> P2pTransferError => run.await;
    }
}

impl CombinedNodeLog {
    forward! {
        fn to(out: impl Write + Send + 'static) -> io::Result<CombinedNodeLog> => new;
        fn say(self: &Self, text: &str) => write_runner_line;
    }
}

impl NodeRunnerError {
    forward! {
        const fn is_usage(self: &Self) -> bool => is_usage_error;
    }
}

impl NodeProcesses {
    forward! {
        fn ended_one(self: &mut Self, node: NodeId) -> Option<ExitStatus> => reap_node;
    }

    forward! {
        hidden:
        fn ended(self: &mut Self) -> Vec<(NodeId, ExitStatus)> => reap;
    }

    #[cfg(unix)]
    #[doc(hidden)]
    pub fn signal(&self, node: NodeId, signal: rustix::process::Signal) -> io::Result<()> {
        let pid = self.pid(node).and_then(|pid| rustix::process::Pid::from_raw(pid.cast_signed()));
        Ok(rustix::process::kill_process(pid.ok_or(io::ErrorKind::NotFound)?, signal)?)
    }
}

impl NodeRunner {
    forward! {
        async fn watch(self: &Self) -> bool => supervise.await;
    }
}

impl SharingError {
    forward! {
        fn refusal(self: &Self) -> Option<ProblemCode> => problem_code;
    }
}

impl UserSession {
    forward! {
        fn second_key(self: &Self, image: ImageId, offer_blob: &OfferBlob) -> Option<BlobKey> => unseal_blob_key;
        async fn give_back(self: &Self, file: &SealedImageFile, views: u64)
            -> Result<(u64, ImageRightsActionResponse), SharingError> => return_views.await;
        async fn user(self: &Self, name_or_id: &str) -> Result<UserId, SharingError> => resolve_user.await;
        async fn reader(self: &Self, name_or_id: &str) -> Result<UserId, SharingError> => resolve_recipient.await;
        async fn allow(self: &Self, file: &SealedImageFile, recipients: &BTreeMap<UserId, u64>)
            -> Result<(), ClientError> => set_quotas.await;
        async fn open_own(self: &Self, file: &SealedImageFile) -> Result<Vec<u8>, SharingError> => open_as_owner.await;
        async fn glimpse(self: &Self, item_number: u64, image: ImageId, sealed_size: u64, blob: &OfferBlob)
            -> Result<Option<PreviewMetadata>, SharingError> => fetch_preview_metadata.await;
        async fn open_picture_as(self: &Self, file: &SealedImageFile, id: RequestId)
            -> Result<OpenedImage, SharingError> => open_image_with_id.await;
        fn has_unseen(self: &Self, image: ImageId) -> Result<bool, SharingError> => has_pending_view;
    }

    forward! {
        hidden:
        async fn keep(self: &Self, file: &SealedImageFile, metadata: &PreviewMetadata)
            -> Result<Option<UploadedBlob>, SharingError> => upload_blob.await;
        async fn offer_copy(self: &Self, file: &SealedImageFile, recipient: &User, blob: Option<&UploadedBlob>)
            -> Result<InboxResponse, SharingError> => offer_with_blob.await;
        async fn write(self: &Self, request: &InboxRequest)
            -> Result<InboxResponse, SharingError> => send_inbox_request.await;
        async fn letters(self: &Self) -> Result<Vec<DecryptedInboxItem>, SharingError> => inbox.await;
        async fn letter(self: &Self, number: u64) -> Result<DecryptedInboxItem, SharingError> => inbox_item.await;
        async fn known(self: &Self, name_or_id: &str) -> Result<User, SharingError> => get_user.await;
        async fn readers(self: &Self, quotas: &[(String, u64)])
            -> Result<BTreeMap<UserId, u64>, SharingError> => resolve_recipients.await;
        async fn told(self: &Self, file: &SealedImageFile)
            -> Result<ImageAuditReport, SharingError> => audit_report.await;
        async fn lock_here(
            self: &Self, input: (&str, &Bytes), recipients: &BTreeMap<UserId, u64>, options: &ShareOptions,
            limits: &ImageSizeLimits
        ) -> Result<Bytes, SharingError> => seal_locally.await;
        async fn make_link(
            self: &Self, options: &ShareLinkOptions, renditions: &[ShareLinkImageCopy], limits: &ImageSizeLimits
        ) -> Result<CreatedShareLink, SharingError> => create_share_link.await;
        async fn add_to_link(
            self: &Self, link: &DecryptedShareLink, views: Option<u64>, renditions: &[ShareLinkImageCopy],
            limits: &ImageSizeLimits
        ) -> Result<CreatedShareLink, SharingError> => add_to_share_link.await;
        async fn links(self: &Self) -> Result<Vec<DecryptedShareLink>, SharingError> => share_links.await;
        async fn open_picture(self: &Self, file: &SealedImageFile)
            -> Result<OpenedImage, SharingError> => open_image.await;
    }
}

impl UserNames {
    forward! {
        fn of(self: &Self, user: UserId) -> String => display_name;
    }
}

impl OutputDestination {
    forward! {
        fn check_picture(path: &Path, overwrite: OverwritePolicy)
            -> Result<OutputDestination, OutputWriteError> => check_binary;
        fn by_default(path: PathBuf, overwrite: OverwritePolicy) -> OutputDestination => for_default_name;
        fn take_back(self: &Self) => roll_back;
    }
}

impl PendingOutputWriter {
    forward! {
        fn add(self: &mut Self, bytes: &[u8], sink: &OutputDestination) -> Result<(), OutputWriteError> => write_chunk;
    }
}

impl SealedImageFile {
    forward! {
        fn of_kept(entry: &CatalogEntry, limits: ImageSizeLimits) -> Option<SealedImageFile> => from_catalog_entry;
        fn look(self: &Self, after: u64) -> ImageRightsLookupRequest => rights_query;
    }

    forward! {
        hidden:
        fn of(bytes: Bytes, limits: ImageSizeLimits) -> Result<SealedImageFile, ImageError> => parse;
        fn to_keep(self: &Self, name: String, file: Option<PathBuf>) -> CatalogEntry => to_catalog_entry;
    }

    #[deprecated(note = "renamed to `unseal_view_key`")]
    pub fn released<'a>(
        &self,
        signer: &UserRequestSigner,
        secrets: impl Iterator<Item = &'a UserPrivateKeys>,
        id: RequestId,
        response: &ImageRightsActionResponse,
    ) -> Option<ViewKey> {
        self.unseal_view_key(signer, secrets, id, response)
    }
}

impl ShareLinkImageCopy {
    forward! {
        hidden:
        fn of(name: &str, original: Bytes, keep_original: bool, limits: &ImageSizeLimits)
            -> Result<ShareLinkImageCopy, ImageError> => from_original;
    }
}

impl ViewOutputTarget {
    forward! {
        fn under_its_name(directory: &Path, overwrite: OverwritePolicy, sealed_path: &Path)
            -> ViewOutputTarget => with_original_name;
    }
}

impl DashboardButtonSet {
    forward! {
        fn names(self: &Self) -> Vec<ButtonAction> => actions;
    }
}

impl DashboardFrame {
    forward! {
        fn of(observation: ClusterObservation) -> DashboardFrame => from_observation;
    }
}

impl DashboardHistory {
    forward! {
        fn tell(self: &mut Self, events: impl IntoIterator<Item = TimelineEvent>, capacity: usize) => add_events;
    }
}

impl LessonPanel {
    forward! {
        fn shown(self: &Self) -> LessonPanelState => snapshot;
    }
}

impl DashboardServer {
    forward! {
        fn turn_to(self: &mut Self, settings: ClientSettings) -> Result<(), DashboardError> => switch_cluster;
    }
}

impl ClusterMonitor {
    forward! {
        fn news(self: &Self, after: u64) -> DashboardUpdate => frames_after;
        fn last(self: &Self) -> Option<DashboardFrame> => last_frame;
        fn tell(self: &Self, text: String) => add_event;
    }
}

impl SharedRequestStats {
    forward! {
        fn note(self: &Self, response: Option<(NodeId, Duration)>) => record;
        fn figures(self: &Self) -> LiveMetrics => metrics;
        fn end(self: &Self, summary: Vec<String>) => finish;
        fn story(self: &Self) -> Vec<String> => summary;
    }
}

impl Cluster {
    forward! {
        async fn act_along(self: &Self, signer: &UserRequestSigner, id: RequestId, request: &ImageRightsActionRequest)
            -> (Vec<Option<NodeId>>, Result<ImageRightsActionResponse, ClientError>)
            => apply_rights_action_traced.await;
        async fn coordinator_but(self: &Self, node: NodeId)
            -> Result<ElectedCoordinator, ClientError> => wait_for_new_coordinator.await;
    }
}

// The demo's released arguments have a `placement` field with these methods.
impl PlacementPolicy {
    #[deprecated = "renamed to `as_str`"]
    pub const fn name(self) -> &'static str {
        self.as_str()
    }

    #[deprecated = "use the value itself"]
    pub const fn policy(self) -> PlacementPolicy {
        self
    }
}

/// Whether the record of `candidate` lists one of `urls`, and no other record in `clusters` does.
fn is_only_cluster_at(
    urls: &[String],
    candidate: &ClusterConnectionDetails,
    clusters: &[ClusterConnectionDetails],
) -> bool {
    let lists_any_url = |cluster: &ClusterConnectionDetails| urls.iter().any(|url| cluster.nodes.contains(url));
    let mut others = clusters.iter().filter(|cluster| *cluster != candidate);
    lists_any_url(candidate) && !others.any(lists_any_url)
}

/// A cluster whose admin token is in the key store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AdministeredCluster {
    /// The URLs of its members.
    pub nodes: Vec<String>,
    /// The directory with its `ca.pem` and `admin.token`.
    pub directory: PathBuf,
}

/// The maximum number of bytes read from a response to a probe.
const MAX_RESPONSE_BYTES: u64 = 4096;

/// Returns whether a node without TLS is running at a local address, as opposed to another program using the same port.
pub fn is_node_at(host: &str) -> bool {
    let Some(stream) = send_liveness_probe(host) else { return false };
    let mut response = Vec::new();
    let result = stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response);
    // A node responds with the body "live", which follows the empty line after the headers.
    result.is_ok() && response.ends_with(b"\r\n\r\nlive\n")
}
