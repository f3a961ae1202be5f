//! The status of a node, and of the other nodes as it sees them.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{Incarnation, Load, LogPosition, NodeId, Term};
use crate::protocol::cluster_version::Level;
use crate::protocol::election_cause::Cause;
use crate::protocol::forward_compat::{if_known, known_items};
use crate::protocol::network_faults::LinkFault;

/// The life of a node: Active → Failed → Recovering → Active, and Stopping at the end. It starts in Recovering.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Takes part in everything.
    Active,
    /// Ignores all communication (a simulated failure).
    Failed,
    /// Votes and appends, takes no jobs until its state is in sync.
    Recovering,
    /// It was told to stop: finishes its jobs, takes no new ones, leads no more.
    Stopping,
}

impl fmt::Display for NodeState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            NodeState::Active => "Active",
            NodeState::Failed => "Failed",
            NodeState::Recovering => "Recovering",
            NodeState::Stopping => "Stopping",
        })
    }
}

/// The part that a node plays in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RaftRole {
    /// Confirmed by a majority in its term.
    Leader,
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Gets the log, does not vote.
    Learner,
}

impl fmt::Display for RaftRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            RaftRole::Leader => "leader",
            RaftRole::Follower => "follower",
            RaftRole::Candidate => "candidate",
            RaftRole::Learner => "learner",
        })
    }
}

/// Who coordinates, since which term. A fact only when Raft has confirmed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct Leadership {
    /// The term in which a majority voted for the node.
    pub term: Term,
    /// The coordinator.
    pub node: NodeId,
}

/// How a node knows that its data is an older copy of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct OldCopy {
    /// Where its log ends.
    pub has: LogPosition,
    /// Up to where it had confirmed the log to the leader.
    pub had: LogPosition,
}

impl OldCopy {
    /// Tells the operator what happened and what to do.
    pub fn advice(&self, node: NodeId, address: &str) -> String {
        let OldCopy { has, had } = self;
        format!(
            "node {node} has an older copy of its data (its log ends at {has}, and it had confirmed {had}), so it keeps out. Stop it, delete \
             the copy with `cloud-node reset {node} --yes`, start it, and take it in with `client members replace {node} {address}`"
        )
    }
}

/// Answer of `GET /api/v1/status`: one node, by its own word.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeStatus {
    /// The node.
    pub node: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Its HTTP address, `host:port`.
    pub address: String,
    /// Version of the program.
    pub version: String,
    /// The cluster's level, as far as the node knows; a release that does not say it knows the oldest only.
    #[serde(default)]
    pub level: Level,
    /// The newest level that the program knows. When all know a later one than the cluster's, the upgrade can be finished.
    #[serde(default)]
    pub newest_level: Level,
    /// Active, Failed, Recovering or Stopping.
    pub state: NodeState,
    /// Whether it was shut down by command: its process lives, and it takes part in nothing until it is told to restart.
    #[serde(default)]
    pub stands_by: bool,
    /// Whether it keeps out of the cluster because this incarnation of its data directory does not vote: it waits to be taken in.
    #[serde(default)]
    pub is_outsider: bool,
    /// Set if it keeps out because its data is an older copy of its own, for example a restored backup.
    #[serde(default)]
    pub old_copy: Option<OldCopy>,
    /// The nodes whose data is lost or an older copy, if no majority of the members is left without them; else empty.
    #[serde(default)]
    pub lost_majority: Vec<NodeId>,
    /// Its part in Raft.
    pub role: RaftRole,
    /// Its term.
    pub term: Term,
    /// The confirmed coordinator that it knows. A node that leads knows none while no majority confirms it.
    pub coordinator: Option<Leadership>,
    /// Milliseconds for which no majority has confirmed a leader, as far as the node knows; none if one has within the last second.
    #[serde(default)]
    pub without_quorum_ms: Option<u64>,
    /// Why that one was elected, once its record has come through the log.
    #[serde(default, deserialize_with = "if_known")]
    pub cause: Option<Cause>,
    /// Its load in jobs per worker.
    pub load: Load,
    /// Image workers.
    pub workers: u32,
    /// Jobs that wait for a worker.
    pub queued: u32,
    /// Jobs that a worker is doing.
    pub running: u32,
    /// Jobs done since the start.
    pub jobs_done: u64,
    /// Jobs refused as Busy since the start.
    pub jobs_refused: u64,
    /// Answers given from the cache of repeated request ids.
    pub repeats_answered: u64,
    /// Placements made as coordinator since the start.
    pub placements: u64,
    /// Entries of the log known to be committed (index of the last one + 1).
    pub commit: u64,
    /// Entries applied.
    pub applied: u64,
    /// Where its log ends.
    pub last_log: LogPosition,
    /// Milliseconds since the start.
    pub uptime_ms: u64,
    /// Processor time used since the start, in milliseconds.
    pub cpu_ms: u64,
    /// Resident memory in bytes, now.
    pub memory_bytes: u64,
    /// The cluster id in hexadecimal, once the node has learned it.
    pub cluster_id: Option<String>,
    /// The simulated faults of its links; empty when all are as good as new.
    #[serde(default, deserialize_with = "known_items")]
    pub faults: Vec<LinkFault>,
    /// As leader: members whose clocks are wrong.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wrong_clocks: Vec<WrongClock>,
    /// What the node has of everything that can run out.
    #[serde(default)]
    pub resources: Resources,
    /// What will be wrong soon, or is.
    #[serde(default, deserialize_with = "known_items", skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Warning>,
    /// The other nodes as this one sees them.
    pub peers: Vec<PeerStatus>,
}

/// What a node has of everything that can run out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Resources {
    /// What the ledger takes, in bytes.
    pub ledger_bytes: u64,
    /// What it may take (`limits.ledger_mib`).
    pub ledger_limit_bytes: u64,
    /// What is free on the disk with the node's data.
    pub disk_free_bytes: u64,
    /// The size of that disk.
    pub disk_bytes: u64,
    /// When the node's certificate ends, in milliseconds since 1970.
    pub certificate_ends_unix_ms: u64,
}

/// Something that an operator should do before it is too late.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Warning {
    /// What it is about.
    pub about: WarningAbout,
    /// What is wrong, and what to do, for people.
    pub text: String,
    /// Since when, in milliseconds since 1970.
    pub since_unix_ms: u64,
}

/// What a warning is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WarningAbout {
    /// The ledger is nearly full.
    Ledger,
    /// The disk is nearly full.
    Disk,
    /// The node's certificate ends.
    Certificate,
}

/// Answer of `POST /api/v1/cluster/upgrade`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Upgraded {
    /// The cluster's level from now on.
    pub level: Level,
}

/// Answer to the commands to shut a node down and to restart it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StandbyAnswer {
    /// The node.
    pub node: NodeId,
    /// Whether it stood by when the command came.
    pub stood_by: bool,
}

/// A member's clock that is far from the date on which a majority of the clocks agrees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WrongClock {
    /// Whose.
    pub node: NodeId,
    /// By how many milliseconds it is ahead; less than 0 if it is behind.
    pub ahead_ms: i64,
}

/// Writes the difference in the largest unit that gives a number of at least two.
impl fmt::Display for WrongClock {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WrongClock { node, ahead_ms } = *self;
        let seconds = (ahead_ms.unsigned_abs() + 500) / 1000;
        let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
        let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "seconds"));
        let direction = if ahead_ms > 0 { "ahead" } else { "behind" };
        write!(formatter, "the clock of node {node} is {} {unit} {direction}", (seconds + length / 2) / length)
    }
}

/// Another node, as one node sees it by its heartbeats.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PeerStatus {
    /// The other node.
    pub node: NodeId,
    /// Where it answers HTTP, `host:port`.
    #[serde(default)]
    pub address: Option<String>,
    /// What its last heartbeat said.
    pub state: NodeState,
    /// Its load by its last heartbeat.
    pub load: Load,
    /// Milliseconds since its last heartbeat, if there ever was one.
    pub last_seen_ms: Option<u64>,
    /// Why this node cannot reach it, if it cannot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
