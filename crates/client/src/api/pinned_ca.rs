//! Bootstraps trust from an invitation code or a join code. The code contains the fingerprint of the cluster CA, and
//! each node includes the CA certificate in its chain, so the client can pin the CA before sending any data.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::invitation::{CertificateFingerprint, InvitationCode};
use image_cloud_protocol::job::route::LIVEZ;
use parking_lot::Mutex;
use reqwest::Client;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::error::{ClientError, NodeRequestError};
use super::resolver::{Resolver, pending_lookup_error, without_port};
use super::settings::{ClientCredentials, ClientSettings, NodeAddress};

/// Timeout for each node. All nodes are contacted concurrently.
const CA_FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for resolving a node's name. glibc tries a name server twice, for 5 s each.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

impl ClientSettings {
    /// Builds settings for the cluster in an invitation, verifying its CA against the invitation's fingerprint.
    ///
    /// # Errors
    /// Fails if no node responds or the responding nodes belong to another cluster.
    pub async fn from_invitation(invitation: &InvitationCode) -> Result<ClientSettings, ClientError> {
        let (settings, _) = ClientSettings::from_fingerprint(&invitation.nodes, invitation.authority).await?;
        Ok(settings)
    }

    /// Builds settings for the cluster whose CA has `fingerprint`. Also returns the address that responded first.
    pub(crate) async fn from_fingerprint(
        nodes: &[HostAndPort],
        fingerprint: CertificateFingerprint,
    ) -> Result<(ClientSettings, HostAndPort), ClientError> {
        let (ca_cert, first_responder) = find_ca(nodes, fingerprint).await?;
        let nodes = nodes.iter().map(|address| NodeAddress { node: None, url: https_url(address) }).collect();
        let credentials = ClientCredentials { authorities: vec![ca_cert], ..ClientCredentials::default() };
        let settings = ClientSettings { credentials, ..ClientSettings::new(nodes, rand::random()) };
        Ok((settings, first_responder))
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
    let fetch = async |address: &HostAndPort| (address.clone(), fetch_ca(address, fingerprint).await);
    let mut requests: FuturesUnordered<_> = nodes.iter().map(fetch).collect();
    let mut failures = Vec::new();
    while let Some((address, result)) = requests.next().await {
        match result {
            Ok(ca_cert) => return Ok((ca_cert, address)),
            Err(source) => failures.push((https_url(&address), source)),
        }
    }
    Err(ca_not_found_error(nodes, failures))
}

/// Returns the error to report if no node has presented the CA. `failures` holds each node's URL and error.
fn ca_not_found_error(nodes: &[HostAndPort], mut failures: Vec<(String, NodeRequestError)>) -> ClientError {
    // A certificate error is more informative than a connection error.
    let certificate_failure = failures.iter().position(|(_, error)| matches!(error, NodeRequestError::Certificate(_)));
    if let Some(index) = certificate_failure {
        let (address, source) = failures.swap_remove(index);
        return ClientError::Exchange { address, source };
    }

    let why = if let Some(lookup_error) = failures.iter().find_map(|(url, _)| pending_lookup_error(url)) {
        lookup_error.to_string()
    } else if let Some((_, error)) = failures.first() {
        error.to_string()
    } else {
        "the code lists no nodes".to_owned()
    };
    let addresses = nodes.iter().map(https_url).collect::<Vec<_>>().join(", ");
    let advice = "check that the cluster is running, that this computer is on the same network, and that the servers' \
         firewalls allow that port (the code is still valid); if the servers' addresses have changed, ask for a new code; \
         on a network with public addresses, a server with a VPN needs --address";
    ClientError::NobodyAnswers { addresses, why, advice }
}

/// Starts a TLS handshake with one node, and returns the certificate in its chain that has `fingerprint`.
async fn fetch_ca(
    address: &HostAndPort,
    fingerprint: CertificateFingerprint,
) -> Result<CertificateDer<'static>, NodeRequestError> {
    if let HostAndPort::Name(name, _) = address {
        // Resolve the name in advance, with a longer timeout. The request below reuses the result or reports the error.
        let _ = tokio::time::timeout(LOOKUP_TIMEOUT, image_cloud_base::dns::resolve(&without_port(name))).await;
    }

    let provider = Arc::new(aws_lc_rs::default_provider());
    let signature_schemes = provider.signature_verification_algorithms.supported_schemes();
    let verifier = Arc::new(PinnedCaVerifier { fingerprint, signature_schemes, outcome: Mutex::default() });

    let url = https_url(address);
    let client = http_client(provider, verifier.clone())?;
    // The request only serves to start a handshake, during which the verifier records its outcome.
    let request_result = client.get(format!("{url}{LIVEZ}")).send().await;

    // The verifier aborts every handshake, so the request's error matters only if no chain was received.
    let outcome = std::mem::take(&mut *verifier.outcome.lock());
    match outcome {
        CaSearch::Found(ca_cert) => Ok(ca_cert),
        CaSearch::NotInChain => {
            let message = "this node belongs to a different cluster than the code, so no data was sent; hint: ask for \
                           a new code";
            Err(NodeRequestError::Certificate(message.to_owned()))
        }
        CaSearch::NoChainReceived => match request_result {
            Err(error) => Err(NodeRequestError::from_transport(&error)),
            Ok(_) => Err(NodeRequestError::Connection("the server presented no certificate".to_owned())),
        },
    }
}

fn http_client(provider: Arc<CryptoProvider>, verifier: Arc<PinnedCaVerifier>) -> Result<Client, NodeRequestError> {
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| NodeRequestError::Connection(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .dns_resolver(Resolver)
        .timeout(CA_FETCH_TIMEOUT)
        .build()
        .map_err(|error| NodeRequestError::Connection(error.to_string()))
}

/// Looks for the pinned CA in the server's chain and then aborts the handshake. The fingerprint authenticates the
/// certificate regardless of which server presents it. Later connections verify each node against that CA.
#[derive(Debug)]
struct PinnedCaVerifier {
    fingerprint: CertificateFingerprint,
    signature_schemes: Vec<SignatureScheme>,
    outcome: Mutex<CaSearch>,
}

/// The outcome of looking for the pinned CA in a server's certificate chain.
#[derive(Debug, Default)]
enum CaSearch {
    #[default]
    NoChainReceived,
    NotInChain,
    Found(CertificateDer<'static>),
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
        *self.outcome.lock() = match ca_cert {
            Some(ca_cert) => CaSearch::Found(ca_cert.clone().into_owned()),
            None => CaSearch::NotInChain,
        };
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
        self.signature_schemes.clone()
    }
}
