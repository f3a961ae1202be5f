//! A congested network in virtual time: while round trips are shorter than the lease, requests are only slow.

use std::time::Duration;

use futures::future::{join, join_all};
use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_node::raft::ProposeError;
use image_cloud_node::raft::handle::REQUEST_TIMEOUT;
use image_cloud_protocol::status::ElectedCoordinator;
use openraft::AsyncRuntime;
use rand::RngExt;
use sim::disk::FsyncMode;
use sim::node_cluster::{SimCluster, now};
use sim::raft_cluster::{SimWorld, index_of, test_command, test_write};
use sim::runtime::SimRuntime;
use testkit::env_or;

use crate::election_simulation::{run_for, wait_for_coordinator};

/// Runs `test` once per seed, on three or five nodes. `SEEDS=100` runs more.
fn for_each_seed(seeds: u64, test: impl AsyncFn(&SimCluster, ElectedCoordinator)) {
    (0..env_or("SEEDS", seeds)).for_each(|seed| with_cluster(if seed % 4 == 3 { 5 } else { 3 }, seed, &test));
}

/// Runs `test` on a cluster with a coordinator.
fn with_cluster(size: usize, seed: u64, test: impl AsyncFn(&SimCluster, ElectedCoordinator)) {
    println!("seed {seed}");
    let cluster = SimCluster::new(SimWorld::with_size(size, seed, FsyncMode::Durable), Vec::new(), None);
    SimRuntime::with_seed(seed).block_on(async {
        for index in 0..size {
            cluster.start(index).await;
        }
        let coordinator = wait_for_coordinator(&cluster, None, Duration::from_secs(5)).await.unwrap();
        run_for(&cluster, Duration::from_millis(500)).await.unwrap();
        test(&cluster, coordinator).await;
    });
}

/// Raises the round trip of all links from zero, at once or as a queue fills.
async fn congest(world: &SimWorld, round_trip: Duration) {
    let steps = if world.random(|rng| rng.random()) { 1 } else { 20 };
    for step in 1..=steps {
        for (from, to) in world.slots().flat_map(|from| world.slots().map(move |to| (from, to))) {
            world.set_delay(from, to, round_trip / 2 * step / steps);
        }
        SimRuntime::sleep(Duration::from_millis(100)).await;
    }
}

/// Invariant 43. No request is retried.
#[test]
fn leader_keeps_writing_and_reading_at_round_trips_up_to_one_second() {
    for_each_seed(quick_or_thorough(2, 4), async |cluster, coordinator| {
        let world = &cluster.world;
        let (leader, _) = world.running_group(index_of(coordinator.node)).unwrap();
        let round_trip = Duration::from_millis(world.random(|rng| rng.random_range(400..1_600).min(1_000)));
        congest(world, round_trip).await;
        // A sudden rise looks like a partition, until the first delayed messages arrive.
        run_for(cluster, 2 * round_trip).await.unwrap();
        for number in 0..8 {
            let pause = world.random(|rng| rng.random_range(-2_000..3_000_i64).max(0)) as u64;
            run_for(cluster, Duration::from_millis(pause)).await.unwrap();
            let (started_at, is_read) = (now(), world.random(|rng| rng.random_bool(0.3)));
            let result = if is_read {
                leader.read_barrier().await
            } else {
                leader.propose_timed(test_command(number), 100).await.map(drop)
            };
            assert_eq!(result, Ok(()), "request {number} at a round trip of {round_trip:?}; read: {is_read}");
            let elapsed = now().since(started_at);
            assert!(elapsed < round_trip.mul_f64(3.3), "{elapsed:?} at a round trip of {round_trip:?}");
        }
        // The follower's write waits in the leader's queue while the leader's own is being committed.
        let own = world.ledger(index_of(coordinator.node)).unwrap();
        let follower = world.ledger((index_of(coordinator.node) + 1) % world.size).unwrap();
        for result in join_all([own.write(test_write(1)), follower.write(test_write(2))]).await {
            assert_eq!(result.err(), None, "write at a round trip of {round_trip:?}");
        }
        for result in join_all([own.read_barrier(), follower.read_barrier()]).await {
            assert_eq!(result.err(), None, "read at a round trip of {round_trip:?}");
        }
        assert_eq!(cluster.coordinator(), Some(coordinator));
    });
}

/// Invariant 13. A slow link, a slow disk and lost entries keep one follower behind the majority.
#[test]
fn read_on_any_node_sees_the_last_acknowledged_write() {
    for_each_seed(2, async |cluster, coordinator| {
        let world = &cluster.world;
        let leader = index_of(coordinator.node);
        let slow = (leader + 1) % world.size;
        world.disk(slow).set_sync_latency(Some(Duration::from_millis(1)..=Duration::from_millis(40)));
        let nodes: Vec<_> = (0..world.size).map(|index| world.ledger(index).unwrap()).collect();
        for number in 0..10 {
            world.set_delay(leader, slow, Duration::from_millis(world.random(|rng| rng.random_range(0..20))));
            // Without the entry, the follower is certain to lag when the read index arrives.
            let loses_entry = number % 5 == 0;
            let writer = if loses_entry { leader } else { world.random(|rng| rng.random_range(0..world.size)) };
            world.set_cut(leader, slow, loses_entry);
            let commit = nodes[writer].write(test_write(number)).await.unwrap().commit;
            world.set_cut(leader, slow, false);
            for applied in join_all(nodes.iter().map(|node| node.read_barrier())).await {
                let applied = applied.unwrap();
                assert!(applied >= commit, "write {number} is commit {commit}, but a later read saw only {applied}");
            }
        }
    });
}

/// The silent leader may have applied the write, so its error must not claim otherwise.
#[test]
fn forwarded_requests_end_when_a_silent_leader_is_replaced() {
    for_each_seed(2, async |cluster, coordinator| {
        let leader = index_of(coordinator.node);
        let follower = cluster.world.ledger((leader + 1) % cluster.world.size).unwrap();
        cluster.world.isolate(leader, false);
        let started_at = now();
        let (write, read) = join(follower.write(test_write(1)), follower.read_barrier()).await;
        assert_eq!(write, Err(ProposeError::LeaderLost));
        assert_eq!(read, Err(ProposeError::NotLeader { leader: None }));
        assert!(now().since(started_at) < REQUEST_TIMEOUT);
    });
}

#[test]
fn leader_removes_a_member_at_round_trips_of_one_second() {
    for_each_seed(quick_or_thorough(2, 4), async |cluster, coordinator| {
        let (world, index) = (&cluster.world, index_of(coordinator.node));
        let (leader, _) = world.running_group(index).unwrap();
        congest(world, Duration::from_secs(1)).await;
        run_for(cluster, Duration::from_millis(world.random(|rng| rng.random_range(2_000..4_000)))).await.unwrap();
        let membership = leader.membership();
        assert_eq!(leader.reachable_members(&membership.voters).await, membership.voters);
        assert_eq!(leader.change_voters(&membership, None, &[world.member((index + 1) % 3)].into()).await, Ok(()));
    });
}

/// The log is checked too, because the error promises that the write was not applied.
#[test]
fn write_is_rejected_in_time_at_round_trips_beyond_the_lease() {
    for_each_seed(2, async |cluster, coordinator| {
        let (world, index) = (&cluster.world, index_of(coordinator.node));
        let (leader, _) = world.running_group(index).unwrap();
        congest(world, Duration::from_millis(world.random(|rng| rng.random_range(1_250..2_000)))).await;
        run_for(cluster, Duration::from_secs(4)).await.unwrap();
        let last_log = world.last_log(index);
        // After a sudden rise, the leader may still be muted.
        let result = leader.propose(test_command(1)).await;
        assert!(matches!(result, Err(ProposeError::NoQuorum | ProposeError::NotLeader { leader: None })), "{result:?}");
        assert_eq!(world.last_log(index), last_log);
        world.heal_network();
        run_for(cluster, Duration::from_secs(2)).await.unwrap();
        let (leader, _) = world.running_group(index_of(cluster.coordinator().unwrap().node)).unwrap();
        assert!(leader.propose(test_command(2)).await.is_ok());
    });
}

/// The election waits for the other silent follower, whose heartbeats were sparse until then.
#[test]
fn coordinator_and_follower_that_fall_silent_together_are_detected_within_two_timeouts() {
    for seed in 0..env_or("SEEDS", 2) {
        with_cluster(5, seed, async |cluster, coordinator| {
            let leader = index_of(coordinator.node);
            run_for(cluster, Duration::from_millis(seed * 37 % 240)).await.unwrap();
            [leader, (leader + 1) % 5].into_iter().for_each(|index| cluster.power_off(index));
            wait_for_coordinator(cluster, Some(coordinator), Duration::from_millis(360)).await.unwrap();
        });
    }
}
