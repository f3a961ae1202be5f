//! Client-side encryption of blobs stored in the cluster.
//!
//! A sealed image can be decrypted with the cluster key, which is stored next to each node's data, so a stolen disk
//! would expose every image on it. Blobs therefore have a second encryption layer whose key never reaches a node: the
//! owner's client derives it and seals it to each recipient.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use zeroize::ZeroizeOnDrop;

use super::keys::UserSecret;
use crate::protocol::blobs::FileHash;

/// The encryption key of one blob.
#[derive(Clone, PartialEq, Eq, ZeroizeOnDrop)]
pub struct SecondKey(pub [u8; 32]);

impl SecondKey {
    /// Encryption overhead, in bytes.
    pub const MORE_BYTES: u64 = 16;

    /// Derives the key from the owner's secret and the file's hash. Sharing the same file again thus yields the same
    /// blob, which counts toward the quota only once.
    pub fn of(owner: &UserSecret, file: &FileHash) -> SecondKey {
        let mut hasher = blake3::Hasher::new_derive_key("image-cloud 2026 second lock v1");
        hasher.update(&owner.to_bytes()).update(&file.0);
        SecondKey(*hasher.finalize().as_bytes())
    }

    /// Encrypts a file in place and appends the authentication tag.
    pub fn lock(&self, mut file: Vec<u8>) -> Vec<u8> {
        self.cipher()
            .seal_in_place_append_tag(nonce(), Aad::empty(), &mut file)
            .expect("a file fits into memory, and so under the cipher's limit");
        file
    }

    /// Decrypts a blob. Returns `None` if the key is wrong or the blob was modified.
    pub fn open(&self, mut locked: Vec<u8>) -> Option<Vec<u8>> {
        let length = self.cipher().open_in_place(nonce(), Aad::empty(), &mut locked).ok()?.len();
        locked.truncate(length);
        Some(locked)
    }

    /// Derives the key for mutable metadata that accompanies the immutable blob.
    pub fn beside(&self) -> SecondKey {
        SecondKey(blake3::derive_key("image-cloud 2026 beside the file v1", &self.0))
    }

    /// Encrypts one of multiple messages under this key, and prepends the nonce. The nonce is derived from the content,
    /// so distinct messages get distinct nonces.
    pub fn lock_one_of_several(&self, content: &[u8]) -> Vec<u8> {
        let of_nonce = blake3::derive_key("image-cloud 2026 nonce v1", &self.0);
        let hash = blake3::keyed_hash(&of_nonce, content);
        let nonce = &hash.as_bytes()[..NONCE_LEN];
        let mut locked = content.to_vec();
        let given = Nonce::try_assume_unique_for_key(nonce).expect("it has the length of a nonce");
        self.cipher()
            .seal_in_place_append_tag(given, Aad::empty(), &mut locked)
            .expect("what fits into memory is under the cipher's limit");
        [nonce, &locked].concat()
    }

    /// Decrypts the output of [`lock_one_of_several`](Self::lock_one_of_several).
    pub fn open_one_of_several(&self, locked: &[u8]) -> Option<Vec<u8>> {
        let (nonce, content) = locked.split_at_checked(NONCE_LEN)?;
        let mut content = content.to_vec();
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let length = self.cipher().open_in_place(nonce, Aad::empty(), &mut content).ok()?.len();
        content.truncate(length);
        Some(content)
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &self.0).expect("the key has 32 bytes"))
    }
}

/// A fixed nonce is safe for files, because each key encrypts only one file.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_of_this_owner_and_file_opens_it() {
        let (alice, bob) = (UserSecret::from_bytes(&[1; 64]), UserSecret::from_bytes(&[2; 64]));
        let (file, other) = (FileHash([3; 32]), FileHash([4; 32]));
        let locked = SecondKey::of(&alice, &file).lock(b"picture".to_vec());
        assert_eq!(locked, SecondKey::of(&alice, &file).lock(b"picture".to_vec()), "the same file again");
        assert_eq!(SecondKey::of(&alice, &file).open(locked.clone()).as_deref(), Some(&b"picture"[..]));
        assert_eq!(SecondKey::of(&alice, &other).open(locked.clone()), None);
        assert_eq!(SecondKey::of(&bob, &file).open(locked.clone()), None);
        let mut altered = locked;
        altered[2] ^= 1;
        assert_eq!(SecondKey::of(&alice, &file).open(altered), None);
    }

    #[test]
    fn several_contents_have_a_nonce_each() {
        let key = SecondKey([5; 32]);
        let [one, other] = [&b"one"[..], b"two"].map(|content| key.lock_one_of_several(content));
        assert_ne!(one[..NONCE_LEN], other[..NONCE_LEN]);
        assert_eq!(key.open_one_of_several(&one).as_deref(), Some(&b"one"[..]));
        assert_eq!(key.beside().open_one_of_several(&one), None);
        assert_eq!(key.open_one_of_several(&one[..8]), None);
    }
}
