//! Error types of the Raft layer.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_protocol::codec::CodecError;
use image_cloud_protocol::id::{MemberId, Term};
use image_cloud_protocol::status::ElectedCoordinator;
use thiserror::Error;

/// A fatal error that prevents Raft from starting or stops it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RaftError {
    #[error("node {node}: cannot {what} {path}: {error}")]
    Directory { node: MemberId, what: &'static str, path: PathBuf, error: String },
    #[error(
        "node {node}: {path} is corrupt ({error}); hint: move the node's directory aside, start the node with an \
         empty one, and run `client members replace {} ADDRESS` (do not restore a copy of the directory: the cluster \
         rejects stale data). If the other nodes cannot form a majority, keep the directory and see docs/backup.md \
         instead", .node.node
    )]
    Corrupt { node: MemberId, path: PathBuf, error: String },
    #[error("node {node}: invalid Raft timing settings: {error}")]
    Settings { node: MemberId, error: String },
    /// The disk failed at run time: it is full or read-only, or an fsync failed. A failed fsync is never retried. The
    /// node must exit.
    #[error("node {node}: disk failure: {error}; hint: free up space or repair the disk, then restart the node")]
    Disk { node: MemberId, error: String },
    /// Raft stopped because of a bug. The node must exit. Writes that it acknowledged are safe on the other nodes.
    #[error("node {node}: Raft stopped: {error}")]
    Stopped { node: MemberId, error: String },
}

/// Failure to start a campaign, this node's attempt to become leader. Raft was unavailable or rejected the request
/// immediately.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ElectionCampaignError {
    #[error("Raft did not respond within {} ms", .0.as_millis())]
    Hung(Duration),
    #[error(transparent)]
    Stopped(#[from] RaftError),
    /// The campaign lacks its *vacancy*: the leader and term whose failure a quorum has confirmed.
    #[error("a campaign after a confirmed failure must specify the failed leader")]
    NoVacancy,
    /// The confirmed failure is outdated: there is already a later term or a different leader.
    #[error("the confirmed failure of node {} in term {} is outdated (this node has seen term {latest})", .vacancy.node, .vacancy.term)]
    Moved { vacancy: ElectedCoordinator, latest: Term },
    #[error("cannot initialize a cluster without members")]
    NoMembers,
    #[error("the cluster is already initialized (this node is in term {term})")]
    AlreadyInitialised { term: Term },
    #[error("node {me} is not one of the initial members")]
    NotAMember { me: MemberId },
    #[error("Raft rejected the campaign: {0}")]
    Refused(String),
}

/// Failure to start a leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LeadershipTransferError {
    #[error("Raft did not respond within {} ms", .0.as_millis())]
    Hung(Duration),
    #[error(transparent)]
    Stopped(#[from] RaftError),
    #[error("this node is not the leader")]
    NotLeader,
    #[error("node {to} is not one of the other voters")]
    NotAVoter { to: MemberId },
    /// The target is down or far behind. As leader, it could not accept writes.
    #[error("node {to} is not ready to become leader: {why}")]
    NotReady { to: MemberId, why: String },
}

/// Failure to hash the state.
#[derive(Debug, Error)]
pub(crate) enum StateHashError {
    /// Another hash is in progress. Only one runs at a time, because each occupies a CPU core.
    #[error("a state hash is already being computed; hint: retry later")]
    Busy,
    /// The state could not be encoded, which indicates a bug.
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// A proposed command was rejected, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// This node is not the leader. The command was not accepted.
    #[error("{}", not_leader_message(*.leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<MemberId>,
    },
    /// No quorum is reachable, or it responds too slowly. The command was not accepted.
    #[error("no quorum: a majority of the nodes is unreachable")]
    NoQuorum,
    /// Too many writes are pending. The command was not accepted.
    #[error("too many pending writes")]
    Overloaded,
    /// The ledger (the replicated state) or the disk is full. The command was not accepted.
    #[error("{}", full_message(*.limit))]
    Full {
        /// The ledger's size limit in bytes, or 0 if the disk is full.
        limit: u64,
    },
    /// The command was forwarded, but the leader failed or was replaced before it responded. The command may still be
    /// committed.
    #[error("lost contact with the leader before it responded")]
    LeaderLost,
    /// The command may or may not be committed. Retry it with the same request ID.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// Raft has stopped.
    #[error(transparent)]
    Stopped(#[from] RaftError),
}

pub(super) fn not_leader_message(leader: Option<MemberId>) -> String {
    match leader {
        Some(leader) => format!("node {leader} is the leader"),
        None => "there is currently no leader".to_owned(),
    }
}

/// Describes [`ProposeError::Full`], whose `limit` is 0 if the disk is full.
fn full_message(limit: u64) -> String {
    match limit {
        0 => "not enough disk space on the coordinator or its followers; hint: free up space on the nodes that \
             `client status` names, or delete keys"
            .to_owned(),
        limit => format!(
            "the ledger has reached its limit of {} MiB (limits.ledger_mib); hint: delete keys or remove images",
            limit / (1024 * 1024)
        ),
    }
}

/// Returns the error for a write that may have waited through a pause of this process. The outcome is unknown, because
/// the client may have retried the write on another node.
pub(crate) fn stale_write_error() -> ProposeError {
    ProposeError::Unknown("the node was paused, and the request may be out of date".to_owned())
}
