//! `demo compare RUN_A RUN_B`: compares two runs and reports whether each difference is significant.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use image_cloud_base::cli::{print_error, print_warning};
use image_cloud_base::output::print_result;
use serde::{Deserialize, Deserializer, de};

use crate::analyze::comparison::{
    EQUAL_MARGIN, SecondMetric, Verdict, differing_settings, relative_noise, success_rate_noise,
};
use crate::analyze::report::RunReport;
use crate::format::{format_latency, format_ms, format_percent, format_value, printable, wrap_text};
use crate::reader;
use crate::record::metrics::LatencyPercentilesMs;
use crate::record::run_record::RecordedRunError;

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
        reader::parse_report(Deserialize::deserialize(deserializer)?).map(ComparedRunReport).map_err(de::Error::custom)
    }
}

/// Prints the comparison table.
pub fn run(arguments: &CompareArguments) -> ExitCode {
    let runs = read_report(&arguments.before).and_then(|before| Ok((before, read_report(&arguments.after)?)));
    match runs {
        Ok((before, after)) => {
            print_result(&format_comparison(&before, &after));
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(&error);
            ExitCode::from(error.exit_code())
        }
    }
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
    let runs = [&before.0.base, &after.0.base];
    let relative_row = |name: &str, [a, b]: [f64; 2], metric: SecondMetric, format: fn(f64) -> String| {
        let change = if a == b { 0.0 } else { b / a - 1.0 };
        format_row(name, [a, b].map(format), format_change(change), judge_change(change, relative_noise(runs, metric)))
    };
    let latency_row =
        |name: &str, latencies: [Option<&LatencyPercentilesMs>; 2], pick: fn(&LatencyPercentilesMs) -> f64, metric| {
            let [a, b] = latencies.map(|ms| ms.map(pick).filter(|ms| *ms > 0.0));
            a.zip(b).map_or_else(String::new, |(a, b)| relative_row(name, [a, b], metric, format_latency))
        };
    let (overall, rates) = (runs.map(|run| run.metrics.latency_ms.as_ref()), runs.map(|run| run.metrics.success_rate));
    let throughput = runs.map(|run| run.metrics.requests_per_sec);
    let points = 100.0 * (rates[1] - rates[0]);
    let mut rows = vec![
        format_row("", ["RUN_A", "RUN_B"].map(str::to_owned), "change".to_owned(), String::new()),
        relative_row("throughput (req/s)", throughput, |second| Some(second.completed as f64), format_value),
        // Without a per-second p95, use the noise of p99, which is the more cautious estimate.
        latency_row("p95 latency", overall, |ms| ms.p95, |second| second.p95.or(second.p99)),
        format_row(
            "success rate",
            rates.map(format_percent),
            format!("{points:+.2} pt"),
            judge_points(points, 100.0 * success_rate_noise(runs)),
        ),
        latency_row("mean latency", overall, |ms| ms.mean, |second| second.p50),
        latency_row("p50 latency", overall, |ms| ms.p50, |second| second.p50),
        latency_row("p99 latency", overall, |ms| ms.p99, |second| second.p99),
    ];
    for name in before.0.by_operation.keys().filter(|_| before.0.by_operation.len() > 1) {
        let latencies = runs.map(|run| run.by_operation.get(name)?.latency_ms.as_ref());
        rows.push(latency_row(&format!("  {} p50", printable(name)), latencies, |ms| ms.p50, |second| second.p50));
    }
    let failovers = runs.map(|run| {
        let times = run.failures.iter().filter_map(|failure| Some(failure.timed_failover()?.took_ms));
        Some(times.clone().reduce(|sum, ms| sum + ms)? / times.count() as f64)
    });
    if failovers != [None; 2] {
        let change = failovers[0].zip(failovers[1]).map_or(f64::NAN, |(a, b)| b / a - 1.0);
        rows.push(format_row(
            "failover time",
            failovers.map(|ms| ms.map_or("–".to_owned(), format_ms)),
            format_change(change),
            judge_change(change, None),
        ));
    }
    if rows.iter().any(|row| row.contains("inconclusive")) {
        rows.push("\nTo settle an inconclusive row, use longer runs or a sweep with --repeat.\n".to_owned());
    }
    let differences = printable(&differing_settings([&before.0, &after.0]).join(", "));
    if !differences.is_empty() {
        rows.push(format!("\n{}\n", wrap_text("", &format!("Settings differ: {differences}"), 80)));
    }
    rows.concat()
}

fn format_change(change: f64) -> String {
    if change.is_finite() { format!("{:+.1}%", change * 100.0) } else { "–".to_owned() }
}

fn judge_change(change: f64, noise: Option<f64>) -> String {
    match noise.map(|noise| (Verdict::of(change, noise), noise * 100.0)) {
        None => "inconclusive (few samples)".to_owned(),
        Some((Verdict::Different, noise)) => format!("beyond noise (±{noise:.0}%)"),
        Some((Verdict::Equal, _)) => format!("equal within {:.0}%", EQUAL_MARGIN * 100.0),
        Some((Verdict::Inconclusive, noise)) => format!("inconclusive (±{noise:.0}%)"),
    }
}

/// Judges a change of the success rate, in percentage points.
fn judge_points(change: f64, noise: f64) -> String {
    match change.abs() {
        size if size > noise => format!("beyond noise (±{noise:.2} pt)"),
        size if size + noise <= 1.0 => "equal within 1 pt".to_owned(),
        _ => format!("inconclusive (±{noise:.2} pt)"),
    }
}

fn format_row(name: &str, [a, b]: [String; 2], change: String, verdict: String) -> String {
    format!("{name:<20} {a:>9} {b:>9} {change:>10}   {verdict}").trim_end().to_owned() + "\n"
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
