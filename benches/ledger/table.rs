//! Prints each system's median results side by side, with ratios and their targets. Each ratio is the median of the
//! per-round ratios: a shared machine's speed varies from minute to minute, but affects both systems in a round
//! equally.

use std::collections::BTreeMap;
use std::fmt;

use crate::load::Figures;
use crate::servers::{OTHER_BUILD, System};
use crate::support::{quantile, verdict};

/// A report row: scenario, label, metric accessor and the target ratio of our result to etcd's.
type Line = (&'static str, &'static str, fn(&Figures) -> f64, Option<Target>);

enum Target {
    AtLeast(f64),
    AtMost(f64),
}

use Target::{AtLeast, AtMost};

/// Target ratio against systems other than etcd.
const AHEAD: f64 = 1.0;

const LINES: [Line; 31] = [
    ("put-1", "durable puts/s, 1 client", per_second, Some(AtLeast(1.0))),
    ("put-16", "durable puts/s, 16 clients", per_second, Some(AtLeast(1.0))),
    ("put-64", "durable puts/s, 64 clients", per_second, Some(AtLeast(3.0))),
    ("put-256", "durable puts/s, 256 clients", per_second, Some(AtLeast(3.0))),
    ("large-64", "the same of 10 KiB, 64 clients", per_second, Some(AtLeast(1.0))),
    ("put-1", "p50 of a put in ms, 1 client", p50, Some(AtMost(0.75))),
    ("put-16", "p50 of a put in ms, 16 clients", p50, None),
    ("put-64", "p50 of a put in ms, 64 clients", p50, None),
    ("put-256", "p50 of a put in ms, 256 clients", p50, None),
    ("put-1", "server CPU s per 10,000 puts, 1 client", Figures::cpu_per_10k, Some(AtMost(0.5))),
    ("put-16", "server CPU s per 10,000 puts, 16 clients", Figures::cpu_per_10k, Some(AtMost(0.5))),
    ("put-64", "server CPU s per 10,000 puts, 64 clients", Figures::cpu_per_10k, Some(AtMost(0.5))),
    ("put-256", "server CPU s per 10,000 puts, 256 clients", Figures::cpu_per_10k, Some(AtMost(0.5))),
    ("put-256", "MiB per node (the largest), loaded", |figures| figures.memory_mib, Some(AtMost(1.0 / 3.0))),
    ("sum-64", "adds/s to one counter, 64 clients", per_second, Some(AtLeast(60.0))),
    ("hot-16", "the same, never below zero, 16 clients", per_second, Some(AtLeast(60.0))),
    ("hot-64", "the same, 64 clients", per_second, Some(AtLeast(60.0))),
    ("hot-64", "tries for each, 64 clients", |figures| figures.tries, None),
    ("read-64", "linearizable reads/s, 64 clients", per_second, Some(AtLeast(2.5))),
    ("read-256", "linearizable reads/s, 256 clients", per_second, Some(AtLeast(2.5))),
    ("read-64", "server CPU s per 10,000 reads, 64 clients", Figures::cpu_per_10k, None),
    ("old-64", "reads/s that may be old, 64 clients", per_second, Some(AtLeast(1.0))),
    ("alone-put-64", "durable puts/s, 64 clients, a connection each", per_second, Some(AtLeast(1.0))),
    ("alone-read-64", "linearizable reads/s, the same", per_second, Some(AtLeast(1.0))),
    ("mixed-64", "9 reads to 1 put, all/s, 64 clients", per_second, Some(AtLeast(1.0))),
    ("view-64", "views/s of one image, 64 readers", per_second, Some(AtLeast(20.0))),
    ("view-64", "server CPU s per 10,000 views, 64 readers", Figures::cpu_per_10k, None),
    ("put-256", "client's share of the CPU, 256 clients", Figures::client_share, None),
    ("read-64", "client's share of the CPU, reads", Figures::client_share, None),
    ("dead-put-64", "durable puts/s, 64 clients, a node dead", per_second, Some(AtLeast(3.0))),
    ("dead-read-64", "linearizable reads/s, a node dead", per_second, Some(AtLeast(2.5))),
];

fn per_second(figures: &Figures) -> f64 {
    figures.per_second
}

fn p50(figures: &Figures) -> f64 {
    figures.p50_ms
}

/// Measurements from all rounds.
pub struct Table {
    names: Vec<&'static str>,
    /// Keyed by system and scenario, then by round.
    figures: BTreeMap<(usize, &'static str), BTreeMap<usize, Figures>>,
}

impl Table {
    pub fn new(systems: &[System]) -> Table {
        Table { names: systems.iter().map(System::name).collect(), figures: BTreeMap::new() }
    }

    pub fn add(&mut self, round: usize, system: usize, row: &'static str, figures: Figures) {
        self.figures.entry((system, row)).or_default().insert(round, figures);
    }

    /// Prints the CPU cost of a view relative to a plain write plus the view's public-key operations, if both scenarios
    /// were measured. `bare` is the cost of those operations. It is measured only once, so this is a ratio of medians.
    pub fn print_view(&self, bare: f64) {
        let cost = |row| self.cell(0, row, Figures::cpu_per_10k).map(|(median, _)| median);
        let (Some(view), Some(put)) = (cost("view-64"), cost("alone-put-64")) else { return };
        let ratio = view / (put + bare);
        println!(
            "server CPU of a view, 64 readers: {ratio:.2} times a plain write ({put:.2}) with one signature check and one key seal \
             ({bare:.2} s per 10,000)  {}",
            AtMost(1.3).verdict(ratio)
        );
    }

    /// Prints the fraction of each system's throughput that remains with one node down.
    pub fn print_dead(&self) {
        for (system, name) in self.names.iter().enumerate() {
            for (dead, alive, what) in [("dead-put-64", "put-64", "puts"), ("dead-read-64", "read-64", "reads")] {
                let rows = self.figures.get(&(system, dead)).zip(self.figures.get(&(system, alive)));
                let Some((dead, alive)) = rows else { continue };
                let both = dead.iter().filter_map(|(round, dead)| Some(dead.per_second / alive.get(round)?.per_second));
                let ratio = quantile(&both.collect::<Vec<_>>(), 0.5);
                println!("{name}: with a dead node {ratio:.2} of the {what} with all three");
            }
        }
    }

    /// Returns the median across rounds, and its display text in the form `median [min-max]`.
    fn cell(&self, system: usize, row: &'static str, figure: fn(&Figures) -> f64) -> Option<(f64, String)> {
        let rounds: Vec<f64> = self.figures.get(&(system, row))?.values().map(figure).collect();
        let [least, median, greatest] = [0.0, 0.5, 1.0].map(|share| quantile(&rounds, share));
        let text = format!("{} [{}-{}]", short(median), short(least), short(greatest));
        Some((median, text))
    }

    /// Returns our result divided by the other system's, as the median over the rounds that measured both.
    fn ratio(&self, system: usize, row: &'static str, figure: fn(&Figures) -> f64) -> Option<f64> {
        let (ours, theirs) = (self.figures.get(&(0, row))?, self.figures.get(&(system, row))?);
        let both = ours.iter().filter_map(|(round, ours)| Some(figure(ours) / figure(theirs.get(round)?)));
        let ratios: Vec<f64> = both.collect();
        (!ratios.is_empty()).then(|| quantile(&ratios, 0.5))
    }
}

fn short(number: f64) -> String {
    match number {
        number if number >= 100.0 => format!("{number:.0}"),
        number if number >= 10.0 => format!("{number:.1}"),
        number => format!("{number:.2}"),
    }
}

impl fmt::Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:<46} {:>24}", "", self.names[0])?;
        for name in &self.names[1..] {
            write!(formatter, " {name:>24} {:>7}", "ratio")?;
        }
        writeln!(formatter)?;
        for (row, words, figure, target) in &LINES {
            let Some((_, our_text)) = self.cell(0, row, *figure) else { continue };
            write!(formatter, "{words:<46} {our_text:>24}")?;
            let mut judged = Vec::new();
            for (system, name) in self.names.iter().enumerate().skip(1) {
                let their_text = self.cell(system, row, *figure).map(|(_, text)| text).unwrap_or_default();
                match self.ratio(system, row, *figure) {
                    Some(ratio) => {
                        write!(formatter, " {their_text:>24} {ratio:>7.2}")?;
                        if *name != OTHER_BUILD {
                            judged.extend(target.as_ref().map(|target| target.beside(name).verdict(ratio)));
                        }
                    }
                    None => write!(formatter, " {their_text:>24} {:>7}", "")?,
                }
            }
            writeln!(formatter, "  {}", judged.join("; "))?;
        }
        Ok(())
    }
}

impl Target {
    /// Returns the target against `system`: this row's own target for etcd, and parity for any other system.
    fn beside(&self, system: &str) -> Target {
        match *self {
            AtLeast(must) => AtLeast(if system == "etcd" { must } else { AHEAD }),
            AtMost(must) => AtMost(if system == "etcd" { must } else { AHEAD }),
        }
    }

    fn verdict(&self, ratio: f64) -> String {
        let (sign, must, is_met) = match *self {
            AtLeast(must) => (">=", must, ratio >= must),
            AtMost(must) => ("<=", must, ratio <= must),
        };
        verdict(&format!("{sign} {must:.2}"), || is_met)
    }
}
