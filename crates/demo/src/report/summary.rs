//! The short summary shown in a terminal after a run, with the path to the full report.

use std::fmt::Write;

use crate::report::LoadTestReport;
use crate::report::text::{
    format_percent, format_rights_summary, format_significant, format_thousands, format_threshold_value, wrap_text,
};
use crate::statistics::LatencyPercentilesMs;
use crate::terminal::{ColorMode, TerminalTextStyle, paint};

/// Renders the run summary, key metrics and report paths. Fits an 80 × 24 terminal unless there were many failures.
pub fn render_summary(report: &LoadTestReport, all_recovered: bool, color: ColorMode) -> String {
    let mut lines = vec![String::new()];
    lines.extend(report.story.iter().map(|sentence| wrap_text("", sentence, 80)));
    if !all_recovered {
        lines.push(paint("Not all nodes had recovered by the end of the run.", TerminalTextStyle::Bad, color));
    }
    lines
        .extend(report.error_examples.first().map(|example| wrap_text("", &format!("Example failure: {example}"), 80)));
    lines.push(String::new());
    lines.push(format_metrics(report));
    if let Some(rights) = &report.rights {
        let style = if rights.is_valid() { TerminalTextStyle::Good } else { TerminalTextStyle::Bad };
        lines.push(paint(&wrap_text("", &format!("Permissions: {}", format_rights_summary(rights)), 80), style, color));
    }
    for threshold in &report.thresholds {
        let (verdict, style) =
            if threshold.ok { ("PASS", TerminalTextStyle::Good) } else { ("FAIL", TerminalTextStyle::Bad) };
        lines.push(format!(
            "{} {}: {}",
            paint(verdict, style, color),
            threshold.expression,
            format_threshold_value(threshold)
        ));
    }
    lines.push(String::new());
    let file = |name: &str| report.files.iter().find(|file| file.ends_with(name)).cloned().unwrap_or_default();
    lines.push(format!("Report       {}", paint(&file("report.html"), TerminalTextStyle::Bold, color)));
    lines.push(format!("Text report  {}", file("report.txt")));
    lines.join("\n") + "\n"
}

/// Formats the standard load test metrics in two columns.
fn format_metrics(report: &LoadTestReport) -> String {
    let (totals, metrics, decisions) = (&report.totals, &report.metrics, &report.load_balancing.decisions);
    let latency = |pick: fn(&LatencyPercentilesMs) -> f64| {
        metrics
            .latency_ms
            .as_ref()
            .map_or_else(|| "–".to_owned(), |stats| format!("{} ms", format_significant(pick(stats))))
    };
    let rows = [
        ("Total requests", format_thousands(totals.requests), "Total duration", format!("{:.2} s", totals.duration_s)),
        ("Successful", format_thousands(totals.successful), "Throughput", format!("{:.1}/s", metrics.requests_per_sec)),
        ("Failed", format_thousands(totals.failed), "Average latency", latency(|stats| stats.mean)),
        ("Success rate", format_percent(metrics.success_rate), "P95 latency", latency(|stats| stats.p95)),
    ];
    let mut text = String::new();
    for (name, value, other, other_value) in rows {
        // Writing to a String never fails.
        let _ = writeln!(text, "{name:<16}{value:>10}     {other:<16}{other_value:>10}");
    }
    let (total, coordinator, clients) = (decisions.total, decisions.by_coordinator, decisions.by_clients);
    let [total, coordinator, clients] = [total, coordinator, clients].map(format_thousands);
    text + &format!("Load-balancing decisions: {total} ({coordinator} by the coordinator, {clients} by clients)")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::sample_report;

    #[test]
    fn summary_fits_small_terminal_and_shows_report_path() {
        let mut report = sample_report();
        report.files = ["html", "txt"].map(|kind| format!("runs/20261121-031446-7f3a/report.{kind}")).into();
        let screen = render_summary(&report, true, ColorMode::Off);
        for expected in
            ["60 of 61 requests", "P95 latency        46.0 ms", "MISSED", "runs/20261121-031446-7f3a/report.html"]
        {
            assert!(screen.contains(expected), "{expected:?} is missing in\n{screen}");
        }
        assert!(screen.lines().all(|line| line.chars().count() <= 80), "{screen}");
        // Leave two lines for the keep-running notice and one for the cursor.
        assert!(screen.lines().count() <= 21, "{screen}");
        assert!(render_summary(&report, true, ColorMode::On).contains("\u{1b}[1;31mMISSED"));
    }
}
