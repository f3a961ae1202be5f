//! A user's two private keys: Ed25519 (RFC 8032) for signing and X25519 (RFC 7748) for key agreement. Using one key for
//! both has no security proof and no library support.

use std::fmt;

use aws_lc_rs::agreement::{PrivateKey, X25519};
use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use image_cloud_protocol::user::{PublicKey, UserPublicKeys};
use zeroize::{Zeroize, ZeroizeOnDrop};

/// Length of a [`Signature`], in bytes.
pub(crate) const SIGNATURE_BYTES: usize = 64;

/// An Ed25519 signature.
pub type Signature = [u8; SIGNATURE_BYTES];

/// A user's private keys. Redacted in `Debug` output and zeroized on drop.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct UserPrivateKeys {
    signing: [u8; 32],
    agreement: [u8; 32],
}

impl fmt::Debug for UserPrivateKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("UserSecret(…)")
    }
}

impl UserPrivateKeys {
    /// Length of the serialized keys, in bytes.
    pub const BYTES: usize = 64;

    /// Creates the keys from random bytes: 32 for the signing key, followed by 32 for the agreement key.
    pub fn from_bytes(bytes: &[u8; Self::BYTES]) -> UserPrivateKeys {
        let mut signing = [0; 32];
        let mut agreement = [0; 32];
        signing.copy_from_slice(&bytes[..32]);
        agreement.copy_from_slice(&bytes[32..]);
        UserPrivateKeys { signing, agreement }
    }

    /// Serializes the keys. Store the result where only its owner can read it.
    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..32].copy_from_slice(&self.signing);
        bytes[32..].copy_from_slice(&self.agreement);
        bytes
    }

    /// Returns the corresponding public keys.
    pub fn public(&self) -> UserPublicKeys {
        let mut signing = [0; 32];
        signing.copy_from_slice(self.signing_key_pair().public_key().as_ref());
        UserPublicKeys { signing: PublicKey(signing), agreement: agreement_public_key(&self.agreement) }
    }

    pub fn sign(&self, message: &[u8]) -> Signature {
        let signature = self.signing_key_pair().sign(message);
        signature.as_ref().try_into().expect("Ed25519 signature is 64 bytes")
    }

    fn signing_key_pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.signing).expect("any 32 bytes are a valid seed")
    }

    pub(super) fn agreement_key(&self) -> &[u8; 32] {
        &self.agreement
    }
}

/// Derives the public key from an X25519 private key.
pub(super) fn agreement_public_key(secret: &[u8; 32]) -> PublicKey {
    let secret = PrivateKey::from_private_key(&X25519, secret).expect("any 32 bytes are a valid X25519 key");
    let public = secret.compute_public_key().expect("X25519 public key derivation cannot fail");
    PublicKey(public.as_ref().try_into().expect("X25519 public key is 32 bytes"))
}

/// Returns whether `signature` is a valid signature of `message` under `key`.
pub fn verify(key: &PublicKey, message: &[u8], signature: &Signature) -> bool {
    UnparsedPublicKey::new(&ED25519, &key.0).verify(message, signature).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_is_bound_to_message_and_key() {
        let (alice, bob) = (UserPrivateKeys::from_bytes(&[1; 64]), UserPrivateKeys::from_bytes(&[2; 64]));
        let signature = alice.sign(b"message");
        assert!(verify(&alice.public().signing, b"message", &signature));
        assert!(!verify(&alice.public().signing, b"massage", &signature));
        assert!(!verify(&bob.public().signing, b"message", &signature));
        for byte in 0..SIGNATURE_BYTES {
            let mut tampered = signature;
            tampered[byte] ^= 1;
            assert!(!verify(&alice.public().signing, b"message", &tampered), "byte {byte}");
        }
        assert!(!verify(&PublicKey([0; 32]), b"message", &[0; 64]), "weak key should not verify any signature");
    }

    #[test]
    fn secret_is_redacted_and_round_trips() {
        let secret = UserPrivateKeys::from_bytes(&[7; 64]);
        assert_eq!(format!("{secret:?}"), "UserSecret(…)");
        assert_eq!(UserPrivateKeys::from_bytes(&secret.to_bytes()), secret);
        assert_ne!(secret.public().signing.0, secret.public().agreement.0);
    }
}
