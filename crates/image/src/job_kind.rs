//! The image operations that a node can perform.

use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};

use crate::seal_header::ImageAccessTerms;

/// An image operation and its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageTask {
    /// Encrypts the image and embeds it in a cover image.
    Seal {
        /// The output format.
        form: SealedImageEncoding,
        /// The file name to store in the encrypted part of the header.
        name: String,
        /// The access terms.
        terms: ImageAccessTerms,
    },
    /// Embeds a label in the image's least significant bits.
    Label {
        /// The label to embed.
        label: ImageLabel,
        /// The output format.
        form: SealedImageEncoding,
    },
}
