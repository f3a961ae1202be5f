//! Raft alone in the simulator, without an election core: a stalled disk, and unreachable followers.

use std::time::Duration;

use image_cloud_node::raft::handle::{LOCAL_RAFT_TIMEOUT, PEER_RPC_TIMEOUT, RaftGroup};
use image_cloud_node::raft::{ElectionCampaignError, LeadershipTransferError};
use image_cloud_protocol::election::CampaignKind;
use openraft::AsyncRuntime;
use sim::disk::FsyncMode;
use sim::invariants::{InvariantViolation, RaftInvariant};
use sim::raft_cluster::{NODES, SimWorld, member, members};
use sim::runtime::SimRuntime;
use testkit::env_or;

pub const TICK: Duration = Duration::from_millis(5);
/// Maximum number of ticks for the healed cluster to commit on all nodes again.
const HEAL_TICKS: u64 = 2_000;

/// A leader with a stalled disk can still transfer leadership. The other nodes make progress, and nothing is lost when
/// the disk recovers. Meanwhile the old leader's Raft is blocked, but calls from its election core time out promptly.
#[test]
fn leader_with_stalled_disk_can_transfer_leadership() {
    for seed in 0..env_or("SEEDS", 4) {
        run_scenario(seed, stalled_disk_scenario);
    }
}

async fn stalled_disk_scenario(world: SimWorld) -> Result<(), InvariantViolation> {
    let leader_group = bootstrap(&world).await?;
    let mut command_id = 0;
    commit_some(&world, &mut command_id).await?;

    world.set_stalled(0, true);
    // Queue some entries for the stalled disk.
    for _ in 0..20 {
        command_id += 1;
        world.propose(0, command_id);
        SimRuntime::sleep(TICK).await;
    }
    leader_group.transfer_leadership(member(1)).await.map_err(no_progress)?;
    let mut ticks = 0;
    // The old leader cannot even record that it stepped down, because its vote is blocked on the disk.
    while world.leader().is_none_or(|(leader, _)| leader != 1) {
        ticks += 1;
        if ticks > 40 {
            return Err(no_progress("node 2 is not leader 200 ms after the transfer"));
        }
        SimRuntime::sleep(TICK).await;
    }
    for campaign in [CampaignKind::PreVote, CampaignKind::AgreedDeath] {
        let result =
            world.await_bounded(LOCAL_RAFT_TIMEOUT, leader_group.campaign(campaign, world.known_leadership(0))).await;
        assert!(matches!(result, Some(Err(ElectionCampaignError::Hung(_)))), "expected a Raft timeout, got {result:?}");
    }
    let result = world.await_bounded(LOCAL_RAFT_TIMEOUT, leader_group.transfer_leadership(member(2))).await;
    assert!(matches!(result, Some(Err(LeadershipTransferError::Hung(_)))), "expected a Raft timeout, got {result:?}");
    commit_some(&world, &mut command_id).await?;

    world.set_stalled(0, false);
    wait_for_convergence(&world).await
}

/// Invariant 5. The leader keeps committing afterward, because no transfer has started.
#[test]
fn transfer_to_unresponsive_node_fails_within_the_peer_timeout() {
    run_scenario(1, unresponsive_target_scenario);
}

async fn unresponsive_target_scenario(world: SimWorld) -> Result<(), InvariantViolation> {
    let leader_group = bootstrap(&world).await?;
    let mut command_id = 0;
    commit_some(&world, &mut command_id).await?;

    world.isolate(2, true);
    let regular = world.await_bounded(PEER_RPC_TIMEOUT, leader_group.transfer_leadership(member(2))).await;
    assert!(matches!(regular, Some(Err(LeadershipTransferError::NotReady { .. }))), "{regular:?}");
    let forced = world.await_bounded(PEER_RPC_TIMEOUT, leader_group.force_transfer_leadership(member(2))).await;
    assert!(matches!(forced, Some(Err(LeadershipTransferError::NotReady { .. }))), "{forced:?}");
    commit_some(&world, &mut command_id).await
}

/// The reason a leader cannot reach a follower.
#[derive(Clone, Copy, Debug)]
enum FollowerOutageKind {
    NeverStarted,
    /// The node is down or in standby, so its port is closed.
    Killed,
    /// The node is partitioned or simulating a failure, so its port accepts requests but never responds.
    Partitioned,
    /// The leader has lost contact with the majority and sends no appends.
    LeaderMuted,
}

/// Retrying without backoff would spin a CPU core while a follower is unreachable, so this test counts the leader's
/// requests. If the leader sends none, a busy loop is still caught: the simulated runtime panics on a task that never
/// yields.
#[test]
fn unreachable_follower_is_retried_with_backoff_and_catches_up() {
    for outage in [
        FollowerOutageKind::LeaderMuted,
        FollowerOutageKind::NeverStarted,
        FollowerOutageKind::Killed,
        FollowerOutageKind::Partitioned,
    ] {
        println!("{outage:?}");
        run_scenario(1, |world| follower_outage_scenario(world, outage));
    }
}

async fn follower_outage_scenario(world: SimWorld, outage: FollowerOutageKind) -> Result<(), InvariantViolation> {
    const MAX_REQUESTS_PER_SECOND: usize = 30;
    let (leader, follower) = (0, 2);
    let leader_group = match outage {
        FollowerOutageKind::NeverStarted => bootstrap_partial(&world, NODES - 1).await?,
        _ => bootstrap(&world).await?,
    };
    let mut command_id = 0;
    commit_some(&world, &mut command_id).await?;

    match outage {
        FollowerOutageKind::NeverStarted => {}
        FollowerOutageKind::Killed => world.crash(follower),
        FollowerOutageKind::Partitioned => world.isolate(follower, true),
        FollowerOutageKind::LeaderMuted => leader_group.set_muted(true),
    }
    world.propose(leader, command_id + 1);
    let before = world.request_count(leader, follower);
    SimRuntime::sleep(Duration::from_secs(2)).await;
    let requests = world.request_count(leader, follower) - before;
    assert!(requests <= 2 * MAX_REQUESTS_PER_SECOND, "{requests} requests in 2 s");

    match outage {
        FollowerOutageKind::NeverStarted | FollowerOutageKind::Killed => world.start(follower).await,
        FollowerOutageKind::Partitioned => world.heal_network(),
        FollowerOutageKind::LeaderMuted => leader_group.set_muted(false),
    }
    // A request sent during the partition may take up to one second to time out.
    let catch_up_ms = if let FollowerOutageKind::Partitioned = outage { 1_200 } else { 200 };
    SimRuntime::sleep(Duration::from_millis(catch_up_ms)).await;
    assert_eq!(world.last_log(follower), world.last_log(leader));
    wait_for_convergence(&world).await
}

/// Runs a scenario with reliable disks and panics on any violation.
pub fn run_scenario<F: Future<Output = Result<(), InvariantViolation>>>(
    seed: u64,
    scenario: impl FnOnce(SimWorld) -> F,
) {
    let world = SimWorld::new(seed, FsyncMode::Durable);
    let result = SimRuntime::with_seed(seed).block_on(async {
        let outcome = scenario(world.clone()).await;
        outcome.map_err(|violation| format!("{violation}\n{}", world.describe()))
    });
    result.unwrap_or_else(|details| panic!("seed {seed}: {details}"));
}

/// Starts the initial members and bootstraps the cluster on the first one. Returns that node's group.
pub async fn bootstrap(world: &SimWorld) -> Result<RaftGroup<SimRuntime>, InvariantViolation> {
    bootstrap_partial(world, NODES).await
}

/// Like [`bootstrap`], but starts only `node_count` nodes. The others are still members.
async fn bootstrap_partial(world: &SimWorld, node_count: usize) -> Result<RaftGroup<SimRuntime>, InvariantViolation> {
    for index in 0..node_count {
        world.start(index).await;
    }
    let (group, _) = world.running_group(0).expect("the first node should be running");
    group.initialize(members()).await.map_err(no_progress)?;
    Ok(group)
}

/// Waits until all nodes have converged.
pub async fn wait_for_convergence(world: &SimWorld) -> Result<(), InvariantViolation> {
    for _ in 0..HEAL_TICKS {
        SimRuntime::sleep(TICK).await;
        world.check()?;
        if world.check_final_state().is_ok() {
            return Ok(());
        }
    }
    world.check_final_state()
}

/// Proposes commands until more than ten are acknowledged.
async fn commit_some(world: &SimWorld, command_id: &mut u64) -> Result<(), InvariantViolation> {
    let before = world.acknowledged().len();
    for _ in 0..HEAL_TICKS {
        if let Some((leader, _)) = world.leader() {
            *command_id += 1;
            world.propose(leader, *command_id);
        }
        SimRuntime::sleep(TICK).await;
        world.check()?;
        if world.acknowledged().len() > before + 10 {
            return Ok(());
        }
    }
    Err(no_progress("no commands were committed"))
}

fn no_progress(details: impl std::fmt::Display) -> InvariantViolation {
    InvariantViolation::new(RaftInvariant::Progress, details.to_string())
}
