//! Deterministic simulation of Raft: the same seed always produces the same run.
//!
//! The Raft library, `raft::handle` (campaigns, leadership transfer, proposals), `raft::network` (request encoding,
//! chunked snapshots) and the state machine are real. The clock, scheduler, transport (delay, loss, one-way partitions,
//! closed ports) and disk (slow fsyncs, loss of unsynced data on crash) are simulated.
//!
//! Members are added, removed and wiped according to the rules of `core::membership`. A stub election core nominates
//! the running node with the longest log. In addition, nodes campaign at random, even on false failure agreements,
//! because Raft must be safe regardless of who is nominated. Meanwhile, clients read and write the ledger, and their
//! history is then checked for linearizability, both by search and by commit index. See `sim::invariants` for the Raft
//! and ledger invariants.
//!
//! `RAFT_SIMULATION_SEED=17 cargo test --test model raft_simulation` replays one seed. `RAFT_SIMULATION_COUNT=1000`
//! runs more seeds.
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use image_cloud_base::protocol::election::CampaignKind;
use image_cloud_base::protocol::membership::MembershipChangeKind;
use image_cloud_node::raft::handle::{LOCAL_RAFT_TIMEOUT, RaftGroup};
use image_cloud_node::raft::{ElectionCampaignError, LeadershipTransferError};
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use rand::RngExt;
use sim::disk::FsyncMode;
use sim::history::{KvRequest, check_by_commit_index, check_by_search};
use sim::invariants::{InvariantViolation, RaftInvariant};
use sim::kv_clients::{CLIENT_COUNT, InjectedClientBug, SimClients};
use sim::raft_cluster::{NODES, SLOTS, SimWorld, member, members};

const TICK: Duration = Duration::from_millis(5);
const CHAOS_TICKS: u64 = 800;
/// Maximum number of ticks for the healed cluster to commit on all nodes again.
const HEAL_TICKS: u64 = 2_000;

/// Statistics of one run.
#[derive(Debug, PartialEq)]
struct SimRunStats {
    trace_hash: u64,
    acknowledged: usize,
    terms: u64,
    /// Number of completed membership changes.
    membership_changes: usize,
    /// Numbers of ledger calls: in total, with an unknown outcome, and with an unknown outcome but applied.
    calls: usize,
    unknown: usize,
    unknown_applied: usize,
}

fn simulate(seed: u64, disk_mode: FsyncMode, fault: InjectedClientBug) -> Result<SimRunStats, InvariantViolation> {
    let mut runtime = SimRuntime::with_seed(seed);
    runtime.record_trace(true);
    let world = SimWorld::new(seed, disk_mode);
    let result = runtime.block_on(run(world.clone(), fault));
    let mut hasher = DefaultHasher::new();
    runtime.take_trace().hash(&mut hasher);
    let (terms, clients) = result?;
    let calls = clients.history();
    let not_linearizable =
        |error: sim::history::LinearizabilityError| InvariantViolation::new(RaftInvariant::Linearizability, error.0);
    check_by_search::check(&calls).map_err(not_linearizable)?;
    let summary = check_by_commit_index::check(&calls).map_err(not_linearizable)?;
    Ok(SimRunStats {
        trace_hash: hasher.finish(),
        acknowledged: world.acknowledged().len(),
        terms,
        membership_changes: world.membership_changes(),
        calls: calls.len(),
        unknown: summary.unknown,
        unknown_applied: summary.unknown_applied,
    })
}

async fn run(world: SimWorld, fault: InjectedClientBug) -> Result<(u64, SimClients), InvariantViolation> {
    bootstrap(&world).await?;
    let clients = SimClients::start(&world, fault);

    let mut command_id = 0;
    for _ in 0..CHAOS_TICKS {
        SimRuntime::sleep(TICK).await;
        inject_random_fault(&world).await;
        nominate(&world);
        if let Some((leader, _)) = world.leader() {
            command_id += 1;
            world.propose(leader, command_id);
        }
        world.check()?;
    }

    world.heal_network();
    world.set_loss_rate(0.0);
    for index in 0..SLOTS {
        if world.should_run(index) && world.running_group(index).is_none() {
            world.start(index).await;
        }
        world.check()?;
        if let Some((group, _)) = world.running_group(index) {
            group.set_native_elections(false);
        }
    }
    let final_command_id = command_id + 1;
    for _ in 0..HEAL_TICKS {
        SimRuntime::sleep(TICK).await;
        nominate(&world);
        world.finish_pending_change();
        world.check()?;
        if !world.acknowledged().contains_key(&final_command_id) {
            if let Some((leader, _)) = world.leader() {
                world.propose(leader, final_command_id);
            }
        } else if clients.is_finished()
            && world.check_final_state().is_ok()
            && clients.call_with_retries(&world, CLIENT_COUNT, u64::MAX, KvRequest::List, fault).await
        {
            return Ok((world.leader().map_or(0, |(_, leadership)| leadership.term.0), clients));
        }
    }
    world.check_final_state()?;
    let details = format!("no progress after all faults were healed:\n{}", world.describe());
    Err(InvariantViolation::new(RaftInvariant::Progress, details))
}

/// Injects a random fault or membership change, or does nothing.
async fn inject_random_fault(world: &SimWorld) {
    let (roll, index, coin) =
        world.random(|rng| (rng.random_range(0..1_000), rng.random_range(0..SLOTS), rng.random_bool(0.5)));
    match roll {
        0..8 => world.crash(index),
        8..12 => (0..SLOTS).for_each(|index| world.crash(index)),
        12..42 if world.running_group(index).is_none() && world.should_run(index) => world.start(index).await,
        12..42 => {}
        42..50 => world.isolate(index, coin),
        50..60 => world.heal_network(),
        60..64 => world.set_loss_rate(0.1),
        64..70 => world.set_loss_rate(0.0),
        // A false failure agreement: the leader is alive, or the agreement refers to another term.
        70..80 => world.campaign(index, CampaignKind::AgreedDeath, world.known_leadership((index + 1) % SLOTS)),
        80..95 => world.campaign(index, CampaignKind::PreVote, None),
        95..105 => {
            if let Some((leader, _)) = world.leader() {
                world.transfer_leadership(leader, world.member(index));
            }
        }
        105..108 => {
            if let Some((group, _)) = world.running_group(index) {
                group.set_native_elections(coin);
            }
        }
        108..128 => {
            let kind = [MembershipChangeKind::Add, MembershipChangeKind::Remove, MembershipChangeKind::Replace]
                [roll as usize % 3];
            let world = world.clone();
            SimRuntime::spawn(async move { world.change_members(kind, index).await });
        }
        128..140 => world.finish_pending_change(),
        _ => {}
    }
}

/// Stub election core: occasionally nominates the running non-leader with the longest log.
fn nominate(world: &SimWorld) {
    let (should_nominate, is_failure_agreed, should_challenge_leader) =
        world.random(|rng| (rng.random_bool(0.1), rng.random_bool(0.5), rng.random_bool(0.5)));
    let leader = world.leader();
    if !should_nominate || leader.is_some() && !should_challenge_leader {
        return;
    }
    // A leader ignores campaign requests. After a failed transfer it remains leader but rejects all writes, which its
    // followers cannot detect. Only another node's campaign after the lease expires resolves this, as with any
    // unresponsive Raft leader.
    let candidates =
        (0..SLOTS).filter(|index| world.is_voter(*index) && leader.is_none_or(|(leader, _)| leader != *index));
    let Some(nominee) = candidates.max_by_key(|index| world.last_log(*index)) else { return };
    let campaign =
        if is_failure_agreed && leader.is_none() { CampaignKind::AgreedDeath } else { CampaignKind::PreVote };
    world.campaign(nominee, campaign, world.known_leadership(nominee));
}

fn env_u64(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

fn run_shard(shard: u64, shard_count: u64) {
    let count = env_u64("RAFT_SIMULATION_COUNT").unwrap_or(4);
    let seeds: Vec<u64> = match env_u64("RAFT_SIMULATION_SEED") {
        Some(seed) => vec![seed],
        None => (0..count).filter(|seed| seed % shard_count == shard).collect(),
    };
    let mut acknowledged = 0;
    let mut terms = 0;
    let mut membership_changes = 0;
    let mut calls = 0;
    let mut unknown = (0, 0);
    for &seed in &seeds {
        match simulate(seed, FsyncMode::Durable, InjectedClientBug::None) {
            Ok(stats) => {
                acknowledged += stats.acknowledged;
                terms += stats.terms;
                membership_changes += stats.membership_changes;
                calls += stats.calls;
                unknown = (unknown.0 + stats.unknown, unknown.1 + stats.unknown_applied);
            }
            Err(violation) => panic!("RAFT_SIMULATION_SEED={seed}: {violation}"),
        }
    }
    println!(
        "{} seeds, {acknowledged} commands acknowledged, {terms} terms, {membership_changes} membership changes",
        seeds.len()
    );
    println!("{calls} ledger calls, {} with unknown outcome, of which {} were applied", unknown.0, unknown.1);
    assert!(acknowledged > seeds.len() * 50, "too few commits: {acknowledged}");
    assert!(membership_changes > seeds.len() / 4, "too few membership changes: {membership_changes}");
    assert!(terms > seeds.len() as u64 * 3, "too few elections: {terms}");
}

#[test]
fn raft_is_safe_and_live_under_chaos_even_seeds() {
    run_shard(0, 2);
}

#[test]
fn raft_is_safe_and_live_under_chaos_odd_seeds() {
    run_shard(1, 2);
}

#[test]
fn simulation_is_deterministic() {
    let run = |seed| simulate(seed, FsyncMode::Durable, InjectedClientBug::None).unwrap();
    let first_run = run(1_000);
    assert_eq!(run(1_000), first_run);
    assert_ne!(run(1_100).trace_hash, first_run.trace_hash);
}

/// Self-test: the invariant checks detect a disk that loses data after reporting it as synced.
#[test]
fn false_fsync_is_detected() {
    // If openraft's own assertions notice the loss first, a node stops and the run only fails to make progress.
    let mut violations = (1..40).filter_map(|seed| simulate(seed, FsyncMode::Lossy, InjectedClientBug::None).err());
    assert!(violations.any(|violation| violation.invariant == RaftInvariant::LeaderCompleteness));
}

/// Self-test: the history checks detect reads that skip the quorum and retries that use a new request ID.
#[test]
fn stale_reads_and_duplicate_writes_are_detected() {
    for fault in [InjectedClientBug::StaleReads, InjectedClientBug::FreshIdOnRetry] {
        let violation = (0..60).find_map(|seed| simulate(seed, FsyncMode::Durable, fault).err());
        let violation = violation.unwrap_or_else(|| panic!("no seed detected {fault:?}"));
        assert_eq!(violation.invariant, RaftInvariant::Linearizability, "{violation}");
    }
}

/// A leader with a stalled disk can still transfer leadership. The other nodes make progress, and nothing is lost when
/// the disk recovers. Meanwhile the old leader's Raft is blocked, but calls from its election core time out promptly.
#[test]
fn leader_with_stalled_disk_can_transfer_leadership() {
    for seed in 0..env_u64("SEEDS").unwrap_or(4) {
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
        FollowerOutageKind::LeaderMuted => leader_group.set_silent(true),
    }
    world.propose(leader, command_id + 1);
    let before = world.request_count(leader, follower);
    SimRuntime::sleep(Duration::from_secs(2)).await;
    let requests = world.request_count(leader, follower) - before;
    assert!(requests <= 2 * MAX_REQUESTS_PER_SECOND, "{requests} requests in 2 s");

    match outage {
        FollowerOutageKind::NeverStarted | FollowerOutageKind::Killed => world.start(follower).await,
        FollowerOutageKind::Partitioned => world.heal_network(),
        FollowerOutageKind::LeaderMuted => leader_group.set_silent(false),
    }
    // A request sent during the partition may take up to one second to time out.
    let catch_up_ms = if let FollowerOutageKind::Partitioned = outage { 1_200 } else { 200 };
    SimRuntime::sleep(Duration::from_millis(catch_up_ms)).await;
    assert_eq!(world.last_log(follower), world.last_log(leader));
    wait_for_convergence(&world).await
}

/// Runs a scenario with reliable disks and panics on any violation.
fn run_scenario<F: Future<Output = Result<(), InvariantViolation>>>(seed: u64, scenario: impl FnOnce(SimWorld) -> F) {
    let world = SimWorld::new(seed, FsyncMode::Durable);
    let result = SimRuntime::with_seed(seed).block_on(async {
        let outcome = scenario(world.clone()).await;
        outcome.map_err(|violation| format!("{violation}\n{}", world.describe()))
    });
    result.unwrap_or_else(|details| panic!("seed {seed}: {details}"));
}

/// Starts the initial members and bootstraps the cluster on the first one. Returns that node's group.
async fn bootstrap(world: &SimWorld) -> Result<RaftGroup<SimRuntime>, InvariantViolation> {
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
async fn wait_for_convergence(world: &SimWorld) -> Result<(), InvariantViolation> {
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
