//! Wire format of the leader's response to a forwarded write.

use image_cloud_base::protocol::ledger::Answer;
use image_cloud_base::protocol::user::UserKeys;
use serde::{Deserialize, Serialize};

use crate::raft::error::ProposeError;

/// The result of a write, with the caller's keys as of the time it was applied or later. Secrets in the result are
/// sealed only to these keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    pub answer: Answer,
    /// `None` if the caller was not a user.
    pub keys: Option<UserKeys>,
}

/// Wire format of a [`ProposeError`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotWritten {
    /// The receiver is not the leader.
    NotLeader,
    /// The leader cannot reach a quorum.
    NoQuorum,
    /// The write queue is full.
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
            // The response carries no leader hint.
            NotWritten::NotLeader => ProposeError::NotLeader { leader: None },
            NotWritten::NoQuorum => ProposeError::NoQuorum,
            NotWritten::Overloaded => ProposeError::Overloaded,
            NotWritten::Full { limit } => ProposeError::Full { limit },
            NotWritten::Unknown(why) => ProposeError::Unknown(why),
        }
    }
}
