//! Election settings, and the rules that mutation tests can disable.
//!
//! `mod.rs` defines the terms and the rules E0 to E9.

use std::time::Duration;

use image_cloud_protocol::id::{MemberId, NodeId, NodeLoad};

/// Election settings. Defaults are given in parentheses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ElectionSettings {
    /// This node's ID and current incarnation.
    pub me: MemberId,
    /// All configured nodes, including this one.
    pub nodes: Vec<NodeId>,
    /// `bully` (default) or `raft`.
    pub strategy: ElectionStrategy,
    /// The nodes required to bootstrap the cluster.
    pub first_start: BootstrapMode,
    /// Heartbeat timeout after which the failure detector suspects a node (150 ms).
    pub heartbeat_timeout: Duration,
    /// Timeout for collecting the responses of a round (600 ms). Must exceed the round-trip time. The initiator does
    /// not wait for suspected nodes.
    pub round_timeout: Duration,
    /// Time allowed for a nominee to win once voters can vote for it (1 s). On timeout, the next-ranked node is
    /// nominated.
    pub nominee_timeout: Duration,
    /// Leader lease: voters reject other candidates for this long after their last contact with the leader (1.2 s).
    /// Bypassed if a quorum reports the leader as gone.
    pub lease: Duration,
    /// Minimum delay between this node's campaigns for one vacancy, and between unsuccessful rounds (20 ms).
    pub back_off: Duration,
    /// Maximum random jitter added to each backoff (40 ms).
    pub jitter: Duration,
    /// Retry delay for a round in which the peers still reported the coordinator as alive (3 ms). They may detect the
    /// failure a few milliseconds later.
    pub quick_retry: Duration,
    /// Number of retries that use `quick_retry` before the normal backoff applies (6).
    pub quick_retries: u32,
    /// Time without a confirmed leader after which Raft's native elections are enabled (3 s).
    pub leaderless_timeout: Duration,
    /// How long the winner waits for the least-loaded node to catch up before keeping leadership (2 s).
    pub catch_up: Duration,
    /// Leadership transfer timeout, after which the coordinator starts a round to replace itself (800 ms).
    pub transfer_timeout: Duration,
    /// Preferred coordinators, best first. Unlisted nodes rank last. If empty, load decides.
    pub prefer: Vec<NodeId>,
    /// E4: minimum load gap between the coordinator and a transfer target (1.00 job per worker). Job placement
    /// normally keeps the gap smaller, so a larger gap means that placement cannot even out the load.
    pub transfer_margin: NodeLoad,
    /// E4: leadership overhead, i.e. the part of the coordinator's load that would move to the new leader (0.25).
    pub transfer_cost: NodeLoad,
    /// E4: how long the target must have been continuously better (30 s).
    pub transfer_hold: Duration,
    /// E4: cooldown after an election or transfer attempt, during which leadership does not move to a better node
    /// (60 s).
    pub transfer_cooldown: Duration,
    /// E4: a coordinator whose fsync takes this long transfers to a peer with a disk twice as fast, if any (500 ms).
    pub disk_stall: Duration,
    /// Rules disabled for mutation testing in `tests/model/election_model/` and `tests/load_oscillation.rs`. Otherwise empty.
    #[doc(hidden)]
    pub disabled_rules: Vec<ElectionRule>,
}

impl ElectionSettings {
    /// Returns the default settings, matching `config/cluster.toml`, for node `me` among `nodes`.
    pub fn new(me: MemberId, nodes: Vec<NodeId>) -> Self {
        ElectionSettings {
            me,
            nodes,
            strategy: ElectionStrategy::Bully,
            first_start: BootstrapMode::Everybody,
            heartbeat_timeout: Duration::from_millis(150),
            round_timeout: Duration::from_millis(600),
            nominee_timeout: Duration::from_millis(1_000),
            lease: Duration::from_millis(1_200),
            back_off: Duration::from_millis(20),
            jitter: Duration::from_millis(40),
            quick_retry: Duration::from_millis(3),
            quick_retries: 6,
            leaderless_timeout: Duration::from_secs(3),
            catch_up: Duration::from_secs(2),
            transfer_timeout: Duration::from_millis(800),
            prefer: Vec::new(),
            transfer_margin: NodeLoad::from_hundredths(100),
            transfer_cost: NodeLoad::from_hundredths(25),
            transfer_hold: Duration::from_secs(30),
            transfer_cooldown: Duration::from_secs(60),
            disk_stall: Duration::from_millis(500),
            disabled_rules: Vec::new(),
        }
    }

    /// Whether `rule` is enforced. Always `true`, except in mutation tests that disable a rule to verify that the
    /// violation is detected.
    pub(super) fn enforces(&self, rule: ElectionRule) -> bool {
        !self.disabled_rules.contains(&rule)
    }
}

/// Coordinator election strategy. Users select it by its `ElectionStrategyName`, which has the same variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ElectionStrategy {
    /// The least-loaded node is nominated and Raft confirms it.
    #[default]
    Bully,
    /// Raft's native randomized timeouts, implemented by keeping the dead-man switch on.
    Raft,
}

impl ElectionStrategy {
    /// Whether the nodes run a round to nominate a successor when the coordinator is gone.
    pub(super) fn nominates_successor(self) -> bool {
        match self {
            ElectionStrategy::Bully => true,
            ElectionStrategy::Raft => false,
        }
    }

    /// Whether a healthy coordinator transfers leadership to a preferred or less loaded node.
    pub(super) fn transfers_to_better_node(self) -> bool {
        match self {
            ElectionStrategy::Bully => true,
            ElectionStrategy::Raft => false,
        }
    }
}

/// The nodes required to bootstrap a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum BootstrapMode {
    /// All configured nodes.
    #[default]
    Everybody,
    /// Any majority (`--bootstrap`, passed to one node only). The remaining nodes are added later.
    Majority,
    /// Never bootstrap; wait to be added to an existing cluster (`--join`).
    Never,
}

/// Rules that mutation tests disable one at a time. The model checker or the load simulation must detect each
/// violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ElectionRule {
    /// E2: a coordinator is announced only when Raft has confirmed it.
    AnnounceConfirmed,
    /// E2: messages and reports older than the latest known term are ignored.
    CompareTerms,
    /// E1: a node whose log is behind that of a majority is not nominated.
    CheckLogs,
    /// E1: loads are frozen for a vacancy.
    FreezeLoads,
    /// E2: a node backs off between campaigns for the same vacancy.
    BackOff,
    /// E3: an agreed death requires a quorum of verdicts.
    AgreeOnDeath,
    /// E3: an agreed death is ignored if its leadership predates the latest term.
    ThisLeadership,
    /// E4: leadership moves only to a node that is less loaded by at least the margin.
    Margin,
    /// E4: leadership moves only to a node that has been less loaded for the hold time.
    Hold,
    /// E4: leadership moves to a better node only after the cooldown.
    CoolDown,
    /// E4: leadership moves only to a node that has caught up.
    TransferToCaughtUp,
}
