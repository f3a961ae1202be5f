//! The image operations that a node can perform.

use image_cloud_base::protocol::job::{ImageLabel, SealedImageEncoding};

use crate::seal_header::ImageAccessTerms;

/// An image operation and its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageTask {
    /// Seals the image.
    Seal {
        /// The output format.
        form: SealedImageEncoding,
        /// The file name to store in the wrap.
        name: String,
        /// The access terms.
        terms: ImageAccessTerms,
    },
    /// Labels the image.
    Label {
        /// The label to embed.
        label: ImageLabel,
        /// The output format.
        form: SealedImageEncoding,
    },
}
