//! The status that a node reports about itself and its peers.
//!
//! In field names, `level` is the cluster version. Fields with `if_known` or `known_items` ignore values that only a
//! newer release knows, so that the rest of the status can still be read.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::cluster_version::ClusterVersion;
use crate::election_cause::ElectionCause;
use crate::forward_compat::{if_known, known_items};
use crate::id::{Incarnation, LogPosition, NodeId, NodeLoad, Term};
use crate::load::{AddedLoad, LoadParts, PlannedTransfer};
use crate::network_faults::NetworkLinkFault;

/// A node's lifecycle state: Active → Failed → Recovering → Active, and finally Stopping. Nodes start in Recovering.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Fully operational.
    Active,
    /// Ignores all communication (a simulated failure).
    Failed,
    /// Votes and replicates, but accepts no jobs until it has caught up.
    Recovering,
    /// Shutting down: finishes its jobs, accepts no new ones, and gives up leadership.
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

/// A node's role in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RaftRole {
    /// Elected by a majority for the current term.
    Leader,
    /// Follows a leader, or waits for one.
    Follower,
    /// Requesting votes.
    Candidate,
    /// Replicates the log without voting.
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

/// A coordinator and the term in which it was elected. Authoritative only after Raft has confirmed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename = "Leadership")]
#[schema(as = Leadership)]
pub struct ElectedCoordinator {
    /// The term in which a majority voted for the node.
    pub term: Term,
    /// The coordinator.
    pub node: NodeId,
}

/// Evidence that a node's data was rolled back to an older copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename = "OldCopy")]
#[schema(as = OldCopy)]
pub struct StaleData {
    /// The node's current last log position.
    pub has: LogPosition,
    /// The last log position that the node had acknowledged to the leader.
    pub had: LogPosition,
}

impl StaleData {
    /// Describes the problem and the recovery steps for the operator.
    pub fn recovery_message(&self, node: NodeId, address: &str) -> String {
        let StaleData { has, had } = self;
        format!(
            "node {node} cannot join the cluster because its data is stale (log ends at {has}, but it had \
             acknowledged {had}); hint: stop the node, delete its data with `cloud-node reset {node}` (in its working \
             directory, with its --data and --config options), start it again, then run `client members replace \
             {node} {address}`; hint: if the other nodes cannot form a majority, keep the data and see docs/backup.md"
        )
    }
}

/// Response body of `GET /api/v1/status`: a node's self-reported status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeStatus {
    /// The node ID.
    pub node: NodeId,
    /// The incarnation of the node's data directory.
    pub incarnation: Incarnation,
    /// The HTTP address, as `host:port`.
    pub address: String,
    /// The version of the node's binary.
    pub version: String,
    /// The cluster version known to the node. Releases that omit this field support only the oldest version.
    #[serde(default)]
    pub level: ClusterVersion,
    /// The newest cluster version that the binary supports. An upgrade can be finished once every node supports a newer
    /// version than the cluster's.
    #[serde(default)]
    pub newest_level: ClusterVersion,
    /// Active, Failed, Recovering or Stopping.
    pub state: NodeState,
    /// Whether the node is in standby after a shutdown command. The process keeps running, but is inactive until it
    /// receives a restart command.
    #[serde(default)]
    pub stands_by: bool,
    /// Whether the node is waiting to be added, because this incarnation of its data directory is not a voter.
    #[serde(default)]
    pub is_outsider: bool,
    /// Set if the node is excluded because its data is stale, for example after restoring a backup.
    #[serde(default)]
    pub old_copy: Option<StaleData>,
    /// The nodes with lost or stale data, if the remaining members do not form a majority. Otherwise empty.
    #[serde(default)]
    pub lost_majority: Vec<NodeId>,
    /// The node's Raft role.
    pub role: RaftRole,
    /// The node's current term.
    pub term: Term,
    /// The confirmed coordinator known to the node. A leader reports null while it lacks a quorum.
    pub coordinator: Option<ElectedCoordinator>,
    /// Time since the node last saw a leader confirmed by a quorum, in milliseconds. Null if that was within the last
    /// second.
    #[serde(default)]
    pub without_quorum_ms: Option<u64>,
    /// The reason the coordinator was elected, once the election record has been replicated.
    #[serde(default, deserialize_with = "if_known")]
    pub cause: Option<ElectionCause>,
    /// Load, in jobs per worker.
    pub load: NodeLoad,
    /// The parts of the load.
    #[serde(default)]
    pub load_parts: Option<LoadParts>,
    /// The temporary load added by an administrator, if any.
    #[serde(default)]
    pub added_load: Option<AddedLoad>,
    /// The countdown to a leadership transfer. Reported only by a coordinator while another node would be a better one.
    #[serde(default)]
    pub planned_transfer: Option<PlannedTransfer>,
    /// Number of image workers.
    pub workers: u32,
    /// Number of queued jobs.
    pub queued: u32,
    /// Number of running jobs.
    pub running: u32,
    /// Jobs completed since startup.
    pub jobs_done: u64,
    /// Jobs rejected as Busy since startup.
    pub jobs_refused: u64,
    /// Responses served from the deduplication cache.
    pub repeats_answered: u64,
    /// Jobs placed as coordinator since startup.
    pub placements: u64,
    /// Number of log entries known to be committed (last index + 1).
    pub commit: u64,
    /// Number of log entries applied.
    pub applied: u64,
    /// The node's last log position.
    pub last_log: LogPosition,
    /// Uptime, in milliseconds.
    pub uptime_ms: u64,
    /// CPU time used since startup, in milliseconds.
    pub cpu_ms: u64,
    /// Current resident memory, in bytes.
    pub memory_bytes: u64,
    /// The hex-encoded cluster ID, once known.
    pub cluster_id: Option<String>,
    /// The simulated link faults in effect.
    #[serde(default, deserialize_with = "known_items")]
    pub faults: Vec<NetworkLinkFault>,
    /// Members with clock skew. Reported only by the leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wrong_clocks: Vec<ClockSkew>,
    /// Resource usage and limits.
    #[serde(default)]
    pub resources: NodeResources,
    /// Warnings about current or imminent problems.
    #[serde(default, deserialize_with = "known_items", skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<NodeHealthWarning>,
    /// This node's view of its peers.
    pub peers: Vec<PeerStatus>,
}

/// A node's resource usage and limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = Resources)]
pub struct NodeResources {
    /// Ledger size, in bytes.
    pub ledger_bytes: u64,
    /// Maximum ledger size, in bytes (`limits.ledger_mib`).
    pub ledger_limit_bytes: u64,
    /// Free space on the data disk, in bytes.
    pub disk_free_bytes: u64,
    /// Total size of the data disk, in bytes.
    pub disk_bytes: u64,
    /// Expiry time of the node's certificate, in Unix milliseconds.
    pub certificate_ends_unix_ms: u64,
}

/// A condition that needs an operator's attention before it causes a failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Warning)]
pub struct NodeHealthWarning {
    /// The affected resource.
    pub about: ResourceWarningKind,
    /// Human-readable description of the problem and its remedy.
    pub text: String,
    /// Time the warning was first raised, in Unix milliseconds.
    pub since_unix_ms: u64,
}

/// The resource that a warning refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = WarningAbout)]
pub enum ResourceWarningKind {
    /// The ledger is nearly full.
    Ledger,
    /// The disk is nearly full.
    Disk,
    /// The node's certificate is about to expire.
    Certificate,
}

/// Response body of `POST /api/v1/cluster/upgrade`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Upgraded)]
pub struct ClusterUpgradeResponse {
    /// The new cluster version.
    #[serde(rename = "level")]
    pub version: ClusterVersion,
}

/// The response to a shutdown or restart command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = StandbyAnswer)]
pub struct NodeControlResponse {
    /// The node ID.
    pub node: NodeId,
    /// Whether the node was in standby before the command.
    pub stood_by: bool,
}

/// A member whose clock differs significantly from the time agreed by the majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = WrongClock)]
pub struct ClockSkew {
    /// The node with the skewed clock.
    pub node: NodeId,
    /// Clock offset, in milliseconds. Positive if the clock is ahead, negative if it is behind.
    pub ahead_ms: i64,
}

/// Formats the offset in the largest unit that yields a value of at least two.
impl fmt::Display for ClockSkew {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MINUTE_SECS: u64 = 60;
        const HOUR_SECS: u64 = 60 * MINUTE_SECS;
        const DAY_SECS: u64 = 24 * HOUR_SECS;

        let ClockSkew { node, ahead_ms } = *self;
        let seconds = divide_rounded(ahead_ms.unsigned_abs(), 1000);
        let (unit_secs, unit) = if seconds >= 2 * DAY_SECS {
            (DAY_SECS, "days")
        } else if seconds >= 2 * HOUR_SECS {
            (HOUR_SECS, "hours")
        } else if seconds >= 2 * MINUTE_SECS {
            (MINUTE_SECS, "minutes")
        } else {
            (1, "seconds")
        };
        let amount = divide_rounded(seconds, unit_secs);
        let direction = if ahead_ms > 0 { "ahead" } else { "behind" };
        write!(formatter, "node {node}'s clock is {amount} {unit} {direction}")
    }
}

/// Divides and rounds to the nearest integer.
fn divide_rounded(dividend: u64, divisor: u64) -> u64 {
    (dividend + divisor / 2) / divisor
}

/// A peer's status, based on its heartbeats.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PeerStatus {
    /// The peer's node ID.
    pub node: NodeId,
    /// The peer's HTTP address, as `host:port`.
    #[serde(default)]
    pub address: Option<String>,
    /// The state reported in the last heartbeat.
    pub state: NodeState,
    /// The load reported in the last heartbeat.
    pub load: NodeLoad,
    /// Time since the last heartbeat, in milliseconds. Null if none was received.
    pub last_seen_ms: Option<u64>,
    /// The reason the peer is unreachable, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
