//! Whole clusters under random faults, in virtual time. `sim::random_faults` describes a run and its checks.
//!
//! `SIMULATIONS=1000` runs more seeds. `SIMULATION_SEED=17` replays one, and adds the messages to its trace.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{panic, thread};

use image_cloud_base::test_effort::quick_or_thorough;
use sim::invariants::RaftInvariant;
use sim::kv_clients::InjectedClientBug;
use sim::late_writes::{LateWriteRules, PauseKind};
use sim::random_faults::{InjectedBug, LongPause, RunStats, Sleeper, TraceLevel, simulate, simulate_pause};
use testkit::env_or;

/// Number of seeds that is sure to include every kind of run.
const REPRESENTATIVE_SEEDS: usize = 50;

/// Runs the seeds on all cores. A panic is a failure like any other.
fn run_seeds(count: u64) -> Vec<(u64, Result<RunStats, String>)> {
    let next_seed = AtomicU64::new(0);
    let run = |seed| match panic::catch_unwind(|| simulate(seed, None, TraceLevel::None)) {
        Ok(outcome) => (seed, outcome.result.map_err(|violation| violation.to_string())),
        Err(_) => (seed, Err("the run panicked".to_owned())),
    };
    let seeds =
        || std::iter::repeat_with(|| next_seed.fetch_add(1, Ordering::Relaxed)).take_while(|seed| *seed < count);
    let mut results: Vec<_> = thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(|| seeds().map(run).collect::<Vec<_>>())).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    results.sort_by_key(|(seed, _)| *seed);
    results
}

#[test]
fn any_connected_majority_makes_progress() {
    if std::env::var_os("SIMULATION_SEED").is_some() {
        let outcome = simulate(env_or("SIMULATION_SEED", 0), None, TraceLevel::Messages);
        println!("{}", outcome.transcript.join("\n"));
        return outcome.result.map(drop).unwrap_or_else(|violation| panic!("{violation}"));
    }
    let results = run_seeds(env_or("SIMULATIONS", quick_or_thorough(4, 8)));
    let failures: Vec<(u64, &String)> =
        results.iter().filter_map(|(seed, result)| Some((*seed, result.as_ref().err()?))).collect();
    failures.iter().for_each(|(seed, error)| println!("seed {seed}: {error}"));
    if let Some((seed, error)) = failures.first() {
        println!("to replay: SIMULATION_SEED={seed} cargo test --test model any_connected_majority -- --nocapture");
        println!("{}", simulate(*seed, None, TraceLevel::Events).transcript.join("\n"));
        panic!("{} of {} seeds failed, first SIMULATION_SEED={seed}: {error}", failures.len(), results.len());
    }

    let runs: Vec<RunStats> = results.into_iter().flat_map(|(_, result)| result).collect();
    let count = |condition: fn(&RunStats) -> bool| runs.iter().filter(|run| condition(run)).count();
    let (checked, changed) = (count(|run| run.has_majority), count(|run| run.has_changed_members));
    let (busy, failed_over) = (count(|run| run.commits > 20), count(|run| run.terms > 1));
    let slowest = runs.iter().map(|run| run.recovery_time).max().unwrap_or_default();
    println!(
        "{} seeds: {checked} checked one majority, which needed at most {slowest:?} for a write and a read",
        runs.len()
    );
    println!("{busy} were busy, {failed_over} had further elections, and {changed} changed their members");
    let (with_jobs, nominated) = (count(|run| run.completed_jobs > 10), count(|run| run.has_checked_nomination));
    let paused = count(|run| run.has_long_pause);
    println!("{with_jobs} ran jobs, {nominated} checked a nomination, and {paused} had a long pause");
    let is_representative = checked * 4 >= runs.len() * 3
        && [busy, failed_over, changed, with_jobs, nominated, paused].iter().all(|count| count * 20 >= runs.len());
    assert!(is_representative || runs.len() < REPRESENTATIVE_SEEDS, "the runs exercise too little");
}

#[test]
fn simulation_is_deterministic_and_unaffected_by_tracing() {
    let run = |seed, level| simulate(seed, Some(InjectedBug::Client(InjectedClientBug::None)), level).result.unwrap();
    let first_run = run(1, TraceLevel::None);
    assert_eq!(run(1, TraceLevel::Messages), first_run);
    assert_ne!(run(2, TraceLevel::None).fingerprint, first_run.fingerprint);
}

/// Self-test: the checks detect a disk that loses synced data, reads that skip the quorum, and retries that use a new
/// request ID.
#[test]
fn injected_bugs_are_detected() {
    for (bug, invariant) in [
        (InjectedBug::FalseFsync, RaftInvariant::LeaderCompleteness),
        (InjectedBug::Client(InjectedClientBug::StaleReads), RaftInvariant::Linearizability),
        (InjectedBug::Client(InjectedClientBug::FreshIdOnRetry), RaftInvariant::Linearizability),
    ] {
        // If openraft's own assertions notice lost data first, a node stops and the run only fails to make progress.
        let mut violations = (0..60).filter_map(|seed| simulate(seed, Some(bug), TraceLevel::None).result.err());
        assert!(violations.any(|violation| violation.invariant == invariant), "no seed detected {bug:?}");
    }
}

/// Finds a seed in which the pause repeats a write, and checks that the sleeper's own rule and the ledger's each prevent
/// that alone.
fn assert_each_rule_suffices(sleeper: Sleeper, kind: PauseKind, own_rule: LateWriteRules) {
    let violation = |seed, rules| {
        let pause = LongPause { sleeper, kind, length: Duration::from_secs(600), skips_idle_time: true, rules };
        simulate_pause(seed, pause).result.err().map(|violation| violation.invariant)
    };
    let repeats_a_write = |seed: &u64| violation(*seed, LateWriteRules::default()) == Some(RaftInvariant::AppliedOnce);
    let seed = (0..10).find(repeats_a_write).expect("no write was repeated, even without the rules");
    let ledger_rule = LateWriteRules { ledger_remembers: true, ..LateWriteRules::default() };
    for rules in [own_rule, ledger_rule] {
        assert_eq!(violation(seed, rules), None, "seed {seed}, {sleeper:?}, {kind:?}, {rules:?}");
    }
}

#[test]
fn paused_node_repeats_no_write() {
    let rule = LateWriteRules { nodes_check_pauses: true, ..LateWriteRules::default() };
    assert_each_rule_suffices(Sleeper::Coordinator, PauseKind::Signal, rule);
    assert_each_rule_suffices(Sleeper::Follower, PauseKind::Lid, rule);
}

#[test]
fn paused_client_repeats_no_write() {
    let rule = LateWriteRules { clients_limit_retries: true, ..LateWriteRules::default() };
    assert_each_rule_suffices(Sleeper::Client, PauseKind::Lid, rule);
}
