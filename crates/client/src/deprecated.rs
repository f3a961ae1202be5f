//! Forwarders that keep the released names of renamed methods working. New code must not call them.
//!
//! Those that `examples/library.rs` calls are hidden instead of deprecated, so that it compiles without warnings.

use crate::api::{
    ClientCredentials, ClientError, ClientSettings, Cluster, NetworkLinkFaults, NodeAddress, NodeRequestError,
    NodeStatusResult, RemainingVoters, RunningNode, SimulatedFailureTarget, UserRequestSigner,
};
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
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

impl Cluster {
    #[doc(hidden)]
    pub async fn keep(&self, signer: &UserRequestSigner, blob: Bytes) -> Result<BlobRef, ClientError> {
        self.upload_blob(signer, blob).await
    }

    #[deprecated(note = "renamed to `download_blob`")]
    pub async fn kept(
        &self,
        signer: &UserRequestSigner,
        item_number: u64,
        offset: u64,
    ) -> Result<Response, ClientError> {
        self.download_blob(signer, item_number, offset).await
    }

    #[deprecated(note = "renamed to `send_inbox_request`")]
    pub async fn write_letter(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &InboxRequest,
    ) -> Result<InboxResponse, ClientError> {
        self.send_inbox_request(signer, id, request).await
    }

    #[deprecated(note = "renamed to `list_inbox`")]
    pub async fn letters(&self, signer: &UserRequestSigner) -> Result<Vec<InboxItem>, ClientError> {
        self.list_inbox(signer).await
    }

    #[doc(hidden)]
    pub async fn letter(&self, signer: &UserRequestSigner, number: u64) -> Result<Option<InboxItem>, ClientError> {
        self.inbox_item(signer, number).await
    }

    #[deprecated(note = "renamed to `log_tails`")]
    pub async fn log_ends(&self, limit: usize, include_all: bool) -> Vec<(String, Result<LogTail, String>)> {
        self.log_tails(limit, include_all).await
    }

    #[deprecated(note = "renamed to `local_addresses`")]
    pub async fn addresses_here(&self) -> Vec<IpAddr> {
        self.local_addresses().await
    }

    #[deprecated(note = "renamed to `ping_any`")]
    pub async fn anyone_answers(&self) -> Result<(), ClientError> {
        self.ping_any().await
    }

    #[deprecated(note = "renamed to `resolve_target`")]
    pub async fn node_of(&self, target: SimulatedFailureTarget) -> Result<NodeId, ClientError> {
        self.resolve_target(target).await
    }

    #[deprecated(note = "renamed to `for_node`")]
    pub async fn only(&self, node: NodeId) -> Result<Cluster, ClientError> {
        self.for_node(node).await
    }

    #[deprecated(note = "renamed to `reported_coordinator`")]
    pub async fn coordinator_by_their_word(&self) -> Option<ElectedCoordinator> {
        self.reported_coordinator().await
    }

    #[deprecated(note = "renamed to `unavailable_error`")]
    pub fn nobody_answers(&self) -> ClientError {
        self.unavailable_error()
    }

    #[deprecated(note = "renamed to `non_retryable_error`")]
    pub fn refusal(&self) -> Option<ClientError> {
        self.non_retryable_error()
    }

    #[deprecated(note = "renamed to `pick_relay_node`")]
    pub async fn any_node(&self, signer: &UserRequestSigner) -> Option<NodeId> {
        self.pick_relay_node(signer).await
    }

    #[deprecated(note = "renamed to `open_relay`")]
    pub async fn joint(
        &self,
        signer: &UserRequestSigner,
        node: NodeId,
        item_number: Option<u64>,
    ) -> Result<Upgraded, ClientError> {
        self.open_relay(signer, node, item_number).await
    }

    #[deprecated(note = "renamed to `find_running_nodes`")]
    pub async fn living(&self, cluster: ClusterId, members: &BTreeSet<MemberId>) -> Vec<RunningNode> {
        self.find_running_nodes(cluster, members).await
    }

    #[doc(hidden)]
    pub async fn make_link(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &CreateShareLinkRequest,
    ) -> Result<CreateShareLinkResponse, ClientError> {
        self.create_share_link(signer, id, request).await
    }

    #[deprecated(note = "renamed to `list_share_links`")]
    pub async fn picture_links(&self, signer: &UserRequestSigner) -> Result<ShareLinkList, ClientError> {
        self.list_share_links(signer).await
    }

    #[doc(hidden)]
    pub async fn close_link(&self, signer: &UserRequestSigner, number: u64) -> Result<InboxResponse, ClientError> {
        self.revoke_share_link(signer, number).await
    }

    #[deprecated(note = "renamed to `remove_user`")]
    pub async fn expel(&self, id: RequestId, user: UserId) -> Result<UserChangeResponse, ClientError> {
        self.remove_user(id, user).await
    }

    #[deprecated(note = "renamed to `reset_user_keys`")]
    pub async fn reset(&self, id: RequestId, user: UserId) -> Result<UserChangeResponse, ClientError> {
        self.reset_user_keys(id, user).await
    }

    #[deprecated(note = "renamed to `apply_rights_action`")]
    pub async fn act(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &ImageRightsActionRequest,
    ) -> Result<ImageRightsActionResponse, ClientError> {
        self.apply_rights_action(signer, id, request).await
    }

    #[deprecated(note = "renamed to `apply_rights_action_traced`")]
    pub async fn act_traced(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &ImageRightsActionRequest,
    ) -> (Vec<Option<NodeId>>, Result<ImageRightsActionResponse, ClientError>) {
        self.apply_rights_action_traced(signer, id, request).await
    }

    #[deprecated(note = "renamed to `query_rights`")]
    pub async fn look(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &ImageRightsLookupRequest,
    ) -> Result<RightsInfo, ClientError> {
        self.query_rights(signer, id, request).await
    }

    #[deprecated(note = "renamed to `remaining_voters`")]
    pub async fn voters_left_without(&self, node: NodeId) -> Result<RemainingVoters, ClientError> {
        self.remaining_voters(node).await
    }

    #[deprecated(note = "renamed to `has_lost_quorum_since`")]
    pub async fn others_have_left(&self, voters: &RemainingVoters) -> bool {
        self.has_lost_quorum_since(voters).await
    }

    #[deprecated(note = "renamed to `wait_for_new_coordinator`")]
    pub async fn coordinator_other_than(&self, node: NodeId) -> Result<ElectedCoordinator, ClientError> {
        self.wait_for_new_coordinator(node).await
    }

    #[doc(hidden)]
    pub async fn told(
        &self,
        signer: &UserRequestSigner,
        file: &SealedImageFile,
    ) -> Result<Option<ImageAuditReport>, ClientError> {
        self.audit_report(signer, file).await
    }
}

impl NodeRequestError {
    #[deprecated(note = "renamed to `is_retryable`")]
    pub fn is_worth_a_retry(&self) -> bool {
        self.is_retryable()
    }
}

impl ClientError {
    #[deprecated(note = "renamed to `problem_code`")]
    pub fn refusal(&self) -> Option<ProblemCode> {
        self.problem_code()
    }
}

impl NetworkLinkFaults {
    #[deprecated(note = "renamed to `from_reports`")]
    pub fn standing(reports: &[NodeStatusResult]) -> NetworkLinkFaults {
        Self::from_reports(reports)
    }

    #[deprecated(note = "renamed to `for_node`")]
    pub fn of(&self, node: NodeId) -> Vec<NetworkLinkFault> {
        self.for_node(node)
    }
}

impl ClientSettings {
    #[deprecated(note = "renamed to `from_invitation`")]
    pub async fn invited(invitation: &InvitationCode) -> Result<ClientSettings, ClientError> {
        Self::from_invitation(invitation).await
    }

    #[deprecated(note = "renamed to `from_node_secrets`")]
    pub fn beside(config: &ClusterConfig, secrets: &NodeSecrets, seed: u64) -> Self {
        Self::from_node_secrets(config, secrets, seed)
    }
}

impl NodeAddress {
    #[deprecated(note = "renamed to `from_config`")]
    pub fn configured(config: &ClusterConfig) -> Vec<NodeAddress> {
        Self::from_config(config)
    }
}

impl ClientCredentials {
    #[deprecated(note = "renamed to `load`")]
    pub fn found(config: &ClusterConfig, token: Option<&Path>, ca: Option<&Path>) -> Result<Self, SecretsError> {
        Self::load(config, token, ca)
    }
}

impl UserRequestSigner {
    #[deprecated(note = "renamed to `generate`")]
    pub fn fresh(cluster: ClusterId) -> Result<UserRequestSigner, SecretsError> {
        Self::generate(cluster)
    }
}

impl RemainingVoters {
    #[deprecated(note = "renamed to `is_degraded`")]
    pub fn are_incomplete(&self) -> bool {
        self.is_degraded()
    }

    #[deprecated(note = "renamed to `has_quorum`")]
    pub fn are_enough(&self) -> bool {
        self.has_quorum()
    }
}

impl OriginalImageHash {
    #[deprecated(note = "renamed to `from_bytes`")]
    pub fn of(original: &[u8]) -> OriginalImageHash {
        Self::from_bytes(original)
    }
}

impl UserIdentity {
    #[doc(hidden)]
    pub fn keep(&self, entry: &CatalogEntry) -> Result<(), SecretsError> {
        self.save_catalog_entry(entry)
    }

    #[deprecated(note = "renamed to `catalog_entries`")]
    pub fn pictures(&self) -> Result<Vec<CatalogEntry>, SecretsError> {
        self.catalog_entries()
    }

    #[deprecated(note = "renamed to `catalog_entry`")]
    pub fn picture(&self, image: ImageId) -> Result<Option<CatalogEntry>, SecretsError> {
        self.catalog_entry(image)
    }

    #[deprecated(note = "renamed to `revert_to`")]
    pub fn go_back_to(&mut self, secret: UserPrivateKeys) {
        self.revert_to(secret);
    }

    #[deprecated(note = "renamed to `save_album`")]
    pub fn keep_album(&self, album: &Album) -> Result<(), SecretsError> {
        self.save_album(album)
    }

    #[deprecated(note = "renamed to `delete_album`")]
    pub fn forget_album(&self, name: &str) -> Result<(), SecretsError> {
        self.delete_album(name)
    }

    #[deprecated(note = "renamed to `save_preview_metadata`")]
    pub fn keep_glimpse(&self, image: ImageId, metadata: &PreviewMetadata) -> Result<(), SecretsError> {
        self.save_preview_metadata(image, metadata)
    }

    #[doc(hidden)]
    pub fn glimpse(&self, image: ImageId) -> Option<PreviewMetadata> {
        self.preview_metadata(image)
    }

    #[deprecated(note = "renamed to `save_owner_preview`")]
    pub fn keep_own_preview(&self, image: ImageId, metadata: &PreviewMetadata) -> Result<(), SecretsError> {
        self.save_owner_preview(image, metadata)
    }

    #[deprecated(note = "renamed to `owner_preview`")]
    pub fn own_preview(&self, image: ImageId) -> Option<PreviewMetadata> {
        self.owner_preview(image)
    }
}

impl KeyStore {
    #[deprecated(note = "renamed to `catalog_entries`")]
    pub fn pictures(&self, prefix: &str) -> Result<Vec<CatalogEntry>, SecretsError> {
        self.catalog_entries(prefix)
    }

    #[deprecated(note = "renamed to `find_cluster`")]
    pub fn joined(&self, cluster: ClusterId) -> Result<Option<ClusterConnectionDetails>, SecretsError> {
        self.find_cluster(cluster)
    }

    #[deprecated(note = "renamed to `remember_cluster`")]
    pub fn remember(&self, cluster: &Cluster, identity: &ClusterIdentityResponse) -> Result<(), SecretsError> {
        self.remember_cluster(cluster, identity)
    }
}

impl RequestJournalEntry {
    #[deprecated(note = "renamed to `acquire`")]
    pub fn take(
        identity: &UserIdentity,
        image: ImageId,
        action: ImageRightsAction,
        new_id: RequestId,
    ) -> Result<RequestJournalEntry, SecretsError> {
        Self::acquire(identity, image, action, new_id)
    }

    #[deprecated(note = "renamed to `has_pending_view`")]
    pub fn is_view_open(identity: &UserIdentity, image: ImageId) -> Result<bool, SecretsError> {
        Self::has_pending_view(identity, image)
    }
}

impl<'a> ViewLeaseStore<'a> {
    #[deprecated(note = "renamed to `open`")]
    pub fn of(identity: &'a UserIdentity) -> Result<ViewLeaseStore<'a>, SecretsError> {
        Self::open(identity)
    }

    #[deprecated(note = "renamed to `finish_return`")]
    pub fn end_return(&self, image: ImageId, request: RequestId, accepted: bool) -> Result<(), ViewLeaseError> {
        self.finish_return(image, request, accepted)
    }
}

impl RaftLogComparison {
    #[deprecated(note = "renamed to `from_tails`")]
    pub fn of(tails: &[LogTail], limit: usize) -> RaftLogComparison {
        Self::from_tails(tails, limit)
    }
}

impl ClusterObserver {
    #[doc(hidden)]
    pub async fn look(&mut self) -> ClusterPollResult {
        self.poll().await
    }

    #[deprecated(note = "renamed to `poll_node`")]
    pub async fn look_for(&mut self, node: NodeId) -> ClusterPollResult {
        self.poll_node(node).await
    }
}

impl ClusterOverview {
    #[deprecated(note = "renamed to `from_reports`")]
    pub fn of(reports: &[NodeStatusResult]) -> ClusterOverview {
        Self::from_reports(reports)
    }

    #[deprecated(note = "renamed to `partition_warnings`")]
    pub fn cut_off(&self) -> impl Iterator<Item = String> {
        self.partition_warnings()
    }

    #[deprecated(note = "renamed to `is_coordinator_unreachable`")]
    pub fn names_a_silent_coordinator(&self) -> bool {
        self.is_coordinator_unreachable()
    }
}

impl NodeOverview {
    #[deprecated(note = "renamed to `is_stale_leader`")]
    pub fn is_cut_off(&self, coordinator: Option<ElectedCoordinator>) -> bool {
        self.is_stale_leader(coordinator)
    }
}

impl ClusterUpgradeStatus {
    #[deprecated(note = "renamed to `from_statuses`")]
    pub fn of(
        statuses: &[&NodeStatus],
        coordinator: Option<NodeId>,
        unavailable: Vec<NodeId>,
    ) -> Option<ClusterUpgradeStatus> {
        Self::from_statuses(statuses, coordinator, unavailable)
    }

    #[deprecated(note = "renamed to `blocker`")]
    pub fn why_not_yet(&self) -> Option<String> {
        self.blocker()
    }

    #[deprecated(note = "renamed to `describe`")]
    pub fn in_words(&self) -> Option<String> {
        self.describe()
    }
}

impl IncomingOffer {
    #[doc(hidden)]
    pub fn of(item: &DecryptedInboxItem, recipient: UserId) -> Result<IncomingOffer, P2pTransferError> {
        Self::from_inbox_item(item, recipient)
    }
}

impl P2pServer {
    #[deprecated(note = "renamed to `run`")]
    pub async fn stay(&self) -> P2pTransferError {
        self.run().await
    }
}

impl CombinedNodeLog {
    #[deprecated(note = "renamed to `new`")]
    pub fn to(out: impl Write + Send + 'static) -> io::Result<CombinedNodeLog> {
        Self::new(out)
    }

    #[deprecated(note = "renamed to `write_runner_line`")]
    pub fn say(&self, text: &str) {
        self.write_runner_line(text);
    }
}

impl NodeRunnerError {
    #[deprecated(note = "renamed to `is_usage_error`")]
    pub const fn is_usage(&self) -> bool {
        self.is_usage_error()
    }
}

impl NodeProcesses {
    #[cfg(unix)]
    #[doc(hidden)]
    pub fn signal(&self, node: NodeId, signal: rustix::process::Signal) -> io::Result<()> {
        let pid = self.pid(node).and_then(|pid| rustix::process::Pid::from_raw(pid.cast_signed()));
        Ok(rustix::process::kill_process(pid.ok_or(io::ErrorKind::NotFound)?, signal)?)
    }

    #[doc(hidden)]
    pub fn ended(&mut self) -> Vec<(NodeId, ExitStatus)> {
        self.reap()
    }

    #[deprecated(note = "renamed to `reap_node`")]
    pub fn ended_one(&mut self, node: NodeId) -> Option<ExitStatus> {
        self.reap_node(node)
    }
}

impl NodeRunner {
    #[deprecated(note = "renamed to `supervise`")]
    pub async fn watch(&self) -> bool {
        self.supervise().await
    }
}

impl SharingError {
    #[deprecated(note = "renamed to `problem_code`")]
    pub fn refusal(&self) -> Option<ProblemCode> {
        self.problem_code()
    }
}

impl UserSession {
    #[doc(hidden)]
    pub async fn keep(
        &self,
        file: &SealedImageFile,
        metadata: &PreviewMetadata,
    ) -> Result<Option<UploadedBlob>, SharingError> {
        self.upload_blob(file, metadata).await
    }

    #[doc(hidden)]
    pub async fn offer_copy(
        &self,
        file: &SealedImageFile,
        recipient: &User,
        blob: Option<&UploadedBlob>,
    ) -> Result<InboxResponse, SharingError> {
        self.offer_with_blob(file, recipient, blob).await
    }

    #[deprecated(note = "renamed to `unseal_blob_key`")]
    pub fn second_key(&self, image: ImageId, offer_blob: &OfferBlob) -> Option<BlobKey> {
        self.unseal_blob_key(image, offer_blob)
    }

    #[doc(hidden)]
    pub async fn write(&self, request: &InboxRequest) -> Result<InboxResponse, SharingError> {
        self.send_inbox_request(request).await
    }

    #[doc(hidden)]
    pub async fn letters(&self) -> Result<Vec<DecryptedInboxItem>, SharingError> {
        self.inbox().await
    }

    #[doc(hidden)]
    pub async fn letter(&self, number: u64) -> Result<DecryptedInboxItem, SharingError> {
        self.inbox_item(number).await
    }

    #[deprecated(note = "renamed to `return_views`")]
    pub async fn give_back(
        &self,
        file: &SealedImageFile,
        views: u64,
    ) -> Result<(u64, ImageRightsActionResponse), SharingError> {
        self.return_views(file, views).await
    }

    #[deprecated(note = "renamed to `resolve_user`")]
    pub async fn user(&self, name_or_id: &str) -> Result<UserId, SharingError> {
        self.resolve_user(name_or_id).await
    }

    #[deprecated(note = "renamed to `resolve_recipient`")]
    pub async fn reader(&self, name_or_id: &str) -> Result<UserId, SharingError> {
        self.resolve_recipient(name_or_id).await
    }

    #[doc(hidden)]
    pub async fn known(&self, name_or_id: &str) -> Result<User, SharingError> {
        self.get_user(name_or_id).await
    }

    #[doc(hidden)]
    pub async fn readers(&self, quotas: &[(String, u64)]) -> Result<BTreeMap<UserId, u64>, SharingError> {
        self.resolve_recipients(quotas).await
    }

    #[deprecated(note = "renamed to `set_quotas`")]
    pub async fn allow(&self, file: &SealedImageFile, recipients: &BTreeMap<UserId, u64>) -> Result<(), ClientError> {
        self.set_quotas(file, recipients).await
    }

    #[doc(hidden)]
    pub async fn told(&self, file: &SealedImageFile) -> Result<ImageAuditReport, SharingError> {
        self.audit_report(file).await
    }

    #[deprecated(note = "renamed to `open_as_owner`")]
    pub async fn open_own(&self, file: &SealedImageFile) -> Result<Vec<u8>, SharingError> {
        self.open_as_owner(file).await
    }

    #[deprecated(note = "renamed to `fetch_preview_metadata`")]
    pub async fn glimpse(
        &self,
        item_number: u64,
        image: ImageId,
        sealed_size: u64,
        blob: &OfferBlob,
    ) -> Result<Option<PreviewMetadata>, SharingError> {
        self.fetch_preview_metadata(item_number, image, sealed_size, blob).await
    }

    #[doc(hidden)]
    pub async fn lock_here(
        &self,
        (name, original): (&str, &Bytes),
        recipients: &BTreeMap<UserId, u64>,
        options: &ShareOptions,
        limits: &ImageSizeLimits,
    ) -> Result<Bytes, SharingError> {
        self.seal_locally((name, original), recipients, options, limits).await
    }

    #[doc(hidden)]
    pub async fn make_link(
        &self,
        options: &ShareLinkOptions,
        renditions: &[ShareLinkImageCopy],
        limits: &ImageSizeLimits,
    ) -> Result<CreatedShareLink, SharingError> {
        self.create_share_link(options, renditions, limits).await
    }

    #[doc(hidden)]
    pub async fn add_to_link(
        &self,
        link: &DecryptedShareLink,
        views: Option<u64>,
        renditions: &[ShareLinkImageCopy],
        limits: &ImageSizeLimits,
    ) -> Result<CreatedShareLink, SharingError> {
        self.add_to_share_link(link, views, renditions, limits).await
    }

    #[doc(hidden)]
    pub async fn links(&self) -> Result<Vec<DecryptedShareLink>, SharingError> {
        self.share_links().await
    }

    #[doc(hidden)]
    pub async fn open_picture(&self, file: &SealedImageFile) -> Result<OpenedImage, SharingError> {
        self.open_image(file).await
    }

    #[deprecated(note = "renamed to `open_image_with_id`")]
    pub async fn open_picture_as(&self, file: &SealedImageFile, id: RequestId) -> Result<OpenedImage, SharingError> {
        self.open_image_with_id(file, id).await
    }

    #[deprecated(note = "renamed to `has_pending_view`")]
    pub fn has_unseen(&self, image: ImageId) -> Result<bool, SharingError> {
        self.has_pending_view(image)
    }
}

impl UserNames {
    #[deprecated(note = "renamed to `display_name`")]
    pub fn of(&self, user: UserId) -> String {
        self.display_name(user)
    }
}

impl OutputDestination {
    #[deprecated(note = "renamed to `check_binary`")]
    pub fn check_picture(path: &Path, overwrite: OverwritePolicy) -> Result<OutputDestination, OutputWriteError> {
        Self::check_binary(path, overwrite)
    }

    #[deprecated(note = "renamed to `for_default_name`")]
    pub fn by_default(path: PathBuf, overwrite: OverwritePolicy) -> OutputDestination {
        Self::for_default_name(path, overwrite)
    }

    #[deprecated(note = "renamed to `roll_back`")]
    pub fn take_back(&self) {
        self.roll_back();
    }
}

impl PendingOutputWriter {
    #[deprecated(note = "renamed to `write_chunk`")]
    pub fn add(&mut self, bytes: &[u8], sink: &OutputDestination) -> Result<(), OutputWriteError> {
        self.write_chunk(bytes, sink)
    }
}

impl SealedImageFile {
    #[doc(hidden)]
    pub fn of(bytes: Bytes, limits: ImageSizeLimits) -> Result<SealedImageFile, ImageError> {
        Self::parse(bytes, limits)
    }

    #[deprecated(note = "renamed to `from_catalog_entry`")]
    pub fn of_kept(entry: &CatalogEntry, limits: ImageSizeLimits) -> Option<SealedImageFile> {
        Self::from_catalog_entry(entry, limits)
    }

    #[doc(hidden)]
    pub fn to_keep(&self, name: String, file: Option<PathBuf>) -> CatalogEntry {
        self.to_catalog_entry(name, file)
    }

    #[deprecated(note = "renamed to `rights_query`")]
    pub fn look(&self, after: u64) -> ImageRightsLookupRequest {
        self.rights_query(after)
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
    #[doc(hidden)]
    pub fn of(
        name: &str,
        original: Bytes,
        keep_original: bool,
        limits: &ImageSizeLimits,
    ) -> Result<ShareLinkImageCopy, ImageError> {
        Self::from_original(name, original, keep_original, limits)
    }
}

impl ViewOutputTarget {
    #[deprecated(note = "renamed to `with_original_name`")]
    pub fn under_its_name(directory: &Path, overwrite: OverwritePolicy, sealed_path: &Path) -> ViewOutputTarget {
        Self::with_original_name(directory, overwrite, sealed_path)
    }
}

impl DashboardButtonSet {
    #[deprecated(note = "renamed to `actions`")]
    pub fn names(&self) -> Vec<ButtonAction> {
        self.actions()
    }
}

impl DashboardFrame {
    #[deprecated(note = "renamed to `from_observation`")]
    pub fn of(observation: ClusterObservation) -> DashboardFrame {
        Self::from_observation(observation)
    }
}

impl DashboardHistory {
    #[deprecated(note = "renamed to `add_events`")]
    pub fn tell(&mut self, events: impl IntoIterator<Item = TimelineEvent>, capacity: usize) {
        self.add_events(events, capacity);
    }
}

impl LessonPanel {
    #[deprecated(note = "renamed to `snapshot`")]
    pub fn shown(&self) -> LessonPanelState {
        self.snapshot()
    }
}

impl DashboardServer {
    #[deprecated(note = "renamed to `switch_cluster`")]
    pub fn turn_to(&mut self, settings: ClientSettings) -> Result<(), DashboardError> {
        self.switch_cluster(settings)
    }
}

impl ClusterMonitor {
    #[deprecated(note = "renamed to `frames_after`")]
    pub fn news(&self, after: u64) -> DashboardUpdate {
        self.frames_after(after)
    }

    #[deprecated(note = "renamed to `last_frame`")]
    pub fn last(&self) -> Option<DashboardFrame> {
        self.last_frame()
    }

    #[deprecated(note = "renamed to `add_event`")]
    pub fn tell(&self, text: String) {
        self.add_event(text);
    }
}

impl SharedRequestStats {
    #[deprecated(note = "renamed to `record`")]
    pub fn note(&self, response: Option<(NodeId, Duration)>) {
        self.record(response);
    }

    #[deprecated(note = "renamed to `metrics`")]
    pub fn figures(&self) -> LiveMetrics {
        self.metrics()
    }

    #[deprecated(note = "renamed to `finish`")]
    pub fn end(&self, summary: Vec<String>) {
        self.finish(summary);
    }

    #[deprecated(note = "renamed to `summary`")]
    pub fn story(&self) -> Vec<String> {
        self.summary()
    }
}

impl Cluster {
    #[deprecated(note = "renamed to `apply_rights_action_traced`")]
    pub async fn act_along(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &ImageRightsActionRequest,
    ) -> (Vec<Option<NodeId>>, Result<ImageRightsActionResponse, ClientError>) {
        self.apply_rights_action_traced(signer, id, request).await
    }

    #[deprecated(note = "renamed to `wait_for_new_coordinator`")]
    pub async fn coordinator_but(&self, node: NodeId) -> Result<ElectedCoordinator, ClientError> {
        self.wait_for_new_coordinator(node).await
    }
}
