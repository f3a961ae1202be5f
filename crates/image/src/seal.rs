//! Sealing: encrypts the original file and embeds it in a cover image.
//!
//! Each original is encrypted with its own *data key*. That key and the access terms form the *wrap*, which is
//! encrypted with the cluster key and stored in the header.
//!
//! The output is a PNG, the *carrier*. It shows the cover as a *banner*, above a *data area* whose pixels hold the
//! header and the ciphertext.

use aws_lc_rs::aead::Aad;
use image_cloud_protocol::job::SealedImageEncoding;

use crate::buffer_pool::BufferPool;
use crate::carrier::plan_layout;
use crate::carrier::write::{max_file_bytes, write_carrier};
use crate::cluster_keys::{ClusterId, ClusterKey, ImageNonce};
use crate::cover::CoverImage;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::file_name::base_name;
use crate::limits::ImageSizeLimits;
use crate::seal_header::{DataKey, ImageAccessTerms, ImageKeyWrap, MAX_NAME_BYTES, SealedImageHeader, TAG_BYTES};

/// The key material for sealing one image. The sealing node generates a new nonce and data key for each image.
#[derive(Clone, Debug)]
pub struct SealKeys {
    /// The current cluster key.
    pub cluster_key: ClusterKey,
    /// The ID of the cluster's ledger, the replicated state that counts views.
    pub cluster_id: ClusterId,
    /// 32 random bytes. Must never come from a client or be reused.
    pub image_nonce: ImageNonce,
    /// 32 random bytes.
    pub data_key: DataKey,
}

/// Options for sealing an image.
#[derive(Clone, Debug)]
pub struct SealOptions {
    /// The visible cover image.
    pub cover: CoverImage,
    /// The output format.
    pub form: SealedImageEncoding,
    /// The access terms.
    pub terms: ImageAccessTerms,
}

impl Default for SealOptions {
    /// No owner, the compact format and the Access Denied banner.
    fn default() -> Self {
        SealOptions {
            cover: CoverImage::access_denied(),
            form: SealedImageEncoding::Compact,
            terms: ImageAccessTerms::default(),
        }
    }
}

/// Seals an image, returning a PNG that shows the cover. The original is not decoded, and unseals bit for bit even if
/// it is [corrupt](crate::detect_corruption). Only the last path component of `name` is stored.
///
/// # Errors
/// [`ImageError::NotAnImage`], [`ImageError::TooLarge`], [`ImageError::TooManyPixels`] (for the sealed image),
/// [`ImageError::NameTooLong`], [`ImageError::TooManyRights`].
pub fn seal(
    original: &[u8],
    name: &str,
    keys: &SealKeys,
    options: &SealOptions,
    limits: &ImageSizeLimits,
    pool: &mut BufferPool,
) -> Result<Vec<u8>, ImageError> {
    limits.check_original(original.len())?;
    let format = ImageFileFormat::detect(original).ok_or_else(|| ImageError::unrecognized_format(original))?;
    let name = sanitize_name(name);
    if name.len() > MAX_NAME_BYTES {
        return Err(ImageError::NameTooLong { have: name.len(), limit: MAX_NAME_BYTES });
    }
    let wrap = ImageKeyWrap {
        data_key: keys.data_key.clone(),
        terms: options.terms.clone(),
        media_type: format.media_type().to_owned(),
        name,
    };
    let payload_bytes = original.len() as u64;
    let header =
        SealedImageHeader::create(&wrap, &keys.cluster_key, keys.cluster_id, keys.image_nonce, payload_bytes, limits)?;
    seal_with_header(original, &header, &keys.data_key, options, limits, pool)
}

/// Encrypts `original` under an existing header and writes the sealed image. This step needs no cluster key.
/// `options.terms` is ignored, because the header already contains the terms.
///
/// # Errors
/// [`ImageError::TooLarge`], [`ImageError::TooManyPixels`], or [`ImageError::Tampered`] if the header specifies a
/// different payload length.
pub fn seal_with_header(
    original: &[u8],
    header: &SealedImageHeader,
    data_key: &DataKey,
    options: &SealOptions,
    limits: &ImageSizeLimits,
    pool: &mut BufferPool,
) -> Result<Vec<u8>, ImageError> {
    limits.check_original(original.len())?;
    if header.public.payload_bytes != original.len() as u64 {
        return Err(ImageError::Tampered { part: "header" });
    }
    let data_bytes = header.as_bytes().len() + original.len() + TAG_BYTES;
    let (layout, banner) = plan_layout(data_bytes, &options.cover, limits)?;
    // The `Stored` encoding is uncompressed, so the file's size can be checked before encrypting.
    if options.form == SealedImageEncoding::Stored {
        limits.check_sealed(max_file_bytes(&layout, banner, options.form) as u64)?;
    }

    let mut data = pool.take(layout.data_bytes());
    fill_data_area(original, header, data_key, &mut data);
    let file = write_carrier(&data, &layout, banner, options.form, pool);
    pool.recycle(data);
    limits.check_sealed(file.len() as u64)?;
    Ok(file)
}

/// Encrypts `original` under an existing header, without the PNG container. Returns the header, ciphertext and tag.
pub fn seal_without_cover(original: &[u8], header: &SealedImageHeader, data_key: &DataKey) -> Vec<u8> {
    let mut data = vec![0; header.as_bytes().len() + original.len() + TAG_BYTES];
    fill_data_area(original, header, data_key, &mut data);
    data
}

/// Returns an upper bound on the memory that [`seal()`] needs, in bytes, excluding the original and the banner.
pub fn estimate_seal_memory(original_bytes: u64) -> u64 {
    let ciphertext_bytes = original_bytes;
    // Uncompressed, the PNG takes one byte for each nibble of the ciphertext.
    let png_bytes = 2 * original_bytes;
    let header_and_padding_bytes = 1 << 20;
    ciphertext_bytes + png_bytes + header_and_padding_bytes
}

/// Fills the data area with the header, ciphertext, tag and zero padding.
fn fill_data_area(original: &[u8], header: &SealedImageHeader, data_key: &DataKey, data: &mut [u8]) {
    let (encoded_header, rest) = data.split_at_mut(header.as_bytes().len());
    let (ciphertext, rest) = rest.split_at_mut(original.len());
    let (tag, padding) = rest.split_at_mut(TAG_BYTES);
    encoded_header.copy_from_slice(header.as_bytes());
    let (key, nonce) = header.derive_payload_key(data_key);
    // This call encrypts `original` into `ciphertext`, and writes the authentication tag separately.
    let no_extra_plaintext = &[];
    key.seal_out_of_place_scatter(nonce, Aad::from(header.as_bytes()), original, ciphertext, no_extra_plaintext, tag)
        .expect("original is below the 64 GiB AES-GCM limit, and the buffer lengths match");
    padding.fill(0);
}

/// Sanitizes a name for storage in a header or for display: returns the last path component, without control or
/// bidirectional characters. Use [`safe_file_name`](crate::safe_file_name) when creating a file.
pub fn sanitize_name(name: &str) -> String {
    let sanitized = base_name(name);
    if sanitized.chars().all(|ch| ch == '.') { "image".to_owned() } else { sanitized }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitized_name_prevents_path_traversal() {
        for (input, expected) in [
            ("cat.jpg", "cat.jpg"),
            ("../../etc/passwd", "passwd"),
            ("C:\\cat.jpg", "cat.jpg"),
            ("/", "image"),
            ("..", "image"),
            ("", "image"),
            ("a\u{1b}[2Jb\n.png", "a[2Jb.png"),
        ] {
            assert_eq!(sanitize_name(input), expected);
        }
    }
}
