//! Deterministic simulation of Raft: the same seed always produces the same run.
//!
//! The Raft library, `raft::group` (campaigns, leadership transfer, proposals), `raft::network` (request encoding,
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

use image_cloud_base::protocol::election::Campaign;
use image_cloud_base::protocol::membership::Change;
use image_cloud_node::raft::group::{ELECTION_WAIT, Group};
use image_cloud_node::raft::{CampaignError, HandOverError};
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use rand::RngExt;
use sim::clients::{CALLERS, Callers, Fault};
use sim::disk::Honesty;
use sim::history::{Question, by_index, by_search};
use sim::invariants::{Invariant, Violation};
use sim::raft_cluster::{NODES, SLOTS, World, member, members};

const TICK: Duration = Duration::from_millis(5);
const CHAOS_TICKS: u64 = 800;
/// Maximum number of ticks for the healed cluster to commit on all nodes again.
const HEAL_TICKS: u64 = 2_000;

/// Statistics of one run.
#[derive(Debug, PartialEq)]
struct Run {
    trace: u64,
    acknowledged: usize,
    terms: u64,
    /// Number of completed membership changes.
    changes: usize,
    /// Numbers of ledger calls: in total, with an unknown outcome, and with an unknown outcome but applied.
    calls: usize,
    unknown: usize,
    unknown_done: usize,
}

fn simulate(seed: u64, honesty: Honesty, fault: Fault) -> Result<Run, Violation> {
    let mut runtime = SimRuntime::with_seed(seed);
    runtime.record_trace(true);
    let world = World::new(seed, honesty);
    let result = runtime.block_on(run(world.clone(), fault));
    let mut hasher = DefaultHasher::new();
    runtime.take_trace().hash(&mut hasher);
    let (terms, callers) = result?;
    let calls = callers.history();
    let not_linearizable = |why: sim::history::NotLinearizable| Violation::new(Invariant::Linearizability, why.0);
    by_search::check(&calls).map_err(not_linearizable)?;
    let summary = by_index::check(&calls).map_err(not_linearizable)?;
    Ok(Run {
        trace: hasher.finish(),
        acknowledged: world.acknowledged().len(),
        terms,
        changes: world.changes(),
        calls: calls.len(),
        unknown: summary.unknown,
        unknown_done: summary.unknown_done,
    })
}

async fn run(world: World, fault: Fault) -> Result<(u64, Callers), Violation> {
    begin(&world).await?;
    let callers = Callers::start(&world, fault);

    let mut number = 0;
    for _ in 0..CHAOS_TICKS {
        SimRuntime::sleep(TICK).await;
        disturb(&world).await;
        nominate(&world);
        if let Some((leader, _)) = world.leader() {
            number += 1;
            world.propose(leader, number);
        }
        world.check()?;
    }

    world.heal_network();
    world.set_loss(0.0);
    for index in 0..SLOTS {
        if world.belongs(index) && world.running(index).is_none() {
            world.start(index).await;
        }
        world.check()?;
        if let Some((group, _)) = world.running(index) {
            group.set_native_elections(false);
        }
    }
    let last = number + 1;
    for _ in 0..HEAL_TICKS {
        SimRuntime::sleep(TICK).await;
        nominate(&world);
        world.finish_changes();
        world.check()?;
        if !world.acknowledged().contains_key(&last) {
            if let Some((leader, _)) = world.leader() {
                world.propose(leader, last);
            }
        } else if callers.have_finished()
            && world.check_end().is_ok()
            && callers.ask(&world, CALLERS, u64::MAX, Question::List, fault).await
        {
            return Ok((world.leader().map_or(0, |(_, leadership)| leadership.term.0), callers));
        }
    }
    world.check_end()?;
    let seen = format!("none after everything was healed:\n{}", world.describe());
    Err(Violation::new(Invariant::Progress, seen))
}

/// Injects a random fault or membership change, or does nothing.
async fn disturb(world: &World) {
    let (dice, index, coin) =
        world.random(|rng| (rng.random_range(0..1_000), rng.random_range(0..SLOTS), rng.random_bool(0.5)));
    match dice {
        0..8 => world.crash(index),
        8..12 => (0..SLOTS).for_each(|index| world.crash(index)),
        12..42 if world.running(index).is_none() && world.belongs(index) => world.start(index).await,
        12..42 => {}
        42..50 => world.isolate(index, coin),
        50..60 => world.heal_network(),
        60..64 => world.set_loss(0.1),
        64..70 => world.set_loss(0.0),
        // A false failure agreement: the leader is alive, or the agreement refers to another term.
        70..80 => world.campaign(index, Campaign::AgreedDeath, world.known_leadership((index + 1) % SLOTS)),
        80..95 => world.campaign(index, Campaign::PreVote, None),
        95..105 => {
            if let Some((leader, _)) = world.leader() {
                world.hand_over(leader, world.member(index));
            }
        }
        105..108 => {
            if let Some((group, _)) = world.running(index) {
                group.set_native_elections(coin);
            }
        }
        108..128 => {
            let kind = [Change::Add, Change::Remove, Change::Replace][dice as usize % 3];
            let world = world.clone();
            SimRuntime::spawn(async move { world.change_members(kind, index).await });
        }
        128..140 => world.finish_changes(),
        _ => {}
    }
}

/// Stub election core: occasionally nominates the running non-leader with the longest log.
fn nominate(world: &World) {
    let (now, agreed, rarely) = world.random(|rng| (rng.random_bool(0.1), rng.random_bool(0.5), rng.random_bool(0.5)));
    let leader = world.leader();
    if !now || leader.is_some() && !rarely {
        return;
    }
    // A leader ignores campaign requests. After a failed transfer it remains leader but rejects all writes, which its
    // followers cannot detect. Only another node's campaign after the lease expires resolves this, as with any
    // unresponsive Raft leader.
    let candidates =
        (0..SLOTS).filter(|index| world.is_voter(*index) && leader.is_none_or(|(leader, _)| leader != *index));
    let Some(nominee) = candidates.max_by_key(|index| world.last_log(*index)) else { return };
    let campaign = if agreed && leader.is_none() { Campaign::AgreedDeath } else { Campaign::PreVote };
    world.campaign(nominee, campaign, world.known_leadership(nominee));
}

fn from_environment(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

fn explore(part: u64, parts: u64) {
    let count = from_environment("RAFT_SIMULATION_COUNT").unwrap_or(4);
    let seeds: Vec<u64> = match from_environment("RAFT_SIMULATION_SEED") {
        Some(seed) => vec![seed],
        None => (0..count).filter(|seed| seed % parts == part).collect(),
    };
    let mut acknowledged = 0;
    let mut terms = 0;
    let mut changes = 0;
    let mut calls = 0;
    let mut unknown = (0, 0);
    for &seed in &seeds {
        match simulate(seed, Honesty::Honest, Fault::Nothing) {
            Ok(run) => {
                acknowledged += run.acknowledged;
                terms += run.terms;
                changes += run.changes;
                calls += run.calls;
                unknown = (unknown.0 + run.unknown, unknown.1 + run.unknown_done);
            }
            Err(violation) => panic!("RAFT_SIMULATION_SEED={seed}: {violation}"),
        }
    }
    println!(
        "{} seeds, {acknowledged} commands acknowledged, {terms} terms, {changes} changes of members",
        seeds.len()
    );
    println!("{calls} calls of the ledger, {} of unknown outcome, {} of those done", unknown.0, unknown.1);
    assert!(acknowledged > seeds.len() * 50, "the runs hardly committed anything: {acknowledged}");
    assert!(changes > seeds.len() / 4, "the members hardly changed: {changes}");
    assert!(terms > seeds.len() as u64 * 3, "the runs hardly elected anybody: {terms}");
}

#[test]
fn whatever_nominates_raft_stays_safe_and_recovers() {
    explore(0, 2);
}

#[test]
fn whatever_nominates_raft_stays_safe_and_recovers_on_the_other_seeds() {
    explore(1, 2);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in 1_000..1_001 {
        println!("seed {seed}");
        let first = simulate(seed, Honesty::Honest, Fault::Nothing).unwrap();
        assert_eq!(simulate(seed, Honesty::Honest, Fault::Nothing).unwrap(), first);
        assert_ne!(simulate(seed + 100, Honesty::Honest, Fault::Nothing).unwrap().trace, first.trace);
    }
}

/// Self-test: the invariant checks detect a disk that loses data after reporting it as synced.
#[test]
fn a_lying_disk_is_caught() {
    let found = (0..40).find_map(|seed| {
        let lying = || simulate(seed, Honesty::Lying, Fault::Nothing).map_err(|violation| violation.to_string());
        std::panic::catch_unwind(lying).map_or(Some("a panic".to_owned()), Result::err)
    });
    println!("{}", found.expect("no seed showed the loss"));
}

/// Self-test: the history checks detect reads that skip the quorum and retries that use a new request ID.
#[test]
fn stale_reads_and_forgotten_ids_are_caught() {
    for fault in [Fault::StaleReads, Fault::ForgottenIds] {
        let found = (0..60).find_map(|seed| simulate(seed, Honesty::Honest, fault).err());
        let violation = found.unwrap_or_else(|| panic!("no seed showed {fault:?}"));
        assert_eq!(violation.invariant, Invariant::Linearizability, "{violation}");
    }
}

/// A leader with a stalled disk can still transfer leadership. The other nodes make progress, and nothing is lost when
/// the disk recovers. Meanwhile the old leader's Raft is blocked, but calls from its election core time out promptly.
#[test]
fn a_leader_whose_disk_stalls_can_hand_over() {
    for seed in 0..from_environment("SEEDS").unwrap_or(4) {
        plays(seed, stall);
    }
}

async fn stall(world: World) -> Result<(), Violation> {
    let first = begin(&world).await?;
    let mut number = 0;
    commits(&world, &mut number).await?;

    world.set_stalled(0, true);
    // Queue some entries for the stalled disk.
    for _ in 0..20 {
        number += 1;
        world.propose(0, number);
        SimRuntime::sleep(TICK).await;
    }
    first.hand_over(member(1)).await.map_err(no_progress)?;
    let mut ticks = 0;
    // The old leader cannot even record that it stepped down, because its vote is blocked on the disk.
    while world.leader().is_none_or(|(leader, _)| leader != 1) {
        ticks += 1;
        if ticks > 40 {
            return Err(no_progress("200 ms after the hand-over node 2 does not lead"));
        }
        SimRuntime::sleep(TICK).await;
    }
    for campaign in [Campaign::PreVote, Campaign::AgreedDeath] {
        let hung = world.bounded(ELECTION_WAIT, first.campaign(campaign, world.known_leadership(0))).await;
        assert!(matches!(hung, Some(Err(CampaignError::Hung(_)))), "its Raft hangs: {hung:?}");
    }
    let hung = world.bounded(ELECTION_WAIT, first.hand_over(member(2))).await;
    assert!(matches!(hung, Some(Err(HandOverError::Hung(_)))), "its Raft hangs: {hung:?}");
    commits(&world, &mut number).await?;

    world.set_stalled(0, false);
    ends_well(&world).await
}

/// The reason a leader cannot reach a follower.
#[derive(Clone, Copy, Debug)]
enum Absence {
    NeverStarted,
    /// The node is down or in standby, so its port is closed.
    Killed,
    /// The node is partitioned or simulating a failure, so its port accepts requests but never responds.
    CutOff,
    /// The leader has lost contact with the majority and sends no appends.
    LeaderIsSilent,
}

/// Retrying without backoff would spin a CPU core while a follower is unreachable, so this test counts the leader's
/// requests. If the leader sends none, a busy loop is still caught: the simulated runtime panics on a task that never
/// yields.
#[test]
fn who_is_away_is_asked_seldom_and_caught_up_at_once() {
    for absence in [Absence::LeaderIsSilent, Absence::NeverStarted, Absence::Killed, Absence::CutOff] {
        println!("{absence:?}");
        plays(1, |world| stay_away(world, absence));
    }
}

async fn stay_away(world: World, absence: Absence) -> Result<(), Violation> {
    const MOST_REQUESTS_A_SECOND: usize = 30;
    let (leader, follower) = (0, 2);
    let first = match absence {
        Absence::NeverStarted => begin_with(&world, NODES - 1).await?,
        _ => begin(&world).await?,
    };
    let mut number = 0;
    commits(&world, &mut number).await?;

    match absence {
        Absence::NeverStarted => {}
        Absence::Killed => world.crash(follower),
        Absence::CutOff => world.isolate(follower, true),
        Absence::LeaderIsSilent => first.set_silent(true),
    }
    world.propose(leader, number + 1);
    let before = world.requests(leader, follower);
    SimRuntime::sleep(Duration::from_secs(2)).await;
    let requests = world.requests(leader, follower) - before;
    assert!(requests <= 2 * MOST_REQUESTS_A_SECOND, "{requests} requests in 2 s");

    match absence {
        Absence::NeverStarted | Absence::Killed => world.start(follower).await,
        Absence::CutOff => world.heal_network(),
        Absence::LeaderIsSilent => first.set_silent(false),
    }
    // A request sent during the partition may take up to one second to time out.
    let in_time = if let Absence::CutOff = absence { 1_200 } else { 200 };
    SimRuntime::sleep(Duration::from_millis(in_time)).await;
    assert_eq!(world.last_log(follower), world.last_log(leader));
    ends_well(&world).await
}

/// Runs a scenario with reliable disks and panics on any violation.
fn plays<F: Future<Output = Result<(), Violation>>>(seed: u64, story: impl FnOnce(World) -> F) {
    let world = World::new(seed, Honesty::Honest);
    let told = SimRuntime::with_seed(seed).block_on(async {
        let end = story(world.clone()).await;
        end.map_err(|violation| format!("{violation}\n{}", world.describe()))
    });
    told.unwrap_or_else(|seen| panic!("seed {seed}: {seen}"));
}

/// Starts the initial members and bootstraps the cluster on the first one. Returns that node's group.
async fn begin(world: &World) -> Result<Group<SimRuntime>, Violation> {
    begin_with(world, NODES).await
}

/// Like [`begin`], but starts only `started` nodes. The others are still members.
async fn begin_with(world: &World, started: usize) -> Result<Group<SimRuntime>, Violation> {
    for index in 0..started {
        world.start(index).await;
    }
    let (first, _) = world.running(0).expect("it was started");
    first.initialise(members()).await.map_err(no_progress)?;
    Ok(first)
}

/// Waits until all nodes have converged.
async fn ends_well(world: &World) -> Result<(), Violation> {
    for _ in 0..HEAL_TICKS {
        SimRuntime::sleep(TICK).await;
        world.check()?;
        if world.check_end().is_ok() {
            return Ok(());
        }
    }
    world.check_end()
}

/// Proposes commands until more than ten are acknowledged.
async fn commits(world: &World, number: &mut u64) -> Result<(), Violation> {
    let before = world.acknowledged().len();
    for _ in 0..HEAL_TICKS {
        if let Some((leader, _)) = world.leader() {
            *number += 1;
            world.propose(leader, *number);
        }
        SimRuntime::sleep(TICK).await;
        world.check()?;
        if world.acknowledged().len() > before + 10 {
            return Ok(());
        }
    }
    Err(no_progress("nothing is committed"))
}

fn no_progress(seen: impl std::fmt::Display) -> Violation {
    Violation::new(Invariant::Progress, seen.to_string())
}
