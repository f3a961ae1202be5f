//! Unseals (decrypts) images, and reads the parts of a sealed file that need no key.
//!
//! The cluster key decrypts the *wrap* in the header. The wrap holds the *data key*, which decrypts the original. A
//! *native* file, which is exactly as this crate wrote it, takes a fast path. Any other file is fully decoded.

use aws_lc_rs::aead::Aad;
use image_cloud_protocol::job::SealedImageEncoding;
use serde::Serialize;

use crate::buffer_pool::BufferPool;
use crate::carrier::LAYOUT_CHUNK;
use crate::carrier::read::{SealedImageReader, has_valid_checksums};
use crate::carrier_layout::WIDTHS;
use crate::cluster_keys::{ClusterKey, KeyRing};
use crate::cover::detect_banner::contains_banner;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;
use crate::png::{PngChunkIter, SIGNATURE};
use crate::seal::sanitize_name;
use crate::seal_header::{
    DataKey, ImageAccessTerms, ImageKeyWrap, PUBLIC_HEADER_BYTES, PublicSealHeader, SealedImageHeader, TAG_BYTES,
};

/// The contents of an unsealed image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsealedImage {
    /// The original, bit for bit.
    pub original: Vec<u8>,
    /// The original's file name, never a path.
    pub name: String,
    /// The original's media type.
    pub media_type: String,
    /// The access terms.
    pub terms: ImageAccessTerms,
}

/// The properties of a sealed file that are readable without a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SealedImageInfo {
    /// The public part of the header.
    #[serde(flatten)]
    pub public: PublicSealHeader,
    /// The data encoding, or `None` if other software re-encoded the file.
    pub form: Option<SealedImageEncoding>,
    /// Image width, in pixels.
    pub width: u32,
    /// Image height, in pixels.
    pub height: u32,
    /// Banner height, in rows.
    pub banner_rows: u32,
}

/// Unseals an image with the cluster key.
///
/// # Errors
/// [`ImageError::NotSealed`], [`ImageError::ChangedCopy`], [`ImageError::WrongVersion`], [`ImageError::WrongKey`],
/// [`ImageError::Tampered`], [`ImageError::Damaged`], [`ImageError::Truncated`], [`ImageError::TooLarge`],
/// [`ImageError::TooManyPixels`].
pub fn unseal(png: &[u8], cluster_key: &ClusterKey, limits: &ImageSizeLimits) -> Result<UnsealedImage, ImageError> {
    let mut no_pooling = BufferPool::new(0);
    unseal_with(png, limits, &mut no_pooling, |header| header.open(cluster_key))
}

/// Unseals an image with the key from `keys` that its header identifies.
///
/// # Errors
/// Same as [`unseal`], plus [`ImageError::RetiredKey`].
pub fn unseal_with_key_ring(png: &[u8], keys: &KeyRing, limits: &ImageSizeLimits) -> Result<UnsealedImage, ImageError> {
    let mut no_pooling = BufferPool::new(0);
    unseal_with(png, limits, &mut no_pooling, |header| keys.open(header))
}

/// Unseals an image into a buffer from `pool`. `open_wrap` decrypts the wrap in the header.
///
/// # Errors
/// Same as [`unseal`].
pub fn unseal_with(
    png: &[u8],
    limits: &ImageSizeLimits,
    pool: &mut BufferPool,
    open_wrap: impl Fn(&SealedImageHeader) -> Result<ImageKeyWrap, ImageError>,
) -> Result<UnsealedImage, ImageError> {
    let sealed = ParsedSealedImage::parse(png, limits)?;
    let wrap = match open_wrap(&sealed.header) {
        Ok(wrap) => wrap,
        Err(ImageError::Tampered { .. }) if has_bad_checksum(png, sealed.reader.is_native()) => {
            return Err(checksum_error());
        }
        Err(error) => return Err(error),
    };
    let original = sealed.decrypt_payload(&wrap.data_key, limits, pool)?;
    Ok(UnsealedImage { original, name: sanitize_name(&wrap.name), media_type: wrap.media_type, terms: wrap.terms })
}

/// Unseals an image with its data key, as released by a node to a recipient.
///
/// # Errors
/// Same as [`unseal`], except for wrap errors.
pub fn unseal_with_data_key(png: &[u8], data_key: &DataKey, limits: &ImageSizeLimits) -> Result<Vec<u8>, ImageError> {
    let mut no_pooling = BufferPool::new(0);
    ParsedSealedImage::parse(png, limits)?.decrypt_payload(data_key, limits, &mut no_pooling)
}

/// Reads the header of a sealed file. A recipient sends it to a node to request the data key.
///
/// # Errors
/// Same as [`unseal`], except for errors that require a key to detect.
pub fn read_header(png: &[u8], limits: &ImageSizeLimits) -> Result<SealedImageHeader, ImageError> {
    Ok(ParsedSealedImage::parse(png, limits)?.header)
}

/// Returns whether a file prefix belongs to a sealed image from this crate's writer. 64 bytes are enough. Looks for the
/// private layout chunk, which other software drops when re-encoding.
pub fn has_sealed_prefix(prefix: &[u8]) -> bool {
    if !prefix.starts_with(&SIGNATURE) {
        return false;
    }
    let second_chunk = PngChunkIter::new(prefix).nth(1);
    second_chunk.is_some_and(|chunk| chunk.kind == LAYOUT_CHUNK)
}

/// Returns whether a file with this prefix could be a sealed image that other software has saved again. Only
/// [`read_header`] can tell, but it decodes every pixel, which this check avoids for most photos.
pub fn may_be_reencoded(prefix: &[u8]) -> bool {
    const PNG_WIDTH: std::ops::Range<usize> = 16..20;
    const WEBP_FIRST_CHUNK: std::ops::Range<usize> = 12..16;
    const LOSSY_CHUNK: &[u8] = b"VP8 ";

    // The data survives only in a lossless copy that still has one of the fixed widths of sealed images. For WebP, only
    // the compression is checked.
    match ImageFileFormat::detect(prefix) {
        Some(ImageFileFormat::Png) => {
            let Some(width_field) = prefix.get(PNG_WIDTH) else { return false };
            WIDTHS.iter().any(|width| width_field == width.to_be_bytes())
        }
        Some(ImageFileFormat::WebP) => prefix.get(WEBP_FIRST_CHUNK) != Some(LOSSY_CHUNK),
        _ => false,
    }
}

/// Checks a sealed file's integrity as far as possible without a key. Call this first, to avoid spending a view on a
/// corrupt copy.
///
/// # Errors
/// Same as [`read_header`], plus [`ImageError::Damaged`], or [`ImageError::Tampered`] if rows are missing.
pub fn check_integrity(png: &[u8], limits: &ImageSizeLimits) -> Result<(), ImageError> {
    let sealed = ParsedSealedImage::parse(png, limits)?;
    if has_bad_checksum(png, sealed.reader.is_native()) {
        return Err(checksum_error());
    }
    let ParsedSealedImage { reader, header, .. } = sealed;
    let data_bytes = header.as_bytes().len() + header.public.payload_bytes as usize + TAG_BYTES;
    if data_bytes > reader.layout.data_bytes() { Err(ImageError::Tampered { part: "length" }) } else { Ok(()) }
}

/// Reads the public properties of a sealed file.
///
/// # Errors
/// Same as [`read_header`].
pub fn inspect(png: &[u8], limits: &ImageSizeLimits) -> Result<SealedImageInfo, ImageError> {
    let ParsedSealedImage { reader, header, .. } = ParsedSealedImage::parse(png, limits)?;
    Ok(SealedImageInfo {
        public: header.public,
        form: reader.encoding(),
        width: reader.layout.width,
        height: reader.layout.height(),
        banner_rows: reader.layout.banner_rows,
    })
}

/// A sealed file with its header parsed.
struct ParsedSealedImage<'a> {
    png: &'a [u8],
    reader: SealedImageReader<'a>,
    header: SealedImageHeader,
    /// The header, and possibly the start of the payload.
    data_read_so_far: Vec<u8>,
}

impl<'a> ParsedSealedImage<'a> {
    /// Parses the header, using the fast path for files from this crate's writer and a full decode otherwise.
    fn parse(png: &'a [u8], limits: &ImageSizeLimits) -> Result<Self, ImageError> {
        limits.check_sealed(png.len() as u64)?;
        if let Some(reader) = SealedImageReader::parse_native(png, limits) {
            // An error on the fast path is ignored. The full decode either reads the header or reports its own error.
            if let Ok(sealed) = ParsedSealedImage::read(png, reader, limits) {
                return Ok(sealed);
            }
        }
        ParsedSealedImage::parse_by_full_decode(png, limits)
    }

    fn parse_by_full_decode(png: &'a [u8], limits: &ImageSizeLimits) -> Result<Self, ImageError> {
        let result = SealedImageReader::decode_reencoded(png, limits)
            .and_then(|reader| ParsedSealedImage::read(png, reader, limits));
        match result {
            // An image that shows the Access Denied banner but has no data was sealed once, and then altered.
            Err(ImageError::NotSealed) if contains_banner(png, limits) => Err(ImageError::ChangedCopy),
            result => result,
        }
    }

    /// Reads the header in two steps: first the public part, which has the header's length, and then the rest.
    fn read(png: &'a [u8], mut reader: SealedImageReader<'a>, limits: &ImageSizeLimits) -> Result<Self, ImageError> {
        let mut data_read_so_far = Vec::new();
        reader.read_prefix(&mut data_read_so_far, PUBLIC_HEADER_BYTES).ok_or(ImageError::NotSealed)?;
        let header_bytes = PublicSealHeader::read(&data_read_so_far, limits)?.header_bytes as usize;

        reader.read_prefix(&mut data_read_so_far, header_bytes).ok_or(ImageError::Tampered { part: "header" })?;
        let header = SealedImageHeader::read(&data_read_so_far, limits)?;
        Ok(ParsedSealedImage { png, reader, header, data_read_so_far })
    }

    fn decrypt_payload(
        self,
        data_key: &DataKey,
        limits: &ImageSizeLimits,
        pool: &mut BufferPool,
    ) -> Result<Vec<u8>, ImageError> {
        let is_native = self.reader.is_native();
        let ParsedSealedImage { png, reader, header, data_read_so_far } = self;
        let length = header.public.payload_bytes as usize + TAG_BYTES;
        let offset = header.as_bytes().len();
        let Some(mut payload) = reader.read_payload(&data_read_so_far, offset, length, pool) else {
            if is_native {
                // The fast path failed. Fall back to a full decode, which reads the data or reports the error.
                return ParsedSealedImage::parse_by_full_decode(png, limits)?.decrypt_payload(data_key, limits, pool);
            }
            return Err(ImageError::Tampered { part: "length" });
        };

        let (key, nonce) = header.derive_payload_key(data_key);
        match key.open_in_place(nonce, Aad::from(header.as_bytes()), &mut payload) {
            Ok(original) => {
                // Remove the authentication tag, which follows the original.
                let original_bytes = original.len();
                payload.truncate(original_bytes);
                Ok(payload)
            }
            Err(_) if has_bad_checksum(png, is_native) => Err(checksum_error()),
            Err(_) => Err(ImageError::Tampered { part: "payload" }),
        }
    }
}

/// Whether a PNG checksum is wrong, which points to accidental corruption rather than tampering. Only a native file is
/// checked, because software that re-encodes a file computes new checksums.
fn has_bad_checksum(png: &[u8], is_native: bool) -> bool {
    is_native && !has_valid_checksums(png)
}

fn checksum_error() -> ImageError {
    ImageError::Damaged { format: ImageFileFormat::Png, reason: "checksum mismatch".to_owned() }
}
