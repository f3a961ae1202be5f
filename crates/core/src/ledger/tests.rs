//! Tests for the key-value table and request deduplication.

use std::collections::BTreeMap;

use bytes::Bytes;
use image_cloud_protocol::codec;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::ledger::{
    KvOperation, KvOperationResult, KvPrecondition, LedgerCommandResult, LedgerError, LedgerWriteCommand,
};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::capacity::KEY_OVERHEAD_BYTES;
use super::kv::MAX_KEY_EXPIRIES_PER_ENTRY;
use super::*;

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(key: &str, value: &str) -> KvOperation {
    KvOperation::Put { key: bytes(key), value: bytes(value), expires_in_ms: None }
}

fn put_with_ttl(key: &str, ttl_ms: u64) -> KvOperation {
    KvOperation::Put { key: bytes(key), value: bytes("soon gone"), expires_in_ms: Some(ttl_ms) }
}

fn delete(key: &str) -> KvOperation {
    KvOperation::Delete { key: bytes(key) }
}

fn require(key: &str, expect: KvPrecondition) -> KvOperation {
    KvOperation::Require { key: bytes(key), expect }
}

fn add(key: &str, delta: i64, floor: Option<i64>) -> KvOperation {
    KvOperation::Add { key: bytes(key), by: delta, floor }
}

/// A ledger that assigns each write a fresh request ID and log index.
#[derive(Default)]
struct LedgerTestHarness {
    ledger: Ledger,
    commit: u64,
}

impl LedgerTestHarness {
    fn write(&mut self, operations: Vec<KvOperation>) -> LedgerCommandResult {
        let id = RequestId(u128::from(self.commit + 1).to_be_bytes());
        self.write_with_id(id, operations)
    }

    fn write_with_id(&mut self, id: RequestId, operations: Vec<KvOperation>) -> LedgerCommandResult {
        self.commit += 1;
        self.ledger.apply(self.commit, &LedgerWriteCommand::kv(id, operations))
    }

    fn expect_rejection(&mut self, operations: Vec<KvOperation>) -> (u32, LedgerError) {
        let error = self.write(operations).outcome.expect_err("the write should be rejected");
        (error.operation, error.why)
    }

    fn value(&self, key: &str) -> Option<String> {
        self.ledger.get(key.as_bytes()).map(|entry| String::from_utf8(entry.value.to_vec()).unwrap())
    }
}

#[test]
fn revisions_follow_etcd_semantics() {
    let mut harness = LedgerTestHarness::default();
    assert_eq!(harness.write(vec![put("color", "blue")]).revision, 1);
    assert_eq!(
        harness.write(vec![put("shape", "round"), put("color", "red")]).revision,
        2,
        "one command, one revision"
    );
    let color = harness.ledger.get(b"color").unwrap();
    assert_eq!((color.create_revision, color.mod_revision, color.version), (1, 2, 2));

    let deleted = harness.write(vec![delete("color")]);
    assert_eq!((deleted.revision, deleted.kv()), (3, Ok(&[KvOperationResult::Deleted(true)][..])));
    let no_op = harness.write(vec![delete("color")]);
    assert_eq!((no_op.revision, no_op.kv()), (3, Ok(&[KvOperationResult::Deleted(false)][..])), "nothing changed");
    harness.write(vec![put("color", "green")]);
    let color = harness.ledger.get(b"color").unwrap();
    assert_eq!((color.create_revision, color.mod_revision, color.version), (4, 4, 1), "the key is recreated");
}

#[test]
fn commands_are_atomic() {
    let mut harness = LedgerTestHarness::default();
    harness.write(vec![put("a", "1")]);
    let before = harness.ledger.clone();
    let rejection = harness.expect_rejection(vec![
        put("a", "2"),
        delete("a"),
        put_with_ttl("b", 5),
        require("c", KvPrecondition::Present),
    ]);
    assert_eq!(rejection, (3, LedgerError::NotAsExpected { mod_revision: None }));
    assert_eq!((harness.value("a").as_deref(), harness.value("b")), (Some("1"), None));
    assert_eq!((harness.ledger.revision(), harness.ledger.size_bytes()), (before.revision(), before.size_bytes()));
    assert!(!harness.ledger.has_expired_keys(LedgerTime(u64::MAX)), "the rejected key is not in the expiry index");
}

#[test]
fn compare_and_swap_requires_the_expected_value() {
    let mut harness = LedgerTestHarness::default();
    let swap = |expect, value: &str| vec![require("k", expect), put("k", value)];
    assert!(harness.write(swap(KvPrecondition::Absent, "1")).outcome.is_ok());
    assert_eq!(
        harness.expect_rejection(swap(KvPrecondition::Absent, "2")).1,
        LedgerError::NotAsExpected { mod_revision: Some(1) }
    );
    assert!(harness.write(swap(KvPrecondition::Value(bytes("1")), "2")).outcome.is_ok());
    assert!(harness.write(swap(KvPrecondition::ModRevision(1), "3")).outcome.is_err());
    assert!(harness.write(swap(KvPrecondition::ModRevision(2), "3")).outcome.is_ok());
    assert!(harness.write(swap(KvPrecondition::Present, "4")).outcome.is_ok());
    assert_eq!(harness.value("k").as_deref(), Some("4"));
}

#[test]
fn counter_never_drops_below_floor() {
    let mut harness = LedgerTestHarness::default();
    assert_eq!(harness.write(vec![add("views", 2, None)]).kv(), Ok(&[KvOperationResult::Sum(2)][..]));
    for remaining in [1, 0] {
        assert_eq!(harness.write(vec![add("views", -1, Some(0))]).kv(), Ok(&[KvOperationResult::Sum(remaining)][..]));
    }
    assert_eq!(
        harness.expect_rejection(vec![add("views", -1, Some(0))]).1,
        LedgerError::BelowFloor { value: 0, floor: 0 }
    );
    assert_eq!(harness.value("views").as_deref(), Some("0"));

    harness.write(vec![put("text", "blue"), put("large", &i64::MAX.to_string())]);
    assert_eq!(harness.expect_rejection(vec![add("text", 1, None)]).1, LedgerError::NotANumber);
    assert_eq!(harness.expect_rejection(vec![add("large", 1, None)]).1, LedgerError::Overflow);
}

#[test]
fn retry_gets_cached_result_and_id_reuse_is_rejected() {
    let mut harness = LedgerTestHarness::default();
    let id = RequestId([9; 16]);
    harness.write(vec![put("n", "5")]);
    let first = harness.write_with_id(id, vec![add("n", -1, Some(0))]);
    harness.write(vec![put("n", "100")]);
    assert_eq!(
        harness.write_with_id(id, vec![add("n", -1, Some(0))]),
        first,
        "the result includes the original commit and revision"
    );
    assert_eq!(harness.value("n").as_deref(), Some("100"), "the write was not applied again");

    let conflict = harness.write_with_id(id, vec![add("n", -2, Some(0))]);
    assert_eq!(conflict.outcome.unwrap_err().why, LedgerError::IdReused);

    let restored: Ledger = codec::decode(&codec::encode(&harness.ledger).unwrap()).unwrap();
    assert_eq!(restored, harness.ledger);
    harness.ledger = restored;
    assert_eq!(harness.write_with_id(id, vec![add("n", -1, Some(0))]), first, "the cached result survives a snapshot");
}

/// The precondition may hold by the time of the retry, but the client must still get the original result.
#[test]
fn rejections_are_cached() {
    let mut harness = LedgerTestHarness::default();
    let id = RequestId([3; 16]);
    let rejection = harness.write_with_id(id, vec![require("k", KvPrecondition::Present)]);
    harness.write(vec![put("k", "there now")]);
    assert_eq!(harness.write_with_id(id, vec![require("k", KvPrecondition::Present)]), rejection);
}

#[test]
fn cached_results_expire_only_after_ttl() {
    let mut harness = LedgerTestHarness::default();
    let id = RequestId([7; 16]);
    harness.ledger.advance(LedgerTime(1_000), UnixMillis(0));
    let first = harness.write_with_id(id, vec![put("k", "1")]);
    for second in 1..=60 {
        harness.ledger.advance(LedgerTime(1_000 + second * 1_000), UnixMillis(0));
        harness.write(vec![put("other", "x")]);
    }
    assert_eq!(harness.write_with_id(id, vec![put("k", "1")]), first, "results are retained for {DEDUP_TTL_MS} ms");
    harness.ledger.advance(LedgerTime(1_000 + 3 * DEDUP_TTL_MS), UnixMillis(0));
    assert_eq!(harness.ledger.dedup_len(), 0);
}

/// The newest results are in the memtable and the rest are in runs. All must be retrievable, both before and after a
/// snapshot restore.
#[test]
fn cached_results_of_all_ages_survive_snapshot() {
    let mut harness = LedgerTestHarness::default();
    let mut results = Vec::new();
    for second in 0..50u64 {
        harness.ledger.advance(LedgerTime(1_000 + second * 1_000), UnixMillis(0));
        for number in 0..20u64 {
            let mut id = [0; 16];
            // Scramble the IDs so that their order differs from the request order.
            id[..8].copy_from_slice(&(second * 20 + number).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
            let value = format!("{second}.{number}");
            results.push((RequestId(id), value.clone(), harness.write_with_id(RequestId(id), vec![put("k", &value)])));
        }
    }
    let bytes = codec::encode(&harness.ledger).unwrap();
    let restored: Ledger = codec::decode(&bytes).unwrap();
    assert!(restored == harness.ledger, "the restored state differs");
    assert_eq!(codec::encode(&restored).unwrap(), bytes);
    for ledger in [harness.ledger, restored] {
        assert_eq!(ledger.dedup_len(), results.len());
        let mut harness = LedgerTestHarness { ledger, commit: 0 };
        for (id, value, first) in &results {
            assert_eq!(harness.write_with_id(*id, vec![put("k", value)]), *first);
        }
    }
}

#[test]
fn keys_expire_and_ledger_time_is_monotonic() {
    let mut harness = LedgerTestHarness::default();
    harness.ledger.advance(LedgerTime(1_000), UnixMillis(0));
    harness.write(vec![put_with_ttl("k", 500), put_with_ttl("counter", 500), put("stays", "1")]);
    harness.ledger.advance(LedgerTime(900), UnixMillis(0));
    assert_eq!(harness.ledger.stamp(), LedgerTime(1_000));
    harness.ledger.advance(LedgerTime(1_499), UnixMillis(0));
    assert!(harness.value("k").is_some() && !harness.ledger.has_expired_keys(LedgerTime(1_499)));
    assert!(harness.ledger.has_expired_keys(LedgerTime(1_500)));

    let before = harness.ledger.revision();
    harness.ledger.advance(LedgerTime(1_500), UnixMillis(0));
    assert_eq!(harness.value("k"), None);
    assert_eq!(harness.ledger.revision(), before + 1, "an expiry increments the revision");
    assert_eq!(harness.ledger.list(b"", None, 10).items.len(), 1);
    assert_eq!(harness.write(vec![require("k", KvPrecondition::Absent), put("k", "anew")]).kv().unwrap().len(), 2);
}

#[test]
fn mass_expiry_hides_keys_immediately_and_removes_them_in_batches() {
    let mut harness = LedgerTestHarness::default();
    harness.write((0..2_500).map(|number| put_with_ttl(&format!("k{number}"), 5)).collect());
    harness.ledger.advance(LedgerTime(5), UnixMillis(0));
    assert!(harness.ledger.list(b"", None, 1_000).items.is_empty());
    assert!(harness.ledger.has_expired_keys(LedgerTime(5)), "one entry cannot remove all the keys");
    let mut steps = 1;
    while harness.ledger.has_expired_keys(LedgerTime(5)) {
        harness.ledger.advance(LedgerTime(5), UnixMillis(0));
        steps += 1;
    }
    assert_eq!((harness.ledger.size_bytes(), steps), (0, 3));
}

/// Watchers are notified of an expiry even if the key is deleted before it is removed.
#[test]
fn deleting_an_expired_key_does_not_hide_its_expiry_from_watchers() {
    let mut harness = LedgerTestHarness::default();
    harness
        .write((0..MAX_KEY_EXPIRIES_PER_ENTRY + 1).map(|number| put_with_ttl(&format!("k{number:05}"), 5)).collect());
    harness.ledger.advance(LedgerTime(5), UnixMillis(0));
    let last = format!("k{MAX_KEY_EXPIRIES_PER_ENTRY:05}");
    assert_eq!(harness.write(vec![delete(&last)]).kv(), Ok(&[KvOperationResult::Deleted(false)][..]));
    let expired: Vec<Bytes> =
        harness.ledger.advance(LedgerTime(5), UnixMillis(0)).iter().map(|change| change.key().clone()).collect();
    assert_eq!(expired, [bytes(&last)]);
}

#[test]
fn key_with_ttl_counts_twice_in_footprint() {
    let mut harness = LedgerTestHarness::default();
    harness.write(vec![put("key", "value")]);
    let base_size = harness.ledger.footprint_bytes();
    harness.write(vec![KvOperation::Put { key: bytes("key"), value: bytes("value"), expires_in_ms: Some(5) }]);
    assert_eq!(harness.ledger.footprint_bytes(), base_size + 3 + KEY_OVERHEAD_BYTES);
    let restored: Ledger = codec::decode(&codec::encode(&harness.ledger).unwrap()).unwrap();
    assert_eq!(restored, harness.ledger);
    harness.write(vec![put("key", "value")]);
    assert_eq!(harness.ledger.footprint_bytes(), base_size);
    harness.write(vec![delete("key")]);
    assert_eq!(harness.ledger.footprint_bytes(), 0);
}

#[test]
fn cached_results_count_toward_size_until_expired() {
    let mut harness = LedgerTestHarness::default();
    harness.write(vec![put("a", "1")]);
    let single_result_bytes = harness.ledger.dedup_bytes();
    harness.write((0..100).map(|_| put("a", "1")).collect());
    harness.expect_rejection(vec![require("a", KvPrecondition::Absent)]);
    assert!(harness.ledger.dedup_bytes() > 3 * single_result_bytes + 100);
    let restored: Ledger = codec::decode(&codec::encode(&harness.ledger).unwrap()).unwrap();
    assert_eq!(restored.dedup_bytes(), harness.ledger.dedup_bytes());
    harness.ledger.advance(LedgerTime(3 * DEDUP_TTL_MS), UnixMillis(0));
    assert_eq!(harness.ledger.dedup_bytes(), 0);
    assert!(!harness.ledger.has_pending_expiry());
}

/// The maps' own `Deserialize` impls would preallocate based on the length prefix.
#[test]
fn corrupt_snapshot_length_does_not_allocate() {
    let mut harness = LedgerTestHarness::default();
    harness.write(vec![put_with_ttl("key", 5)]);
    let snapshot = codec::encode_snapshot(&harness.ledger).unwrap();
    for offset in 0..snapshot.len() {
        // Marker 253: a length of 8 bytes follows.
        let mut corrupted = snapshot[..offset].to_vec();
        corrupted.push(253);
        corrupted.extend_from_slice(&(1u64 << 60).to_le_bytes());
        corrupted.extend_from_slice(&snapshot[offset + 1..]);
        let _ = codec::decode_snapshot::<Ledger>(&corrupted);
        assert!(codec::decode_snapshot::<Ledger>(&snapshot[..offset]).is_err());
    }
}

#[test]
fn lists_are_sorted_and_paginated() {
    let mut harness = LedgerTestHarness::default();
    for key in ["b/2", "a", "b/1", "b", "c", "b/3"] {
        harness.write(vec![put(key, "x")]);
    }
    let keys = |page: &KvPage| page.items.iter().map(|item| item.key.clone()).collect::<Vec<_>>();
    let first = harness.ledger.list(b"b", None, 2);
    assert_eq!((keys(&first), first.more), (vec![bytes("b"), bytes("b/1")], true));
    let rest = harness.ledger.list(b"b", Some(b"b/1"), 10);
    assert_eq!((keys(&rest), rest.more), (vec![bytes("b/2"), bytes("b/3")], false));
    assert_eq!(harness.ledger.list(b"b", Some(b"a"), 10).items.len(), 4, "a cursor before the prefix skips nothing");

    let large = "v".repeat(super::kv::MAX_PAGE_BYTES * 2 / 3);
    harness.write(vec![put("x1", &large), put("x2", &large)]);
    let page = harness.ledger.list(b"x", None, 10);
    assert_eq!((page.items.len(), page.more), (1, true), "pages are also limited by size");
}

/// An arbitrary operation on one of only three keys, so that operations often conflict.
fn random_operation(rng: &mut SmallRng) -> KvOperation {
    let key = *["a", "b", "c"].choose(rng).unwrap();
    let number = rng.random_range(-3..4_i64);
    match rng.random_range(0..5) {
        0 => put(key, &number.to_string()),
        1 => delete(key),
        2 => require(key, KvPrecondition::Value(bytes(&number.to_string()))),
        3 => require(key, KvPrecondition::Absent),
        _ => add(key, number, rng.random_bool(0.5).then(|| rng.random_range(-1..2))),
    }
}

/// A reference model of the key-value table, without revisions or expiry. Returns `None` if the command is rejected.
fn model(store: &BTreeMap<Bytes, i64>, operations: &[KvOperation]) -> Option<BTreeMap<Bytes, i64>> {
    let mut store = store.clone();
    let parse = |value: &Bytes| std::str::from_utf8(value).unwrap().parse::<i64>().unwrap();
    for operation in operations {
        match operation {
            KvOperation::Put { key, value, .. } => drop(store.insert(key.clone(), parse(value))),
            KvOperation::Delete { key } => drop(store.remove(key)),
            KvOperation::Require { key, expect: KvPrecondition::Value(value) } => {
                (store.get(key) == Some(&parse(value))).then_some(())?;
            }
            KvOperation::Require { key, .. } => (!store.contains_key(key)).then_some(())?,
            KvOperation::Add { key, by: delta, floor } => {
                let sum = store.get(key).copied().unwrap_or(0) + delta;
                floor.is_none_or(|floor| sum >= floor).then_some(())?;
                store.insert(key.clone(), sum);
            }
        }
    }
    Some(store)
}

#[test]
fn table_matches_reference_model() {
    for seed in 0..256 {
        println!("seed {seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut harness = LedgerTestHarness::default();
        let mut store = BTreeMap::new();
        for _ in 0..rng.random_range(1..60) {
            let operations: Vec<_> = (0..rng.random_range(1..5)).map(|_| random_operation(&mut rng)).collect();
            let expected = model(&store, &operations);
            let result = harness.write(operations);
            assert_eq!(result.outcome.is_ok(), expected.is_some());
            store = expected.unwrap_or(store);
            let actual: BTreeMap<Bytes, i64> = harness
                .ledger
                .list(b"", None, 100)
                .items
                .into_iter()
                .map(|item| (item.key, std::str::from_utf8(&item.value).unwrap().parse().unwrap()))
                .collect();
            assert_eq!(&actual, &store);
            let size: usize = store.iter().map(|(key, value)| key.len() + value.to_string().len()).sum();
            assert_eq!(harness.ledger.size_bytes(), size as u64);
        }
    }
}

/// A full ledger accepts only pure deletions and retries whose results are cached.
#[test]
fn full_ledger_accepts_deletes_and_retries() {
    let mut harness = LedgerTestHarness::default();
    let write = |id, operations| LedgerWriteCommand::kv(RequestId([id; 16]), operations);
    let applied = write(7, vec![put("key", "value")]);
    harness.write_with_id(applied.id, applied.operations().to_vec());
    let full = harness.ledger.footprint_bytes();
    let fits = |write: &LedgerWriteCommand, limit| harness.ledger.has_capacity_for(write, limit);
    let five_bytes = write(8, vec![put("ab", "cde")]);
    assert_eq!(five_bytes.size_bytes(), 5);
    assert!(fits(&five_bytes, full + 5) && !fits(&five_bytes, full + 4));
    assert!(fits(&write(9, vec![delete("key"), delete("other")]), full));
    assert!(!fits(&write(9, vec![delete("key"), put("a", "b")]), full));
    assert!(fits(&applied, full), "a retry gets its cached result");
}

#[test]
fn counter_keeps_its_expiry_and_reports_its_value_and_floor() {
    let mut harness = LedgerTestHarness::default();
    harness.write(vec![KvOperation::Put { key: bytes("n"), value: bytes("5"), expires_in_ms: Some(900) }]);
    harness.write(vec![add("n", 2, None)]);
    assert_eq!(harness.ledger.get(b"n").unwrap().expires, Some(LedgerTime(900)));
    let (_, error) = harness.expect_rejection(vec![add("n", -6, Some(3))]);
    assert_eq!(error, LedgerError::BelowFloor { value: 7, floor: 3 });
}

#[test]
fn failed_precondition_reports_the_revision_of_the_last_change() {
    let mut harness = LedgerTestHarness::default();
    for key in ["k", "other", "k", "other"] {
        harness.write(vec![put(key, "x")]);
    }
    let (_, error) = harness.expect_rejection(vec![require("k", KvPrecondition::ModRevision(2))]);
    assert_eq!(error, LedgerError::NotAsExpected { mod_revision: Some(3) });
}

#[test]
fn lost_revisions_are_skipped_even_if_the_clock_is_behind() {
    let mut ledger = Ledger::default();
    ledger.skip_lost_revisions(7);
    assert_eq!(ledger.revision(), 7000);
    ledger.skip_lost_revisions(3);
    assert_eq!(ledger.revision(), 7000 + FALLBACK_REVISION_SKIP);
}
