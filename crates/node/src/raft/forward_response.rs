//! Wire format of the leader's response to a forwarded write.

use image_cloud_protocol::ledger::LedgerCommandResult;
use image_cloud_protocol::user::UserPublicKeys;
use serde::{Deserialize, Serialize};

use crate::raft::error::ProposeError;

/// The result of a write, with the caller's public keys, which the leader reads after applying the write. Secrets in
/// the result are encrypted only for these keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Written")]
pub struct AppliedWrite {
    #[serde(rename = "answer")]
    pub result: LedgerCommandResult,
    /// `None` if the caller was not a user.
    pub(crate) keys: Option<UserPublicKeys>,
}

/// Wire format of a [`ProposeError`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardError {
    /// The receiver is not the leader.
    NotLeader,
    /// The leader cannot reach a quorum.
    NoQuorum,
    /// The write queue is full.
    Overloaded,
    /// The ledger (the replicated state) or the disk is full.
    Full {
        /// The ledger's size limit in bytes, or 0 if the disk is full.
        limit: u64,
    },
    /// The write may or may not be committed later.
    Unknown(String),
}

impl From<ProposeError> for ForwardError {
    fn from(error: ProposeError) -> ForwardError {
        match error {
            ProposeError::NotLeader { .. } => ForwardError::NotLeader,
            ProposeError::NoQuorum => ForwardError::NoQuorum,
            ProposeError::Overloaded => ForwardError::Overloaded,
            ProposeError::Full { limit } => ForwardError::Full { limit },
            ProposeError::Unknown(reason) => ForwardError::Unknown(reason),
            error @ (ProposeError::LeaderLost | ProposeError::Stopped(_)) => ForwardError::Unknown(error.to_string()),
        }
    }
}

impl From<ForwardError> for ProposeError {
    fn from(error: ForwardError) -> ProposeError {
        match error {
            // The response carries no leader hint.
            ForwardError::NotLeader => ProposeError::NotLeader { leader: None },
            ForwardError::NoQuorum => ProposeError::NoQuorum,
            ForwardError::Overloaded => ProposeError::Overloaded,
            ForwardError::Full { limit } => ProposeError::Full { limit },
            ForwardError::Unknown(reason) => ProposeError::Unknown(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_reports_the_leaders_error() {
        let forward = |error: ProposeError| ProposeError::from(ForwardError::from(error));
        for error in [ProposeError::NoQuorum, ProposeError::Overloaded, ProposeError::Unknown("late".to_owned())] {
            assert_eq!(forward(error.clone()), error);
        }
        assert!(forward(ProposeError::Full { limit: 512 << 20 }).to_string().contains("limit of 512 MiB"));
        assert!(matches!(forward(ProposeError::LeaderLost), ProposeError::Unknown(_)));
    }
}
