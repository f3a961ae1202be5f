//! Stability tests: faults that must cause no election, or exactly one. Each test observes the cluster for seconds of
//! virtual time.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::status::Leadership;
use image_cloud_core::election;
use image_cloud_node::actor::node_core::Effect;
use image_cloud_node::raft::messages::{Envelope, Request};
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use sim::disk::Honesty;
use sim::node_cluster::{Audience, Stage, now};
use sim::raft_cluster::{Content, Message, NODES, Post, World};
use testkit::from_environment;

use crate::elections::{knows, until_led, watch};

/// Longer than the dead-man switch (3 s) plus Raft's longest election timeout (2.4 s).
const ALL_TIMEOUTS: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SETTLE_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Conditions {
    /// Added to every message.
    latency: Duration,
    /// Added to every vote response, to model a slow fsync. Pre-votes are not synced.
    vote_latency: Duration,
    /// A node whose Raft requests are dropped while its heartbeats are still delivered.
    raft_lost_from: Option<usize>,
}

#[derive(Default)]
struct Network(Mutex<Conditions>);

impl Post for Network {
    fn send(&self, message: &Message) -> Option<Duration> {
        let conditions = self.0.lock().unwrap();
        let latency = conditions.latency + Duration::from_micros(200 + message.number * 7_919 % 1_500);
        let is_vote = |request| matches!(codec::decode(request), Ok(Envelope { request: Request::Vote(_), .. }));
        match &message.content {
            Content::Request(_) if conditions.raft_lost_from == Some(message.from) => None,
            Content::Answer(request, _) if is_vote(request) => Some(latency + conditions.vote_latency),
            _ => Some(latency),
        }
    }

    fn arrive(&self, _: &Message, _: bool) {}
}

/// A simulated cluster with equal loads, after its first election.
struct Scenario {
    stage: Stage,
    network: Arc<Network>,
    /// Number of times any node has declared the coordinator lost.
    coordinator_losses: Arc<AtomicUsize>,
    first: Leadership,
    leader: usize,
    followers: [usize; 2],
}

impl Scenario {
    /// Runs `test` once per seed. `SEEDS=100` runs more.
    fn run(seeds: u64, test: impl AsyncFn(&Scenario) + Sync) {
        for seed in 0..from_environment("SEEDS", seeds) {
            println!("seed {seed}");
            let network = Arc::new(Network::default());
            let coordinator_losses = Arc::new(AtomicUsize::default());
            let losses = coordinator_losses.clone();
            let audience: Audience = Arc::new(move |_, _, effect| {
                if matches!(effect, Effect::Election(election::Effect::CoordinatorLost)) {
                    losses.fetch_add(1, Ordering::Relaxed);
                }
            });
            let world = World::new(seed, Honesty::Honest).with_post(network.clone());
            let stage = Stage::new(world, Vec::new(), Some(audience));
            SimRuntime::with_seed(seed).block_on(async {
                for index in 0..NODES {
                    stage.start(index).await;
                }
                let first = until_led(&stage, None, Duration::from_secs(5)).await.unwrap();
                let leader = usize::from(first.node.0) - 1;
                let followers = [(leader + 1) % NODES, (leader + 2) % NODES];
                let scenario = Scenario { stage, network, coordinator_losses, first, leader, followers };
                scenario.assert_converges_on(first).await;
                test(&scenario).await;
            });
        }
    }

    /// Asserts that for `duration` no node starts a new term and `nodes` keep the initial coordinator.
    async fn assert_stable(&self, nodes: &[usize], duration: Duration) {
        let end = now() + duration;
        while now() < end {
            watch(&self.stage, POLL_INTERVAL).await.unwrap();
            for index in 0..NODES {
                let term = self.stage.look(index, |cores| cores.raft.term);
                assert!(term.is_none_or(|term| term <= self.first.term), "node {} is in term {term:?}", index + 1);
            }
            assert!(nodes.iter().all(|index| knows(&self.stage, *index) == Some(self.first)), "{nodes:?}");
        }
    }

    /// Asserts that `nodes` report no coordinator for longer than any timeout.
    async fn assert_no_coordinator(&self, nodes: &[usize]) {
        self.assert_stable(&[], SETTLE_TIME).await;
        let end = now() + ALL_TIMEOUTS;
        while now() < end {
            self.assert_stable(&[], POLL_INTERVAL).await;
            assert!(nodes.iter().all(|index| knows(&self.stage, *index).is_none()), "{nodes:?}");
        }
    }

    async fn assert_converges_on(&self, expected: Leadership) {
        watch(&self.stage, SETTLE_TIME).await.unwrap();
        for index in 0..NODES {
            assert_eq!(knows(&self.stage, index), Some(expected), "{}", self.stage.world.describe());
        }
    }

    async fn assert_replaced_in_one_term(&self) -> Leadership {
        let second = until_led(&self.stage, Some(self.first), ALL_TIMEOUTS).await.unwrap();
        assert_eq!(second.term.0, self.first.term.0 + 1, "one election takes one term");
        second
    }
}

/// The simulator also checks that no term has two leaders.
#[test]
fn a_start_with_equal_loads_confirms_one_coordinator() {
    Scenario::run(15, async |scenario| assert_eq!(scenario.first.node.0, 1, "the lowest id breaks the tie"));
}

/// Invariant 16.
#[test]
fn a_returning_node_never_raises_the_term() {
    Scenario::run(2, async |scenario| {
        let Scenario { stage, leader, followers: [returning, other], .. } = scenario;
        stage.set_paused(*returning, true);
        scenario.assert_stable(&[*leader, *other], ALL_TIMEOUTS).await;
        stage.set_paused(*returning, false);
        scenario.assert_stable(&[*leader, *other], SETTLE_TIME).await;

        stage.kill(*returning);
        scenario.assert_stable(&[*leader, *other], SETTLE_TIME).await;
        stage.start(*returning).await;
        scenario.assert_stable(&[*leader, *other], ALL_TIMEOUTS).await;

        stage.set_paused(*leader, true);
        let second = scenario.assert_replaced_in_one_term().await;
        stage.set_paused(*leader, false);
        scenario.assert_converges_on(second).await;
    });
}

/// A nominee retries its pre-vote every few tens of milliseconds. A retry must not supersede votes that are still being
/// synced.
#[test]
fn slow_votes_do_not_turn_one_election_into_several() {
    Scenario::run(4, async |scenario| {
        let (vote_latency, raft_lost_from) = (Duration::from_millis(150), Some(scenario.leader));
        *scenario.network.0.lock().unwrap() = Conditions { vote_latency, raft_lost_from, ..Conditions::default() };
        scenario.assert_replaced_in_one_term().await;
    });
}

/// Invariant 12, with a follower whose outbound links, inbound links or link to the coordinator are cut.
#[test]
fn one_followers_broken_links_do_not_depose_the_coordinator() {
    Scenario::run(1, async |scenario| {
        let Scenario { stage, first, leader, followers: [cut, other], .. } = scenario;
        let (leader, cut, other) = (*leader, *cut, *other);
        for links in [[(cut, leader), (cut, other)], [(leader, cut), (other, cut)], [(leader, cut), (cut, leader)]] {
            links.into_iter().for_each(|(from, to)| stage.world.cut_one_way(from, to));
            scenario.assert_stable(&[leader, other], ALL_TIMEOUTS).await;
            stage.world.heal_network();
            scenario.assert_converges_on(*first).await;
        }
    });
}

/// 50 ms each way is a third of the suspicion timeout.
#[test]
fn slow_links_cause_no_election() {
    Scenario::run(2, async |scenario| {
        scenario.network.0.lock().unwrap().latency = Duration::from_millis(50);
        scenario.assert_stable(&[0, 1, 2], ALL_TIMEOUTS).await;
        assert_eq!(scenario.coordinator_losses.load(Ordering::Relaxed), 0, "a node suspected the coordinator");
    });
}

#[test]
fn a_fully_partitioned_cluster_elects_no_coordinator_and_recovers() {
    Scenario::run(2, async |scenario| {
        let stage = &scenario.stage;
        (0..NODES).for_each(|index| stage.world.isolate(index, true));
        scenario.assert_no_coordinator(&scenario.followers).await;
        stage.world.heal_network();
        watch(stage, Duration::from_secs(2)).await.unwrap();
        scenario.assert_converges_on(until_led(stage, None, ALL_TIMEOUTS).await.unwrap()).await;
    });
}

#[test]
fn a_lone_survivor_never_becomes_coordinator() {
    Scenario::run(2, async |scenario| {
        let Scenario { stage, first, leader, followers: [survivor, other], .. } = scenario;
        [leader, other].into_iter().for_each(|index| stage.kill(*index));
        scenario.assert_no_coordinator(&[*survivor]).await;
        stage.start(*leader).await;
        until_led(stage, Some(*first), ALL_TIMEOUTS).await.unwrap();
    });
}
