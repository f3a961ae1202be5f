//! Complete nodes in virtual time: the production cores, their executor and Raft on a simulated network, clock and
//! disk. This module feeds the cores, as the node actor does.
//!
//! A node is identified by the `index` of its slot in the [`SimWorld`]. The slot's `epoch` changes whenever its process
//! exits, which stops the tasks of that process.
//!
//! A *core* is a node's logic without I/O: it takes inputs and returns effects, which the executor carries out. The
//! *coordinator* is the elected leader, and a *leadership* is a coordinator together with its term.

mod connections;
mod host;
mod jobs;
mod membership;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::runtime::SimRuntime;
use image_cloud_base::id::{MemberId, NodeId, NodeLoad};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::election::{CampaignKind, ElectionResult};
use image_cloud_base::protocol::peer_frame::PeerTrafficClass;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_core::election::{BootstrapMode, ElectionSettings};
use image_cloud_core::heartbeat_filter::{HeartbeatFilter, HeartbeatRate};
use image_cloud_core::{election, failure_detector, failure_injection, node_lifecycle};
use image_cloud_node::actor::executor;
use image_cloud_node::actor::node_core::{HeartbeatDetails, NodeCore, NodeCoreEffect, NodeCoreInput, NodeCoreSettings};
use image_cloud_node::actor::outgoing_heartbeat::{HeartbeatInputs, OutgoingHeartbeat, next_heartbeat};
use image_cloud_node::jobs::LoadSample;
use image_cloud_node::raft::RaftCommand;
use image_cloud_node::transport::{HeartbeatThrottle, PeerRoutes};
use openraft::AsyncRuntime;
use rand::RngExt;

use self::host::SimHost;
use crate::jobs::faults::FaultyJobs;
use crate::raft_cluster::{SimMessageBody, SimWorld, addresses_of, index_of, member};
pub use crate::runtime::now;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(20);

/// Callback invoked with the node index and each core effect, right after the effect is started.
pub type EffectObserver = Arc<dyn Fn(&SimCluster, usize, &NodeCoreEffect) + Send + Sync>;

#[derive(Clone)]
pub struct SimCluster {
    pub world: SimWorld,
    nodes: Arc<Mutex<Vec<SimNode>>>,
    /// The election settings of every node, apart from its identity and its configured peers.
    settings: Arc<ElectionSettings>,
    observer: Option<EffectObserver>,
    /// Every leadership that a node has announced.
    winners: Arc<Mutex<BTreeSet<ElectedCoordinator>>>,
    records_elections: bool,
    /// The clients and the job queues, if the run has jobs. It is locked before `nodes`.
    pub(crate) jobs: Arc<Mutex<Option<FaultyJobs>>>,
    /// The cluster version until the log raises it.
    pub(crate) version: ClusterVersion,
}

#[derive(Default)]
struct SimNode {
    /// `None` while the node is not running.
    core: Option<NodeCore>,
    /// The nodes in its configuration file. Empty if it starts with `--join`.
    configured: Vec<NodeId>,
    /// The log positions of Raft's effective, committed and applied memberships when the core was last updated.
    membership_positions: [u64; 3],
    load: f64,
    /// Maximum random deviation from the base load on each tick.
    load_jitter: f64,
    /// Load that is too recent to show in the average.
    burst: f64,
    /// The state in the last heartbeat from each peer.
    peer_states: BTreeMap<MemberId, NodeState>,
    /// The epoch of the process that owns the job queue.
    job_epoch: Option<u64>,
    /// Holds back heartbeats while the election has muted the node.
    throttle: HeartbeatThrottle,
    routes: PeerRoutes,
    /// The leadership that the node last announced for itself.
    announced: Option<ElectedCoordinator>,
}

impl SimCluster {
    pub fn new(
        world: SimWorld,
        disabled_rules: Vec<election::ElectionRule>,
        observer: Option<EffectObserver>,
    ) -> SimCluster {
        let configured: Vec<NodeId> = (0..world.size).map(|index| member(index).node).collect();
        let nodes = world.slots().map(|_| SimNode { configured: configured.clone(), ..SimNode::default() }).collect();

        // `core_settings` replaces the first member's identity with that of each node.
        let settings =
            Arc::new(ElectionSettings { broken: disabled_rules, ..ElectionSettings::new(member(0), configured) });
        SimCluster {
            world,
            nodes: Arc::new(Mutex::new(nodes)),
            settings,
            observer,
            winners: Arc::default(),
            jobs: Arc::default(),
            records_elections: true,
            version: ClusterVersion::NEWEST,
        }
    }

    /// Changes the election settings of the nodes that start later.
    pub(crate) fn configure(&mut self, change: impl FnOnce(&mut ElectionSettings)) {
        change(Arc::make_mut(&mut self.settings));
    }

    /// Keeps election records out of the log, so that a trace shows only the election itself.
    pub fn without_election_history(self) -> SimCluster {
        SimCluster { records_elections: false, ..self }
    }

    /// Starts a node, unless it is running.
    pub async fn start(&self, index: usize) {
        if self.world.running_group(index).is_some() {
            return;
        }
        // Clear any disk stall first, because the process needs its disk to start.
        self.world.set_stalled(index, false);
        self.world.start(index).await;
        let Some((group, epoch)) = self.world.running_group(index) else { return };
        let has_stored_state = self.world.vote(index).is_some();
        if has_stored_state {
            // Wait until Raft has published the state from its disk. Any query does that, so the result is not needed.
            let _ = group.log_end().await;
        }

        let local_id = group.me();
        let configured = self.nodes.lock().unwrap()[index].configured.clone();
        let routes = PeerRoutes::configured(configured.iter().copied().filter(|node| *node != local_id.node));
        let seed = self.world.random(|rng| rng.random());
        // Stagger the nodes' timers, as with real processes.
        let phase =
            self.world.random(|rng| Duration::from_micros(rng.random_range(0..HEARTBEAT_INTERVAL.as_micros() as u64)));
        let settings = self.core_settings(local_id, configured);
        {
            let node = &mut self.nodes.lock().unwrap()[index];
            node.routes = routes;
            node.core = Some(NodeCore::new(now(), seed, settings).with_heartbeat_timer(HEARTBEAT_INTERVAL, phase));
            node.membership_positions = Default::default();
        }

        // A real node knows its log and its load before it handles the first message.
        self.sync_raft_view(index, epoch);
        self.report_load(index);
        SimRuntime::spawn(self.clone().send_heartbeats(index, epoch, phase));
        let cluster = self.clone();
        let mut metrics = group.raft().server_metrics();
        SimRuntime::spawn(async move {
            use openraft::async_runtime::watch::WatchReceiver;
            // `wait_until_scheduled` waits while the process is paused, and returns whether it is still alive.
            while metrics.changed().await.is_ok() && cluster.world.wait_until_scheduled(index, epoch).await {
                cluster.sync_raft_view(index, epoch);
            }
        });
    }

    /// Returns the settings of a node whose configuration file lists `nodes`.
    fn core_settings(&self, local_id: MemberId, nodes: Vec<NodeId>) -> NodeCoreSettings {
        let peers = nodes.iter().copied().filter(|node| *node != local_id.node).collect();
        let configured = nodes.iter().map(|node| (*node, addresses_of(index_of(*node)).http)).collect();
        let first_start = if nodes.is_empty() { BootstrapMode::Never } else { BootstrapMode::Everybody };
        NodeCoreSettings {
            election: ElectionSettings { me: local_id, nodes, first_start, ..ElectionSettings::clone(&self.settings) },
            liveness: failure_detector::FailureDetectorSettings::new(peers),
            recovery: node_lifecycle::NodeRecoverySettings::new(local_id.node),
            failures: failure_injection::FailureInjectorSettings {
                random: false,
                every: Duration::from_secs(30),
                probability: 0.0,
                shortest: Duration::ZERO,
                longest: Duration::ZERO,
            },
            configured,
        }
    }

    /// Kills the process. Connected peers see the connection close after a short delay.
    pub fn kill(&self, index: usize) {
        let was_running = self.end_process(index);
        if !was_running {
            return;
        }
        self.world.crash(index);
        let is_connected =
            |other: &usize| self.world.running_group(*other).is_some() && !self.world.is_cut(index, *other);
        for other in self.world.slots().filter(is_connected) {
            let cluster = self.clone();
            let micros = self.world.random(|rng| rng.random_range(200..1_500));
            let member = self.world.member(index);
            let epoch = self.world.epoch(other);
            SimRuntime::spawn(async move {
                SimRuntime::sleep(Duration::from_micros(micros) + cluster.world.round_trip_delay(index, other)).await;
                if cluster.world.wait_until_scheduled(other, epoch).await {
                    cluster.drive(other, |core| core.on_disconnect(now(), member));
                }
            });
        }
    }

    /// Cuts the power of the node's computer. Its peers see nothing.
    pub fn power_off(&self, index: usize) {
        self.end_process(index);
        self.world.power_off(index);
    }

    /// Drops the node's core. Returns whether it was running.
    fn end_process(&self, index: usize) -> bool {
        let node = &mut self.nodes.lock().unwrap()[index];
        node.announced = None;
        node.throttle = HeartbeatThrottle::default();
        node.core.take().is_some()
    }

    /// Begins a graceful shutdown.
    pub fn stop(&self, index: usize, reason: &str) {
        let load = self.load(index).into();
        self.drive(index, |core| core.on_stop(now(), reason, load));
    }

    /// Suspends or resumes the process, as SIGSTOP and SIGCONT do.
    pub fn set_paused(&self, index: usize, is_paused: bool) {
        self.world.set_paused(index, is_paused);
    }

    /// Delivers an input to a node, as a command to its actor does.
    pub fn send_input(&self, index: usize, input: impl Into<NodeCoreInput>) {
        self.drive(index, |core| core.step(now(), input));
    }

    /// Sets a node's base load and jitter.
    pub fn set_load(&self, index: usize, load: f64, load_jitter: f64) {
        {
            let mut nodes = self.nodes.lock().unwrap();
            nodes[index].load = load;
            nodes[index].load_jitter = load_jitter;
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

    fn is_running(&self, index: usize) -> bool {
        self.nodes.lock().unwrap()[index].core.is_some()
    }

    /// Like [`Self::inspect`], but the closure may change the core.
    fn with_core<T>(&self, index: usize, change: impl FnOnce(&mut NodeCore) -> T) -> Option<T> {
        self.nodes.lock().unwrap()[index].core.as_mut().map(change)
    }

    /// Returns the leadership that a running node announced for itself, unless the node has seen it superseded.
    pub fn leadership(&self, index: usize) -> Option<ElectedCoordinator> {
        let nodes = self.nodes.lock().unwrap();
        let known = nodes[index].core.as_ref()?.election.coordinator();
        let announced = nodes[index].announced?;
        let is_superseded = known.is_some_and(|known| known != announced && known.term >= announced.term);
        if is_superseded { None } else { Some(announced) }
    }

    /// Returns the coordinator reported by a majority, provided that the coordinator is running. The size of a
    /// majority is based on the initial cluster size.
    pub fn coordinator(&self) -> Option<ElectedCoordinator> {
        let coordinator_of = |index| self.inspect(index, |core| core.election.coordinator()).flatten();
        let reported: Vec<ElectedCoordinator> = self.world.slots().filter_map(coordinator_of).collect();
        for candidate in &reported {
            let supporters = reported.iter().filter(|other| *other == candidate).count();
            if supporters > self.world.size / 2 && self.is_running(index_of(candidate.node)) {
                return Some(*candidate);
            }
        }
        None
    }

    /// Checks that the history in a settled cluster lists every announced election once, in order (rule E7 in
    /// `image_cloud_core::election`). Returns that history.
    pub fn check_election_history(&self) -> Result<Vec<ElectionResult>, String> {
        let coordinator = self.coordinator().and_then(|leader| self.world.running_group(index_of(leader.node)));
        let (group, _) = coordinator.ok_or("there is no coordinator")?;
        let history: Vec<ElectionResult> = group.machine().applied().state.elections().cloned().collect();
        let recorded: Vec<ElectedCoordinator> = history.iter().map(|result| result.coordinator).collect();
        let winners = self.winners.lock().unwrap();
        if !recorded.iter().eq(winners.iter()) {
            return Err(format!("E7 is violated: {winners:?} were elected, but the history has {recorded:?}"));
        }
        Ok(history)
    }

    /// Feeds an input to a running node's core and executes the resulting effects.
    fn drive(&self, index: usize, input: impl FnOnce(&mut NodeCore) -> Vec<NodeCoreEffect>) {
        let Some((group, epoch)) = self.world.running_group(index) else { return };
        if self.world.is_paused(index) {
            return;
        }
        let Some(effects) = self.with_core(index, input) else { return };
        let host = SimHost { cluster: self, index, epoch, group };
        for effect in effects {
            if !self.skips_vote(&effect) {
                executor::execute(&host, &effect);
            }
            if let Some(observer) = &self.observer {
                observer(self, index, &effect);
            }
        }
        if self.records_elections {
            self.propose_election_record(&host);
        }
        self.schedule_tick(index, epoch);
    }

    /// Proposes the next election result that the node's core wants in the log, if any.
    fn propose_election_record(&self, host: &SimHost<'_>) {
        let last_recorded = || host.group.machine().last_recorded_election();
        let result = self.with_core(host.index, |core| core.election_to_record(now(), last_recorded)).flatten();
        if let Some(result) = result {
            executor::propose(host, RaftCommand::RecordElection(result));
        }
    }

    /// Starts a timer for the core's next tick, if the core asks for one.
    fn schedule_tick(&self, index: usize, epoch: u64) {
        let Some(due) = self.with_core(index, |core| core.schedule_tick(now())).flatten() else { return };
        let cluster = self.clone();
        SimRuntime::spawn(async move {
            SimRuntime::sleep(due.since(now())).await;
            if !cluster.world.wait_until_scheduled(index, epoch).await {
                return;
            }
            // The core may have rescheduled the tick in the meantime.
            if cluster.inspect(index, NodeCore::tick_due).flatten() == Some(due) {
                cluster.tick(index, epoch);
            }
        });
    }

    /// Whether the effect is a campaign to skip. With voting disabled, a nomination alone wins the election.
    fn skips_vote(&self, effect: &NodeCoreEffect) -> bool {
        let NodeCoreEffect::Election(election::ElectionEffect::Campaign { campaign, .. }) = effect else {
            return false;
        };
        // `broken` holds the disabled rules. `AnnounceConfirmed` is the rule that waits for Raft's vote.
        let is_voting_disabled = self.settings.broken.contains(&election::ElectionRule::AnnounceConfirmed);
        // The campaign that bootstraps the cluster always runs.
        is_voting_disabled && *campaign != CampaignKind::Initialise
    }

    /// Sends heartbeats until the process exits, `phase` after each multiple of the interval.
    async fn send_heartbeats(self, index: usize, epoch: u64, phase: Duration) {
        let mut filter = HeartbeatFilter::new(HEARTBEAT_INTERVAL, self.settings.suspicion);
        for sequence in 0.. {
            if !self.world.wait_until_scheduled(index, epoch).await {
                return;
            }
            self.broadcast_heartbeat(index, sequence, &mut filter);
            let next_heartbeat_at = (now() - phase).next_multiple_of(HEARTBEAT_INTERVAL) + phase;
            SimRuntime::sleep(next_heartbeat_at.since(now())).await;
        }
    }

    fn tick(&self, index: usize, epoch: u64) {
        let Some((group, _)) = self.world.running_group(index) else { return };
        self.sync_raft_view(index, epoch);
        let (workers, sample) = self.sample_load(index);
        let timings = executor::raft_timings(&group, self.world.sample_disk(index));
        self.drive(index, |core| core.on_tick(now(), workers, &sample, timings));
    }

    /// Draws a new external load and passes it to the node's job queue, if any. Returns the number of workers and the
    /// resulting load.
    fn sample_load(&self, index: usize) -> (u32, LoadSample) {
        let SimNode { load: base_load, load_jitter, burst, .. } = self.nodes.lock().unwrap()[index];
        let jitter =
            if load_jitter > 0.0 { self.world.random(|rng| rng.random_range(-load_jitter..load_jitter)) } else { 0.0 };
        let load = NodeLoad::from((base_load + jitter).max(0.0));
        self.set_external_load(index, load);
        let (workers, mut sample) = match self.sample_job_queue(index) {
            Some(sampled) => sampled,
            // A node without a job queue reports one worker.
            None => (1, LoadSample { load, pressure: load, ..LoadSample::default() }),
        };
        // A burst only shows in the pressure, which is the instantaneous load.
        sample.pressure = NodeLoad::from(f64::from(sample.pressure) + burst);
        (workers, sample)
    }

    fn broadcast_heartbeat(&self, index: usize, sequence: u64, filter: &mut HeartbeatFilter) {
        let (workers, sample) = self.sample_load(index);
        let Some((group, _)) = self.world.running_group(index) else { return };
        let member = group.me();
        let version = self.version.max(group.machine().applied().state.cluster_version());
        let disk_wait = self.world.disk(index).pending_sync_time();
        let inputs = self.inspect(index, |core| HeartbeatInputs {
            member,
            unix_ms: now().0 / 1000,
            sequence,
            version,
            view: executor::leadership_view(core),
            workers,
            sample,
            disk_wait,
            last_log: core.raft.last_log,
            acks: core.election.heartbeat_acks(now()),
            agreeing_peers: core.agreeing_peers(),
        });
        let Some(inputs) = inputs else { return };
        let Some(OutgoingHeartbeat { heartbeat, report, acks, plan }) = next_heartbeat(filter, inputs) else { return };
        if !self.nodes.lock().unwrap()[index].throttle.admit(now()) {
            return;
        }
        for to in self.world.slots().filter(|to| *to != index) {
            // The plan says which peers get this heartbeat. Peers at the sparse rate get only some heartbeats, so the
            // message tells them which interval to expect.
            let Some(rate) = plan.rate(self.world.member(to).node) else { continue };
            let cluster = self.clone();
            let heartbeat = heartbeat.clone();
            let acks = acks.clone();
            let sparse_interval = (rate == HeartbeatRate::Sparse).then_some(plan.sparse_interval);
            SimRuntime::spawn(async move {
                let body = SimMessageBody::Heartbeat(Box::new(heartbeat.clone()));
                if cluster.deliver(member, to, PeerTrafficClass::Heartbeat, body).await {
                    cluster.nodes.lock().unwrap()[to].peer_states.insert(member, heartbeat.state);
                    let details = HeartbeatDetails { report, acks, sparse_interval };
                    cluster.drive(to, |core| core.on_detailed_heartbeat(now(), heartbeat, details));
                }
            });
        }
    }

    /// Passes changes of Raft's membership and state to the core.
    fn sync_raft_view(&self, index: usize, epoch: u64) {
        let Some((group, current_epoch)) = self.world.running_group(index) else { return };
        if current_epoch != epoch {
            return;
        }
        let view = group.view();
        let positions = group.membership_positions();
        let known_positions = self.nodes.lock().unwrap()[index].membership_positions;
        if positions != known_positions {
            self.nodes.lock().unwrap()[index].membership_positions = positions;
            let membership = group.membership();
            if let Some(routes) = PeerRoutes::from_membership(group.me(), &membership) {
                self.nodes.lock().unwrap()[index].routes = routes;
            }
            self.drive(index, |core| core.on_membership_change(now(), membership));
        }
        if self.inspect(index, |core| core.raft != view) == Some(true) {
            self.drive(index, |core| core.on_raft_state(now(), view, group.overwritten_entries()));
        }
    }
}
