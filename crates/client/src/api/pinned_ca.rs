//! Bootstraps trust from an invitation code. The code contains the fingerprint of the cluster CA, and each node
//! includes the CA certificate in its chain, so the client can pin the CA before sending any data.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::invitation::{Fingerprint, InvitationLine};
use image_cloud_base::protocol::job::route::LIVEZ;
use parking_lot::Mutex;
use reqwest::Client;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::error::{AttemptError, ClientError};
use super::settings::{ClientCredentials, ClientSettings, NodeAddress};

/// Timeout for each node. All nodes are contacted concurrently.
const LIMIT: Duration = Duration::from_secs(3);

impl ClientSettings {
    /// Builds settings for the cluster in an invitation, verifying its CA against the invitation's fingerprint.
    ///
    /// # Errors
    /// Fails if no node responds or the responding nodes belong to another cluster.
    pub async fn invited(line: &InvitationLine) -> Result<ClientSettings, ClientError> {
        let authority = find_authority(&line.nodes, line.authority).await?;
        let nodes = line.nodes.iter().map(|address| NodeAddress { node: None, url: url_of(address) }).collect();
        let credentials = ClientCredentials { authorities: vec![authority], ..ClientCredentials::default() };
        Ok(ClientSettings { credentials, ..ClientSettings::new(nodes, rand::random()) })
    }
}

fn url_of(address: &Address) -> String {
    format!("https://{address}")
}

/// Returns the CA certificate with the given fingerprint from the first node that presents it.
async fn find_authority(nodes: &[Address], wanted: Fingerprint) -> Result<CertificateDer<'static>, ClientError> {
    let ask = async |address: &Address| (url_of(address), authority_at(&url_of(address), wanted).await);
    let mut asking: FuturesUnordered<_> = nodes.iter().map(ask).collect();
    let mut failures = Vec::new();
    while let Some((address, answer)) = asking.next().await {
        match answer {
            Ok(authority) => return Ok(authority),
            Err(source) => failures.push((address, source)),
        }
    }
    // A certificate error is more informative than a connection error.
    let answered = failures.iter().position(|(_, error)| matches!(error, AttemptError::Certificate(_)));
    if let Some(index) = answered {
        let (address, source) = failures.swap_remove(index);
        return Err(ClientError::Exchange { address, source });
    }
    let why = failures.first().map_or_else(|| "it names no node".to_owned(), |(_, error)| error.to_string());
    let addresses = nodes.iter().map(url_of).collect::<Vec<_>>().join(", ");
    let advice = "is this computer in the same network as the cluster, and does that run? The invitation stays good";
    Err(ClientError::NobodyAnswers { addresses, why, advice })
}

async fn authority_at(url: &str, wanted: Fingerprint) -> Result<CertificateDer<'static>, AttemptError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let schemes = provider.signature_verification_algorithms.supported_schemes();
    let search = Arc::new(Search { wanted, schemes, shown: Mutex::default() });
    let failed = |error: &dyn std::fmt::Display| AttemptError::Connection(error.to_string());
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| failed(&error))?
        .dangerous()
        .with_custom_certificate_verifier(search.clone())
        .with_no_client_auth();
    let http = Client::builder().tls_backend_preconfigured(tls).no_proxy().timeout(LIMIT).build();
    let answer = http.map_err(|error| failed(&error))?.get(format!("{url}{LIVEZ}")).send().await;
    match (search.shown.lock().take(), answer) {
        (Some(Some(authority)), _) => Ok(authority),
        (Some(None), _) => {
            let why = "another cluster than that of the invitation answers there, and was told nothing: ask for a new invitation";
            Err(AttemptError::Certificate(why.to_owned()))
        }
        (None, Err(error)) => Err(AttemptError::from_transport(&error)),
        (None, Ok(_)) => Err(failed(&"it shows no certificate")),
    }
}

/// Looks for the pinned CA in the server's chain and then aborts the handshake. The fingerprint authenticates the
/// certificate regardless of which server presents it. Later connections verify each node against that CA.
#[derive(Debug)]
struct Search {
    wanted: Fingerprint,
    schemes: Vec<SignatureScheme>,
    /// `None` until a chain is received, then the pinned CA if the chain contained it.
    shown: Mutex<Option<Option<CertificateDer<'static>>>>,
}

fn enough<T>() -> Result<T, Error> {
    Err(Error::General("only the certificates were wanted".to_owned()))
}

impl ServerCertVerifier for Search {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = others.iter().find(|other| Fingerprint::of(other) == self.wanted);
        *self.shown.lock() = Some(authority.map(|authority| authority.clone().into_owned()));
        enough()
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        enough()
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        enough()
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}
