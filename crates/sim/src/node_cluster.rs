//! Complete nodes in virtual time: the production cores and Raft on a simulated network, clock and disk. This module
//! provides only the glue between them, mirroring `actor/`.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use image_cloud_base::id::NodeLoad;
use image_cloud_base::protocol::election::{CampaignKind, ElectionMessage, ElectionResult, Heartbeat};
use image_cloud_base::protocol::state_sync::StateSyncResponse;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_core::failure_detector::{self, PortProbeOutcome};
use image_cloud_core::{election, failure_injection, node_lifecycle};
use image_cloud_node::actor::node_core::{
    NodeCore, NodeCoreEffect, NodeCoreInput, NodeCoreSettings, NodeTickMeasurements,
};
use image_cloud_node::raft::RaftCommand;
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use rand::RngExt;

pub use super::clock::now;
use super::raft_cluster::{NODES, SimMessageBody, SimWorld, member, members};

const TICK_INTERVAL: Duration = Duration::from_millis(5);
const TICKS_PER_HEARTBEAT: u64 = 4;

/// Callback invoked with the node index and each core effect, right after the effect is started.
pub type EffectObserver = Arc<dyn Fn(&SimCluster, usize, &NodeCoreEffect) + Send + Sync>;

#[derive(Clone)]
pub struct SimCluster {
    pub world: SimWorld,
    nodes: Arc<Mutex<Vec<SimNode>>>,
    /// Election rules that are disabled for this run.
    disabled_rules: Vec<election::ElectionRule>,
    observer: Option<EffectObserver>,
    /// Every leadership that a node has announced.
    winners: Arc<Mutex<BTreeSet<ElectedCoordinator>>>,
    records_elections: bool,
}

#[derive(Default)]
struct SimNode {
    /// `None` while the node is not running.
    core: Option<NodeCore>,
    epoch: u64,
    load: f64,
    /// Maximum random deviation from the base load on each tick.
    load_jitter: f64,
    /// A paused process neither ticks nor receives messages.
    is_paused: bool,
    /// The leadership that the node last announced for itself.
    announced: Option<ElectedCoordinator>,
}

impl SimCluster {
    pub fn new(
        world: SimWorld,
        disabled_rules: Vec<election::ElectionRule>,
        observer: Option<EffectObserver>,
    ) -> SimCluster {
        let nodes = (0..NODES).map(|_| SimNode::default()).collect();
        let (nodes, winners) = (Arc::new(Mutex::new(nodes)), Arc::default());
        SimCluster { world, nodes, disabled_rules, observer, winners, records_elections: true }
    }

    /// Keeps election records (E7) out of the log, so that a trace shows only the election itself.
    pub fn without_election_history(self) -> SimCluster {
        SimCluster { records_elections: false, ..self }
    }

    /// Starts or restarts a node.
    pub async fn start(&self, index: usize) {
        self.world.start(index).await;
        let Some((group, _)) = self.world.running_group(index) else { return };
        let (local_id, nodes) = (member(index), members().keys().map(|member| member.node).collect::<Vec<_>>());
        let peers = nodes.iter().copied().filter(|node| *node != local_id.node).collect();
        let seed = self.world.random(|rng| rng.random());
        let settings = NodeCoreSettings {
            election: election::ElectionSettings {
                broken: self.disabled_rules.clone(),
                ..election::ElectionSettings::new(local_id, nodes)
            },
            liveness: failure_detector::FailureDetectorSettings::new(peers),
            recovery: node_lifecycle::NodeRecoverySettings::new(local_id.node),
            failures: failure_injection::FailureInjectorSettings {
                random: false,
                every: Duration::from_secs(30),
                probability: 0.0,
                shortest: Duration::ZERO,
                longest: Duration::ZERO,
            },
            configured: members().iter().map(|(member, addresses)| (member.node, addresses.http.clone())).collect(),
        };
        let epoch = {
            let mut nodes = self.nodes.lock().unwrap();
            let node = &mut nodes[index];
            node.core = Some(NodeCore::new(now(), seed, settings));
            node.epoch += 1;
            node.epoch
        };
        SimRuntime::spawn(self.clone().run_tick_loop(index, epoch));
        let (cluster, mut server) = (self.clone(), group.raft().server_metrics());
        SimRuntime::spawn(async move {
            use openraft::async_runtime::watch::WatchReceiver;
            while cluster.is_alive(index, epoch) && server.changed().await.is_ok() {
                cluster.sync_raft_view(index, epoch);
            }
        });
    }

    /// Kills the process. Connected peers see the connection close after a short delay.
    pub fn kill(&self, index: usize) {
        let connected_peers = {
            let mut nodes = self.nodes.lock().unwrap();
            nodes[index].core = None;
            nodes[index].announced = None;
            (0..NODES).filter(|other| *other != index && !self.world.is_cut(index, *other)).collect::<Vec<_>>()
        };
        self.world.crash(index);
        for other in connected_peers {
            let (cluster, micros) = (self.clone(), self.world.random(|rng| rng.random_range(200..1_500)));
            SimRuntime::spawn(async move {
                SimRuntime::sleep(Duration::from_micros(micros)).await;
                cluster.drive(other, |core| core.on_disconnect(now(), member(index)));
            });
        }
    }

    /// Suspends or resumes the process, as a debugger would. Its ports still accept connections.
    pub fn set_paused(&self, index: usize, is_paused: bool) {
        self.nodes.lock().unwrap()[index].is_paused = is_paused;
        for other in (0..NODES).filter(|other| *other != index) {
            self.world.set_cut(index, other, is_paused);
        }
    }

    /// Sets a node's base load and jitter.
    pub fn set_load(&self, index: usize, load: f64, load_jitter: f64) {
        {
            let mut nodes = self.nodes.lock().unwrap();
            (nodes[index].load, nodes[index].load_jitter) = (load, load_jitter);
        }
        self.drive(index, |core| {
            let state = core.recovery.state_for_elections();
            core.step(now(), election::ElectionInput::Own { load: NodeLoad::from(load), state })
        });
    }

    pub fn load(&self, index: usize) -> f64 {
        self.nodes.lock().unwrap()[index].load
    }

    /// Calls the closure with the node's core, or returns `None` if the node is not running.
    pub fn inspect<T>(&self, index: usize, inspect: impl FnOnce(&NodeCore) -> T) -> Option<T> {
        self.nodes.lock().unwrap()[index].core.as_ref().map(inspect)
    }

    /// Returns the leadership that a running node announced for itself, unless the node has seen it superseded.
    pub fn leadership(&self, index: usize) -> Option<ElectedCoordinator> {
        let nodes = self.nodes.lock().unwrap();
        let known = nodes[index].core.as_ref()?.election.coordinator();
        nodes[index]
            .announced
            .filter(|announced| known.is_none_or(|known| known.term < announced.term || known == *announced))
    }

    /// Returns the coordinator reported by a majority of nodes, if it is running.
    pub fn coordinator(&self) -> Option<ElectedCoordinator> {
        let coordinator_of = |index| self.inspect(index, |core| core.election.coordinator()).flatten();
        let reported: Vec<ElectedCoordinator> = (0..NODES).filter_map(coordinator_of).collect();
        let has_majority =
            |candidate: &ElectedCoordinator| reported.iter().filter(|other| *other == candidate).count() > NODES / 2;
        let is_running =
            |candidate: &ElectedCoordinator| self.inspect(usize::from(candidate.node.0) - 1, |_| ()).is_some();
        reported.iter().copied().find(|candidate| has_majority(candidate) && is_running(candidate))
    }

    /// Checks rule E7 on a settled cluster: the coordinator's history lists every announced election once, in order.
    /// Returns that history.
    pub fn check_election_history(&self) -> Result<Vec<ElectionResult>, String> {
        let coordinator =
            self.coordinator().and_then(|leader| self.world.running_group(usize::from(leader.node.0) - 1));
        let (group, _) = coordinator.ok_or("there is no coordinator")?;
        let history: Vec<ElectionResult> = group.machine().applied().state.elections().cloned().collect();
        let recorded: Vec<ElectedCoordinator> = history.iter().map(|result| result.coordinator).collect();
        let winners = self.winners.lock().unwrap();
        if !recorded.iter().eq(winners.iter()) {
            return Err(format!("E7 is violated: {winners:?} were elected, but the history has {recorded:?}"));
        }
        Ok(history)
    }

    fn is_alive(&self, index: usize, epoch: u64) -> bool {
        let nodes = self.nodes.lock().unwrap();
        nodes[index].epoch == epoch && nodes[index].core.is_some()
    }

    /// Feeds an input to a running node's core and executes the resulting effects.
    fn drive(&self, index: usize, input: impl FnOnce(&mut NodeCore) -> Vec<NodeCoreEffect>) {
        let (effects, epoch) = {
            let mut nodes = self.nodes.lock().unwrap();
            let node = &mut nodes[index];
            let Some(core) = node.core.as_mut().filter(|_| !node.is_paused) else { return };
            (input(core), node.epoch)
        };
        for effect in effects {
            self.execute_effect(index, epoch, effect.clone());
            if let Some(observer) = &self.observer {
                observer(self, index, &effect);
            }
        }
        if self.records_elections {
            self.record_election(index);
        }
    }

    /// Proposes the next record of the election history, if one is due.
    fn record_election(&self, index: usize) {
        let last_recorded = || self.world.running_group(index)?.0.machine().last_recorded_election();
        let due = |core: &mut NodeCore| core.election_to_record(now(), last_recorded);
        let Some(result) = self.nodes.lock().unwrap()[index].core.as_mut().and_then(due) else { return };
        let Some((group, _)) = self.world.running_group(index) else { return };
        SimRuntime::spawn(async move { group.propose(RaftCommand::RecordElection(result)).await.is_ok() });
    }

    /// Delivers a background task's result to the core, unless the node has restarted since the task began.
    fn deliver_input(&self, index: usize, epoch: u64, input: impl Into<NodeCoreInput>) {
        if self.is_alive(index, epoch) {
            self.drive(index, |core| core.step(now(), input));
        }
    }

    /// Ticks and sends heartbeats until the process exits.
    async fn run_tick_loop(self, index: usize, epoch: u64) {
        // Stagger the nodes' ticks, as with real processes.
        let micros = self.world.random(|rng| rng.random_range(0..TICK_INTERVAL.as_micros() as u64));
        SimRuntime::sleep(Duration::from_micros(micros)).await;
        for tick in 0_u64.. {
            let Some((group, _)) = self.world.running_group(index).filter(|_| self.is_alive(index, epoch)) else {
                return;
            };
            self.sync_raft_view(index, epoch);
            let load = self.sample_load(index);
            let measurements = NodeTickMeasurements {
                load,
                pressure: load,
                workers: 1,
                jobs_accepted: 0,
                last_append: group.last_append(),
                disk_waits: self.world.disk(index).pending_sync_time(),
                unconfirmed: Duration::ZERO,
                round_trip: group.round_trip(),
            };
            self.drive(index, |core| core.tick(now(), measurements));
            if tick % TICKS_PER_HEARTBEAT == 0 {
                self.broadcast_heartbeat(index, tick, load);
            }
            SimRuntime::sleep(TICK_INTERVAL).await;
        }
    }

    fn sample_load(&self, index: usize) -> NodeLoad {
        let (load, load_jitter) = {
            let nodes = self.nodes.lock().unwrap();
            (nodes[index].load, nodes[index].load_jitter)
        };
        let jitter =
            if load_jitter > 0.0 { self.world.random(|rng| rng.random_range(-load_jitter..load_jitter)) } else { 0.0 };
        NodeLoad::from((load + jitter).max(0.0))
    }

    fn broadcast_heartbeat(&self, index: usize, sequence: u64, load: NodeLoad) {
        let disk_waits_ms = self.world.disk(index).pending_sync_time().as_millis() as u32;
        let heartbeat = self.inspect(index, |core| Heartbeat {
            member: member(index),
            unix_ms: now().0 / 1000,
            sequence,
            state: core.recovery.state(),
            load,
            pressure: load,
            workers: 1,
            jobs_accepted: 0,
            disk_waits_ms,
            last_log: core.raft.last_log,
            coordinator: core.election.coordinator(),
        });
        let Some(heartbeat) = heartbeat else { return };
        for to in (0..NODES).filter(|to| *to != index) {
            let (cluster, heartbeat) = (self.clone(), heartbeat.clone());
            SimRuntime::spawn(async move {
                if cluster.world.transmit(index, to, SimMessageBody::Heartbeat(Box::new(heartbeat.clone()))).await {
                    cluster.drive(to, |core| core.on_heartbeat(now(), heartbeat));
                }
            });
        }
    }

    fn sync_raft_view(&self, index: usize, epoch: u64) {
        let Some((group, _)) = self.world.running_group(index).filter(|_| self.is_alive(index, epoch)) else { return };
        let view = group.view();
        if self.inspect(index, |core| core.raft.voters != view.voters) == Some(true) {
            self.drive(index, |core| core.on_membership_change(now(), group.membership()));
        }
        if self.inspect(index, |core| core.raft != view) == Some(true) {
            self.drive(index, |core| core.on_raft_change(now(), view));
        }
    }

    fn execute_effect(&self, index: usize, epoch: u64, effect: NodeCoreEffect) {
        match effect {
            NodeCoreEffect::Election(effect) => self.execute_election_effect(index, epoch, effect),
            NodeCoreEffect::Liveness(failure_detector::FailureDetectorEffect::Probe { node, after, limit }) => {
                let (cluster, to) = (self.clone(), usize::from(node.0) - 1);
                SimRuntime::spawn(async move {
                    SimRuntime::sleep(after).await;
                    let outcome = cluster.probe(index, to, limit).await;
                    cluster.deliver_input(
                        index,
                        epoch,
                        failure_detector::FailureDetectorInput::Probed { node, outcome },
                    );
                });
            }
            NodeCoreEffect::Recovery(node_lifecycle::NodeRecoveryEffect::AskStateSync { peer, .. }) => {
                let (cluster, to) = (self.clone(), usize::from(peer.0) - 1);
                SimRuntime::spawn(async move {
                    if !cluster.world.transmit(index, to, SimMessageBody::StateSync).await {
                        return;
                    }
                    let response = cluster.inspect(to, |core| StateSyncResponse {
                        node: peer,
                        active: core.recovery.state_for_elections() == NodeState::Active,
                        coordinator: core.election.coordinator(),
                        placements: core.placement.entries(),
                        commit: core.raft.commit,
                    });
                    if let Some(response) = response
                        && cluster.world.transmit(to, index, SimMessageBody::StateSync).await
                    {
                        cluster.deliver_input(index, epoch, node_lifecycle::NodeRecoveryInput::Synced(response));
                    }
                });
            }
            NodeCoreEffect::Recovery(node_lifecycle::NodeRecoveryEffect::ProveLeadership) => {
                let Some((group, _)) = self.world.running_group(index) else { return };
                SimRuntime::spawn(async move { group.propose(RaftCommand::ProveLeadership).await.is_ok() });
            }
            NodeCoreEffect::Liveness(_) | NodeCoreEffect::Recovery(_) | NodeCoreEffect::Failure(_) => {}
        }
    }

    fn execute_election_effect(&self, index: usize, epoch: u64, effect: election::ElectionEffect) {
        use election::ElectionEffect;
        let cluster = self.clone();
        let Some((group, _)) = self.world.running_group(index) else { return };
        match effect {
            ElectionEffect::Send { to, message } => {
                if let ElectionMessage::Coordinator { leadership, .. } = &message {
                    self.nodes.lock().unwrap()[index].announced = Some(*leadership);
                    self.winners.lock().unwrap().insert(*leadership);
                }
                let to = usize::from(to.0) - 1;
                SimRuntime::spawn(async move {
                    if cluster.world.transmit(index, to, SimMessageBody::Election(Box::new(message.clone()))).await {
                        cluster.drive(to, |core| core.receive(now(), member(index), message));
                    }
                });
            }
            // With voting disabled, a nomination alone wins the election.
            ElectionEffect::Campaign { campaign, .. }
                if campaign != CampaignKind::Initialise
                    && self.disabled_rules.contains(&election::ElectionRule::AnnounceConfirmed) => {}
            ElectionEffect::Campaign { campaign, term, vacancy, .. } => {
                SimRuntime::spawn(async move {
                    let result = match campaign {
                        CampaignKind::Initialise => group.initialize(members()).await,
                        _ => group.campaign(campaign, vacancy).await,
                    };
                    if let Err(error) = result {
                        cluster.deliver_input(
                            index,
                            epoch,
                            election::ElectionInput::CampaignRefused { term, why: error.to_string() },
                        );
                    }
                });
            }
            ElectionEffect::HandOver { to, term, with_entries, .. } => {
                SimRuntime::spawn(async move {
                    let result = match with_entries {
                        true => group.transfer_leadership(to).await,
                        false => group.force_transfer_leadership(to).await,
                    };
                    if let Err(error) = result {
                        cluster.deliver_input(
                            index,
                            epoch,
                            election::ElectionInput::HandOverRefused { term, why: error.to_string() },
                        );
                    }
                });
            }
            ElectionEffect::FallSilent => group.set_silent(true),
            ElectionEffect::SpeakAgain => group.set_silent(false),
            ElectionEffect::NativeElections(native) => {
                group.set_native_elections(native == election::RaftElectionToggle::On);
            }
            ElectionEffect::AskFinding { .. }
            | ElectionEffect::CoordinatorConfirmed(_)
            | ElectionEffect::CoordinatorLost
            | ElectionEffect::HandedOver { .. }
            | ElectionEffect::Decided(_)
            | ElectionEffect::CampaignRefused { .. }
            | ElectionEffect::HandOverRefused { .. }
            | ElectionEffect::Alarm(_)
            | ElectionEffect::Waiting { .. } => {}
        }
    }

    /// Simulates a connection attempt to a node's port.
    async fn probe(&self, from: usize, to: usize, timeout: Duration) -> PortProbeOutcome {
        let is_paused = self.nodes.lock().unwrap()[to].is_paused;
        if (self.world.is_cut(from, to) || self.world.is_cut(to, from)) && !is_paused {
            SimRuntime::sleep(timeout).await;
            return PortProbeOutcome::NoAnswer;
        }
        SimRuntime::sleep(Duration::from_micros(400)).await;
        if self.inspect(to, |_| ()).is_some() { PortProbeOutcome::Connected } else { PortProbeOutcome::Refused }
    }
}
