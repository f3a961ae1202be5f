//! Prints each system's median results side by side, with ratios and their targets. Each ratio is the median of the
//! per-round ratios: a shared machine's speed varies from minute to minute, but affects both systems in a round
//! equally.

use std::collections::BTreeMap;
use std::fmt;

use crate::clusters::{BenchmarkedSystem, OTHER_BUILD};
use crate::load_generator::KvBenchMeasurement;
use crate::support::{format_verdict, quantile};

/// A report row: scenario, label, metric accessor and the target ratio of our result to etcd's.
type EtcdComparisonRow = (&'static str, &'static str, fn(&KvBenchMeasurement) -> f64, Option<BenchTargetRatio>);

enum BenchTargetRatio {
    AtLeast(f64),
    AtMost(f64),
}

use BenchTargetRatio::{AtLeast, AtMost};

/// Target ratio against systems other than etcd.
const PARITY_RATIO: f64 = 1.0;

const REPORT_ROWS: [EtcdComparisonRow; 31] = [
    ("put-1", "durable puts/s, 1 client", throughput, Some(AtLeast(1.0))),
    ("put-16", "durable puts/s, 16 clients", throughput, Some(AtLeast(1.0))),
    ("put-64", "durable puts/s, 64 clients", throughput, Some(AtLeast(3.0))),
    ("put-256", "durable puts/s, 256 clients", throughput, Some(AtLeast(3.0))),
    ("large-64", "durable 10 KiB puts/s, 64 clients", throughput, Some(AtLeast(1.0))),
    ("put-1", "put latency p50 (ms), 1 client", p50, Some(AtMost(0.75))),
    ("put-16", "put latency p50 (ms), 16 clients", p50, None),
    ("put-64", "put latency p50 (ms), 64 clients", p50, None),
    ("put-256", "put latency p50 (ms), 256 clients", p50, None),
    ("put-1", "server CPU s per 10,000 puts, 1 client", KvBenchMeasurement::cpu_per_10k, Some(AtMost(0.5))),
    ("put-16", "server CPU s per 10,000 puts, 16 clients", KvBenchMeasurement::cpu_per_10k, Some(AtMost(0.5))),
    ("put-64", "server CPU s per 10,000 puts, 64 clients", KvBenchMeasurement::cpu_per_10k, Some(AtMost(0.5))),
    ("put-256", "server CPU s per 10,000 puts, 256 clients", KvBenchMeasurement::cpu_per_10k, Some(AtMost(0.5))),
    ("put-256", "max node memory under load (MiB)", |measurement| measurement.memory_mib, Some(AtMost(1.0 / 3.0))),
    ("sum-64", "counter increments/s, 64 clients", throughput, Some(AtLeast(60.0))),
    ("hot-16", "decrements/s with a floor, 16 clients", throughput, Some(AtLeast(60.0))),
    ("hot-64", "decrements/s with a floor, 64 clients", throughput, Some(AtLeast(60.0))),
    ("hot-64", "attempts per decrement, 64 clients", |measurement| measurement.attempts, None),
    ("read-64", "linearizable reads/s, 64 clients", throughput, Some(AtLeast(2.5))),
    ("read-256", "linearizable reads/s, 256 clients", throughput, Some(AtLeast(2.5))),
    ("read-64", "server CPU s per 10,000 reads, 64 clients", KvBenchMeasurement::cpu_per_10k, None),
    ("old-64", "stale reads/s, 64 clients", throughput, Some(AtLeast(1.0))),
    ("alone-put-64", "durable puts/s, 64 connections", throughput, Some(AtLeast(1.0))),
    ("alone-read-64", "linearizable reads/s, 64 connections", throughput, Some(AtLeast(1.0))),
    ("mixed-64", "mixed ops/s (90% reads), 64 clients", throughput, Some(AtLeast(1.0))),
    ("view-64", "views/s of one image, 64 clients", throughput, Some(AtLeast(20.0))),
    ("view-64", "server CPU s per 10,000 views, 64 clients", KvBenchMeasurement::cpu_per_10k, None),
    ("put-256", "client CPU share, puts, 256 clients", KvBenchMeasurement::client_cpu_share, None),
    ("read-64", "client CPU share, reads", KvBenchMeasurement::client_cpu_share, None),
    ("dead-put-64", "durable puts/s, 64 clients, one node down", throughput, Some(AtLeast(3.0))),
    ("dead-read-64", "linearizable reads/s, one node down", throughput, Some(AtLeast(2.5))),
];

fn throughput(measurement: &KvBenchMeasurement) -> f64 {
    measurement.throughput
}

fn p50(measurement: &KvBenchMeasurement) -> f64 {
    measurement.p50_ms
}

/// Measurements from all rounds.
pub struct BenchResultTable {
    names: Vec<&'static str>,
    /// Keyed by system and scenario, then by round.
    measurements: BTreeMap<(usize, &'static str), BTreeMap<usize, KvBenchMeasurement>>,
}

impl BenchResultTable {
    pub fn new(systems: &[BenchmarkedSystem]) -> BenchResultTable {
        BenchResultTable { names: systems.iter().map(BenchmarkedSystem::name).collect(), measurements: BTreeMap::new() }
    }

    pub fn add(&mut self, round: usize, system: usize, scenario: &'static str, measurement: KvBenchMeasurement) {
        self.measurements.entry((system, scenario)).or_default().insert(round, measurement);
    }

    /// Prints the CPU cost of a view relative to a plain write plus the view's public-key operations, if both scenarios
    /// were measured. `crypto_cpu` is the cost of those operations. It is measured only once, so this is a ratio of
    /// medians.
    pub fn print_view_overhead(&self, crypto_cpu: f64) {
        let cost = |scenario| self.cell(0, scenario, KvBenchMeasurement::cpu_per_10k).map(|(median, _)| median);
        let (Some(view), Some(put)) = (cost("view-64"), cost("alone-put-64")) else { return };
        let ratio = view / (put + crypto_cpu);
        println!(
            "server CPU per view, 64 clients: {ratio:.2}x the cost of a plain write ({put:.2}) plus one signature \
             check and one key seal ({crypto_cpu:.2} s per 10,000)  {}",
            AtMost(1.3).verdict(ratio)
        );
    }

    /// Prints the fraction of each system's throughput that remains with one node down.
    pub fn print_degraded_throughput(&self) {
        for (system, name) in self.names.iter().enumerate() {
            for (dead, alive, operation) in [("dead-put-64", "put-64", "puts"), ("dead-read-64", "read-64", "reads")] {
                let rows = self.measurements.get(&(system, dead)).zip(self.measurements.get(&(system, alive)));
                let Some((dead, alive)) = rows else { continue };
                let per_round =
                    dead.iter().filter_map(|(round, dead)| Some(dead.throughput / alive.get(round)?.throughput));
                let ratio = quantile(&per_round.collect::<Vec<_>>(), 0.5);
                let target = if system == 0 { AtLeast(0.9).verdict(ratio) } else { String::new() };
                println!("{name}: {operation}/s with one node down: {ratio:.2}x the three-node rate  {target}");
            }
        }
    }

    /// Returns the median across rounds, and its display text in the form `median [min-max]`.
    fn cell(
        &self,
        system: usize,
        scenario: &'static str,
        metric: fn(&KvBenchMeasurement) -> f64,
    ) -> Option<(f64, String)> {
        let rounds: Vec<f64> = self.measurements.get(&(system, scenario))?.values().map(metric).collect();
        let [min, median, max] = [0.0, 0.5, 1.0].map(|fraction| quantile(&rounds, fraction));
        let text = format!("{} [{}-{}]", format_compact(median), format_compact(min), format_compact(max));
        Some((median, text))
    }

    /// Returns our result divided by the other system's, as the median over the rounds that measured both.
    fn ratio(&self, system: usize, scenario: &'static str, metric: fn(&KvBenchMeasurement) -> f64) -> Option<f64> {
        let (ours, theirs) = (self.measurements.get(&(0, scenario))?, self.measurements.get(&(system, scenario))?);
        let per_round = ours.iter().filter_map(|(round, ours)| Some(metric(ours) / metric(theirs.get(round)?)));
        let ratios: Vec<f64> = per_round.collect();
        (!ratios.is_empty()).then(|| quantile(&ratios, 0.5))
    }
}

fn format_compact(number: f64) -> String {
    match number {
        number if number >= 100.0 => format!("{number:.0}"),
        number if number >= 10.0 => format!("{number:.1}"),
        number => format!("{number:.2}"),
    }
}

impl fmt::Display for BenchResultTable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:<46} {:>24}", "", self.names[0])?;
        for name in &self.names[1..] {
            write!(formatter, " {name:>24} {:>7}", "ratio")?;
        }
        writeln!(formatter)?;
        for (scenario, label, metric, target) in &REPORT_ROWS {
            let Some((_, our_text)) = self.cell(0, scenario, *metric) else { continue };
            write!(formatter, "{label:<46} {our_text:>24}")?;
            let mut verdicts = Vec::new();
            for (system, name) in self.names.iter().enumerate().skip(1) {
                let their_text = self.cell(system, scenario, *metric).map(|(_, text)| text).unwrap_or_default();
                match self.ratio(system, scenario, *metric) {
                    Some(ratio) => {
                        write!(formatter, " {their_text:>24} {ratio:>7.2}")?;
                        if *name != OTHER_BUILD {
                            verdicts.extend(target.as_ref().map(|target| target.for_system(name).verdict(ratio)));
                        }
                    }
                    None => write!(formatter, " {their_text:>24} {:>7}", "")?,
                }
            }
            writeln!(formatter, "  {}", verdicts.join("; "))?;
        }
        Ok(())
    }
}

impl BenchTargetRatio {
    /// Returns the target against `system`: this row's own target for etcd, and parity for any other system.
    fn for_system(&self, system: &str) -> BenchTargetRatio {
        match *self {
            AtLeast(limit) => AtLeast(if system == "etcd" { limit } else { PARITY_RATIO }),
            AtMost(limit) => AtMost(if system == "etcd" { limit } else { PARITY_RATIO }),
        }
    }

    fn verdict(&self, ratio: f64) -> String {
        let (sign, limit, is_met) = match *self {
            AtLeast(limit) => (">=", limit, ratio >= limit),
            AtMost(limit) => ("<=", limit, ratio <= limit),
        };
        format_verdict(&format!("{sign} {limit:.2}"), || is_met)
    }
}
