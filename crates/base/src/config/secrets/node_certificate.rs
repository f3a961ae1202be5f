//! A node's TLS credentials: its certificate, its private key and the trusted cluster CA.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use image_cloud_protocol::id::NodeId;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, TrustAnchor, UnixTime};
use thiserror::Error;
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use super::files::{self, SecretDirectory, io_error};
use super::{CA_CERT_FILE, SecretsError};
use crate::config::bounded_file::{MAX_TEXT_FILE_BYTES, read_bounded};
use crate::config::decode_text_file;

pub(super) const SECS_PER_DAY: u64 = 24 * 60 * 60;

/// The last DNS label of the node and CA names in cluster certificates.
const DNS_SUFFIX: &str = "image-cloud";

/// The reason a node or CA certificate is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NodeCertificateError {
    #[error("not the expected PEM content; hint: restore the file from a backup")]
    NotPem,
    #[error("not an Image Cloud CA certificate; hint: copy ca.pem from the directory created by `cloud-node init`")]
    NoAuthority,
    #[error("certificate was issued for {found}, expected {wanted}; hint: use the bundle generated for this node")]
    NotForThisNode { found: String, wanted: String },
    #[error(
        "certificate is not signed by the CA in the same directory's ca.pem ({0}); hint: copy this node's entire \
         bundle again"
    )]
    NotSigned(String),
    #[error(
        "certificate expired {} days ago; hint: run `cloud-node init --renew --out secrets` on the machine that has \
         ca.key, then copy the bundle again",
        .ago_s / SECS_PER_DAY
    )]
    Expired { ago_s: u64 },
    #[error("certificate is not yet valid; hint: check the system clock")]
    NotYetValid,
}

/// A node's certificate and private key, and its cluster's CA certificate.
#[derive(Debug)]
pub struct NodeTlsCredentials {
    /// The node that the certificate identifies.
    pub node: NodeId,
    /// The cluster name.
    pub cluster: String,
    /// The CA certificate.
    pub authority: CertificateDer<'static>,
    /// The node's certificate.
    pub certificate: CertificateDer<'static>,
    /// The node's private key. Redacted in `Debug` output.
    pub key: PrivateKeyDer<'static>,
}

impl Clone for NodeTlsCredentials {
    fn clone(&self) -> Self {
        NodeTlsCredentials {
            node: self.node,
            cluster: self.cluster.clone(),
            authority: self.authority.clone(),
            certificate: self.certificate.clone(),
            key: self.key.clone_key(),
        }
    }
}

impl NodeTlsCredentials {
    /// Parses PEM credentials and verifies the certificate's node name, CA signature and validity period.
    pub fn new(
        node: NodeId,
        ca_pem: &str,
        certificate_pem: &str,
        key_pem: &str,
        now_s: u64,
    ) -> Result<NodeTlsCredentials, NodeCertificateError> {
        let authority = parse_ca_pem(ca_pem)?;
        let cluster = cluster_name_from_ca(&authority).ok_or(NodeCertificateError::NoAuthority)?;
        let not_pem = |_| NodeCertificateError::NotPem;
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).map_err(not_pem)?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(not_pem)?;
        verify_certificate(&authority, &certificate, &node_name(node, &cluster), now_s)?;
        Ok(NodeTlsCredentials { node, cluster, authority, certificate, key })
    }

    /// Returns the expiry time of the node certificate, in Unix seconds, or 0 if it cannot be determined.
    pub fn expires_at_s(&self) -> u64 {
        // `webpki` exposes the expiry time only in the error for an expired certificate. Provoke that error by
        // verifying the certificate at a time more than 200 years from now.
        let far_future = UnixTime::since_unix_epoch(Duration::from_secs(u64::from(u32::MAX) * 2));
        let Ok(end_entity) = EndEntityCert::try_from(&self.certificate) else { return 0 };
        let Ok(anchor) = anchor_from_trusted_cert(&self.authority) else { return 0 };
        match verify_chain(&end_entity, anchor, far_future) {
            Err(webpki::Error::CertExpired { not_after, .. }) => not_after.as_secs(),
            _ => 0,
        }
    }

    /// Returns whether the certificate is valid for clients that connect to `address`.
    pub fn is_valid_for(&self, address: IpAddr) -> bool {
        let Ok(end_entity) = EndEntityCert::try_from(&self.certificate) else { return false };
        end_entity.verify_is_valid_for_subject_name(&ServerName::from(address)).is_ok()
    }

    pub(super) fn read(
        directory: &SecretDirectory,
        node: NodeId,
        now_s: u64,
    ) -> Result<NodeTlsCredentials, SecretsError> {
        let path = directory.existing_path(&certificate_file(node))?;
        let ca_pem = files::read(&directory.existing_path(CA_CERT_FILE)?)?;
        let key_pem = files::read(&directory.existing_path(&key_file(node))?)?;
        let certificate_pem = files::read(&path)?;
        NodeTlsCredentials::new(node, &ca_pem, &certificate_pem, &key_pem, now_s)
            .map_err(|fault| SecretsError::Certificate { path, fault })
    }
}

fn verify_certificate(
    ca: &CertificateDer<'static>,
    certificate: &CertificateDer<'static>,
    expected_name: &str,
    now_s: u64,
) -> Result<(), NodeCertificateError> {
    let end_entity = EndEntityCert::try_from(certificate).map_err(|_| NodeCertificateError::NotPem)?;
    if !end_entity.valid_dns_names().any(|name| name == expected_name) {
        let found = end_entity.valid_dns_names().next().unwrap_or("an unknown subject").to_owned();
        return Err(NodeCertificateError::NotForThisNode { found, wanted: expected_name.to_owned() });
    }
    let anchor = anchor_from_trusted_cert(ca).map_err(|_| NodeCertificateError::NoAuthority)?;
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now_s));
    match verify_chain(&end_entity, anchor, now) {
        Ok(()) => Ok(()),
        Err(webpki::Error::CertExpired { not_after, .. }) => {
            Err(NodeCertificateError::Expired { ago_s: now_s.saturating_sub(not_after.as_secs()) })
        }
        Err(webpki::Error::CertNotValidYet { .. }) => Err(NodeCertificateError::NotYetValid),
        Err(error) => Err(NodeCertificateError::NotSigned(error.to_string())),
    }
}

/// Checks that `ca` signed the certificate, and that the certificate can authenticate a TLS client at `time`.
fn verify_chain(certificate: &EndEntityCert<'_>, ca: TrustAnchor<'_>, time: UnixTime) -> Result<(), webpki::Error> {
    let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all;
    let intermediates = [];
    let usage = KeyUsage::client_auth();
    let revocation_lists = None;
    let extra_check = None;
    certificate.verify_for_usage(algorithms, &[ca], &intermediates, time, usage, revocation_lists, extra_check)?;
    Ok(())
}

/// Returns the DNS name in a node's certificate.
pub fn node_name(node: NodeId, cluster: &str) -> String {
    format!("node-{node}.{cluster}.{DNS_SUFFIX}")
}

/// Parses a name produced by [`node_name`] into the node ID and cluster name.
pub fn parse_node_name(name: &str) -> Option<(NodeId, &str)> {
    let labels = name.strip_suffix(DNS_SUFFIX)?.strip_suffix('.')?;
    let (node_label, cluster) = labels.split_once('.')?;
    let node = node_label.strip_prefix("node-")?.parse().ok()?;
    Some((node, cluster))
}

/// Returns the [`node_name`] that a certificate claims, without verifying the certificate.
pub fn certified_node_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    certificate.valid_dns_names().find(|name| parse_node_name(name).is_some()).map(str::to_owned)
}

pub(super) fn ca_name(cluster: &str) -> String {
    format!("{cluster}.{DNS_SUFFIX}")
}

/// Extracts the cluster name from a CA certificate.
pub fn cluster_name_from_ca(ca: &CertificateDer<'_>) -> Option<String> {
    // `webpki` exposes DNS names only on its type for end-entity certificates, so parse the CA's as one.
    let certificate = EndEntityCert::try_from(ca).ok()?;
    let cluster = certificate.valid_dns_names().find_map(|name| name.strip_suffix(DNS_SUFFIX)?.strip_suffix('.'));
    cluster.map(str::to_owned)
}

pub(super) fn parse_ca_pem(text: &str) -> Result<CertificateDer<'static>, NodeCertificateError> {
    CertificateDer::from_pem_slice(text.as_bytes()).map_err(|_| NodeCertificateError::NotPem)
}

pub(super) fn certificate_file(node: NodeId) -> String {
    format!("node-{node}.pem")
}

pub(super) fn key_file(node: NodeId) -> String {
    format!("node-{node}.key")
}

/// Reads all certificates from a PEM file, for use as a client's trust roots. The file may be world-readable.
///
/// # Errors
/// Fails if the file is unreadable or contains no certificates.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, SecretsError> {
    let bytes = read_bounded(path, MAX_TEXT_FILE_BYTES).map_err(io_error(path))?;
    let text = decode_text_file::decode(&bytes).unwrap_or_default();
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(SecretsError::Certificate { path: path.to_owned(), fault: NodeCertificateError::NotPem }),
    }
}
