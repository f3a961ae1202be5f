//! Code that only programs written against earlier releases call, such as the old names of renamed methods. New code
//! must not call it.

use crate::config::parse_with_command;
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
use clap::Parser;
use core::net::SocketAddr;
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use rustls::sign::CertifiedKey;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

impl ConfiguredNode {
    forward! {
        fn here(id: u16) -> ConfiguredNode => localhost;
        fn place(self: &Self) -> MemberAddresses => addresses;
    }
}

impl ClusterConfig {
    forward! {
        fn warning_of_size(self: &Self) -> Option<String> => size_warning;
        fn kept_directory(self: &Self) -> PathBuf => blob_directory;
        fn names_nodes(self: &Self) -> bool => has_explicit_nodes;
    }
}

impl SettingOrigins {
    forward! {
        fn note(self: &mut Self, key: &str, origin: impl ToString) => record;
        fn of(self: &Self, key: &str) -> &str => get;
    }
}

impl AdminToken {
    forward! {
        fn fresh() -> Result<AdminToken, SecretsError> => generate;
        fn for_looking(self: &Self) -> AdminToken => to_read_only;
        fn is(self: &Self, candidate: &str) -> bool => matches;
    }
}

impl CertificateValidity {
    forward! {
        fn of_node(now_s: u64) -> CertificateValidity => for_node;
        fn of_authority(now_s: u64) -> CertificateValidity => for_ca;
    }
}

impl CertificateAuthority {
    forward! {
        fn fresh(validity: CertificateValidity) -> Result<CertificateAuthority, SecretsError> => generate;
    }
}

impl NodeTlsCredentials {
    forward! {
        fn ends_at_s(self: &Self) -> u64 => expires_at_s;
    }
}

impl SecretDirectory {
    forward! {
        fn existing(self: &Self, name: &str) -> Result<PathBuf, SecretsError> => existing_path;
    }
}

impl UserIdentityFile {
    forward! {
        fn is_locked(self: &Self) -> bool => is_encrypted;
    }
}

impl KeyId {
    forward! {
        fn of(cluster_key: &[u8; 32]) -> KeyId => from_key;
    }
}

impl BlobKey {
    forward! {
        fn of(owner: &UserPrivateKeys, file: &FileHash) -> BlobKey => derive;
        fn lock(self: &Self, data: Vec<u8>) -> Vec<u8> => seal;
        fn beside(self: &Self) -> BlobKey => metadata_key;
        fn lock_one_of_several(self: &Self, content: &[u8]) -> Vec<u8> => seal_with_nonce;
        fn open_one_of_several(self: &Self, ciphertext: &[u8]) -> Option<Vec<u8>> => open_with_nonce;
    }

    #[deprecated(note = "renamed to `TAG_BYTES`")]
    pub const MORE_BYTES: u64 = Self::TAG_BYTES;
}

impl PublicKey {
    forward! {
        fn takes_seals(self: &Self) -> bool => is_valid_recipient;
        fn has_signed(self: &Self, message: &[u8], signature: &Signature) -> bool => verify;
        fn in_tls(self: &Self) -> SubjectPublicKeyInfoDer<'static> => to_spki;
    }
}

impl ShareLinkSecret {
    forward! {
        fn text(self: &Self) -> String => encode;
    }
}

impl UserPrivateKeys {
    forward! {
        fn in_tls(self: &Self) -> Arc<CertifiedKey> => to_certified_key;
    }
}

impl HostAndPort {
    forward! {
        fn fixed(self: &Self) -> Option<SocketAddr> => to_socket_addr;
    }
}

impl RecordCounts {
    forward! {
        fn in_words(self: &Self) -> String => summary;
    }
}

impl BackupVerifier {
    forward! {
        fn take(self: &mut Self, chunk: &[u8]) => update;
    }
}

impl ClusterVersion {
    #[deprecated(note = "renamed to `UNVERSIONED`")]
    pub const UNNAMED: ClusterVersion = Self::UNVERSIONED;

    #[deprecated(note = "renamed to `BLOB_STORAGE`")]
    pub const KEEPS_PICTURES: ClusterVersion = Self::BLOB_STORAGE;
}

impl ElectionCause {
    forward! {
        const fn is_hand_over(self: Self) -> bool => is_leadership_transfer;
    }
}

impl PeerTrafficClass {
    forward! {
        const fn is_kept_open(self: Self) -> bool => is_preconnected;
    }
}

impl UserPresence {
    forward! {
        fn is_nowhere(self: &Self) -> bool => is_offline;
    }
}

impl CertificateFingerprint {
    forward! {
        fn of(certificate: &CertificateDer<'_>) -> CertificateFingerprint => from_certificate;
    }
}

impl JobAnnouncementBatch {
    #[deprecated(note = "renamed to `MAX_REQUESTS`")]
    pub const LIMIT: usize = Self::MAX_REQUESTS;
}

impl LedgerWriteCommand {
    forward! {
        fn is_welcome_when_full(self: &Self) -> bool => is_allowed_when_full;
    }
}

impl KvOperationResult {
    forward! {
        const fn changes(self: Self) -> bool => is_mutation;
    }
}

impl MemberAddresses {
    forward! {
        fn beside(http: &HostAndPort) -> Option<Self> => from_http;
        fn is_at(self: &Self, other: &MemberAddresses) -> bool => has_same_addresses;
    }
}

impl MembershipChangeRequest {
    forward! {
        fn wait(self: &Self) -> Duration => catch_up_timeout;
        fn is_done_in(self: &Self, members: &MemberList) -> bool => is_applied_in;
    }
}

impl NetworkLinkFault {
    #[deprecated(note = "renamed to `MAX_DELAY_MS`")]
    pub const LONGEST_DELAY_MS: u64 = Self::MAX_DELAY_MS;
}

impl ProblemCode {
    forward! {
        const fn is_worth_a_retry(self: Self) -> bool => is_retryable;
    }
}

impl ImageRightsCommand {
    forward! {
        fn rights(self: &Self) -> usize => rights_count;
    }
}

impl ImageRightsAction {
    forward! {
        const fn is_the_owners(self: &Self) -> bool => is_owner_only;
        const fn is_decided_anew(self: &Self) -> bool => is_reevaluated_on_retry;
        const fn passes_a_full_memory(self: &Self) -> bool => is_allowed_when_dedup_full;
        const fn only_takes_away(self: &Self) -> bool => only_reduces_rights;
    }
}

impl ViewBalance {
    forward! {
        fn of(views: u64) -> ViewBalance => with_views;
    }
}

impl ImageAuditEntry {
    forward! {
        fn link_behind(self: &Self, previous: Link) -> Link => compute_hash;
    }
}

impl SimulateFailureRequest {
    #[deprecated(note = "renamed to `MAX_DURATION`")]
    pub const LONGEST: Duration = Self::MAX_DURATION;
}

impl StaleData {
    forward! {
        fn advice(self: &Self, node: NodeId, address: &str) -> String => recovery_message;
    }
}

impl BodyHash {
    forward! {
        fn of(body: &[u8]) -> BodyHash => from_body;
    }
}

/// Parses the command-line arguments, expanding `~` in every path.
pub fn parse_arguments<A: Parser>() -> A {
    let (arguments, _) = parse_with_command(A::command());
    arguments
}
