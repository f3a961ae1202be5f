//! The types that documented signatures mention, so that a program can name them. They are hidden, because
//! documenting a type would freeze its fields and methods.

pub use image_cloud_base::config::secrets::{
    AdminToken, ClusterConnectionDetails, NodeCertificateError, NodeSecrets, UserIdentityFile,
};
pub use image_cloud_base::config::{ClusterConfig, TextEncodingError};
pub use image_cloud_base::identity::{BlobKey, UserPrivateKeys, ViewKey};
pub use image_cloud_client::ImageAuditReport;
pub use image_cloud_client::api::{
    BackupArchiveDownload, BackupDownload, KvLookupResult, NodeRestartOutcome, RemainingVoters, RunningNode,
    UserRequestSigner,
};
pub use image_cloud_client::jobs::{ImageOwnershipTerms, JobAttempt, JobPlacementSource};
pub use image_cloud_client::keystore::{AdministeredCluster, CatalogEntry, OriginalImageHash, UserIdentity};
pub use image_cloud_client::observe::{ClusterUpgradeStatus, NodeOverview};
pub use image_cloud_image::{ImageAccessTerms, PublicSealHeader, SealedImageHeader};
pub use image_cloud_protocol::address::HostAndPort;
pub use image_cloud_protocol::blobs::{BlobRef, BlobStatus, FileHash, LostShare, LostShareList, OfferBlob};
pub use image_cloud_protocol::cluster_version::ClusterVersion;
pub use image_cloud_protocol::election::{
    CampaignKind, CandidateStatus, ElectionDetails, ElectionResult, ProbeVerdict,
};
pub use image_cloud_protocol::election_cause::ElectionCause;
pub use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
pub use image_cloud_protocol::id::{Incarnation, LogPosition, MemberId, NodeLoad};
pub use image_cloud_protocol::inbox::{InboxItem, InboxItemKind, InboxRequest, InboxResponse, UserPresence};
pub use image_cloud_protocol::invitation::{CertificateFingerprint, InvitationCode};
pub use image_cloud_protocol::job::ImageJobKind;
pub use image_cloud_protocol::kv::{KvItem, KvListResponse, KvWatchEvent, StateHashResponse};
pub use image_cloud_protocol::ledger::{KvOperation, KvPrecondition, LedgerTime};
pub use image_cloud_protocol::ledger_error::InboxItemState;
pub use image_cloud_protocol::load::{AddedLoad, CandidateLoadParts, LoadParts, PlannedTransfer};
pub use image_cloud_protocol::log_tail::{LogTail, RaftLogEntrySummary};
pub use image_cloud_protocol::membership::{
    MemberList, MemberRole, MemberStatus, MembershipChangeKind, MembershipChangeRequest, MembershipChangeResponse,
};
pub use image_cloud_protocol::network_faults::NetworkLinkFault;
pub use image_cloud_protocol::rights::{ImageAuditEntry, ImageRightsAction, Link, UnwrappedAccessTerms, ViewBalance};
pub use image_cloud_protocol::share_links::{
    CreateShareLinkRequest, CreateShareLinkResponse, ShareLinkImage, ShareLinkList, ShareLinkSummary,
};
pub use image_cloud_protocol::sharing_api::{
    ClusterIdentityResponse, ImageRightsActionRequest, ImageRightsActionResponse, ImageRightsLookupRequest,
    InvitationResponse, OwnedImage, OwnerDetails, RegisterUserRequest, RightsInfo, SealedImageHeaderRequest,
    SealedImageHeaderResponse, UserChangeResponse,
};
pub use image_cloud_protocol::status::{
    ClockSkew, ClusterUpgradeResponse, NodeHealthWarning, NodeResources, PeerStatus, RaftRole, ResourceWarningKind,
    StaleData,
};
pub use image_cloud_protocol::user::{BodyHash, PublicKey, User, UserPublicKeys};
pub use image_cloud_sharing::output_file::PendingOutputWriter;
pub use image_cloud_sharing::{
    CreatedShareLink, DecryptedInboxItem, DecryptedShareLink, LinkImageWarning, PreparedImageView, PreviewMetadata,
    SavedImageView, ShareLinkEditor, ShareLinkImageCopy, ShareLinkLimits, UploadedBlob, UserNames, ViewLeaseReceipt,
};
