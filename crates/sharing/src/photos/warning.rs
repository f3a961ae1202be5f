//! What an owner should know about their record, although the command has done its work.

use std::collections::BTreeSet;
use std::fmt;

const MAX_LISTED: usize = 10;

pub enum RecordWarning {
    /// Blocks were applied again, to the images with these names.
    ClosedAgain { names: BTreeSet<String> },
    /// A command that took nothing away could not exchange the record.
    NotExchanged { reason: String },
}

impl fmt::Display for RecordWarning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecordWarning::ClosedAgain { names } => {
                let mut listed = Vec::from_iter(names.iter().take(MAX_LISTED).map(String::as_str)).join(", ");
                if names.len() > MAX_LISTED {
                    listed += &format!(" and {} more", names.len() - MAX_LISTED);
                }
                write!(
                    formatter,
                    "took away access to {listed} again, because a restore or another computer had undone that; hint: \
                     to give a photo back, share it with --restore"
                )
            }
            RecordWarning::NotExchanged { reason } => write!(
                formatter,
                "your computers may not see each other's latest shares yet: {reason}; hint: `client images` tries again"
            ),
        }
    }
}
