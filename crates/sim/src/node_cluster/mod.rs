//! A cluster of complete nodes in virtual time.
//!
//! A [`SimWorld`] has the network, the disks and each node's Raft instance, called its *group*. [`SimCluster`] adds
//! each node's production *core*: the logic without I/O, which takes inputs and returns effects. Like a real node, this
//! module feeds inputs to the core, and passes the effects to the production `executor`, which carries them out.
//!
//! A node is identified by the `index` of its *slot*, which stands for one computer. The slot's `epoch` changes when
//! its process exits. A background task remembers the epoch of its process, and stops once that epoch is over.
//!
//! The *coordinator* is the elected leader, and a *leadership* is a coordinator together with its term.

mod connections;
mod heartbeats;
mod host;
mod jobs;
mod membership;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::runtime::SimRuntime;
use image_cloud_core::election::{BootstrapMode, ElectionSettings};
use image_cloud_core::{election, failure_detector, failure_injection, node_lifecycle};
use image_cloud_node::actor::executor;
use image_cloud_node::actor::node_core::{NodeCore, NodeCoreEffect, NodeCoreEvent, NodeCoreSettings, TickSample};
use image_cloud_node::jobs::LoadSample;
use image_cloud_node::raft::RaftCommand;
use image_cloud_node::raft::handle::RaftGroup;
use image_cloud_node::transport::{HeartbeatThrottle, PeerRoutes};
use image_cloud_protocol::election::{CampaignKind, ElectionResult};
use image_cloud_protocol::id::{MemberId, NodeId, NodeLoad};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use rand::RngExt;

use self::host::SimHost;
use crate::jobs::faults::FaultyJobs;
use crate::raft_cluster::{SimWorld, addresses_of, index_of, member};
pub use crate::runtime::now;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(20);

/// Callback invoked with the node index and each core effect, right after the effect is started.
pub type EffectObserver = Arc<dyn Fn(&SimCluster, usize, &NodeCoreEffect) + Send + Sync>;

#[derive(Clone)]
pub struct SimCluster {
    pub world: SimWorld,
    nodes: Arc<Mutex<Vec<SimNode>>>,
    /// The election settings of every node, apart from its identity and its configured peers.
    election_template: Arc<ElectionSettings>,
    observer: Option<EffectObserver>,
    /// Every leadership that a node has announced during the run.
    all_leaderships: Arc<Mutex<BTreeSet<ElectedCoordinator>>>,
    /// Whether coordinators write the election results to the log.
    records_elections: bool,
    /// The clients and the job queues, if the run has jobs. To hold both locks, take this one before `nodes`.
    pub(crate) jobs: Arc<Mutex<Option<FaultyJobs>>>,
}

#[derive(Default)]
struct SimNode {
    /// `None` while the node is not running.
    core: Option<NodeCore>,
    /// The nodes in its configuration file. Empty if it starts with `--join`, to be added to an existing cluster.
    configured_nodes: Vec<NodeId>,
    /// The value of [`RaftGroup::membership_positions`] when the core last received the membership. The membership can
    /// only change together with these log positions, so comparing them detects a change.
    synced_membership_positions: [u64; 3],
    /// The load from sources other than jobs.
    base_load: f64,
    /// Maximum random deviation from the base load in each sample.
    load_jitter: f64,
    /// Extra load that counts towards the instantaneous load, but not towards the average.
    burst_load: f64,
    /// The state in the last heartbeat from each peer.
    peer_states: BTreeMap<MemberId, NodeState>,
    /// The epoch of the process that owns the job queue.
    job_queue_epoch: Option<u64>,
    /// Holds back most heartbeats of a coordinator that has lost its majority, so that its peers elect a new one.
    throttle: HeartbeatThrottle,
    /// The peers that the node can send to.
    routes: PeerRoutes,
    /// The leadership that the node last announced for itself.
    own_leadership: Option<ElectedCoordinator>,
}

impl SimCluster {
    /// Creates a cluster whose nodes are not running yet. Its elections ignore the `disabled_rules`.
    pub fn new(
        world: SimWorld,
        disabled_rules: Vec<election::ElectionRule>,
        observer: Option<EffectObserver>,
    ) -> SimCluster {
        let initial_nodes: Vec<NodeId> = (0..world.size).map(|index| member(index).node).collect();
        let nodes =
            world.slots().map(|_| SimNode { configured_nodes: initial_nodes.clone(), ..SimNode::default() }).collect();

        let placeholder_member = member(0);
        let election_template =
            ElectionSettings { disabled_rules, ..ElectionSettings::new(placeholder_member, initial_nodes) };
        SimCluster {
            world,
            nodes: Arc::new(Mutex::new(nodes)),
            election_template: Arc::new(election_template),
            observer,
            all_leaderships: Arc::default(),
            jobs: Arc::default(),
            records_elections: true,
        }
    }

    /// Changes the election settings of the nodes that start later.
    pub(crate) fn configure(&mut self, change: impl FnOnce(&mut ElectionSettings)) {
        change(Arc::make_mut(&mut self.election_template));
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
            // The core must see the state that Raft loads from the disk. Raft responds to queries only after it has
            // published that state, so wait for the response to an arbitrary query.
            let _ = group.log_end().await;
        }

        let core_seed = self.world.random(|rng| rng.random());
        // Real processes do not send their heartbeats at the same instant, so each node gets a random offset.
        let interval_micros = HEARTBEAT_INTERVAL.as_micros() as u64;
        let heartbeat_offset = Duration::from_micros(self.world.random(|rng| rng.random_range(0..interval_micros)));
        self.create_core(index, group.me(), core_seed, heartbeat_offset);

        // A real node knows its log and its load before it handles the first message.
        self.sync_raft_view(index, epoch);
        self.report_load(index);
        SimRuntime::spawn(self.clone().send_heartbeats(index, epoch, heartbeat_offset));
        self.spawn_raft_watcher(index, epoch, &group);
    }

    /// Gives a starting node a new core, and routes to its configured peers.
    fn create_core(&self, index: usize, me: MemberId, seed: u64, heartbeat_offset: Duration) {
        let node = &mut self.nodes.lock().unwrap()[index];
        let peers = node.configured_nodes.iter().copied().filter(|id| *id != me.node);
        node.routes = PeerRoutes::configured(peers);
        let settings = self.core_settings(me, node.configured_nodes.clone());
        let core = NodeCore::new(now(), seed, settings).with_heartbeat_timer(HEARTBEAT_INTERVAL, heartbeat_offset);
        node.core = Some(core);
        node.synced_membership_positions = Default::default();
    }

    fn core_settings(&self, me: MemberId, configured_nodes: Vec<NodeId>) -> NodeCoreSettings {
        let peers = configured_nodes.iter().copied().filter(|id| *id != me.node).collect();
        let http_addresses = configured_nodes.iter().map(|id| (*id, addresses_of(index_of(*id)).http)).collect();
        let joins_existing_cluster = configured_nodes.is_empty();
        let bootstrap_mode = if joins_existing_cluster { BootstrapMode::Never } else { BootstrapMode::Everybody };
        let no_random_failures = failure_injection::FailureInjectorSettings {
            random: false,
            every: Duration::from_secs(30),
            probability: 0.0,
            shortest: Duration::ZERO,
            longest: Duration::ZERO,
        };
        NodeCoreSettings {
            election: ElectionSettings {
                me,
                nodes: configured_nodes,
                first_start: bootstrap_mode,
                ..ElectionSettings::clone(&self.election_template)
            },
            detector: failure_detector::FailureDetectorSettings::new(peers),
            recovery: node_lifecycle::NodeLifecycleSettings::new(me.node),
            failures: no_random_failures,
            configured: http_addresses,
        }
    }

    /// Spawns a task that updates the core whenever Raft's state changes, until the process exits.
    fn spawn_raft_watcher(&self, index: usize, epoch: u64, group: &RaftGroup<SimRuntime>) {
        let cluster = self.clone();
        let mut metrics = group.raft().server_metrics();
        SimRuntime::spawn(async move {
            while metrics.changed().await.is_ok() {
                let is_alive = cluster.world.wait_while_paused(index, epoch).await;
                if !is_alive {
                    return;
                }
                cluster.sync_raft_view(index, epoch);
            }
        });
    }

    /// Kills the process. Connected peers see the connection close after a short delay.
    pub fn kill(&self, index: usize) {
        let was_running = self.drop_core(index);
        if !was_running {
            return;
        }
        self.world.crash(index);
        for peer in self.world.slots() {
            let is_connected = self.world.running_group(peer).is_some() && !self.world.is_cut(index, peer);
            if is_connected {
                self.schedule_disconnect(index, peer);
            }
        }
    }

    /// Lets `peer` notice, after a short delay, that its connection to the `killed` node has closed.
    fn schedule_disconnect(&self, killed: usize, peer: usize) {
        let cluster = self.clone();
        let latency = Duration::from_micros(self.world.random(|rng| rng.random_range(200..1_500)));
        let killed_member = self.world.member(killed);
        let peer_epoch = self.world.epoch(peer);
        SimRuntime::spawn(async move {
            SimRuntime::sleep(latency + cluster.world.round_trip_delay(killed, peer)).await;
            let is_peer_alive = cluster.world.wait_while_paused(peer, peer_epoch).await;
            if is_peer_alive {
                cluster.step(peer, NodeCoreEvent::Disconnected(killed_member));
            }
        });
    }

    /// Cuts the power of the node's computer. Its peers see nothing.
    pub fn power_off(&self, index: usize) {
        self.drop_core(index);
        self.world.power_off(index);
    }

    /// Drops the core of an exiting process. Returns whether the node was running.
    fn drop_core(&self, index: usize) -> bool {
        let node = &mut self.nodes.lock().unwrap()[index];
        node.own_leadership = None;
        node.throttle = HeartbeatThrottle::default();
        node.core.take().is_some()
    }

    /// Begins a graceful shutdown.
    pub fn stop(&self, index: usize, reason: &str) {
        let load = self.load(index).into();
        self.step(index, NodeCoreEvent::Stop { reason: reason.to_owned(), load });
    }

    /// Suspends or resumes the process, as SIGSTOP and SIGCONT do.
    pub fn set_paused(&self, index: usize, is_paused: bool) {
        self.world.set_paused(index, is_paused);
    }

    /// Sets a node's base load and jitter.
    pub fn set_load(&self, index: usize, load: f64, load_jitter: f64) {
        {
            let mut nodes = self.nodes.lock().unwrap();
            nodes[index].base_load = load;
            nodes[index].load_jitter = load_jitter;
        }
        self.report_load(index);
    }

    /// Passes the node's own load and state to the election logic in its core.
    fn report_load(&self, index: usize) {
        let load = NodeLoad::from(self.load(index));
        let Some(state) = self.inspect(index, |core| core.lifecycle.state_for_elections()) else { return };
        self.step(index, election::ElectionInput::LocalStatus { load, state });
    }

    /// Returns the node's base load.
    pub fn load(&self, index: usize) -> f64 {
        self.nodes.lock().unwrap()[index].base_load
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
        let core = nodes[index].core.as_ref()?;
        let own = nodes[index].own_leadership?;
        let is_superseded = match core.election.coordinator() {
            Some(current) => current != own && current.term >= own.term,
            None => false,
        };
        if is_superseded { None } else { Some(own) }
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

    /// Checks that the replicated election history lists every announced leadership once, in order, and returns that
    /// history. This is rule E7 in `image_cloud_core::election`. Call it once the cluster has a stable coordinator.
    pub fn check_election_history(&self) -> Result<Vec<ElectionResult>, String> {
        let coordinator_group =
            self.coordinator().and_then(|coordinator| self.world.running_group(index_of(coordinator.node)));
        let (group, _) = coordinator_group.ok_or("there is no coordinator")?;
        let history: Vec<ElectionResult> = group.machine().applied().state.elections().cloned().collect();
        let recorded: Vec<ElectedCoordinator> = history.iter().map(|result| result.coordinator).collect();
        let announced = self.all_leaderships.lock().unwrap();
        if !recorded.iter().eq(announced.iter()) {
            return Err(format!("E7 is violated: {announced:?} were elected, but the history has {recorded:?}"));
        }
        Ok(history)
    }

    /// Passes an event to the node's core, and executes the effects. Does nothing if the node is paused or not running.
    pub fn step(&self, index: usize, event: impl Into<NodeCoreEvent>) {
        let Some((group, epoch)) = self.world.running_group(index) else { return };
        if self.world.is_paused(index) {
            return;
        }
        let Some(effects) = self.with_core(index, |core| core.step(now(), event)) else { return };
        let host = SimHost { cluster: self, index, epoch, group };
        for effect in effects {
            if !self.is_skipped_campaign(&effect) {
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
            let is_alive = cluster.world.wait_while_paused(index, epoch).await;
            if !is_alive {
                return;
            }
            // The core may have rescheduled the tick in the meantime.
            let is_still_due = cluster.inspect(index, NodeCore::tick_due).flatten() == Some(due);
            if is_still_due {
                cluster.tick(index, epoch);
            }
        });
    }

    /// Runs the core's timer step, with the current state of Raft, the load and the disk.
    fn tick(&self, index: usize, epoch: u64) {
        let Some((group, _)) = self.world.running_group(index) else { return };
        self.sync_raft_view(index, epoch);
        let (workers, sample) = self.refresh_load(index);
        let disk_wait = self.world.update_sync_timer(index);
        let raft = executor::raft_timings(&group, disk_wait);
        self.step(index, NodeCoreEvent::Tick(TickSample { workers, jobs: sample, raft }));
    }

    /// Whether the effect is a campaign (a request for Raft votes) that must not run.
    ///
    /// Under the rule `AnnounceConfirmed`, a node announces its leadership only after it has won a campaign. Disabling
    /// that rule simulates elections without voting, so only the campaign that bootstraps the cluster still runs.
    fn is_skipped_campaign(&self, effect: &NodeCoreEffect) -> bool {
        let NodeCoreEffect::Election(election::ElectionEffect::Campaign { campaign, .. }) = effect else {
            return false;
        };
        let disabled_rules = &self.election_template.disabled_rules;
        let is_voting_disabled = disabled_rules.contains(&election::ElectionRule::AnnounceConfirmed);
        let is_bootstrap = *campaign == CampaignKind::Initialise;
        is_voting_disabled && !is_bootstrap
    }

    /// Draws a new *external* load, which is the base load plus jitter, and passes it to the node's job queue, if any.
    /// Returns the number of workers and the total load, including that of jobs.
    fn refresh_load(&self, index: usize) -> (u32, LoadSample) {
        let SimNode { base_load, load_jitter, burst_load, .. } = self.nodes.lock().unwrap()[index];
        let jitter =
            if load_jitter > 0.0 { self.world.random(|rng| rng.random_range(-load_jitter..load_jitter)) } else { 0.0 };
        let external_load = NodeLoad::from((base_load + jitter).max(0.0));
        self.set_external_load(index, external_load);

        // In a sample, `load` is the average and `pressure` is the instantaneous load.
        let (workers, mut sample) = match self.sample_job_queue(index) {
            Some(sampled) => sampled,
            // A node without a job queue reports one worker.
            None => (1, LoadSample { load: external_load, pressure: external_load, ..LoadSample::default() }),
        };
        sample.pressure = NodeLoad::from(f64::from(sample.pressure) + burst_load);
        (workers, sample)
    }

    /// Updates the core's *view*, which is its copy of Raft's state, and its membership.
    fn sync_raft_view(&self, index: usize, epoch: u64) {
        let Some((group, current_epoch)) = self.world.running_group(index) else { return };
        if current_epoch != epoch {
            return;
        }
        let view = group.view();
        self.sync_membership(index, &group);
        let has_view_changed = self.inspect(index, |core| core.raft != view).unwrap_or(false);
        if has_view_changed {
            self.step(index, NodeCoreEvent::Raft { view, overwritten: group.overwritten_entries() });
        }
    }

    /// Updates the node's routes and its core if Raft's membership has changed.
    fn sync_membership(&self, index: usize, group: &RaftGroup<SimRuntime>) {
        let positions = group.membership_positions();
        let synced_positions = self.nodes.lock().unwrap()[index].synced_membership_positions;
        if positions != synced_positions {
            self.nodes.lock().unwrap()[index].synced_membership_positions = positions;
            let membership = group.membership();
            if let Some(routes) = PeerRoutes::from_membership(group.me(), &membership) {
                self.nodes.lock().unwrap()[index].routes = routes;
            }
            self.step(index, NodeCoreEvent::Membership(membership));
        }
    }
}
