//! The sentences below a comparison's table: the conditions that differ, and what limits the verdicts.

use std::collections::BTreeSet;

use image_cloud_protocol::units::format::format_list;

use super::rows::Row;
use super::side::Side;
use crate::analyze::bottleneck::is_limited_by_processors;
use crate::analyze::disturbances::Disturbances;
use crate::analyze::judge::{Bias, MeasuredLoad, Verdict};
use crate::analyze::report::RunReport;
use crate::format::format_count;
use crate::record::condition_list::{ConditionList, Difference};

pub(super) fn of(sides: [&Side; 2], rows: &[Row]) -> Vec<String> {
    let mut notes = Vec::new();
    if sides[0].runs[0].run.id == sides[1].runs[0].run.id {
        notes.push("Both sides are the same run, so they cannot differ. Compare two different runs.".to_owned());
    }
    let is_repeated = sides[0].is_repeated;
    if is_repeated {
        let counts = sides.map(|side| format!("{} of {}", format_count(side.runs.len() as u64, "repeat"), side.name));
        notes.push(format!(
            "Values are medians of {}; verdicts test the means. Success rates and elections cover all repeats.",
            format_list(counts)
        ));
    }
    notes.extend(describe_differences(sides));
    let remedy = if is_repeated { "a higher --repeat" } else { "record both with --repeat 3" };
    notes.extend(explain_inconclusive(rows, remedy));
    notes.extend(describe_caveats(sides));
    notes
}

/// Returns the next step for each kind of inconclusive row.
fn explain_inconclusive(rows: &[Row], remedy: &str) -> Vec<String> {
    let mut notes = Vec::new();
    for verdict in rows.iter().filter_map(|row| row.verdict) {
        let note = match verdict {
            Verdict::Higher | Verdict::Lower | Verdict::Equal => continue,
            Verdict::TooNoisy | Verdict::TooFewSamples => {
                format!("To settle an inconclusive row, use longer runs or {remedy}.")
            }
            Verdict::Withheld(bias) => {
                let subject = if bias == Bias::OmitsFailures { "latency" } else { "throughput" };
                format!("The {subject} is inconclusive: {}.", bias.explanation())
            }
        };
        if !notes.contains(&note) {
            notes.push(note);
        }
    }
    notes
}

fn describe_caveats(sides: [&Side; 2]) -> Vec<String> {
    let [before, after] = sides.map(side_caveats);
    let mut notes: Vec<String> = before.intersection(&after).map(|phrase| format!("Both runs: {phrase}.")).collect();
    notes.extend(before.difference(&after).map(|phrase| format!("{}: {phrase}.", sides[0].name)));
    notes.extend(after.difference(&before).map(|phrase| format!("{}: {phrase}.", sides[1].name)));
    notes
}

fn side_caveats(side: &Side) -> BTreeSet<String> {
    let mut phrases: BTreeSet<String> = side.runs.iter().flat_map(caveats).collect();
    phrases.extend(side.problems.iter().cloned());
    let changed = ConditionList::varying(&side.conditions());
    if !changed.is_empty() {
        phrases.insert(format!("{} changed between the repeats", format_list(changed)));
    }
    let limited = side.runs.iter().filter(|run| is_limited_by_processors(run)).count();
    if side.is_repeated && limited > 0 {
        phrases.insert(format!("the computer's processors limited {limited} of the repeats"));
    }
    phrases
}

/// Says why the results of a run may mislead.
fn caveats(run: &RunReport) -> BTreeSet<String> {
    let mut phrases = BTreeSet::from_iter(Disturbances::of(run).describe());
    if MeasuredLoad::of(run).follows_rate {
        phrases.insert("the throughput shows --rate and not the capacity".to_owned());
    }
    if run.replicas.are_different() {
        phrases.insert("the replicas differed".to_owned());
    }
    if run.run.partial {
        phrases.insert("interrupted".to_owned());
    }
    phrases.extend(run.warnings.iter().map(|warning| warning.replace("; hint: ", "; ")));
    phrases
}

/// Names the conditions that differ, and those that a run did not record.
fn describe_differences(sides: [&Side; 2]) -> Vec<String> {
    let [before, after] = sides.map(|side| ConditionList::common(&side.conditions()));
    let mut differences = before.differences(&after);
    // A condition that changed between repeats has no one value to compare, and gets a caveat instead.
    let changed = sides.map(|side| ConditionList::varying(&side.conditions())).concat();
    differences.retain(|difference| !changed.contains(&difference.name));
    let (known, unknown): (Vec<_>, Vec<_>) = differences.into_iter().partition(Difference::is_known);
    let mut notes = Vec::new();
    for (title, differences) in [("Settings differ", known), ("Not compared", unknown)] {
        let phrases: Vec<String> = differences.iter().map(Difference::to_string).collect();
        if !phrases.is_empty() {
            notes.push(format!("{title}: {}", phrases.join("; ")));
        }
    }
    notes
}
