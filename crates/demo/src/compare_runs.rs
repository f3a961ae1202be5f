//! `demo compare RUN_A RUN_B`: compares two runs and reports whether each difference is significant. [`read_report`]
//! loads the reports; [`format_comparison`] is pure.
//!
//! Noise is estimated from the per-second samples of both runs. A change is significant if it exceeds both two standard
//! errors of the difference of the means and 5%, the run-to-run variation of the same binary on an idle machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use image_cloud_base::cli::format_error;
use image_cloud_client::web::dashboard::replay::RecordedRunError;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::report::narrative::format_ms;
use crate::report::{SCHEMA_VERSION, text};
use crate::terminal;

/// Noise floor: runs of the same binary differ by this fraction even on an idle machine.
const MIN_NOISE: f64 = 0.05;
/// Minimum number of complete one-second samples needed to estimate noise.
const MIN_SECONDS: usize = 5;

/// Compare two runs
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  demo compare runs/20261121-031446-7f3a runs/latest
  demo compare before/report.json after/report.json")]
pub struct CompareArguments {
    /// Baseline run: its directory or report.json
    #[arg(value_name = "RUN_A")]
    pub before: PathBuf,
    /// Run to compare with the baseline
    #[arg(value_name = "RUN_B")]
    pub after: PathBuf,
}

/// The subset of a report needed for comparison.
#[derive(Clone, Debug, Deserialize)]
pub struct ComparedRunReport {
    tool: RunSettingsMap,
    run: RunSettingsMap,
    host: RunSettingsMap,
    /// Absent from the reports of earlier releases.
    conditions: Option<RunSettingsMap>,
    metrics: ComparedRunMetrics,
    totals: ComparedRequestTotals,
    by_operation: BTreeMap<String, OperationLatencies>,
    timeline: Vec<ComparedTimelineSample>,
}

type RunSettingsMap = BTreeMap<String, Value>;

#[derive(Clone, Debug, Deserialize)]
struct ComparedRunMetrics {
    success_rate: f64,
    requests_per_sec: f64,
    latency_ms: Option<ComparedLatencyPercentiles>,
}

#[derive(Clone, Debug, Deserialize)]
struct ComparedRequestTotals {
    requests: u64,
}

#[derive(Clone, Debug, Deserialize)]
struct OperationLatencies {
    latency_ms: Option<ComparedLatencyPercentiles>,
}

#[derive(Clone, Debug, Deserialize)]
struct ComparedLatencyPercentiles {
    mean: Option<f64>,
    p50: f64,
    p95: Option<f64>,
    p99: f64,
}

#[derive(Clone, Debug, Deserialize)]
struct ComparedTimelineSample {
    completed: f64,
    p50: Option<f64>,
    /// Absent from the reports of earlier releases.
    p95: Option<f64>,
    p99: Option<f64>,
}

/// Prints the comparison table.
pub fn run(arguments: &CompareArguments) -> ExitCode {
    let runs = read_report(&arguments.before).and_then(|before| Ok((before, read_report(&arguments.after)?)));
    match runs {
        Ok((before, after)) => {
            terminal::print(&format_comparison(&before, &after));
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{}", format_error(&error));
            ExitCode::from(exit_code(&error))
        }
    }
}

/// Returns the exit code for a run that cannot be read.
pub(crate) fn exit_code(error: &RecordedRunError) -> u8 {
    match error {
        RecordedRunError::NotFound(_) => 3,
        RecordedRunError::File { .. } => 1,
        RecordedRunError::Damaged { .. } | RecordedRunError::OtherFormat { .. } => 6,
    }
}

/// Reads a report, given its run directory or the file itself.
///
/// # Errors
/// Fails if the report is missing, corrupt or has a different schema version.
pub fn read_report(run: &Path) -> Result<ComparedRunReport, RecordedRunError> {
    read_report_as(run)
}

/// Like [`read_report`], for any subset of the report.
pub(crate) fn read_report_as<T: DeserializeOwned>(run: &Path) -> Result<T, RecordedRunError> {
    let is_report = run.extension().is_some_and(|extension| extension == "json") && run.is_file();
    let path = if is_report { run.to_owned() } else { run.join("report.json") };
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) => {
            return Err(match error.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory => RecordedRunError::NotFound(run.to_owned()),
                ErrorKind::InvalidData => RecordedRunError::Damaged { path, why: error.to_string() },
                _ => RecordedRunError::File { path, source: error },
            });
        }
    };
    let to_error = |error: serde_json::Error| RecordedRunError::Damaged { path: path.clone(), why: error.to_string() };
    let report: Value = serde_json::from_str(&text).map_err(to_error)?;
    let version = &report["schema_version"];
    if version.as_u64() != Some(SCHEMA_VERSION.into()) {
        return Err(RecordedRunError::OtherFormat { found: version.to_string(), path });
    }
    serde_json::from_value(report).map_err(to_error)
}

/// Formats one row per metric, followed by the settings that differ.
pub fn format_comparison(before: &ComparedRunReport, after: &ComparedRunReport) -> String {
    let mut table = format!("{:<20}{:>10}{:>10}{:>10}\n", "", "RUN_A", "RUN_B", "change");
    let mut add_row = |name: &str, (a, b): (f64, f64), noise: Option<f64>, format_value: &dyn Fn(f64) -> String| {
        let change = if a == b { 0.0 } else { b / a - 1.0 };
        let verdict = match noise {
            _ if format_value(a) == format_value(b) => "unchanged".to_owned(),
            None => "too few samples to judge".to_owned(),
            Some(noise) if change.abs() > noise => format!("beyond noise (±{:.0}%)", noise * 100.0),
            Some(noise) => format!("within noise (±{:.0}%)", noise * 100.0),
        };
        let change = if change.is_finite() { format!("{:+.1}%", change * 100.0) } else { "–".to_owned() };
        // Writing to a String never fails.
        let _ = writeln!(table, "{name:<20}{:>10}{:>10}{change:>10}   {verdict}", format_value(a), format_value(b));
    };
    let pair = |metric: fn(&ComparedRunReport) -> f64| (metric(before), metric(after));
    let noise_of = |metric: fn(&ComparedTimelineSample) -> Option<f64>| {
        relative_noise(&before.per_second_values(metric), &after.per_second_values(metric))
    };
    add_row(
        "throughput (req/s)",
        pair(|run| run.metrics.requests_per_sec),
        noise_of(|second| Some(second.completed)),
        &|rate| format!("{rate:.1}"),
    );
    let latencies = before.metrics.latency_ms.as_ref().zip(after.metrics.latency_ms.as_ref());
    if let Some(values) = latencies.and_then(|(a, b)| a.p95.zip(b.p95)) {
        // Without a per-second p95, use the noise of p99, which is the more cautious estimate.
        add_row("p95 latency", values, noise_of(|second| second.p95.or(second.p99)), &format_ms);
    }
    let success_rates = pair(|run| run.metrics.success_rate);
    add_row("success rate", success_rates, Some(success_rate_noise(before, after)), &text::format_percent);
    if let Some((a, b)) = latencies {
        if let Some(values) = a.mean.zip(b.mean) {
            add_row("mean latency", values, noise_of(|second| second.p50), &format_ms);
        }
        add_row("p50 latency", (a.p50, b.p50), noise_of(|second| second.p50), &format_ms);
        add_row("p99 latency", (a.p99, b.p99), noise_of(|second| second.p99), &format_ms);
    }
    if before.by_operation.len() > 1 {
        for (name, a) in &before.by_operation {
            let b = after.by_operation.get(name).and_then(|latencies| latencies.latency_ms.as_ref());
            if let (Some(a), Some(b)) = (&a.latency_ms, b) {
                add_row(&format!("  {name} p50"), (a.p50, b.p50), noise_of(|second| second.p50), &format_ms);
            }
        }
    }
    let differences = before.differing_settings(after);
    if !differences.is_empty() {
        let differences = differences.join(", ").replace(char::is_control, " ");
        table += &format!("\n{}\n", text::wrap_text("", &format!("Settings differ: {differences}"), 80));
    }
    table
}

impl ComparedRunReport {
    /// Returns one value per second, omitting the last, incomplete second.
    fn per_second_values(&self, metric: fn(&ComparedTimelineSample) -> Option<f64>) -> Vec<f64> {
        let complete = self.timeline.split_last().map_or(&[][..], |(_, complete)| complete);
        complete.iter().filter_map(metric).collect()
    }

    /// Returns the settings by name, except those that always differ, such as the ID.
    fn settings(&self) -> RunSettingsMap {
        const ALWAYS_DIFFERENT: [&str; 4] = ["id", "started_unix_ms", "seed", "partial"];
        // Earlier releases had only this placement policy.
        let mut settings = RunSettingsMap::from([("placement".to_owned(), "load".into())]);
        let maps = [&self.run, &self.tool, &self.host].into_iter();
        settings.extend(maps.flatten().map(|(name, value)| (name.clone(), value.clone())));
        for (name, value) in self.conditions.iter().flatten() {
            match value.as_array().filter(|_| name == "nodes") {
                None => drop(settings.insert(name.clone(), value.clone())),
                Some(nodes) => {
                    for (name, field) in [("workers_per_node", "workers"), ("delay_ms", "delay_ms")] {
                        settings.insert(name.to_owned(), per_node_setting(nodes, field));
                    }
                }
            }
        }
        settings.retain(|name, value| !ALWAYS_DIFFERENT.contains(&name.as_str()) && !value.is_null());
        // No delay is the default.
        settings.retain(|name, value| name != "delay_ms" || *value != 0);
        settings
    }

    /// Describes the settings that differ.
    fn differing_settings(&self, other: &ComparedRunReport) -> Vec<String> {
        let (left, right) = (self.settings(), other.settings());
        let format_setting = |value: Option<&Value>| match value {
            None => "none".to_owned(),
            Some(Value::String(text)) => text.clone(),
            Some(value) => value.to_string(),
        };
        let names: BTreeSet<&String> = left.keys().chain(right.keys()).collect();
        let differing = names.into_iter().filter(|name| left.get(*name) != right.get(*name));
        differing
            .map(|name| format!("{name} {} vs. {}", format_setting(left.get(name)), format_setting(right.get(name))))
            .collect()
    }
}

/// Returns a field that all nodes share, or else a list of each node's value.
fn per_node_setting(nodes: &[Value], field: &str) -> Value {
    let values: Vec<Value> = nodes.iter().map(|node| node[field].clone()).collect();
    if values.iter().all(|value| *value == values[0]) { values.into_iter().next().into() } else { values.into() }
}

/// Returns the random variation expected between two means, relative to the mean, or `None` if a run has too few
/// samples.
fn relative_noise(before: &[f64], after: &[f64]) -> Option<f64> {
    let relative_error = |values: &[f64]| {
        let count = values.len() as f64;
        let mean = values.iter().sum::<f64>() / count;
        let variance = values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (count - 1.0);
        (values.len() >= MIN_SECONDS && mean > 0.0).then(|| (variance / count).sqrt() / mean)
    };
    let (before, after) = (relative_error(before)?, relative_error(after)?);
    Some((2.0 * before.hypot(after)).max(MIN_NOISE))
}

/// Returns the random variation expected between two success rates: two standard errors of the difference.
fn success_rate_noise(before: &ComparedRunReport, after: &ComparedRunReport) -> f64 {
    let variance = |run: &ComparedRunReport| {
        let rate = run.metrics.success_rate;
        rate * (1.0 - rate) / run.totals.requests.max(1) as f64
    };
    2.0 * (variance(before) + variance(after)).sqrt()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::report::tests::sample_report;

    #[test]
    fn comparison_leads_with_p95_and_notes_conditions_missing_from_old_reports() {
        let mut old = serde_json::to_value(sample_report()).unwrap();
        let mut new = old.clone();
        old.as_object_mut().unwrap().remove("conditions");
        let compare = |new: &Value| {
            format_comparison(&Deserialize::deserialize(&old).unwrap(), &Deserialize::deserialize(new).unwrap())
        };
        let nodes = |delays: [u64; 2]| delays.map(|delay| json!({"workers": 1, "delay_ms": delay}));
        new["conditions"] = json!({"duration_s": null, "placement": "load", "nodes": nodes([0, 0])});
        let text = compare(&new);
        let rows: Vec<&str> = text.lines().skip(1).take(3).map(|line| line[..20].trim_end()).collect();
        assert_eq!(rows, ["throughput (req/s)", "p95 latency", "success rate"]);
        assert!(!text.contains("Settings differ"), "{text}");

        new["conditions"] = json!({"duration_s": 10.0, "placement": "single", "nodes": nodes([50, 500])});
        let text = compare(&new).replace('\n', " ");
        let expected = "delay_ms none vs. [50,500], duration_s none vs. 10.0, placement load vs. single";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn noise_grows_with_sample_variance() {
        assert_eq!(relative_noise(&[100.0; 20], &[103.0; 20]), Some(MIN_NOISE));
        let varying: Vec<f64> = (0..20).map(|second| if second % 2 == 0 { 50.0 } else { 150.0 }).collect();
        assert!(relative_noise(&varying, &varying).is_some_and(|noise| (0.25..0.4).contains(&noise)));
        assert_eq!(relative_noise(&[100.0; 4], &[100.0; 20]), None);
    }
}
