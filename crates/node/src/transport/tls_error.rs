//! Diagnostics for TLS failures between nodes.

use std::error::Error;
use std::io;

use image_cloud_protocol::id::NodeId;
use rustls::{AlertDescription, CertificateError, InvalidMessage, OtherError};
use thiserror::Error;

/// A TLS failure attributed to the remote end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PeerTlsFailure {
    #[error(
        "peer is not using TLS (first bytes: \"{}\"); this may be an HTTP request to the node port, or a node \
         running an older release",
        .found.escape_ascii()
    )]
    Plain { found: Vec<u8> },
    #[error("peer presented no certificate; only nodes of this cluster may connect")]
    NoCertificate,
    #[error("peer certificate was not signed by this cluster's CA")]
    Stranger,
    #[error(
        "peer belongs to another cluster ({theirs}, expected {ours}); hint: give it this cluster's secrets, or \
         correct its address in config/cluster.toml (before the first start) or with `client members replace N \
         ADDRESS`"
    )]
    OtherCluster { theirs: String, ours: String },
    #[error(
        "peer certificate has expired; hint: run `cloud-node init --renew --out secrets` and copy the bundle to the \
         peer"
    )]
    Expired,
    #[error("peer certificate is not valid yet; hint: check the clocks on both machines")]
    NotYetValid,
    #[error(
        "peer certificate belongs to node {0}; hint: give each node its own bundle, or correct the address in \
         config/cluster.toml (before the first start) or with `client members replace N ADDRESS`"
    )]
    OtherNode(NodeId),
    #[error("peer certificate does not identify a node")]
    NoNode,
    #[error("peer rejected this node's certificate ({0}); hint: see the peer's log for details")]
    RefusesUs(String),
    #[error("data was modified in transit or is not TLS ({0})")]
    Altered(String),
    #[error("TLS failed: {0}")]
    Other(String),
}

impl From<&rustls::Error> for PeerTlsFailure {
    fn from(error: &rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidCertificate(error) => certificate_failure(error),
            rustls::Error::NoCertificatesPresented => PeerTlsFailure::NoCertificate,
            rustls::Error::AlertReceived(
                alert @ (AlertDescription::CertificateExpired
                | AlertDescription::CertificateUnknown
                | AlertDescription::CertificateRequired
                | AlertDescription::BadCertificate
                | AlertDescription::UnknownCA
                | AlertDescription::AccessDenied),
            ) => PeerTlsFailure::RefusesUs(format!("{alert:?}")),
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
                PeerTlsFailure::Altered("not a TLS record".to_owned())
            }
            rustls::Error::DecryptError
            | rustls::Error::InvalidMessage(_)
            | rustls::Error::PeerMisbehaved(_)
            | rustls::Error::AlertReceived(AlertDescription::BadRecordMac) => {
                PeerTlsFailure::Altered(error.to_string())
            }
            other => PeerTlsFailure::Other(other.to_string()),
        }
    }
}

fn certificate_failure(error: &CertificateError) -> PeerTlsFailure {
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => PeerTlsFailure::Expired,
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => PeerTlsFailure::NotYetValid,
        CertificateError::UnknownIssuer | CertificateError::BadSignature => PeerTlsFailure::Stranger,
        // rustls passes through the `PeerTlsFailure` returned by our verifiers.
        CertificateError::Other(OtherError(other)) => {
            other.downcast_ref().cloned().unwrap_or_else(|| PeerTlsFailure::Other(other.to_string()))
        }
        other => PeerTlsFailure::Other(other.to_string()),
    }
}

impl PeerTlsFailure {
    /// Extracts the TLS failure from an I/O error, if rustls caused it.
    pub(crate) fn from_io_error(error: &io::Error) -> Option<PeerTlsFailure> {
        let inner: &(dyn Error + 'static) = error.get_ref()?;
        inner.downcast_ref::<rustls::Error>().map(PeerTlsFailure::from)
    }
}

/// A failed TLS handshake.
#[derive(Debug, Error)]
pub(crate) enum TlsHandshakeError {
    /// The peer could not be authenticated.
    #[error(transparent)]
    Fault(#[from] PeerTlsFailure),
    /// A socket error.
    #[error("{0}")]
    Io(io::Error),
}

impl TlsHandshakeError {
    /// Whether the peer rejected this node because it expected another cluster or node ID. The peer logs the details.
    pub(crate) fn is_unknown_to_peer(&self) -> bool {
        matches!(self, TlsHandshakeError::Fault(PeerTlsFailure::RefusesUs(alert)) if alert == "CertificateUnknown")
    }

    /// Returns a low-cardinality key for the kind of error. The message is unsuitable as a key because it may contain
    /// untrusted bytes.
    pub fn kind(&self) -> String {
        match self {
            TlsHandshakeError::Fault(failure) => format!("{:?}", std::mem::discriminant(failure)),
            TlsHandshakeError::Io(_) => "socket".to_owned(),
        }
    }
}

impl From<io::Error> for TlsHandshakeError {
    fn from(error: io::Error) -> Self {
        match PeerTlsFailure::from_io_error(&error) {
            Some(failure) => TlsHandshakeError::Fault(failure),
            None => TlsHandshakeError::Io(error),
        }
    }
}
