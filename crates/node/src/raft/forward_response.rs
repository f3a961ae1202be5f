//! The leader's reply to a write that another member forwarded, in the form in which it is sent.

use image_cloud_base::protocol::ledger::Answer;
use image_cloud_base::protocol::user::UserKeys;
use serde::{Deserialize, Serialize};

use crate::raft::error::ProposeError;

/// The answer to a write, and the keys that the calling user had when it was applied, or later ones. What the answer holds for the user is
/// sealed to these keys and no others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    pub answer: Answer,
    /// `None` if the caller was not a user.
    pub keys: Option<UserKeys>,
}

/// Why the leader did not carry out a write: a [`ProposeError`] in the form in which it is sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotWritten {
    /// Another node leads, or none does.
    NotLeader,
    /// No majority answers.
    NoQuorum,
    /// Too many writes wait already.
    Overloaded,
    /// The ledger has reached its size limit.
    Full {
        /// The size limit, in bytes.
        limit: u64,
    },
    /// The write may or may not be committed later.
    Unknown(String),
}

impl From<ProposeError> for NotWritten {
    fn from(error: ProposeError) -> NotWritten {
        match error {
            ProposeError::NotLeader { .. } => NotWritten::NotLeader,
            ProposeError::NoQuorum => NotWritten::NoQuorum,
            ProposeError::Overloaded => NotWritten::Overloaded,
            ProposeError::Full { limit } => NotWritten::Full { limit },
            ProposeError::Unknown(why) => NotWritten::Unknown(why),
            error @ (ProposeError::LeaderLost | ProposeError::Stopped(_)) => NotWritten::Unknown(error.to_string()),
        }
    }
}

impl From<NotWritten> for ProposeError {
    fn from(error: NotWritten) -> ProposeError {
        match error {
            // The reply does not say which node leads now.
            NotWritten::NotLeader => ProposeError::NotLeader { leader: None },
            NotWritten::NoQuorum => ProposeError::NoQuorum,
            NotWritten::Overloaded => ProposeError::Overloaded,
            NotWritten::Full { limit } => ProposeError::Full { limit },
            NotWritten::Unknown(why) => ProposeError::Unknown(why),
        }
    }
}
