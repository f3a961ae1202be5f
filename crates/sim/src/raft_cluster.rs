//! The simulated cluster: real Raft `RaftGroup`s (campaigns, networking, state machine) on a network with delays, loss
//! and partitions, with crashing nodes. Its invariants must hold at all times.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_base::id::{Incarnation, LogPosition, MemberId, NodeId, Term};
use image_cloud_base::protocol::election::{CampaignKind, ElectionCause, ElectionMessage, ElectionResult, Heartbeat};
use image_cloud_base::protocol::membership::{HandshakeNodeStatus, MemberAddresses, MembershipChangeKind};
use image_cloud_base::protocol::peer_frame::RaftConnectionKind;
use image_cloud_base::protocol::status::ElectedCoordinator;
use image_cloud_core::membership::{MembershipChangePlan, MembershipContext, plan_admission, plan_removal};
use image_cloud_node::raft::handle::{LOCAL_RAFT_TIMEOUT, PEER_RPC_TIMEOUT, RaftGroup};
use image_cloud_node::raft::state_machine::{AppliedState, StateMachine};
use image_cloud_node::raft::types::log_position;
use image_cloud_node::raft::{RaftCommand, RaftConfig, RaftTransport, TransportError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, ServerState, SnapshotPolicy};
use openraft_rt_sim::SimRuntime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::disk::{FsyncMode, SharedSimDisk};
use super::invariants::{InvariantChecker, InvariantViolation, RaftInvariant, RaftNodeObservation};

/// Initial cluster size.
pub const NODES: usize = 3;

/// The runtime's timers can fire up to one tick late.
const TIMER_SLACK: Duration = Duration::from_millis(5);

/// Latency of a refused connection attempt.
const CONNECTION_REFUSED_DELAY: Duration = Duration::from_micros(200);

/// Number of node slots: the initial nodes plus spares for nodes added later.
pub const SLOTS: usize = 5;

type SimRaftGroup = RaftGroup<SimRuntime>;

pub fn member(index: usize) -> MemberId {
    MemberId { node: NodeId(index as u16 + 1), incarnation: Incarnation(index as u64 + 100) }
}

/// Returns the initial members. The simulated network ignores their addresses.
pub fn members() -> BTreeMap<MemberId, MemberAddresses> {
    (0..NODES).map(|index| (member(index), addresses_of(index))).collect()
}

fn addresses_of(index: usize) -> MemberAddresses {
    let address = |port: usize| SocketAddr::from(([127, 0, 0, 1], port as u16));
    MemberAddresses::new(address(1 + index), address(1001 + index))
}

/// A message between two nodes, identified by slot index.
#[derive(Clone)]
pub struct SimMessage {
    /// Sequence number across all messages in the simulation.
    pub number: u64,
    pub from: usize,
    pub to: usize,
    pub body: SimMessageBody,
    /// Whether the link is cut.
    pub is_cut: bool,
}

/// The payload of a message.
#[derive(Clone)]
pub enum SimMessageBody {
    /// An encoded Raft request.
    Request(Arc<[u8]>),
    /// An encoded Raft request and its response, in that order.
    Response(Arc<[u8]>, Arc<[u8]>),
    Election(Box<ElectionMessage>),
    Heartbeat(Box<Heartbeat>),
    /// A recovering node's state sync request, or the response to it.
    StateSync,
}

/// Controls message latency and loss. Without a model, both are random.
pub trait NetworkModel: Send + Sync {
    /// Called when a message is sent. Returns its latency, or `None` to drop it. Messages on a cut link are always
    /// dropped.
    fn on_send(&self, message: &SimMessage) -> Option<Duration>;
    /// Called when a message arrives. `is_received` is `false` if the receiver crashed in the meantime.
    fn on_arrival(&self, message: &SimMessage, is_received: bool);
}

struct SimRaftNode {
    /// The member that owns this slot's disk. The slot can be reused only after the member is removed or its disk is
    /// lost.
    member: MemberId,
    group: Option<SimRaftGroup>,
    epoch: u64,
}

struct SimWorldState {
    rng: SmallRng,
    slots: Vec<SimRaftNode>,
    /// Cut links, as (sender, receiver) pairs.
    cut_links: BTreeSet<(usize, usize)>,
    loss_rate: f64,
    violation: Option<InvariantViolation>,
    /// Number of disks created. Each new disk gets a new incarnation.
    disks_created: u64,
    /// Members whose disks are permanently lost.
    lost_members: BTreeSet<MemberId>,
    /// Number of completed membership changes.
    membership_changes: usize,
    disks: Vec<SharedSimDisk>,
    /// Requests sent, per (sender, receiver) pair.
    request_counts: BTreeMap<(usize, usize), usize>,
    /// Total messages sent, of any kind.
    messages_sent: u64,
}

#[derive(Clone)]
pub struct SimWorld {
    state: Arc<Mutex<SimWorldState>>,
    fsync_mode: FsyncMode,
    network: Option<Arc<dyn NetworkModel>>,
    invariants: Arc<Mutex<InvariantChecker>>,
    /// Log position of each acknowledged command.
    acknowledged: Arc<Mutex<BTreeMap<u64, LogPosition>>>,
}

struct SimTransport {
    world: SimWorld,
    from: usize,
    epoch: u64,
}

impl RaftTransport for SimTransport {
    fn call(
        &self,
        to: MemberId,
        _: RaftConnectionKind,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let (world, from, epoch) = (self.world.clone(), self.from, self.epoch);
        let (sender, receiver) = (world.member(from), to);
        let to = to.node.0 as usize - 1;
        *world.state().request_counts.entry((from, to)).or_default() += 1;
        let request: Arc<[u8]> = request.into();
        let exchange = async move {
            if world.running_group(to).is_none() {
                SimRuntime::sleep(CONNECTION_REFUSED_DELAY).await;
                return Err(TransportError::Unreachable("connection refused".to_owned()));
            }
            if !world.transmit(from, to, SimMessageBody::Request(request.clone())).await || world.epoch(from) != epoch {
                return std::future::pending().await;
            }
            // The connection is refused if a different incarnation is listening, or if the receiver knows that the
            // sender was removed.
            let accepts =
                |group: &SimRaftGroup| group.me() == receiver && !group.membership().removed.contains(&sender);
            let Some((group, target_epoch)) = world.running_group(to).filter(|(group, _)| accepts(group)) else {
                return Err(TransportError::Unreachable("connection refused".to_owned()));
            };
            // The receiver handles the request even if the sender has stopped waiting for the response.
            let bytes = request.to_vec();
            let response = SimRuntime::spawn(async move {
                group.receive(sender, bytes, |_| unreachable!("the simulation does not forward writes")).await
            })
            .await;
            let response = response.unwrap_or_default();
            let body = SimMessageBody::Response(request, response.as_slice().into());
            if world.epoch(to) != target_epoch || !world.transmit(to, from, body).await {
                return std::future::pending().await;
            }
            Ok(response)
        };
        Box::pin(async move { SimRuntime::timeout(timeout, exchange).await.unwrap_or(Err(TransportError::Timeout)) })
    }
}

impl SimWorld {
    pub fn new(seed: u64, fsync_mode: FsyncMode) -> SimWorld {
        let mut rng = SmallRng::seed_from_u64(seed);
        let disks = (0..SLOTS).map(|_| SharedSimDisk::new(rng.random(), fsync_mode)).collect();
        let slots = (0..SLOTS).map(|index| SimRaftNode { member: member(index), group: None, epoch: 0 }).collect();
        let state = SimWorldState {
            rng,
            slots,
            cut_links: BTreeSet::new(),
            loss_rate: 0.0,
            violation: None,
            disks_created: SLOTS as u64,
            lost_members: BTreeSet::new(),
            membership_changes: 0,
            disks,
            request_counts: BTreeMap::new(),
            messages_sent: 0,
        };
        SimWorld {
            state: Arc::new(Mutex::new(state)),
            fsync_mode,
            network: None,
            invariants: Arc::default(),
            acknowledged: Arc::default(),
        }
    }

    /// Sets the network model that controls message delivery.
    pub fn with_network(self, network: Arc<dyn NetworkModel>) -> SimWorld {
        SimWorld { network: Some(network), ..self }
    }

    fn state(&self) -> std::sync::MutexGuard<'_, SimWorldState> {
        self.state.lock().unwrap()
    }

    pub fn random<T>(&self, sample: impl FnOnce(&mut SmallRng) -> T) -> T {
        sample(&mut self.state().rng)
    }

    /// Returns the member that owns the slot's disk.
    pub fn member(&self, index: usize) -> MemberId {
        self.state().slots[index].member
    }

    /// Returns the disk in the slot.
    pub fn disk(&self, index: usize) -> SharedSimDisk {
        self.state().disks[index].clone()
    }

    fn epoch(&self, index: usize) -> u64 {
        self.state().slots[index].epoch
    }

    pub fn running_group(&self, index: usize) -> Option<(SimRaftGroup, u64)> {
        let state = self.state();
        let slot = &state.slots[index];
        slot.group.clone().map(|group| (group, slot.epoch))
    }

    /// Waits for the message's latency. Returns `true` if it is delivered to a node that stayed up throughout.
    pub async fn transmit(&self, from: usize, to: usize, body: SimMessageBody) -> bool {
        let (number, default_latency, is_cut, epoch) = {
            let mut state = self.state();
            let loss_rate = state.loss_rate;
            let is_lost = state.rng.random_bool(loss_rate);
            let micros = state.rng.random_range(100..3_000);
            let default_latency = (!is_lost).then_some(Duration::from_micros(micros));
            state.messages_sent += 1;
            (state.messages_sent, default_latency, state.cut_links.contains(&(from, to)), state.slots[to].epoch)
        };
        let message = SimMessage { number, from, to, body, is_cut };
        let latency = self.network.as_ref().map_or(default_latency, |network| network.on_send(&message));
        let Some(latency) = latency.filter(|_| !is_cut) else { return false };
        SimRuntime::sleep(latency).await;
        let is_received = self.running_group(to).is_some_and(|(_, current_epoch)| current_epoch == epoch);
        if let Some(network) = &self.network {
            network.on_arrival(&message, is_received);
        }
        is_received
    }

    pub async fn start(&self, index: usize) {
        let epoch = self.epoch(index);
        let mut settings = RaftConfig::new(self.member(index), PathBuf::new());
        settings.keep_after_snapshot = 5;
        let transport = Arc::new(SimTransport { world: self.clone(), from: index, epoch });
        let disk = self.disk(index);
        let machine = StateMachine::load(Arc::new(disk.clone())).expect("simulated snapshots are always readable");
        let group =
            match SimRaftGroup::start(&settings, SnapshotPolicy::LogsSinceLast(25), transport, disk.open(), machine)
                .await
            {
                Ok(group) => group,
                Err(error) => {
                    let details = format!("node {} failed to start: {error}", self.member(index));
                    return self.record_violation(InvariantViolation::new(RaftInvariant::Progress, details));
                }
            };
        self.state().slots[index].group = Some(group.clone());
        SimRuntime::spawn(self.clone().monitor_leadership(index, epoch, group));
    }

    /// Checks election safety whenever the node becomes the leader.
    async fn monitor_leadership(self, index: usize, epoch: u64, group: SimRaftGroup) {
        let mut metrics = group.raft().server_metrics();
        loop {
            let status = metrics.borrow_watched().clone();
            if self.epoch(index) != epoch {
                return;
            }
            if status.state == ServerState::Leader && status.vote.is_committed() {
                let term = status.vote.leader_id().term;
                let result = self.invariants.lock().unwrap().check_election_safety(term, status.id);
                if let Err(violation) = result {
                    self.record_violation(violation);
                }
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    pub fn crash(&self, index: usize) {
        let group = {
            let mut state = self.state();
            let slot = &mut state.slots[index];
            slot.epoch += 1;
            slot.group.take()
        };
        self.disk(index).crash();
        if let Some(group) = group {
            SimRuntime::spawn(async move { group.shutdown().await });
        }
    }

    /// Stalls or resumes a node's disk.
    pub fn set_stalled(&self, index: usize, is_stalled: bool) {
        self.disk(index).set_stalled(is_stalled);
    }

    /// Partitions a node from all others, either in both directions or outbound only.
    pub fn isolate(&self, index: usize, block_inbound: bool) {
        let mut state = self.state();
        for other in (0..SLOTS).filter(|other| *other != index) {
            state.cut_links.insert((index, other));
            if block_inbound {
                state.cut_links.insert((other, index));
            }
        }
    }

    /// Cuts or heals a link in both directions.
    pub fn set_cut(&self, node: usize, other: usize, is_cut: bool) {
        let mut state = self.state();
        for link in [(node, other), (other, node)] {
            if is_cut {
                state.cut_links.insert(link);
            } else {
                state.cut_links.remove(&link);
            }
        }
    }

    /// Cuts a link in one direction.
    pub fn cut_one_way(&self, from: usize, to: usize) {
        self.state().cut_links.insert((from, to));
    }

    /// Returns `true` if the link from `from` to `to` is cut.
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.state().cut_links.contains(&(from, to))
    }

    pub fn heal_network(&self) {
        self.state().cut_links.clear();
    }

    pub fn set_loss_rate(&self, loss_rate: f64) {
        self.state().loss_rate = loss_rate;
    }

    /// Returns the number of requests sent from one node to another.
    pub fn request_count(&self, from: usize, to: usize) -> usize {
        self.state().request_counts.get(&(from, to)).copied().unwrap_or_default()
    }

    fn record_violation(&self, violation: InvariantViolation) {
        self.state().violation.get_or_insert(violation);
    }

    /// Returns the node in the leader state. If there are several, returns the one with the highest term.
    pub fn leader(&self) -> Option<(usize, ElectedCoordinator)> {
        (0..SLOTS)
            .filter_map(|index| {
                let (group, _) = self.running_group(index)?;
                let status = group.raft().server_metrics().borrow_watched().clone();
                let is_leader = status.state == ServerState::Leader && status.vote.is_committed();
                let leadership = ElectedCoordinator { term: Term(status.vote.leader_id().term), node: status.id.node };
                is_leader.then_some((index, leadership))
            })
            .max_by_key(|(_, leadership)| leadership.term)
    }

    pub fn last_log(&self, index: usize) -> LogPosition {
        self.running_group(index).map_or(LogPosition::default(), |(group, _)| {
            log_position(group.raft().data_metrics().borrow_watched().last_log)
        })
    }

    /// Returns the latest leadership known to a node.
    pub fn known_leadership(&self, index: usize) -> Option<ElectedCoordinator> {
        let (group, _) = self.running_group(index)?;
        let vote = group.raft().server_metrics().borrow_watched().vote;
        let leader = vote.leader_id();
        Some(ElectedCoordinator { term: Term(leader.term), node: leader.voted_for.node })
    }

    /// Returns the candidate and term of the vote stored on the slot's disk.
    pub fn vote(&self, index: usize) -> Option<ElectedCoordinator> {
        let vote = self.disk(index).lock().visible.vote?;
        let leader = vote.leader_id();
        Some(ElectedCoordinator { term: Term(leader.term), node: leader.voted_for.node })
    }

    /// Returns the term of each unpurged log entry.
    pub fn log_terms(&self, index: usize) -> Vec<Term> {
        let disk = self.disk(index);
        let disk = disk.lock();
        disk.visible.entries.values().map(|entry| Term(entry.log_id.committed_leader_id().term)).collect()
    }

    /// Returns `true` if the node is running and is a voter according to its own log.
    pub fn is_voter(&self, index: usize) -> bool {
        self.running_group(index).is_some_and(|(group, _)| group.membership().voters.contains(&group.me()))
    }

    /// Starts a campaign in the background, as the election core does.
    pub fn campaign(&self, index: usize, campaign: CampaignKind, vacancy: Option<ElectedCoordinator>) {
        // The core never campaigns unless the node is a voter according to its own log.
        if let Some((group, _)) = self.running_group(index).filter(|_| self.is_voter(index)) {
            let world = self.clone();
            SimRuntime::spawn(async move {
                world.await_bounded(2 * LOCAL_RAFT_TIMEOUT, group.campaign(campaign, vacancy)).await
            });
        }
    }

    /// Starts a leadership transfer in the background.
    pub fn transfer_leadership(&self, index: usize, to: MemberId) {
        if let Some((group, _)) = self.running_group(index) {
            let world = self.clone();
            SimRuntime::spawn(async move {
                world.await_bounded(2 * LOCAL_RAFT_TIMEOUT + PEER_RPC_TIMEOUT, group.transfer_leadership(to)).await
            });
        }
    }

    /// Awaits an election step. On timeout, records a violation and returns `None`.
    pub async fn await_bounded<T: Send>(&self, timeout: Duration, future: impl Future<Output = T> + Send) -> Option<T> {
        let timeout = timeout + TIMER_SLACK;
        let result = SimRuntime::timeout(timeout, future).await.ok();
        if result.is_none() {
            self.record_violation(InvariantViolation::new(
                RaftInvariant::BoundedWaits,
                format!("an election step took longer than {timeout:?}"),
            ));
        }
        result
    }

    /// Proposes a command on a node and records it if it is acknowledged.
    pub fn propose(&self, index: usize, number: u64) {
        let Some((group, _)) = self.running_group(index) else { return };
        let world = self.clone();
        SimRuntime::spawn(async move {
            if let Ok(applied) = group.propose(test_command(number)).await {
                world.acknowledged.lock().unwrap().insert(number, applied.position);
            }
        });
    }

    /// Formats every node's Raft metrics, for violation reports.
    pub fn describe(&self) -> String {
        let nodes = (0..SLOTS).map(|index| match self.running_group(index) {
            Some((group, _)) => group.raft().metrics().borrow_watched().to_string(),
            None => format!("node {} is down", index + 1),
        });
        nodes.collect::<Vec<_>>().join("\n")
    }

    pub fn acknowledged(&self) -> BTreeMap<u64, LogPosition> {
        self.acknowledged.lock().unwrap().clone()
    }

    /// Checks the invariants that must hold at all times.
    pub fn check(&self) -> Result<(), InvariantViolation> {
        if let Some(violation) = self.state().violation.clone() {
            return Err(violation);
        }
        let nodes: Vec<_> = (0..SLOTS).map(|index| (self.member(index), self.observe(index))).collect();
        self.invariants.lock().unwrap().check(&nodes)
    }

    fn observe(&self, index: usize) -> RaftNodeObservation {
        let running_group = self.running_group(index);
        let epoch = self.epoch(index);
        let disk = self.disk(index);
        let mut disk = disk.lock();
        let just_purged = std::mem::take(&mut disk.purged);
        let (log, purged) = (disk.visible.entries.clone(), disk.visible.purged);
        let vote_term = disk.visible.vote.map_or(0, |vote| vote.leader_id().term);
        let mut observed =
            RaftNodeObservation { epoch, log, purged, newly_purged: just_purged, ..RaftNodeObservation::default() };
        if let Some((group, _)) = running_group {
            // Reported status lags behind the disk: a leader that has voted in a later term is no longer the leader.
            let status = group.raft().server_metrics().borrow_watched().clone();
            let is_leader = status.state == ServerState::Leader && status.vote.is_committed();
            observed.leader_term = Some(status.vote.leader_id().term).filter(|term| is_leader && *term == vote_term);
            let committed = group.raft().data_metrics().borrow_watched().local_committed;
            observed.committed = committed.map(|id| (id, vote_term));
            observed.applied = Some(group.machine().applied().clone());
        }
        observed
    }

    /// Checks the final state, once all nodes have applied the same entries: every acknowledged command is present and
    /// all replicas are equal.
    pub fn check_final_state(&self) -> Result<(), InvariantViolation> {
        let invariants = self.invariants.lock().unwrap();
        for (number, acked_position) in self.acknowledged.lock().unwrap().iter() {
            let committed = invariants.committed(acked_position.length - 1);
            let is_intact = committed.is_some_and(|entry| {
                entry.payload == openraft::EntryPayload::Normal(test_command(*number))
                    && log_position(Some(entry.log_id)) == *acked_position
            });
            if !is_intact {
                let details =
                    format!("command {number} was acknowledged at {acked_position}, but the log has {committed:?}");
                return Err(InvariantViolation::new(RaftInvariant::Durability, details));
            }
        }
        let no_progress = |message: &str| InvariantViolation::new(RaftInvariant::Progress, message.to_owned());
        let (leader, _) = self.leader().ok_or_else(|| no_progress("no leader"))?;
        let membership = self.running_group(leader).map(|(group, _)| group.membership()).unwrap_or_default();
        if membership.is_changing() || membership.voters.len() < NODES {
            return Err(no_progress("a membership change is incomplete"));
        }
        // Skip voters whose disks were lost and not replaced, which Raft cannot repair.
        let voters = membership.voters.iter().filter(|voter| !self.state().lost_members.contains(voter)).copied();
        let states: Vec<_> = voters.map(|voter| self.state_of(voter)).collect();
        if states.windows(2).any(|pair| pair[0] != pair[1]) {
            return Err(no_progress(&format!("states differ: {states:?}")));
        }
        if states.iter().any(Option::is_none)
            || states[0].as_ref().is_none_or(|applied| applied.state.cluster_id().is_none())
        {
            return Err(no_progress("a voter is missing, or the cluster has no ID"));
        }
        Ok(())
    }

    fn state_of(&self, member: MemberId) -> Option<AppliedState> {
        let (group, _) = self.running_group(member.node.0 as usize - 1)?;
        (group.me() == member).then(|| group.machine().applied().clone())
    }

    /// Returns `true` if any running node knows that the slot's member was removed and can never vote again.
    pub fn is_removed(&self, index: usize) -> bool {
        let member = self.member(index);
        (0..SLOTS)
            .filter_map(|other| self.running_group(other))
            .any(|(group, _)| group.membership().removed.contains(&member))
    }

    /// Returns `true` if the slot belongs to an initial node or one added later.
    fn is_used(&self, index: usize) -> bool {
        index < NODES || self.member(index) != member(index)
    }

    /// Returns `true` if the slot's node should be running once the cluster is healed.
    pub fn should_run(&self, index: usize) -> bool {
        self.is_used(index) && !self.is_removed(index)
    }

    /// Starts a node with an empty disk, permanently replacing the slot's previous member.
    async fn start_empty(&self, index: usize) -> MemberId {
        self.crash(index);
        let member = {
            let mut state = self.state();
            state.disks_created += 1;
            let seed = state.rng.random();
            let incarnation = Incarnation(100 + state.disks_created);
            state.disks[index] = SharedSimDisk::new(seed, self.fsync_mode);
            state.slots[index].member.incarnation = incarnation;
            state.slots[index].member
        };
        self.start(index).await;
        member
    }

    /// Returns `true` if a disk can be permanently lost. Across all memberships known to any node, at most one disk may
    /// be lost at a time.
    fn can_lose_disk(&self) -> bool {
        let memberships: Vec<_> =
            (0..SLOTS).filter_map(|index| self.running_group(index)).map(|(group, _)| group.membership()).collect();
        // All nodes must be running, because a stopped node may hold a membership that no other node has.
        let all_running = (0..SLOTS).all(|index| !self.should_run(index) || self.running_group(index).is_some());
        let state = self.state();
        let is_lost = |member: &MemberId| state.lost_members.contains(member);
        all_running && !memberships.iter().any(|membership| membership.places.keys().any(is_lost))
    }

    /// Performs one membership change of `kind` on slot `index`, using the core's planner as a real leader would.
    pub async fn change_members(&self, kind: MembershipChangeKind, index: usize) -> Option<()> {
        let (leader, _) = self.leader()?;
        let (group, _) = self.running_group(leader)?;
        let live: BTreeSet<MemberId> =
            (0..SLOTS).filter_map(|other| self.running_group(other)).map(|(group, _)| group.me()).collect();
        let old = self.member(index);
        if kind == MembershipChangeKind::Remove {
            let membership = group.membership();
            if membership.voters.len() <= NODES {
                return None;
            }
            let context = MembershipContext { membership: &membership, me: group.me(), live: &live };
            return match plan_removal(context, old.node).ok()? {
                MembershipChangePlan::Remove { leaves } => {
                    self.count_change(group.change_voters(&membership, None, &leaves).await.is_ok())
                }
                _ => None,
            };
        }
        // A slot is free if it was never used or its member was removed. Otherwise the member's disk must be lost
        // first.
        let is_free = !self.is_used(index) || self.is_removed(index);
        if !is_free {
            if kind == MembershipChangeKind::Add || !self.can_lose_disk() || index == leader {
                return None;
            }
            self.state().lost_members.insert(old);
        }
        let new = self.start_empty(index).await;
        let membership = group.membership();
        let introduction =
            HandshakeNodeStatus { member: new, place: addresses_of(index), last_log: LogPosition::default() };
        let context = MembershipContext { membership: &membership, me: group.me(), live: &live };
        let kind = if membership.resolve_member(new.node).is_some() {
            MembershipChangeKind::Replace
        } else {
            MembershipChangeKind::Add
        };
        let addresses = MemberAddresses { since_unix_ms: Some(new.incarnation.0), ..addresses_of(index) };
        let MembershipChangePlan::TakeIn { member, place: addresses, leaves } =
            plan_admission(context, kind, new.node, addresses, &introduction).ok()?
        else {
            return None;
        };
        group.add_learner(&membership, member, addresses).await.ok()?;
        group.wait_until_caught_up(member, Duration::from_millis(500)).await.ok()?;
        let membership = group.membership();
        self.count_change(group.change_voters(&membership, Some(member), &leaves).await.is_ok())
    }

    fn count_change(&self, succeeded: bool) -> Option<()> {
        self.state().membership_changes += usize::from(succeeded);
        succeeded.then_some(())
    }

    /// Returns the number of completed membership changes.
    pub fn membership_changes(&self) -> usize {
        self.state().membership_changes
    }

    /// Makes the leader finish a membership change that a previous leader left incomplete.
    pub fn finish_pending_change(&self) {
        if let Some((leader, _)) = self.leader()
            && let Some((group, _)) = self.running_group(leader)
        {
            let membership = group.membership();
            if membership.is_changing() {
                SimRuntime::spawn(async move { group.finish_change(&membership).await });
            }
        }
    }
}

pub fn test_command(number: u64) -> RaftCommand {
    RaftCommand::RecordElection(ElectionResult {
        coordinator: ElectedCoordinator { term: Term(0), node: NodeId(1) },
        vacancy: None,
        caller: None,
        cause: ElectionCause::NoCoordinator,
        standings: Vec::new(),
        campaign: None,
        votes: Vec::new(),
        voters: 3,
        took_micros: number,
        handed_over_to: None,
    })
}
