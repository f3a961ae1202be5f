//! Seals data so that one reader alone can open it: HPKE in base mode (RFC 9180) with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and
//! AES-256-GCM. The result is the encapsulated key (32 bytes), followed by the ciphertext with its tag (16 bytes).
//!
//! The implementation is that of rustls on aws-lc, which the programs contain anyway. Its X25519 takes a third of the time that the crate
//! `hpke` needs, and it saves some twenty crates.

use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256 as SUITE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke, HpkePrivateKey, HpkePublicKey};
use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

use super::keys::UserSecret;
use crate::id::{ClusterId, ImageId, RequestId, UserId};
use crate::protocol::user::PublicKey;

/// Bytes of an encapsulated key.
const ENCAPSULATED_BYTES: usize = 32;

/// What sealed data is for. It can be opened only for the same purpose and the same ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SealedFor {
    /// The key of an image, sealed to the user who has spent a view.
    Release {
        cluster: ClusterId,
        image: ImageId,
        user: UserId,
        /// The request that spent the view.
        id: RequestId,
    },
    /// The key of an image that a client has sealed itself. The client drew the key and seals it to the cluster.
    LocalSeal {
        cluster: ClusterId,
        /// The owner.
        user: UserId,
        id: RequestId,
    },
    /// A lease, as it is stored on its user's disk.
    Lease {
        cluster: ClusterId,
        image: ImageId,
        /// The user who took the lease. Only this user can open it.
        user: UserId,
    },
    /// The name of a picture in a letter.
    Letter {
        cluster: ClusterId,
        image: ImageId,
        /// The reader of the letter.
        user: UserId,
    },
    /// The key of the second lock of a picture that the cluster keeps.
    SecondKey {
        cluster: ClusterId,
        image: ImageId,
        /// The reader to whom the picture is offered.
        user: UserId,
    },
    /// What the owner of a link notes about it, for all computers of the owner.
    LinkNote { cluster: ClusterId, user: UserId },
}

impl SealedFor {
    fn info(&self) -> &'static [u8] {
        match self {
            SealedFor::Release { .. } => b"image-cloud release v1",
            SealedFor::LocalSeal { .. } => b"image-cloud local seal v1",
            SealedFor::Lease { .. } => b"image-cloud lease v1",
            SealedFor::Letter { .. } => b"image-cloud letter v1",
            SealedFor::SecondKey { .. } => b"image-cloud second key v1",
            SealedFor::LinkNote { .. } => b"image-cloud link note v1",
        }
    }

    fn associated(&self) -> Vec<u8> {
        match self {
            SealedFor::Release { cluster, image, user, id } => [&cluster.0[..], &image.0, &user.0, &id.0].concat(),
            SealedFor::LinkNote { cluster, user } => [&cluster.0[..], &user.0].concat(),
            SealedFor::LocalSeal { cluster, user, id } => [&cluster.0[..], &user.0, &id.0].concat(),
            SealedFor::Lease { cluster, image, user }
            | SealedFor::Letter { cluster, image, user }
            | SealedFor::SecondKey { cluster, image, user } => [&cluster.0[..], &image.0, &user.0].concat(),
        }
    }
}

/// What a user gets for a view: the key that opens the image, and the type and name of the original.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Released {
    pub data_key: [u8; 32],
    /// Media type of the original.
    pub media_type: String,
    /// File name of the original.
    pub name: String,
}

impl PublicKey {
    /// Whether data can be sealed to this key. A weak key is refused, because anybody could compute the secret that it shares with the
    /// sender.
    pub fn takes_seals(&self) -> bool {
        SUITE.setup_sealer(&[], &HpkePublicKey(self.0.to_vec())).is_ok()
    }
}

/// Seals `plain` to the owner of the key `to`. Returns `None` if that key is weak ([`PublicKey::takes_seals`]).
pub fn seal(plain: &[u8], to: &PublicKey, purpose: &SealedFor) -> Option<Vec<u8>> {
    let to = HpkePublicKey(to.0.to_vec());
    let (encapsulated, sealed) = SUITE.seal(purpose.info(), &purpose.associated(), plain, &to).ok()?;
    Some([encapsulated.0, sealed].concat())
}

/// Opens what was sealed to this user. Returns `None` if it was sealed to another reader or for another purpose, or was altered.
pub fn open(sealed: &[u8], secret: &UserSecret, purpose: &SealedFor) -> Option<Vec<u8>> {
    open_with(sealed, secret.opening_key(), purpose)
}

fn open_with(sealed: &[u8], secret: &[u8; 32], purpose: &SealedFor) -> Option<Vec<u8>> {
    let (encapsulated, sealed) = sealed.split_at_checked(ENCAPSULATED_BYTES)?;
    let encapsulated = EncapsulatedSecret(encapsulated.to_vec());
    let secret = HpkePrivateKey::from(secret.to_vec());
    SUITE.open(&encapsulated, purpose.info(), &purpose.associated(), sealed, &secret).ok()
}

/// The keys with which the cluster opens what is sealed to it. They are derived from the cluster key, so every node has them.
pub struct ClusterReader {
    secret: [u8; 32],
    public: PublicKey,
}

impl Drop for ClusterReader {
    fn drop(&mut self) {
        self.secret.zeroize();
    }
}

impl ClusterReader {
    pub fn new(cluster_key: &[u8; 32]) -> ClusterReader {
        let secret = blake3::derive_key("image-cloud 2026 cluster reader v1", cluster_key);
        ClusterReader { secret, public: PublicKey::of_agreement(&secret) }
    }

    /// The key to which anybody may seal data for the cluster.
    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// Opens what was sealed to the cluster. Returns `None` if it was sealed to another reader or for another purpose, or was altered.
    pub fn open(&self, sealed: &[u8], purpose: &SealedFor) -> Option<Vec<u8>> {
        open_with(sealed, &self.secret, purpose)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELEASE: SealedFor = SealedFor::Release {
        cluster: ClusterId([1; 32]),
        image: ImageId([2; 32]),
        user: UserId([3; 32]),
        id: RequestId([4; 16]),
    };

    #[test]
    fn only_the_reader_can_open_it_and_only_for_its_purpose() {
        let (alice, bob) = (UserSecret::from_bytes(&[1; 64]), UserSecret::from_bytes(&[2; 64]));
        let sealed = seal(b"key", &alice.public().agreement, &RELEASE).unwrap();
        assert_eq!(open(&sealed, &alice, &RELEASE).as_deref(), Some(&b"key"[..]));
        assert_eq!(open(&sealed, &bob, &RELEASE), None);
        let SealedFor::Release { cluster, image, user, id } = RELEASE else { unreachable!() };
        for other in [
            SealedFor::Release { cluster: ClusterId([5; 32]), image, user, id },
            SealedFor::Release { cluster, image: ImageId([5; 32]), user, id },
            SealedFor::Release { cluster, image, user: UserId([5; 32]), id },
            SealedFor::Release { cluster, image, user, id: RequestId([5; 16]) },
            SealedFor::Lease { cluster, image, user },
            SealedFor::LocalSeal { cluster, user, id },
        ] {
            assert_eq!(open(&sealed, &alice, &other), None, "{other:?}");
        }
        for byte in 0..sealed.len() {
            let mut altered = sealed.clone();
            altered[byte] ^= 1;
            assert_eq!(open(&altered, &alice, &RELEASE), None, "byte {byte}");
        }
        for length in 0..sealed.len() {
            assert_eq!(open(&sealed[..length], &alice, &RELEASE), None, "{length} bytes");
        }
    }

    /// This was sealed with another implementation of RFC 9180, the crate hpke 0.15. Both use the same suite, byte for byte.
    #[test]
    fn data_sealed_by_another_implementation_can_be_opened() {
        let sealed =
            "b13c9414c881fefd7341f59aa86d2282696bafa87b85e6b40fde70562e635d0b80c2b821050db6712818f9e4f07174904f3c08";
        let sealed = data_encoding::HEXLOWER.decode(sealed.as_bytes()).unwrap();
        assert_eq!(open(&sealed, &UserSecret::from_bytes(&[1; 64]), &RELEASE).as_deref(), Some(&b"key"[..]));
    }

    #[test]
    fn every_node_derives_the_same_cluster_keys() {
        let (one, two) = (ClusterReader::new(&[7; 32]), ClusterReader::new(&[7; 32]));
        assert_eq!(one.public(), two.public());
        let sealed = seal(b"key", &one.public(), &RELEASE).unwrap();
        assert_eq!(two.open(&sealed, &RELEASE).as_deref(), Some(&b"key"[..]));
        assert_eq!(ClusterReader::new(&[8; 32]).open(&sealed, &RELEASE), None);
    }

    #[test]
    fn nothing_is_sealed_to_a_weak_key() {
        assert_eq!(seal(b"key", &PublicKey([0; 32]), &RELEASE), None);
        assert!(!PublicKey([0; 32]).takes_seals());
        assert!(UserSecret::from_bytes(&[1; 64]).public().agreement.takes_seals());
    }
}
