//! The header of a sealed (encrypted) image: a public part, and a *wrap* that only the cluster can decrypt. The wrap
//! holds the access terms and the *data key*, which encrypts the *payload*, the original file. A *right*
//! allows one user a number of views.
//!
//! ```text
//! public part (93 bytes, big-endian): offset, field, size
//!   0  magic "IMGCLOUD"        8
//!   8  version                 1
//!   9  cluster ID             32
//!  41  key ID                  8
//!  49  image nonce            32
//!  81  payload length          8
//!  89  header length           4
//! wrap: AES-256-GCM ciphertext of the following, and its tag (16 bytes)
//!      data key               32
//!      flags                   1
//!      owner                  32   only with its flag
//!      expiry                  8   only with its flag
//!      number of rights        1
//!      user and views     32 + 8   for each right
//!      media type          1 + n   length and text
//!      name                1 + n   length and text
//! ```
//! The wrap's key and nonce are HKDF-SHA256(cluster key, salt = image nonce), and the public part is the associated
//! data. Every wrap has a new random image nonce, so keys and nonces are never reused.

use std::collections::BTreeMap;
use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{self, HKDF_SHA256, Salt};
use image_cloud_protocol::id::ImageId;
use serde::Serialize;

use crate::cluster_keys::{ClusterId, ClusterKey, ImageNonce, KeyId, KeyRing, UserId};
use crate::error::ImageError;
use crate::limits::ImageSizeLimits;
pub use image_cloud_protocol::rights::MAX_RIGHTS;

/// The format version that this crate reads and writes.
pub(crate) const FORMAT_VERSION: u8 = 1;
/// Length of the authentication tag that follows a ciphertext.
pub(crate) const TAG_BYTES: usize = 16;
/// Maximum file name length in a wrap, in bytes. Matches the limit of common file systems.
pub(crate) const MAX_NAME_BYTES: usize = 255;

const MAGIC: [u8; 8] = *b"IMGCLOUD";
/// Length of the public part, in bytes.
pub(crate) const PUBLIC_HEADER_BYTES: usize = 93;

// The flags in a wrap.
const HAS_OWNER: u8 = 1;
const HAS_EXPIRY: u8 = 2;
const LEASES_RETURNABLE: u8 = 4;
const KNOWN_FLAGS: u8 = HAS_OWNER | HAS_EXPIRY | LEASES_RETURNABLE;

/// The unencrypted part of a sealed image's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct PublicSealHeader {
    /// The format version.
    pub version: u8,
    /// The cluster that the image belongs to.
    pub cluster_id: ClusterId,
    /// The cluster key that encrypts the wrap.
    pub key_id: KeyId,
    /// 32 random bytes, unique to each wrap.
    pub image_nonce: ImageNonce,
    /// Size of the original, in bytes.
    pub payload_bytes: u64,
    /// Size of the entire header, in bytes.
    pub header_bytes: u32,
}

/// The key that encrypts the original. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKey(pub [u8; 32]);

impl fmt::Debug for DataKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("DataKey(…)")
    }
}

/// The access terms of a sealed image. By default it has no owner, and can be unsealed only with the cluster key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageAccessTerms {
    /// The user who can change the rights.
    pub owner: Option<UserId>,
    /// Number of views per user, for at most [`MAX_RIGHTS`] users.
    pub rights: BTreeMap<UserId, u64>,
    /// Expiry time of the rights, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// Whether views that were leased (reserved for offline use) can be returned if unused.
    pub leases_returnable: bool,
}

/// The decrypted content of a wrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageKeyWrap {
    /// The key that encrypts the payload.
    pub data_key: DataKey,
    /// The access terms.
    pub terms: ImageAccessTerms,
    /// Media type of the original.
    pub media_type: String,
    /// File name of the original, without a directory.
    pub name: String,
}

/// A complete header: the public part and the encrypted wrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedImageHeader {
    /// The unencrypted part.
    pub public: PublicSealHeader,
    bytes: Vec<u8>,
}

impl SealedImageHeader {
    /// Encrypts a wrap and builds the header. This is the only sealing step that needs the cluster key. The remaining
    /// steps need only the header and the data key, so they can run elsewhere (see
    /// [`seal_with_header`](crate::seal::seal_with_header)).
    ///
    /// # Errors
    /// [`ImageError::TooManyRights`], [`ImageError::NameTooLong`], [`ImageError::TooLarge`].
    pub fn create(
        wrap: &ImageKeyWrap,
        cluster_key: &ClusterKey,
        cluster_id: ClusterId,
        image_nonce: ImageNonce,
        payload_bytes: u64,
        limits: &ImageSizeLimits,
    ) -> Result<SealedImageHeader, ImageError> {
        let mut encoded_wrap = wrap.to_bytes()?;
        let header_bytes = (PUBLIC_HEADER_BYTES + encoded_wrap.len() + TAG_BYTES) as u32;
        if header_bytes > limits.header_bytes {
            return Err(ImageError::TooLarge {
                what: "header",
                have: header_bytes.into(),
                limit: limits.header_bytes.into(),
            });
        }

        let key_id = cluster_key.id();
        let public =
            PublicSealHeader { version: FORMAT_VERSION, cluster_id, key_id, image_nonce, payload_bytes, header_bytes };
        let mut bytes = public.to_bytes().to_vec();
        let (key, nonce) = derive_wrap_key(cluster_key, &image_nonce);
        key.seal_in_place_append_tag(nonce, Aad::from(&bytes), &mut encoded_wrap)
            .expect("wrap is below the 64 GiB AES-GCM limit");
        bytes.append(&mut encoded_wrap);
        Ok(SealedImageHeader { public, bytes })
    }

    /// Parses a header from the start of `data`, ignoring trailing bytes. Validates the length before allocating.
    ///
    /// # Errors
    /// [`ImageError::NotSealed`], [`ImageError::WrongVersion`], [`ImageError::TooLarge`], [`ImageError::Tampered`].
    pub fn read(data: &[u8], limits: &ImageSizeLimits) -> Result<SealedImageHeader, ImageError> {
        let public = PublicSealHeader::read(data, limits)?;
        let bytes = data.get(..public.header_bytes as usize).ok_or(ImageError::Tampered { part: "header" })?;
        Ok(SealedImageHeader { public, bytes: bytes.to_vec() })
    }

    /// Returns the encoded header, as stored in the file.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the image ID: the BLAKE3-256 hash of the encoded header.
    pub fn image_id(&self) -> ImageId {
        ImageId(*blake3::hash(&self.bytes).as_bytes())
    }

    /// Decrypts the wrap.
    ///
    /// # Errors
    /// Returns [`ImageError::WrongKey`] if the header has a different key ID, or [`ImageError::Tampered`] if
    /// authentication fails.
    pub fn open(&self, cluster_key: &ClusterKey) -> Result<ImageKeyWrap, ImageError> {
        let key_id = cluster_key.id();
        if self.public.key_id != key_id {
            return Err(ImageError::WrongKey { file: self.public.key_id, own: key_id });
        }
        let tampered = ImageError::Tampered { part: "header" };
        let (encoded_public, encrypted_wrap) =
            self.bytes.split_at_checked(PUBLIC_HEADER_BYTES).ok_or(tampered.clone())?;
        let (key, nonce) = derive_wrap_key(cluster_key, &self.public.image_nonce);
        let mut buffer = encrypted_wrap.to_vec();
        let plaintext =
            key.open_in_place(nonce, Aad::from(encoded_public), &mut buffer).map_err(|_| tampered.clone())?;
        ImageKeyWrap::from_bytes(plaintext).ok_or(tampered)
    }

    /// Derives the payload's key and nonce as HKDF-SHA256(data key, salt = BLAKE3-256 of this header). Payload keys
    /// therefore differ even if two headers contain the same data key.
    pub(crate) fn derive_payload_key(&self, data_key: &DataKey) -> (LessSafeKey, Nonce) {
        derive_key_and_nonce(&data_key.0, &self.image_id().0, b"image-cloud payload v1")
    }
}

impl PublicSealHeader {
    fn to_bytes(self) -> [u8; PUBLIC_HEADER_BYTES] {
        let mut bytes = Vec::with_capacity(PUBLIC_HEADER_BYTES);
        bytes.extend_from_slice(&MAGIC);
        bytes.push(self.version);
        bytes.extend_from_slice(&self.cluster_id.0);
        bytes.extend_from_slice(&self.key_id.0);
        bytes.extend_from_slice(&self.image_nonce.0);
        bytes.extend_from_slice(&self.payload_bytes.to_be_bytes());
        bytes.extend_from_slice(&self.header_bytes.to_be_bytes());
        bytes.try_into().expect("fields add up to the length of the public part")
    }

    pub(crate) fn read(data: &[u8], limits: &ImageSizeLimits) -> Result<PublicSealHeader, ImageError> {
        let mut reader = ByteReader { unread: data };
        if reader.read_array::<8>() != Some(MAGIC) {
            return Err(ImageError::NotSealed);
        }
        let [version] = reader.read_array().ok_or(ImageError::NotSealed)?;
        if version != FORMAT_VERSION {
            return Err(ImageError::WrongVersion { found: version, known: FORMAT_VERSION });
        }

        let public = Self::read_after_version(&mut reader, version).ok_or(ImageError::Tampered { part: "header" })?;
        if public.header_bytes > limits.header_bytes {
            return Err(ImageError::TooLarge {
                what: "header",
                have: public.header_bytes.into(),
                limit: limits.header_bytes.into(),
            });
        }
        if public.payload_bytes > limits.original_bytes {
            return Err(ImageError::TooLarge {
                what: "original",
                have: public.payload_bytes,
                limit: limits.original_bytes,
            });
        }
        if (public.header_bytes as usize) < PUBLIC_HEADER_BYTES + TAG_BYTES {
            return Err(ImageError::Tampered { part: "header" });
        }
        Ok(public)
    }

    fn read_after_version(reader: &mut ByteReader<'_>, version: u8) -> Option<PublicSealHeader> {
        Some(PublicSealHeader {
            version,
            cluster_id: ClusterId(reader.read_array()?),
            key_id: KeyId(reader.read_array()?),
            image_nonce: ImageNonce(reader.read_array()?),
            payload_bytes: u64::from_be_bytes(reader.read_array()?),
            header_bytes: u32::from_be_bytes(reader.read_array()?),
        })
    }
}

impl ImageKeyWrap {
    /// Encodes the wrap's plaintext.
    ///
    /// # Errors
    /// [`ImageError::TooManyRights`], [`ImageError::NameTooLong`].
    pub fn to_bytes(&self) -> Result<Vec<u8>, ImageError> {
        let ImageAccessTerms { owner, rights, expires_at_ms, leases_returnable } = &self.terms;
        if rights.len() > MAX_RIGHTS {
            return Err(ImageError::TooManyRights { have: rights.len(), limit: MAX_RIGHTS });
        }

        let mut flags = 0;
        if owner.is_some() {
            flags |= HAS_OWNER;
        }
        if expires_at_ms.is_some() {
            flags |= HAS_EXPIRY;
        }
        if *leases_returnable {
            flags |= LEASES_RETURNABLE;
        }

        let mut bytes = self.data_key.0.to_vec();
        bytes.push(flags);
        if let Some(owner) = owner {
            bytes.extend_from_slice(&owner.0);
        }
        if let Some(expires_at_ms) = expires_at_ms {
            bytes.extend_from_slice(&expires_at_ms.to_be_bytes());
        }
        bytes.push(rights.len() as u8);
        for (user, views) in rights {
            bytes.extend_from_slice(&user.0);
            bytes.extend_from_slice(&views.to_be_bytes());
        }
        for text in [&self.media_type, &self.name] {
            let Ok(length) = u8::try_from(text.len()) else {
                return Err(ImageError::NameTooLong { have: text.len(), limit: MAX_NAME_BYTES });
            };
            bytes.push(length);
            bytes.extend_from_slice(text.as_bytes());
        }
        Ok(bytes)
    }

    /// Parses a wrap's plaintext. Returns `None` unless it is valid output of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Option<ImageKeyWrap> {
        let mut reader = ByteReader { unread: bytes };
        let data_key = DataKey(reader.read_array()?);
        let [flags] = reader.read_array()?;
        if flags & !KNOWN_FLAGS != 0 {
            return None;
        }
        let owner = if flags & HAS_OWNER != 0 { Some(UserId(reader.read_array()?)) } else { None };
        let expires_at_ms = if flags & HAS_EXPIRY != 0 { Some(u64::from_be_bytes(reader.read_array()?)) } else { None };
        let leases_returnable = flags & LEASES_RETURNABLE != 0;

        let [right_count] = reader.read_array()?;
        let mut rights = BTreeMap::new();
        for _ in 0..right_count {
            let user = UserId(reader.read_array()?);
            let views = u64::from_be_bytes(reader.read_array()?);
            rights.insert(user, views);
        }
        let media_type = reader.read_string()?;
        let name = reader.read_string()?;

        let has_trailing_bytes = !reader.unread.is_empty();
        let has_duplicate_users = rights.len() != usize::from(right_count);
        if has_trailing_bytes || has_duplicate_users || rights.len() > MAX_RIGHTS {
            return None;
        }
        let terms = ImageAccessTerms { owner, rights, expires_at_ms, leases_returnable };
        Some(ImageKeyWrap { data_key, terms, media_type, name })
    }
}

struct ByteReader<'a> {
    unread: &'a [u8],
}

impl ByteReader<'_> {
    fn read_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.unread.split_first_chunk::<N>()?;
        self.unread = rest;
        Some(*bytes)
    }

    fn read_string(&mut self) -> Option<String> {
        let [length] = self.read_array()?;
        let (bytes, rest) = self.unread.split_at_checked(usize::from(length))?;
        self.unread = rest;
        String::from_utf8(bytes.to_vec()).ok()
    }
}

fn derive_wrap_key(cluster_key: &ClusterKey, image_nonce: &ImageNonce) -> (LessSafeKey, Nonce) {
    derive_key_and_nonce(cluster_key.secret_bytes(), &image_nonce.0, b"image-cloud wrap v1")
}

/// Derives a key for AES-256-GCM and its 96-bit nonce with HKDF-SHA256 (RFC 5869).
fn derive_key_and_nonce(secret: &[u8; 32], salt: &[u8; 32], info: &[u8]) -> (LessSafeKey, Nonce) {
    const KEY_BYTES: usize = 32;
    const NONCE_BYTES: usize = 12;

    // The library takes the output length as a type.
    struct KeyAndNonce;
    impl hkdf::KeyType for KeyAndNonce {
        fn len(&self) -> usize {
            KEY_BYTES + NONCE_BYTES
        }
    }

    let mut bytes = [0; KEY_BYTES + NONCE_BYTES];
    Salt::new(HKDF_SHA256, salt)
        .extract(secret)
        .expand(&[info], KeyAndNonce)
        .and_then(|output| output.fill(&mut bytes))
        .expect("44 bytes are within HKDF-SHA256's 8,160-byte output limit");
    let (key, nonce) = bytes.split_at(KEY_BYTES);
    let key = UnboundKey::new(&AES_256_GCM, key).expect("AES-256 key is 32 bytes");
    (LessSafeKey::new(key), Nonce::try_assume_unique_for_key(nonce).expect("nonce is 12 bytes"))
}

impl KeyRing {
    /// Decrypts a header's wrap with the key that the header identifies.
    ///
    /// # Errors
    /// Same as [`Self::key`]. Also returns [`ImageError::Tampered`] if authentication fails.
    pub fn open(&self, header: &SealedImageHeader) -> Result<ImageKeyWrap, ImageError> {
        header.open(self.key(header.public.key_id)?)
    }
}
