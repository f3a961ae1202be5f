//! A sweep's machine-readable files: `sweep.json` and `runs.csv`.
//!
//! A sweep runs the load test for every *combination* of the values of some options, which are its *axes*. A *figure*
//! is one number per run, such as the throughput.

use serde_json::{Map, Value, json};

use super::axis::Axis;
use super::conditions;
use super::findings::findings;
use super::measurements::{LINEAR, RunMeasurements};
use super::plan::Combination;
use super::results::{CombinationSummary, RunOutcome, SweepResults};
use super::run_notes::run_notes;
use crate::load::host_info::HostMachineSpecs;
use crate::record::settings::ToolVersion;

/// Schema version of `sweep.json`. Increment it when a field is removed or changes meaning.
const SCHEMA_VERSION: u32 = 1;

pub fn render_json(results: &SweepResults, host: &HostMachineSpecs) -> String {
    let summaries = results.summaries();
    let combinations = summaries.iter().map(|summary| with_settings(&summary.combination, json!(summary)));
    let document = json!({
        "schema_version": SCHEMA_VERSION,
        "tool": ToolVersion::current(),
        "host": host,
        "id": results.id,
        "command": results.command,
        "seed": results.plan.seed,
        "repeats": results.plan.repeats,
        "planned_runs": results.plan.runs.len(),
        "finished_runs": results.finished_runs(),
        "notes": results.notes,
        "run_notes": run_notes(results),
        "effective_conditions": conditions::common(results),
        "conclusions": findings(results),
        "combinations": combinations.collect::<Vec<_>>(),
        "runs": results.outcomes.iter().map(|outcome| run_row(&summaries, outcome)).collect::<Vec<_>>(),
    });
    format!("{document:#}\n")
}

/// Renders one row per run. Cells hold only numbers and fixed words, never user text, so none needs quoting or can be
/// mistaken for a formula.
pub fn render_csv(results: &SweepResults) -> String {
    let summaries = results.summaries();
    let rows: Vec<_> = results.outcomes.iter().map(|outcome| run_row(&summaries, outcome)).collect();
    let Some(first_row) = rows.first() else { return String::new() };
    let header: Vec<String> = first_row.keys().cloned().collect();
    let mut csv = header.join(",") + "\n";
    for row in &rows {
        let cells: Vec<String> = row.values().map(csv_cell).collect();
        csv += &cells.join(",");
        csv += "\n";
    }
    csv
}

fn csv_cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Returns the combination's values followed by the fields of `object`.
fn with_settings(combination: &Combination, object: Value) -> Map<String, Value> {
    combination.fields().chain(into_fields(object)).collect()
}

fn into_fields(object: Value) -> Map<String, Value> {
    if let Value::Object(fields) = object { fields } else { Map::new() }
}

/// Returns the columns of one run: the common ones, the swept options, and the figures that this sweep shows.
fn run_row(summaries: &[CombinationSummary], outcome: &RunOutcome) -> Map<String, Value> {
    let summary = &summaries[outcome.planned.combination_index];
    let finished = outcome.finished();
    let mut row = common_columns(outcome);
    // Some swept options, such as `clients`, are also common columns, which are empty if the run wrote no report.
    // The planned values overwrite those columns, so that they are always filled.
    row.extend(summary.combination.fields());
    for key in summary.figures.keys() {
        let value = finished.and_then(|run| figure_value(run, summary, key));
        // Some figures are already among the common columns.
        row.entry(key).or_insert(json!(value.map(round)));
    }
    if summary.combination.value(Axis::ELECTION).is_some() {
        let winners = finished.map(|run| run.winners.as_slice()).unwrap_or_default();
        let least_loaded_wins = winners.iter().filter(|winner| winner.was_least_loaded).count();
        let first_winner = winners.first().map(|winner| winner.node);
        row.extend(into_fields(json!({
            "winner": first_winner,
            "elections": winners.len(),
            "least_loaded_wins": least_loaded_wins,
        })));
    }
    // This column comes last, because scripts may read the others by position.
    let failed_nodes = finished.map(|run| run.disturbances.failed_nodes.len());
    row.insert("unplanned_failed_nodes".to_owned(), json!(failed_nodes));
    row
}

fn figure_value(run: &RunMeasurements, summary: &CombinationSummary, key: &str) -> Option<f64> {
    match run.figures.get(key) {
        Some(value) => Some(*value),
        // No run measures linear scaling. It is computed for the whole combination.
        None if key == LINEAR => summary.spread_of(LINEAR).map(|spread| spread.median),
        None => None,
    }
}

/// Returns the columns that every sweep has. An interrupted run may have written a partial report. Its row then shows
/// the settings from that report, but no results.
fn common_columns(outcome: &RunOutcome) -> Map<String, Value> {
    let planned = &outcome.planned;
    let report = outcome.measurements.as_ref();
    let finished = outcome.finished();
    let totals = finished.map(|run| &run.totals);
    let metrics = finished.map(|run| &run.metrics);
    let latency = metrics.and_then(|metrics| metrics.latency_ms.as_ref());
    into_fields(json!({
        "run": planned.number,
        "repeat": planned.repeat,
        "nodes": report.map(|report| report.settings.nodes),
        "clients": report.map(|report| report.settings.clients),
        "rate": report.map(|report| report.settings.rate),
        "placement": report.map(|report| &report.placement),
        "seed": planned.seed,
        "status": outcome.status(),
        "exit_code": outcome.exit_code,
        "duration_s": totals.map(|totals| round(totals.duration_s)),
        "requests": totals.map(|totals| totals.requests),
        "successful": totals.map(|totals| totals.successful),
        "failed": totals.map(|totals| totals.failed),
        "success_rate": metrics.map(|metrics| metrics.success_rate),
        "requests_per_sec": metrics.map(|metrics| round(metrics.requests_per_sec)),
        "mean_ms": latency.map(|ms| round(ms.mean)),
        "p50_ms": latency.map(|ms| ms.p50),
        "p95_ms": latency.map(|ms| ms.p95),
        "p99_ms": latency.map(|ms| ms.p99),
        "max_ms": latency.map(|ms| ms.max),
        "directory": planned.directory,
        "down": report.map(|report| report.down),
        "limited_by": finished.map(|run| run.limited_by),
        "sustained": finished.map(|run| run.sustained),
        "processor_limited": finished.map(|run| run.is_processor_limited),
    }))
}

/// Rounds to three decimal places.
fn round(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sweep::results::tests::sample_results;

    #[test]
    fn csv_has_one_row_per_run_and_no_results_for_unfinished_runs() {
        let csv = render_csv(&sample_results());
        let lines: Vec<&str> = csv.lines().collect();
        assert!(lines[0].starts_with("run,repeat,nodes,clients,rate,placement,seed,status,exit_code,"), "{csv}");
        assert!(lines[4].starts_with("4,2,3,50,,single,8,failed requests,1,10.0,100,50,50,0.5,20.0,"), "{csv}");
        assert_eq!(lines[6..], ["6,3,3,50,,single,9,interrupted,0,,,,,,,,,,,,run-6-placement-single,0,,,,"]);
    }
}
