//! Bootstraps trust from an invitation code or a join code. The code contains the fingerprint of the cluster CA, and each node
//! includes the CA certificate in its chain, so the client can pin the CA before sending any data.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::invitation::{CertificateFingerprint, InvitationCode};
use image_cloud_base::protocol::job::route::LIVEZ;
use parking_lot::Mutex;
use reqwest::Client;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::error::{ClientError, NodeRequestError};
use super::resolver::{Resolver, pending_lookup, without_port};
use super::settings::{ClientCredentials, ClientSettings, NodeAddress};

/// Timeout for each node. All nodes are contacted concurrently.
const CA_FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// glibc tries a name server twice, for 5 s each.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

impl ClientSettings {
    /// Builds settings for the cluster in an invitation, verifying its CA against the invitation's fingerprint.
    ///
    /// # Errors
    /// Fails if no node responds or the responding nodes belong to another cluster.
    pub async fn from_invitation(invitation: &InvitationCode) -> Result<ClientSettings, ClientError> {
        Ok(ClientSettings::from_fingerprint(&invitation.nodes, invitation.authority).await?.0)
    }

    /// Also returns the address that responded first.
    pub(crate) async fn from_fingerprint(
        nodes: &[HostAndPort],
        fingerprint: CertificateFingerprint,
    ) -> Result<(ClientSettings, HostAndPort), ClientError> {
        let (ca_cert, responding) = find_ca(nodes, fingerprint).await?;
        let nodes = nodes.iter().map(|address| NodeAddress { node: None, url: https_url(address) }).collect();
        let credentials = ClientCredentials { authorities: vec![ca_cert], ..ClientCredentials::default() };
        Ok((ClientSettings { credentials, ..ClientSettings::new(nodes, rand::random()) }, responding))
    }
}

fn https_url(address: &HostAndPort) -> String {
    format!("https://{address}")
}

/// Returns the CA certificate with the given fingerprint from the first node that presents it.
async fn find_ca(
    nodes: &[HostAndPort],
    fingerprint: CertificateFingerprint,
) -> Result<(CertificateDer<'static>, HostAndPort), ClientError> {
    let fetch = async |address: &HostAndPort| {
        if let HostAndPort::Name(name, _) = address {
            // The request reuses the result, or reports the error.
            let _ = tokio::time::timeout(LOOKUP_TIMEOUT, image_cloud_base::dns::resolve(&without_port(name))).await;
        }
        (address.clone(), fetch_ca(&https_url(address), fingerprint).await)
    };
    let mut requests: FuturesUnordered<_> = nodes.iter().map(fetch).collect();
    let mut failures = Vec::new();
    while let Some((address, result)) = requests.next().await {
        match result {
            Ok(ca_cert) => return Ok((ca_cert, address)),
            Err(source) => failures.push((https_url(&address), source)),
        }
    }
    // A certificate error is more informative than a connection error.
    let mismatch = failures.iter().position(|(_, error)| matches!(error, NodeRequestError::Certificate(_)));
    if let Some(index) = mismatch {
        let (address, source) = failures.swap_remove(index);
        return Err(ClientError::Exchange { address, source });
    }
    let why = failures.first().map_or_else(|| "the code lists no nodes".to_owned(), |(_, error)| error.to_string());
    let why = failures.iter().find_map(|(url, _)| pending_lookup(url)).map_or(why, |lookup| lookup.to_string());
    let addresses = nodes.iter().map(https_url).collect::<Vec<_>>().join(", ");
    let advice = "check that the cluster is running, that this computer is on the same network, and that the servers' \
         firewalls allow that port (the code is still valid); if the servers' addresses have changed, ask for a new code; \
                  on a network with public addresses, a server with a VPN needs --address";
    Err(ClientError::NobodyAnswers { addresses, why, advice })
}

async fn fetch_ca(url: &str, fingerprint: CertificateFingerprint) -> Result<CertificateDer<'static>, NodeRequestError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let schemes = provider.signature_verification_algorithms.supported_schemes();
    let verifier = Arc::new(PinnedCaVerifier { fingerprint, schemes, matched_ca: Mutex::default() });
    let connection_error = |error: &dyn std::fmt::Display| NodeRequestError::Connection(error.to_string());
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| connection_error(&error))?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_no_client_auth();
    let http = Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .dns_resolver(Resolver)
        .timeout(CA_FETCH_TIMEOUT)
        .build();
    let result = http.map_err(|error| connection_error(&error))?.get(format!("{url}{LIVEZ}")).send().await;
    match (verifier.matched_ca.lock().take(), result) {
        (Some(Some(ca_cert)), _) => Ok(ca_cert),
        (Some(None), _) => {
            let message = "this node belongs to a different cluster than the code, so no data was sent; hint: ask for a \
                 new code";
            Err(NodeRequestError::Certificate(message.to_owned()))
        }
        (None, Err(error)) => Err(NodeRequestError::from_transport(&error)),
        (None, Ok(_)) => Err(connection_error(&"the server presented no certificate")),
    }
}

/// Looks for the pinned CA in the server's chain and then aborts the handshake. The fingerprint authenticates the
/// certificate regardless of which server presents it. Later connections verify each node against that CA.
#[derive(Debug)]
struct PinnedCaVerifier {
    fingerprint: CertificateFingerprint,
    schemes: Vec<SignatureScheme>,
    /// `None` until a chain is received, then the pinned CA if the chain contained it.
    matched_ca: Mutex<Option<Option<CertificateDer<'static>>>>,
}

fn abort_handshake<T>() -> Result<T, Error> {
    Err(Error::General("handshake aborted after reading the certificate chain".to_owned()))
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let ca_cert = intermediates
            .iter()
            .find(|certificate| CertificateFingerprint::from_certificate(certificate) == self.fingerprint);
        *self.matched_ca.lock() = Some(ca_cert.map(|ca_cert| ca_cert.clone().into_owned()));
        abort_handshake()
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        abort_handshake()
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        abort_handshake()
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}
