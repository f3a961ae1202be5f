//! The errors of Raft.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::id::{MemberId, Term};
use image_cloud_base::protocol::codec::CodecError;
use image_cloud_base::protocol::status::Leadership;
use thiserror::Error;

/// Why Raft cannot run, or runs no longer.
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
    /// The disk failed while Raft ran: it is full or read-only, or a sync failed. A failed sync is not repeated. The node must end.
    #[error("node {node}: its disk has failed ({error}): make space or mend it, then start the node again")]
    Disk { node: MemberId, error: String },
    /// Raft stopped because of a bug. The node must end. Writes that it acknowledged are safe on the other nodes.
    #[error("node {node}: raft has stopped: {error}")]
    Stopped { node: MemberId, error: String },
}

/// Why a campaign did not begin: Raft could not be asked to confirm this node as leader, or refused at once.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CampaignError {
    #[error("raft did not answer within {} ms", .0.as_millis())]
    Hung(Duration),
    #[error(transparent)]
    Stopped(#[from] RaftError),
    #[error("an agreed death must name the leadership that was found vacant")]
    NoVacancy,
    /// The nodes agreed on the death of an earlier leader: there is a later term or another leader by now.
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

/// Why leadership was not handed over.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum HandOverError {
    #[error("raft did not answer within {} ms", .0.as_millis())]
    Hung(Duration),
    #[error(transparent)]
    Stopped(#[from] RaftError),
    #[error("this node does not lead")]
    NotLeader,
    #[error("node {to} is not another voter")]
    NotAVoter { to: MemberId },
    /// The other node is down or far behind. If it led, the cluster could take no writes.
    #[error("node {to} is not ready to lead: {why}")]
    NotReady { to: MemberId, why: String },
}

/// Why the state was not hashed.
#[derive(Debug, Error)]
pub enum HashError {
    /// Another hash is being computed. There is only one at a time, because each keeps a core busy.
    #[error("the state is being hashed for somebody else: try again")]
    Busy,
    /// The state could not be encoded, which is a bug.
    #[error(transparent)]
    Codec(#[from] CodecError),
}

fn full(limit: u64) -> String {
    match limit {
        0 => "too little room is left on the disk of the node that leads: make room there (`client status` shows it), or delete keys".to_owned(),
        limit => format!("the ledger is full: it may hold {} MiB (limits.ledger_mib); delete keys or remove images first", limit >> 20),
    }
}

/// Why a command is not known to be committed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// Another node leads, or nobody. The command was not taken.
    #[error("{}", .leader.map_or_else(|| "no node leads now".to_owned(), |leader| format!("node {leader} leads")))]
    NotLeader {
        /// The leader, if known.
        leader: Option<MemberId>,
    },
    /// No majority answers. The command was not taken.
    #[error("no quorum: no majority of the nodes answers")]
    NoQuorum,
    /// Too many writes wait already. The command was not taken.
    #[error("too many writes wait already")]
    Overloaded,
    /// The ledger holds as much as it may. The command was not taken.
    #[error("{}", full(*.limit))]
    Full {
        /// How much it may hold, in bytes; 0 if it is the disk that is full.
        limit: u64,
    },
    /// The command was forwarded to a leader that was lost or replaced before it answered. The command may be committed all the same.
    #[error("its leader was lost before it answered")]
    LeaderLost,
    /// The command may or may not be committed later: repeat it with the same request id.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// Raft has stopped.
    #[error(transparent)]
    Stopped(#[from] RaftError),
}
