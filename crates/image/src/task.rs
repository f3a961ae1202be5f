//! The image operations that a node can perform.

use image_cloud_base::protocol::job::{Label, SealForm};

use crate::header::Terms;

/// An image operation and its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// Seals the image.
    Seal {
        /// The output format.
        form: SealForm,
        /// The file name to store in the wrap.
        name: String,
        /// The access terms.
        terms: Terms,
    },
    /// Labels the image.
    Label {
        /// The label to embed.
        label: Label,
        /// The output format.
        form: SealForm,
    },
}
