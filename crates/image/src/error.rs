//! Errors from labeling and sealing. Each message is a single line that includes a next step.

use image_cloud_base::id::KeyId;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::units::format::format_size;
use thiserror::Error;

use crate::format::Format;

/// The reason an image was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ImageError {
    #[error(
        "this is no picture of a known kind (PNG, JPEG, WebP, HEIC, AVIF, GIF, TIFF, BMP, JPEG XL or most cameras' raw files): convert it to one of these first"
    )]
    NotAnImage,
    #[error("the file is empty: save it again, or fetch it again from where it came from")]
    Empty,
    /// The file to unseal is not an image at all.
    #[error("this is no locked picture: unpack it if it is packed, or fetch the file again from where it came from")]
    NotALockedPicture,
    #[error("{format} pictures cannot be labelled, only PNG, JPEG and WebP can: save it as one of these first")]
    NotDecoded { format: Format },
    #[error("this kind of JPEG cannot be labelled: save it anew")]
    UnusualJpeg,
    #[error("the {format} file is cut short: fetch a complete copy")]
    Truncated { format: Format },
    #[error("the {format} file is damaged ({reason}): fetch a good copy")]
    Damaged { format: Format, reason: String },
    #[error("the {format} file is animated, a labelled picture has one frame: save a single frame and label that")]
    Animated { format: Format },
    #[error(
        "the {what} takes {}, the limit is {}: make it smaller, or raise it under [limits] in the configuration", format_size(*.have), format_size(*.limit)
    )]
    TooLarge { what: &'static str, have: u64, limit: u64 },
    #[error(
        "{width} x {height} pixels are over the limit of {pixels} and {side} a side: scale the picture down, or raise limits.megapixels and \
         limits.side"
    )]
    TooManyPixels { width: u32, height: u32, pixels: u64, side: u32 },
    #[error(
        "the picture cannot hold the label: need {need_bytes} bytes, have {have_bytes} (pixels that are not opaque hold nothing); use a larger picture or name fewer users"
    )]
    CarrierTooSmall { need_bytes: u64, have_bytes: u64 },
    #[error("this picture is locked, and a label would destroy what is in it: label the original, and lock that")]
    Locked,
    #[error("the label takes {have} bytes, the limit is {limit}: name fewer users")]
    LabelTooLong { have: u64, limit: u64 },
    #[error("the picture carries no label: it was never labelled, or was scaled or recompressed since")]
    NoLabel,
    #[error("this picture is not locked: it never was, or it was scaled or recompressed since")]
    NotSealed,
    /// The image shows the banner of a sealed image, but contains no data.
    #[error("this copy was changed on its way (recompressed, scaled or reduced in colours): ask for the original file")]
    ChangedCopy,
    #[error("this picture was locked in the form {found}, this program reads form {known}: update the program")]
    WrongVersion { found: u8, known: u8 },
    #[error(
        "this picture was locked under the cluster key {file}, this is key {own}: use the key of the cluster that locked it"
    )]
    WrongKey { file: KeyId, own: KeyId },
    #[error(
        "this image is locked under the cluster key {key}, which was retired: ask its owner to lock the original again"
    )]
    RetiredKey { key: KeyId },
    #[error("this locked picture is damaged, or its {part} was altered: fetch the file again from where it came from")]
    Tampered { part: &'static str },
    #[error("the file name takes {have} bytes, the limit is {limit}: shorten it")]
    NameTooLong { have: usize, limit: usize },
    #[error("{have} readers are named, a picture has at most {limit}: name fewer")]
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

    /// Returns the HTTP error body, with `need` and `have` set for size errors.
    pub fn problem(&self) -> Problem {
        let mut problem = Problem::new(self.code(), self.to_string());
        match *self {
            ImageError::CarrierTooSmall { need_bytes, have_bytes } => {
                problem.need = Some(need_bytes);
                problem.have = Some(have_bytes);
            }
            ImageError::TooLarge { have, limit, .. } | ImageError::LabelTooLong { have, limit } => {
                problem.need = Some(have);
                problem.have = Some(limit);
            }
            _ => {}
        }
        problem
    }
}
