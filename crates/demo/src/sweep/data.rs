//! A sweep's machine-readable files: `sweep.json` and `runs.csv`.

use serde_json::{Map, Value, json};

use super::axis::Axis;
use super::findings::findings;
use super::measurements::LINEAR;
use super::plan::Combination;
use super::results::{CombinationSummary, RunOutcome, SweepResults};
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
    let cell = |value: &Value| match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        number => number.to_string(),
    };
    let header = rows.first().map(|row| row.keys().cloned().collect::<Vec<_>>());
    let lines = header.into_iter().chain(rows.iter().map(|row| row.values().map(cell).collect()));
    lines.map(|cells| cells.join(",") + "\n").collect()
}

/// Returns the combination's values followed by the fields of `object`.
fn with_settings(combination: &Combination, object: Value) -> Map<String, Value> {
    combination.fields().chain(into_fields(object)).collect()
}

fn into_fields(object: Value) -> Map<String, Value> {
    if let Value::Object(fields) = object { fields } else { Map::new() }
}

fn run_row(summaries: &[CombinationSummary], outcome: &RunOutcome) -> Map<String, Value> {
    let (planned, finished) = (&outcome.planned, outcome.finished());
    let reported = outcome.measurements.as_ref();
    let (totals, metrics) = (finished.map(|run| &run.totals), finished.map(|run| &run.metrics));
    let latency = metrics.and_then(|metrics| metrics.latency_ms.as_ref());
    let round = |value: f64| (value * 1000.0).round() / 1000.0;
    let mut row = into_fields(json!({
        "run": planned.number,
        "repeat": planned.repeat,
        "nodes": reported.map(|report| report.run.nodes),
        "clients": reported.map(|report| report.run.clients),
        "rate": reported.map(|report| report.run.rate),
        "placement": reported.map(|report| &report.placement),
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
        "down": reported.map(|report| report.down),
        "limited_by": finished.map(|run| run.limited_by),
        "sustained": finished.map(|run| run.sustained),
        "processor_limited": finished.map(|run| run.is_processor_limited),
    }));
    let summary = &summaries[planned.combination];
    row.extend(summary.combination.fields());
    for key in summary.figures.keys() {
        let linear = summary.get(LINEAR).filter(|_| key == LINEAR).map(|spread| spread.median);
        row.entry(key).or_insert(json!(finished.and_then(|run| run.figures.get(key).copied().or(linear)).map(round)));
    }
    if summary.combination.value(Axis::ELECTION).is_some() {
        let winners = finished.map_or(&[][..], |run| &run.winners);
        let wins = winners.iter().filter(|winner| winner.was_least_loaded).count();
        let winner = winners.first().map(|winner| winner.node);
        row.extend(into_fields(json!({"winner": winner, "elections": winners.len(), "least_loaded_wins": wins})));
    }
    row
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
        assert_eq!(lines[6..], ["6,3,3,50,,single,9,interrupted,0,,,,,,,,,,,,run-6-placement-single,0,,,"]);
    }
}
