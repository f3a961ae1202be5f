//! Checks the ledger's response to late copies of key-value writes against a list of all applied writes.

use std::collections::BTreeSet;

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{RequestId, UserId};
use image_cloud_protocol::ledger::{
    CommandCaller, KvOperation, LedgerCommandResult, LedgerError, LedgerTime, LedgerWriteCommand,
};
use image_cloud_protocol::user::UnixMillis;
use rand::prelude::*;

use super::history::{MAX_SEGMENT_WRITES, MIN_WRITES, RESULT_BUDGET_BYTES};
use super::{DEDUP_TTL_MS, WriteHistory};
use crate::ledger::Ledger;

/// After this time, the deduplication table has dropped a result.
const EXPIRED_MS: u64 = 2 * DEDUP_TTL_MS;
const DAY_MS: u64 = 24 * 3_600_000;

fn increments(id: u8, by: i64, count: usize) -> LedgerWriteCommand {
    let add = KvOperation::Add { key: "n".into(), by, floor: Some(0) };
    LedgerWriteCommand::kv(RequestId([id; 16]), vec![add; count])
}

fn new_ledger() -> Ledger {
    Ledger { version: ClusterVersion::WRITE_HISTORY, ..Ledger::default() }
}

fn wait(ledger: &mut Ledger, milliseconds: u64) {
    ledger.advance(LedgerTime(ledger.stamp().0 + milliseconds), UnixMillis(0));
}

fn snapshot(ledger: &Ledger) -> Vec<u8> {
    codec::encode_snapshot(&(ledger, &ledger.write_history)).unwrap()
}

fn restore(snapshot: &[u8]) -> Ledger {
    let (ledger, history): (Ledger, WriteHistory) = codec::decode_snapshot(snapshot).unwrap();
    Ledger { write_history: history, version: ClusterVersion::WRITE_HISTORY, ..ledger }
}

struct AppliedWrite {
    write: LedgerWriteCommand,
    result: LedgerCommandResult,
    at_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Applied,
    Duplicate,
    IdReused,
}

/// Returns the verdicts that the specification allows. Results are dropped in groups, so there may be several.
fn allowed_verdicts(applied: &[AppliedWrite], write: &LedgerWriteCommand, now_ms: u64) -> Vec<Verdict> {
    let mut allowed = Vec::new();
    if let Some(index) = applied.iter().rposition(|earlier| earlier.write == *write) {
        let age_ms = now_ms - applied[index].at_ms;
        let since = &applied[index..];
        let weight: usize =
            since.iter().map(|later| codec::encode(&later.result).unwrap().len().div_ceil(RESULT_BUDGET_BYTES)).sum();
        if age_ms <= DEDUP_TTL_MS || weight <= MIN_WRITES {
            return vec![Verdict::Duplicate];
        }
        if age_ms < EXPIRED_MS || since.len() <= MIN_WRITES + MAX_SEGMENT_WRITES {
            allowed.push(Verdict::Duplicate);
        }
    }
    let last_use = applied.iter().rfind(|earlier| earlier.write.caller == write.caller && earlier.write.id == write.id);
    let id_age_ms = last_use.map_or(u64::MAX, |earlier| now_ms - earlier.at_ms);
    if id_age_ms < EXPIRED_MS {
        allowed.push(Verdict::IdReused);
    }
    if id_age_ms > DEDUP_TTL_MS {
        allowed.push(Verdict::Applied);
    }
    allowed
}

fn random_write(random: &mut SmallRng, ids: u8) -> LedgerWriteCommand {
    let callers = [
        CommandCaller::Anyone,
        CommandCaller::Administrator,
        CommandCaller::User(UserId([1; 32])),
        CommandCaller::User(UserId([2; 32])),
    ];
    let count = if random.random_bool(0.03) { 100 } else { 1 };
    let write = increments(random.random_range(0..ids), random.random_range(-2..=2), count);
    LedgerWriteCommand { caller: *callers.choose(random).unwrap(), ..write }
}

/// Returns the verdicts that occurred.
fn check_seed(seed: u64) -> BTreeSet<Verdict> {
    let mut random = SmallRng::seed_from_u64(seed);
    let ids = *[1, 3, 20].choose(&mut random).unwrap();
    let max_gap_ms = *[1_000, 20_000, EXPIRED_MS, DAY_MS].choose(&mut random).unwrap();
    let mut ledger = new_ledger();
    let mut restarting = new_ledger();
    let mut applied: Vec<AppliedWrite> = Vec::new();
    let mut verdicts = BTreeSet::new();
    for commit in 1..=400 {
        let gap_ms = random.random_range(0..max_gap_ms);
        wait(&mut ledger, gap_ms);
        wait(&mut restarting, gap_ms);
        let now_ms = ledger.stamp().0;
        let write = random_write(&mut random, ids);
        let before = ledger.clone();
        let result = ledger.apply(commit, &write);
        assert_eq!(restarting.apply(commit, &write), result, "seed {seed}");

        let verdict = match result.kv() {
            Err(rejection) if rejection.why == LedgerError::IdReused => Verdict::IdReused,
            _ if result.commit < commit => Verdict::Duplicate,
            _ => Verdict::Applied,
        };
        let allowed = allowed_verdicts(&applied, &write, now_ms);
        assert!(allowed.contains(&verdict), "seed {seed}, commit {commit}: {verdict:?}, expected {allowed:?}");
        assert_eq!(before.is_duplicate(&write), verdict != Verdict::Applied, "seed {seed}");
        assert_eq!(before == ledger, verdict != Verdict::Applied, "seed {seed}");
        match verdict {
            Verdict::Applied => applied.push(AppliedWrite { write, result, at_ms: now_ms }),
            Verdict::Duplicate => {
                let original = applied.iter().rfind(|earlier| earlier.write == write).unwrap();
                assert_eq!(result, original.result, "seed {seed}");
            }
            Verdict::IdReused => {}
        }
        verdicts.insert(verdict);

        if random.random_bool(0.05) {
            restarting = restore(&snapshot(&restarting));
            assert!(snapshot(&restarting) == snapshot(&ledger), "seed {seed}: the replicas differ");
        }
    }
    verdicts
}

#[test]
fn late_copies_match_the_model_on_all_replicas() {
    let verdicts: BTreeSet<Verdict> = (0..quick_or_thorough(16, 48)).flat_map(check_seed).collect();
    assert_eq!(verdicts.len(), 3, "every verdict should occur");
}

#[test]
fn two_writes_with_one_id_both_stay_duplicates() {
    let mut ledger = new_ledger();
    let first = ledger.apply(1, &increments(7, 1, 1));
    wait(&mut ledger, EXPIRED_MS);
    let second = ledger.apply(2, &increments(7, 10, 1));
    for pause_ms in [0, DAY_MS] {
        wait(&mut ledger, pause_ms);
        assert_eq!(ledger.apply(3, &increments(7, 1, 1)), first);
        assert_eq!(ledger.apply(3, &increments(7, 10, 1)), second);
    }
    assert_eq!(ledger.get(b"n").unwrap().value, "11");
}

#[test]
fn history_needs_no_expiry_and_counts_toward_no_limit() {
    let mut ledger = new_ledger();
    let rejected = increments(7, -1, 1);
    ledger.apply(1, &rejected);
    wait(&mut ledger, EXPIRED_MS);
    assert!(!ledger.has_pending_expiry());
    assert_eq!(ledger.footprint_bytes(), 0);
    assert_eq!(ledger.dedup_bytes(), 0);
    assert!(ledger.has_capacity_for(&rejected, 0), "a full ledger should accept a late copy");
}

#[test]
fn large_results_shorten_the_history() {
    let mut ledger = new_ledger();
    for id in 0..100 {
        ledger.apply(1, &increments(id, 1, 64));
    }
    let bytes = codec::encode(&ledger.write_history).unwrap().len();
    let budget = MIN_WRITES * RESULT_BUDGET_BYTES;
    assert!((budget..2 * budget).contains(&bytes), "the history has {bytes} bytes");
}
