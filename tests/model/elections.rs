//! End-to-end elections in virtual time, using the production cores and Raft. Leaders are killed, partitioned or paused
//! while votes are dropped and loads fluctuate. See `sim::stage` for which parts are simulated.
//!
//! `ELECTIONS=10000 cargo test --release --test model elections` runs more elections, and `ELECTION_SEED=17` replays
//! one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::status::Leadership;
use image_cloud_node::raft::messages::{Response, Voted};
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sim::disk::Honesty;
use sim::node_cluster::{Stage, now};
use sim::raft_cluster::{Content, Message, NODES, Post, World};

const LOOK: Duration = Duration::from_millis(1);
/// Interval between Raft invariant checks, which are more expensive than polls.
const CHECK: Duration = Duration::from_millis(25);

/// TCP's minimum retransmission timeout.
const RETRANSMISSION_MICROS: u64 = 200_000;

/// The fault injected into the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    CutOff,
    Paused,
    /// The leader is killed, and the first vote for its successor is dropped.
    KilledAndVoteLost,
    /// The leader is killed, and from then on 5% of packets are lost, so their messages are delayed by a TCP
    /// retransmission.
    KilledOnBadLinks,
}

impl Fault {
    const ALL: [Fault; 5] =
        [Fault::Killed, Fault::CutOff, Fault::Paused, Fault::KilledAndVoteLost, Fault::KilledOnBadLinks];

    /// Returns the time within which a new leader must be elected.
    fn limit(self) -> Duration {
        Duration::from_millis(match self {
            Fault::Killed => 100,
            Fault::CutOff | Fault::Paused => 300,
            Fault::KilledAndVoteLost | Fault::KilledOnBadLinks => 1_500,
        })
    }
}

/// A network with at most 2 ms of base latency.
struct Network {
    random: std::sync::Mutex<SmallRng>,
    /// When set, the next granted vote is dropped.
    loses_vote: AtomicBool,
    /// When set, 5% of packets are lost and retransmitted.
    loses_packets: AtomicBool,
}

impl Post for Network {
    fn send(&self, message: &Message) -> Option<Duration> {
        let mut random = self.random.lock().unwrap();
        let is_lost = is_vote(&message.content) && self.loses_vote.swap(false, Ordering::Relaxed);
        let is_late = self.loses_packets.load(Ordering::Relaxed) && random.random_bool(0.05);
        let micros = random.random_range(100..2_000) + if is_late { RETRANSMISSION_MICROS } else { 0 };
        (!is_lost).then_some(Duration::from_micros(micros))
    }

    fn arrive(&self, _: &Message, _: bool) {}
}

/// Returns whether the message grants a vote or a pre-vote.
fn is_vote(content: &Content) -> bool {
    let Content::Answer(_, answer) = content else { return false };
    matches!(codec::decode(answer), Ok(Response::Vote(Voted { is_granted: true, .. })))
}

/// Runs one election and returns the failover time.
fn play(seed: u64, fault: Fault) -> Result<Duration, String> {
    let random = std::sync::Mutex::new(SmallRng::seed_from_u64(seed));
    let network = Arc::new(Network { random, loses_vote: AtomicBool::default(), loses_packets: AtomicBool::default() });
    let world = World::new(seed, Honesty::Honest).with_post(network.clone());
    let stage = Stage::new(world, Vec::new(), None);
    SimRuntime::with_seed(seed).block_on(async {
        for index in 0..NODES {
            let load = stage.world.random(|rng| rng.random_range(0.0..1.0));
            let swing = stage.world.random(|rng| [0.0, 0.05, 0.3][rng.random_range(0..3)]);
            stage.set_load(index, load, swing);
            stage.start(index).await;
        }
        let first = until_led(&stage, None, Duration::from_secs(5)).await?;
        let calm = stage.world.random(|rng| rng.random_range(50..250));
        SimRuntime::sleep(Duration::from_millis(calm)).await;

        let leader = usize::from(first.node.0) - 1;
        let others: Vec<usize> = (0..NODES).filter(|index| *index != leader).collect();
        let began = now();
        match fault {
            Fault::Killed => stage.kill(leader),
            Fault::KilledAndVoteLost => {
                network.loses_vote.store(true, Ordering::Relaxed);
                stage.kill(leader);
            }
            Fault::KilledOnBadLinks => {
                network.loses_packets.store(true, Ordering::Relaxed);
                stage.kill(leader);
            }
            Fault::CutOff => others.iter().for_each(|other| stage.world.set_cut(leader, *other, true)),
            Fault::Paused => stage.set_paused(leader, true),
        }
        let next = until_led(&stage, Some(first), fault.limit()).await?;
        let took = now().since(began);

        let new_leader = usize::from(next.node.0) - 1;
        let before = stage.world.requests(new_leader, leader);
        network.loses_packets.store(false, Ordering::Relaxed);
        watch(&stage, Duration::from_millis(300)).await?;
        let requests = stage.world.requests(new_leader, leader) - before;
        if requests > 10 {
            return Err(format!("{requests} requests in 300 ms to a node that is away"));
        }

        match fault {
            Fault::Killed | Fault::KilledAndVoteLost | Fault::KilledOnBadLinks => stage.start(leader).await,
            Fault::CutOff => stage.world.heal_network(),
            Fault::Paused => stage.set_paused(leader, false),
        }
        watch(&stage, Duration::from_millis(400)).await?;
        match stage.coordinator() {
            Some(last) if last == next && (0..NODES).all(|index| knows(&stage, index) == Some(next)) => Ok(took),
            last => Err(format!("{next:?} led; when all nodes were back, {last:?} did\n{}", stage.world.describe())),
        }
    })
}

pub fn knows(stage: &Stage, index: usize) -> Option<Leadership> {
    stage.look(index, |cores| cores.election.coordinator()).flatten()
}

/// Waits until a majority reports a running coordinator in a later term than `before`.
pub async fn until_led(stage: &Stage, before: Option<Leadership>, limit: Duration) -> Result<Leadership, String> {
    let end = now() + limit;
    loop {
        if let Some(leader) = stage.coordinator().filter(|leader| leader.is_later_than(before)) {
            stage.world.check().map_err(|violation| violation.to_string())?;
            return Ok(leader);
        }
        if now() >= end {
            return Err(format!("nobody leads after {limit:?}\n{}", stage.world.describe()));
        }
        SimRuntime::sleep(LOOK).await;
    }
}

/// Advances virtual time while checking Raft's invariants.
pub async fn watch(stage: &Stage, time: Duration) -> Result<(), String> {
    let end = now() + time;
    while now() < end {
        stage.world.check().map_err(|violation| violation.to_string())?;
        SimRuntime::sleep(CHECK).await;
    }
    Ok(())
}

#[test]
fn a_lost_leader_is_replaced_in_time_whatever_happens_to_it() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let seeds = match number("ELECTION_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("ELECTIONS").unwrap_or(25),
    };
    let mut took = Vec::new();
    let mut failed = Vec::new();
    for seed in seeds {
        let fault = Fault::ALL[seed as usize % Fault::ALL.len()];
        match play(seed, fault) {
            Ok(time) => took.push((fault, time)),
            Err(why) => failed.push(format!("ELECTION_SEED={seed} ({fault:?}): {why}")),
        }
    }
    for fault in Fault::ALL {
        let mut times: Vec<Duration> = took.iter().filter(|(of, _)| *of == fault).map(|(_, time)| *time).collect();
        times.sort_unstable();
        if let (Some(median), Some(longest)) = (times.get(times.len() / 2), times.last()) {
            println!("{fault:?}: {} elections, median {median:?}, longest {longest:?}", times.len());
        }
    }
    assert!(failed.is_empty(), "{} elections went wrong:\n{}", failed.len(), failed[..failed.len().min(5)].join("\n"));
}

#[test]
fn the_same_seed_gives_the_same_election() {
    for fault in Fault::ALL {
        assert_eq!(play(7, fault), play(7, fault), "{fault:?}");
    }
}
