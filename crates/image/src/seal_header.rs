//! The header of a sealed image: a public part, and a wrap that only the cluster can decrypt.
//!
//! ```text
//! public part (93 bytes, big-endian)
//!   0  magic "IMGCLOUD"        8
//!   8  version                 1
//!   9  cluster ID             32
//!  41  key ID                  8
//!  49  image nonce            32
//!  81  payload length          8
//!  89  header length           4
//! wrap: AES-256-GCM ciphertext of the following, and its tag (16 bytes)
//!   data key 32 | flags 1 (1: owner, 2: expiry, 4: returnable leases) | owner 32 | expiry 8 | number of rights 1 |
//!   user 32, views 8 for each | length 1, media type | length 1, name
//! ```
//! The wrap's key and nonce are HKDF-SHA256(cluster key, salt = image nonce), and the public part is the associated
//! data. Every wrap has a new random image nonce, so keys and nonces are never reused.

use std::collections::BTreeMap;
use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{self, HKDF_SHA256, Salt};
use image_cloud_base::id::ImageId;
use serde::Serialize;

use crate::cluster_keys::{ClusterId, ClusterKey, ImageNonce, KeyId, KeyRing, UserId};
use crate::error::ImageError;
use crate::limits::ImageSizeLimits;
pub use image_cloud_base::protocol::rights::MAX_RIGHTS;

/// The format version that this crate reads and writes.
pub const FORMAT_VERSION: u8 = 1;
/// Length of the authentication tag that follows a ciphertext.
pub(crate) const TAG_BYTES: usize = 16;
/// Maximum file name length in a wrap, in bytes. Matches the limit of common file systems.
pub const MAX_NAME_BYTES: usize = 255;

const MAGIC: [u8; 8] = *b"IMGCLOUD";
/// Length of the public part, in bytes.
pub(crate) const PUBLIC_HEADER_BYTES: usize = 93;

/// The unencrypted part of a sealed image's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct PublicSealHeader {
    /// The format version.
    pub version: u8,
    /// The ledger that the image belongs to.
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
    /// Whether unused leased views can be returned.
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
        let mut plaintext = wrap.to_bytes()?;
        let header_bytes = (PUBLIC_HEADER_BYTES + plaintext.len() + TAG_BYTES) as u32;
        if header_bytes > limits.header_bytes {
            let (size, limit) = (header_bytes.into(), limits.header_bytes.into());
            return Err(ImageError::TooLarge { what: "header", have: size, limit });
        }
        let key_id = cluster_key.id();
        let public =
            PublicSealHeader { version: FORMAT_VERSION, cluster_id, key_id, image_nonce, payload_bytes, header_bytes };
        let mut bytes = public.to_bytes().to_vec();
        let (key, nonce) = derive_wrap_key(cluster_key, &image_nonce);
        key.seal_in_place_append_tag(nonce, Aad::from(&bytes), &mut plaintext)
            .expect("wrap is below the 64 GiB AES-GCM limit");
        bytes.append(&mut plaintext);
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
        let (public, wrap) = self.bytes.split_at_checked(PUBLIC_HEADER_BYTES).ok_or(tampered.clone())?;
        let (key, nonce) = derive_wrap_key(cluster_key, &self.public.image_nonce);
        let mut wrap = wrap.to_vec();
        let plaintext = key.open_in_place(nonce, Aad::from(public), &mut wrap).map_err(|_| tampered.clone())?;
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
        let mut reader = ByteReader(data);
        if reader.read_array::<8>() != Some(MAGIC) {
            return Err(ImageError::NotSealed);
        }
        let [version] = reader.read_array().ok_or(ImageError::NotSealed)?;
        if version != FORMAT_VERSION {
            return Err(ImageError::WrongVersion { found: version, known: FORMAT_VERSION });
        }
        let mut read_fields = || {
            Some(PublicSealHeader {
                version,
                cluster_id: ClusterId(reader.read_array()?),
                key_id: KeyId(reader.read_array()?),
                image_nonce: ImageNonce(reader.read_array()?),
                payload_bytes: u64::from_be_bytes(reader.read_array()?),
                header_bytes: u32::from_be_bytes(reader.read_array()?),
            })
        };
        let public = read_fields().ok_or(ImageError::Tampered { part: "header" })?;
        let (size, limit) = (public.header_bytes, limits.header_bytes);
        if size > limit {
            return Err(ImageError::TooLarge { what: "header", have: size.into(), limit: limit.into() });
        }
        let (size, limit) = (public.payload_bytes, limits.original_bytes);
        if size > limit {
            return Err(ImageError::TooLarge { what: "original", have: size, limit });
        }
        if (public.header_bytes as usize) < PUBLIC_HEADER_BYTES + TAG_BYTES {
            return Err(ImageError::Tampered { part: "header" });
        }
        Ok(public)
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
        let mut bytes = self.data_key.0.to_vec();
        let flags = [owner.is_some(), expires_at_ms.is_some(), *leases_returnable];
        bytes.push(flags.iter().rev().fold(0, |byte, flag| byte << 1 | u8::from(*flag)));
        bytes.extend(owner.iter().flat_map(|user| user.0));
        bytes.extend(expires_at_ms.iter().flat_map(|expires_at| expires_at.to_be_bytes()));
        bytes.push(rights.len() as u8);
        for (user, views) in rights {
            bytes.extend_from_slice(&user.0);
            bytes.extend_from_slice(&views.to_be_bytes());
        }
        for text in [&self.media_type, &self.name] {
            let length = u8::try_from(text.len());
            bytes.push(length.map_err(|_| ImageError::NameTooLong { have: text.len(), limit: MAX_NAME_BYTES })?);
            bytes.extend_from_slice(text.as_bytes());
        }
        Ok(bytes)
    }

    /// Parses a wrap's plaintext. Returns `None` unless it is valid output of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Option<ImageKeyWrap> {
        let mut reader = ByteReader(bytes);
        let data_key = DataKey(reader.read_array()?);
        let [flags] = reader.read_array()?;
        if flags > 7 {
            return None;
        }
        let owner = if flags & 1 == 1 { Some(UserId(reader.read_array()?)) } else { None };
        let expires_at_ms = if flags & 2 == 2 { Some(u64::from_be_bytes(reader.read_array()?)) } else { None };
        let leases_returnable = flags & 4 == 4;
        let [count] = reader.read_array()?;
        let mut rights = BTreeMap::new();
        for _ in 0..count {
            rights.insert(UserId(reader.read_array()?), u64::from_be_bytes(reader.read_array()?));
        }
        let media_type = reader.read_string()?;
        let name = reader.read_string()?;
        let is_valid = reader.0.is_empty() && rights.len() == usize::from(count) && rights.len() <= MAX_RIGHTS;
        let terms = ImageAccessTerms { owner, rights, expires_at_ms, leases_returnable };
        is_valid.then_some(ImageKeyWrap { data_key, terms, media_type, name })
    }
}

struct ByteReader<'a>(&'a [u8]);

impl ByteReader<'_> {
    fn read_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*bytes)
    }

    fn read_string(&mut self) -> Option<String> {
        let [length] = self.read_array()?;
        let (bytes, rest) = self.0.split_at_checked(usize::from(length))?;
        self.0 = rest;
        String::from_utf8(bytes.to_vec()).ok()
    }
}

fn derive_wrap_key(cluster_key: &ClusterKey, image_nonce: &ImageNonce) -> (LessSafeKey, Nonce) {
    derive_key_and_nonce(cluster_key.secret_bytes(), &image_nonce.0, b"image-cloud wrap v1")
}

/// Derives a key for AES-256-GCM and its 96-bit nonce with HKDF-SHA256 (RFC 5869).
fn derive_key_and_nonce(secret: &[u8; 32], salt: &[u8; 32], info: &[u8]) -> (LessSafeKey, Nonce) {
    struct KeyAndNonce;
    impl hkdf::KeyType for KeyAndNonce {
        fn len(&self) -> usize {
            44
        }
    }
    let mut bytes = [0; 44];
    Salt::new(HKDF_SHA256, salt)
        .extract(secret)
        .expand(&[info], KeyAndNonce)
        .and_then(|output| output.fill(&mut bytes))
        .expect("44 bytes are within HKDF-SHA256's 8,160-byte output limit");
    let (key, nonce) = bytes.split_at(32);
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
