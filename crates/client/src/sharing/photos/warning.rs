//! What an owner should know about their record, although the command has done its work.

use std::fmt;

use image_cloud_base::units::format::pluralize;

pub enum RecordWarning {
    /// Blocks were applied again. `example` is the name of one of the images.
    ClosedAgain { images: usize, example: String },
    /// A command that took nothing away could not exchange the record.
    NotExchanged { reason: String },
}

impl fmt::Display for RecordWarning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecordWarning::ClosedAgain { images, example } => write!(
                formatter,
                "took away access to {} again, such as {example}, because a restore or a concurrent command had undone \
                 that",
                pluralize(*images as u64, "image", "images")
            ),
            RecordWarning::NotExchanged { reason } => write!(
                formatter,
                "your computers may not see each other's latest shares until `client images` runs here without this \
                 warning: {reason}"
            ),
        }
    }
}
