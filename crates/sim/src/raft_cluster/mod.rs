//! The simulated cluster: real Raft `RaftGroup`s (campaigns, networking, state machine) on a network with delays, loss
//! and partitions, with crashing nodes. Its invariants must hold at all times.

mod checks;
mod membership;
mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use image_cloud_base::id::{Incarnation, LogPosition, MemberId, NodeId, Term};
use image_cloud_base::protocol::election::{CampaignKind, ElectionCause, ElectionResult};
use image_cloud_base::protocol::membership::MemberAddresses;
use image_cloud_base::protocol::status::ElectedCoordinator;
use image_cloud_node::raft::handle::{LOCAL_RAFT_TIMEOUT, PEER_RPC_TIMEOUT, RaftGroup};
use image_cloud_node::raft::state_machine::StateMachine;
use image_cloud_node::raft::types::log_position;
use image_cloud_node::raft::{RaftCommand, RaftConfig};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, ServerState, SnapshotPolicy};
use openraft_rt_sim::SimRuntime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use self::network::SimTransport;
pub use self::network::{NetworkModel, SimMessage, SimMessageBody};
use crate::disk::{FsyncMode, SharedSimDisk};
use crate::invariants::{InvariantChecker, InvariantViolation, RaftInvariant};

/// Initial cluster size.
pub const NODES: usize = 3;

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
    /// Nodes in a simulated failure, which neither send nor receive.
    failed: BTreeSet<usize>,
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

impl SimWorld {
    pub fn new(seed: u64, fsync_mode: FsyncMode) -> SimWorld {
        let mut rng = SmallRng::seed_from_u64(seed);
        let disks = (0..SLOTS).map(|_| SharedSimDisk::new(rng.random(), fsync_mode)).collect();
        let slots = (0..SLOTS).map(|index| SimRaftNode { member: member(index), group: None, epoch: 0 }).collect();
        let state = SimWorldState {
            rng,
            slots,
            cut_links: BTreeSet::new(),
            failed: BTreeSet::new(),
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

    pub fn acknowledged(&self) -> BTreeMap<u64, LogPosition> {
        self.acknowledged.lock().unwrap().clone()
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
