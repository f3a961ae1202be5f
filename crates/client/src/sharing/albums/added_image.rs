//! What the later steps of an edit know about an image that it adds.

use crate::sharing::{ImageSource, SharedImage};

/// An image that this edit sealed or found.
pub struct AddedImage<'a> {
    /// What the edit reports about the image.
    pub report: SharedImage,
    /// The input, if it is the original. Reading it is cheaper than unsealing the image.
    pub original: Option<&'a ImageSource>,
}
