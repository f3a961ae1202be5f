//! The cluster's private certificate authority (CA). This is the only module that uses `rcgen`.
//!
//! Nodes are identified by the names in their certificates rather than by pinned fingerprints, so adding a node or
//! renewing its certificate does not affect the others. The name omits the incarnation, because the ledger determines
//! which incarnation is a member.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use time::OffsetDateTime;

use super::credentials::{self, DAY_S, cluster_of_authority, node_name};
use super::files::{self, SecretDirectory};
use super::{AUTHORITY_FILE, AUTHORITY_KEY_FILE, CertificateFault, SecretsError};
use crate::id::NodeId;
use crate::protocol::address::Address;

/// Lifetime of a node certificate, in years.
pub const NODE_YEARS: u64 = 5;
const AUTHORITY_YEARS: u64 = 10;

const YEAR_S: u64 = 365 * DAY_S;

/// A certificate's validity period, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// Start of the period (inclusive).
    pub from_s: u64,
    /// End of the period (inclusive).
    pub until_s: u64,
}

impl Validity {
    /// Returns the validity period of a node certificate issued at `now_s`, backdated by one day to tolerate clock
    /// skew.
    pub fn of_node(now_s: u64) -> Validity {
        Validity { from_s: now_s.saturating_sub(DAY_S), until_s: now_s + NODE_YEARS * YEAR_S }
    }

    /// Returns the validity period of a CA certificate issued at `now_s`.
    pub fn of_authority(now_s: u64) -> Validity {
        Validity { from_s: now_s.saturating_sub(DAY_S), until_s: now_s + AUTHORITY_YEARS * YEAR_S }
    }
}

/// Issues node certificates for one cluster.
pub struct Authority {
    cluster: String,
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A newly issued certificate and its private key, both PEM-encoded.
pub struct Issued {
    pub certificate_pem: String,
    pub key_pem: String,
}

impl Authority {
    /// Generates a CA for a new cluster with a random name.
    ///
    /// # Errors
    /// Fails if the system RNG is unavailable or certificate generation fails.
    pub fn fresh(valid: Validity) -> Result<Authority, SecretsError> {
        let cluster = files::hex(&files::random::<6>()?);
        let key = KeyPair::generate().map_err(issuing_error)?;
        let params = authority_params(&cluster, valid)?;
        let certificate_pem = params.self_signed(&key).map_err(issuing_error)?.pem();
        Ok(Authority { cluster, certificate_pem, issuer: Issuer::new(params, key) })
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
    pub fn issue(&self, node: NodeId, addresses: &[Address], valid: Validity) -> Result<Issued, SecretsError> {
        let key = KeyPair::generate().map_err(issuing_error)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(&format!("node {node} of Image Cloud {}", self.cluster));
        let mut names = vec![dns(&node_name(node, &self.cluster))?, dns("localhost")?];
        names.extend([Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()].map(SanType::IpAddress));
        for address in addresses.iter().filter(|address| !address.is_unspecified()) {
            let name = match address {
                Address::Ip(address) => SanType::IpAddress(address.ip()),
                Address::Name(name, _) => dns(name)?,
            };
            if !names.contains(&name) {
                names.push(name);
            }
        }
        params.subject_alt_names = names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        (params.not_before, params.not_after) = (date(valid.from_s)?, date(valid.until_s)?);
        let certificate = params.signed_by(&key, &self.issuer).map_err(issuing_error)?;
        Ok(Issued { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    /// Loads the CA from a secrets directory.
    ///
    /// # Errors
    /// Fails if the certificate or key is missing, too permissive or corrupt.
    pub fn open(directory: &Path) -> Result<Authority, SecretsError> {
        Authority::load(&SecretDirectory::open(directory)?)
    }

    pub(super) fn load(directory: &SecretDirectory) -> Result<Authority, SecretsError> {
        let path = directory.existing(AUTHORITY_FILE)?;
        let fault = |fault| SecretsError::Certificate { path: path.clone(), fault };
        let certificate_pem = files::read(&path)?;
        let cluster = cluster_of_authority(&credentials::authority_of_pem(&certificate_pem).map_err(fault)?);
        let cluster = cluster.ok_or_else(|| fault(CertificateFault::NoAuthority))?;

        let path = directory.existing(AUTHORITY_KEY_FILE)?;
        let key = KeyPair::from_pem(&files::read(&path)?);
        let key = key.map_err(|_| SecretsError::Certificate { path, fault: CertificateFault::NotPem })?;
        // Issuing uses only the issuer's name and key, so the validity period is irrelevant here.
        let params = authority_params(&cluster, Validity { from_s: 0, until_s: 0 })?;
        Ok(Authority { cluster, certificate_pem, issuer: Issuer::new(params, key) })
    }

    pub(super) fn store(&self, directory: &SecretDirectory) -> Result<(), SecretsError> {
        directory.write(AUTHORITY_KEY_FILE, &self.issuer.key().serialize_pem())?;
        directory.write(AUTHORITY_FILE, &self.certificate_pem)
    }
}

impl Issued {
    pub(super) fn store(&self, directory: &SecretDirectory, node: NodeId) -> Result<(), SecretsError> {
        directory.write(&credentials::key_file(node), &self.key_pem)?;
        directory.write(&credentials::certificate_file(node), &self.certificate_pem)
    }
}

/// Builds the CA's certificate parameters. The CA name is derived from the cluster name, so issuing does not require
/// parsing the CA certificate.
fn authority_params(cluster: &str, valid: Validity) -> Result<CertificateParams, SecretsError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(&format!("Image Cloud {cluster}"));
    params.subject_alt_names = vec![dns(&credentials::authority_name(cluster))?];
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    (params.not_before, params.not_after) = (date(valid.from_s)?, date(valid.until_s)?);
    Ok(params)
}

fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

fn dns(name: &str) -> Result<SanType, SecretsError> {
    Ok(SanType::DnsName(name.try_into().map_err(issuing_error)?))
}

fn date(unix_s: u64) -> Result<OffsetDateTime, SecretsError> {
    OffsetDateTime::from_unix_timestamp(unix_s as i64).map_err(|error| SecretsError::Issuing(error.to_string()))
}

fn issuing_error(error: rcgen::Error) -> SecretsError {
    SecretsError::Issuing(error.to_string())
}
