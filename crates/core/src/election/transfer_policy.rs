//! The transfer policy (E4): decides whether a live coordinator stays, or transfers leadership, to which node and why.
//!
//! Start at [`TransferPolicy::decide`]. It sees only a [`ClusterView`] and the policy's own timers. `slow_disks.rs`
//! defines when a disk is *slow*, *stalled* or *hung*. The times below are the defaults.
//!
//! A *sync* is an fsync of the Raft log, and *the role* is that of coordinator. Labels such as E4 refer to the
//! numbered rules in `mod.rs`. `enforces(rule)` is always true, except in mutation tests, which disable a rule to check
//! that the violation is detected.
//!
//! # Why leadership moves
//!
//! The first row that applies gives the [`TransferReason`]. In the first five, the coordinator *must step down*, and
//! transfers as soon as there is a target. In the last two, the target is merely *better*.
//!
//! | Reason | When | The target must be ready, and |
//! |---|---|---|
//! | `Stopping` | The coordinator is shutting down. | |
//! | `BeingRemoved` | It is being removed from the membership. | |
//! | `StalledDisk` | Its current sync has taken 500 ms. | be twice as fast: none of its syncs in the last 10 s took half as long as the coordinator's current one |
//! | `StalledQuorum` | An entry has waited 500 ms, each of its quorums has a stalled disk, and a peer offers a faster quorum. | offer that quorum |
//! | `StalledReplication` | An entry has waited 2 s, plus the time that slow disks explain. | |
//! | `Preferred` | A peer precedes it in `election.prefer`. | have been better for 30 s |
//! | `LessLoaded` | An equally preferred peer has much less load. | have been better for 30 s |
//!
//! A peer is *ready* if it reaches a majority, has all committed entries, and has no slow disk. Among those that
//! qualify, the order is: Active before Recovering, `election.prefer`, lowest load, lowest ID. Without a target, the
//! coordinator stays, e.g. if all disks are equally slow.
//!
//! With strategy `raft`, `Preferred` and `LessLoaded` never apply, and elections ignore that order.
//!
//! # If a transfer fails
//!
//! - *Rejected:* Raft finds the target unreachable or behind, and does not start. The coordinator keeps serving. If it
//!   must step down, it tries the next target after 20 ms.
//! - *Timed out:* no successor is known after 800 ms, or after a pause for slow disks (E9) if that ends later. The
//!   coordinator rejects writes, and an ordinary election (E1) ranks the nodes with a current log in the order above.
//!   Elections do not compare disks, so the old coordinator may win again. The backoffs below then space its retries.
//!
//! # What stops leadership from moving back and forth
//!
//! Each transfer leaves the cluster leaderless for a few milliseconds, and one that times out for much longer.
//!
//! | Risk | Guard |
//! |---|---|
//! | Loads differ by chance. | After subtracting the role's overhead of 0.25, the gap must reach one job per worker, and a quarter of the coordinator's load. |
//! | Loads oscillate. | The target must be better for the whole *hold time* of 30 s. |
//! | They oscillate slowly. | Better nodes wait for a *cooldown* of 60 s after each election and transfer attempt. |
//! | The load follows the role. | Repeated transfers for load double the cooldown, up to 16 minutes. |
//! | A less loaded target keeps losing. | Failed transfers for load double the cooldown, without limit. |
//! | All disks are slow. | `StalledDisk` needs a disk that has been twice as fast for 10 s. |
//! | A faster target keeps losing. | After each timeout, `StalledDisk` waits: 0, 1, 3, 7, then 15 minutes. |
//! | A slow disk looks fast while idle. | A peer whose latest sync was slow is not better, and offers no faster quorum. (`StalledDisk` lacks this guard: it may choose a slow disk that has been idle for 10 s.) |
//! | The new quorum is slow too. | After a stalled commit, the successor's `StalledQuorum` waits three syncs longer. |
//!
//! Each node keeps its own cooldown and backoffs. It forgets its failures once another node has been coordinator. The
//! hold time and the cooldown never delay a coordinator that must step down, and a hung disk ignores its backoff too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::id::{MemberId, NodeId, NodeLoad};
use image_cloud_protocol::load::PlannedTransfer;
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;

use super::candidate_ranking::preference_rank;
use super::settings::{ElectionRule, ElectionSettings};
use super::slow_disks::SyncHistory;

/// One node's memory for transfer decisions. The cooldown and the backoffs outlast its terms as coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct TransferPolicy {
    targets: Targets,
    /// Extra time that an entry may wait before `StalledQuorum` applies. It lasts for the current term.
    extra_quorum_timeout: Duration,
    /// Until this time, leadership does not move to a better node.
    cooldown_until: MonotonicTime,
    /// Counts the `LessLoaded` transfers that have followed each other closely.
    repeated_load_transfers: Backoff,
    /// Until this time, another `LessLoaded` transfer counts as a repeat.
    repeat_window_end: MonotonicTime,
    /// Counts the `LessLoaded` transfers that have failed or are in progress. It is reset when another node becomes
    /// coordinator.
    failed_load_transfers: Backoff,
    /// Counts the transfers for a stalled disk that have timed out since another node was coordinator.
    failed_disk_transfers: Backoff,
    /// Until this time, a stalled disk is no reason to step down, unless it is hung.
    ignore_disk_stall_until: MonotonicTime,
}

/// What a serving coordinator remembers about the nodes that could take over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Targets {
    /// For each better node, the start of its hold time.
    better_since: BTreeMap<NodeId, MonotonicTime>,
    /// When the loads were last compared.
    last_compared: MonotonicTime,
    /// The targets that Raft has rejected. A coordinator that must step down tries them last.
    rejected: BTreeSet<NodeId>,
    /// The earliest time at which the coordinator tries again after a rejection.
    retry_at: MonotonicTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Stay,
    Transfer { to: MemberId, reason: TransferReason },
}

/// Why leadership moves. The table in the module's header defines each reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum TransferReason {
    Stopping,
    BeingRemoved,
    StalledDisk,
    StalledQuorum,
    StalledReplication,
    Preferred,
    LessLoaded,
}

/// What the coordinator knows about itself and its peers at one moment.
pub(super) struct ClusterView<'a> {
    pub now: MonotonicTime,
    pub settings: &'a ElectionSettings,
    pub state: NodeState,
    pub load: NodeLoad,
    pub disk: &'a SyncHistory,
    pub is_being_removed: bool,
    /// How long an entry has waited for a quorum's acknowledgment.
    pub quorum_wait: Duration,
    /// The time that slow disks add to a commit. It is zero if a quorum has fast disks.
    pub slow_disk_delay: Duration,
    /// The other voters, except for suspected ones.
    pub peers: Vec<PeerView<'a>>,
}

/// What the coordinator knows about another voter.
pub(super) struct PeerView<'a> {
    pub member: MemberId,
    pub state: NodeState,
    pub load: NodeLoad,
    pub disk: &'a SyncHistory,
    /// Whether its latest sync was slow, even if the disk is idle now. That is forgotten after five minutes.
    pub was_latest_sync_slow: bool,
    pub log: LogProgress,
    /// Whether the peer reports working links to a majority.
    pub reaches_majority: bool,
    /// Whether that report is recent. It is out of date after a process pause or simulated failure of this node.
    pub is_report_current: bool,
    /// Whether each of the coordinator's quorums has a stalled disk, while this peer reaches a quorum in which no disk
    /// is known to be slow. That happens in a partial partition.
    pub bypasses_stalled_disks: bool,
}

/// How much of the coordinator's log a peer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogProgress {
    /// The peer has all committed entries.
    CaughtUp,
    /// It lacks only entries that are in flight. Under write load, followers trail by a few milliseconds.
    Trailing,
    Behind,
}

/// The order of targets, best first. The fields are compared from top to bottom.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_recovering: bool,
    position_in_prefer: usize,
    load: NodeLoad,
    node: NodeId,
}

/// A longer gap between two load comparisons, e.g. a process pause, restarts every hold time.
const MAX_COMPARISON_INTERVAL: Duration = Duration::from_secs(1);

/// The load gap must be at least the coordinator's load divided by this value. With dozens of queued jobs, random
/// variation alone reaches `transfer_margin`.
const LOAD_GAP_DIVISOR: u32 = 4;

/// The replication timeout as a multiple of `disk_stall`. It is longer because any member's disk or link may be slow.
const REPLICATION_STALL_FACTOR: u32 = 4;

/// A transfer for load is a repeat if it follows the node's previous one within this many of its cooldowns. That
/// leaves time for the role to pass through the other nodes and return.
const REPEAT_WINDOW_COOLDOWNS: u32 = 4;

/// The limit of the backoffs for repeated `LessLoaded` and failed `StalledDisk` transfers. With the default cooldown,
/// the longest wait is about a quarter of an hour.
const MAX_DOUBLINGS: u32 = 4;

// The decisions, which change nothing.
impl TransferPolicy {
    /// Decides whether to transfer leadership now. Call [`TransferPolicy::observe`] with the same view first.
    pub fn decide(&self, view: &ClusterView<'_>) -> Decision {
        debug_assert_eq!(self.targets.last_compared, view.now, "the hold times are up to date");
        match self.reason_to_step_down(view) {
            Some(reason) => self.choose_successor(view, reason),
            None => self.choose_better_node(view),
        }
    }

    /// Returns the reason why the coordinator must step down, if any.
    pub fn reason_to_step_down(&self, view: &ClusterView<'_>) -> Option<TransferReason> {
        let ignores_disk_stall = view.now < self.ignore_disk_stall_until && !view.disk.is_hung();
        if view.state == NodeState::Stopping {
            Some(TransferReason::Stopping)
        } else if view.is_being_removed {
            Some(TransferReason::BeingRemoved)
        } else if view.disk.is_stalled(view.settings) && !ignores_disk_stall {
            Some(TransferReason::StalledDisk)
        } else {
            self.commit_stall_reason(view)
        }
    }

    /// Returns a reason if an entry has waited too long for a quorum. That can happen with fast disks and all nodes
    /// reachable, if a link delivers heartbeats but drops large packets.
    pub fn commit_stall_reason(&self, view: &ClusterView<'_>) -> Option<TransferReason> {
        let quorum_timeout = view.settings.disk_stall + self.extra_quorum_timeout;
        let replication_timeout = REPLICATION_STALL_FACTOR * view.settings.disk_stall + view.slow_disk_delay;
        let has_faster_quorum = view.peers.iter().any(|peer| peer.offers_faster_quorum(view.settings));
        if has_faster_quorum && view.quorum_wait >= quorum_timeout {
            Some(TransferReason::StalledQuorum)
        } else if view.quorum_wait >= replication_timeout {
            Some(TransferReason::StalledReplication)
        } else {
            None
        }
    }

    /// Chooses the best ready peer that would not have to step down for the same reason.
    fn choose_successor(&self, view: &ClusterView<'_>, reason: TransferReason) -> Decision {
        if view.now < self.targets.retry_at {
            return Decision::Stay;
        }
        let candidates = view.peers.iter().filter(|peer| peer.is_ready(view.settings) && peer.resolves(reason, view));
        // Targets that Raft has rejected come last. Otherwise, the rank decides.
        let best = candidates.min_by_key(|peer| {
            let was_rejected = self.targets.rejected.contains(&peer.member.node);
            (was_rejected, peer.rank(view.settings))
        });
        match best {
            Some(peer) => Decision::Transfer { to: peer.member, reason },
            None => Decision::Stay,
        }
    }

    /// Chooses the best peer whose hold time and cooldown have passed. If that peer is not ready yet, the coordinator
    /// stays for now, rather than choose the second best.
    fn choose_better_node(&self, view: &ClusterView<'_>) -> Decision {
        if let Some((peer, wait)) = self.next_better_node(view)
            && wait.is_zero()
            && peer.is_ready(view.settings)
            && let Some(reason) = peer.advantage(view)
        {
            Decision::Transfer { to: peer.member, reason }
        } else {
            Decision::Stay
        }
    }

    /// Returns the next transfer to a better node, assuming that the loads stay as they are.
    pub fn planned_transfer(&self, view: &ClusterView<'_>) -> Option<PlannedTransfer> {
        let (peer, wait) = self.next_better_node(view)?;
        Some(PlannedTransfer { to: peer.member.node, remaining_ms: wait.as_millis() as u64 })
    }

    /// Returns the better peer that is due first, and the time until then. The rank breaks ties.
    fn next_better_node<'a>(&self, view: &'a ClusterView<'a>) -> Option<(&'a PeerView<'a>, Duration)> {
        let waits = view.peers.iter().filter_map(|peer| Some((peer, self.remaining_wait(view, peer)?)));
        waits.min_by_key(|(peer, wait)| (*wait, peer.rank(view.settings)))
    }

    /// Returns the time until both the peer's hold time and the cooldown have passed, or `None` if it is not better.
    fn remaining_wait(&self, view: &ClusterView<'_>, peer: &PeerView<'_>) -> Option<Duration> {
        let mut due = *self.targets.better_since.get(&peer.member.node)?;
        if view.settings.enforces(ElectionRule::Hold) {
            due = due + view.settings.transfer_hold;
        }
        if view.settings.enforces(ElectionRule::CoolDown) {
            due = due.max(self.cooldown_until);
        }
        // `since` returns zero if `due` has already passed.
        Some(due.since(view.now))
    }
}

impl PeerView<'_> {
    /// Whether the peer could take over immediately. Every target must be ready.
    fn is_ready(&self, settings: &ElectionSettings) -> bool {
        self.is_healthy(settings) && self.log == LogProgress::CaughtUp && self.is_report_current
    }

    /// Whether the peer could win an election once it has caught up. It must be able to sync its own vote.
    fn is_healthy(&self, settings: &ElectionSettings) -> bool {
        let is_running = matches!(self.state, NodeState::Active | NodeState::Recovering);
        is_running && self.reaches_majority && !self.disk.is_slow(settings)
    }

    /// Whether a transfer to this peer would end the problem that makes the coordinator step down.
    fn resolves(&self, reason: TransferReason, view: &ClusterView<'_>) -> bool {
        match reason {
            TransferReason::StalledDisk => self.disk.is_twice_as_fast_as(view.disk),
            TransferReason::StalledQuorum => self.offers_faster_quorum(view.settings),
            _ => true,
        }
    }

    fn offers_faster_quorum(&self, settings: &ElectionSettings) -> bool {
        self.bypasses_stalled_disks && self.is_healthy(settings) && !self.was_latest_sync_slow
    }

    /// Returns the reason why the peer would be a better coordinator, if any.
    fn advantage(&self, view: &ClusterView<'_>) -> Option<TransferReason> {
        let settings = view.settings;
        let is_worth_optional_transfer = self.is_healthy(settings)
            && self.state == NodeState::Active
            && self.log != LogProgress::Behind
            && !self.was_latest_sync_slow;
        if !is_worth_optional_transfer || !settings.strategy.transfers_to_better_node() {
            return None;
        }
        let peer_position = preference_rank(&settings.prefer, self.member.node);
        let coordinator_position = preference_rank(&settings.prefer, settings.me.node);
        if peer_position < coordinator_position {
            Some(TransferReason::Preferred)
        } else if peer_position == coordinator_position && is_much_less_loaded(self, view) {
            Some(TransferReason::LessLoaded)
        } else {
            None
        }
    }

    fn rank(&self, settings: &ElectionSettings) -> Rank {
        Rank {
            is_recovering: self.state == NodeState::Recovering,
            position_in_prefer: preference_rank(&settings.prefer, self.member.node),
            load: self.load,
            node: self.member.node,
        }
    }
}

/// Whether the peer's load is lower by `transfer_margin` (one job per worker), and by a quarter of the coordinator's.
/// Job placement keeps loads closer than that, so such a gap indicates load that it cannot even out.
fn is_much_less_loaded(peer: &PeerView<'_>, view: &ClusterView<'_>) -> bool {
    let coordinator_load = view.load.hundredths();
    // The overhead of being coordinator would move to the peer, so it does not count toward the gap. Its default of
    // 0.25 is an allowance, not a measurement.
    let role_overhead = view.settings.transfer_cost.hundredths();
    let load_as_follower = coordinator_load.saturating_sub(role_overhead);
    let gap = load_as_follower.saturating_sub(peer.load.hundredths());
    if !view.settings.enforces(ElectionRule::Margin) {
        return gap > 0;
    }
    let min_absolute_gap = view.settings.transfer_margin.hundredths();
    let min_relative_gap = coordinator_load / LOAD_GAP_DIVISOR;
    gap >= min_absolute_gap && gap >= min_relative_gap
}

// The events, which set the timers.
impl TransferPolicy {
    /// Starts the hold time of each peer that has become better, and cancels it for each that no longer is.
    pub fn observe(&mut self, view: &ClusterView<'_>) {
        if view.now.since(self.targets.last_compared) > MAX_COMPARISON_INTERVAL {
            self.targets.better_since.clear();
        }
        self.targets.last_compared = view.now;
        let previous = std::mem::take(&mut self.targets.better_since);
        for peer in &view.peers {
            if peer.advantage(view).is_some() {
                let since = previous.get(&peer.member.node).copied().unwrap_or(view.now);
                self.targets.better_since.insert(peer.member.node, since);
            }
        }
    }

    /// Forgets the hold times and rejections, because this node is not serving as coordinator.
    pub fn forget_targets(&mut self) {
        self.targets = Targets::default();
    }

    /// Records that a term of this node as leader has begun or ended.
    pub fn reset_term(&mut self) {
        self.forget_targets();
        self.extra_quorum_timeout = Duration::ZERO;
    }

    /// Records that this node has taken over because its predecessor could not commit. The predecessor did not know
    /// the disks of the peers that only this node reaches, so the new quorum may be slow too. The extra time then keeps
    /// this node from returning the role at once.
    pub fn record_takeover_after_stall(&mut self, slow_disk_delay: Duration) {
        self.extra_quorum_timeout = slow_disk_delay;
    }

    /// Starts the cooldown, because this node has been elected or its transfer attempt has ended.
    pub fn start_cooldown(&mut self, now: MonotonicTime, settings: &ElectionSettings) {
        self.cooldown_until = self.cooldown_until.max(now + settings.transfer_cooldown);
    }

    /// Records that a transfer has started. A `LessLoaded` transfer extends the cooldown by the longer of two
    /// backoffs: one for repeated transfers, and one for failed transfers.
    pub fn record_start(&mut self, now: MonotonicTime, reason: TransferReason, settings: &ElectionSettings) {
        if reason != TransferReason::LessLoaded {
            return;
        }
        let base_cooldown = settings.transfer_cooldown;

        // Load that the role itself causes, e.g. under a tight CPU quota, would move the role after every cooldown.
        // Each repeat therefore doubles the cooldown.
        if now >= self.repeat_window_end {
            self.repeated_load_transfers.reset();
        }
        let cooldown_for_repeats = self.repeated_load_transfers.extended_cooldown(base_cooldown);
        self.repeated_load_transfers.grow_up_to(MAX_DOUBLINGS);
        self.repeat_window_end = now + cooldown_for_repeats.saturating_mul(REPEAT_WINDOW_COOLDOWNS);

        // A target can keep losing, e.g. if it needs the vote of a slow disk. Each loss is an outage, so this
        // backoff has no limit. The transfer is counted as failed in advance. If it succeeds, `record_successor` resets
        // the count.
        let cooldown_for_failures = self.failed_load_transfers.extended_cooldown(base_cooldown);
        self.failed_load_transfers.grow();

        let cooldown = cooldown_for_repeats.max(cooldown_for_failures);
        self.cooldown_until = self.cooldown_until.max(now + cooldown);
    }

    /// Records that Raft has rejected a transfer to `node`.
    pub fn record_rejection(&mut self, now: MonotonicTime, node: NodeId, settings: &ElectionSettings) {
        self.targets.rejected.insert(node);
        self.targets.retry_at = now + settings.back_off;
    }

    /// Records that a transfer has timed out. An election follows, which this node may win again despite a stalled
    /// disk.
    ///
    /// The first retry is then immediate, because the target may simply have crashed. Later retries back off, because
    /// they may all fail: in a partial partition, the target may need votes from slow disks that this node cannot see.
    /// A slow coordinator is better than none. The backoff has a limit, so that leadership still leaves the stalled
    /// disk once the partition has ended.
    pub fn record_timeout(&mut self, now: MonotonicTime, reason: TransferReason, settings: &ElectionSettings) {
        if reason == TransferReason::StalledDisk {
            self.ignore_disk_stall_until = now + self.failed_disk_transfers.delay(settings.transfer_cooldown);
            self.failed_disk_transfers.grow_up_to(MAX_DOUBLINGS);
        }
    }

    /// Forgets the failed transfers, because another node has become coordinator.
    pub fn record_successor(&mut self) {
        self.failed_load_transfers.reset();
        self.failed_disk_transfers.reset();
        self.ignore_disk_stall_until = MonotonicTime::default();
    }
}

/// A delay that grows with each repeat: 0, 1, 3, 7, 15, … cooldowns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Backoff {
    doublings: u32,
}

impl Backoff {
    fn delay(self, cooldown: Duration) -> Duration {
        cooldown.saturating_mul(2_u32.saturating_pow(self.doublings) - 1)
    }

    /// Returns the cooldown plus the delay: 1, 2, 4, 8, 16, … cooldowns.
    fn extended_cooldown(self, cooldown: Duration) -> Duration {
        cooldown.saturating_add(self.delay(cooldown))
    }

    fn grow(&mut self) {
        self.doublings = self.doublings.saturating_add(1);
    }

    fn grow_up_to(&mut self, limit: u32) {
        if self.doublings < limit {
            self.grow();
        }
    }

    fn reset(&mut self) {
        self.doublings = 0;
    }
}
