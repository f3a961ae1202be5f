//! The summary that a terminal shows after a run, and with which the text report starts.

use crate::analyze::balance::describe_balance;
use crate::analyze::narrative::{self, MAX_SENTENCES};
use crate::analyze::report::LoadTestReport;
use crate::console::terminal::TerminalTextStyle::{Bad, Bold, Good};
use crate::console::terminal::{ColorMode, paint};
use crate::format::{format_count, format_thousands, printable, wrap_text};
use crate::render::headline::format_headline;
use crate::render::sections::{format_rights_summary, format_threshold_value};

/// Leaves four lines of an 80 × 24 terminal for the footer of a demo that keeps running. The first line is blank.
const MAX_LINES: usize = 21;

/// Renders the summary, with as many failures as fit on one screen, and at least one.
pub fn render_summary(report: &LoadTestReport, all_recovered: bool, color: ColorMode) -> String {
    let render = |failures| render_with(report, failures, all_recovered, color);
    (2..=MAX_SENTENCES).rev().map(render).find(|text| text.lines().count() <= MAX_LINES).unwrap_or_else(|| render(1))
}

fn render_with(report: &LoadTestReport, failures: usize, all_recovered: bool, color: ColorMode) -> String {
    let mut text = format!("\n{}\n\n", paint(&format_headline(&report.metrics), Bold, color));
    let mut row = |label: &str, style, paragraphs: Vec<String>| {
        for (index, paragraph) in paragraphs.iter().enumerate() {
            let label = if index == 0 { label } else { "" };
            let lines = wrap_text(&format!("{label:<11}"), &printable(paragraph), 80);
            text += &format!("{}{}\n", paint(label, style, color), &lines[label.len()..]);
        }
    };
    let (totals, decisions) = (&report.totals, &report.load_balancing.decisions);
    let [failed, coordinator, clients] =
        [totals.failed, decisions.by_coordinator, decisions.by_clients].map(format_thousands);
    let failed = if totals.failed > 0 { format!(" {failed} failed.") } else { String::new() };
    let example = report.error_examples.first().map(|example| format!(" Example: {example}")).unwrap_or_default();
    row("Requests", Bold, Vec::from_iter(report.story.first().map(|outcome| format!("{outcome}{failed}{example}"))));
    row("Duration", Bold, vec![format!("{:.2} s ({})", totals.duration_s, narrative::describe_load(report))]);
    let decisions = format!(
        "{}: {coordinator} by the coordinator, {clients} by clients.",
        format_count(decisions.total, "decision")
    );
    row("Balancing", Bold, [decisions].into_iter().chain(describe_balance(report)).collect());
    row("Failures", Bold, narrative::history_sentences(report, failures));
    let limits = report.generator_limits.iter().map(|limit| limit.message.clone());
    row("Limit", Bold, report.concurrency.iter().map(|run| run.explanation.clone()).chain(limits).collect());
    match &report.rights {
        Some(rights) => row("Views", if rights.is_valid() { Good } else { Bad }, vec![format_rights_summary(rights)]),
        None if report.run.operation == "share" && report.merged_from.is_empty() => {
            row("Views", Bad, vec!["not checked".to_owned()]);
        }
        None => {}
    }
    for threshold in &report.thresholds {
        let (verdict, style) = if threshold.ok { ("PASS", Good) } else { ("FAIL", Bad) };
        row(verdict, style, vec![format!("{}: {}", threshold.expression, format_threshold_value(threshold))]);
    }
    let unrecovered = (!all_recovered).then(|| "Not all nodes had recovered by the end of the run.".to_owned());
    row("Warning", Bad, narrative::warnings(report).chain(unrecovered).collect());
    // A path is never wrapped.
    let path = report.files.iter().find(|file| file.ends_with("report.html"));
    text + &path.map(|path| format!("{}     {}\n", paint("Report", Bold, color), printable(path))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::sample_report;

    #[test]
    fn summary_fits_one_screen_with_any_number_of_failures() {
        for failures in 1..10 {
            let mut report = sample_report();
            report.failures = vec![report.failures[0].clone(); failures];
            report.files = vec!["runs/20261121-031446-7f3a/report.html".to_owned()];
            report.story = narrative::summarize(&report);
            let screen = render_summary(&report, true, ColorMode::Off);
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
            assert!(render_summary(&report, true, ColorMode::On).contains("\u{1b}[1;31mFAIL"));
        }
    }
}
