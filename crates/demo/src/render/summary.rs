//! The summary that a terminal shows after a run, and with which the text report starts.

use image_cloud_client::observe::describe_events::format_nodes;

use crate::analyze::balance::{describe_balance, describe_simulated_loads};
use crate::analyze::majority::explain_client_decisions;
use crate::analyze::narrative::{self, HistoryLimits};
use crate::analyze::report::RunReport;
use crate::cluster::replica_comparison::ReplicaVerdict;
use crate::console::terminal::TerminalTextStyle::{Bad, Bold, Good};
use crate::console::terminal::{ColorMode, TerminalTextStyle, paint};
use crate::format::{format_count, format_thousands, printable, wrap_text};
use crate::render::headline::format_headline;
use crate::render::sections::{format_rights_summary, format_threshold_value};

/// The summary has one blank line and up to 20 lines of text. In an 80 × 24 terminal, that leaves four lines for the
/// footer of a demo that keeps running.
const MAX_LINES: usize = 21;
const COLUMNS: usize = 80;

/// Renders the summary, with as many events as fit on one screen.
pub(crate) fn render_run_summary(report: &RunReport, all_recovered: bool, color: ColorMode) -> String {
    // Other events give way first, so that both failures of the default scenario keep their sentences.
    let without_third_failure = [2, 1, 0].map(|other_events| HistoryLimits { failures: 2, other_events });
    for limits in [HistoryLimits::FULL].into_iter().chain(without_third_failure) {
        let text = render_with_limits(report, limits, all_recovered, color);
        if text.lines().count() <= MAX_LINES {
            return text;
        }
    }
    render_with_limits(report, HistoryLimits { failures: 1, other_events: 1 }, all_recovered, color)
}

fn render_with_limits(report: &RunReport, limits: HistoryLimits, all_recovered: bool, color: ColorMode) -> String {
    let mut text = format!("\n{}\n\n", paint(&format_headline(&report.metrics), Bold, color));
    if let Some(requests) = describe_requests(report) {
        text += &row("Requests", Bold, &[requests], color);
    }
    let duration = format!("{:.2} s ({})", report.totals.duration_s, narrative::describe_load(report));
    text += &row("Duration", Bold, &[duration], color);
    text += &row("Balancing", Bold, &balancing_paragraphs(report), color);
    text += &row("Failures", Bold, &narrative::history_sentences(report, limits), color);
    if let Some(replicas) = describe_replicas(report) {
        let style = if report.replicas.are_different() { Bad } else { Bold };
        text += &row("Replicas", style, &[replicas], color);
    }
    text += &row("Limit", Bold, &limit_paragraphs(report), color);

    // A run with `--op share` checks the view counts at its end.
    if let Some(view_check) = &report.rights {
        let style = if view_check.is_valid() { Good } else { Bad };
        text += &row("Views", style, &[format_rights_summary(view_check)], color);
    } else if report.run.is_sharing() && report.merged_from.is_empty() {
        text += &row("Views", Bad, &["not checked".to_owned()], color);
    }
    for threshold in &report.thresholds {
        let (verdict, style) = if threshold.ok { ("PASS", Good) } else { ("FAIL", Bad) };
        let result = format!("{}: {}", threshold.expression, format_threshold_value(threshold));
        text += &row(verdict, style, &[result], color);
    }

    let mut warnings: Vec<String> = narrative::warnings(report).collect();
    warnings.extend(report.warnings.iter().cloned());
    if !all_recovered {
        warnings.push("Not all nodes had recovered by the end of the run.".to_owned());
    }
    text += &row("Warning", Bad, &warnings, color);

    // This line does not use `row`, because a path must not be wrapped.
    if let Some(path) = report.files.iter().find(|file| file.ends_with("report.html")) {
        text += &format!("{}     {}\n", paint("Report", Bold, color), printable(path));
    }
    text
}

/// Renders indented paragraphs, with the label to the left of the first one. Renders nothing if there are none.
fn row(label: &str, style: TerminalTextStyle, paragraphs: &[String], color: ColorMode) -> String {
    let mut text = String::new();
    for (index, paragraph) in paragraphs.iter().enumerate() {
        let label = if index == 0 { label } else { "" };
        // The label is colored after wrapping, so that its escape codes do not count toward the width.
        let lines = wrap_text(&format!("{label:<11}"), &printable(paragraph), COLUMNS);
        let after_label = &lines[label.len()..];
        text += &format!("{}{after_label}\n", paint(label, style, color));
    }
    text
}

fn describe_requests(report: &RunReport) -> Option<String> {
    // The story is the run's summary in sentences, of which the first states the overall outcome.
    let mut outcome = report.story.first()?.clone();
    if report.totals.failed > 0 {
        outcome += &format!(" {} failed.", format_thousands(report.totals.failed));
    }
    if let Some(sentence) = narrative::late_responses_sentence(report) {
        outcome += &format!(" {sentence}");
    }
    if let Some(example) = report.error_examples.first() {
        outcome += &format!(" Example: {example}");
    }
    Some(outcome)
}

/// Completes the label "Replicas". Returns `None` for a run of an older release, which did not compare its nodes.
pub(super) fn describe_replicas(report: &RunReport) -> Option<String> {
    let replicas = &report.replicas;
    let verdict = match replicas.result {
        ReplicaVerdict::Equal => "equal",
        ReplicaVerdict::Different => "DIFFERENT",
        ReplicaVerdict::NotCompared => return Some(format!("not compared; {}.", why_not_compared(report)?)),
    };
    let nodes = format_count(replicas.hashes.len() as u64, "node");
    let mut text = format!("{verdict} on {nodes} at log index {}", format_thousands(replicas.log_index?));
    if !replicas.other_nodes.is_empty() {
        text += &format!("; {} not compared", format_nodes(&replicas.other_nodes));
    }
    Some(text + ".")
}

fn why_not_compared(report: &RunReport) -> Option<String> {
    let reason = match report.replicas.other_nodes.as_slice() {
        [] if !report.run.attached.is_empty() => "run `client hash` on the attached cluster",
        [] if !report.merged_from.is_empty() => "see each run's own report",
        [] if report.run.partial => "the run was interrupted",
        [] => return None,
        [_] => "the cluster has only one node",
        nodes => return Some(format!("{} were not Active at one log index", format_nodes(nodes))),
    };
    Some(reason.to_owned())
}

fn balancing_paragraphs(report: &RunReport) -> Vec<String> {
    let decisions = &report.load_balancing.decisions;
    let mut paragraphs = vec![format!(
        "{}: {} by the coordinator, {} by clients{}.",
        format_count(decisions.total, "decision"),
        format_thousands(decisions.by_coordinator),
        format_thousands(decisions.by_clients),
        explain_client_decisions(report)
    )];
    paragraphs.extend(describe_balance(report));
    paragraphs.extend(describe_simulated_loads(&report.simulated_loads));
    paragraphs
}

/// Explains what limited the throughput, and lists any limits that the load generator itself reached.
fn limit_paragraphs(report: &RunReport) -> Vec<String> {
    let mut paragraphs = Vec::new();
    if let Some(concurrency) = &report.concurrency {
        paragraphs.push(concurrency.explanation.clone());
    }
    paragraphs.extend(report.generator_limits.iter().map(|limit| limit.message.clone()));
    paragraphs
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::analyze::failure::{NodeFailureReport, NodeUnavailabilityKind};
    use crate::analyze::leadership::Election;
    use crate::test_fixtures::{assert_phrases, sample_report};

    #[test]
    fn summary_fits_one_screen_with_any_number_of_failures() {
        for failures in 1..10 {
            let mut report = sample_report();
            report.failures = vec![report.failures[0].clone(); failures];
            report.files = vec!["runs/20261121-031446-7f3a/report.html".to_owned()];
            report.story = narrative::summarize(&report);
            let screen = render_run_summary(&report.clone().with_derived_conditions(), true, ColorMode::Off);
            let words = screen.split_whitespace().collect::<Vec<_>>().join(" ");
            for expected in
                ["P95", "60 of 61", "decisions", "lowest load", "state sync", "FAIL success_rate", &report.files[0]]
            {
                assert!(words.contains(expected), "{expected:?} is missing in\n{screen}");
            }
            assert!(
                screen.lines().count() <= MAX_LINES && screen.lines().all(|line| line.chars().count() <= 80),
                "{screen}"
            );
            assert!(
                render_run_summary(&report.clone().with_derived_conditions(), true, ColorMode::On)
                    .contains("\u{1b}[1;31mFAIL")
            );
        }
    }

    #[test]
    fn planned_failures_appear_whatever_else_happened() {
        for seed in 0..40 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut report = sample_report();
            report.thresholds.clear();
            report.error_examples.clear();
            let template = report.failures.remove(0);
            let mut planned = Vec::new();
            for index in 0..rng.random_range(2..9) {
                let from_s = f64::from(index * 10);
                let is_planned = rng.random();
                let loss = if is_planned { NodeUnavailabilityKind::Failed } else { NodeUnavailabilityKind::Silent };
                let node = NodeId(10 + index);
                report.failures.push(NodeFailureReport { node, loss, from_s, until_s: None, ..template.clone() });
                report.elections.push(Election { at_s: from_s, ..report.elections[0].clone() });
                if is_planned {
                    planned.push(node);
                }
            }
            let screen = render_run_summary(&report.clone().with_derived_conditions(), true, ColorMode::Off);
            for (position, node) in planned.iter().enumerate() {
                // The scenario has two failures, which get whole sentences.
                let phrase =
                    if position < 2 { format!("Node {node}, the coordinator, failed") } else { format!("ode {node}") };
                assert_phrases(&screen, &[&phrase]);
            }
        }
    }
}
