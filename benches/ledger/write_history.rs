//! Measures the cost of a full write history, in this process: apply time, memory, snapshot size and the time to decode
//! a snapshot, which is what the history adds to a restart.

use std::hint::black_box;

use image_cloud_base::time::now;
use image_cloud_core::ledger::DEDUP_TTL_MS;
use image_cloud_node::raft::replicated_state::ReplicatedState;
use image_cloud_node::raft::types::RaftCommand;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::ledger::{KvOperation, LedgerTime, LedgerWriteCommand};
use image_cloud_protocol::user::UnixMillis;
use rand::prelude::*;

use crate::load_generator::VALUE_BYTES;
use crate::support::{arg_or, describe_machine, format_verdict, memory_mib, quantile};

const REMEMBERED_WRITES: u64 = 100_000;
const WEEK_MS: u64 = 7 * 24 * 3_600_000;
/// Few keys, so that the key-value table does not hide the history's cost.
const KEYS: u64 = 1_000;
/// Writes per timing: few enough that an empty history stays small.
const TIMED_WRITES: u64 = 10_000;

#[derive(Clone)]
struct Replica {
    state: ReplicatedState,
    commit: u64,
}

impl Replica {
    /// Returns a replica that has all keys, and remembers no write.
    fn new(version: ClusterVersion) -> Replica {
        let mut replica = Replica { state: ReplicatedState::default(), commit: 0 };
        replica.fill(KEYS, 1);
        replica.apply(RaftCommand::SetVersion(version));
        replica
    }

    fn apply(&mut self, command: RaftCommand) {
        self.commit += 1;
        black_box(self.state.apply(self.commit, command, &mut Vec::new()));
    }

    /// Returns the next `count` log entries, each with one put.
    fn puts(&self, count: u64, interval_ms: u64) -> impl Iterator<Item = RaftCommand> + use<> {
        let start_ms = self.state.ledger().stamp().0;
        let mut random = SmallRng::seed_from_u64(self.commit);
        (1..=count).map(move |number| {
            let key = format!("k{}", number % KEYS).into();
            let put = KvOperation::Put { key, value: vec![b'v'; VALUE_BYTES].into(), expires_in_ms: None };
            entry(start_ms + number * interval_ms, vec![LedgerWriteCommand::kv(RequestId(random.random()), vec![put])])
        })
    }

    /// Applies `count` puts, and lets their results expire from the deduplication table.
    fn fill(&mut self, count: u64, interval_ms: u64) {
        for command in self.puts(count, interval_ms) {
            self.apply(command);
        }
        self.apply(entry(self.state.ledger().stamp().0 + 2 * DEDUP_TTL_MS, Vec::new()));
    }

    fn nanoseconds_per_write(&self) -> f64 {
        let mut replica = self.clone();
        let commands: Vec<RaftCommand> = self.puts(TIMED_WRITES, 1).collect();
        let started_at = now();
        for command in commands {
            replica.apply(command);
        }
        now().since(started_at).as_secs_f64() * 1e9 / TIMED_WRITES as f64
    }

    fn snapshot_mib(&self) -> f64 {
        codec::encode_snapshot(&self.state).unwrap().len() as f64 / f64::from(1 << 20)
    }

    fn decode_seconds(&self) -> f64 {
        let snapshot = codec::encode_snapshot(&self.state).unwrap();
        let started_at = now();
        black_box(ReplicatedState::from_snapshot(&snapshot).unwrap());
        now().since(started_at).as_secs_f64()
    }
}

fn entry(at_ms: u64, writes: Vec<LedgerWriteCommand>) -> RaftCommand {
    RaftCommand::Ledger { stamp: LedgerTime(at_ms), date: UnixMillis(at_ms), writes: writes.into() }
}

/// Measures the replicas in turns, and returns the median of each.
fn medians<const N: usize>(replicas: [&Replica; N], measure: fn(&Replica) -> f64) -> [f64; N] {
    let mut samples = replicas.map(|_| Vec::new());
    for _ in 0..arg_or("--rounds", 21) {
        for (replica, samples) in replicas.iter().zip(&mut samples) {
            samples.push(measure(replica));
        }
    }
    samples.map(|samples| quantile(&samples, 0.5))
}

fn print_cost(label: &str, cost: f64, limit: f64, unit: &str) {
    println!("{label}: {cost:.3} {unit}; {}", format_verdict(&format!("at most {limit}"), || cost <= limit));
}

pub fn run() {
    println!("{}; {REMEMBERED_WRITES} writes over a week, compared with none", describe_machine());
    let disabled = Replica::new(ClusterVersion(ClusterVersion::WRITE_HISTORY.0 - 1));
    let empty = Replica::new(ClusterVersion::WRITE_HISTORY);
    let mut full = Replica::new(ClusterVersion::WRITE_HISTORY);

    let memory_before = memory_mib(std::process::id());
    full.fill(REMEMBERED_WRITES, WEEK_MS / REMEMBERED_WRITES);
    print_cost("Memory", memory_mib(std::process::id()) - memory_before, 12.0, "MiB more");
    print_cost("Snapshot size", full.snapshot_mib() - empty.snapshot_mib(), 8.0, "MiB more");

    let [empty_seconds, full_seconds] = medians([&empty, &full], Replica::decode_seconds);
    print_cost("Snapshot decoding", full_seconds - empty_seconds, 0.1, "s more");

    let [disabled_ns, empty_ns, full_ns] = medians([&disabled, &empty, &full], Replica::nanoseconds_per_write);
    print_cost("Apply time", full_ns / empty_ns, 1.2, "times as long");
    println!("Per write: {full_ns:.0} ns (full history), {empty_ns:.0} ns (empty), {disabled_ns:.0} ns (version 12)");
}
