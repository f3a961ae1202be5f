//! Forwarders that keep the released names of renamed methods working. New code must not call them.

use crate::config::secrets::{
    AdminToken, CertificateAuthority, CertificateValidity, NodeTlsCredentials, SecretDirectory, SecretsError,
    UserIdentityFile,
};
use crate::config::{ClusterConfig, ConfiguredNode, SettingOrigins};
use crate::id::{KeyId, NodeId};
use crate::identity::{BlobKey, ShareLinkSecret, Signature, UserPrivateKeys};
use crate::protocol::address::HostAndPort;
use crate::protocol::backup::{BackupVerifier, RecordCounts};
use crate::protocol::blobs::FileHash;
use crate::protocol::cluster_version::ClusterVersion;
use crate::protocol::election_cause::ElectionCause;
use crate::protocol::inbox::UserPresence;
use crate::protocol::invitation::CertificateFingerprint;
use crate::protocol::job::JobAnnouncementBatch;
use crate::protocol::ledger::{KvOperationResult, LedgerWriteCommand};
use crate::protocol::membership::{MemberAddresses, MemberList, MembershipChangeRequest};
use crate::protocol::network_faults::NetworkLinkFault;
use crate::protocol::peer_frame::PeerTrafficClass;
use crate::protocol::problem_details::ProblemCode;
use crate::protocol::rights::{ImageAuditEntry, ImageRightsAction, ImageRightsCommand, Link, ViewBalance};
use crate::protocol::state_sync::SimulateFailureRequest;
use crate::protocol::status::StaleData;
use crate::protocol::user::{BodyHash, PublicKey};
use core::net::SocketAddr;
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use rustls::sign::CertifiedKey;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

impl ConfiguredNode {
    #[deprecated(note = "renamed to `localhost`")]
    pub fn here(id: u16) -> ConfiguredNode {
        Self::localhost(id)
    }

    #[deprecated(note = "renamed to `addresses`")]
    pub fn place(&self) -> MemberAddresses {
        self.addresses()
    }
}

impl ClusterConfig {
    #[deprecated(note = "renamed to `size_warning`")]
    pub fn warning_of_size(&self) -> Option<String> {
        self.size_warning()
    }

    #[deprecated(note = "renamed to `blob_directory`")]
    pub fn kept_directory(&self) -> PathBuf {
        self.blob_directory()
    }

    #[deprecated(note = "renamed to `has_explicit_nodes`")]
    pub fn names_nodes(&self) -> bool {
        self.has_explicit_nodes()
    }
}

impl SettingOrigins {
    #[deprecated(note = "renamed to `record`")]
    pub fn note(&mut self, key: &str, origin: impl ToString) {
        self.record(key, origin);
    }

    #[deprecated(note = "renamed to `get`")]
    pub fn of(&self, key: &str) -> &str {
        self.get(key)
    }
}

impl AdminToken {
    #[deprecated(note = "renamed to `generate`")]
    pub fn fresh() -> Result<AdminToken, SecretsError> {
        Self::generate()
    }

    #[deprecated(note = "renamed to `to_read_only`")]
    pub fn for_looking(&self) -> AdminToken {
        self.to_read_only()
    }

    #[deprecated(note = "renamed to `matches`")]
    pub fn is(&self, candidate: &str) -> bool {
        self.matches(candidate)
    }
}

impl CertificateValidity {
    #[deprecated(note = "renamed to `for_node`")]
    pub fn of_node(now_s: u64) -> CertificateValidity {
        Self::for_node(now_s)
    }

    #[deprecated(note = "renamed to `for_ca`")]
    pub fn of_authority(now_s: u64) -> CertificateValidity {
        Self::for_ca(now_s)
    }
}

impl CertificateAuthority {
    #[deprecated(note = "renamed to `generate`")]
    pub fn fresh(validity: CertificateValidity) -> Result<CertificateAuthority, SecretsError> {
        Self::generate(validity)
    }
}

impl NodeTlsCredentials {
    #[deprecated(note = "renamed to `expires_at_s`")]
    pub fn ends_at_s(&self) -> u64 {
        self.expires_at_s()
    }
}

impl SecretDirectory {
    #[deprecated(note = "renamed to `existing_path`")]
    pub fn existing(&self, name: &str) -> Result<PathBuf, SecretsError> {
        self.existing_path(name)
    }
}

impl UserIdentityFile {
    #[deprecated(note = "renamed to `is_encrypted`")]
    pub fn is_locked(&self) -> bool {
        self.is_encrypted()
    }
}

impl KeyId {
    #[deprecated(note = "renamed to `from_key`")]
    pub fn of(cluster_key: &[u8; 32]) -> KeyId {
        Self::from_key(cluster_key)
    }
}

impl BlobKey {
    #[deprecated(note = "renamed to `TAG_BYTES`")]
    pub const MORE_BYTES: u64 = Self::TAG_BYTES;

    #[deprecated(note = "renamed to `derive`")]
    pub fn of(owner: &UserPrivateKeys, file: &FileHash) -> BlobKey {
        Self::derive(owner, file)
    }

    #[deprecated(note = "renamed to `seal`")]
    pub fn lock(&self, data: Vec<u8>) -> Vec<u8> {
        self.seal(data)
    }

    #[deprecated(note = "renamed to `metadata_key`")]
    pub fn beside(&self) -> BlobKey {
        self.metadata_key()
    }

    #[deprecated(note = "renamed to `seal_with_nonce`")]
    pub fn lock_one_of_several(&self, content: &[u8]) -> Vec<u8> {
        self.seal_with_nonce(content)
    }

    #[deprecated(note = "renamed to `open_with_nonce`")]
    pub fn open_one_of_several(&self, ciphertext: &[u8]) -> Option<Vec<u8>> {
        self.open_with_nonce(ciphertext)
    }
}

impl PublicKey {
    #[deprecated(note = "renamed to `is_valid_recipient`")]
    pub fn takes_seals(&self) -> bool {
        self.is_valid_recipient()
    }

    #[deprecated(note = "renamed to `verify`")]
    pub fn has_signed(&self, message: &[u8], signature: &Signature) -> bool {
        self.verify(message, signature)
    }

    #[deprecated(note = "renamed to `to_spki`")]
    pub fn in_tls(&self) -> SubjectPublicKeyInfoDer<'static> {
        self.to_spki()
    }
}

impl ShareLinkSecret {
    #[deprecated(note = "renamed to `encode`")]
    pub fn text(&self) -> String {
        self.encode()
    }
}

impl UserPrivateKeys {
    #[deprecated(note = "renamed to `to_certified_key`")]
    pub fn in_tls(&self) -> Arc<CertifiedKey> {
        self.to_certified_key()
    }
}

impl HostAndPort {
    #[deprecated(note = "renamed to `to_socket_addr`")]
    pub fn fixed(&self) -> Option<SocketAddr> {
        self.to_socket_addr()
    }
}

impl RecordCounts {
    #[deprecated(note = "renamed to `summary`")]
    pub fn in_words(&self) -> String {
        self.summary()
    }
}

impl BackupVerifier {
    #[deprecated(note = "renamed to `update`")]
    pub fn take(&mut self, chunk: &[u8]) {
        self.update(chunk);
    }
}

impl ClusterVersion {
    #[deprecated(note = "renamed to `UNVERSIONED`")]
    pub const UNNAMED: ClusterVersion = Self::UNVERSIONED;

    #[deprecated(note = "renamed to `BLOB_STORAGE`")]
    pub const KEEPS_PICTURES: ClusterVersion = Self::BLOB_STORAGE;
}

impl ElectionCause {
    #[deprecated(note = "renamed to `is_leadership_transfer`")]
    pub const fn is_hand_over(self) -> bool {
        self.is_leadership_transfer()
    }
}

impl PeerTrafficClass {
    #[deprecated(note = "renamed to `is_preconnected`")]
    pub const fn is_kept_open(self) -> bool {
        self.is_preconnected()
    }
}

impl UserPresence {
    #[deprecated(note = "renamed to `is_offline`")]
    pub fn is_nowhere(&self) -> bool {
        self.is_offline()
    }
}

impl CertificateFingerprint {
    #[deprecated(note = "renamed to `from_certificate`")]
    pub fn of(certificate: &CertificateDer<'_>) -> CertificateFingerprint {
        Self::from_certificate(certificate)
    }
}

impl JobAnnouncementBatch {
    #[deprecated(note = "renamed to `MAX_REQUESTS`")]
    pub const LIMIT: usize = Self::MAX_REQUESTS;
}

impl LedgerWriteCommand {
    #[deprecated(note = "renamed to `is_allowed_when_full`")]
    pub fn is_welcome_when_full(&self) -> bool {
        self.is_allowed_when_full()
    }
}

impl KvOperationResult {
    #[deprecated(note = "renamed to `is_mutation`")]
    pub const fn changes(self) -> bool {
        self.is_mutation()
    }
}

impl MemberAddresses {
    #[deprecated(note = "renamed to `from_http`")]
    pub fn beside(http: &HostAndPort) -> Option<Self> {
        Self::from_http(http)
    }

    #[deprecated(note = "renamed to `has_same_addresses`")]
    pub fn is_at(&self, other: &MemberAddresses) -> bool {
        self.has_same_addresses(other)
    }
}

impl MembershipChangeRequest {
    #[deprecated(note = "renamed to `catch_up_timeout`")]
    pub fn wait(&self) -> Duration {
        self.catch_up_timeout()
    }

    #[deprecated(note = "renamed to `is_applied_in`")]
    pub fn is_done_in(&self, members: &MemberList) -> bool {
        self.is_applied_in(members)
    }
}

impl NetworkLinkFault {
    #[deprecated(note = "renamed to `MAX_DELAY_MS`")]
    pub const LONGEST_DELAY_MS: u64 = Self::MAX_DELAY_MS;
}

impl ProblemCode {
    #[deprecated(note = "renamed to `is_retryable`")]
    pub const fn is_worth_a_retry(self) -> bool {
        self.is_retryable()
    }
}

impl ImageRightsCommand {
    #[deprecated(note = "renamed to `rights_count`")]
    pub fn rights(&self) -> usize {
        self.rights_count()
    }
}

impl ImageRightsAction {
    #[deprecated(note = "renamed to `is_owner_only`")]
    pub const fn is_the_owners(&self) -> bool {
        self.is_owner_only()
    }

    #[deprecated(note = "renamed to `is_reevaluated_on_retry`")]
    pub const fn is_decided_anew(&self) -> bool {
        self.is_reevaluated_on_retry()
    }

    #[deprecated(note = "renamed to `is_allowed_when_dedup_full`")]
    pub const fn passes_a_full_memory(&self) -> bool {
        self.is_allowed_when_dedup_full()
    }

    #[deprecated(note = "renamed to `only_reduces_rights`")]
    pub const fn only_takes_away(&self) -> bool {
        self.only_reduces_rights()
    }
}

impl ViewBalance {
    #[deprecated(note = "renamed to `with_views`")]
    pub fn of(views: u64) -> ViewBalance {
        Self::with_views(views)
    }
}

impl ImageAuditEntry {
    #[deprecated(note = "renamed to `compute_hash`")]
    pub fn link_behind(&self, previous: Link) -> Link {
        self.compute_hash(previous)
    }
}

impl SimulateFailureRequest {
    #[deprecated(note = "renamed to `MAX_DURATION`")]
    pub const LONGEST: Duration = Self::MAX_DURATION;
}

impl StaleData {
    #[deprecated(note = "renamed to `recovery_message`")]
    pub fn advice(&self, node: NodeId, address: &str) -> String {
        self.recovery_message(node, address)
    }
}

impl BodyHash {
    #[deprecated(note = "renamed to `from_body`")]
    pub fn of(body: &[u8]) -> BodyHash {
        Self::from_body(body)
    }
}
