//! Inputs and effects of the election state machine.
//!
//! The node passes each event to `Election::step` as an [`ElectionInput`], and executes the [`ElectionEffect`]s that it
//! returns.
//!
//! A *round* is one attempt to replace a lost coordinator, and an *incarnation* identifies a node's data directory.
//! `mod.rs` defines the other terms, and the numbered rules such as E4.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_protocol::election::{
    CampaignKind, ElectionCause, ElectionMessage, ElectionResult, ElectionRoundId, Heartbeat, ProbeVerdict,
};
use image_cloud_protocol::heartbeat_acks::HeartbeatAcks;
use image_cloud_protocol::id::{LogPosition, MemberId, NodeId, NodeLoad, Term};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::time::MonotonicTime;

/// The Raft state relevant to the election. The Raft adapter reports it on every change.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RaftView {
    /// The latest term that this node has seen.
    pub term: Term,
    /// The leader of that term (possibly this node), if it is known to be confirmed by a quorum.
    pub leader: Option<NodeId>,
    /// Position of the last entry in this node's log.
    pub last_log: LogPosition,
    /// The voters. Empty before bootstrap.
    pub voters: Vec<MemberId>,
    /// Number of entries known to be committed.
    pub commit: u64,
    /// Number of applied entries.
    pub applied: u64,
    /// Leader only: the voters that granted their vote. Empty if the Raft library does not report them.
    pub votes: Vec<NodeId>,
    /// Leader only: each voter's match position.
    pub matched: BTreeMap<MemberId, LogPosition>,
}

/// An input to the election state machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ElectionInput {
    /// Timer tick (every 5 ms by default).
    Tick,
    /// The local Raft state changed.
    Raft(RaftView),
    /// This node's current load and state.
    LocalStatus {
        load: NodeLoad,
        /// A Failed node does not participate: it abandons its round and sends no responses.
        state: NodeState,
    },
    /// The local failure detector (`crates/core/src/failure_detector/`) suspects a node.
    Suspected {
        node: NodeId,
        /// How the failure was detected.
        cause: ElectionCause,
    },
    /// The failure detector no longer suspects a node.
    Trusted {
        /// The node that is reachable again.
        node: NodeId,
    },
    /// A peer's heartbeat, which carries the peer's coordinator and load. The load is used to find a better coordinator
    /// (E4) and to record the standings of a native Raft election.
    Heartbeat(Heartbeat),
    /// The acknowledgments in the latest heartbeat of a peer, or that it had none.
    Acks { from: MemberId, acks: Option<HeartbeatAcks> },
    /// How long ago this leader sent the latest Raft message that a quorum has acknowledged, if there is one.
    QuorumAckAge(Option<Duration>),
    /// A node's incarnation has left the cluster.
    PeerLeft(NodeId),
    /// A `StateSync` response reported this Raft-confirmed coordinator.
    Learned(ElectedCoordinator),
    /// The probe result for [`ElectionEffect::RequestVerdict`].
    Verdict {
        /// The round that requested the probe.
        round: ElectionRoundId,
        /// The probed node.
        node: NodeId,
        /// The probe verdict.
        verdict: ProbeVerdict,
    },
    /// A message from a peer.
    Received {
        /// The sender's current incarnation.
        from: MemberId,
        message: ElectionMessage,
    },
    /// A member rejected this node because its current incarnation is not in the membership.
    NotAMember,
    /// This node's data is stale: it lacks votes and entries that the node previously acknowledged.
    StaleData {
        /// Human-readable explanation and remedy.
        why: String,
    },
    /// This node is about to be removed from the membership and must step down if it is leader before `until`.
    GiveUpLead {
        /// When the node may lead again if no other node has taken over.
        until: MonotonicTime,
    },
    /// Disk stall report for the Raft log.
    DiskWait {
        /// Time spent syncing since the last completed fsync. Zero if no sync is pending.
        duration: Duration,
    },
    /// Replication stall report for the leader.
    QuorumWait {
        /// Time that a sent entry has waited for a quorum acknowledgment, minus an allowance for transmitting it. Zero
        /// if no entry is pending.
        duration: Duration,
    },
    /// The latest round-trip time to a peer.
    RoundTrip(Duration),
    /// [`ElectionEffect::Transfer`] was rejected because the target is not ready. The outcome of a transfer that did
    /// start arrives as [`ElectionInput::Raft`].
    TransferRefused {
        /// The `term` of that effect.
        term: Term,
        /// Human-readable reason.
        why: String,
    },
    /// [`ElectionEffect::Campaign`] failed: Raft rejected it or did not respond within 100 ms. Success is reported only
    /// through [`ElectionInput::Raft`].
    CampaignRefused {
        /// The `term` of that effect.
        term: Term,
        /// Human-readable reason.
        why: String,
    },
}

impl ElectionInput {
    /// Whether the election only records this input, and acts on it at the next one.
    pub(super) fn is_record_only(&self) -> bool {
        matches!(self, ElectionInput::Acks { .. } | ElectionInput::QuorumAckAge(_) | ElectionInput::PeerLeft(_))
    }
}

/// A side effect requested by the election state machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ElectionEffect {
    /// Send a message to one peer.
    Send { to: NodeId, message: ElectionMessage },
    /// Probe `node` and report the verdict as [`ElectionInput::Verdict`] within 20 ms.
    RequestVerdict {
        /// The round that needs the verdict.
        round: ElectionRoundId,
        node: NodeId,
    },
    /// Start a single Raft campaign. The election state machine schedules any retries.
    Campaign {
        /// The campaign type.
        campaign: CampaignKind,
        /// This node's term before the campaign. [`ElectionInput::CampaignRefused`] must echo it.
        term: Term,
        /// The leadership that was found vacant.
        vacancy: Option<ElectedCoordinator>,
        /// The initial members, for [`CampaignKind::Initialise`].
        members: Vec<MemberId>,
    },
    /// Transfer leadership to a caught-up node.
    Transfer {
        /// The transfer target.
        to: MemberId,
        /// The term in which this node is leader.
        term: Term,
        cause: ElectionCause,
        /// Whether to wait for in-flight entries to reach the target. `false` if replication is stalled.
        waits_for_entries: bool,
    },
    /// Log and record a completed leadership transfer. A transfer that completes an election is reported in
    /// [`ElectionEffect::Decided`] instead.
    Transferred {
        /// The previous leadership.
        from: ElectedCoordinator,
        /// The new leader.
        to: NodeId,
        cause: ElectionCause,
        /// Duration of the transfer.
        took: Duration,
    },
    /// Enable or disable Raft's native elections. They are initially disabled.
    NativeElections(RaftElectionToggle),
    /// A coordinator is known: Raft confirmed it in the latest known term and it is not suspected. Emitted again for
    /// the same leadership when a suspected coordinator becomes reachable.
    CoordinatorConfirmed(ElectedCoordinator),
    /// There is no longer a known coordinator.
    CoordinatorLost,
    /// This leader lost contact with its quorum: stop sending appends and throttle heartbeats to one per second, so
    /// that the other nodes can elect a new coordinator. Keep responding to probes, queries and vote requests.
    Mute,
    /// This node regained its quorum or is no longer leader: resume normal appends and heartbeats.
    Unmute,
    /// This node won an election and completed its last step: print, log and record the result. Emitted once, on the
    /// winner only.
    Decided(ElectionResult),
    /// Log that Raft rejected this node's campaign.
    CampaignRefused {
        /// The term from which this node campaigned.
        term: Term,
        /// Human-readable reason.
        why: String,
    },
    /// Log that the transfer target was not ready. This node remains leader.
    TransferRefused {
        /// The transfer target.
        to: NodeId,
        /// The term in which this node is leader.
        term: Term,
        /// Human-readable reason.
        why: String,
    },
    /// Alert the operator.
    Alarm(String),
    /// Report the nodes that bootstrap is waiting for. Emitted again when that set changes.
    Waiting {
        /// Nodes that have not responded.
        missing: Vec<NodeId>,
    },
}

/// Whether Raft runs its own elections, driven by randomized timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RaftElectionToggle {
    /// A node becomes leader only through [`ElectionEffect::Campaign`] or [`ElectionEffect::Transfer`].
    Off,
    /// Raft also starts elections when its own election timeout fires.
    On,
}
