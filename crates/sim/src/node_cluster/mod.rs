//! Complete nodes in virtual time: the production cores, their executor and Raft on a simulated network, clock and
//! disk. This module feeds the cores, as the node actor does.

mod host;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use image_cloud_base::id::NodeLoad;
use image_cloud_base::protocol::election::{CampaignKind, ElectionResult, Heartbeat};
use image_cloud_base::protocol::status::ElectedCoordinator;
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::failure_detector;
use image_cloud_core::{election, failure_injection, node_lifecycle};
use image_cloud_node::actor::executor;
use image_cloud_node::actor::node_core::{
    NodeCore, NodeCoreEffect, NodeCoreInput, NodeCoreSettings, NodeTickMeasurements,
};
use image_cloud_node::raft::RaftCommand;
use image_cloud_node::transport::MUTED_HEARTBEAT_INTERVAL;
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use rand::RngExt;

use self::host::SimHost;
pub use crate::clock::now;
use crate::raft_cluster::{NODES, SimMessageBody, SimWorld, member, members};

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
    /// While the node is muted, the time of its last heartbeat.
    muted_since: Option<MonotonicTime>,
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
        // A real node knows its log and its load before it handles the first message.
        self.sync_raft_view(index, epoch);
        self.report_load(index);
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
            (nodes[index].announced, nodes[index].muted_since) = (None, None);
            (0..NODES).filter(|other| *other != index && !self.world.is_cut(index, *other)).collect::<Vec<_>>()
        };
        self.world.crash(index);
        self.world.set_failed(index, false);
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

    /// Delivers an input to a node, as a command to its actor does.
    pub fn send_input(&self, index: usize, input: impl Into<NodeCoreInput>) {
        self.drive(index, |core| core.step(now(), input));
    }

    /// Sets a node's base load and jitter.
    pub fn set_load(&self, index: usize, load: f64, load_jitter: f64) {
        {
            let mut nodes = self.nodes.lock().unwrap();
            (nodes[index].load, nodes[index].load_jitter) = (load, load_jitter);
        }
        self.report_load(index);
    }

    fn report_load(&self, index: usize) {
        let load = NodeLoad::from(self.load(index));
        self.drive(index, |core| {
            let state = core.recovery.state_for_elections();
            core.step(now(), election::ElectionInput::Own { load, state })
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
        let Some((group, _)) = self.world.running_group(index) else { return };
        let host = SimHost { cluster: self, index, epoch, group };
        for effect in effects {
            if !self.skips_vote(&effect) {
                executor::execute(&host, &effect);
            }
            if let Some(observer) = &self.observer {
                observer(self, index, &effect);
            }
        }
        let last_recorded = || host.group.machine().last_recorded_election();
        let due = |core: &mut NodeCore| core.election_to_record(now(), last_recorded);
        let result = self.nodes.lock().unwrap()[index].core.as_mut().filter(|_| self.records_elections).and_then(due);
        if let Some(result) = result {
            executor::propose(&host, RaftCommand::RecordElection(result));
        }
    }

    /// With voting disabled, a nomination alone wins the election.
    fn skips_vote(&self, effect: &NodeCoreEffect) -> bool {
        let NodeCoreEffect::Election(election::ElectionEffect::Campaign { campaign, .. }) = effect else {
            return false;
        };
        *campaign != CampaignKind::Initialise
            && self.disabled_rules.contains(&election::ElectionRule::AnnounceConfirmed)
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
        if let Some(since) = &mut self.nodes.lock().unwrap()[index].muted_since {
            if now().since(*since) < MUTED_HEARTBEAT_INTERVAL {
                return;
            }
            *since = now();
        }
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
}
