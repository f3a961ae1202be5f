//! Tests that results stay retrievable for their TTL, from the memtable or a run, and that all replicas cache the same
//! results.

use std::collections::HashMap;

use image_cloud_base::protocol::codec;
use proptest::prelude::*;

use super::*;

/// An operation on the deduplication table.
#[derive(Clone, Copy, Debug)]
enum Event {
    /// Advances time by this many milliseconds.
    Pass(u64),
    /// A request: caller, request ID and fingerprint.
    Ask(u8, u8, Content),
    /// Restores the replica from its own snapshot.
    Restore,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        2 => (0..9_000u64).prop_map(Event::Pass),
        12 => (0..3u8, 0..60u8, 0..2 as Content).prop_map(|(caller, id, content)| Event::Ask(caller, id, content)),
        1 => Just(Event::Restore),
    ];
    proptest::collection::vec(event, 1..400)
}

fn caller(number: u8) -> Caller {
    match number {
        0 => Caller::Anyone,
        1 => Caller::Administrator,
        _ => Caller::User(image_cloud_base::id::UserId([7; 32])),
    }
}

/// Returns a result that is unique to `commit`.
fn answer(commit: u64) -> Answer {
    let results = (0..commit % 3).map(|number| KvResult::Sum(number as i64)).collect();
    Answer { commit, revision: commit, outcome: Ok(Done::Kv(results)) }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn answers_are_found_for_their_time_and_replicas_stay_equal(events in events()) {
        let mut answers = Answers::default();
        // A replica that is never restored from a snapshot.
        let mut other = Answers::default();
        let mut known: HashMap<(u8, u8), (u64, Content, u64)> = HashMap::new();
        let mut now = 0;
        for (event, commit) in events.into_iter().zip(1..) {
            match event {
                Event::Pass(milliseconds) => {
                    now += milliseconds;
                    for replica in [&mut answers, &mut other] {
                        replica.forget(Stamp(now), ANSWERS_KEPT_MS);
                    }
                }
                Event::Ask(by, number, content) => {
                    let (who, id) = (caller(by), RequestId([number; 16]));
                    let before = known.get(&(by, number)).copied();
                    match answers.find(who, id, content) {
                        Known::New => {
                            prop_assert!(before.is_none_or(|(at, ..)| now > at + ANSWERS_KEPT_MS), "forgotten too early");
                            for replica in [&mut answers, &mut other] {
                                replica.keep(Stamp(now), who, id, content, &answer(commit));
                            }
                            known.insert((by, number), (now, content, commit));
                        }
                        Known::Answered(found) => {
                            prop_assert_eq!(before.map(|(_, content, first)| (content, answer(first))), Some((content, found)));
                        }
                        Known::OtherContent => prop_assert!(before.is_some_and(|(_, other, _)| other != content)),
                    }
                }
                Event::Restore => answers = codec::decode(&codec::encode(&answers).unwrap()).unwrap(),
            }
            prop_assert_eq!(answers.size_bytes(), other.size_bytes());
            prop_assert_eq!(answers.len(), other.len());
        }
        prop_assert!(answers == other, "replicas differ");
        prop_assert_eq!(codec::encode(&answers).unwrap(), codec::encode(&other).unwrap());
        answers.forget(Stamp(now + 2 * ANSWERS_KEPT_MS), ANSWERS_KEPT_MS);
        prop_assert_eq!((answers.len(), answers.size_bytes()), (0, 0));
    }
}

/// Runs are binary-searched, so a corrupt snapshot with unsorted IDs must be rejected.
#[test]
fn answers_out_of_order_are_refused() {
    let mut answers = Answers::default();
    for number in 1..=2u8 {
        answers.keep(Stamp(1), Caller::Anyone, RequestId([number; 16]), 0, &answer(1));
    }
    let mut bytes = codec::encode(&answers).unwrap();
    let second = bytes.windows(16).position(|window| window == [2; 16]).unwrap();
    bytes[second..second + 16].fill(1);
    assert!(codec::decode::<Answers>(&bytes).is_err());
}

/// A snapshot stores the results as a single map (the released format), independent of run boundaries. A clone is
/// unaffected by later inserts.
#[test]
fn runs_are_written_as_one_map() {
    let (mut table, mut map) = (AnswerTable::default(), std::collections::BTreeMap::new());
    let mut clone = AnswerTable::default();
    for number in 0..1_000u64 {
        let id: Id = blake3::hash(&number.to_be_bytes()).as_bytes()[..16].try_into().unwrap();
        table.insert(id, StoredAnswer::new(number, &answer(number)));
        map.insert(id, StoredAnswer::new(number, &answer(number)));
        if number % 100 == 2 {
            clone = table.clone();
        }
    }
    assert_eq!(codec::encode(&table).unwrap(), codec::encode(&map).unwrap());
    assert_eq!(clone.len(), 903);
    assert!(map.iter().all(|(id, kept)| table.get(id, Hash::of(id)).as_ref() == Some(kept)));
}

/// A new request costs one filter lookup per group, so there must be few groups. The group count equals the popcount of
/// the run count, and is one after `close`.
#[test]
fn runs_are_merged_into_few_groups() {
    let mut table = AnswerTable::default();
    for number in 1..=400u64 {
        table.insert(u128::from(number).to_be_bytes(), StoredAnswer::new(number, &answer(number)));
        let runs = number as usize / 4;
        assert_eq!(table.groups_and_runs(), (runs.count_ones() as usize, runs));
    }
    table.close();
    assert_eq!(table.groups_and_runs(), (1, 100));
    assert_eq!(table.len(), 400);
}
