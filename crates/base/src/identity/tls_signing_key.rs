//! Adapts a user's signing key for TLS authentication. The user presents a raw public key (RFC 7250) rather than a
//! certificate, because the cluster's replicated state already maps keys to users.

use std::sync::Arc;

use image_cloud_protocol::user::PublicKey;
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{CertifiedKey, Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};

use super::user_keys::UserPrivateKeys;

#[derive(Debug)]
struct UserTlsSigningKey(UserPrivateKeys);

impl SigningKey for UserTlsSigningKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        if !offered.contains(&SignatureScheme::ED25519) {
            return None;
        }
        Some(Box::new(UserTlsSigningKey(self.0.clone())))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ED25519
    }
}

impl Signer for UserTlsSigningKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(self.0.sign(message).to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ED25519
    }
}

impl UserPrivateKeys {
    /// Returns the TLS identity for this user: the raw public key and its signer.
    pub fn to_certified_key(&self) -> Arc<CertifiedKey> {
        // rustls takes a raw public key in place of the only certificate of a chain.
        let raw_public_key = CertificateDer::from(to_spki(&self.public().signing).to_vec());
        Arc::new(CertifiedKey::new(vec![raw_public_key], Arc::new(UserTlsSigningKey(self.clone()))))
    }
}

/// Encodes a signing key as a DER `SubjectPublicKeyInfo`, as sent in TLS.
pub fn to_spki(key: &PublicKey) -> SubjectPublicKeyInfoDer<'static> {
    public_key_to_spki(&alg_id::ED25519, key.0)
}
