//! Verifies a node's certificate at any address. A node is identified by the name that its cluster's CA gave it,
//! because its address may change. Any other server, such as a proxy, needs a certificate for its address.

use std::sync::Arc;

use image_cloud_base::config::secrets::{certified_node_name, cluster_name_from_ca, parse_node_name};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// Builds a TLS configuration that trusts only the given CAs.
pub(super) fn tls_config(ca_certs: &[CertificateDer<'static>]) -> Result<ClientConfig, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in ca_certs {
        roots.add(certificate.clone())?;
    }
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let trusted_clusters: Vec<String> = ca_certs.iter().filter_map(cluster_name_from_ca).collect();
    if trusted_clusters.is_empty() {
        // None of the CAs names a cluster, so certificates can only be checked against addresses.
        return Ok(builder.with_root_certificates(roots).with_no_client_auth());
    }
    let standard_verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .map_err(|error| Error::General(error.to_string()))?;
    let verifier = NodeVerifier { standard_verifier, trusted_clusters };
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
}

/// Runs the standard verification, but checks a node's certificate against its node name instead of its address.
#[derive(Debug)]
struct NodeVerifier {
    standard_verifier: Arc<WebPkiServerVerifier>,
    trusted_clusters: Vec<String>,
}

impl NodeVerifier {
    /// Returns the node name that `certificate` claims, if the name belongs to a trusted cluster.
    fn trusted_node_name(&self, certificate: &CertificateDer<'_>) -> Option<ServerName<'static>> {
        let name = certified_node_name(certificate)?;
        let (_, cluster) = parse_node_name(&name)?;
        if !self.trusted_clusters.iter().any(|trusted| trusted == cluster) {
            return None;
        }
        ServerName::try_from(name).ok()
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        address: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let node_name = self.trusted_node_name(certificate);
        let expected_name = node_name.as_ref().unwrap_or(address);
        self.standard_verifier.verify_server_cert(certificate, intermediates, expected_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard_verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard_verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard_verifier.supported_verify_schemes()
    }
}
