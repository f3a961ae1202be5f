//! TLS for the HTTP server. Clients authenticate with tokens or signatures, so they need no certificate.

use std::sync::Arc;

use image_cloud_base::config::secrets::NodeTlsCredentials;
use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

/// The server certificate, which can be replaced at run time.
#[derive(Debug)]
pub struct ServerCertificate(RwLock<Arc<CertifiedKey>>);

impl ServerCertificate {
    /// Creates the certificate from the node's credentials.
    ///
    /// # Errors
    /// Fails if the private key does not match the certificate.
    pub fn new(credentials: &NodeTlsCredentials) -> Result<ServerCertificate, rustls::Error> {
        Ok(ServerCertificate(RwLock::new(certified_key(credentials)?)))
    }

    /// Replaces the certificate for new connections.
    ///
    /// # Errors
    /// See [`new`](Self::new).
    pub(crate) fn renew(&self, credentials: &NodeTlsCredentials) -> Result<(), rustls::Error> {
        *self.0.write() = certified_key(credentials)?;
        Ok(())
    }
}

fn certified_key(credentials: &NodeTlsCredentials) -> Result<Arc<CertifiedKey>, rustls::Error> {
    // Include the CA certificate in the chain, because a joining client knows only its fingerprint.
    let chain = vec![credentials.certificate.clone(), credentials.authority.clone()];
    let key = CertifiedKey::from_der(chain, credentials.key.clone_key(), &aws_lc_rs::default_provider())?;
    Ok(Arc::new(key))
}

impl ResolvesServerCert for ServerCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.read().clone())
    }
}

/// Builds the server's TLS configuration.
pub fn server_config(certificate: Arc<ServerCertificate>) -> Result<ServerConfig, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(certificate);
    // ALPN (RFC 7301) selects HTTP/1.1 for clients that also offer other protocols.
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use image_cloud_base::config::secrets::{CertificateAuthority, CertificateValidity};
    use image_cloud_protocol::id::NodeId;
    use rustls::pki_types::ServerName;
    use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection};

    use super::*;

    /// A client or proxy that offers several protocols must not have to guess which one the server uses.
    #[test]
    fn alpn_negotiates_http_1_1() {
        let validity = CertificateValidity::for_node(image_cloud_base::time::unix_millis() / 1000);
        let ca = CertificateAuthority::generate(validity).unwrap();
        let address = IpAddr::from([127, 0, 0, 1]);
        let issued = ca.issue(NodeId(1), &[], validity).unwrap();
        let now_s = validity.from_s + 1;
        let credentials =
            NodeTlsCredentials::new(NodeId(1), ca.certificate_pem(), &issued.certificate_pem, &issued.key_pem, now_s)
                .unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(credentials.authority.clone()).unwrap();
        let mut client_config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        client_config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let mut client = ClientConnection::new(Arc::new(client_config), ServerName::from(address)).unwrap();
        let certificate = Arc::new(ServerCertificate::new(&credentials).unwrap());
        let mut server = ServerConnection::new(Arc::new(server_config(certificate).unwrap())).unwrap();

        while client.is_handshaking() || server.is_handshaking() {
            let mut client_bytes = Vec::new();
            client.write_tls(&mut client_bytes).unwrap();
            server.read_tls(&mut client_bytes.as_slice()).unwrap();
            server.process_new_packets().unwrap();
            let mut server_bytes = Vec::new();
            server.write_tls(&mut server_bytes).unwrap();
            client.read_tls(&mut server_bytes.as_slice()).unwrap();
            client.process_new_packets().unwrap();
        }
        assert_eq!(client.alpn_protocol(), Some(&b"http/1.1"[..]));
    }

    #[test]
    fn renewal_replaces_the_certificate_and_keeps_the_ca_in_the_chain() {
        let validity = CertificateValidity::for_node(image_cloud_base::time::unix_millis() / 1000);
        let ca = CertificateAuthority::generate(validity).unwrap();
        let now_s = validity.from_s + 1;
        let issue = || {
            let issued = ca.issue(NodeId(1), &[], validity).unwrap();
            NodeTlsCredentials::new(NodeId(1), ca.certificate_pem(), &issued.certificate_pem, &issued.key_pem, now_s)
                .unwrap()
        };
        let certificate = ServerCertificate::new(&issue()).unwrap();
        let renewed = issue();
        certificate.renew(&renewed).unwrap();
        let served = certificate.0.read();
        assert_eq!(served.cert.iter().collect::<Vec<_>>(), [&renewed.certificate, &renewed.authority]);
    }
}
