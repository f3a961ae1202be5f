//! The conditions of a sweep, as its finished runs recorded them.
//!
//! Most conditions are common to all runs. Others follow the swept options, as the queue limit follows `--clients`. A
//! condition that differs between the repeats of one combination was changed from outside, e.g. by replacing an image.

use std::collections::BTreeSet;

use super::measurements::RunMeasurements;
use super::plan::MAX_RUNS;
use super::results::{RunOutcome, SweepResults};
use crate::record::condition_list::{ConditionList, UNKNOWN};
use crate::render::table::Table;

pub fn common(results: &SweepResults) -> ConditionList {
    ConditionList::common(&lists_of(results.outcomes.iter().filter_map(RunOutcome::finished)))
}

/// Returns the names of the conditions that differ between the repeats of any combination.
pub fn changed_between_repeats(results: &SweepResults) -> BTreeSet<String> {
    let combinations = 0..results.plan.combinations.len();
    combinations.flat_map(|index| ConditionList::varying(&lists_of(results.runs_of(index)))).collect()
}

/// Returns the names of the conditions that differ between the runs, apart from the swept options.
pub fn varying(results: &SweepResults) -> Vec<String> {
    let mut names = ConditionList::varying(&lists_of(results.outcomes.iter().filter_map(RunOutcome::finished)));
    names.retain(|name| !results.plan.axes.iter().any(|(axis, _)| axis.name == name));
    names
}

/// Describes each of the [`varying`] conditions, e.g. `queue limit: 32 per worker or 40 per worker`.
pub fn describe_varying(results: &SweepResults) -> Vec<String> {
    let lists = lists_of(results.outcomes.iter().filter_map(RunOutcome::finished));
    varying(results).iter().map(|name| describe_values(name, &lists)).collect()
}

/// Returns each combination's values of the [`varying`] conditions, or `None` if there are none.
pub fn varying_table(results: &SweepResults) -> Option<Table> {
    let names = varying(results);
    if names.is_empty() {
        return None;
    }
    let mut table = Table::new(["Combination", "Conditions"]).left_aligned_columns(0..2).max_rows(MAX_RUNS as usize);
    for (index, summary) in results.summaries().iter().enumerate() {
        let lists = lists_of(results.runs_of(index));
        for name in &names {
            table.add_row([summary.name(), describe_values(name, &lists)]);
        }
    }
    Some(table)
}

fn describe_values(name: &str, lists: &[&ConditionList]) -> String {
    let values: BTreeSet<&str> = lists.iter().map(|list| list.text(name)).collect();
    let text = if values.is_empty() { UNKNOWN.to_owned() } else { Vec::from_iter(values).join(" or ") };
    format!("{name}: {text}")
}

fn lists_of<'a>(runs: impl IntoIterator<Item = &'a RunMeasurements>) -> Vec<&'a ConditionList> {
    runs.into_iter().map(|run| &run.conditions).collect()
}
