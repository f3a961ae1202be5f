//! End-to-end elections in virtual time, using the production cores and Raft. Leaders are killed, partitioned or paused
//! while votes are dropped and loads fluctuate. See `sim::node_cluster` for which parts are simulated.
//!
//! `ELECTIONS=10000 cargo test --profile optimized --test model election_simulation` runs more elections, and
//! `ELECTION_SEED=17` replays one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use image_cloud_node::raft::messages::{RaftRpcResponse, RequestVoteResponse};
use image_cloud_protocol::codec;
use image_cloud_protocol::status::ElectedCoordinator;
use openraft::AsyncRuntime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sim::disk::FsyncMode;
use sim::node_cluster::{SimCluster, now};
use sim::raft_cluster::{NODES, NetworkModel, SimMessage, SimMessageBody, SimWorld};
use sim::runtime::SimRuntime;

const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Interval between Raft invariant checks, which are more expensive than polls.
const INVARIANT_CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// TCP's minimum retransmission timeout.
const RETRANSMISSION_MICROS: u64 = 200_000;

/// The fault injected into the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderFault {
    Killed,
    Partitioned,
    Paused,
    /// The leader is killed, and the first vote for its successor is dropped.
    KilledAndVoteLost,
    /// The leader is killed, and from then on 5% of packets are lost, so their messages are delayed by a TCP
    /// retransmission.
    KilledWithPacketLoss,
}

impl LeaderFault {
    const ALL: [LeaderFault; 5] = [
        LeaderFault::Killed,
        LeaderFault::Partitioned,
        LeaderFault::Paused,
        LeaderFault::KilledAndVoteLost,
        LeaderFault::KilledWithPacketLoss,
    ];

    /// Returns the time within which a new leader must be elected.
    fn max_failover_time(self) -> Duration {
        Duration::from_millis(match self {
            LeaderFault::Killed => 100,
            LeaderFault::Partitioned | LeaderFault::Paused => 300,
            LeaderFault::KilledAndVoteLost | LeaderFault::KilledWithPacketLoss => 1_500,
        })
    }
}

/// A network with at most 2 ms of base latency.
struct LowLatencyNetworkModel {
    rng: std::sync::Mutex<SmallRng>,
    /// When set, the next granted vote is dropped.
    drop_next_vote: AtomicBool,
    /// When set, 5% of packets are lost and retransmitted.
    has_packet_loss: AtomicBool,
}

impl NetworkModel for LowLatencyNetworkModel {
    fn on_send(&self, message: &SimMessage) -> Option<Duration> {
        let mut rng = self.rng.lock().unwrap();
        let is_lost = is_granted_vote(&message.body) && self.drop_next_vote.swap(false, Ordering::Relaxed);
        let is_late = self.has_packet_loss.load(Ordering::Relaxed) && rng.random_bool(0.05);
        let micros = rng.random_range(100..2_000) + if is_late { RETRANSMISSION_MICROS } else { 0 };
        (!is_lost).then_some(Duration::from_micros(micros))
    }

    fn on_arrival(&self, _: &SimMessage, _: bool) {}
}

/// Returns whether the message grants a vote or a pre-vote.
fn is_granted_vote(content: &SimMessageBody) -> bool {
    let SimMessageBody::Response(_, response) = content else { return false };
    matches!(codec::decode(response), Ok(RaftRpcResponse::Vote(RequestVoteResponse { is_granted: true, .. })))
}

/// Runs one election and returns the failover time.
fn run_election(seed: u64, fault: LeaderFault) -> Result<Duration, String> {
    let rng = std::sync::Mutex::new(SmallRng::seed_from_u64(seed));
    let network = Arc::new(LowLatencyNetworkModel {
        rng,
        drop_next_vote: AtomicBool::default(),
        has_packet_loss: AtomicBool::default(),
    });
    let world = SimWorld::new(seed, FsyncMode::Durable).with_network(network.clone());
    let stage = SimCluster::new(world, Vec::new(), None);
    SimRuntime::with_seed(seed).block_on(async {
        for index in 0..NODES {
            let load = stage.world.random(|rng| rng.random_range(0.0..1.0));
            let load_jitter = stage.world.random(|rng| [0.0, 0.05, 0.3][rng.random_range(0..3)]);
            stage.set_load(index, load, load_jitter);
            stage.start(index).await;
        }
        let first = wait_for_coordinator(&stage, None, Duration::from_secs(5)).await?;
        let warmup_ms = stage.world.random(|rng| rng.random_range(50..250));
        SimRuntime::sleep(Duration::from_millis(warmup_ms)).await;

        let leader = usize::from(first.node.0) - 1;
        let followers: Vec<usize> = (0..NODES).filter(|index| *index != leader).collect();
        let start = now();
        match fault {
            LeaderFault::Killed => stage.kill(leader),
            LeaderFault::KilledAndVoteLost => {
                network.drop_next_vote.store(true, Ordering::Relaxed);
                stage.kill(leader);
            }
            LeaderFault::KilledWithPacketLoss => {
                network.has_packet_loss.store(true, Ordering::Relaxed);
                stage.kill(leader);
            }
            LeaderFault::Partitioned => {
                followers.iter().for_each(|follower| stage.world.set_cut(leader, *follower, true));
            }
            LeaderFault::Paused => stage.set_paused(leader, true),
        }
        let next = wait_for_coordinator(&stage, Some(first), fault.max_failover_time()).await?;
        let failover_time = now().since(start);

        let new_leader = usize::from(next.node.0) - 1;
        let requests_before = stage.world.request_count(new_leader, leader);
        network.has_packet_loss.store(false, Ordering::Relaxed);
        run_for(&stage, Duration::from_millis(300)).await?;
        let requests = stage.world.request_count(new_leader, leader) - requests_before;
        if requests > 10 {
            return Err(format!("{requests} requests to an unreachable node in 300 ms"));
        }

        match fault {
            LeaderFault::Killed | LeaderFault::KilledAndVoteLost | LeaderFault::KilledWithPacketLoss => {
                stage.start(leader).await;
            }
            LeaderFault::Partitioned => stage.world.heal_network(),
            LeaderFault::Paused => stage.set_paused(leader, false),
        }
        run_for(&stage, Duration::from_millis(400)).await?;
        stage.check_election_history()?;
        match stage.coordinator() {
            Some(last) if last == next && (0..NODES).all(|index| known_coordinator(&stage, index) == Some(next)) => {
                Ok(failover_time)
            }
            last => Err(format!(
                "{next:?} was elected, but the coordinator was {last:?} after all nodes rejoined\n{}",
                stage.world.describe()
            )),
        }
    })
}

pub fn known_coordinator(stage: &SimCluster, index: usize) -> Option<ElectedCoordinator> {
    stage.inspect(index, |cores| cores.election.coordinator()).flatten()
}

/// Waits until a majority reports a running coordinator in a later term than `previous`.
pub async fn wait_for_coordinator(
    stage: &SimCluster,
    previous: Option<ElectedCoordinator>,
    timeout: Duration,
) -> Result<ElectedCoordinator, String> {
    let deadline = now() + timeout;
    loop {
        if let Some(leader) = stage.coordinator().filter(|leader| leader.is_later_than(previous)) {
            stage.world.check().map_err(|violation| violation.to_string())?;
            return Ok(leader);
        }
        if now() >= deadline {
            return Err(format!("no coordinator after {timeout:?}\n{}", stage.world.describe()));
        }
        SimRuntime::sleep(POLL_INTERVAL).await;
    }
}

/// Advances virtual time while checking Raft's invariants.
pub async fn run_for(stage: &SimCluster, duration: Duration) -> Result<(), String> {
    let deadline = now() + duration;
    while now() < deadline {
        stage.world.check().map_err(|violation| violation.to_string())?;
        SimRuntime::sleep(INVARIANT_CHECK_INTERVAL).await;
    }
    Ok(())
}

#[test]
fn failover_is_bounded_for_every_fault() {
    let env_u64 =
        |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("the variable should be a number"));
    let seeds = match env_u64("ELECTION_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_u64("ELECTIONS").unwrap_or(10),
    };
    let mut failover_times = Vec::new();
    let mut failures = Vec::new();
    for seed in seeds {
        let fault = LeaderFault::ALL[seed as usize % LeaderFault::ALL.len()];
        match run_election(seed, fault) {
            Ok(duration) => failover_times.push((fault, duration)),
            Err(error) => failures.push(format!("ELECTION_SEED={seed} ({fault:?}): {error}")),
        }
    }
    for fault in LeaderFault::ALL {
        let mut times: Vec<Duration> =
            failover_times.iter().filter(|(kind, _)| *kind == fault).map(|(_, duration)| *duration).collect();
        times.sort_unstable();
        if let (Some(median), Some(longest)) = (times.get(times.len() / 2), times.last()) {
            println!("{fault:?}: {} elections, median {median:?}, max {longest:?}", times.len());
        }
    }
    assert!(
        failures.is_empty(),
        "{} elections failed:\n{}",
        failures.len(),
        failures[..failures.len().min(5)].join("\n")
    );
}

#[test]
fn elections_are_deterministic() {
    for fault in LeaderFault::ALL {
        assert_eq!(run_election(7, fault), run_election(7, fault), "{fault:?}");
    }
}
