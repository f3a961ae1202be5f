//! The short summary shown in a terminal after a run, with the path to the full report.

use crate::analyze::leadership::Election;
use crate::analyze::narrative::{self, HEADLINE_SENTENCES};
use crate::analyze::report::LoadTestReport;
use crate::console::terminal::{ColorMode, TerminalTextStyle, paint};
use crate::format::{format_thousands, printable, wrap_text};
use crate::render::headline::format_headline;
use crate::render::sections::{format_rights_summary, format_threshold_value};

/// Renders the headline numbers, the run summary and the report paths. Fits an 80 × 24 terminal unless there were many
/// failures.
pub fn render_summary(report: &LoadTestReport, all_recovered: bool, color: ColorMode) -> String {
    let mut lines = vec![String::new()];
    lines.extend(format_headline(&report.metrics).lines().map(|line| paint(line, TerminalTextStyle::Bold, color)));
    lines.push(String::new());
    lines.extend(report.story.first().map(|outcome| wrap_text("", outcome, 80)));
    lines.extend(format_metrics(report).iter().map(|line| wrap_text("", line, 80)));
    if let Some(rights) = &report.rights {
        let style = if rights.is_valid() { TerminalTextStyle::Good } else { TerminalTextStyle::Bad };
        lines.push(paint(&wrap_text("", &format!("Permissions: {}", format_rights_summary(rights)), 80), style, color));
    }
    if report.rights.is_none() && report.run.operation == "share" && report.merged_from.is_empty() {
        lines.push(paint("Permissions: not checked", TerminalTextStyle::Bad, color));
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
    lines.extend(report.story.iter().skip(HEADLINE_SENTENCES).map(|sentence| wrap_text("", &printable(sentence), 80)));
    if !all_recovered {
        lines.push(paint("Not all nodes had recovered by the end of the run.", TerminalTextStyle::Bad, color));
    }
    lines.extend(
        report
            .error_examples
            .first()
            .map(|example| wrap_text("", &format!("Example failure: {}", printable(example)), 80)),
    );
    lines.push(String::new());
    let file = |name: &str| report.files.iter().find(|file| file.ends_with(name)).cloned().unwrap_or_default();
    lines.push(format!("HTML report: {}", paint(&file("report.html"), TerminalTextStyle::Bold, color)));
    lines.push(format!("Text report: {}", file("report.txt")));
    lines.join("\n") + "\n"
}

/// Formats the request counts, the placement decisions and the latest election result, one per line.
fn format_metrics(report: &LoadTestReport) -> Vec<String> {
    let (totals, decisions) = (&report.totals, &report.load_balancing.decisions);
    let [requests, failed] = [totals.requests, totals.failed].map(format_thousands);
    let [total, coordinator, clients] =
        [decisions.total, decisions.by_coordinator, decisions.by_clients].map(format_thousands);
    let mut lines = vec![
        format!(
            "Requests: {requests} in {:.2} s, {failed} failed ({})",
            totals.duration_s,
            narrative::describe_load(report)
        ),
        format!("Load-balancing decisions: {total} ({coordinator} by the coordinator, {clients} by clients)"),
    ];
    lines.extend(report.elections.last().map(format_election));
    lines
}

fn format_election(election: &Election) -> String {
    let (result, winner) = (&election.result, election.coordinator());
    let standing = result.standings.iter().find(|standing| standing.member.node == winner);
    let load = standing.map(|standing| format!("load {}", standing.load));
    let votes = (!result.votes.is_empty()).then(|| format!("{} of {} votes", result.votes.len(), result.voters));
    let details: Vec<String> = load.into_iter().chain(votes).collect();
    let details = if details.is_empty() { String::new() } else { format!(" ({})", details.join(", ")) };
    format!("Election: node {winner} became coordinator in term {}{details}", result.coordinator.term)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::sample_report;

    #[test]
    fn summary_fits_small_terminal_and_shows_report_path() {
        let mut report = sample_report();
        report.files = ["html", "txt"].map(|kind| format!("runs/20261121-031446-7f3a/report.{kind}")).into();
        let screen = render_summary(&report, true, ColorMode::Off);
        for expected in [
            "\nThroughput  Success rate  Mean latency  P50 latency  P95 latency  P99 latency\n",
            "\n10.1 req/s  98.36%        42.9 ms       43.0 ms      46.0 ms      46.0 ms\n",
            "\n60 of 61 requests succeeded.\n",
            "\nElection: node 2 became coordinator in term 2 (load 0.25, 2 of 3 votes)\n",
            "\nRequests: 61 in 5.94 s, 1 failed (50 clients, closed loop)\n",
            "\nFAIL success_rate>=1",
            "\nNode 1, the coordinator, failed at 2.0 s",
            "runs/20261121-031446-7f3a/report.html",
        ] {
            assert!(screen.contains(expected), "{expected:?} is missing in\n{screen}");
        }
        assert_eq!(screen.matches("Throughput").count(), 1, "{screen}");
        assert!(screen.lines().all(|line| line.chars().count() <= 80), "{screen}");
        // Leave two lines for the keep-running notice and one for the cursor.
        assert!(screen.lines().count() <= 21, "{screen}");
        assert!(render_summary(&report, true, ColorMode::On).contains("\u{1b}[1;31mFAIL"));
    }
}
