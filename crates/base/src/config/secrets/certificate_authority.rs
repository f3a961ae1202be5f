//! The cluster's private certificate authority (CA). This is the only module that uses `rcgen`.
//!
//! Nodes are identified by the names in their certificates rather than by pinned fingerprints, so adding a node or
//! renewing its certificate does not affect the others. The name omits the incarnation (the ID of the node's data
//! directory), because the cluster's replicated state determines which incarnation is a member.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;

use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use time::OffsetDateTime;

use super::files::{self, SecretDirectory};
use super::node_certificate::{self, SECS_PER_DAY, cluster_name_from_ca, node_name};
use super::{CA_CERT_FILE, CA_KEY_FILE, NodeCertificateError, SecretsError};

/// Lifetime of a node certificate, in years.
pub const NODE_VALIDITY_YEARS: u64 = 5;
const CA_VALIDITY_YEARS: u64 = 10;

const SECS_PER_YEAR: u64 = 365 * SECS_PER_DAY;

/// A certificate's validity period, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateValidity {
    /// Start of the period (inclusive).
    pub from_s: u64,
    /// End of the period (inclusive).
    pub until_s: u64,
}

impl CertificateValidity {
    /// Returns the validity period of a node certificate issued at `now_s`, backdated by a year to tolerate clock
    /// skew.
    pub fn for_node(now_s: u64) -> CertificateValidity {
        CertificateValidity {
            from_s: now_s.saturating_sub(SECS_PER_YEAR),
            until_s: now_s + NODE_VALIDITY_YEARS * SECS_PER_YEAR,
        }
    }

    /// Returns the validity period of a CA certificate issued at `now_s`.
    pub fn for_ca(now_s: u64) -> CertificateValidity {
        CertificateValidity {
            from_s: now_s.saturating_sub(SECS_PER_YEAR),
            until_s: now_s + CA_VALIDITY_YEARS * SECS_PER_YEAR,
        }
    }
}

/// Issues node certificates for one cluster.
pub struct CertificateAuthority {
    cluster: String,
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A newly issued certificate and its private key, both PEM-encoded.
pub struct IssuedCertificate {
    pub certificate_pem: String,
    pub key_pem: String,
}

impl CertificateAuthority {
    /// Generates a CA for a new cluster with a random name.
    ///
    /// # Errors
    /// Fails if the system RNG is unavailable or certificate generation fails.
    pub fn generate(validity: CertificateValidity) -> Result<CertificateAuthority, SecretsError> {
        let cluster = files::encode_hex(&files::random_bytes::<6>()?);
        let key = KeyPair::generate().map_err(issuing_error)?;
        let params = ca_params(&cluster, validity)?;
        let certificate_pem = params.self_signed(&key).map_err(issuing_error)?.pem();
        Ok(CertificateAuthority { cluster, certificate_pem, issuer: Issuer::new(params, key) })
    }

    /// Returns the cluster name.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the self-signed CA certificate.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Issues a node certificate. Its subject alternative names also cover loopback and the hosts in `addresses`, for
    /// client connections.
    pub fn issue(
        &self,
        node: NodeId,
        addresses: &[HostAndPort],
        validity: CertificateValidity,
    ) -> Result<IssuedCertificate, SecretsError> {
        let key = KeyPair::generate().map_err(issuing_error)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(&format!("node {node} of Image Cloud {}", self.cluster));

        params.subject_alt_names = self.subject_alt_names(node, addresses)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        params.not_before = to_datetime(validity.from_s)?;
        params.not_after = to_datetime(validity.until_s)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(issuing_error)?;
        Ok(IssuedCertificate { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    fn subject_alt_names(&self, node: NodeId, addresses: &[HostAndPort]) -> Result<Vec<SanType>, SecretsError> {
        let mut names = vec![dns_san(&node_name(node, &self.cluster))?, dns_san("localhost")?];
        names.push(SanType::IpAddress(Ipv4Addr::LOCALHOST.into()));
        names.push(SanType::IpAddress(Ipv6Addr::LOCALHOST.into()));
        for address in addresses.iter().filter(|address| !address.is_unspecified()) {
            let name = match address {
                HostAndPort::Ip(address) => SanType::IpAddress(address.ip()),
                HostAndPort::Name(name, _) => dns_san(name)?,
            };
            if !names.contains(&name) {
                names.push(name);
            }
        }
        Ok(names)
    }

    /// Loads the CA from a secrets directory.
    ///
    /// # Errors
    /// Fails if the certificate or key is missing, too permissive or corrupt.
    pub fn open(directory: &Path) -> Result<CertificateAuthority, SecretsError> {
        CertificateAuthority::load(&SecretDirectory::open(directory)?)
    }

    pub(super) fn load(directory: &SecretDirectory) -> Result<CertificateAuthority, SecretsError> {
        let certificate_path = directory.existing_path(CA_CERT_FILE)?;
        let invalid = |fault| SecretsError::Certificate { path: certificate_path.clone(), fault };
        let certificate_pem = files::read(&certificate_path)?;
        let certificate = node_certificate::parse_ca_pem(&certificate_pem).map_err(invalid)?;
        let cluster = cluster_name_from_ca(&certificate).ok_or_else(|| invalid(NodeCertificateError::NoAuthority))?;

        let key_path = directory.existing_path(CA_KEY_FILE)?;
        let Ok(key) = KeyPair::from_pem(&files::read(&key_path)?) else {
            return Err(SecretsError::Certificate { path: key_path, fault: NodeCertificateError::NotPem });
        };
        // Issuing uses only the issuer's name and key, so the validity period is irrelevant here.
        let params = ca_params(&cluster, CertificateValidity { from_s: 0, until_s: 0 })?;
        Ok(CertificateAuthority { cluster, certificate_pem, issuer: Issuer::new(params, key) })
    }

    pub(super) fn store(&self, directory: &SecretDirectory) -> Result<(), SecretsError> {
        directory.write(CA_KEY_FILE, &self.issuer.key().serialize_pem())?;
        directory.write(CA_CERT_FILE, &self.certificate_pem)
    }
}

impl IssuedCertificate {
    pub(super) fn store(&self, directory: &SecretDirectory, node: NodeId) -> Result<(), SecretsError> {
        directory.write(&node_certificate::key_file(node), &self.key_pem)?;
        directory.write(&node_certificate::certificate_file(node), &self.certificate_pem)
    }
}

/// Builds the CA's certificate parameters. The CA's name depends only on the cluster name, so `load` can
/// rebuild the issuer from that name and the key.
fn ca_params(cluster: &str, validity: CertificateValidity) -> Result<CertificateParams, SecretsError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(&format!("Image Cloud {cluster}"));
    params.subject_alt_names = vec![dns_san(&node_certificate::ca_name(cluster))?];
    let max_intermediate_cas = 0;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(max_intermediate_cas));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.not_before = to_datetime(validity.from_s)?;
    params.not_after = to_datetime(validity.until_s)?;
    Ok(params)
}

fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished_name = DistinguishedName::new();
    distinguished_name.push(DnType::CommonName, name);
    distinguished_name
}

fn dns_san(name: &str) -> Result<SanType, SecretsError> {
    Ok(SanType::DnsName(name.try_into().map_err(issuing_error)?))
}

fn to_datetime(unix_s: u64) -> Result<OffsetDateTime, SecretsError> {
    OffsetDateTime::from_unix_timestamp(unix_s as i64).map_err(|error| SecretsError::Issuing(error.to_string()))
}

fn issuing_error(error: rcgen::Error) -> SecretsError {
    SecretsError::Issuing(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::secrets::NodeTlsCredentials;

    #[test]
    fn certificate_is_valid_for_its_node_from_a_year_ago_until_five_years_from_now() {
        let now_s = 50 * SECS_PER_YEAR;
        let ca = CertificateAuthority::generate(CertificateValidity::for_ca(now_s)).unwrap();
        let issued = ca.issue(NodeId(2), &[], CertificateValidity::for_node(now_s)).unwrap();
        let load = |node, at_s| {
            NodeTlsCredentials::new(NodeId(node), ca.certificate_pem(), &issued.certificate_pem, &issued.key_pem, at_s)
        };
        assert_eq!(load(2, 49 * SECS_PER_YEAR).unwrap().expires_at_s(), 55 * SECS_PER_YEAR);
        assert_eq!(load(2, 49 * SECS_PER_YEAR - 1).unwrap_err(), NodeCertificateError::NotYetValid);
        let error = load(3, now_s).unwrap_err().to_string();
        assert!(error.contains("issued for node-2.") && error.contains("expected node-3."), "{error}");
    }
}
