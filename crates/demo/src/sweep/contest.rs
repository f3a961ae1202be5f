//! Compares the values of one option in one figure, e.g. the placement rules in throughput.
//!
//! Every pair is tested. One value *beats* another if its lead exceeds the noise. The noise is corrected for all pairs
//! of the sweep, so the results hold together, and each can be stated even if the best value remains unknown.

use image_cloud_base::units::format::format_list;

use super::axis::Axis;
use super::measurements::{FAILOVER, P95, THROUGHPUT};
use super::results::{CombinationSummary, Spread};
use crate::analyze::balance::format_share;
use crate::analyze::comparison::{EQUAL_MARGIN, Verdict};
use crate::format::format_value;

/// Latencies omit failed requests, which are often the slowest. Above this rate, that moves P95 by less than one percentile.
const MIN_SUCCESS_RATE_FOR_P95: f64 = 0.99;

const OMITS_FAILURES: &str = "it omits the failed requests; raise --timeout, or see the runs' errors";
const MORE_EVIDENCE: &str = "use a higher --repeat or a longer --duration";

/// A figure in which combinations compete.
pub struct Contest {
    key: &'static str,
    name: &'static str,
    unit: &'static str,
    is_higher_better: bool,
}

pub const CONTESTS: [Contest; 3] = [
    Contest { key: THROUGHPUT, name: "throughput", unit: "req/s", is_higher_better: true },
    Contest { key: P95, name: "P95", unit: "ms", is_higher_better: false },
    Contest { key: FAILOVER, name: "failover time", unit: "ms", is_higher_better: false },
];

/// A combination that measured the figure at least twice.
struct Entry {
    name: String,
    spread: Spread,
    /// Whether failed requests make the figure look better than it is.
    omits_failures: bool,
    /// The ranks of the entries that this one beats.
    beats: Vec<usize>,
}

impl Contest {
    /// Returns a sentence on the best of `group`, followed by the further differences that were established.
    /// `comparisons` is the number of pairs in the whole sweep.
    pub fn judge(&self, group: &[&CombinationSummary], axis: Axis, comparisons: usize) -> Vec<String> {
        let ranking = self.rank(group, axis, comparisons);
        if ranking.is_empty() {
            return Vec::new();
        }
        let mut leaders = Vec::new();
        let mut beaten = Vec::new();
        for (rank, entry) in ranking.iter().enumerate() {
            if ranking.iter().any(|other| other.beats.contains(&rank)) {
                beaten.push(entry);
            } else {
                leaders.push(entry);
            }
        }

        let mut unstated: Vec<&Entry> = ranking.iter().collect();
        let best = if ranking.len() < group.len() {
            self.describe_incomplete(group)
        } else if leaders.iter().any(|leader| leader.omits_failures) {
            self.inconclusive(OMITS_FAILURES)
        } else if !self.are_equal(&leaders) {
            self.describe_undecided(&leaders, &beaten)
        } else if beaten.is_empty() {
            self.describe_tie(group, axis, &ranking[0])
        } else if beaten.len() == 1 && leaders.iter().all(|leader| !leader.beats.is_empty()) {
            // One sentence can state all differences.
            unstated.clear();
            let other = format_value(beaten[0].spread.median);
            format!("{} against {other} for {}", self.describe_winners(&leaders), beaten[0].name)
        } else {
            self.describe_winners(&leaders)
        };

        unstated.retain(|entry| !entry.beats.is_empty() && !entry.omits_failures);
        let mut sentences = vec![best];
        for winners in unstated.chunk_by(|left, right| left.beats == right.beats) {
            sentences.push(self.describe_lead(winners, &ranking));
        }
        sentences
    }

    /// Returns the entries from the best median to the worst.
    fn rank(&self, group: &[&CombinationSummary], axis: Axis, comparisons: usize) -> Vec<Entry> {
        let mut ranking: Vec<Entry> = group.iter().filter_map(|summary| self.entry(summary, axis)).collect();
        let sign = if self.is_higher_better { -1.0 } else { 1.0 };
        ranking.sort_by(|left, right| (sign * left.spread.median).total_cmp(&(sign * right.spread.median)));
        for better in 0..ranking.len() {
            for worse in better + 1..ranking.len() {
                let (lead, noise) = self.lead(&ranking[better], &ranking[worse], comparisons);
                if lead > 0.0 && Verdict::of(lead, noise) == Verdict::Different {
                    ranking[better].beats.push(worse);
                }
            }
        }
        ranking
    }

    fn entry(&self, summary: &CombinationSummary, axis: Axis) -> Option<Entry> {
        Some(Entry {
            name: axis.describe(summary.combination.value(axis)?),
            spread: summary.spread_of(self.key).filter(|spread| spread.has_repeats())?,
            omits_failures: self.omits_failures(summary),
            beats: Vec::new(),
        })
    }

    fn omits_failures(&self, summary: &CombinationSummary) -> bool {
        self.key == P95 && summary.success_rate.is_some_and(|rate| rate < MIN_SUCCESS_RATE_FOR_P95)
    }

    /// Returns the relative lead of one mean over another, and how much of it noise can explain.
    fn lead(&self, better: &Entry, worse: &Entry, comparisons: usize) -> (f64, f64) {
        if self.is_higher_better {
            better.spread.change_from(worse.spread, comparisons)
        } else {
            worse.spread.change_from(better.spread, comparisons)
        }
    }

    fn are_equal(&self, entries: &[&Entry]) -> bool {
        for (index, better) in entries.iter().enumerate() {
            for worse in &entries[index + 1..] {
                // Equality needs no correction, because every pair must pass.
                let (lead, noise) = self.lead(better, worse, 1);
                if Verdict::of(lead, noise) != Verdict::Equal {
                    return false;
                }
            }
        }
        true
    }

    fn best(&self) -> &'static str {
        if self.is_higher_better { "Highest" } else { "Lowest" }
    }

    fn inconclusive(&self, reason: &str) -> String {
        format!("The {} {} is inconclusive: {reason}", self.best().to_lowercase(), self.name)
    }

    fn describe_incomplete(&self, group: &[&CombinationSummary]) -> String {
        if group.iter().any(|summary| self.omits_failures(summary)) {
            return self.inconclusive(OMITS_FAILURES);
        }
        self.inconclusive("not every combination measured it twice; use a higher --repeat")
    }

    fn describe_undecided(&self, leaders: &[&Entry], beaten: &[&Entry]) -> String {
        let Contest { name, unit, .. } = self;
        if !beaten.is_empty() {
            return format!("{} {name}: {}; to tell which, {MORE_EVIDENCE}", self.best(), join_names(leaders, " or "));
        }
        let first = format_value(leaders[0].spread.median);
        let last = format_value(leaders[leaders.len() - 1].spread.median);
        self.inconclusive(&format!(
            "medians run from {first} to {last} {unit}, but the repeats vary too much; {MORE_EVIDENCE}"
        ))
    }

    fn describe_winners(&self, winners: &[&Entry]) -> String {
        let Contest { name, unit, .. } = self;
        let mut names = join_names(winners, " and ");
        if winners.len() > 1 {
            names += &format!(" (equal within {})", format_share(EQUAL_MARGIN));
        }
        let own = format_value(winners[0].spread.median);
        format!("{} {name}: {names}, {own} {unit}", self.best())
    }

    fn describe_tie(&self, group: &[&CombinationSummary], axis: Axis, first: &Entry) -> String {
        if self.key == THROUGHPUT && first.spread.max == 0.0 {
            return self.inconclusive("no request succeeded; see the runs' errors");
        }
        if self.key == THROUGHPUT && group.iter().any(|summary| summary.follows_rate) {
            return self.inconclusive("it follows --rate; raise or omit that to compare capacities");
        }
        let subject =
            if axis.is_numeric() { format!("number of {}", axis.name) } else { format!("{} rule", axis.name) };
        format!("The {subject} does not change the {} by more than {}", self.name, format_share(EQUAL_MARGIN))
    }

    /// Describes entries that all beat the same others.
    fn describe_lead(&self, winners: &[&Entry], ranking: &[Entry]) -> String {
        let describe = |entry: &Entry| format!("{} ({} {})", entry.name, format_value(entry.spread.median), self.unit);
        let better: Vec<String> = winners.iter().copied().map(describe).collect();
        let worse: Vec<String> = winners[0].beats.iter().map(|rank| describe(&ranking[*rank])).collect();
        let direction = if self.is_higher_better { "higher" } else { "lower" };
        format!("The {} is {direction} with {} than with {}", self.name, format_list(better), format_list(worse))
    }
}

fn join_names(entries: &[&Entry], separator: &str) -> String {
    let names: Vec<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
    names.join(separator)
}
