//! `demo compare RUN_A RUN_B`: compares two runs and reports whether each difference is significant.
//!
//! The verdicts come from the same judge as those of a sweep. Every pair in this module holds the baseline's value
//! first, then that of the other run.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use image_cloud_base::cli::{print_error, print_warning};
use image_cloud_base::output::print_result;
use serde::{Deserialize, Deserializer, de};

use crate::analyze::comparison::{BucketMetric, standard_error, success_rate_noise};
use crate::analyze::disturbances::Disturbances;
use crate::analyze::judge::{
    Bias, EQUAL_MARGIN, Evidence, MeasuredLoad, Metric, NEGLIGIBLE_FAILURE_RATE, Verdict, judge, judge_success_rates,
};
use crate::analyze::noise::Estimate;
use crate::analyze::report::{LoadTestReport, RunReport};
use crate::format::{format_latency, format_ms, format_percent, format_value, printable, wrap_text};
use crate::reader;
use crate::record::condition_list::Difference;
use crate::record::metrics::LatencyPercentilesMs;
use crate::record::run_record::RecordedRunError;

const LINE_WIDTH: usize = 80;
const RUN_NAMES: [&str; 2] = ["RUN_A", "RUN_B"];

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

/// Formats one row per metric, followed by the conditions that differ, and what limits the verdicts.
pub fn format_comparison(before: &ComparedRunReport, after: &ComparedRunReport) -> String {
    let ComparedRunReport(before) = before;
    let ComparedRunReport(after) = after;
    let rows = rows([before, after]);

    let mut text = format_row("", &RUN_NAMES.map(str::to_owned), "change", "");
    for row in &rows {
        text += &row.text;
    }
    let mut notes = describe_differences([before, after]);
    notes.extend(explain_inconclusive(&rows));
    notes.extend(describe_caveats([before, after]));
    if !notes.is_empty() {
        text += "\n";
    }
    for note in notes {
        text += &wrap_text("", &printable(&note), LINE_WIDTH);
        text += "\n";
    }
    text
}

struct Row {
    text: String,
    verdict: Verdict,
}

fn rows(runs: [&LoadTestReport; 2]) -> Vec<Row> {
    let latencies = runs.map(|run| run.metrics.latency_ms.as_ref());
    let mut rows = vec![throughput_row(runs)];
    rows.extend(latency_row("p95 latency", runs, latencies, LatencyStatistic::P95));
    rows.push(success_rate_row(runs));
    rows.extend(latency_row("mean latency", runs, latencies, LatencyStatistic::Mean));
    rows.extend(latency_row("p50 latency", runs, latencies, LatencyStatistic::P50));
    rows.extend(latency_row("p99 latency", runs, latencies, LatencyStatistic::P99));
    let [before, _] = runs;
    if before.by_operation.len() > 1 {
        for operation in before.by_operation.keys() {
            let name = format!("  {} p50", printable(operation));
            let operation_latencies = runs.map(|run| run.by_operation.get(operation)?.latency_ms.as_ref());
            rows.extend(latency_row(&name, runs, operation_latencies, LatencyStatistic::P50));
        }
    }
    rows.extend(failover_row(runs));
    rows
}

/// Returns the next step for each kind of inconclusive row.
fn explain_inconclusive(rows: &[Row]) -> Vec<String> {
    let mut notes = Vec::new();
    for row in rows {
        let note = match row.verdict {
            Verdict::Higher | Verdict::Lower | Verdict::Equal => continue,
            Verdict::TooNoisy | Verdict::TooFewSamples => {
                "To settle an inconclusive row, use longer runs or a sweep with --repeat.".to_owned()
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

fn describe_caveats(runs: [&RunReport; 2]) -> Vec<String> {
    let [before, after] = runs.map(caveats);
    let mut notes: Vec<String> = before.intersection(&after).map(|phrase| format!("Both runs: {phrase}.")).collect();
    notes.extend(before.difference(&after).map(|phrase| format!("{}: {phrase}.", RUN_NAMES[0])));
    notes.extend(after.difference(&before).map(|phrase| format!("{}: {phrase}.", RUN_NAMES[1])));
    notes
}

/// Says why the results of a run may mislead.
fn caveats(run: &RunReport) -> BTreeSet<String> {
    let mut phrases = BTreeSet::from_iter(Disturbances::of(run).describe());
    if MeasuredLoad::of(run).follows_rate {
        phrases.insert("the throughput shows --rate and not the capacity".to_owned());
    }
    if run.run.partial {
        phrases.insert("interrupted".to_owned());
    }
    phrases.extend(run.additions.warnings.iter().map(|warning| warning.replace("; hint: ", "; ")));
    phrases
}

/// Names the conditions that differ, and those that a run did not record.
fn describe_differences(runs: [&RunReport; 2]) -> Vec<String> {
    let [before, after] = runs.map(|run| &run.additions.effective_conditions);
    let (known, unknown): (Vec<_>, Vec<_>) = before.differences(after).into_iter().partition(Difference::is_known);
    let mut notes = Vec::new();
    for (title, differences) in [("Settings differ", known), ("Not compared", unknown)] {
        let phrases: Vec<String> = differences.iter().map(Difference::to_string).collect();
        if !phrases.is_empty() {
            notes.push(format!("{title}: {}", phrases.join("; ")));
        }
    }
    notes
}

fn throughput_row(runs: [&LoadTestReport; 2]) -> Row {
    let evidence = runs.map(|run| evidence(run, run.metrics.requests_per_sec, |bucket| Some(bucket.completed as f64)));
    relative_row("throughput (req/s)", Metric::Throughput, evidence, format_value)
}

/// Returns a run's `value`, with the noise that `per_second` shows.
fn evidence(run: &LoadTestReport, value: f64, per_second: BucketMetric) -> Evidence {
    Evidence { estimate: Estimate { value, error: standard_error(run, per_second) }, load: MeasuredLoad::of(run) }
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

/// Formats the row of a latency statistic. Returns `None` unless both runs have a positive value.
fn latency_row(
    name: &str,
    runs: [&LoadTestReport; 2],
    latencies: [Option<&LatencyPercentilesMs>; 2],
    statistic: LatencyStatistic,
) -> Option<Row> {
    let before_ms = statistic.value_ms(latencies[0]?);
    let after_ms = statistic.value_ms(latencies[1]?);
    if before_ms <= 0.0 || after_ms <= 0.0 {
        return None;
    }
    let before = evidence(runs[0], before_ms, statistic.noise_metric());
    let after = evidence(runs[1], after_ms, statistic.noise_metric());
    Some(relative_row(name, Metric::Latency, [before, after], format_latency))
}

/// Formats a row whose change and noise are percentages of the baseline.
fn relative_row(name: &str, metric: Metric, evidence: [Evidence; 2], format: fn(f64) -> String) -> Row {
    // Each row stands alone, so it is not corrected for the others.
    let comparisons = 1;
    let verdict = judge(metric, evidence, comparisons);
    let [before, after] = evidence.map(|side| side.estimate);
    let noise = match before.difference_noise(after, comparisons) {
        Some(noise) if before.value > 0.0 => format!("{:.0}%", 100.0 * noise / before.value),
        noise => noise.map(format).unwrap_or_default(),
    };
    let margin = format!("{:.0}%", 100.0 * EQUAL_MARGIN);
    let values = [before.value, after.value];
    let text = format_row(name, &values.map(format), &format_change(values), &format_verdict(verdict, &noise, &margin));
    Row { text, verdict }
}

/// Formats the row of the success rate, whose change is in percentage points.
fn success_rate_row(runs: [&LoadTestReport; 2]) -> Row {
    let rates = runs.map(|run| run.metrics.success_rate);
    let noise = success_rate_noise(runs);
    let verdict = judge_success_rates(rates, noise);
    let [before, after] = rates;
    let change = format!("{:+.2} pt", 100.0 * (after - before));
    let noise = format!("{:.2} pt", 100.0 * noise);
    let margin = format!("{:.0} pt", 100.0 * NEGLIGIBLE_FAILURE_RATE);
    let text =
        format_row("success rate", &rates.map(format_percent), &change, &format_verdict(verdict, &noise, &margin));
    Row { text, verdict }
}

/// Formats the row of the mean failover time. Returns `None` if neither run had a failover.
fn failover_row(runs: [&LoadTestReport; 2]) -> Option<Row> {
    let means_ms = runs.map(mean_failover_ms);
    let change = match means_ms {
        [None, None] => return None,
        [Some(before), Some(after)] => format_change([before, after]),
        _ => "–".to_owned(),
    };
    let cells = means_ms.map(|mean_ms| mean_ms.map_or("–".to_owned(), format_ms));
    // A run has too few failovers to estimate their noise.
    let verdict = Verdict::TooFewSamples;
    Some(Row { text: format_row("failover time", &cells, &change, &format_verdict(verdict, "", "")), verdict })
}

fn mean_failover_ms(run: &LoadTestReport) -> Option<f64> {
    let failovers = run.failures.iter().filter_map(|failure| failure.timed_failover());
    let times_ms: Vec<f64> = failovers.map(|failover| failover.took_ms).collect();
    if times_ms.is_empty() {
        return None;
    }
    Some(times_ms.iter().sum::<f64>() / times_ms.len() as f64)
}

fn format_change([before, after]: [f64; 2]) -> String {
    // The check for equality avoids dividing zero by zero.
    let change = if before == after { 0.0 } else { after / before - 1.0 };
    if change.is_finite() { format!("{:+.1}%", change * 100.0) } else { "–".to_owned() }
}

fn format_verdict(verdict: Verdict, noise: &str, equal_margin: &str) -> String {
    match verdict {
        Verdict::Higher | Verdict::Lower => format!("beyond noise (±{noise})"),
        Verdict::Equal => format!("equal within {equal_margin}"),
        Verdict::TooNoisy => format!("inconclusive (±{noise})"),
        Verdict::TooFewSamples => "inconclusive (few samples)".to_owned(),
        Verdict::Withheld(Bias::OmitsFailures) => "omits failed requests".to_owned(),
        Verdict::Withheld(Bias::FollowsRate) => "follows --rate".to_owned(),
        Verdict::Withheld(Bias::NothingSucceeded) => "no request succeeded".to_owned(),
    }
}

fn format_row(name: &str, [before, after]: &[String; 2], change: &str, verdict: &str) -> String {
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
        let expected = "duration none vs. 10 s; placement load vs. single; delay none vs. 50, 500 ms";
        assert!(text.contains(expected), "{text}");
        assert!(text.contains("Not compared: images unknown in both"), "{text}");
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
