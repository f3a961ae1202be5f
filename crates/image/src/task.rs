//! The image operations that a node can perform.

use image_cloud_base::protocol::job::{Label, SealFormat};

use crate::header::AccessTerms;

/// An image operation and its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageTask {
    /// Seals the image.
    Seal {
        /// The output format.
        form: SealFormat,
        /// The file name to store in the wrap.
        name: String,
        /// The access terms.
        terms: AccessTerms,
    },
    /// Labels the image.
    Label {
        /// The label to embed.
        label: Label,
        /// The output format.
        form: SealFormat,
    },
}
