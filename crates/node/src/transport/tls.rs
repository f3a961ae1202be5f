//! Mutual TLS 1.3 between nodes. Each side presents a certificate that is signed by the cluster CA and identifies its
//! node.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::transport::framing::FrameReader;
pub use crate::transport::tls_error::PeerTlsFailure;
pub(crate) use crate::transport::tls_error::TlsHandshakeError;
use image_cloud_base::config::secrets::{NodeTlsCredentials, node_name, parse_node_name};
use image_cloud_base::time::unix_millis;
use image_cloud_protocol::id::NodeId;
use parking_lot::RwLock;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, HandshakeKind, OtherError, RootCertStore,
    ServerConfig, SignatureScheme,
};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use webpki::EndEntityCert;

/// The record type of a TLS handshake, which is the first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;

/// An authenticated connection to or from another node.
pub(crate) type PeerTlsStream = TlsStream<TcpStream>;

/// TLS configuration for a node's inbound and outbound connections. Clones share the session cache, which speeds up
/// reconnects, and see certificate renewals.
#[derive(Clone)]
pub struct NodeTlsConfig {
    cluster: Arc<str>,
    state: Arc<RwLock<TlsState>>,
}

/// The TLS state derived from the current credentials.
#[derive(Clone)]
struct TlsState {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
    /// Used to re-verify the client certificate on session resumption.
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl fmt::Debug for NodeTlsConfig {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "NodeTls({})", self.cluster)
    }
}

/// An inbound connection with a verified client certificate.
pub(crate) struct AuthenticatedStream {
    pub stream: PeerTlsStream,
    /// The node that the certificate identifies.
    pub node: NodeId,
}

/// An inbound connection that failed the TLS handshake.
pub(crate) struct FailedTlsConnection {
    pub why: TlsHandshakeError,
    /// The socket, if the peer has yet to read the TLS alert.
    pub stream: Option<TcpStream>,
}

impl FailedTlsConnection {
    /// Closes the connection after draining it, so that the peer can read the TLS alert. Closing a socket with unread
    /// data would reset the connection and discard the alert.
    pub async fn close_gracefully(self, timeout: Duration) {
        let Some(mut stream) = self.stream else { return };
        let drain = async {
            if stream.shutdown().await.is_ok() {
                FrameReader::new(stream).discard().await;
            }
        };
        // Drop the connection if the peer does not close its side in time.
        let _ = tokio::time::timeout(timeout, drain).await;
    }
}

impl NodeTlsConfig {
    /// Builds the TLS configuration from a node's credentials.
    ///
    /// # Errors
    /// Fails if the private key does not match the certificate.
    pub fn new(credentials: &NodeTlsCredentials) -> Result<NodeTlsConfig, rustls::Error> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let mut roots = RootCertStore::empty();
        roots.add(credentials.authority.clone())?;
        let roots = Arc::new(roots);

        let to_tls_error = |error: rustls::server::VerifierBuilderError| rustls::Error::General(error.to_string());
        let client_builder = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let server_builder = WebPkiServerVerifier::builder_with_provider(roots, provider.clone());
        let cluster: Arc<str> = credentials.cluster.as_str().into();
        let client_verifier =
            DiagnosticCertVerifier { cluster: cluster.clone(), inner: client_builder.build().map_err(to_tls_error)? };
        let client_verifier: Arc<dyn ClientCertVerifier> = Arc::new(client_verifier);
        let server_verifier =
            DiagnosticCertVerifier { cluster: cluster.clone(), inner: server_builder.build().map_err(to_tls_error)? };
        let chain = || vec![credentials.certificate.clone()];

        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(client_verifier.clone())
            .with_single_cert(chain(), credentials.key.clone_key())?;
        // rustls calls every custom verifier dangerous. This one runs the standard checks and only refines their
        // errors.
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(server_verifier))
            .with_client_auth_cert(chain(), credentials.key.clone_key())?;

        let state = TlsState {
            connector: TlsConnector::from(Arc::new(client)),
            acceptor: TlsAcceptor::from(Arc::new(server)),
            client_verifier,
        };
        Ok(NodeTlsConfig { cluster, state: Arc::new(RwLock::new(state)) })
    }

    /// Replaces the node's credentials for all future connections.
    ///
    /// # Errors
    /// See [`new`](Self::new).
    pub(crate) fn renew(&self, credentials: &NodeTlsCredentials) -> Result<(), rustls::Error> {
        let renewed = NodeTlsConfig::new(credentials)?.state();
        *self.state.write() = renewed;
        Ok(())
    }

    fn state(&self) -> TlsState {
        self.state.read().clone()
    }

    /// Performs the TLS handshake on an outbound connection. Fails if the peer is not node `to`.
    pub(crate) async fn connect(&self, to: NodeId, stream: TcpStream) -> Result<PeerTlsStream, TlsHandshakeError> {
        let name = ServerName::try_from(node_name(to, &self.cluster))
            .map_err(|error| PeerTlsFailure::Other(error.to_string()))?;
        Ok(self.state().connector.connect(name, stream).await?.into())
    }

    /// Performs the TLS handshake on an inbound connection and identifies the peer. Returns `None` if the peer
    /// disconnects without sending data, as probes do.
    pub(crate) async fn accept(&self, stream: TcpStream) -> Result<Option<AuthenticatedStream>, FailedTlsConnection> {
        let reject = |error: TlsHandshakeError| FailedTlsConnection { why: error, stream: None };
        let mut buffer = [0; 4];
        let prefix = match stream.peek(&mut buffer).await {
            Ok(0) => return Ok(None),
            Ok(n) => &buffer[..n],
            Err(error) => return Err(reject(error.into())),
        };
        if prefix[0] != HANDSHAKE_RECORD {
            return Err(reject(PeerTlsFailure::Plain { found: prefix.to_vec() }.into()));
        }

        let TlsState { acceptor, client_verifier, .. } = self.state();
        let stream = match acceptor.accept(stream).into_fallible().await {
            Ok(stream) => stream,
            Err((error, stream)) => return Err(FailedTlsConnection { why: error.into(), stream: Some(stream) }),
        };

        let (_, session) = stream.get_ref();
        let Some([certificate, ..]) = session.peer_certificates() else {
            return Err(reject(PeerTlsFailure::NoNode.into()));
        };
        // A resumed session skips certificate verification, but the certificate may have expired since, so verify it
        // here.
        if session.handshake_kind() == Some(HandshakeKind::Resumed) {
            let now = UnixTime::since_unix_epoch(Duration::from_millis(unix_millis()));
            let no_intermediates = &[];
            if let Err(error) = client_verifier.verify_client_cert(certificate, no_intermediates, now) {
                return Err(reject(PeerTlsFailure::from(&error).into()));
            }
        }
        match self.node_id_from_certificate(certificate) {
            Some(node) => Ok(Some(AuthenticatedStream { stream: stream.into(), node })),
            None => Err(reject(PeerTlsFailure::NoNode.into())),
        }
    }

    /// Extracts the node ID from a certificate of this cluster.
    fn node_id_from_certificate(&self, certificate: &CertificateDer<'_>) -> Option<NodeId> {
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        for (node, cluster) in certificate.valid_dns_names().filter_map(parse_node_name) {
            if cluster == self.cluster.as_ref() {
                return Some(node);
            }
        }
        None
    }
}

/// Wraps a rustls verifier so that errors identify the cluster and node of a rejected certificate.
#[derive(Debug)]
struct DiagnosticCertVerifier<V: ?Sized> {
    cluster: Arc<str>,
    inner: Arc<V>,
}

impl<V: ?Sized> DiagnosticCertVerifier<V> {
    /// Replaces `error` with a more specific one if the certificate belongs to another cluster or another node.
    fn refine_error(&self, certificate: &CertificateDer<'_>, error: rustls::Error) -> rustls::Error {
        let rustls::Error::InvalidCertificate(certificate_error) = &error else { return error };
        let Ok(certificate) = EndEntityCert::try_from(certificate) else { return error };
        let subject = certificate.valid_dns_names().find_map(parse_node_name);
        let failure = match certificate_error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                let Some((_, peer_cluster)) = subject else { return error };
                if peer_cluster == self.cluster.as_ref() {
                    return error;
                }
                PeerTlsFailure::OtherCluster { theirs: peer_cluster.to_owned(), ours: self.cluster.as_ref().to_owned() }
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                PeerTlsFailure::OtherNode(subject.map(|(node, _)| node).unwrap_or_default())
            }
            _ => return error,
        };
        rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(failure))))
    }
}

impl ClientCertVerifier for DiagnosticCertVerifier<dyn ClientCertVerifier> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let result = self.inner.verify_client_cert(end_entity, intermediates, now);
        result.map_err(|error| self.refine_error(end_entity, error))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

impl ServerCertVerifier for DiagnosticCertVerifier<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let result = self.inner.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        result.map_err(|error| self.refine_error(end_entity, error))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[cfg(test)]
pub(crate) mod test_util {
    //! In-memory certificates for tests.

    use image_cloud_base::config::secrets::{CertificateAuthority, CertificateValidity};

    use super::*;

    pub(crate) fn now_secs() -> u64 {
        unix_millis() / 1000
    }

    pub(crate) fn new_ca() -> CertificateAuthority {
        CertificateAuthority::generate(CertificateValidity::for_ca(now_secs())).unwrap()
    }

    pub(crate) fn node_tls(ca: &CertificateAuthority, node: u16) -> NodeTlsConfig {
        node_tls_with_validity(ca, node, CertificateValidity::for_node(now_secs()))
    }

    pub(crate) fn node_tls_with_validity(
        ca: &CertificateAuthority,
        node: u16,
        validity: CertificateValidity,
    ) -> NodeTlsConfig {
        let issued = ca.issue(NodeId(node), &[], validity).unwrap();
        // Load the certificate as of its validity period, so that tests can use expired ones.
        let (certificate, key) = (&issued.certificate_pem, &issued.key_pem);
        let credentials =
            NodeTlsCredentials::new(NodeId(node), ca.certificate_pem(), certificate, key, validity.from_s + 1);
        NodeTlsConfig::new(&credentials.unwrap()).unwrap()
    }
}
