//! Slow disks in virtual time (E9): leadership moves only to a faster disk, and elections and writes still succeed.

use std::ops::RangeInclusive;
use std::time::Duration;

use image_cloud_protocol::election::CampaignKind;
use image_cloud_protocol::status::ElectedCoordinator;
use openraft::AsyncRuntime;
use rand::RngExt;
use sim::disk::FsyncMode;
use sim::node_cluster::{SimCluster, now};
use sim::raft_cluster::{NODES, SimWorld, members, test_command};
use sim::runtime::SimRuntime;
use testkit::env_or;

type SyncLatency = RangeInclusive<Duration>;

/// Around the time after which a leader steps down (500 ms) and a nominee may campaign again (600 ms).
const SLOW: SyncLatency = Duration::from_millis(500)..=Duration::from_millis(700);
/// Longer than the nominee timeout (1 s) and the leader lease (1.2 s).
const VERY_SLOW: SyncLatency = Duration::from_millis(1_500)..=Duration::from_millis(1_500);

const RETRY_DELAY: Duration = Duration::from_millis(20);

struct SlowDiskFixture {
    cluster: SimCluster,
    latency: SyncLatency,
}

impl SlowDiskFixture {
    /// Runs `test` once per seed, on a cluster that has not started yet. Odd seeds use very slow disks. `SEEDS=100`
    /// runs more.
    fn run(seeds: u64, test: impl AsyncFn(&SlowDiskFixture) + Sync) {
        for seed in 0..env_or("SEEDS", seeds) {
            let latency = if seed % 2 == 0 { SLOW } else { VERY_SLOW };
            println!("seed {seed}, syncs take {latency:?}");
            let cluster = SimCluster::new(SimWorld::new(seed, FsyncMode::Durable), Vec::new(), None);
            SimRuntime::with_seed(seed).block_on(test(&SlowDiskFixture { cluster, latency }));
        }
    }

    /// Starts all nodes, and returns the first coordinator and its index once the cluster is idle.
    async fn start(&self) -> (ElectedCoordinator, usize) {
        for index in 0..NODES {
            self.cluster.start(index).await;
        }
        let first = self.write(1).await;
        SimRuntime::sleep(Duration::from_millis(self.cluster.world.random(|rng| rng.random_range(100..500)))).await;
        (first, usize::from(first.node.0) - 1)
    }

    fn slow_down(&self, nodes: impl IntoIterator<Item = usize>) {
        nodes.into_iter().for_each(|index| self.cluster.world.disk(index).set_sync_latency(Some(self.latency.clone())));
    }

    /// Commits `count` entries one by one, retrying like a client. Returns the coordinator after the last one.
    async fn write(&self, count: u32) -> ElectedCoordinator {
        let world = &self.cluster.world;
        // An election takes five consecutive syncs, and a write at most two.
        let (started_at, timeout) = (now(), Duration::from_secs(3) + (7 + 2 * count) * *self.latency.end());
        let mut committed = 0;
        loop {
            assert!(now().since(started_at) < timeout, "{committed} writes in {timeout:?}:\n{}", world.describe());
            let Some(coordinator) = self.cluster.coordinator() else {
                SimRuntime::sleep(RETRY_DELAY).await;
                continue;
            };
            if committed == count {
                println!("{count} writes in {:?} under {coordinator:?}", now().since(started_at));
                return coordinator;
            }
            let (group, _) = world.running_group(usize::from(coordinator.node.0) - 1).unwrap();
            match group.propose(test_command(committed.into())).await {
                Ok(_) => committed += 1,
                Err(_) => SimRuntime::sleep(RETRY_DELAY).await,
            }
            world.check().unwrap();
        }
    }

    /// Asserts that writes succeed under a new coordinator, whose election took at most `terms` terms.
    async fn assert_replaced(&self, old: ElectedCoordinator, terms: u64) {
        let new = self.write(3).await;
        assert!(new.node != old.node && new.term.0 <= old.term.0 + terms, "{old:?} was followed by {new:?}");
    }
}

#[test]
fn leader_stays_if_all_disks_are_slow() {
    SlowDiskFixture::run(2, async |fixture| {
        let (first, _) = fixture.start().await;
        fixture.slow_down(0..NODES);
        assert_eq!(fixture.write(6).await, first);
    });
}

#[test]
fn leader_steps_down_if_only_its_disk_is_slow() {
    SlowDiskFixture::run(1, async |fixture| {
        let (first, leader) = fixture.start().await;
        fixture.slow_down([leader]);
        fixture.write(200).await;
        SimRuntime::sleep(*fixture.latency.end()).await;
        fixture.assert_replaced(first, 1).await;
    });
}

/// No sync has revealed the slow disks before the election starts.
#[test]
fn killed_leader_is_replaced_in_one_term() {
    SlowDiskFixture::run(2, async |fixture| {
        let (first, leader) = fixture.start().await;
        fixture.slow_down(0..NODES);
        fixture.cluster.kill(leader);
        fixture.assert_replaced(first, 1).await;
    });
}

/// The nominee syncs its own vote immediately, but needs the vote of a slow disk.
#[test]
fn fast_nominee_waits_for_slow_voter() {
    SlowDiskFixture::run(1, async |fixture| {
        let (first, leader) = fixture.start().await;
        let voter = (leader + 1) % NODES;
        fixture.cluster.set_load(voter, 0.5, 0.0);
        fixture.slow_down([voter]);
        fixture.cluster.kill(leader);
        fixture.assert_replaced(first, 1).await;
    });
}

/// The leader's disk slows down first, so the transfer starts before the other disks are known to be slow.
#[test]
fn transfer_to_slow_disk_takes_one_term() {
    SlowDiskFixture::run(1, async |fixture| {
        let (first, leader) = fixture.start().await;
        fixture.slow_down([leader]);
        let (group, _) = fixture.cluster.world.running_group(leader).unwrap();
        group.propose(test_command(0)).await.unwrap();
        fixture.slow_down(0..NODES);
        SimRuntime::sleep(*fixture.latency.end()).await;
        fixture.assert_replaced(first, 1).await;
    });
}

/// While the survivor has no quorum, its dead-man switch enables Raft's native elections, whose timeout is shorter than
/// a slow vote.
#[test]
fn native_elections_do_not_interrupt_slow_votes() {
    SlowDiskFixture::run(1, async |fixture| {
        let (first, leader) = fixture.start().await;
        let follower = (leader + 1) % NODES;
        [leader, follower].into_iter().for_each(|index| fixture.cluster.kill(index));
        SimRuntime::sleep(Duration::from_millis(3_200)).await;
        fixture.slow_down(0..NODES);
        fixture.cluster.start(follower).await;
        fixture.assert_replaced(first, 2).await;
    });
}

#[test]
fn cluster_bootstraps_on_slow_disks() {
    SlowDiskFixture::run(2, async |fixture| {
        fixture.slow_down(0..NODES);
        let (first, _) = fixture.start().await;
        assert!(first.term.0 <= 2, "{first:?}");
    });
}

/// Every vote arrives after openraft has stopped waiting for it, while nodes campaign, crash and are partitioned at
/// random. The simulator checks that no term has two leaders and that no committed entry is lost.
#[test]
fn late_votes_are_safe() {
    for seed in 0..env_or("SEEDS", 1) {
        println!("seed {seed}");
        let world = SimWorld::new(seed, FsyncMode::Durable);
        SimRuntime::with_seed(seed).block_on(async {
            for index in 0..NODES {
                world.start(index).await;
            }
            world.running_group(0).unwrap().0.initialize(members()).await.unwrap();
            SimRuntime::sleep(Duration::from_millis(100)).await;
            let latency = Duration::from_millis(650)..=Duration::from_millis(1_000);
            (0..NODES).for_each(|index| world.disk(index).set_sync_latency(Some(latency.clone())));
            let mut leaderships = Vec::new();
            for step in 0..1_200 {
                SimRuntime::sleep(Duration::from_millis(100)).await;
                let (roll, index) = world.random(|rng| (rng.random_range(0..100), rng.random_range(0..NODES)));
                match roll {
                    0 => world.crash(index),
                    1 => world.isolate(index, step % 2 == 0),
                    2..6 => world.campaign(index, CampaignKind::AgreedDeath, world.known_leadership(index)),
                    6..8 => world.campaign(index, CampaignKind::PreVote, None),
                    8..14 => world.heal_network(),
                    14..40 if world.running_group(index).is_none() => world.start(index).await,
                    _ => world.propose(index, step),
                }
                world.check().unwrap();
                leaderships.extend(world.leader());
            }
            leaderships.dedup();
            assert!(leaderships.len() > 3, "too few elections were won: {leaderships:?}");
        });
    }
}
