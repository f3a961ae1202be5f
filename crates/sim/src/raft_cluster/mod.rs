//! The simulated cluster: real Raft `RaftGroup`s (campaigns, networking, state machine) on a network with delays, loss
//! and partitions, with crashing nodes. Its invariants must hold at all times.
//!
//! Each node runs in a *slot*, which stands for one computer and is identified by its index. A slot gets a new *epoch*
//! whenever its process exits, and its member gets a new *incarnation* whenever its disk is replaced.

mod checks;
mod ledger;
mod network;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use crate::runtime::SimRuntime;
use futures::channel::oneshot;
use image_cloud_node::raft::handle::{LOCAL_RAFT_TIMEOUT, PEER_RPC_TIMEOUT, RaftGroup};
use image_cloud_node::raft::proposals::ProposalQueue;
use image_cloud_node::raft::stall_timer::StallTimer;
use image_cloud_node::raft::state_machine::StateMachine;
use image_cloud_node::raft::types::log_position;
use image_cloud_node::raft::{RaftCommand, RaftConfig};
use image_cloud_protocol::election::{CampaignKind, ElectionCause, ElectionResult};
use image_cloud_protocol::id::{Incarnation, LogPosition, MemberId, NodeId, RequestId, Term};
use image_cloud_protocol::ledger::{KvOperation, KvPrecondition, LedgerWriteCommand};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::status::ElectedCoordinator;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, ServerState, SnapshotPolicy};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub use self::ledger::SimLedger;
pub use self::network::{NetworkModel, SimMessage, SimMessageBody};
use self::network::{SimLink, SimTransport};
use crate::disk::{FsyncMode, SharedSimDisk};
use crate::invariants::{InvariantChecker, InvariantViolation, RaftInvariant};
use crate::runtime::now;

/// Initial cluster size, unless a test chooses another.
pub const NODES: usize = 3;

pub const MAX_NODES: usize = 7;

/// Number of slots for nodes that are added later.
const SPARE_SLOTS: usize = 2;

const FIRST_INCARNATION: u64 = 100;

// These are small, so that even short runs take snapshots and purge their logs.
const ENTRIES_PER_SNAPSHOT: u64 = 25;
const ENTRIES_KEPT_AFTER_SNAPSHOT: u64 = 5;

type SimRaftGroup = RaftGroup<SimRuntime>;

/// One computer.
struct SimSlot {
    /// The member that owns the disk.
    member: MemberId,
    disk: SharedSimDisk,
    group: Option<SimRaftGroup>,
    /// Incremented whenever the process ends.
    epoch: u64,
    /// A node in a simulated failure neither sends nor receives.
    is_failed: bool,
    /// A computer without power does not even refuse connections.
    is_powered_off: bool,
    pause: Option<Pause>,
    /// Tells Raft how long the current disk sync has been running.
    sync_timer: Arc<StallTimer>,
    write_queue: Arc<OnceLock<ProposalQueue>>,
    /// Held while a [`test_command`] is in flight, because `propose_timed` allows only one entry at a time.
    commit_lock: Arc<futures::lock::Mutex<()>>,
}

/// An ongoing pause of a process.
#[derive(Default)]
struct Pause {
    /// One sender for each task that waits for the pause to end.
    waiting_tasks: Vec<oneshot::Sender<()>>,
}

impl SimSlot {
    fn new(index: usize, disk_seed: u64, fsync_mode: FsyncMode) -> SimSlot {
        SimSlot {
            member: member(index),
            disk: SharedSimDisk::new(disk_seed, fsync_mode),
            group: None,
            epoch: 0,
            is_failed: false,
            is_powered_off: false,
            pause: None,
            sync_timer: Arc::default(),
            write_queue: Arc::default(),
            commit_lock: Arc::default(),
        }
    }

    /// Ends the pause, if any, and wakes the waiting tasks in order.
    fn end_pause(&mut self) {
        let Some(pause) = self.pause.take() else { return };
        for task in pause.waiting_tasks {
            // Sending fails if the task has stopped waiting.
            let _ = task.send(());
        }
    }
}

struct SimWorldState {
    rng: SmallRng,
    slots: Vec<SimSlot>,
    /// Indexed by sender, then receiver.
    links: [[SimLink; MAX_NODES]; MAX_NODES],
    violation: Option<InvariantViolation>,
    /// Numbers the disks, so that each gets a new incarnation. The first [`MAX_NODES`] numbers are for the initial
    /// disks.
    disks_created: u64,
    /// Total messages sent, of any kind.
    messages_sent: u64,
    /// Indexed by slot.
    progress_at_last_check: Vec<NodeProgress>,
    /// Time that has passed for the ledger, but was not simulated.
    skipped_time: Duration,
    /// The ID and commit index of each recorded ledger write.
    acknowledged_writes: Vec<(RequestId, u64)>,
}

/// At least one of these counters changes whenever a node's log, vote or state does.
#[derive(PartialEq)]
struct NodeProgress {
    epoch: u64,
    disk_writes: u64,
    applied_entries: u64,
}

/// A handle to the slots and the network between them. Clones share the same state.
#[derive(Clone)]
pub struct SimWorld {
    state: Arc<Mutex<SimWorldState>>,
    /// Initial cluster size.
    pub size: usize,
    fsync_mode: FsyncMode,
    network: Option<Arc<dyn NetworkModel>>,
    invariants: Arc<Mutex<InvariantChecker>>,
    /// The log position of each acknowledged [`test_command`], by its number.
    acknowledged_commands: Arc<Mutex<BTreeMap<u64, LogPosition>>>,
}

impl SimWorld {
    pub fn new(seed: u64, fsync_mode: FsyncMode) -> SimWorld {
        SimWorld::with_size(NODES, seed, fsync_mode)
    }

    pub fn with_size(size: usize, seed: u64, fsync_mode: FsyncMode) -> SimWorld {
        let mut rng = SmallRng::seed_from_u64(seed);
        let slots =
            (0..MAX_NODES.min(size + SPARE_SLOTS)).map(|index| SimSlot::new(index, rng.random(), fsync_mode)).collect();
        let state = SimWorldState {
            rng,
            slots,
            links: Default::default(),
            violation: None,
            disks_created: MAX_NODES as u64,
            messages_sent: 0,
            progress_at_last_check: Vec::new(),
            skipped_time: Duration::ZERO,
            acknowledged_writes: Vec::new(),
        };
        SimWorld {
            state: Arc::new(Mutex::new(state)),
            size,
            fsync_mode,
            network: None,
            invariants: Arc::default(),
            acknowledged_commands: Arc::default(),
        }
    }

    /// Returns the indexes of all slots, including the unused ones.
    pub fn slots(&self) -> std::ops::Range<usize> {
        0..MAX_NODES.min(self.size + SPARE_SLOTS)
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
        self.state().slots[index].disk.clone()
    }

    /// Gives a slot whose node is not running an empty disk, and thus a new incarnation.
    pub(crate) fn replace_disk(&self, index: usize) {
        let mut state = self.state();
        state.disks_created += 1;
        let seed = state.rng.random();
        let incarnation = Incarnation(FIRST_INCARNATION + state.disks_created);
        let slot = &mut state.slots[index];
        slot.disk = SharedSimDisk::new(seed, self.fsync_mode);
        slot.member.incarnation = incarnation;
    }

    /// Returns how long the node's current sync has been running, and reports it to the timer that Raft reads.
    pub(crate) fn update_sync_timer(&self, index: usize) -> Duration {
        let slot = &self.state().slots[index];
        let pending = slot.disk.pending_sync_time();
        if pending.is_zero() {
            slot.sync_timer.stop_and_record(now());
        } else {
            slot.sync_timer.start(now() - pending);
        }
        pending
    }

    pub(crate) fn epoch(&self, index: usize) -> u64 {
        self.state().slots[index].epoch
    }

    /// Returns the node's Raft group and its epoch, or `None` if the node is not running.
    pub fn running_group(&self, index: usize) -> Option<(SimRaftGroup, u64)> {
        let state = self.state();
        let slot = &state.slots[index];
        slot.group.clone().map(|group| (group, slot.epoch))
    }

    pub async fn start(&self, index: usize) {
        let epoch = self.epoch(index);
        let unused_directory = PathBuf::new();
        let mut settings = RaftConfig::new(self.member(index), unused_directory);
        settings.keep_after_snapshot = ENTRIES_KEPT_AFTER_SNAPSHOT;
        let transport = Arc::new(SimTransport { world: self.clone(), from: index, epoch });
        let disk = self.disk(index);
        let machine = StateMachine::load(Arc::new(disk.clone())).expect("simulated snapshots are always readable");
        let snapshot_policy = SnapshotPolicy::LogsSinceLast(ENTRIES_PER_SNAPSHOT);
        let group = match SimRaftGroup::start(&settings, snapshot_policy, transport, disk.open(), machine).await {
            Ok(group) => group,
            Err(error) => {
                let details = format!("node {} failed to start: {error}", self.member(index));
                self.record_violation(InvariantViolation::new(RaftInvariant::Progress, details));
                return;
            }
        };
        let sync_timer = Arc::<StallTimer>::default();
        let group = group.with_timers(now, sync_timer.clone());
        {
            let slot = &mut self.state().slots[index];
            slot.group = Some(group.clone());
            slot.is_powered_off = false;
            slot.sync_timer = sync_timer;
            slot.commit_lock = Arc::default();
        }
        SimRuntime::spawn(group.clone().finish_abandoned_changes());
        SimRuntime::spawn(self.clone().monitor_leadership(index, epoch, group));
    }

    pub fn crash(&self, index: usize) {
        let group = {
            let mut state = self.state();
            let slot = &mut state.slots[index];
            slot.epoch += 1;
            slot.is_failed = false;
            slot.end_pause();
            slot.write_queue = Arc::default();
            slot.group.take()
        };
        self.disk(index).crash();
        if let Some(group) = group {
            SimRuntime::spawn(async move { group.shutdown().await });
        }
    }

    /// Drops the nodes after a run. Their transports refer to this world, and that cycle would leak both.
    pub fn release(&self) {
        // Take the slots out first, so that they are dropped without holding the lock.
        let slots = std::mem::take(&mut self.state().slots);
        drop(slots);
    }

    /// Crashes the node together with its computer.
    pub(crate) fn power_off(&self, index: usize) {
        self.crash(index);
        self.state().slots[index].is_powered_off = true;
    }

    /// Suspends or resumes the process, as SIGSTOP does. Messages wait in its sockets, and its ports accept
    /// connections. Raft's timers keep running, but whatever they send waits too.
    pub(crate) fn set_paused(&self, index: usize, is_paused: bool) {
        let slot = &mut self.state().slots[index];
        if is_paused && slot.group.is_some() {
            slot.pause.get_or_insert_default();
        } else {
            slot.end_pause();
        }
    }

    pub(crate) fn is_paused(&self, index: usize) -> bool {
        self.state().slots[index].pause.is_some()
    }

    /// Waits while the process is paused. Returns `false` if the process of this epoch has ended.
    pub(crate) async fn wait_while_paused(&self, index: usize, epoch: u64) -> bool {
        loop {
            let resumed = {
                let slot = &mut self.state().slots[index];
                let is_alive = slot.epoch == epoch && slot.group.is_some();
                if !is_alive {
                    return false;
                }
                let Some(pause) = &mut slot.pause else { return true };
                let (sender, resumed) = oneshot::channel();
                pause.waiting_tasks.push(sender);
                resumed
            };
            let _ = resumed.await;
        }
    }

    /// Stalls or resumes a node's disk.
    pub fn set_stalled(&self, index: usize, is_stalled: bool) {
        self.disk(index).set_stalled(is_stalled);
    }

    /// Returns the node in the leader state. If there are several, returns the one with the highest term.
    pub fn leader(&self) -> Option<(usize, ElectedCoordinator)> {
        self.slots()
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
        let Some((group, _)) = self.running_group(index) else { return LogPosition::default() };
        log_position(group.raft().data_metrics().borrow_watched().last_log)
    }

    /// Returns the candidate and term of a running node's current vote, which is the latest leadership that it knows.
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

    /// Starts a campaign in the background, as the election core does. `vacancy` is the leader that is believed to have
    /// failed, with its term.
    pub fn campaign(&self, index: usize, campaign: CampaignKind, vacancy: Option<ElectedCoordinator>) {
        // The core never campaigns unless the node is a voter according to its own log.
        if !self.is_voter(index) {
            return;
        }
        let Some((group, _)) = self.running_group(index) else { return };
        let world = self.clone();
        SimRuntime::spawn(async move {
            // A campaign normally makes up to two calls to the local Raft instance.
            world.await_bounded(2 * LOCAL_RAFT_TIMEOUT, group.campaign(campaign, vacancy)).await
        });
    }

    /// Starts a leadership transfer in the background.
    pub fn transfer_leadership(&self, index: usize, to: MemberId) {
        if let Some((group, _)) = self.running_group(index) {
            let world = self.clone();
            SimRuntime::spawn(async move {
                // A transfer makes two calls to the local Raft instance, and one to the target.
                world.await_bounded(2 * LOCAL_RAFT_TIMEOUT + PEER_RPC_TIMEOUT, group.transfer_leadership(to)).await
            });
        }
    }

    /// Proposes a command on a node in the background.
    pub fn propose(&self, index: usize, number: u64) {
        SimRuntime::spawn(self.clone().commit_test_command(index, number));
    }

    /// Waits for the node's previous test command, and then commits a new one. Records any acknowledgment.
    async fn commit_test_command(self, index: usize, number: u64) {
        let Some((group, _)) = self.running_group(index) else { return };
        let lock = self.state().slots[index].commit_lock.clone();
        let _guard = lock.lock_owned().await;
        let entry_bytes = 0;
        if let Ok(applied) = group.propose_timed(test_command(number), entry_bytes).await {
            self.acknowledged_commands.lock().unwrap().insert(number, applied.position);
        }
    }

    pub(crate) fn acknowledged_writes(&self) -> Vec<(RequestId, u64)> {
        self.state().acknowledged_writes.clone()
    }

    /// Returns the log position of each acknowledged [`test_command`], by its number.
    pub fn acknowledged(&self) -> BTreeMap<u64, LogPosition> {
        self.acknowledged_commands.lock().unwrap().clone()
    }
}

/// Builds a ledger write that changes no key, so that the clients' history need not include it. Request IDs count down
/// from the maximum, so that they do not collide with those of the clients.
pub fn test_write(number: u64) -> LedgerWriteCommand {
    let id = RequestId((u128::MAX - u128::from(number)).to_be_bytes());
    LedgerWriteCommand::kv(id, vec![KvOperation::Require { key: "unused".into(), expect: KvPrecondition::Absent }])
}

/// Builds a command that tests can identify by its number. It is a dummy election record whose `took_micros` field
/// carries the number.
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
        transferred_to: None,
    })
}

/// Returns the member that a slot starts with.
pub fn member(index: usize) -> MemberId {
    MemberId { node: NodeId(index as u16 + 1), incarnation: Incarnation(index as u64 + FIRST_INCARNATION) }
}

pub fn index_of(node: NodeId) -> usize {
    usize::from(node.0) - 1
}

/// Returns the members of a cluster of [`NODES`] nodes. The simulated network ignores their addresses.
pub fn members() -> BTreeMap<MemberId, MemberAddresses> {
    (0..NODES).map(|index| (member(index), addresses_of(index))).collect()
}

pub(crate) fn addresses_of(index: usize) -> MemberAddresses {
    let address = |port: usize| SocketAddr::from(([127, 0, 0, 1], port as u16));
    // The ports are arbitrary, but distinct.
    MemberAddresses::new(address(1 + index), address(1001 + index))
}
