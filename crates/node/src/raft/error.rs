//! Error types of the Raft layer.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::id::{MemberId, Term};
use image_cloud_base::protocol::codec::CodecError;
use image_cloud_base::protocol::status::Leadership;
use thiserror::Error;

/// A fatal error that prevents Raft from starting or stops it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RaftError {
    #[error("node {node}: cannot {what} {path}: {error}")]
    Directory { node: MemberId, what: &'static str, path: PathBuf, error: String },
    #[error(
        "node {node}: {path} is damaged ({error}): move the node's directory away, start it with an empty one, and take it in with `client members \
         replace {} ADDRESS`; do not restore a backup, as the cluster refuses older copies of a node's data", .node.node
    )]
    Corrupt { node: MemberId, path: PathBuf, error: String },
    #[error("node {node}: the timing of Raft is impossible: {error}")]
    Settings { node: MemberId, error: String },
    /// The disk failed at run time: it is full or read-only, or an fsync failed. A failed fsync is never retried. The
    /// node must exit.
    #[error("node {node}: its disk has failed ({error}): make space or mend it, then start the node again")]
    Disk { node: MemberId, error: String },
    /// Raft stopped because of a bug. The node must exit. Writes that it acknowledged are safe on the other nodes.
    #[error("node {node}: raft has stopped: {error}")]
    Stopped { node: MemberId, error: String },
}

/// Failure to start a campaign: Raft was unavailable or rejected the request immediately.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CampaignError {
    #[error("raft did not answer within {} ms", .0.as_millis())]
    Hung(Duration),
    #[error(transparent)]
    Stopped(#[from] RaftError),
    #[error("an agreed death must name the leadership that was found vacant")]
    NoVacancy,
    /// The confirmed failure is outdated: there is already a later term or a different leader.
    #[error("the agreement was about node {} in term {}, this node has seen term {latest}", .vacancy.node, .vacancy.term)]
    Moved { vacancy: Leadership, latest: Term },
    #[error("to initialise, name the members")]
    NoMembers,
    #[error("the cluster has begun already: this node is in term {term}")]
    AlreadyInitialised { term: Term },
    #[error("node {me} is not among the members that it should begin with")]
    NotAMember { me: MemberId },
    #[error("raft said no: {0}")]
    Refused(String),
}

/// Failure to start a leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LeadershipTransferError {
    #[error("raft did not answer within {} ms", .0.as_millis())]
    Hung(Duration),
    #[error(transparent)]
    Stopped(#[from] RaftError),
    #[error("this node does not lead")]
    NotLeader,
    #[error("node {to} is not another voter")]
    NotAVoter { to: MemberId },
    /// The target is down or far behind. As leader, it could not accept writes.
    #[error("node {to} is not ready to lead: {why}")]
    NotReady { to: MemberId, why: String },
}

/// Failure to hash the state.
#[derive(Debug, Error)]
pub enum HashError {
    /// Another hash is in progress. Only one runs at a time, because each occupies a CPU core.
    #[error("the state is being hashed for somebody else: try again")]
    Busy,
    /// The state could not be encoded, which indicates a bug.
    #[error(transparent)]
    Codec(#[from] CodecError),
}

fn full_message(limit: u64) -> String {
    match limit {
        0 => "too little room is left on the disk of the node that leads: make room there (`client status` shows it), or delete keys".to_owned(),
        limit => format!("the ledger is full: it may hold {} MiB (limits.ledger_mib); delete keys or remove images first", limit >> 20),
    }
}

/// A proposed command was rejected, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// This node is not the leader. The command was not accepted.
    #[error("{}", .leader.map_or_else(|| "no node leads now".to_owned(), |leader| format!("node {leader} leads")))]
    NotLeader {
        /// The leader, if known.
        leader: Option<MemberId>,
    },
    /// No quorum is reachable. The command was not accepted.
    #[error("no quorum: no majority of the nodes answers")]
    NoQuorum,
    /// Too many writes are pending. The command was not accepted.
    #[error("too many writes wait already")]
    Overloaded,
    /// The ledger or the disk is full. The command was not accepted.
    #[error("{}", full_message(*.limit))]
    Full {
        /// The ledger's size limit in bytes, or 0 if the disk is full.
        limit: u64,
    },
    /// The command was forwarded, but the leader failed or was replaced before it responded. The command may still be
    /// committed.
    #[error("its leader was lost before it answered")]
    LeaderLost,
    /// The command may or may not be committed. Retry it with the same request ID.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// Raft has stopped.
    #[error(transparent)]
    Stopped(#[from] RaftError),
}
