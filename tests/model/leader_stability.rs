//! Stability tests: faults that must cause no election, or exactly one. Each test observes the cluster for seconds of
//! virtual time.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_core::election;
use image_cloud_node::actor::node_core::NodeCoreEffect;
use image_cloud_node::raft::messages::{RaftRequestEnvelope, RaftRpcRequest};
use image_cloud_protocol::codec;
use image_cloud_protocol::status::ElectedCoordinator;
use image_cloud_protocol::time::MonotonicTime;
use openraft::AsyncRuntime;
use sim::disk::FsyncMode;
use sim::node_cluster::{EffectObserver, SimCluster, now};
use sim::raft_cluster::{MAX_NODES, NODES, NetworkModel, SimMessage, SimMessageBody, SimWorld, member};
use sim::runtime::SimRuntime;
use testkit::env_or;

use crate::election_simulation::{known_coordinator, run_for, wait_for_coordinator};

/// Longer than the dead-man switch (3 s) plus Raft's longest election timeout (2.4 s).
const OBSERVATION_WINDOW: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SETTLE_DELAY: Duration = Duration::from_millis(500);

#[derive(Default)]
struct NetworkConditions {
    /// Added to every message.
    latency: Duration,
    /// Added to every vote response, to model a slow fsync. Pre-votes are not synced.
    vote_latency: Duration,
    /// A node whose Raft requests are dropped while its heartbeats are still delivered.
    drop_raft_from: Option<usize>,
    /// A node whose link holds all messages until this time.
    stall: Option<(usize, MonotonicTime)>,
    /// The number of heartbeats sent, by sender and receiver.
    heartbeats: [[usize; MAX_NODES]; MAX_NODES],
}

#[derive(Default)]
struct AdjustableNetworkModel(Mutex<NetworkConditions>);

impl NetworkModel for AdjustableNetworkModel {
    fn on_send(&self, message: &SimMessage) -> Option<Duration> {
        let mut conditions = self.0.lock().unwrap();
        conditions.heartbeats[message.from][message.to] +=
            usize::from(matches!(message.body, SimMessageBody::Heartbeat(_)));
        let latency = conditions.latency + Duration::from_micros(200 + message.number * 7_919 % 1_500);
        let stall = conditions.stall.filter(|(node, _)| [message.from, message.to].contains(node));
        // Held messages arrive in order, as they do over TCP.
        let held = |(_, until): (_, MonotonicTime)| until.since(now()).mul_f64(0.99);
        let latency = latency + stall.map_or(Duration::ZERO, held);
        let is_vote = |request| {
            matches!(codec::decode(request), Ok(RaftRequestEnvelope { request: RaftRpcRequest::Vote(_), .. }))
        };
        match &message.body {
            SimMessageBody::Request(_) if conditions.drop_raft_from == Some(message.from) => None,
            SimMessageBody::Response(request, _) if is_vote(request) => Some(latency + conditions.vote_latency),
            _ => Some(latency),
        }
    }

    fn on_arrival(&self, _: &SimMessage, _: bool) {}
}

/// A simulated cluster with equal loads, after its first election.
struct LeaderStabilityFixture {
    stage: SimCluster,
    network: Arc<AdjustableNetworkModel>,
    /// Number of times any node has declared the coordinator lost.
    coordinator_losses: Arc<AtomicUsize>,
    initial: ElectedCoordinator,
    leader: usize,
    followers: [usize; 2],
}

impl LeaderStabilityFixture {
    /// Runs `test` once per seed. A quick run uses half of the seeds, and `SEEDS=100` runs more.
    fn run(seeds: u64, test: impl AsyncFn(&LeaderStabilityFixture) + Sync) {
        let seeds = quick_or_thorough(seeds.div_ceil(2), seeds);
        for seed in 0..env_or("SEEDS", seeds) {
            println!("seed {seed}");
            let network = Arc::new(AdjustableNetworkModel::default());
            let coordinator_losses = Arc::new(AtomicUsize::default());
            let losses = coordinator_losses.clone();
            let observer: EffectObserver = Arc::new(move |_, _, effect| {
                if matches!(effect, NodeCoreEffect::Election(election::ElectionEffect::CoordinatorLost)) {
                    losses.fetch_add(1, Ordering::Relaxed);
                }
            });
            let world = SimWorld::new(seed, FsyncMode::Durable).with_network(network.clone());
            let stage = SimCluster::new(world, Vec::new(), Some(observer));
            SimRuntime::with_seed(seed).block_on(async {
                for index in 0..NODES {
                    stage.start(index).await;
                }
                let initial = wait_for_coordinator(&stage, None, Duration::from_secs(5)).await.unwrap();
                let leader = usize::from(initial.node.0) - 1;
                let followers = [(leader + 1) % NODES, (leader + 2) % NODES];
                let scenario =
                    LeaderStabilityFixture { stage, network, coordinator_losses, initial, leader, followers };
                scenario.assert_converges_on(initial).await;
                test(&scenario).await;
            });
        }
    }

    /// Asserts that for `duration` no node starts a new term and `nodes` keep the initial coordinator.
    async fn assert_stable(&self, nodes: &[usize], duration: Duration) {
        let deadline = now() + duration;
        while now() < deadline {
            run_for(&self.stage, POLL_INTERVAL).await.unwrap();
            for index in 0..NODES {
                let term = self.stage.inspect(index, |cores| cores.raft.term);
                assert!(term.is_none_or(|term| term <= self.initial.term), "node {} is in term {term:?}", index + 1);
            }
            assert!(
                nodes.iter().all(|index| known_coordinator(&self.stage, *index) == Some(self.initial)),
                "{nodes:?}"
            );
        }
    }

    /// Asserts that `nodes` report no coordinator for longer than any timeout.
    async fn assert_no_coordinator(&self, nodes: &[usize]) {
        self.assert_stable(&[], SETTLE_DELAY).await;
        let deadline = now() + OBSERVATION_WINDOW;
        while now() < deadline {
            self.assert_stable(&[], POLL_INTERVAL).await;
            assert!(nodes.iter().all(|index| known_coordinator(&self.stage, *index).is_none()), "{nodes:?}");
        }
    }

    async fn assert_converges_on(&self, expected: ElectedCoordinator) {
        run_for(&self.stage, SETTLE_DELAY).await.unwrap();
        for index in 0..NODES {
            assert_eq!(known_coordinator(&self.stage, index), Some(expected), "{}", self.stage.world.describe());
        }
    }

    async fn assert_replaced_in_one_term(&self) -> ElectedCoordinator {
        let successor = wait_for_coordinator(&self.stage, Some(self.initial), OBSERVATION_WINDOW).await.unwrap();
        assert_eq!(successor.term.0, self.initial.term.0 + 1, "the election should take exactly one term");
        successor
    }
}

/// The simulator also checks that no term has two leaders.
#[test]
fn startup_with_equal_loads_elects_one_coordinator() {
    LeaderStabilityFixture::run(15, async |scenario| {
        assert_eq!(scenario.initial.node.0, 1, "the lowest ID should break the tie");
    });
}

/// Invariant 16.
#[test]
fn rejoining_node_never_raises_term() {
    LeaderStabilityFixture::run(2, async |scenario| {
        let LeaderStabilityFixture { stage, leader, followers: [rejoining, other], .. } = scenario;
        stage.set_paused(*rejoining, true);
        scenario.assert_stable(&[*leader, *other], OBSERVATION_WINDOW).await;
        stage.set_paused(*rejoining, false);
        scenario.assert_stable(&[*leader, *other], SETTLE_DELAY).await;

        stage.kill(*rejoining);
        scenario.assert_stable(&[*leader, *other], SETTLE_DELAY).await;
        stage.start(*rejoining).await;
        scenario.assert_stable(&[*leader, *other], OBSERVATION_WINDOW).await;

        stage.set_paused(*leader, true);
        let successor = scenario.assert_replaced_in_one_term().await;
        stage.set_paused(*leader, false);
        scenario.assert_converges_on(successor).await;
    });
}

/// A nominee retries its pre-vote every few tens of milliseconds. A retry must not supersede votes that are still being
/// synced.
#[test]
fn slow_votes_do_not_cause_extra_elections() {
    LeaderStabilityFixture::run(4, async |scenario| {
        let (vote_latency, drop_raft_from) = (Duration::from_millis(150), Some(scenario.leader));
        *scenario.network.0.lock().unwrap() =
            NetworkConditions { vote_latency, drop_raft_from, ..NetworkConditions::default() };
        scenario.assert_replaced_in_one_term().await;
    });
}

/// Invariant 12, with a follower whose outbound links, inbound links or link to the coordinator are cut.
#[test]
fn partitioned_follower_does_not_depose_coordinator() {
    LeaderStabilityFixture::run(1, async |scenario| {
        let LeaderStabilityFixture { stage, initial, leader, followers: [isolated, other], .. } = scenario;
        let (leader, isolated, other) = (*leader, *isolated, *other);
        for links in [
            [(isolated, leader), (isolated, other)],
            [(leader, isolated), (other, isolated)],
            [(leader, isolated), (isolated, leader)],
        ] {
            links.into_iter().for_each(|(from, to)| stage.world.cut_one_way(from, to));
            scenario.assert_stable(&[leader, other], OBSERVATION_WINDOW).await;
            stage.world.heal_network();
            scenario.assert_converges_on(*initial).await;
        }
    });
}

/// 50 ms each way is a third of the suspicion timeout.
#[test]
fn slow_links_cause_no_election() {
    LeaderStabilityFixture::run(2, async |scenario| {
        scenario.network.0.lock().unwrap().latency = Duration::from_millis(50);
        scenario.assert_stable(&[0, 1, 2], OBSERVATION_WINDOW).await;
        assert_eq!(scenario.coordinator_losses.load(Ordering::Relaxed), 0, "a node suspected the coordinator");
    });
}

#[test]
fn fully_partitioned_cluster_has_no_coordinator_until_healed() {
    LeaderStabilityFixture::run(2, async |scenario| {
        let stage = &scenario.stage;
        (0..NODES).for_each(|index| stage.world.isolate(index, true));
        scenario.assert_no_coordinator(&scenario.followers).await;
        stage.world.heal_network();
        run_for(stage, Duration::from_secs(2)).await.unwrap();
        scenario.assert_converges_on(wait_for_coordinator(stage, None, OBSERVATION_WINDOW).await.unwrap()).await;
    });
}

#[test]
fn lone_survivor_never_becomes_coordinator() {
    LeaderStabilityFixture::run(2, async |scenario| {
        let LeaderStabilityFixture { stage, initial, leader, followers: [survivor, other], .. } = scenario;
        [leader, other].into_iter().for_each(|index| stage.kill(*index));
        scenario.assert_no_coordinator(&[*survivor]).await;
        stage.start(*leader).await;
        wait_for_coordinator(stage, Some(*initial), OBSERVATION_WINDOW).await.unwrap();
    });
}

/// Each link in turn stalls for 200 ms, as during a Wi-Fi scan. The worst order starts with the coordinator's.
#[test]
fn recurring_link_stalls_cause_at_most_one_election() {
    LeaderStabilityFixture::run(2, async |scenario| {
        let LeaderStabilityFixture { stage, network, leader, initial, .. } = scenario;
        for turn in 0..3 * NODES {
            network.0.lock().unwrap().stall = Some(((leader + turn) % NODES, now() + Duration::from_millis(200)));
            run_for(stage, Duration::from_millis(700)).await.unwrap();
        }
        let coordinator = stage.coordinator().unwrap();
        assert!(coordinator.term.0 <= initial.term.0 + 1, "{coordinator:?}");
        stage.world.isolate(usize::from(coordinator.node.0) - 1, true);
        wait_for_coordinator(stage, Some(coordinator), Duration::from_secs(1)).await.unwrap();
    });
}

/// One follower's loss of the coordinator is enough to restore the full rate in both directions.
#[test]
fn followers_exchange_few_heartbeats_until_one_loses_the_coordinator() {
    LeaderStabilityFixture::run(2, async |scenario| {
        let LeaderStabilityFixture { stage, network, leader, followers: [first, second], .. } = scenario;
        let (leader, first, second) = (*leader, *first, *second);
        let count_for_a_second = async || {
            network.0.lock().unwrap().heartbeats = Default::default();
            run_for(stage, Duration::from_secs(1)).await.unwrap();
            network.0.lock().unwrap().heartbeats
        };
        let sent = count_for_a_second().await;
        assert!((4..=5).contains(&sent[first][second]) && (4..=5).contains(&sent[second][first]), "{sent:?}");
        assert!(sent[leader][first] == 50 && sent[first][leader] >= 25, "{sent:?}");
        assert_eq!(stage.inspect(first, |core| core.election.suspects(member(second).node)), Some(false));

        stage.world.cut_one_way(leader, first);
        run_for(stage, Duration::from_millis(200)).await.unwrap();
        let sent = count_for_a_second().await;
        assert!(sent[first][second] == 50 && sent[second][first] >= 25, "{sent:?}");

        stage.world.heal_network();
        scenario.assert_converges_on(scenario.initial).await;
        stage.power_off(second);
        run_for(stage, Duration::from_millis(700)).await.unwrap();
        assert_eq!(stage.inspect(first, |core| core.election.suspects(member(second).node)), Some(true));
    });
}
