//! The model's state and actions: three real election cores on top of the abstract Raft, and a network that delays and
//! reorders messages.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_core::election::{Election, ElectionEffect, ElectionInput, ElectionRule, ElectionSettings, RaftView};
use image_cloud_protocol::election::{CampaignKind, ElectionCause, ElectionMessage, Heartbeat, ProbeVerdict};
use image_cloud_protocol::id::{Incarnation, MemberId, NodeId, NodeLoad, Term};
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;
use stateright::{Model, Property};

use super::abstract_raft::{AbstractRaft, CampaignOutcome};
use super::invariants::{ElectionHistory, ElectionInvariant, ModelCoverageGoal};
use super::prehashed::PrehashedArc;
use super::quorum_contact::MissingAcks;

pub const NODES: usize = 3;

/// The index of the node that is coordinator when a search starts.
const FIRST_COORDINATOR: usize = 0;

/// Amount by which one step advances a node's clock.
const STEP_MS: u64 = 10;

/// Raft's leader lease, which lasts one step.
const LEASE: Duration = Duration::from_millis(STEP_MS);

/// Round timeout, in steps.
pub const ROUND_STEPS: u8 = 1;

/// Campaign backoff, in steps. Longer than one step, so that ignoring it is detectable.
pub const BACKOFF_STEPS: u8 = 2;

/// The initial state of a search, and a budget for each kind of action.
#[derive(Clone, Debug)]
pub struct ModelCheckScenario {
    pub name: &'static str,
    pub loads: [u32; NODES],
    pub logs: [u64; NODES],
    /// Initial state of the coordinator (node 1).
    pub coordinator: CoordinatorLiveness,
    /// Whether each node may come to suspect its coordinator, and so start a round. The others still probe and vote.
    pub may_suspect: [bool; NODES],
    /// Whether cut network links may be restored.
    pub may_heal: bool,
    pub steps: [u8; NODES],
    pub crashes: u8,
    pub restarts: u8,
    pub load_changes: u8,
    pub duplicates: u8,
    pub false_suspicions: u8,
    pub campaigns: u8,
    pub appends: u8,
    /// Maximum number of heartbeat and Raft acknowledgments that the first coordinator receives during the search.
    pub acks: u8,
    /// Maximum number of leadership transfer attempts. 0 disables load-based transfers.
    pub transfers: u8,
    pub view_delivery: RaftUpdateDelivery,
    pub disabled_rule: Option<ElectionRule>,
    /// Goals that some state must reach, so that the invariants do not hold vacuously.
    pub goals: &'static [ModelCoverageGoal],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoordinatorLiveness {
    Alive,
    Dead,
    /// Running and able to send, but unable to receive.
    SendOnly,
    /// Running and able to receive, but unable to send, so no node acknowledges its heartbeats.
    ReceiveOnly,
    /// Running, and its heartbeats are acknowledged, but its Raft messages have not been for longer than the lease.
    LeaseExpired,
    /// Running and reachable, but no node acknowledges its last entry.
    Unacknowledged,
}

/// How Raft state changes are delivered to the election core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftUpdateDelivery {
    Immediate,
    DelayedAndReordered,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum InFlightModelMessage {
    Message { from: usize, to: usize, message: ElectionMessage },
    View { to: usize, view: RaftView },
    CampaignRejected { to: usize, term: Term },
    TransferRejected { to: usize, term: Term },
}

impl InFlightModelMessage {
    fn recipient(&self) -> usize {
        match self {
            InFlightModelMessage::Message { to, .. }
            | InFlightModelMessage::View { to, .. }
            | InFlightModelMessage::CampaignRejected { to, .. }
            | InFlightModelMessage::TransferRejected { to, .. } => *to,
        }
    }
}

/// A campaign that has been requested but not yet run by Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PendingCampaign {
    kind: CampaignKind,
    term: Term,
}

/// Remaining budget for each kind of action.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransitionBudget {
    steps: [u8; NODES],
    crashes: u8,
    restarts: u8,
    load_changes: u8,
    duplicates: u8,
    false_suspicions: u8,
    campaigns: u8,
    appends: u8,
    acks: u8,
    transfers: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ElectionModelState {
    /// `None` for a crashed node.
    pub cores: [Option<PrehashedArc<Election>>; NODES],
    pub clocks: [u8; NODES],
    pub loads: [u32; NODES],
    pub raft: AbstractRaft,
    pending_campaigns: [Option<PendingCampaign>; NODES],
    /// The target and term of each node's requested but not yet attempted leadership transfer.
    pending_transfers: [Option<(usize, Term)>; NODES],
    network: BTreeSet<PrehashedArc<InFlightModelMessage>>,
    /// `(observer, node)` pairs where the node is running but the observer receives no heartbeats from it.
    cut_links: BTreeSet<(usize, usize)>,
    /// Whether cut network links also drop election messages.
    drops_on_cut: bool,
    /// Whether each node has suspended the messages that assert its leadership.
    is_muted: [bool; NODES],
    missing_acks: [MissingAcks; NODES],
    budget: TransitionBudget,
    pub history: ElectionHistory,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ModelTransition {
    Step(usize),
    Deliver(PrehashedArc<InFlightModelMessage>),
    /// Delivers the message and keeps a duplicate in the network.
    DeliverTwice(PrehashedArc<InFlightModelMessage>),
    Suspect {
        observer: usize,
        node: usize,
    },
    Trust {
        observer: usize,
        node: usize,
    },
    /// The first coordinator receives the acknowledgments in a peer's heartbeat.
    DeliverHeartbeatAcks {
        from: usize,
    },
    /// A quorum acknowledges a Raft message of the first coordinator, which renews its lease.
    DeliverRaftAcks,
    RunCampaign {
        candidate: usize,
        reachable: Vec<usize>,
    },
    Append {
        leader: usize,
        to: usize,
    },
    /// Raft attempts the transfer. The target either is not ready, or campaigns and reaches the given nodes.
    RunTransfer {
        leader: usize,
        reachable: Vec<usize>,
    },
    /// The transfer message is lost.
    DropTransfer(usize),
    Crash(usize),
    Restart(usize),
    ChangeLoad(usize),
}

pub fn node_id(index: usize) -> NodeId {
    NodeId(index as u16 + 1)
}

pub fn index_of(node: NodeId) -> usize {
    usize::from(node.0) - 1
}

pub fn member(index: usize) -> MemberId {
    MemberId { node: node_id(index), incarnation: Incarnation(0) }
}

pub fn members() -> [MemberId; NODES] {
    [0, 1, 2].map(member)
}

impl ModelCheckScenario {
    fn settings(&self, node_index: usize) -> ElectionSettings {
        let steps = |count: u64| Duration::from_millis(count * STEP_MS);
        ElectionSettings {
            heartbeat_timeout: steps(1),
            round_timeout: steps(u64::from(ROUND_STEPS)),
            nominee_timeout: steps(1),
            lease: LEASE,
            back_off: steps(u64::from(BACKOFF_STEPS)),
            jitter: Duration::ZERO,
            quick_retry: steps(1),
            quick_retries: 1,
            leaderless_timeout: Duration::from_secs(3600),
            // Let the winner keep leadership. The final step of an election is tested separately.
            catch_up: Duration::ZERO,
            transfer_timeout: steps(1),
            transfer_hold: Duration::ZERO,
            transfer_cooldown: if self.transfers > 0 { Duration::ZERO } else { Duration::from_micros(u64::MAX) },
            disabled_rules: self.disabled_rule.into_iter().collect(),
            ..ElectionSettings::new(member(node_index), members().map(|member| member.node).to_vec())
        }
    }
}

impl ElectionModelState {
    pub fn now(&self, node_index: usize) -> MonotonicTime {
        MonotonicTime::from_millis(u64::from(self.clocks[node_index]) * STEP_MS)
    }

    fn start(&mut self, scenario: &ModelCheckScenario, node_index: usize, seed: u64) {
        let mut core = Election::new(scenario.settings(node_index), seed);
        core.step(self.now(node_index), ElectionInput::Raft(self.view(scenario, node_index)));
        self.cores[node_index] = Some(PrehashedArc::new(core));
        self.feed(node_index, self.local_load_input(node_index));
        for other in (0..NODES).filter(|other| *other != node_index) {
            // Loads and logs matter only for leadership transfers.
            let heartbeat =
                if scenario.transfers > 0 { self.detailed_heartbeat(other) } else { Heartbeat::idle(member(other)) };
            self.feed(node_index, ElectionInput::Heartbeat(heartbeat));
        }
    }

    fn view(&self, scenario: &ModelCheckScenario, node_index: usize) -> RaftView {
        if scenario.transfers > 0 { self.raft.view_with_match_indexes(node_index) } else { self.raft.view(node_index) }
    }

    fn detailed_heartbeat(&self, node_index: usize) -> Heartbeat {
        let load = NodeLoad::from_hundredths(self.loads[node_index]);
        Heartbeat { load, last_log: self.raft.nodes[node_index].log, ..Heartbeat::idle(member(node_index)) }
    }

    fn local_load_input(&self, node_index: usize) -> ElectionInput {
        ElectionInput::LocalStatus { load: NodeLoad::from_hundredths(self.loads[node_index]), state: NodeState::Active }
    }

    fn live_loads(&self) -> [u32; NODES] {
        [0, 1, 2].map(|node_index| if self.is_alive(node_index) { self.loads[node_index] } else { u32::MAX })
    }

    fn is_alive(&self, node_index: usize) -> bool {
        self.cores[node_index].is_some()
    }

    fn receives_heartbeats(&self, observer: usize, other: usize) -> bool {
        self.is_alive(other) && !self.is_muted[other] && !self.cut_links.contains(&(observer, other))
    }

    fn can_reach(&self, from: usize, to: usize) -> bool {
        self.is_alive(to) && !(self.drops_on_cut && self.cut_links.contains(&(to, from)))
    }

    /// Feeds an input to one core and applies its effects, checking the invariants along the way.
    fn feed(&mut self, node_index: usize, input: ElectionInput) {
        let Some(before) = self.cores[node_index].clone() else { return };
        let now = self.now(node_index);
        self.history.record_input(node_index, &input, &self.raft, self.clocks[node_index], &self.loads);
        let mut core = before.get().clone();
        let is_stale = self.history.is_stale(node_index, &input);
        self.history.record_term(node_index, &input);
        let effects = core.step(now, input);
        if is_stale {
            let mut baseline = before.get().clone();
            let baseline_effects = baseline.step(now, ElectionInput::Tick);
            let observable_state = |core: &Election| (core.coordinator(), core.phase(), core.nominated_in());
            if baseline_effects != effects
                || observable_state(&baseline) != observable_state(&core)
                || baseline.nomination() != core.nomination()
            {
                self.history.record_violation(ElectionInvariant::StaleInputIsIgnored);
            }
        }
        let core = PrehashedArc::new(core);
        self.cores[node_index] = Some(core.clone());
        self.history.check_nomination(node_index, before.get(), core.get(), &self.raft);
        let was_muted = self.is_muted[node_index];
        for effect in effects {
            let loads = self.live_loads();
            self.history.check_effect(node_index, core.get(), &effect, &self.raft, self.clocks[node_index], &loads);
            match effect {
                ElectionEffect::Send { to, message } if self.can_reach(node_index, index_of(to)) => {
                    let envelope = InFlightModelMessage::Message {
                        from: node_index,
                        to: index_of(to),
                        message: strip_metrics(message),
                    };
                    self.network.insert(PrehashedArc::new(envelope));
                }
                ElectionEffect::RequestVerdict { round, node } => {
                    let verdict = if self.receives_heartbeats(node_index, index_of(node)) {
                        ProbeVerdict::Alive
                    } else {
                        ProbeVerdict::Gone
                    };
                    self.feed(node_index, ElectionInput::Verdict { round, node, verdict });
                }
                ElectionEffect::Campaign { campaign, term, .. } => {
                    self.pending_campaigns[node_index] = Some(PendingCampaign { kind: campaign, term });
                }
                ElectionEffect::Mute => self.is_muted[node_index] = true,
                ElectionEffect::Unmute => self.is_muted[node_index] = false,
                ElectionEffect::Transfer { to, term, .. } => {
                    self.pending_transfers[node_index] = Some((index_of(to.node), term));
                }
                _ => {}
            }
        }
        if self.is_muted[node_index] {
            match self.missing_acks[node_index].quorum_loss(node_index, core.get()) {
                None => self.history.record_violation(ElectionInvariant::MutedOnlyWithoutQuorum),
                Some(loss) if !was_muted => self.history.record_muting(loss),
                Some(_) => {}
            }
        }
    }

    /// Delivers the current heartbeat acknowledgments of `from` to the first coordinator.
    fn deliver_heartbeat_acks(&mut self, from: usize) {
        let Some(sender) = &self.cores[from] else { return };
        let mut acks = sender.get().heartbeat_acks(self.now(from));
        // A cut link ends the acknowledgments even before the sender's core suspects anyone. Otherwise both followers
        // would have to start a round first, which greatly enlarges the state space.
        acks.peers.retain(|ack| !self.cut_links.contains(&(from, index_of(ack.member.node))));
        let is_acknowledged = acks.peers.iter().any(|ack| ack.member == member(FIRST_COORDINATOR));
        self.missing_acks[FIRST_COORDINATOR].heartbeat[from] = !is_acknowledged;
        self.record_and_tick(FIRST_COORDINATOR, ElectionInput::Acks { from: member(from), acks: Some(acks) });
    }

    /// Reports to the first coordinator the age of the latest Raft message that a quorum has acknowledged.
    fn report_raft_ack_age(&mut self, age: Duration) {
        self.missing_acks[FIRST_COORDINATOR].raft = age > LEASE;
        self.record_and_tick(FIRST_COORDINATOR, ElectionInput::QuorumAckAge(Some(age)));
    }

    /// Delivers an input that the core only records. It acts at the following tick, so the invariants are checked then.
    fn record_and_tick(&mut self, node_index: usize, input: ElectionInput) {
        let Some(before) = &self.cores[node_index] else { return };
        let mut core = before.get().clone();
        assert_eq!(core.step(self.now(node_index), input), []);
        self.cores[node_index] = Some(PrehashedArc::new(core));
        self.feed(node_index, ElectionInput::Tick);
    }

    /// Notifies a core that its Raft state has changed.
    fn notify_raft_change(&mut self, scenario: &ModelCheckScenario, node_index: usize) {
        if !self.is_alive(node_index) {
            return;
        }
        let view = self.view(scenario, node_index);
        match scenario.view_delivery {
            RaftUpdateDelivery::Immediate => self.feed(node_index, ElectionInput::Raft(view)),
            RaftUpdateDelivery::DelayedAndReordered => {
                self.network.insert(PrehashedArc::new(InFlightModelMessage::View { to: node_index, view }));
            }
        }
    }

    fn deliver(&mut self, envelope: &InFlightModelMessage) {
        match envelope.clone() {
            InFlightModelMessage::Message { from, to, message } => {
                self.feed(to, ElectionInput::Received { from: member(from), message });
            }
            InFlightModelMessage::View { to, view } => self.feed(to, ElectionInput::Raft(view)),
            InFlightModelMessage::CampaignRejected { to, term } => {
                self.feed(to, ElectionInput::CampaignRefused { term, why: String::new() });
            }
            InFlightModelMessage::TransferRejected { to, term } => {
                self.feed(to, ElectionInput::TransferRefused { term, why: String::new() });
            }
        }
    }

    /// Transfers leadership as the adapter and the Raft library do. The transfer is rejected if the target is dead or
    /// in another term. A target that is missing entries loses its campaign.
    fn run_transfer(&mut self, scenario: &ModelCheckScenario, leader: usize, reachable: &[usize]) {
        let Some((to, term)) = self.pending_transfers[leader].take() else { return };
        let is_ready = self.is_alive(to) && self.raft.nodes[to].term == self.raft.nodes[leader].term;
        if !is_ready || !self.raft.is_leader(leader) {
            self.network.insert(PrehashedArc::new(InFlightModelMessage::TransferRejected { to: leader, term }));
            return;
        }
        let before = self.raft.clone();
        if self.raft.campaign(to, CampaignKind::AgreedDeath, reachable, &[]) == CampaignOutcome::Won {
            self.history.record_goal(ModelCoverageGoal::LeadershipTransferred);
        }
        self.notify_changed_nodes(scenario, &before);
    }

    fn notify_changed_nodes(&mut self, scenario: &ModelCheckScenario, before: &AbstractRaft) {
        for node_index in 0..NODES {
            if self.raft.nodes[node_index] != before.nodes[node_index] {
                self.notify_raft_change(scenario, node_index);
            }
        }
    }

    fn run_campaign(&mut self, scenario: &ModelCheckScenario, candidate: usize, reachable: &[usize]) {
        let Some(pending) = self.pending_campaigns[candidate].take() else { return };
        let has_leader_lease = |voter: &usize| {
            self.raft.nodes[*voter]
                .current_leader
                .is_some_and(|leader| self.raft.is_leader(leader) && self.receives_heartbeats(*voter, leader))
        };
        let leased_voters: Vec<usize> = (0..NODES).filter(has_leader_lease).collect();
        let before = self.raft.clone();
        let outcome = self.raft.campaign(candidate, pending.kind, reachable, &leased_voters);
        if outcome == CampaignOutcome::Rejected {
            self.network.insert(PrehashedArc::new(InFlightModelMessage::CampaignRejected {
                to: candidate,
                term: pending.term,
            }));
        }
        self.notify_changed_nodes(scenario, &before);
    }

    fn crash(&mut self, node_index: usize) {
        self.cores[node_index] = None;
        self.pending_campaigns[node_index] = None;
        self.pending_transfers[node_index] = None;
        self.is_muted[node_index] = false;
        self.missing_acks[node_index] = MissingAcks::default();
        self.raft.clear_leader(node_index);
        self.network.retain(|envelope| envelope.get().recipient() != node_index);
        self.cut_links.retain(|(observer, other)| *observer != node_index && *other != node_index);
        self.history.reset_node(node_index);
    }
}

/// Returns every subset of `nodes`.
fn subsets(nodes: &[usize]) -> impl Iterator<Item = Vec<usize>> {
    let select = move |mask: u32| nodes.iter().enumerate().filter(move |(bit, _)| mask >> bit & 1 == 1);
    (0..1_u32 << nodes.len()).map(move |mask| select(mask).map(|(_, node_index)| *node_index).collect())
}

/// Strips the metrics from an announcement. They do not affect behavior, and would make equivalent states compare
/// unequal.
fn strip_metrics(message: ElectionMessage) -> ElectionMessage {
    match message {
        ElectionMessage::Coordinator { leadership, mut result } => {
            result.took_micros = 0;
            result.standings = Vec::new();
            ElectionMessage::Coordinator { leadership, result }
        }
        other => other,
    }
}

impl Model for ModelCheckScenario {
    type State = ElectionModelState;
    type Action = ModelTransition;

    fn init_states(&self) -> Vec<ElectionModelState> {
        let mut state = ElectionModelState {
            cores: [None, None, None],
            clocks: [0; NODES],
            loads: self.loads,
            raft: AbstractRaft::with_first_node_leading(self.logs),
            pending_campaigns: [None; NODES],
            pending_transfers: [None; NODES],
            network: BTreeSet::new(),
            cut_links: BTreeSet::new(),
            drops_on_cut: matches!(self.coordinator, CoordinatorLiveness::SendOnly | CoordinatorLiveness::ReceiveOnly),
            is_muted: [false; NODES],
            missing_acks: [MissingAcks::default(); NODES],
            budget: TransitionBudget {
                steps: self.steps,
                crashes: self.crashes,
                restarts: self.restarts,
                load_changes: self.load_changes,
                duplicates: self.duplicates,
                false_suspicions: self.false_suspicions,
                campaigns: self.campaigns,
                appends: self.appends,
                acks: self.acks,
                transfers: self.transfers,
            },
            history: ElectionHistory::default(),
        };
        for node_index in 0..NODES {
            state.start(self, node_index, 0);
        }
        state.network.clear();
        // The first coordinator has announced itself, which must not count as an election.
        state.history.clear_goals();
        match self.coordinator {
            CoordinatorLiveness::Alive => {}
            CoordinatorLiveness::Dead => state.crash(FIRST_COORDINATOR),
            CoordinatorLiveness::Unacknowledged => {
                state.feed(FIRST_COORDINATOR, ElectionInput::QuorumWait { duration: Duration::from_secs(10) });
            }
            CoordinatorLiveness::SendOnly => {
                for other in 1..NODES {
                    state.cut_links.insert((FIRST_COORDINATOR, other));
                    state.feed(
                        FIRST_COORDINATOR,
                        ElectionInput::Suspected { node: node_id(other), cause: ElectionCause::Silence },
                    );
                }
            }
            CoordinatorLiveness::ReceiveOnly => {
                for other in 1..NODES {
                    state.cut_links.insert((other, FIRST_COORDINATOR));
                    state.deliver_heartbeat_acks(other);
                }
            }
            CoordinatorLiveness::LeaseExpired => {
                // These acknowledgments show that the followers reach each other, so one of them could take over.
                for other in 1..NODES {
                    state.deliver_heartbeat_acks(other);
                }
                state.report_raft_ack_age(2 * LEASE);
            }
        }
        vec![state]
    }

    fn actions(&self, state: &ElectionModelState, actions: &mut Vec<ModelTransition>) {
        actions.extend(state.network.iter().cloned().map(ModelTransition::Deliver));
        if state.budget.duplicates > 0 {
            actions.extend(state.network.iter().cloned().map(ModelTransition::DeliverTwice));
        }
        if state.budget.acks > 0 && state.raft.is_leader(FIRST_COORDINATOR) {
            for from in 1..NODES {
                if state.receives_heartbeats(FIRST_COORDINATOR, from) {
                    actions.push(ModelTransition::DeliverHeartbeatAcks { from });
                }
            }
            if state.missing_acks[FIRST_COORDINATOR].raft {
                actions.push(ModelTransition::DeliverRaftAcks);
            }
        }
        for node_index in 0..NODES {
            let Some(core) = &state.cores[node_index] else {
                if state.budget.restarts > 0 {
                    actions.push(ModelTransition::Restart(node_index));
                }
                continue;
            };
            if state.budget.steps[node_index] > 0 {
                actions.push(ModelTransition::Step(node_index));
            }
            if state.budget.crashes > 0 {
                actions.push(ModelTransition::Crash(node_index));
            }
            if state.budget.load_changes > 0 {
                actions.push(ModelTransition::ChangeLoad(node_index));
            }
            if let Some(coordinator) = core.get().coordinator().map(|leadership| index_of(leadership.node))
                && coordinator != node_index
                && self.may_suspect[node_index]
                && (state.budget.false_suspicions > 0 || !state.receives_heartbeats(node_index, coordinator))
            {
                actions.push(ModelTransition::Suspect { observer: node_index, node: coordinator });
            }
            if self.may_heal {
                for (_, other) in state.cut_links.range((node_index, 0)..(node_index + 1, 0)) {
                    actions.push(ModelTransition::Trust { observer: node_index, node: *other });
                }
            }
            if state.pending_campaigns[node_index].is_some() && state.budget.campaigns > 0 {
                let others: Vec<usize> =
                    (0..NODES).filter(|other| *other != node_index && state.is_alive(*other)).collect();
                let choices =
                    subsets(&others).map(|reachable| ModelTransition::RunCampaign { candidate: node_index, reachable });
                actions.extend(choices);
            }
            if let Some((to, _)) = state.pending_transfers[node_index]
                && state.budget.transfers > 0
            {
                let others: Vec<usize> = (0..NODES).filter(|other| *other != to && state.is_alive(*other)).collect();
                let choices =
                    subsets(&others).map(|reachable| ModelTransition::RunTransfer { leader: node_index, reachable });
                actions.extend(choices);
                actions.push(ModelTransition::DropTransfer(node_index));
            }
            if state.raft.is_leader(node_index) && state.budget.appends > 0 {
                let others = (0..NODES).filter(|other| *other != node_index && state.is_alive(*other));
                actions.extend(others.map(|to| ModelTransition::Append { leader: node_index, to }));
            }
        }
    }

    fn next_state(&self, previous: &ElectionModelState, action: ModelTransition) -> Option<ElectionModelState> {
        let mut state = previous.clone();
        match action {
            ModelTransition::Step(node_index) => {
                state.budget.steps[node_index] -= 1;
                state.clocks[node_index] += 1;
                state.feed(node_index, ElectionInput::Tick);
            }
            ModelTransition::Deliver(envelope) => {
                state.network.remove(&envelope);
                state.deliver(envelope.get());
            }
            ModelTransition::DeliverTwice(envelope) => {
                state.budget.duplicates -= 1;
                state.deliver(envelope.get());
            }
            ModelTransition::Suspect { observer, node: other } => {
                if state.receives_heartbeats(observer, other) {
                    state.budget.false_suspicions -= 1;
                    state.cut_links.insert((observer, other));
                }
                state.feed(
                    observer,
                    ElectionInput::Suspected { node: node_id(other), cause: ElectionCause::ConnectionRefused },
                );
            }
            ModelTransition::Trust { observer, node: other } => {
                state.cut_links.remove(&(observer, other));
                state.feed(observer, ElectionInput::Trusted { node: node_id(other) });
            }
            ModelTransition::DeliverHeartbeatAcks { from } => {
                state.budget.acks -= 1;
                state.deliver_heartbeat_acks(from);
            }
            ModelTransition::DeliverRaftAcks => {
                state.budget.acks -= 1;
                state.report_raft_ack_age(Duration::ZERO);
            }
            ModelTransition::RunCampaign { candidate, reachable } => {
                state.budget.campaigns -= 1;
                state.run_campaign(self, candidate, &reachable);
            }
            ModelTransition::Append { leader, to } => {
                state.budget.appends -= 1;
                let changed = state.raft.append(leader, to)?;
                state.notify_raft_change(self, changed);
                if self.transfers > 0 && changed != leader {
                    state.notify_raft_change(self, leader);
                }
            }
            ModelTransition::RunTransfer { leader, reachable } => {
                state.budget.transfers -= 1;
                state.run_transfer(self, leader, &reachable);
            }
            ModelTransition::DropTransfer(leader) => {
                state.budget.transfers -= 1;
                state.pending_transfers[leader] = None;
            }
            ModelTransition::Crash(node_index) => {
                state.budget.crashes -= 1;
                state.crash(node_index);
            }
            ModelTransition::Restart(node_index) => {
                state.budget.restarts -= 1;
                state.start(self, node_index, 1);
                for other in 0..NODES {
                    state.feed(other, ElectionInput::Trusted { node: node_id(node_index) });
                }
            }
            ModelTransition::ChangeLoad(node_index) => {
                state.budget.load_changes -= 1;
                state.loads[node_index] = if state.loads[node_index] == 0 { 90 } else { 0 };
                state.feed(node_index, state.local_load_input(node_index));
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        macro_rules! invariants {
            ($($invariant:ident),*) => {
                vec![$(Property::always(ElectionInvariant::$invariant.description(), |_, world: &ElectionModelState| {
                    !world.history.is_violated(ElectionInvariant::$invariant)
                })),*]
            };
        }
        let mut properties: Vec<Property<Self>> = invariants![
            AnnouncementIsConfirmedAndCurrent,
            StaleInputIsIgnored,
            LaggingNodeNotRenominated,
            TransferRequiresConfirmedFailure,
            StaleAgreementIsIgnored,
            NominationRequiresQuorum,
            NomineeHasLowestFrozenLoad,
            CampaignsRespectBackoff,
            TransferTargetIsCaughtUp,
            MutedOnlyWithoutQuorum
        ];
        properties.extend(self.goals.iter().map(|goal| {
            let is_reached: fn(&Self, &ElectionModelState) -> bool = match goal {
                ModelCoverageGoal::Confirmed => |_, state| state.history.has_reached(ModelCoverageGoal::Confirmed),
                ModelCoverageGoal::RejectedThenConfirmed => {
                    |_, state| state.history.has_reached(ModelCoverageGoal::RejectedThenConfirmed)
                }
                ModelCoverageGoal::LeastLoadedElected => {
                    |_, state| state.history.has_reached(ModelCoverageGoal::LeastLoadedElected)
                }
                ModelCoverageGoal::LeadershipTransferred => {
                    |_, state| state.history.has_reached(ModelCoverageGoal::LeadershipTransferred)
                }
                ModelCoverageGoal::HeartbeatsResumed => {
                    |_, state| state.history.has_reached(ModelCoverageGoal::HeartbeatsResumed)
                }
                ModelCoverageGoal::MutedWithoutHeartbeats => {
                    |_, state| state.history.has_reached(ModelCoverageGoal::MutedWithoutHeartbeats)
                }
                ModelCoverageGoal::MutedWithoutHeartbeatAcks => {
                    |_, state| state.history.has_reached(ModelCoverageGoal::MutedWithoutHeartbeatAcks)
                }
                ModelCoverageGoal::MutedWithoutRaftAcks => {
                    |_, state| state.history.has_reached(ModelCoverageGoal::MutedWithoutRaftAcks)
                }
            };
            Property::sometimes(goal.description(), is_reached)
        }));
        properties
    }
}
