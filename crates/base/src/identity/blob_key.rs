//! Client-side encryption of blobs stored in the cluster.
//!
//! A blob is a stored copy of a sealed (encrypted) image. The cluster key decrypts such an image, and is stored next to
//! each node's data, so a stolen disk would expose every image on it. Blobs therefore have a second encryption layer
//! whose key never reaches a node: the owner's client derives the key and encrypts it to each recipient.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use image_cloud_protocol::blobs::FileHash;
use zeroize::ZeroizeOnDrop;

use super::user_keys::UserPrivateKeys;

/// The encryption key of one blob.
#[derive(Clone, PartialEq, Eq, ZeroizeOnDrop)]
pub struct BlobKey(pub [u8; 32]);

impl BlobKey {
    /// Encryption overhead, in bytes.
    pub const TAG_BYTES: u64 = 16;

    /// Derives the key from the owner's secret and the file's hash. Sharing the same file again thus yields the same
    /// blob, which counts toward the quota only once.
    pub fn derive(owner: &UserPrivateKeys, file: &FileHash) -> BlobKey {
        let mut hasher = blake3::Hasher::new_derive_key("image-cloud 2026 second lock v1");
        hasher.update(&owner.to_bytes()).update(&file.0);
        BlobKey(*hasher.finalize().as_bytes())
    }

    /// Encrypts a file in place and appends the authentication tag.
    pub fn seal(&self, mut data: Vec<u8>) -> Vec<u8> {
        self.cipher()
            .seal_in_place_append_tag(zero_nonce(), Aad::empty(), &mut data)
            .expect("in-memory file is below the cipher's size limit");
        data
    }

    /// Decrypts a blob. Returns `None` if the key is wrong or the blob was modified.
    pub fn open(&self, ciphertext: Vec<u8>) -> Option<Vec<u8>> {
        self.decrypt(zero_nonce(), ciphertext)
    }

    /// Derives the key for mutable metadata that accompanies the immutable blob.
    pub fn metadata_key(&self) -> BlobKey {
        BlobKey(blake3::derive_key("image-cloud 2026 beside the file v1", &self.0))
    }

    /// Encrypts one of multiple messages under this key, and prepends the nonce. The nonce is derived from the content,
    /// so distinct messages get distinct nonces.
    pub fn seal_with_nonce(&self, content: &[u8]) -> Vec<u8> {
        let nonce_key = blake3::derive_key("image-cloud 2026 nonce v1", &self.0);
        let hash = blake3::keyed_hash(&nonce_key, content);
        let nonce_bytes = &hash.as_bytes()[..NONCE_LEN];
        let mut ciphertext = content.to_vec();
        let nonce = Nonce::try_assume_unique_for_key(nonce_bytes).expect("nonce has the correct length");
        self.cipher()
            .seal_in_place_append_tag(nonce, Aad::empty(), &mut ciphertext)
            .expect("in-memory content is below the cipher's size limit");
        [nonce_bytes, &ciphertext].concat()
    }

    /// Decrypts the output of [`seal_with_nonce`](Self::seal_with_nonce).
    pub fn open_with_nonce(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce_bytes, ciphertext) = sealed.split_at_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce_bytes).ok()?;
        self.decrypt(nonce, ciphertext.to_vec())
    }

    /// Decrypts `buffer` in place and removes the authentication tag.
    fn decrypt(&self, nonce: Nonce, mut buffer: Vec<u8>) -> Option<Vec<u8>> {
        let plaintext_len = self.cipher().open_in_place(nonce, Aad::empty(), &mut buffer).ok()?.len();
        buffer.truncate(plaintext_len);
        Some(buffer)
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &self.0).expect("key is 32 bytes"))
    }
}

/// A fixed nonce is safe for files, because a key is derived from its file's hash and so encrypts no other file.
fn zero_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_bound_to_owner_and_file() {
        let (alice, bob) = (UserPrivateKeys::from_bytes(&[1; 64]), UserPrivateKeys::from_bytes(&[2; 64]));
        let (file, other_file) = (FileHash([3; 32]), FileHash([4; 32]));
        let ciphertext = BlobKey::derive(&alice, &file).seal(b"picture".to_vec());
        assert_eq!(
            ciphertext,
            BlobKey::derive(&alice, &file).seal(b"picture".to_vec()),
            "encryption should be deterministic"
        );
        assert_eq!(BlobKey::derive(&alice, &file).open(ciphertext.clone()).as_deref(), Some(&b"picture"[..]));
        assert_eq!(BlobKey::derive(&alice, &other_file).open(ciphertext.clone()), None);
        assert_eq!(BlobKey::derive(&bob, &file).open(ciphertext.clone()), None);
        let mut tampered = ciphertext;
        tampered[2] ^= 1;
        assert_eq!(BlobKey::derive(&alice, &file).open(tampered), None);
    }

    #[test]
    fn distinct_messages_get_distinct_nonces() {
        let key = BlobKey([5; 32]);
        let [first, second] = [&b"one"[..], b"two"].map(|content| key.seal_with_nonce(content));
        assert_ne!(first[..NONCE_LEN], second[..NONCE_LEN]);
        assert_eq!(key.open_with_nonce(&first).as_deref(), Some(&b"one"[..]));
        assert_eq!(key.metadata_key().open_with_nonce(&first), None);
        assert_eq!(key.open_with_nonce(&first[..8]), None);
    }
}
