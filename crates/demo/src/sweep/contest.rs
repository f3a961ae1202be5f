//! Compares the values of one option in one figure, e.g. the placement rules in throughput.
//!
//! Every pair is judged. One value *beats* another if its lead exceeds the noise. The noise is corrected for all pairs
//! of the sweep, so the results hold together, and each can be stated even if the best value remains unknown.

use image_cloud_protocol::units::format::format_list;

use super::axis::Axis;
use super::measurements::{FAILOVER, P95, THROUGHPUT};
use super::results::CombinationSummary;
use crate::analyze::balance::format_share;
use crate::analyze::judge::{Bias, EQUAL_MARGIN, Evidence, Metric, Verdict, judge};
use crate::format::format_value;

const MORE_EVIDENCE: &str = "use a higher --repeat or a longer --duration";

/// A figure in which combinations compete.
pub struct Contest {
    key: &'static str,
    metric: Metric,
    name: &'static str,
    unit: &'static str,
    is_higher_better: bool,
}

pub const CONTESTS: [Contest; 3] = [
    Contest { key: THROUGHPUT, metric: Metric::Throughput, name: "throughput", unit: "req/s", is_higher_better: true },
    Contest { key: P95, metric: Metric::Latency, name: "P95", unit: "ms", is_higher_better: false },
    Contest { key: FAILOVER, metric: Metric::FailoverTime, name: "failover time", unit: "ms", is_higher_better: false },
];

/// A combination that measured the figure at least twice.
struct Entry {
    name: String,
    median: f64,
    evidence: Evidence,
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

        let among_leaders = self.verdicts_among(&leaders, comparisons);
        let mut unstated: Vec<&Entry> = ranking.iter().collect();
        let best = if ranking.len() < group.len() {
            self.describe_incomplete(group)
        } else if let Some(bias) = first_bias(&among_leaders) {
            self.inconclusive(bias.explanation())
        } else if among_leaders.iter().any(|verdict| *verdict != Verdict::Equal) {
            self.describe_undecided(&leaders, &beaten)
        } else if beaten.is_empty() {
            self.describe_tie(axis)
        } else if beaten.len() == 1 && leaders.iter().all(|leader| !leader.beats.is_empty()) {
            // One sentence can state all differences.
            unstated.clear();
            let other = format_value(beaten[0].median);
            format!("{} against {other} for {}", self.describe_winners(&leaders), beaten[0].name)
        } else {
            self.describe_winners(&leaders)
        };

        unstated.retain(|entry| !entry.beats.is_empty());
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
        ranking.sort_by(|left, right| (sign * left.median).total_cmp(&(sign * right.median)));
        for first in 0..ranking.len() {
            for second in first + 1..ranking.len() {
                let verdict = judge(self.metric, [ranking[first].evidence, ranking[second].evidence], comparisons);
                let (higher, lower) = match verdict {
                    Verdict::Higher => (second, first),
                    Verdict::Lower => (first, second),
                    _ => continue,
                };
                if self.is_higher_better {
                    ranking[higher].beats.push(lower);
                } else {
                    ranking[lower].beats.push(higher);
                }
            }
        }
        ranking
    }

    fn entry(&self, summary: &CombinationSummary, axis: Axis) -> Option<Entry> {
        let spread = summary.spread_of(self.key).filter(|spread| spread.has_repeats())?;
        Some(Entry {
            name: axis.describe(summary.combination.value(axis)?),
            median: spread.median,
            evidence: Evidence { estimate: spread.mean, load: summary.load },
            beats: Vec::new(),
        })
    }

    /// Returns the verdict on each pair of the entries.
    fn verdicts_among(&self, entries: &[&Entry], comparisons: usize) -> Vec<Verdict> {
        let mut verdicts = Vec::new();
        for (index, first) in entries.iter().enumerate() {
            for second in &entries[index + 1..] {
                verdicts.push(judge(self.metric, [first.evidence, second.evidence], comparisons));
            }
        }
        verdicts
    }

    fn best(&self) -> &'static str {
        if self.is_higher_better { "Highest" } else { "Lowest" }
    }

    fn inconclusive(&self, reason: &str) -> String {
        format!("The {} {} is inconclusive: {reason}", self.best().to_lowercase(), self.name)
    }

    fn describe_incomplete(&self, group: &[&CombinationSummary]) -> String {
        if let Some(bias) = group.iter().find_map(|summary| summary.load.bias(self.metric)) {
            return self.inconclusive(bias.explanation());
        }
        self.inconclusive("not every combination measured it twice; use a higher --repeat")
    }

    fn describe_undecided(&self, leaders: &[&Entry], beaten: &[&Entry]) -> String {
        let Contest { name, unit, .. } = self;
        if !beaten.is_empty() {
            return format!("{} {name}: {}; to tell which, {MORE_EVIDENCE}", self.best(), join_names(leaders, " or "));
        }
        let first = format_value(leaders[0].median);
        let last = format_value(leaders[leaders.len() - 1].median);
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
        let own = format_value(winners[0].median);
        format!("{} {name}: {names}, {own} {unit}", self.best())
    }

    fn describe_tie(&self, axis: Axis) -> String {
        let subject = if axis.is_numeric() {
            format!("number of {}", axis.name)
        } else if axis == Axis::FAILURES {
            "failure mode".to_owned()
        } else {
            format!("{} rule", axis.name)
        };
        format!("The {subject} does not change the {} by more than {}", self.name, format_share(EQUAL_MARGIN))
    }

    /// Describes entries that all beat the same others.
    fn describe_lead(&self, winners: &[&Entry], ranking: &[Entry]) -> String {
        let describe = |entry: &Entry| format!("{} ({} {})", entry.name, format_value(entry.median), self.unit);
        let better: Vec<String> = winners.iter().copied().map(describe).collect();
        let worse: Vec<String> = winners[0].beats.iter().map(|rank| describe(&ranking[*rank])).collect();
        let direction = if self.is_higher_better { "higher" } else { "lower" };
        format!("The {} is {direction} with {} than with {}", self.name, format_list(better), format_list(worse))
    }
}

fn first_bias(verdicts: &[Verdict]) -> Option<Bias> {
    verdicts.iter().find_map(|verdict| match verdict {
        Verdict::Withheld(bias) => Some(*bias),
        _ => None,
    })
}

fn join_names(entries: &[&Entry], separator: &str) -> String {
    let names: Vec<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
    names.join(separator)
}
