//! What a node can do with a picture.

use image_cloud_base::protocol::job::{Label, SealForm};

use crate::header::Terms;

/// What is to be done with the image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// Seal it.
    Seal {
        /// How the result is written.
        form: SealForm,
        /// The file's name, kept inside the seal.
        name: String,
        /// Who may open the seal.
        terms: Terms,
    },
    /// Label it.
    Label {
        /// What the label says.
        label: Label,
        /// How the result is written.
        form: SealForm,
    },
}
