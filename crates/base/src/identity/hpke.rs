//! Public-key encryption to a single recipient: HPKE base mode (RFC 9180) with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256
//! and AES-256-GCM.
//!
//! As in the RFC, to *seal* is to encrypt and to *open* is to decrypt. Sealing outputs the encapsulated key (32 bytes),
//! followed by the ciphertext and its tag (16 bytes).
//!
//! Uses rustls's aws-lc implementation, which the binaries already link. Its X25519 is three times as fast as the
//! `hpke` crate's, and it avoids about twenty dependencies.

use image_cloud_protocol::id::{ClusterId, ImageId, RequestId, UserId};
use image_cloud_protocol::user::PublicKey;
use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256 as SUITE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke, HpkePrivateKey, HpkePublicKey};
use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

use super::user_keys::{UserPrivateKeys, agreement_public_key};

/// Length of an encapsulated key, in bytes.
const ENCAPSULATED_BYTES: usize = 32;

/// What a ciphertext contains, and the IDs that it is bound to. Opening requires the same variant and the same IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HpkeBinding {
    /// An image's data key, which decrypts the image. A node *releases* it to a user who spends one of their views.
    Release {
        cluster: ClusterId,
        image: ImageId,
        user: UserId,
        /// The request that spent the view.
        id: RequestId,
    },
    /// The data key of an image that a client encrypted itself. The recipient is the cluster.
    LocalSeal {
        cluster: ClusterId,
        /// The image's owner.
        user: UserId,
        id: RequestId,
    },
    /// A lease (views reserved for offline use) stored on the user's disk.
    Lease {
        cluster: ClusterId,
        image: ImageId,
        /// The lease holder, who is the only user able to open it.
        user: UserId,
    },
    /// The image name in an inbox item: one user's request or offer to another.
    Inbox {
        cluster: ClusterId,
        image: ImageId,
        /// The inbox item's recipient.
        user: UserId,
    },
    /// The blob key: the key for the second layer of encryption on an image that is stored in the cluster.
    SecondKey {
        cluster: ClusterId,
        image: ImageId,
        /// The offer's recipient.
        user: UserId,
    },
    /// The owner's private note about a share link, readable on all of the owner's devices.
    LinkNote { cluster: ClusterId, user: UserId },
    /// A part of the owner's record of shares, also readable on all of the owner's devices.
    OwnerRecord { cluster: ClusterId, user: UserId },
}

impl HpkeBinding {
    /// Returns HPKE's `info` parameter, which gives each purpose its own keys.
    fn info(&self) -> &'static [u8] {
        match self {
            HpkeBinding::Release { .. } => b"image-cloud release v1",
            HpkeBinding::LocalSeal { .. } => b"image-cloud local seal v1",
            HpkeBinding::Lease { .. } => b"image-cloud lease v1",
            HpkeBinding::Inbox { .. } => b"image-cloud letter v1",
            HpkeBinding::SecondKey { .. } => b"image-cloud second key v1",
            HpkeBinding::LinkNote { .. } => b"image-cloud link note v1",
            HpkeBinding::OwnerRecord { .. } => b"image-cloud owner record v1",
        }
    }

    fn associated_data(&self) -> Vec<u8> {
        match self {
            HpkeBinding::Release { cluster, image, user, id } => [&cluster.0[..], &image.0, &user.0, &id.0].concat(),
            HpkeBinding::LinkNote { cluster, user } | HpkeBinding::OwnerRecord { cluster, user } => {
                [&cluster.0[..], &user.0].concat()
            }
            HpkeBinding::LocalSeal { cluster, user, id } => [&cluster.0[..], &user.0, &id.0].concat(),
            HpkeBinding::Lease { cluster, image, user }
            | HpkeBinding::Inbox { cluster, image, user }
            | HpkeBinding::SecondKey { cluster, image, user } => [&cluster.0[..], &image.0, &user.0].concat(),
        }
    }
}

/// The data released for a view: the image's data key, and the original's media type and name.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewKey {
    pub data_key: [u8; 32],
    /// Media type of the original.
    pub media_type: String,
    /// File name of the original.
    pub name: String,
}

/// Returns whether data can be sealed to `key`. Weak keys are rejected, because anyone could compute the shared secret.
pub fn is_valid_recipient(key: &PublicKey) -> bool {
    let empty_info = [];
    SUITE.setup_sealer(&empty_info, &HpkePublicKey(key.0.to_vec())).is_ok()
}

/// Seals `plaintext` to the public key `recipient`. Returns `None` if the key is weak (see
/// [`is_valid_recipient`]).
pub fn seal(plaintext: &[u8], recipient: &PublicKey, binding: &HpkeBinding) -> Option<Vec<u8>> {
    let recipient = HpkePublicKey(recipient.0.to_vec());
    let (encapsulated, ciphertext) =
        SUITE.seal(binding.info(), &binding.associated_data(), plaintext, &recipient).ok()?;
    Some([encapsulated.0, ciphertext].concat())
}

/// Opens a ciphertext sealed to this user. Returns `None` if the recipient or binding differs, or if the ciphertext was
/// modified.
pub fn open(sealed: &[u8], user_keys: &UserPrivateKeys, binding: &HpkeBinding) -> Option<Vec<u8>> {
    open_with(sealed, user_keys.agreement_key(), binding)
}

fn open_with(sealed: &[u8], secret: &[u8; 32], binding: &HpkeBinding) -> Option<Vec<u8>> {
    let (encapsulated, ciphertext) = sealed.split_at_checked(ENCAPSULATED_BYTES)?;
    let encapsulated = EncapsulatedSecret(encapsulated.to_vec());
    let secret = HpkePrivateKey::from(secret.to_vec());
    SUITE.open(&encapsulated, binding.info(), &binding.associated_data(), ciphertext, &secret).ok()
}

/// The cluster's HPKE key pair. Every node derives it from the cluster key.
pub struct ClusterKeyPair {
    secret: [u8; 32],
    public: PublicKey,
}

impl Drop for ClusterKeyPair {
    fn drop(&mut self) {
        self.secret.zeroize();
    }
}

impl ClusterKeyPair {
    pub fn new(cluster_key: &[u8; 32]) -> ClusterKeyPair {
        let secret = blake3::derive_key("image-cloud 2026 cluster reader v1", cluster_key);
        ClusterKeyPair { secret, public: agreement_public_key(&secret) }
    }

    /// Returns the public key for sealing data to the cluster.
    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// Opens a ciphertext sealed to the cluster. Returns `None` if the recipient or binding differs, or if the
    /// ciphertext was modified.
    pub fn open(&self, sealed: &[u8], binding: &HpkeBinding) -> Option<Vec<u8>> {
        open_with(sealed, &self.secret, binding)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELEASE_BINDING: HpkeBinding = HpkeBinding::Release {
        cluster: ClusterId([1; 32]),
        image: ImageId([2; 32]),
        user: UserId([3; 32]),
        id: RequestId([4; 16]),
    };

    #[test]
    fn open_requires_matching_key_and_context() {
        let (alice, bob) = (UserPrivateKeys::from_bytes(&[1; 64]), UserPrivateKeys::from_bytes(&[2; 64]));
        let sealed = seal(b"key", &alice.public().agreement, &RELEASE_BINDING).unwrap();
        assert_eq!(open(&sealed, &alice, &RELEASE_BINDING).as_deref(), Some(&b"key"[..]));
        assert_eq!(open(&sealed, &bob, &RELEASE_BINDING), None);
        let HpkeBinding::Release { cluster, image, user, id } = RELEASE_BINDING else { unreachable!() };
        for other_binding in [
            HpkeBinding::Release { cluster: ClusterId([5; 32]), image, user, id },
            HpkeBinding::Release { cluster, image: ImageId([5; 32]), user, id },
            HpkeBinding::Release { cluster, image, user: UserId([5; 32]), id },
            HpkeBinding::Release { cluster, image, user, id: RequestId([5; 16]) },
            HpkeBinding::Lease { cluster, image, user },
            HpkeBinding::LocalSeal { cluster, user, id },
        ] {
            assert_eq!(open(&sealed, &alice, &other_binding), None, "{other_binding:?}");
        }
        for byte in 0..sealed.len() {
            let mut tampered = sealed.clone();
            tampered[byte] ^= 1;
            assert_eq!(open(&tampered, &alice, &RELEASE_BINDING), None, "byte {byte}");
        }
        for length in 0..sealed.len() {
            assert_eq!(open(&sealed[..length], &alice, &RELEASE_BINDING), None, "{length} bytes");
        }
    }

    /// The test vector was generated with the `hpke` crate (0.15), an independent RFC 9180 implementation, using the
    /// same cipher suite.
    #[test]
    fn opens_ciphertext_from_another_implementation() {
        let sealed =
            "b13c9414c881fefd7341f59aa86d2282696bafa87b85e6b40fde70562e635d0b80c2b821050db6712818f9e4f07174904f3c08";
        let sealed = data_encoding::HEXLOWER.decode(sealed.as_bytes()).unwrap();
        assert_eq!(
            open(&sealed, &UserPrivateKeys::from_bytes(&[1; 64]), &RELEASE_BINDING).as_deref(),
            Some(&b"key"[..])
        );
    }

    #[test]
    fn cluster_key_pair_is_deterministic() {
        let (first, second) = (ClusterKeyPair::new(&[7; 32]), ClusterKeyPair::new(&[7; 32]));
        assert_eq!(first.public(), second.public());
        let sealed = seal(b"key", &first.public(), &RELEASE_BINDING).unwrap();
        assert_eq!(second.open(&sealed, &RELEASE_BINDING).as_deref(), Some(&b"key"[..]));
        assert_eq!(ClusterKeyPair::new(&[8; 32]).open(&sealed, &RELEASE_BINDING), None);
    }

    #[test]
    fn weak_recipient_key_is_rejected() {
        assert_eq!(seal(b"key", &PublicKey([0; 32]), &RELEASE_BINDING), None);
        assert!(!is_valid_recipient(&PublicKey([0; 32])));
        assert!(is_valid_recipient(&UserPrivateKeys::from_bytes(&[1; 64]).public().agreement));
    }
}
