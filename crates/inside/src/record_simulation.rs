//! Runs a script against the production election and Raft code, recording each message and event along with every
//! node's state.
//!
//! Scripts and steps identify a node by its number, starting at 1. The simulator uses its index, starting at 0.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use image_cloud_core::election::{self, ElectionRule};
use image_cloud_core::failure_detector;
use image_cloud_node::actor::node_core::NodeCoreEffect;
use image_cloud_protocol::election::{CampaignKind, ElectionMessage};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::ElectedCoordinator;
use openraft::AsyncRuntime;
use serde::Serialize;
use sim::disk::FsyncMode;
use sim::node_cluster::{SimCluster, now};
use sim::raft_cluster::{NetworkModel, SimMessage, SimWorld};
use sim::runtime::SimRuntime;

use crate::describe_messages::{self, ConsensusProtocol, MessageDescription, MessageKind};
use crate::simulation_script::{NODES, SimulationAction, SimulationScript};

const MAX_STEPS: usize = 400;

/// An election that takes at least this long counts as a bad outcome.
const SLOW_ELECTION_MS: f64 = 500.0;

/// A completed simulation run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RecordedSimulation {
    pub script: SimulationScript,
    pub steps: Vec<TraceStep>,
    pub outcome: SimulationVerdict,
}

/// A one-line summary of a run.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename = "Outcome")]
pub struct SimulationVerdict {
    pub text: String,
    /// Whether the outcome would have affected users.
    #[serde(rename = "is_bad")]
    pub is_violation: bool,
}

impl SimulationVerdict {
    fn good(text: String) -> Self {
        Self { text, is_violation: false }
    }

    fn bad(text: String) -> Self {
        Self { text, is_violation: true }
    }
}

/// One recorded event.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TraceStep {
    /// Microseconds since the start of the run.
    pub at: u64,
    pub kind: TraceStepKind,
    /// Lets lessons find a step without matching its text.
    #[serde(skip)]
    pub subject: TraceSubject,
    /// The node on which the event occurred.
    pub node: u16,
    /// For message events, the peer node and the message number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<(u16, u64)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "part")]
    pub layer: Option<ConsensusProtocol>,
    pub text: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(rename = "why")]
    pub explanation: String,
    /// Node states after this step. Empty if unchanged.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<SimulatedNodeState>,
}

/// What a step is about.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TraceSubject {
    Message(MessageKind),
    Action(SimulationAction),
    LocalEvent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TraceStepKind {
    /// A message was sent.
    Sent,
    /// A message was delivered.
    Arrived,
    /// A message was sent and dropped.
    Lost,
    /// The receiver crashed while the message was in flight.
    Nobody,
    /// A local event on a node.
    Did,
    /// A user action.
    Act,
}

/// A node's state at one point in time.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SimulatedNodeState {
    pub is_up: bool,
    #[serde(rename = "is_cut_off")]
    pub is_partitioned: bool,
    pub load: f64,
    /// The candidate and term of the node's latest vote.
    pub vote: Option<(u16, u64)>,
    /// The term in which the node is the leader, if any.
    #[serde(rename = "leads")]
    pub is_leader: Option<u64>,
    /// The leader that the node follows, and its term.
    #[serde(rename = "follows")]
    pub leader: Option<(u16, u64)>,
    /// The election phase, as display text.
    pub phase: &'static str,
    /// The term of each log entry.
    pub log: Vec<u64>,
    /// Number of entries that the node knows to be committed.
    pub committed: u64,
}

impl SimulatedNodeState {
    fn term_as_leader(&self) -> Option<u64> {
        self.is_leader
    }
}

/// Runs a script to completion.
///
/// # Errors
/// Fails if the simulation panics, which indicates a bug.
pub fn simulate(script: SimulationScript) -> Result<RecordedSimulation, String> {
    // Use a dedicated thread, because the simulated runtime cannot be nested in another runtime.
    let result = std::thread::spawn(move || simulate_on_current_thread(script)).join();
    result.map_err(|_| "The simulation failed on this run. This is a bug; see the terminal for details.".to_owned())
}

fn simulate_on_current_thread(script: SimulationScript) -> RecordedSimulation {
    let recorder = Arc::new(SimulationRecorder::new(script.clone()));
    run_cluster(&recorder);
    let steps = std::mem::take(&mut recorder.trace().steps);
    let outcome = summarize_outcome(&script, &steps);
    RecordedSimulation { script, steps, outcome }
}

/// Runs the recorder's script on a new cluster.
fn run_cluster(recorder: &Arc<SimulationRecorder>) {
    let script = &recorder.script;
    let world = SimWorld::new(script.seed, FsyncMode::Durable).with_network(recorder.clone());
    let mut disabled_rules = Vec::new();
    if !script.votes {
        // Without this rule, a nominee announces itself as the leader without waiting for Raft's vote.
        disabled_rules.push(ElectionRule::AnnounceConfirmed);
    }
    if !script.same_loads {
        disabled_rules.push(ElectionRule::FreezeLoads);
    }
    let listener = recorder.clone();
    let cluster = SimCluster::new(
        world,
        disabled_rules,
        Some(Arc::new(move |_, index, effect| listener.record_effect(index, effect))),
    )
    .without_election_history();
    let cluster = Arc::new(cluster);
    // Cannot fail: the cell was just created.
    let _ = recorder.cluster.set(Arc::downgrade(&cluster));
    SimRuntime::with_seed(script.seed).block_on(run_script(recorder, &cluster));
    // Break the reference cycle between the nodes and the world.
    cluster.world.release();
}

async fn run_script(recorder: &SimulationRecorder, cluster: &SimCluster) {
    start_nodes(&recorder.script, cluster).await;

    let start_micros = now().0;
    recorder.trace().start_micros = Some(start_micros);
    let leader_index = 0;
    recorder.record_local_event(
        leader_index,
        "is the leader in term 1".to_owned(),
        "The cluster is idle. Only heartbeats are exchanged, and they are not shown.".to_owned(),
    );

    let mut actions: Vec<SimulationAction> =
        recorder.script.actions.iter().copied().filter(SimulationAction::is_timed).collect();
    actions.sort_by_key(SimulationAction::at);
    for (action_id, action) in actions.into_iter().enumerate() {
        SimRuntime::sleep(time_until(start_micros + action.at())).await;
        apply_action(recorder, cluster, action, action_id as u64).await;
    }
    let end_micros = start_micros + recorder.script.duration_ms * 1000;
    SimRuntime::sleep(time_until(end_micros)).await;
    if recorder.script.votes
        && let Some(leader) = cluster.coordinator()
    {
        let explanation = "The cluster is idle again. Only heartbeats are exchanged.";
        recorder.record_local_event(
            node_index(leader.node.0),
            format!("is still the leader in term {}", leader.term),
            explanation.to_owned(),
        );
    }
}

/// Starts the nodes, waits until node 1 is the leader, and then sets the script's loads.
async fn start_nodes(script: &SimulationScript, cluster: &SimCluster) {
    let no_jitter = 0.0;
    for index in 0..usize::from(NODES) {
        // Give node 1 the lowest load so that it is the initial leader.
        cluster.set_load(index, index as f64, no_jitter);
        cluster.start(index).await;
    }
    while cluster.coordinator().is_none_or(|leader| leader.node != NodeId(1)) {
        SimRuntime::sleep(Duration::from_millis(5)).await;
    }
    SimRuntime::sleep(Duration::from_millis(150)).await;
    for (index, load) in script.loads.iter().enumerate() {
        cluster.set_load(index, *load, no_jitter);
    }
    SimRuntime::sleep(Duration::from_millis(10)).await;
}

/// Applies and records a timed action. `action_id` makes the log entry of a write unique.
async fn apply_action(recorder: &SimulationRecorder, cluster: &SimCluster, action: SimulationAction, action_id: u64) {
    let (node, text) = match action {
        SimulationAction::Kill { node, .. } => {
            cluster.kill(node_index(node));
            (node, format!("You kill node {node}."))
        }
        SimulationAction::Start { node, .. } => {
            if !is_running(cluster, node_index(node)) {
                cluster.start(node_index(node)).await;
            }
            (node, format!("You restart node {node}."))
        }
        SimulationAction::Load { node, load, .. } => {
            let no_jitter = 0.0;
            cluster.set_load(node_index(node), load, no_jitter);
            (node, format!("You set node {node}'s load to {load:.2}."))
        }
        SimulationAction::Write { node, .. } => {
            cluster.world.propose(node_index(node), action_id);
            (node, format!("You ask node {node} to write an entry."))
        }
        SimulationAction::CutOff { node, .. } => {
            for other in (0..usize::from(NODES)).filter(|other| *other != node_index(node)) {
                cluster.world.set_cut(node_index(node), other, true);
            }
            (node, format!("You partition node {node} from the others."))
        }
        SimulationAction::Heal { .. } => {
            cluster.world.heal_network();
            // Every step belongs to a node, so this cluster-wide step is attributed to node 1.
            (1, "You restore all network links.".to_owned())
        }
        SimulationAction::Lose { .. } | SimulationAction::Delay { .. } => return,
    };
    recorder.record_step(TraceStepKind::Act, node, None, TraceSubject::Action(action), text, String::new());
}

/// Pairs each step with the node states in effect after it.
pub fn with_node_snapshots(steps: &[TraceStep]) -> impl Iterator<Item = (&TraceStep, &[SimulatedNodeState])> {
    let mut last: &[SimulatedNodeState] = &[];
    steps.iter().map(move |step| {
        if !step.nodes.is_empty() {
            last = &step.nodes;
        }
        (step, last)
    })
}

fn summarize_outcome(script: &SimulationScript, steps: &[TraceStep]) -> SimulationVerdict {
    for (_, nodes) in with_node_snapshots(steps) {
        if let Some(term) = term_with_two_leaders(nodes) {
            return SimulationVerdict::bad(format!("Two leaders in term {term}"));
        }
    }

    let is_fault =
        |action: &&SimulationAction| matches!(action, SimulationAction::Kill { .. } | SimulationAction::CutOff { .. });
    let first_fault_at = script.actions.iter().filter(is_fault).map(SimulationAction::at).min().unwrap_or_default();
    for (step, nodes) in with_node_snapshots(steps) {
        // The initial leader has term 1.
        let new_leader = nodes.iter().position(|node| node.term_as_leader().is_some_and(|term| term > 1));
        let Some(index) = new_leader else { continue };
        let node = index + 1;
        let election_ms = step.at.saturating_sub(first_fault_at) as f64 / 1000.0;
        return if election_ms < SLOW_ELECTION_MS {
            SimulationVerdict::good(format!("Node {node} elected after {election_ms:.0} ms"))
        } else {
            SimulationVerdict::bad(format!("Node {node} elected only after {election_ms:.0} ms"))
        };
    }

    if let Some((_, nodes)) = with_node_snapshots(steps).last()
        && is_initial_leader_active(nodes)
    {
        return SimulationVerdict::good("Node 1 remains the leader".to_owned());
    }
    SimulationVerdict::bad("No leader at the end of the run".to_owned())
}

fn term_with_two_leaders(nodes: &[SimulatedNodeState]) -> Option<u64> {
    let count_leaders = |term| nodes.iter().filter(|node| node.term_as_leader() == Some(term)).count();
    nodes.iter().filter_map(SimulatedNodeState::term_as_leader).find(|term| count_leaders(*term) > 1)
}

/// Whether node 1 is still the leader of term 1, is not partitioned, and has a running peer.
fn is_initial_leader_active(nodes: &[SimulatedNodeState]) -> bool {
    let Some((first, peers)) = nodes.split_first() else { return false };
    first.term_as_leader() == Some(1) && !first.is_partitioned && peers.iter().any(|peer| peer.is_up)
}

/// Records the steps of a run. It is also the network model, which drops or delays the messages that the script names.
struct SimulationRecorder {
    script: SimulationScript,
    /// Weak, because the cluster holds this recorder.
    cluster: OnceLock<Weak<SimCluster>>,
    trace: Mutex<SimulationTrace>,
}

#[derive(Default)]
struct SimulationTrace {
    /// Start time of the run. Earlier events are not recorded.
    start_micros: Option<u64>,
    steps: Vec<TraceStep>,
    last_snapshots: Vec<SimulatedNodeState>,
    /// Maps simulator message numbers, which also count heartbeats, to displayed numbers.
    displayed_numbers: BTreeMap<u64, u64>,
}

impl SimulationRecorder {
    fn new(script: SimulationScript) -> Self {
        SimulationRecorder { script, cluster: OnceLock::new(), trace: Mutex::default() }
    }

    fn cluster(&self) -> Option<Arc<SimCluster>> {
        self.cluster.get()?.upgrade()
    }

    fn trace(&self) -> MutexGuard<'_, SimulationTrace> {
        self.trace.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_step(
        &self,
        kind: TraceStepKind,
        node: u16,
        message: Option<(u16, u64)>,
        subject: TraceSubject,
        text: String,
        explanation: String,
    ) {
        let Some(cluster) = self.cluster() else { return };
        let nodes: Vec<SimulatedNodeState> =
            (0..usize::from(NODES)).map(|index| snapshot_node(&cluster, index)).collect();
        let mut trace = self.trace();
        let Some(start_micros) = trace.start_micros else { return };
        if trace.steps.len() >= MAX_STEPS {
            return;
        }
        let changed_nodes = if nodes == trace.last_snapshots {
            Vec::new()
        } else {
            trace.last_snapshots.clone_from(&nodes);
            nodes
        };
        let layer = match subject {
            TraceSubject::Message(message_kind) => Some(message_kind.protocol()),
            TraceSubject::Action(_) | TraceSubject::LocalEvent => None,
        };
        trace.steps.push(TraceStep {
            at: now().0 - start_micros,
            kind,
            subject,
            node,
            message,
            layer,
            text,
            explanation,
            nodes: changed_nodes,
        });
    }

    fn record_local_event(&self, index: usize, text: String, explanation: String) {
        self.record_step(TraceStepKind::Did, node_number(index), None, TraceSubject::LocalEvent, text, explanation);
    }

    /// Gives a message the next displayed number. Returns `None` if the recording has not started.
    fn assign_displayed_number(&self, message: &SimMessage) -> Option<u64> {
        let mut trace = self.trace();
        let is_recording = trace.start_micros.is_some();
        if !is_recording {
            return None;
        }
        let number = trace.displayed_numbers.len() as u64 + 1;
        trace.displayed_numbers.insert(message.number, number);
        Some(number)
    }

    /// Whether `peer` has the lowest number among the peers of node `node_id`.
    fn is_first_peer(node_id: u16, peer: NodeId) -> bool {
        (1..=NODES).find(|node| *node != node_id) == Some(peer.0)
    }

    /// Records a core effect as a step, unless it is too minor to display.
    fn record_effect(&self, index: usize, effect: &NodeCoreEffect) {
        use election::ElectionEffect as Election;
        let node_id = node_number(index);
        let (text, explanation) = match effect {
            NodeCoreEffect::Detector(failure_detector::FailureDetectorEffect::Suspected { node, cause }) => (
                format!("suspects that node {node} has failed"),
                format!("Detected by its own failure detector: {cause}."),
            ),
            NodeCoreEffect::Election(Election::Campaign { campaign: CampaignKind::PreVote, .. })
                if self.script.votes =>
            {
                (
                    "starts a pre-vote".to_owned(),
                    "Before it becomes a candidate and starts a new term, it checks whether a majority would vote \
                     for it."
                        .to_owned(),
                )
            }
            NodeCoreEffect::Election(Election::Campaign { .. }) if self.script.votes => (
                "becomes a candidate".to_owned(),
                "It is the nominee, but a nomination is only advisory: a candidate needs a majority of the votes."
                    .to_owned(),
            ),
            NodeCoreEffect::Election(Election::Campaign { .. }) => (
                "skips voting".to_owned(),
                "It ranks first by reported load, which is enough to become the leader in this run.".to_owned(),
            ),
            // The announcement goes to every peer; record it only once.
            NodeCoreEffect::Election(Election::Send {
                to,
                message: ElectionMessage::Coordinator { leadership, .. },
            }) if Self::is_first_peer(node_id, *to) => {
                let explanation = if self.script.votes {
                    "It received a majority of votes."
                } else {
                    "It was nominated, but no vote was held."
                };
                (format!("becomes the leader in term {}", leadership.term), explanation.to_owned())
            }
            NodeCoreEffect::Election(Election::CoordinatorConfirmed(leader)) if leader.node == NodeId(node_id) => {
                return;
            }
            NodeCoreEffect::Election(Election::CoordinatorConfirmed(leader)) => {
                (format!("follows node {} in term {}", leader.node, leader.term), String::new())
            }
            NodeCoreEffect::Election(Election::CampaignRefused { why, .. }) => {
                ("fails to win the election".to_owned(), format!("{why}."))
            }
            NodeCoreEffect::Election(Election::Mute) => (
                "stops sending heartbeats".to_owned(),
                "It is the leader but cannot reach a majority. It cannot commit entries, so it lets the other nodes \
                 elect a new leader."
                    .to_owned(),
            ),
            _ => return,
        };
        self.record_local_event(index, text, explanation);
    }
}

impl NetworkModel for SimulationRecorder {
    /// Records the message, and returns its latency, or `None` to drop it.
    fn on_send(&self, message: &SimMessage) -> Option<Duration> {
        let (from, to) = (node_number(message.from), node_number(message.to));
        // The numbers are arbitrary. They vary the latency by link and direction, to avoid simultaneous events.
        let latency = Duration::from_micros(800 + 90 * (message.from + 2 * message.to) as u64);
        let is_receiver_up = self.cluster().is_some_and(|cluster| is_running(&cluster, message.to));
        let description = describe_messages::describe_message(&message.body, from, to, self.script.same_loads);
        let Some(MessageDescription { kind: message_kind, text, explanation }) = description else {
            return Some(latency);
        };
        // There is no connection to a crashed node, so the trace shows no message.
        if !is_receiver_up {
            return Some(latency);
        }
        let Some(number) = self.assign_displayed_number(message) else { return Some(latency) };

        let subject = TraceSubject::Message(message_kind);
        let is_dropped_by_script = self.script.actions.contains(&SimulationAction::Lose { message: number });
        if is_dropped_by_script || message.is_cut {
            let explanation =
                if is_dropped_by_script { "You dropped this message." } else { "The network link is down." };
            self.record_step(TraceStepKind::Lost, from, Some((to, number)), subject, text, explanation.to_owned());
            return None;
        }
        self.record_step(TraceStepKind::Sent, from, Some((to, number)), subject, text, explanation);
        let extra_delays = self.script.actions.iter().map(|action| match action {
            SimulationAction::Delay { message, by_ms } if *message == number => *by_ms,
            _ => 0,
        });
        Some(latency + Duration::from_millis(extra_delays.sum()))
    }

    fn on_arrival(&self, message: &SimMessage, is_received: bool) {
        let (from, to) = (node_number(message.from), node_number(message.to));
        let Some(number) = self.trace().displayed_numbers.get(&message.number).copied() else { return };
        let Some(MessageDescription { kind: message_kind, text, explanation }) =
            describe_messages::describe_message(&message.body, from, to, self.script.same_loads)
        else {
            return;
        };
        let (kind, explanation) = if is_received {
            (TraceStepKind::Arrived, explanation)
        } else {
            (TraceStepKind::Nobody, format!("Node {to} is down."))
        };
        self.record_step(kind, to, Some((from, number)), TraceSubject::Message(message_kind), text, explanation);
    }
}

fn node_index(number: u16) -> usize {
    usize::from(number) - 1
}

fn node_number(index: usize) -> u16 {
    index as u16 + 1
}

/// Returns the simulated time that remains until `micros`, or zero if that time has passed.
fn time_until(micros: u64) -> Duration {
    Duration::from_micros(micros.saturating_sub(now().0))
}

fn is_running(cluster: &SimCluster, index: usize) -> bool {
    cluster.inspect(index, |_| ()).is_some()
}

fn snapshot_node(cluster: &SimCluster, index: usize) -> SimulatedNodeState {
    let node_id = NodeId(node_number(index));
    let to_pair = |leadership: ElectedCoordinator| (leadership.node.0, leadership.term.0);
    let coordinator = cluster.inspect(index, |core| core.election.coordinator()).flatten();
    let phase = match cluster.inspect(index, |core| core.election.phase()) {
        None | Some(election::ElectionPhase::Idle) => "",
        Some(election::ElectionPhase::Calling) => "querying loads",
        Some(election::ElectionPhase::Nominated) => "awaiting nominee",
        Some(election::ElectionPhase::Campaigning) => "candidate",
        Some(election::ElectionPhase::RaftSaidNo) => "lost the vote",
        Some(election::ElectionPhase::Transferring) => "transferring leadership",
    };
    SimulatedNodeState {
        is_up: is_running(cluster, index),
        is_partitioned: (0..usize::from(NODES)).all(|other| other == index || cluster.world.is_cut(index, other)),
        load: cluster.load(index),
        vote: cluster.world.vote(index).map(to_pair),
        is_leader: cluster.leadership(index).map(|leadership| leadership.term.0),
        leader: coordinator.filter(|leader| leader.node != node_id).map(to_pair),
        phase,
        log: cluster.world.log_terms(index).iter().map(|term| term.0).collect(),
        committed: cluster.inspect(index, |core| core.raft.applied).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_run_frees_its_cluster() {
        let script = SimulationScript {
            version: crate::simulation_script::VERSION,
            seed: 1,
            loads: vec![0.0; usize::from(NODES)],
            duration_ms: 20,
            votes: true,
            same_loads: true,
            actions: vec![SimulationAction::Kill { node: 1, at: 1000 }],
        };
        let recorder = Arc::new(SimulationRecorder::new(script));
        run_cluster(&recorder);
        assert_eq!(Arc::strong_count(&recorder), 1, "a part of the cluster still holds the recorder");
    }
}
