//! The short summary shown in a terminal after a run, with the path to the full report.

use std::fmt::Write;

use crate::report::Report;
use crate::report::text::{figure, grouped, rights_in_short, share, value, wrapped};
use crate::statistics::LatencyMs;
use crate::terminal::{Colour, Style, paint};

/// Renders the run summary, key metrics and report paths. Fits an 80 × 24 terminal unless there were many failures.
pub fn last_screen(report: &Report, all_back: bool, colour: Colour) -> String {
    let mut lines = vec![String::new()];
    lines.extend(report.story.iter().map(|sentence| wrapped("", sentence, 80)));
    if !all_back {
        lines.push(paint("Not every node was Active again at the end.", Style::Bad, colour));
    }
    lines.extend(report.error_examples.first().map(|example| wrapped("", &format!("A failed request: {example}"), 80)));
    lines.push(String::new());
    lines.push(figures(report));
    if let Some(rights) = &report.rights {
        let style = if rights.hold() { Style::Good } else { Style::Bad };
        lines.push(paint(&wrapped("", &format!("Rights: {}", rights_in_short(rights)), 80), style, colour));
    }
    for threshold in &report.thresholds {
        let (verdict, style) = if threshold.ok { ("kept", Style::Good) } else { ("MISSED", Style::Bad) };
        lines.push(format!("{} {}: {}", paint(verdict, style, colour), threshold.expression, value(threshold)));
    }
    lines.push(String::new());
    let file = |name: &str| report.files.iter().find(|file| file.ends_with(name)).cloned().unwrap_or_default();
    lines.push(format!("Report       {}", paint(&file("report.html"), Style::Bold, colour)));
    lines.push(format!("All tables   {}", file("report.txt")));
    lines.join("\n") + "\n"
}

/// Formats the standard load test metrics in two columns.
fn figures(report: &Report) -> String {
    let (totals, metrics, decisions) = (&report.totals, &report.metrics, &report.load_balancing.decisions);
    let latency = |pick: fn(&LatencyMs) -> f64| {
        metrics.latency_ms.as_ref().map_or_else(|| "–".to_owned(), |figures| format!("{} ms", figure(pick(figures))))
    };
    let rows = [
        ("Total requests", grouped(totals.requests), "Total duration", format!("{:.2} s", totals.duration_s)),
        ("Successful", grouped(totals.successful), "Throughput", format!("{:.1}/s", metrics.requests_per_sec)),
        ("Failed", grouped(totals.failed), "Average latency", latency(|figures| figures.mean)),
        ("Success rate", share(metrics.success_rate), "P95 latency", latency(|figures| figures.p95)),
    ];
    let mut text = String::new();
    for (name, value, other, other_value) in rows {
        // Writing to a String never fails.
        let _ = writeln!(text, "{name:<16}{value:>10}     {other:<16}{other_value:>10}");
    }
    let (all, coordinator, clients) = (decisions.total, decisions.by_coordinator, decisions.by_clients);
    let [all, coordinator, clients] = [all, coordinator, clients].map(grouped);
    text + &format!("Load-balancing decisions: {all} ({coordinator} by the coordinator, {clients} by clients)")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::fixed;

    #[test]
    fn a_small_terminal_shows_the_result_and_where_the_report_is() {
        let mut report = fixed();
        report.files = ["html", "txt"].map(|kind| format!("runs/20261121-031446-7f3a/report.{kind}")).into();
        let screen = last_screen(&report, true, Colour::Off);
        for expected in
            ["60 of 61 requests", "P95 latency        46.0 ms", "MISSED", "runs/20261121-031446-7f3a/report.html"]
        {
            assert!(screen.contains(expected), "{expected:?} is missing in\n{screen}");
        }
        assert!(screen.lines().all(|line| line.chars().count() <= 80), "{screen}");
        // Leave two lines for the keep-running notice and one for the cursor.
        assert!(screen.lines().count() <= 21, "{screen}");
        assert!(last_screen(&report, true, Colour::On).contains("\u{1b}[1;31mMISSED"));
    }
}
