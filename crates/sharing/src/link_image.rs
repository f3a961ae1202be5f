//! Prepares an image for a share link: a screen-sized JPEG where possible, and otherwise the file without its metadata.
//! A raw or JPEG XL file keeps its other metadata, and loses only its location. The location remains only if the sender
//! asked for the original.

use std::fmt;
use std::path::Path;

use bytes::Bytes;
use image_cloud_client::keystore::{CatalogEntry, OriginalImageHash};
use image_cloud_image::seal::sanitize_name;
use image_cloud_image::{
    DownscaledImage, ImageError, ImageFileFormat, ImageSizeLimits, PreviewKind, detect_corruption,
    has_color_code_points, remove_location, strip_metadata,
};

use super::ShareError;
use super::heif_converter::{self, ConversionError};
use super::photo_decoder::{DecodedPhoto, HeifConverter, decode_photo};

/// The version of an image that a share link serves.
#[derive(Clone, Debug)]
pub struct ShareLinkImageCopy {
    pub(super) name: String,
    pub(super) bytes: Bytes,
    /// The hash of the sender's file, before any conversion.
    pub(super) original_hash: OriginalImageHash,
    /// Whether the image was converted to a screen-sized JPEG without metadata.
    pub is_smaller: bool,
    dimensions: Option<(u32, u32)>,
    sharp_thumbnail: Option<Bytes>,
    blurred_thumbnail: Option<Bytes>,
    warnings: Vec<LinkImageWarning>,
}

impl ShareLinkImageCopy {
    /// Prepares the file and the thumbnails that a share link serves. With `keep_original`, the file is unchanged.
    /// Otherwise, show the [`warnings`](Self::warnings) to the sender.
    ///
    /// Blocks while decoding, and runs an installed converter for HEIC and AVIF files.
    ///
    /// # Errors
    /// Fails if the file is not an image, is corrupt, or exceeds [`ImageSizeLimits::for_photos`], if its location
    /// cannot be removed, or if the result exceeds the size limit for originals.
    pub fn from_original(
        name: &str,
        original: Bytes,
        keep_original: bool,
        limits: &ImageSizeLimits,
    ) -> Result<ShareLinkImageCopy, ShareError> {
        Self::prepare(name, original, keep_original, limits, heif_converter::convert)
    }

    fn prepare(
        name: &str,
        original: Bytes,
        keep_original: bool,
        limits: &ImageSizeLimits,
        convert: HeifConverter,
    ) -> Result<ShareLinkImageCopy, ShareError> {
        let format = ImageFileFormat::detect(&original).ok_or_else(|| ImageError::unrecognized_format(&original))?;
        let decoded = match decode_photo(&original, limits, convert) {
            Ok(decoded) => decoded,
            // An original can be shared without decoding it. It then has no thumbnails.
            Err(_) if keep_original => DecodedPhoto::Unsupported,
            Err(error) => return Err(error.into()),
        };
        let mut copy = ShareLinkImageCopy {
            name: sanitize_name(name),
            original_hash: OriginalImageHash::from_bytes(&original),
            bytes: original,
            is_smaller: false,
            dimensions: decoded.image().map(DownscaledImage::original_dimensions),
            sharp_thumbnail: decoded.image().map(|image| image.grid_thumbnail().into()),
            blurred_thumbnail: decoded.image().map(|image| image.preview(PreviewKind::Blurred).into()),
            warnings: Vec::new(),
        };
        if !keep_original {
            match decoded {
                DecodedPhoto::Still(image) => copy.convert_to_jpeg(&image),
                // An animation, or an image that could not be decoded, keeps its format.
                other => copy.strip_metadata_and_warn(format, other)?,
            }
        }
        limits.check_original(copy.size())?;
        Ok(copy)
    }

    /// Names the image that the file was decrypted from, if any. A cleaned file does not have its photo's hash.
    #[must_use]
    pub(crate) fn decrypted_from(self, entry: Option<&CatalogEntry>) -> ShareLinkImageCopy {
        match entry {
            Some(entry) if entry.is_cleaned() => ShareLinkImageCopy { original_hash: entry.contents(), ..self },
            _ => self,
        }
    }

    /// Replaces the file with a screen-sized JPEG, which has no metadata.
    fn convert_to_jpeg(&mut self, image: &DownscaledImage) {
        // Color code points mark HDR or wide-gamut color, which the JPEG does not preserve.
        if has_color_code_points(&self.bytes) {
            self.warn(WarningKind::ColorLost);
        }
        let stem = Path::new(&self.name).file_stem().unwrap_or_default();
        self.name = format!("{}.jpg", stem.display());
        self.bytes = image.to_jpeg().into();
        self.dimensions = Some(image.dimensions());
        self.is_smaller = true;
    }

    /// Strips the metadata of a file that keeps its format, and records what the sender needs to know.
    fn strip_metadata_and_warn(&mut self, format: ImageFileFormat, decoded: DecodedPhoto) -> Result<(), ShareError> {
        // Some camera raw formats are TIFF files with another extension. Their sensor data is in the metadata, so they
        // cannot be stripped.
        let is_camera_raw = format == ImageFileFormat::Tiff && !format.extension(&self.name).starts_with("tif");
        let stripped = if is_camera_raw { None } else { strip_metadata(&self.bytes) };
        let is_stripped = stripped.is_some();
        if let Some(stripped) = stripped {
            self.bytes = stripped.into();
        } else if let Some(corruption) = detect_corruption(&self.bytes) {
            return Err(corruption.into());
        } else if let Some(cleaned) =
            remove_location(&self.bytes).map_err(|_| ShareError::LinkLocationNotRemoved { format })?
        {
            self.bytes = cleaned.into();
        }

        if format == ImageFileFormat::Heic
            && let DecodedPhoto::Unconverted(error) = decoded
        {
            self.warn(WarningKind::Unconverted(error));
            return Ok(());
        }

        // An ordinary JPEG goes through `convert_to_jpeg` instead. A JPEG that gets here is a rare variant that could
        // not be decoded, so browsers may not display it either.
        let may_not_display = matches!(format, ImageFileFormat::Heic | ImageFileFormat::Tiff | ImageFileFormat::Jpeg);
        if !is_stripped {
            self.warn(WarningKind::MetadataRetained);
        } else if may_not_display {
            self.warn(WarningKind::MayNotDisplay);
        }
        Ok(())
    }

    fn warn(&mut self, kind: WarningKind) {
        self.warnings.push(LinkImageWarning { name: self.name.clone(), kind });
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
    kind: WarningKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum WarningKind {
    MetadataRetained,
    Unconverted(ConversionError),
    MayNotDisplay,
    ColorLost,
}

impl fmt::Display for LinkImageWarning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        const EXPORT: &str = "export it as a standard JPEG and share that instead";
        let name = &self.name;
        match &self.kind {
            WarningKind::MetadataRetained => write!(
                formatter,
                "{name} is shared without a location but with its other metadata, and browsers may not display it; \
                 hint: {EXPORT}"
            ),
            WarningKind::Unconverted(error) => {
                let hint = match error {
                    ConversionError::NotInstalled => {
                        "install libheif-examples (Debian, Ubuntu) or libheif-tools (Fedora), or export the photo as a \
                         JPEG, then share it again"
                    }
                    ConversionError::Failed(_) => {
                        "install libheif's HEVC decoder (libheif-plugin-libde265), or export the photo as a JPEG"
                    }
                };
                write!(formatter, "{name} is shared as HEIC, which only Safari displays ({error}); hint: {hint}")
            }
            WarningKind::ColorLost => write!(
                formatter,
                "{name} has HDR or wide-gamut color, and will look flat through the link; hint: {EXPORT}; hint: or \
                 add --original to send the file with its metadata"
            ),
            WarningKind::MayNotDisplay => {
                write!(formatter, "{name} is shared in a format that browsers may not display; hint: {EXPORT}")
            }
        }
    }
}

#[cfg(test)]
mod tests;
