//! The simulated cluster: real Raft `Group`s (campaigns, networking, state machine) on a network with delays, loss and
//! partitions, with crashing nodes. Its invariants must hold at all times.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_base::id::{Incarnation, LogPosition, MemberId, NodeId, Term};
use image_cloud_base::protocol::election::{Campaign, Cause, ElectionMessage, ElectionResult, Heartbeat};
use image_cloud_base::protocol::frame::Lane;
use image_cloud_base::protocol::membership::{Change, Introduction, Place};
use image_cloud_base::protocol::status::Leadership;
use image_cloud_core::membership::{Plan, Situation, plan_admission, plan_removal};
use image_cloud_node::raft::group::{ANSWER_WAIT, ELECTION_WAIT, Group};
use image_cloud_node::raft::state_machine::{Applied, Machine};
use image_cloud_node::raft::types::position;
use image_cloud_node::raft::{Command, RaftSettings, RaftTransport, TransportError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, ServerState, SnapshotPolicy};
use openraft_rt_sim::SimRuntime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::disk::{Honesty, SharedDisk};
use super::invariants::{Invariant, Invariants, Observed, Violation};

/// Initial cluster size.
pub const NODES: usize = 3;

/// The runtime's timers can fire up to one tick late.
const TIMER_SLACK: Duration = Duration::from_millis(5);

/// Latency of a refused connection attempt.
const REFUSAL: Duration = Duration::from_micros(200);

/// Number of node slots: the initial nodes plus spares for nodes added later.
pub const SLOTS: usize = 5;

type SimGroup = Group<SimRuntime>;

pub fn member(index: usize) -> MemberId {
    MemberId { node: NodeId(index as u16 + 1), incarnation: Incarnation(index as u64 + 100) }
}

/// Returns the initial members. The simulated network ignores their addresses.
pub fn members() -> BTreeMap<MemberId, Place> {
    (0..NODES).map(|index| (member(index), place_of(index))).collect()
}

fn place_of(index: usize) -> Place {
    let address = |port: usize| SocketAddr::from(([127, 0, 0, 1], port as u16));
    Place::new(address(1 + index), address(1001 + index))
}

/// A message between two nodes, identified by slot index.
#[derive(Clone)]
pub struct Message {
    /// Sequence number across all messages in the simulation.
    pub number: u64,
    pub from: usize,
    pub to: usize,
    pub content: Content,
    /// Whether the link is cut.
    pub is_cut: bool,
}

/// The payload of a message.
#[derive(Clone)]
pub enum Content {
    /// An encoded Raft request.
    Request(Arc<[u8]>),
    /// An encoded Raft request and its response, in that order.
    Answer(Arc<[u8]>, Arc<[u8]>),
    Election(Box<ElectionMessage>),
    Heartbeat(Box<Heartbeat>),
    /// A recovering node's state sync request, or the response to it.
    StateSync,
}

/// Controls message latency and loss. Without a model, both are random.
pub trait Post: Send + Sync {
    /// Called when a message is sent. Returns its latency, or `None` to drop it. Messages on a cut link are always
    /// dropped.
    fn send(&self, message: &Message) -> Option<Duration>;
    /// Called when a message arrives. `is_received` is `false` if the receiver crashed in the meantime.
    fn arrive(&self, message: &Message, is_received: bool);
}

struct Slot {
    /// The member that owns this slot's disk. The slot can be reused only after the member is removed or its disk is
    /// lost.
    member: MemberId,
    group: Option<SimGroup>,
    life: u64,
}

struct Shared {
    rng: SmallRng,
    slots: Vec<Slot>,
    /// Cut links, as (sender, receiver) pairs.
    cut: BTreeSet<(usize, usize)>,
    loss: f64,
    violation: Option<Violation>,
    /// Number of disks created. Each new disk gets a new incarnation.
    made: u64,
    /// Members whose disks are permanently lost.
    lost: BTreeSet<MemberId>,
    /// Number of completed membership changes.
    changes: usize,
    disks: Vec<SharedDisk>,
    /// Requests sent, per (sender, receiver) pair.
    requests: BTreeMap<(usize, usize), usize>,
    /// Total messages sent, of any kind.
    sent: u64,
}

#[derive(Clone)]
pub struct World {
    shared: Arc<Mutex<Shared>>,
    honesty: Honesty,
    post: Option<Arc<dyn Post>>,
    invariants: Arc<Mutex<Invariants>>,
    /// Log position of each acknowledged command.
    acknowledged: Arc<Mutex<BTreeMap<u64, LogPosition>>>,
}

struct SimTransport {
    world: World,
    from: usize,
    life: u64,
}

impl RaftTransport for SimTransport {
    fn call(
        &self,
        to: MemberId,
        _: Lane,
        request: Vec<u8>,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let (world, from, life) = (self.world.clone(), self.from, self.life);
        let (sender, receiver) = (world.member(from), to);
        let to = to.node.0 as usize - 1;
        *world.shared().requests.entry((from, to)).or_default() += 1;
        let request: Arc<[u8]> = request.into();
        let exchange = async move {
            if world.running(to).is_none() {
                SimRuntime::sleep(REFUSAL).await;
                return Err(TransportError::Unreachable("its port refuses".to_owned()));
            }
            if !world.travel(from, to, Content::Request(request.clone())).await || world.life(from) != life {
                return std::future::pending().await;
            }
            // The connection is refused if a different incarnation is listening, or if the receiver knows that the
            // sender was removed.
            let lets_in = |group: &SimGroup| group.me() == receiver && !group.membership().removed.contains(&sender);
            let Some((group, target_life)) = world.running(to).filter(|(group, _)| lets_in(group)) else {
                return Err(TransportError::Unreachable("its port refuses".to_owned()));
            };
            // The receiver handles the request even if the sender has stopped waiting for the response.
            let bytes = request.to_vec();
            let answer = SimRuntime::spawn(async move {
                group.receive(sender, bytes, |_| unreachable!("nobody hands writes on")).await
            })
            .await;
            let answer = answer.unwrap_or_default();
            let content = Content::Answer(request, answer.as_slice().into());
            if world.life(to) != target_life || !world.travel(to, from, content).await {
                return std::future::pending().await;
            }
            Ok(answer)
        };
        Box::pin(async move { SimRuntime::timeout(limit, exchange).await.unwrap_or(Err(TransportError::Timeout)) })
    }
}

impl World {
    pub fn new(seed: u64, honesty: Honesty) -> World {
        let mut rng = SmallRng::seed_from_u64(seed);
        let disks = (0..SLOTS).map(|_| SharedDisk::new(rng.random(), honesty)).collect();
        let slots = (0..SLOTS).map(|index| Slot { member: member(index), group: None, life: 0 }).collect();
        let shared = Shared {
            rng,
            slots,
            cut: BTreeSet::new(),
            loss: 0.0,
            violation: None,
            made: SLOTS as u64,
            lost: BTreeSet::new(),
            changes: 0,
            disks,
            requests: BTreeMap::new(),
            sent: 0,
        };
        World {
            shared: Arc::new(Mutex::new(shared)),
            honesty,
            post: None,
            invariants: Arc::default(),
            acknowledged: Arc::default(),
        }
    }

    /// Sets the network model that controls message delivery.
    pub fn with_post(self, post: Arc<dyn Post>) -> World {
        World { post: Some(post), ..self }
    }

    fn shared(&self) -> std::sync::MutexGuard<'_, Shared> {
        self.shared.lock().unwrap()
    }

    pub fn random<T>(&self, draw: impl FnOnce(&mut SmallRng) -> T) -> T {
        draw(&mut self.shared().rng)
    }

    /// Returns the member that owns the slot's disk.
    pub fn member(&self, index: usize) -> MemberId {
        self.shared().slots[index].member
    }

    fn disk(&self, index: usize) -> SharedDisk {
        self.shared().disks[index].clone()
    }

    fn life(&self, index: usize) -> u64 {
        self.shared().slots[index].life
    }

    pub fn running(&self, index: usize) -> Option<(SimGroup, u64)> {
        let shared = self.shared();
        let slot = &shared.slots[index];
        slot.group.clone().map(|group| (group, slot.life))
    }

    /// Waits for the message's latency. Returns `true` if it is delivered to a node that stayed up throughout.
    pub async fn travel(&self, from: usize, to: usize, content: Content) -> bool {
        let (number, random, is_cut, life) = {
            let mut shared = self.shared();
            let loss = shared.loss;
            let is_lost = shared.rng.random_bool(loss);
            let micros = shared.rng.random_range(100..3_000);
            let random = (!is_lost).then_some(Duration::from_micros(micros));
            shared.sent += 1;
            (shared.sent, random, shared.cut.contains(&(from, to)), shared.slots[to].life)
        };
        let message = Message { number, from, to, content, is_cut };
        let time = self.post.as_ref().map_or(random, |post| post.send(&message));
        let Some(time) = time.filter(|_| !is_cut) else { return false };
        SimRuntime::sleep(time).await;
        let is_received = self.running(to).is_some_and(|(_, now)| now == life);
        if let Some(post) = &self.post {
            post.arrive(&message, is_received);
        }
        is_received
    }

    pub async fn start(&self, index: usize) {
        let life = self.life(index);
        let mut settings = RaftSettings::new(self.member(index), PathBuf::new());
        settings.keep_after_snapshot = 5;
        let transport = Arc::new(SimTransport { world: self.clone(), from: index, life });
        let disk = self.disk(index);
        let machine = Machine::load(Arc::new(disk.clone())).expect("a simulated snapshot");
        let group = match SimGroup::start(&settings, SnapshotPolicy::LogsSinceLast(25), transport, disk.open(), machine)
            .await
        {
            Ok(group) => group,
            Err(error) => {
                let seen = format!("node {} does not start: {error}", self.member(index));
                return self.violated(Violation::new(Invariant::Progress, seen));
            }
        };
        self.shared().slots[index].group = Some(group.clone());
        SimRuntime::spawn(self.clone().watch_leaders(index, life, group));
    }

    /// Checks election safety whenever the node becomes the leader.
    async fn watch_leaders(self, index: usize, life: u64, group: SimGroup) {
        let mut metrics = group.raft().server_metrics();
        loop {
            let now = metrics.borrow_watched().clone();
            if self.life(index) != life {
                return;
            }
            if now.state == ServerState::Leader && now.vote.is_committed() {
                let term = now.vote.leader_id().term;
                let checked = self.invariants.lock().unwrap().election_safety(term, now.id);
                if let Err(violation) = checked {
                    self.violated(violation);
                }
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    pub fn crash(&self, index: usize) {
        let group = {
            let mut shared = self.shared();
            let slot = &mut shared.slots[index];
            slot.life += 1;
            slot.group.take()
        };
        self.disk(index).crash();
        if let Some(group) = group {
            SimRuntime::spawn(async move { group.shutdown().await });
        }
    }

    /// Stalls or resumes a node's disk.
    pub fn set_stalled(&self, index: usize, stalls: bool) {
        self.disk(index).set_stalled(stalls);
    }

    /// Partitions a node from all others, either in both directions or outbound only.
    pub fn isolate(&self, index: usize, inwards: bool) {
        let mut shared = self.shared();
        for other in (0..SLOTS).filter(|other| *other != index) {
            shared.cut.insert((index, other));
            if inwards {
                shared.cut.insert((other, index));
            }
        }
    }

    /// Cuts or heals a link in both directions.
    pub fn set_cut(&self, one: usize, other: usize, is_cut: bool) {
        let mut shared = self.shared();
        for link in [(one, other), (other, one)] {
            if is_cut {
                shared.cut.insert(link);
            } else {
                shared.cut.remove(&link);
            }
        }
    }

    /// Cuts a link in one direction.
    pub fn cut_one_way(&self, from: usize, to: usize) {
        self.shared().cut.insert((from, to));
    }

    /// Returns `true` if the link from `from` to `to` is cut.
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.shared().cut.contains(&(from, to))
    }

    pub fn heal_network(&self) {
        self.shared().cut.clear();
    }

    pub fn set_loss(&self, loss: f64) {
        self.shared().loss = loss;
    }

    /// Returns the number of requests sent from one node to another.
    pub fn requests(&self, from: usize, to: usize) -> usize {
        self.shared().requests.get(&(from, to)).copied().unwrap_or_default()
    }

    fn violated(&self, violation: Violation) {
        self.shared().violation.get_or_insert(violation);
    }

    /// Returns the node in the leader state. If there are several, returns the one with the highest term.
    pub fn leader(&self) -> Option<(usize, Leadership)> {
        (0..SLOTS)
            .filter_map(|index| {
                let (group, _) = self.running(index)?;
                let now = group.raft().server_metrics().borrow_watched().clone();
                let leads = now.state == ServerState::Leader && now.vote.is_committed();
                let leadership = Leadership { term: Term(now.vote.leader_id().term), node: now.id.node };
                leads.then_some((index, leadership))
            })
            .max_by_key(|(_, leadership)| leadership.term)
    }

    pub fn last_log(&self, index: usize) -> LogPosition {
        self.running(index).map_or(LogPosition::default(), |(group, _)| {
            position(group.raft().data_metrics().borrow_watched().last_log)
        })
    }

    /// Returns the latest leadership known to a node.
    pub fn known_leadership(&self, index: usize) -> Option<Leadership> {
        let (group, _) = self.running(index)?;
        let vote = group.raft().server_metrics().borrow_watched().vote;
        let leader = vote.leader_id();
        Some(Leadership { term: Term(leader.term), node: leader.voted_for.node })
    }

    /// Returns the candidate and term of the vote stored on the slot's disk.
    pub fn vote(&self, index: usize) -> Option<Leadership> {
        let vote = self.disk(index).lock().seen.vote?;
        let leader = vote.leader_id();
        Some(Leadership { term: Term(leader.term), node: leader.voted_for.node })
    }

    /// Returns the term of each unpurged log entry.
    pub fn log_terms(&self, index: usize) -> Vec<Term> {
        let disk = self.disk(index);
        let disk = disk.lock();
        disk.seen.entries.values().map(|entry| Term(entry.log_id.committed_leader_id().term)).collect()
    }

    /// Returns `true` if the node is running and is a voter according to its own log.
    pub fn is_voter(&self, index: usize) -> bool {
        self.running(index).is_some_and(|(group, _)| group.membership().voters.contains(&group.me()))
    }

    /// Starts a campaign in the background, as the election core does.
    pub fn campaign(&self, index: usize, campaign: Campaign, vacancy: Option<Leadership>) {
        // The core never campaigns unless the node is a voter according to its own log.
        if let Some((group, _)) = self.running(index).filter(|_| self.is_voter(index)) {
            let world = self.clone();
            SimRuntime::spawn(async move { world.bounded(2 * ELECTION_WAIT, group.campaign(campaign, vacancy)).await });
        }
    }

    /// Starts a leadership transfer in the background.
    pub fn hand_over(&self, index: usize, to: MemberId) {
        if let Some((group, _)) = self.running(index) {
            let world = self.clone();
            SimRuntime::spawn(async move { world.bounded(2 * ELECTION_WAIT + ANSWER_WAIT, group.hand_over(to)).await });
        }
    }

    /// Awaits an election step. On timeout, records a violation and returns `None`.
    pub async fn bounded<T: Send>(&self, limit: Duration, asked: impl Future<Output = T> + Send) -> Option<T> {
        let limit = limit + TIMER_SLACK;
        let answer = SimRuntime::timeout(limit, asked).await.ok();
        if answer.is_none() {
            self.violated(Violation::new(Invariant::BoundedWaits, format!("an election waits longer than {limit:?}")));
        }
        answer
    }

    /// Proposes a command on a node and records it if it is acknowledged.
    pub fn propose(&self, index: usize, number: u64) {
        let Some((group, _)) = self.running(index) else { return };
        let world = self.clone();
        SimRuntime::spawn(async move {
            if let Ok(applied) = group.propose(record(number)).await {
                world.acknowledged.lock().unwrap().insert(number, applied.position);
            }
        });
    }

    /// Formats every node's Raft metrics, for violation reports.
    pub fn describe(&self) -> String {
        let nodes = (0..SLOTS).map(|index| match self.running(index) {
            Some((group, _)) => group.raft().metrics().borrow_watched().to_string(),
            None => format!("node {} is down", index + 1),
        });
        nodes.collect::<Vec<_>>().join("\n")
    }

    pub fn acknowledged(&self) -> BTreeMap<u64, LogPosition> {
        self.acknowledged.lock().unwrap().clone()
    }

    /// Checks the invariants that must hold at all times.
    pub fn check(&self) -> Result<(), Violation> {
        if let Some(violation) = self.shared().violation.clone() {
            return Err(violation);
        }
        let nodes: Vec<_> = (0..SLOTS).map(|index| (self.member(index), self.observe(index))).collect();
        self.invariants.lock().unwrap().check(&nodes)
    }

    fn observe(&self, index: usize) -> Observed {
        let running = self.running(index);
        let life = self.life(index);
        let disk = self.disk(index);
        let mut disk = disk.lock();
        let just_purged = std::mem::take(&mut disk.purged);
        let (log, purged) = (disk.seen.entries.clone(), disk.seen.purged);
        let vote_term = disk.seen.vote.map_or(0, |vote| vote.leader_id().term);
        let mut observed = Observed { life, log, purged, just_purged, ..Observed::default() };
        if let Some((group, _)) = running {
            // Reported status lags behind the disk: a leader that has voted in a later term is no longer the leader.
            let now = group.raft().server_metrics().borrow_watched().clone();
            let leads = now.state == ServerState::Leader && now.vote.is_committed();
            observed.leads_in = Some(now.vote.leader_id().term).filter(|term| leads && *term == vote_term);
            let committed = group.raft().data_metrics().borrow_watched().local_committed;
            observed.committed = committed.map(|id| (id, vote_term));
            observed.applied = Some(group.machine().applied().clone());
        }
        observed
    }

    /// Checks the final state, once all nodes have applied the same entries: every acknowledged command is present and
    /// all replicas are equal.
    pub fn check_end(&self) -> Result<(), Violation> {
        let invariants = self.invariants.lock().unwrap();
        for (number, place) in self.acknowledged.lock().unwrap().iter() {
            let found = invariants.committed(place.length - 1);
            let is_it = found.is_some_and(|entry| {
                entry.payload == openraft::EntryPayload::Normal(record(*number))
                    && position(Some(entry.log_id)) == *place
            });
            if !is_it {
                let seen = format!("{number} was acknowledged at {place}, there is {found:?}");
                return Err(Violation::new(Invariant::Durability, seen));
            }
        }
        let missing = |what: &str| Violation::new(Invariant::Progress, what.to_owned());
        let (leader, _) = self.leader().ok_or_else(|| missing("nobody leads"))?;
        let membership = self.running(leader).map(|(group, _)| group.membership()).unwrap_or_default();
        if membership.is_changing() || membership.voters.len() < NODES {
            return Err(missing("a change of the members is not finished"));
        }
        // Skip voters whose disks were lost and not replaced, which Raft cannot repair.
        let voters = membership.voters.iter().filter(|voter| !self.shared().lost.contains(voter)).copied();
        let states: Vec<_> = voters.map(|voter| self.state_of(voter)).collect();
        if states.windows(2).any(|pair| pair[0] != pair[1]) {
            return Err(missing(&format!("states differ: {states:?}")));
        }
        if states.iter().any(Option::is_none) || states[0].as_ref().is_none_or(|it| it.state.cluster_id().is_none()) {
            return Err(missing("a voter is missing, or the cluster has no name"));
        }
        Ok(())
    }

    fn state_of(&self, member: MemberId) -> Option<Applied> {
        let (group, _) = self.running(member.node.0 as usize - 1)?;
        (group.me() == member).then(|| group.machine().applied().clone())
    }

    /// Returns `true` if any running node knows that the slot's member was removed and can never vote again.
    pub fn is_removed(&self, index: usize) -> bool {
        let member = self.member(index);
        (0..SLOTS)
            .filter_map(|other| self.running(other))
            .any(|(group, _)| group.membership().removed.contains(&member))
    }

    /// Returns `true` if the slot belongs to an initial node or one added later.
    fn is_used(&self, index: usize) -> bool {
        index < NODES || self.member(index) != member(index)
    }

    /// Returns `true` if the slot's node should be running once the cluster is healed.
    pub fn belongs(&self, index: usize) -> bool {
        self.is_used(index) && !self.is_removed(index)
    }

    /// Starts a node with an empty disk, permanently replacing the slot's previous member.
    async fn start_empty(&self, index: usize) -> MemberId {
        self.crash(index);
        let member = {
            let mut shared = self.shared();
            shared.made += 1;
            let seed = shared.rng.random();
            let incarnation = Incarnation(100 + shared.made);
            shared.disks[index] = SharedDisk::new(seed, self.honesty);
            shared.slots[index].member.incarnation = incarnation;
            shared.slots[index].member
        };
        self.start(index).await;
        member
    }

    /// Returns `true` if a disk can be permanently lost. Across all memberships known to any node, at most one disk may
    /// be lost at a time.
    fn may_lose_a_disk(&self) -> bool {
        let memberships: Vec<_> =
            (0..SLOTS).filter_map(|index| self.running(index)).map(|(group, _)| group.membership()).collect();
        // All nodes must be running, because a stopped node may hold a membership that no other node has.
        let all_run = (0..SLOTS).all(|index| !self.belongs(index) || self.running(index).is_some());
        let shared = self.shared();
        let is_lost = |member: &MemberId| shared.lost.contains(member);
        all_run && !memberships.iter().any(|membership| membership.places.keys().any(is_lost))
    }

    /// Performs one membership change of `kind` on slot `index`, using the core's planner as a real leader would.
    pub async fn change_members(&self, kind: Change, index: usize) -> Option<()> {
        let (leader, _) = self.leader()?;
        let (group, _) = self.running(leader)?;
        let live: BTreeSet<MemberId> =
            (0..SLOTS).filter_map(|other| self.running(other)).map(|(group, _)| group.me()).collect();
        let old = self.member(index);
        if kind == Change::Remove {
            let membership = group.membership();
            if membership.voters.len() <= NODES {
                return None;
            }
            let situation = Situation { membership: &membership, me: group.me(), live: &live };
            return match plan_removal(situation, old.node).ok()? {
                Plan::Remove { leaves } => self.done(group.change_voters(&membership, None, &leaves).await.is_ok()),
                _ => None,
            };
        }
        // A slot is free if it was never used or its member was removed. Otherwise the member's disk must be lost
        // first.
        let is_free = !self.is_used(index) || self.is_removed(index);
        if !is_free {
            if kind == Change::Add || !self.may_lose_a_disk() || index == leader {
                return None;
            }
            self.shared().lost.insert(old);
        }
        let new = self.start_empty(index).await;
        let membership = group.membership();
        let found = Introduction { member: new, place: place_of(index), last_log: LogPosition::default() };
        let situation = Situation { membership: &membership, me: group.me(), live: &live };
        let kind = if membership.member_named(new.node).is_some() { Change::Replace } else { Change::Add };
        let place = Place { since_unix_ms: Some(new.incarnation.0), ..place_of(index) };
        let Plan::TakeIn { member, place, leaves } = plan_admission(situation, kind, new.node, place, &found).ok()?
        else {
            return None;
        };
        group.take_in(&membership, member, place).await.ok()?;
        group.wait_until_caught_up(member, Duration::from_millis(500)).await.ok()?;
        let membership = group.membership();
        self.done(group.change_voters(&membership, Some(member), &leaves).await.is_ok())
    }

    fn done(&self, done: bool) -> Option<()> {
        self.shared().changes += usize::from(done);
        done.then_some(())
    }

    /// Returns the number of completed membership changes.
    pub fn changes(&self) -> usize {
        self.shared().changes
    }

    /// Makes the leader finish a membership change that a previous leader left incomplete.
    pub fn finish_changes(&self) {
        if let Some((leader, _)) = self.leader()
            && let Some((group, _)) = self.running(leader)
        {
            let membership = group.membership();
            if membership.is_changing() {
                SimRuntime::spawn(async move { group.finish_change(&membership).await });
            }
        }
    }
}

pub fn record(number: u64) -> Command {
    Command::RecordElection(ElectionResult {
        coordinator: Leadership { term: Term(0), node: NodeId(1) },
        vacancy: None,
        caller: None,
        cause: Cause::NoCoordinator,
        standings: Vec::new(),
        campaign: None,
        votes: Vec::new(),
        voters: 3,
        took_micros: number,
        handed_over_to: None,
    })
}
