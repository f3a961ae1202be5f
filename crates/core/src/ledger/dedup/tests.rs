//! Tests that results stay retrievable for their TTL, from the memtable or a run, and that all replicas cache the same
//! results.

use std::collections::HashMap;

use image_cloud_protocol::codec;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// An operation on the deduplication table.
#[derive(Clone, Copy, Debug)]
enum DedupTestOperation {
    /// Advances time by this many milliseconds.
    Advance(u64),
    /// A request: caller, request ID and fingerprint.
    Request(u8, u8, RequestFingerprint),
    /// Restores the replica from its own snapshot.
    Restore,
}

fn random_operation(rng: &mut SmallRng) -> DedupTestOperation {
    match rng.random_range(0..15) {
        0..2 => DedupTestOperation::Advance(rng.random_range(0..9_000)),
        2 => DedupTestOperation::Restore,
        _ => DedupTestOperation::Request(rng.random_range(0..3), rng.random_range(0..60), rng.random_range(0..2)),
    }
}

fn caller(number: u8) -> CommandCaller {
    match number {
        0 => CommandCaller::Anyone,
        1 => CommandCaller::Administrator,
        _ => CommandCaller::User(image_cloud_protocol::id::UserId([7; 32])),
    }
}

/// Returns a result that is unique to `commit`.
fn result_for(commit: u64) -> LedgerCommandResult {
    let results = (0..commit % 3).map(|number| KvOperationResult::Sum(number as i64)).collect();
    LedgerCommandResult { commit, revision: commit, outcome: Ok(LedgerCommandOutput::Kv(results)) }
}

#[test]
fn results_are_retained_for_ttl_and_replicas_agree() {
    for seed in 0..64 {
        println!("seed {seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut dedup = DedupTable::default();
        // A replica that is never restored from a snapshot.
        let mut reference = DedupTable::default();
        let mut model: HashMap<(u8, u8), (u64, RequestFingerprint, u64)> = HashMap::new();
        let mut now = 0;
        for commit in 1..=rng.random_range(1..400) {
            match random_operation(&mut rng) {
                DedupTestOperation::Advance(milliseconds) => {
                    now += milliseconds;
                    for replica in [&mut dedup, &mut reference] {
                        replica.expire(LedgerTime(now), DEDUP_TTL_MS);
                    }
                }
                DedupTestOperation::Request(caller_index, number, fingerprint) => {
                    let (sender, id) = (caller(caller_index), RequestId([number; 16]));
                    let previous = model.get(&(caller_index, number)).copied();
                    match dedup.lookup(sender, id, fingerprint) {
                        DedupLookup::Miss => {
                            assert!(
                                previous.is_none_or(|(inserted_at, ..)| now > inserted_at + DEDUP_TTL_MS),
                                "result expired too early"
                            );
                            for replica in [&mut dedup, &mut reference] {
                                replica.insert(LedgerTime(now), sender, id, fingerprint, &result_for(commit));
                            }
                            model.insert((caller_index, number), (now, fingerprint, commit));
                        }
                        DedupLookup::Hit(cached) => {
                            assert_eq!(
                                previous.map(|(_, fingerprint, first_commit)| (fingerprint, result_for(first_commit))),
                                Some((fingerprint, cached))
                            );
                        }
                        DedupLookup::IdReused => {
                            assert!(previous.is_some_and(|(_, original, _)| original != fingerprint));
                        }
                    }
                }
                DedupTestOperation::Restore => dedup = codec::decode(&codec::encode(&dedup).unwrap()).unwrap(),
            }
            assert_eq!(dedup.size_bytes(), reference.size_bytes());
            assert_eq!(dedup.len(), reference.len());
        }
        assert!(dedup == reference, "replicas differ");
        assert_eq!(codec::encode(&dedup).unwrap(), codec::encode(&reference).unwrap());
        dedup.expire(LedgerTime(now + 2 * DEDUP_TTL_MS), DEDUP_TTL_MS);
        assert_eq!((dedup.len(), dedup.size_bytes()), (0, 0));
    }
}

/// Runs are binary-searched, so a corrupt snapshot with unsorted IDs must be rejected.
#[test]
fn unsorted_snapshot_is_rejected() {
    let mut dedup = DedupTable::default();
    for number in 1..=2u8 {
        dedup.insert(LedgerTime(1), CommandCaller::Anyone, RequestId([number; 16]), 0, &result_for(1));
    }
    let mut bytes = codec::encode(&dedup).unwrap();
    let second = bytes.windows(16).position(|window| window == [2; 16]).unwrap();
    bytes[second..second + 16].fill(1);
    assert!(codec::decode::<DedupTable>(&bytes).is_err());
}

/// A snapshot stores the results as a single map (the released format), independent of run boundaries. A clone is
/// unaffected by later inserts.
#[test]
fn runs_serialize_as_one_map() {
    let (mut table, mut map) = (DedupResultStore::default(), std::collections::BTreeMap::new());
    let mut clone = DedupResultStore::default();
    for number in 0..1_000u64 {
        let id: DedupId = blake3::hash(&number.to_be_bytes()).as_bytes()[..16].try_into().unwrap();
        table.insert(id, CachedWriteResult::new(number, &result_for(number)));
        map.insert(id, CachedWriteResult::new(number, &result_for(number)));
        if number % 100 == 2 {
            clone = table.clone();
        }
    }
    assert_eq!(codec::encode(&table).unwrap(), codec::encode(&map).unwrap());
    assert_eq!(clone.len(), 903);
    assert!(map.iter().all(|(id, cached)| table.get(id, RequestIdHash::new(id)).as_ref() == Some(cached)));
}

/// A new request costs one filter lookup per group, so there must be few groups. The group count equals the popcount of
/// the run count, and is one after `close`.
#[test]
fn runs_are_merged_into_few_groups() {
    let mut table = DedupResultStore::default();
    for number in 1..=400u64 {
        table.insert(u128::from(number).to_be_bytes(), CachedWriteResult::new(number, &result_for(number)));
        let runs = number as usize / 4;
        assert_eq!(table.group_and_run_counts(), (runs.count_ones() as usize, runs));
    }
    table.close();
    assert_eq!(table.group_and_run_counts(), (1, 100));
    assert_eq!(table.len(), 400);
}
