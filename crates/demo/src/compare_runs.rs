//! `demo compare RUN_A RUN_B`: compares two runs and reports whether each difference is significant.
//!
//! A difference is significant if it exceeds the noise, which is the change that random variation can explain. Every
//! pair in this module holds the baseline's value first, then that of the other run.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use image_cloud_base::cli::{print_error, print_warning};
use image_cloud_base::output::print_result;
use serde::{Deserialize, Deserializer, de};

use crate::analyze::comparison::{
    BucketMetric, EQUAL_MARGIN, Verdict, differing_settings, relative_noise, success_rate_noise,
};
use crate::analyze::report::{LoadTestReport, RunReport};
use crate::format::{format_latency, format_ms, format_percent, format_value, printable, wrap_text};
use crate::reader;
use crate::record::metrics::LatencyPercentilesMs;
use crate::record::run_record::RecordedRunError;

const LINE_WIDTH: usize = 80;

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

/// The report of a run to compare.
#[derive(Clone, Debug)]
pub struct ComparedRunReport(RunReport);

impl<'de> Deserialize<'de> for ComparedRunReport {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Deserialize::deserialize(deserializer)?;
        let report = reader::parse_report(json).map_err(de::Error::custom)?;
        Ok(ComparedRunReport(report))
    }
}

/// Prints the comparison table.
pub fn run(arguments: &CompareArguments) -> ExitCode {
    match read_and_compare(arguments) {
        Ok(table) => {
            print_result(&table);
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(&error);
            ExitCode::from(error.exit_code())
        }
    }
}

fn read_and_compare(arguments: &CompareArguments) -> Result<String, RecordedRunError> {
    let before = read_report(&arguments.before)?;
    let after = read_report(&arguments.after)?;
    Ok(format_comparison(&before, &after))
}

/// Reads a report, given its run directory or the file itself. Prints a warning for each damaged file.
///
/// # Errors
/// Fails if the report is missing, corrupt or has a different schema version.
pub fn read_report(run: &Path) -> Result<ComparedRunReport, RecordedRunError> {
    let (report, warnings) = reader::read_report(run)?;
    for warning in &warnings {
        print_warning(warning);
    }
    Ok(ComparedRunReport(report))
}

/// Formats one row per metric, followed by the settings that differ.
pub fn format_comparison(before: &ComparedRunReport, after: &ComparedRunReport) -> String {
    let ComparedRunReport(before) = before;
    let ComparedRunReport(after) = after;
    let runs = [&before.base, &after.base];

    let throughputs = runs.map(|run| run.metrics.requests_per_sec);
    let throughput_noise = relative_noise(runs, |bucket| Some(bucket.completed as f64));
    let latencies = runs.map(|run| run.metrics.latency_ms.as_ref());
    let header = format_row("", ["RUN_A", "RUN_B"].map(str::to_owned), "change".to_owned(), String::new());
    let mut rows = vec![
        header,
        relative_row("throughput (req/s)", throughputs, throughput_noise, format_value),
        latency_row("p95 latency", runs, latencies, LatencyStatistic::P95),
        success_rate_row(runs),
        latency_row("mean latency", runs, latencies, LatencyStatistic::Mean),
        latency_row("p50 latency", runs, latencies, LatencyStatistic::P50),
        latency_row("p99 latency", runs, latencies, LatencyStatistic::P99),
    ];
    if before.by_operation.len() > 1 {
        for operation in before.by_operation.keys() {
            let name = format!("  {} p50", printable(operation));
            let operation_latencies = runs.map(|run| run.by_operation.get(operation)?.latency_ms.as_ref());
            rows.push(latency_row(&name, runs, operation_latencies, LatencyStatistic::P50));
        }
    }
    rows.push(failover_row(runs));

    if rows.iter().any(|row| row.contains("inconclusive")) {
        rows.push("\nTo settle an inconclusive row, use longer runs or a sweep with --repeat.\n".to_owned());
    }
    let differences = printable(&differing_settings([before, after]).join(", "));
    if !differences.is_empty() {
        let note = wrap_text("", &format!("Settings differ: {differences}"), LINE_WIDTH);
        rows.push(format!("\n{note}\n"));
    }
    rows.concat()
}

#[derive(Clone, Copy)]
enum LatencyStatistic {
    Mean,
    P50,
    P95,
    P99,
}

impl LatencyStatistic {
    fn value_ms(self, latency: &LatencyPercentilesMs) -> f64 {
        match self {
            Self::Mean => latency.mean,
            Self::P50 => latency.p50,
            Self::P95 => latency.p95,
            Self::P99 => latency.p99,
        }
    }

    /// Returns the per-second value whose variation is used to estimate this statistic's noise.
    fn noise_metric(self) -> BucketMetric {
        match self {
            Self::Mean | Self::P50 => |bucket| bucket.p50,
            // Without a per-second p95, use the noise of p99, which is the more cautious estimate.
            Self::P95 => |bucket| bucket.p95.or(bucket.p99),
            Self::P99 => |bucket| bucket.p99,
        }
    }
}

/// Formats the row of a latency statistic. The row is empty unless both runs have a positive value.
fn latency_row(
    name: &str,
    runs: [&LoadTestReport; 2],
    latencies: [Option<&LatencyPercentilesMs>; 2],
    statistic: LatencyStatistic,
) -> String {
    let [Some(before), Some(after)] = latencies else { return String::new() };
    let before_ms = statistic.value_ms(before);
    let after_ms = statistic.value_ms(after);
    if before_ms > 0.0 && after_ms > 0.0 {
        let noise = relative_noise(runs, statistic.noise_metric());
        relative_row(name, [before_ms, after_ms], noise, format_latency)
    } else {
        String::new()
    }
}

/// Formats a row whose change is a percentage of the baseline.
fn relative_row(name: &str, values: [f64; 2], noise: Option<f64>, format: fn(f64) -> String) -> String {
    let [before, after] = values;
    // The check for equality avoids dividing zero by zero.
    let change = if before == after { 0.0 } else { after / before - 1.0 };
    format_row(name, values.map(format), format_change(change), judge_change(change, noise))
}

/// Formats the row of the success rate, whose change is in percentage points.
fn success_rate_row(runs: [&LoadTestReport; 2]) -> String {
    let rates = runs.map(|run| run.metrics.success_rate);
    let [before, after] = rates;
    let change = 100.0 * (after - before);
    let noise = 100.0 * success_rate_noise(runs);
    format_row("success rate", rates.map(format_percent), format!("{change:+.2} pt"), judge_points(change, noise))
}

/// Formats the row of the mean failover time. The row is empty if neither run had a failover.
fn failover_row(runs: [&LoadTestReport; 2]) -> String {
    let means_ms = runs.map(mean_failover_ms);
    let change = match means_ms {
        [None, None] => return String::new(),
        [Some(before), Some(after)] => after / before - 1.0,
        // With only one value, the change is undefined.
        _ => f64::NAN,
    };
    let cells = means_ms.map(|mean_ms| mean_ms.map_or("–".to_owned(), format_ms));
    // A run has too few failovers to estimate their noise.
    let noise = None;
    format_row("failover time", cells, format_change(change), judge_change(change, noise))
}

fn mean_failover_ms(run: &LoadTestReport) -> Option<f64> {
    let failovers = run.failures.iter().filter_map(|failure| failure.timed_failover());
    let times_ms: Vec<f64> = failovers.map(|failover| failover.took_ms).collect();
    if times_ms.is_empty() {
        return None;
    }
    Some(times_ms.iter().sum::<f64>() / times_ms.len() as f64)
}

fn format_change(change: f64) -> String {
    if change.is_finite() { format!("{:+.1}%", change * 100.0) } else { "–".to_owned() }
}

/// Judges a relative change. `noise` is `None` if there are too few samples to estimate it.
fn judge_change(change: f64, noise: Option<f64>) -> String {
    let Some(noise) = noise else { return "inconclusive (few samples)".to_owned() };
    let noise_percent = noise * 100.0;
    match Verdict::of(change, noise) {
        Verdict::Different => format!("beyond noise (±{noise_percent:.0}%)"),
        Verdict::Equal => format!("equal within {:.0}%", EQUAL_MARGIN * 100.0),
        Verdict::Inconclusive => format!("inconclusive (±{noise_percent:.0}%)"),
    }
}

/// Judges a change of the success rate, in percentage points.
fn judge_points(change: f64, noise: f64) -> String {
    if change.abs() > noise {
        format!("beyond noise (±{noise:.2} pt)")
    } else if change.abs() + noise <= 1.0 {
        "equal within 1 pt".to_owned()
    } else {
        format!("inconclusive (±{noise:.2} pt)")
    }
}

fn format_row(name: &str, [before, after]: [String; 2], change: String, verdict: String) -> String {
    let row = format!("{name:<20} {before:>9} {after:>9} {change:>10}   {verdict}");
    row.trim_end().to_owned() + "\n"
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::test_fixtures::sample_report;

    #[test]
    fn comparison_leads_with_p95_and_notes_conditions_missing_from_old_reports() {
        let mut old = serde_json::to_value(sample_report()).unwrap();
        let mut new = old.clone();
        old.as_object_mut().unwrap().remove("conditions");
        let compare = |new: &Value| {
            format_comparison(&Deserialize::deserialize(&old).unwrap(), &Deserialize::deserialize(new).unwrap())
        };
        let nodes = |delays: [u64; 2]| delays.map(|delay| json!({"node": 1, "workers": 1, "delay_ms": delay}));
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
    fn verdicts_use_exact_values_and_success_rates_use_points() {
        let (mut before, mut after) = (sample_report(), sample_report());
        for (report, rate, p50) in [(&mut before, 0.10, 1010.0), (&mut after, 0.11, 1049.0)] {
            (report.metrics.success_rate, report.totals.requests) = (rate, 1000);
            report.metrics.latency_ms.as_mut().unwrap().p50 = p50;
        }
        let text = format_comparison(&ComparedRunReport((&before).into()), &ComparedRunReport((&after).into()));
        assert!(text.contains("+1.00 pt   inconclusive (±2.75 pt)"), "{text}");
        assert!(text.contains("+3.9%"), "{text}");
    }
}
