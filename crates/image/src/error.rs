//! Errors from labeling and sealing. Each message is a single line that includes a next step.
//!
//! *Labeling* embeds user names and a quota in the pixels of an image, the *carrier*. *Sealing* encrypts an image. In
//! the variant names, "locked" and "sealed" both mean encrypted.

use image_cloud_protocol::id::KeyId;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::units::format::format_size;
use thiserror::Error;

use crate::file_format::ImageFileFormat;

/// The reason an image was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ImageError {
    /// The file to label or seal is not in a supported image format.
    #[error(
        "unsupported image format; hint: convert the file to PNG, JPEG, WebP, HEIC, AVIF, GIF, TIFF, BMP or JPEG XL \
         (most camera raw formats also work)"
    )]
    NotAnImage,
    #[error("file is empty; hint: save or download it again")]
    Empty,
    /// Like [`ImageError::NotAnImage`], but for a file to unseal, which needs a different hint.
    #[error("file is not an encrypted image; hint: extract it if it is an archive, or download it again")]
    NotALockedPicture,
    /// The format is recognized, but this crate has no decoder for it.
    #[error("cannot label {format} images; hint: convert the image to PNG, JPEG or WebP first")]
    NotDecoded { format: ImageFileFormat },
    #[error("cannot label this JPEG variant; hint: save the image again in an image editor")]
    UnusualJpeg,
    #[error("{format} file is truncated; hint: download a complete copy")]
    Truncated { format: ImageFileFormat },
    #[error("{format} file is corrupt ({reason}); hint: download an intact copy")]
    Damaged { format: ImageFileFormat, reason: String },
    #[error("cannot label an animated {format} file; hint: export a single frame and label that")]
    Animated { format: ImageFileFormat },
    #[error(
        "{what} is {}, which exceeds the limit of {}; hint: reduce its size, or raise the limit under [limits] in \
         the configuration", format_size(*.have), format_size(*.limit)
    )]
    TooLarge { what: &'static str, have: u64, limit: u64 },
    #[error(
        "image is {width} x {height} pixels, which exceeds the limit of {pixels} pixels or {side} per side; hint: \
         scale the image down, or raise limits.megapixels and limits.side"
    )]
    TooManyPixels { width: u32, height: u32, pixels: u64, side: u32 },
    #[error(
        "image is too small for the label: need {need_bytes} bytes, have {have_bytes} (only opaque pixels hold \
         data); hint: use a larger image or list fewer users"
    )]
    CarrierTooSmall { need_bytes: u64, have_bytes: u64 },
    /// The image to label is already sealed.
    #[error(
        "cannot label an encrypted image without destroying its contents; hint: label the original, then encrypt it"
    )]
    Locked,
    #[error("label is {have} bytes, which exceeds the limit of {limit}; hint: list fewer users")]
    LabelTooLong { have: u64, limit: u64 },
    #[error("image has no label: it was never labeled, or has since been scaled or recompressed")]
    NoLabel,
    /// The file to unseal is an image, but has no sealed data.
    #[error("image is not encrypted, or has been scaled or recompressed since it was encrypted")]
    NotSealed,
    /// The image shows the banner of a sealed image, but contains no data.
    #[error(
        "this copy was altered in transit (recompressed, scaled or color-reduced); hint: ask for the original file"
    )]
    ChangedCopy,
    #[error(
        "image uses encryption format version {found}, but this binary supports version {known}; hint: upgrade to a \
         newer release"
    )]
    WrongVersion { found: u8, known: u8 },
    #[error(
        "image was encrypted with cluster key {file}, not {own}; hint: use the key of the cluster that encrypted it"
    )]
    WrongKey { file: KeyId, own: KeyId },
    #[error(
        "image was encrypted with cluster key {key}, which was retired; hint: ask its owner to encrypt the original \
         again"
    )]
    RetiredKey { key: KeyId },
    #[error("encrypted image is corrupt, or its {part} was modified; hint: download the file again")]
    Tampered { part: &'static str },
    #[error("file name is {have} bytes, which exceeds the limit of {limit}; hint: shorten the name")]
    NameTooLong { have: usize, limit: usize },
    #[error("image has {have} recipients, which exceeds the limit of {limit} per image; hint: list fewer recipients")]
    TooManyRights { have: usize, limit: usize },
}

impl ImageError {
    /// Returns the error for a file in no supported image format.
    pub const fn unrecognized_format(file: &[u8]) -> ImageError {
        if file.is_empty() { ImageError::Empty } else { ImageError::NotAnImage }
    }

    /// Returns the HTTP problem code for this error.
    pub const fn code(&self) -> ProblemCode {
        match self {
            ImageError::TooLarge { .. } | ImageError::TooManyPixels { .. } | ImageError::LabelTooLong { .. } => {
                ProblemCode::TooLarge
            }
            ImageError::CarrierTooSmall { .. } => ProblemCode::CarrierTooSmall,
            ImageError::NameTooLong { .. } | ImageError::TooManyRights { .. } => ProblemCode::BadRequest,
            ImageError::WrongKey { .. } | ImageError::RetiredKey { .. } => ProblemCode::WrongCluster,
            _ => ProblemCode::BadImage,
        }
    }

    /// Returns the HTTP error body, which for size errors has the bytes required (`need`) and available (`have`).
    pub fn problem(&self) -> ProblemDetails {
        let mut problem = ProblemDetails::new(self.code(), self.to_string());
        match *self {
            ImageError::CarrierTooSmall { need_bytes, have_bytes } => {
                problem.need = Some(need_bytes);
                problem.have = Some(have_bytes);
            }
            // These variants use `have` for the size of the input, which the response reports as `need`.
            ImageError::TooLarge { have: input_bytes, limit, .. }
            | ImageError::LabelTooLong { have: input_bytes, limit } => {
                problem.need = Some(input_bytes);
                problem.have = Some(limit);
            }
            _ => {}
        }
        problem
    }
}
