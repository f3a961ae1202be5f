//! Self-tests of the linearizability checkers. Both the commit-index checker and the search checker must accept a
//! correct store's histories and detect every injected bug. Otherwise a passing `linearizability` or `raft_simulation`
//! run would prove nothing.

use bytes::Bytes;
use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_protocol::ledger::{KvOperation, KvOperationResult, KvPrecondition};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sim::history::reference_store::ReferenceKvStore;
use sim::history::{
    KvRequest, KvResponse, KvResponsePayload, LinearizabilityError, NEVER, RecordedKvCall, check_by_commit_index,
    check_by_search,
};

const COUNTER: &str = "counter";
const KEYS: [&str; 3] = ["a", "b", "c"];
/// Microseconds between log entries.
const TICK_MICROS: u64 = 100;

/// A bug injected into the simulated store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedStoreBug {
    NoBug,
    /// A read returns a state that was overwritten before the read started.
    StaleRead,
    /// A decrement is applied a second time, as if deduplication had failed.
    DoubleDecrement,
    /// An acknowledged write is lost.
    LostWrite,
}

struct SimWorkloadConfig {
    clients: usize,
    calls: usize,
    /// Probability that a write's outcome is unknown to its client.
    unknown_probability: f64,
}

const SMALL_WORKLOAD: SimWorkloadConfig = SimWorkloadConfig { clients: 4, calls: 60, unknown_probability: 0.04 };

struct PendingKvCall {
    call: usize,
    /// The tick in which the store applies the call, or `None` if the request is lost.
    due: Option<u64>,
    /// Whether the client receives the response.
    gets_response: bool,
}

/// Simulates a store that commits one entry per tick, and returns the history seen by its clients. The last call lists
/// all keys. Returns `None` if there was no opportunity to inject the bug.
fn simulate_store(seed: u64, workload: &SimWorkloadConfig, bug: InjectedStoreBug) -> Option<Vec<RecordedKvCall>> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut states = vec![ReferenceKvStore::default()];
    let mut calls: Vec<RecordedKvCall> = Vec::new();
    let mut pending: Vec<PendingKvCall> = Vec::new();
    let mut free_at = vec![0; workload.clients];
    let mut duplicate: Option<(u64, Vec<KvOperation>)> = None;
    let mut is_injected = bug == InjectedStoreBug::NoBug;
    let inject_after = workload.calls / 4;
    while calls.len() < workload.calls || !pending.is_empty() || duplicate.is_some() {
        let commit = states.len() as u64;
        let tick = commit * TICK_MICROS;
        #[expect(clippy::needless_range_loop, reason = "the index is the client ID")]
        for client in 0..workload.clients {
            if free_at[client] >= tick || calls.len() >= workload.calls || rng.random_bool(0.3) {
                continue;
            }
            let start = free_at[client].max(tick - TICK_MICROS) + rng.random_range(1..TICK_MICROS);
            let mut request = random_request(&mut rng, calls.len());
            if bug == InjectedStoreBug::LostWrite
                && matches!(&request, KvRequest::Write(operations) if is_delete(operations))
            {
                // A delete after the lost write would hide the loss.
                request = KvRequest::Get(Bytes::from(COUNTER));
            }
            let is_write = matches!(request, KvRequest::Write(_));
            let is_unknown = is_write && rng.random_bool(workload.unknown_probability);
            let is_delivered = !is_unknown || rng.random_bool(0.5);
            let delay = rng.random_range(1..if is_unknown { 20 } else { 4 });
            pending.push(PendingKvCall {
                call: calls.len(),
                due: is_delivered.then_some(commit + delay),
                gets_response: !is_unknown,
            });
            calls.push(RecordedKvCall { client, start, end: NEVER, request, response: None });
            // A client without a response times out and continues as a new logical client.
            free_at[client] = if is_unknown { tick + 10 * TICK_MICROS } else { NEVER };
        }
        let mut state = states.last().unwrap().clone();
        let (due, later): (Vec<_>, Vec<_>) = pending.into_iter().partition(|pending| pending.due == Some(commit));
        let (writes, reads): (Vec<_>, Vec<_>) =
            due.into_iter().partition(|pending| matches!(calls[pending.call].request, KvRequest::Write(_)));
        pending = later.into_iter().filter(|pending| pending.due.is_some()).collect();
        if let Some((_, operations)) = duplicate.take_if(|(due, _)| *due <= commit) {
            is_injected |= state.write(&operations).is_ok();
        }
        for PendingKvCall { call, gets_response, .. } in writes.into_iter().chain(reads) {
            let RecordedKvCall { request, start, .. } = &calls[call];
            let before = state.clone();
            let result = state.execute(request);
            let mut response = KvResponse { commit, revision: state.revision, payload: result };
            let is_mutation = response.payload.is_change();
            if let (false, true, KvRequest::Write(operations)) =
                (is_injected, gets_response && call > inject_after, request)
            {
                let is_decrement = matches!(operations[..], [KvOperation::Add { by: ..0, .. }]);
                match bug {
                    InjectedStoreBug::DoubleDecrement if is_mutation && is_decrement && duplicate.is_none() => {
                        duplicate = Some((commit + 5, operations.clone()));
                    }
                    InjectedStoreBug::LostWrite
                        if is_mutation && matches!(operations[..], [KvOperation::Put { .. }]) =>
                    {
                        (state, is_injected) = (before, true);
                    }
                    _ => {}
                }
            }
            if let (InjectedStoreBug::StaleRead, false, KvRequest::Get(key)) = (bug, is_injected, request) {
                // Pick a state whose response had arrived by then (responses take up to three entries). A key's version
                // only grows until the key is deleted, so no ordering can explain a lower version.
                let completed_commit = (start / TICK_MICROS).saturating_sub(4) as usize;
                let read_at = |state: &ReferenceKvStore| state.clone().execute(&KvRequest::Get(key.clone()));
                let KvResponsePayload::Found(current) = read_at(&states[completed_commit]) else { continue };
                let old = (1..completed_commit).rev().find_map(|commit| match read_at(&states[commit]) {
                    KvResponsePayload::Found(old) if is_older(&old, &current) => {
                        Some((commit as u64, KvResponsePayload::Found(old)))
                    }
                    _ => None,
                });
                if let Some((stale_commit, result)) = old {
                    let reports_true_commit = rng.random_bool(0.5);
                    let (commit, revision) = if reports_true_commit {
                        (stale_commit, states[stale_commit as usize].revision)
                    } else {
                        (commit, response.revision)
                    };
                    (response, is_injected) = (KvResponse { commit, revision, payload: result }, true);
                }
            }
            let RecordedKvCall { client, response: response_slot, end, .. } = &mut calls[call];
            if gets_response {
                *response_slot = Some(response);
                *end = tick + rng.random_range(1..3 * TICK_MICROS);
                free_at[*client] = *end;
            }
        }
        states.push(state);
    }
    let commit = states.len() as u64;
    let mut state = states.last().unwrap().clone();
    let response = Some(KvResponse { commit, revision: state.revision, payload: state.execute(&KvRequest::List) });
    let start = (commit + 100) * TICK_MICROS;
    calls.push(RecordedKvCall { client: 0, start, end: start + 1, request: KvRequest::List, response });
    is_injected.then_some(calls)
}

fn is_delete(operations: &[KvOperation]) -> bool {
    matches!(operations, [KvOperation::Delete { .. }])
}

fn is_older(old: &[(Bytes, sim::history::VersionedValue)], current: &[(Bytes, sim::history::VersionedValue)]) -> bool {
    match (old, current) {
        ([(_, old)], [(_, current)]) => old.create_revision == current.create_revision && old.version < current.version,
        _ => false,
    }
}

fn random_request(rng: &mut SmallRng, index: usize) -> KvRequest {
    let key = Bytes::from(KEYS[rng.random_range(0..KEYS.len())]);
    let value = Bytes::from(format!("v{index}"));
    let counter = Bytes::from(COUNTER);
    let put = KvOperation::Put { key: key.clone(), value, expires_in_ms: None };
    let by = -(index as i64 + 1);
    match rng.random_range(0..20) {
        0..6 => KvRequest::Get(key),
        6..7 => KvRequest::List,
        7..11 => KvRequest::Write(vec![put]),
        11..12 => KvRequest::Write(vec![KvOperation::Delete { key }]),
        12..14 => KvRequest::Write(vec![KvOperation::Require { key, expect: KvPrecondition::Absent }, put]),
        14..17 => KvRequest::Write(vec![KvOperation::Add { key: counter, by, floor: None }]),
        17..18 => KvRequest::Write(vec![KvOperation::Add { key: counter, by, floor: Some(-300) }]),
        18..19 => KvRequest::Write(vec![put, KvOperation::Add { key: counter, by, floor: None }]),
        _ => KvRequest::Get(counter),
    }
}

fn run_both_checkers(calls: &[RecordedKvCall]) -> [Result<(), LinearizabilityError>; 2] {
    [check_by_commit_index::check(calls).map(drop), check_by_search::check(calls)]
}

/// Both checkers accept a correct store's histories, including writes with unknown outcomes.
#[test]
fn correct_histories_are_accepted() {
    let mut unknown_applied = 0;
    for seed in 0..300 {
        let calls = simulate_store(seed, &SMALL_WORKLOAD, InjectedStoreBug::NoBug).unwrap();
        let summary =
            check_by_commit_index::check(&calls).unwrap_or_else(|error| panic!("seed {seed} by index: {error}"));
        check_by_search::check(&calls).unwrap_or_else(|error| panic!("seed {seed} by search: {error}"));
        unknown_applied += summary.unknown_applied;
    }
    assert!(unknown_applied > 100, "too few applied writes with unknown outcomes: {unknown_applied}");
}

/// Both checkers detect every stale read, double decrement and lost write.
#[test]
fn injected_bugs_are_detected() {
    let seeds = quick_or_thorough(40, 200);
    for bug in [InjectedStoreBug::StaleRead, InjectedStoreBug::DoubleDecrement, InjectedStoreBug::LostWrite] {
        let mut histories = 0;
        for seed in 0..seeds {
            // Disable unknown outcomes, since such a write could happen to explain the anomaly.
            let Some(calls) =
                simulate_store(seed, &SimWorkloadConfig { unknown_probability: 0.0, ..SMALL_WORKLOAD }, bug)
            else {
                continue;
            };
            histories += 1;
            for (checker, result) in ["by index", "by search"].iter().zip(run_both_checkers(&calls)) {
                assert!(result.is_err(), "seed {seed}: {bug:?} was not detected {checker}: {calls:#?}");
            }
        }
        assert!(histories > seeds / 2, "{bug:?} was injected into only {histories} histories");
    }
}

/// Long histories are checked, with or without unknown outcomes, and one bug among 10,000 calls is detected.
#[test]
fn long_histories_are_checked() {
    let workload = SimWorkloadConfig { clients: 50, calls: 10_000, unknown_probability: 0.005 };
    let calls = simulate_store(1, &workload, InjectedStoreBug::NoBug).unwrap();
    let summary = check_by_commit_index::check(&calls).unwrap();
    assert!(summary.unknown_applied > 5, "{summary:?}");
    for bug in [InjectedStoreBug::StaleRead, InjectedStoreBug::DoubleDecrement, InjectedStoreBug::LostWrite] {
        let calls = simulate_store(2, &SimWorkloadConfig { unknown_probability: 0.0, ..workload }, bug).unwrap();
        println!("{}", check_by_commit_index::check(&calls).unwrap_err());
    }
}

fn new_call(
    start: u64,
    end: u64,
    request: KvRequest,
    response: Option<(u64, u64, KvResponsePayload)>,
) -> RecordedKvCall {
    let response = response.map(|(commit, revision, result)| KvResponse { commit, revision, payload: result });
    RecordedKvCall { client: 0, start, end, request, response }
}

/// A write with an unknown outcome may take effect immediately, late or never, but not before its invocation, twice or
/// partially.
#[test]
fn indeterminate_write_applies_at_most_once() {
    let key = Bytes::from("k");
    let (one, two) = (Bytes::from("1"), Bytes::from("2"));
    let other_key = Bytes::from("other");
    let put = |value: &Bytes| KvOperation::Put { key: key.clone(), value: value.clone(), expires_in_ms: None };
    let first = new_call(
        0,
        1,
        KvRequest::Write(vec![put(&one)]),
        Some((1, 1, KvResponsePayload::Applied(vec![KvOperationResult::Put]))),
    );
    let both_keys =
        vec![put(&two), KvOperation::Put { key: other_key.clone(), value: two.clone(), expires_in_ms: None }];
    let unknown_write = |start| new_call(start, NEVER, KvRequest::Write(both_keys.clone()), None);
    let key_state = |value: &Bytes, create_revision, mod_revision, version| sim::history::VersionedValue {
        value: value.clone(),
        create_revision,
        mod_revision,
        version,
    };
    let read = |start, commit, revision, items: Vec<(&Bytes, sim::history::VersionedValue)>| {
        let items = items.into_iter().map(|(key, state)| (key.clone(), state)).collect();
        new_call(start, start + 1, KvRequest::List, Some((commit, revision, KvResponsePayload::Found(items))))
    };
    let read_old = |start| read(start, 1, 1, vec![(&key, key_state(&one, 1, 1, 1))]);
    let read_new =
        |start| read(start, 2, 2, vec![(&key, key_state(&two, 1, 2, 2)), (&other_key, key_state(&two, 2, 2, 1))]);
    let read_partial = |start| read(start, 2, 2, vec![(&key, key_state(&two, 1, 2, 2))]);
    let read_duplicated =
        |start| read(start, 3, 3, vec![(&key, key_state(&two, 1, 3, 3)), (&other_key, key_state(&two, 2, 3, 2))]);
    let cases = [
        ("never", true, vec![first.clone(), unknown_write(2), read_old(4), read_old(9)]),
        ("immediately", true, vec![first.clone(), unknown_write(2), read_new(4), read_new(9)]),
        ("late", true, vec![first.clone(), unknown_write(2), read_old(4), read_new(9)]),
        ("applied, then reverted", false, vec![first.clone(), unknown_write(2), read_new(4), read_old(9)]),
        (
            "applied, then reverted at the next commit index",
            false,
            vec![first.clone(), unknown_write(2), read_new(4), read(9, 2, 1, vec![(&key, key_state(&one, 1, 1, 1))])],
        ),
        ("too early", false, vec![first.clone(), read_new(4), unknown_write(7)]),
        ("partially", false, vec![first.clone(), unknown_write(2), read_partial(4)]),
        ("twice", false, vec![first.clone(), unknown_write(2), read_duplicated(4)]),
        ("twice, by two calls", true, vec![first, unknown_write(2), unknown_write(3), read_duplicated(5)]),
    ];
    for (case, is_valid, calls) in cases {
        for (checker, result) in ["by index", "by search"].iter().zip(run_both_checkers(&calls)) {
            assert_eq!(result.is_ok(), is_valid, "{case}, {checker}: {result:?}");
        }
    }
}

/// Models two of three nodes crashing: 50 clients time out together, and a third of their writes were applied in some
/// order. The checker must find that order or an equivalent one, and must reject a history with an extra write that no
/// client issued.
#[test]
fn concurrent_indeterminate_writes_are_linearized() {
    for seed in 0..testkit::env_or("HISTORY_SEEDS", 1) {
        let (calls, invalid) = mass_timeout_histories(seed);
        check_by_commit_index::check(&calls).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let error = check_by_commit_index::check(&invalid).expect_err("a phantom write should be rejected");
        assert!(!error.0.starts_with("undecided"), "seed {seed}: {error}");
    }
}

/// Returns two histories in which 50 calls time out together. In the second, the store also applied a write that no
/// client issued.
fn mass_timeout_histories(seed: u64) -> (Vec<RecordedKvCall>, Vec<RecordedKvCall>) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let writes: Vec<_> = (0..50).map(|client| random_write(&mut rng, client)).collect();
    let mut applied: Vec<usize> = (0..50).collect();
    applied.sort_by_cached_key(|_| rng.random::<u64>());
    applied.truncate(rng.random_range(12..18));
    let later: Vec<_> = (50..150).map(|client| random_write(&mut rng, client)).collect();
    let history = |phantom_write: Option<Vec<KvOperation>>| {
        let mut model = ReferenceKvStore::default();
        let mut calls: Vec<RecordedKvCall> = Vec::new();
        for operations in &writes {
            calls.push(new_call(1, NEVER, KvRequest::Write(operations.clone()), None));
        }
        for operations in applied.iter().map(|index| &writes[*index]).chain(&phantom_write) {
            drop(model.write(operations));
        }
        let keys = (0..8).map(|index| format!("k{index}")).chain(["n0".to_owned(), "n1".to_owned()]);
        let reads = keys.map(|key| KvRequest::Get(Bytes::from(key)));
        let later_requests =
            later.iter().map(|operations| KvRequest::Write(operations.clone())).chain([KvRequest::List]);
        for (position, request) in reads.chain(later_requests).enumerate() {
            let result = model.execute(&request);
            let commit = if matches!(request, KvRequest::Get(_)) { 1 } else { 2 + position as u64 };
            let start = 1000 + position as u64 * 2;
            calls.push(new_call(start, start + 1, request, Some((commit, model.revision, result))));
        }
        calls
    };
    let phantom_write =
        KvOperation::Put { key: Bytes::from("k0"), value: Bytes::from("never written"), expires_in_ms: None };
    (history(None), history(Some(vec![phantom_write])))
}

/// Generates a write with the same distribution as the clients in `linearizability`.
fn random_write(rng: &mut SmallRng, client: usize) -> Vec<KvOperation> {
    let key = Bytes::from(format!("k{}", rng.random_range(0..8)));
    let value = Bytes::from(format!("{client}-0"));
    let put = KvOperation::Put { key: key.clone(), value, expires_in_ms: None };
    let counter = Bytes::from(format!("n{}", rng.random_range(0..2)));
    let add = KvOperation::Add { key: counter, by: rng.random_range(-5..=5), floor: Some(-20) };
    match rng.random_range(8..20) {
        8..11 => vec![put],
        11 => vec![KvOperation::Delete { key }],
        12..15 => vec![KvOperation::Require { key, expect: KvPrecondition::Absent }, put],
        15..17 => vec![put, add, KvOperation::Delete { key: Bytes::from(format!("{}-gone", client % 8)) }],
        _ => vec![add],
    }
}
