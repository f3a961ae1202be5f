//! Prepares an image for a share link.

use std::fmt;
use std::path::Path;

use bytes::Bytes;
use image_cloud_image::seal::sanitize_name;
use image_cloud_image::{ImageError, ImageFileFormat, ImageSizeLimits, PreviewKind, downscale, preview, probe};

use crate::keystore::OriginalImageHash;

/// The version of an image that a share link serves.
#[derive(Clone, Debug)]
pub struct ShareLinkImageCopy {
    pub(super) name: String,
    pub(super) bytes: Bytes,
    pub(super) original: OriginalImageHash,
    /// Whether the image was downscaled and stripped of location metadata.
    pub is_smaller: bool,
    dimensions: Option<(u32, u32)>,
    sharp_thumbnail: Option<Bytes>,
    blurred_thumbnail: Option<Bytes>,
    warnings: Vec<LinkImageWarning>,
}

impl ShareLinkImageCopy {
    /// Creates a downscaled rendition. The original is used unchanged if `keep_original` is set or the format cannot
    /// be decoded, e.g. HEIC.
    ///
    /// # Errors
    /// Fails if the image is corrupt or exceeds the limits.
    pub fn from_original(
        name: &str,
        original: Bytes,
        keep_original: bool,
        limits: &ImageSizeLimits,
    ) -> Result<ShareLinkImageCopy, ImageError> {
        let (hash, name) = (OriginalImageHash::from_bytes(&original), sanitize_name(name));
        let resized = if keep_original { None } else { downscale(&original, limits)? };
        let is_smaller = resized.is_some();
        let warnings = Vec::from_iter((!keep_original && !is_smaller).then(|| LinkImageWarning { name: name.clone() }));
        let (name, bytes) = match resized {
            Some(jpeg) => (format!("{}.jpg", Path::new(&name).file_stem().unwrap_or_default().display()), jpeg.into()),
            None => (name, original),
        };
        let thumbnail = |kind| preview(&bytes, kind, limits).ok().flatten().map(Bytes::from);
        Ok(ShareLinkImageCopy {
            name,
            original: hash,
            is_smaller,
            dimensions: probe(&bytes, limits).ok().map(|info| (info.width, info.height)),
            sharp_thumbnail: thumbnail(PreviewKind::Sharp),
            blurred_thumbnail: thumbnail(PreviewKind::Blurred),
            warnings,
            bytes,
        })
    }

    /// The size in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// The file name that the recipient sees.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The file that the recipient receives.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The media type of [`bytes`](Self::bytes).
    pub fn media_type(&self) -> &'static str {
        ImageFileFormat::detect(&self.bytes).map_or("application/octet-stream", ImageFileFormat::media_type)
    }

    /// The displayed width and height in pixels, or `None` if the image could not be decoded.
    pub fn dimensions(&self) -> Option<(u32, u32)> {
        self.dimensions
    }

    /// A JPEG thumbnail for a square grid cell, or `None` if the image could not be decoded.
    pub fn thumbnail(&self, kind: PreviewKind) -> Option<&Bytes> {
        match kind {
            PreviewKind::Sharp => self.sharp_thumbnail.as_ref(),
            PreviewKind::Blurred => self.blurred_thumbnail.as_ref(),
        }
    }

    /// The warnings to show to the sender.
    pub fn warnings(&self) -> &[LinkImageWarning] {
        &self.warnings
    }
}

/// A warning about an image in a share link. Displays as one line that starts with the file name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkImageWarning {
    name: String,
}

impl fmt::Display for LinkImageWarning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} will be shared unmodified, including any location data", self.name)
    }
}
