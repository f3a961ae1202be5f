//! The full report as plain text, at most 80 columns wide except for commands and paths.

use image_cloud_base::cli::ShellSyntax;

use super::elections::elections;
use super::run_conditions::{describe_not_reproduced, describe_topic};
use super::sections;
use super::summary::render_run_summary;
use super::table::{Block, Section};
use super::utilization::utilization;
use crate::analyze::report::RunReport;
use crate::console::terminal::ColorMode;
use crate::format::{format_rate, printable, wrap_text};
use crate::record::condition_list::ConditionList;
use crate::record::condition_list::catalog::Topic;
use crate::record::manifest::RunManifest;

const COLUMNS: usize = 80;

/// Renders the header that the demo prints before the load starts.
pub(crate) fn render_manifest_header(manifest: &RunManifest) -> String {
    render_conditions(&manifest.tool.name, &manifest.run.id, &ConditionList::of(manifest))
}

/// Starts a line for each topic, and breaks lines between conditions where possible.
fn render_conditions(tool_name: &str, run_id: &str, list: &ConditionList) -> String {
    const GAP: &str = "   ";
    /// Leaves room for the indentation in `report.txt`.
    const WIDTH: usize = COLUMNS - 2;

    let mut lines =
        vec![format!("seed {}{GAP}{tool_name} {}{GAP}run {run_id}", list.text("seed"), list.text("version"))];
    for topic in [Topic::Cluster, Topic::Load, Topic::Failures, Topic::Checks, Topic::Host] {
        let mut topic_lines: Vec<String> = Vec::new();
        for phrase in describe_topic(list, topic) {
            match topic_lines.last_mut() {
                Some(line) if line.chars().count() + GAP.len() + phrase.chars().count() <= WIDTH => {
                    *line += &format!("{GAP}{phrase}");
                }
                _ => topic_lines.push(phrase),
            }
        }
        lines.extend(topic_lines);
    }
    lines.iter().map(|line| wrap_text("", &printable(line), WIDTH) + "\n").collect()
}

/// Renders the contents of `report.txt`.
pub(crate) fn render_run_report(report: &RunReport) -> String {
    let header = render_conditions(&report.tool.name, &report.run.id, &report.effective_conditions);
    let header_section =
        Section { title: "Conditions", blocks: vec![Block::List(header.lines().map(str::to_owned).collect())] };
    format!("{}{}{}", plain_summary(report).trim_start(), header_section.to_text(), details(report))
}

/// Renders the report without its header.
pub(crate) fn render_run_report_body(report: &RunReport) -> String {
    plain_summary(report) + &details(report)
}

/// Renders the summary without colors, and without the warning about nodes that have not recovered.
fn plain_summary(report: &RunReport) -> String {
    let all_recovered = true;
    render_run_summary(report, all_recovered, ColorMode::Off)
}

/// Renders what the summary leaves out.
fn details(report: &RunReport) -> String {
    let mut permissions = sections::permissions(report);
    // The section's first block is the verdict, which the summary already shows.
    permissions.blocks = permissions.blocks.into_iter().skip(1).collect();
    let detail_sections = [
        sections::results(report),
        sections::merged_runs(report),
        permissions,
        sections::latencies(report),
        sections::job_time(report),
        utilization(report),
        sections::errors(report),
        sections::images(report),
        elections(report),
        sections::failures(report),
        sections::nodes(report),
        sections::notes(report),
    ];
    detail_sections.map(|section| section.to_text()).concat() + &footer(report)
}

fn footer(report: &RunReport) -> String {
    let names: Vec<&str> = report.files.iter().filter_map(|path| path.rsplit(std::path::is_separator).next()).collect();
    let files = wrap_text("  ", &printable(&names.join(", ")), COLUMNS) + "\n";
    let mut steps = String::new();
    for (purpose, command) in next_steps(report) {
        steps += &format!("  {purpose:<14}{}\n", printable(&command));
    }
    if let Some(caveat) = describe_not_reproduced(report) {
        steps += &(wrap_text("  ", &printable(&caveat), COLUMNS) + "\n");
    }
    format!("\nFILES\n{files}\nNEXT STEPS\n{steps}")
}

/// Returns the purpose and the command of each suggested next step.
fn next_steps(report: &RunReport) -> Vec<(&'static str, String)> {
    let mut steps = Vec::new();
    // `deploy/demo-entrypoint.sh` sets this variable.
    let has_client = std::env::var_os("DEMO_WITHOUT_CLIENT").is_none();
    if has_client && let Some(html) = report.files.iter().find(|file| file.ends_with(".html")) {
        let directory = html.trim_end_matches("report.html").trim_end_matches(std::path::is_separator);
        steps.push(("Replay:", format!("client dashboard {}", ShellSyntax::NATIVE.quote(directory))));
    }
    let repeat = report.command.clone().unwrap_or_else(|| format!("rerun with --seed {}", report.run.seed));
    steps.push(("Reproduce:", repeat));
    if let Some(options) = &report.options {
        let speed_only = options.with("failures", "none").with("verify", "none").without("fail-for");
        steps.push(("Speed only:", speed_only.to_string()));
        if report.run.rate.is_none() {
            let rate = sustainable_rate(report.metrics.requests_per_sec);
            let open_loop = options.with("rate", format_rate(rate)).without("threshold");
            steps.push(("Open loop:", open_loop.to_string()));
        }
    }
    steps
}

/// Returns a round request rate that the cluster can sustain with one node down: at most two thirds of the measured
/// throughput.
fn sustainable_rate(requests_per_sec: f64) -> f64 {
    let max_rate = (requests_per_sec * 2.0 / 3.0).max(0.1);
    // Round down to one significant digit.
    let leading_digit_unit = 10f64.powf(max_rate.log10().floor());
    (max_rate / leading_digit_unit).floor() * leading_digit_unit
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::format_percent;
    use crate::record::command::RunCommand;
    use crate::test_fixtures::{assert_phrases, sample_report};

    #[test]
    fn text_report_matches_snapshot() {
        let report = sample_report();
        let text = render_run_report(&report.with_derived_conditions());
        let expected = include_str!("text_snapshot.txt");
        assert!(text == expected, "the report changed; if that is intended, update text_snapshot.txt to:\n{text}");
    }

    #[test]
    fn lines_fit_80_columns() {
        for line in render_run_report(&sample_report().with_derived_conditions()).lines() {
            assert!(line.chars().count() <= 80, "{} columns: {line}", line.chars().count());
        }
    }

    #[test]
    fn wrapping_breaks_only_between_words() {
        assert_eq!(wrap_text("  ", "one two  three", 80), "  one two  three");
        assert_eq!(wrap_text("- ", "one two three", 9), "- one two\n  three");
        assert_eq!(wrap_text("", "a-very-long-word b", 5), "a-very-long-word\nb");
        assert_eq!(wrap_text("", "took 180 ms, then 2 more", 9), "took\n180 ms,\nthen 2\nmore");
    }

    #[test]
    fn suggested_rate_is_round_and_below_throughput() {
        assert_eq!([0.0, 9.7, 82.0, 400.0, 1900.0].map(sustainable_rate), [0.1, 6.0, 50.0, 200.0, 1000.0]);
    }

    #[test]
    fn near_perfect_rate_is_not_rounded_to_100_percent() {
        assert_eq!(
            (format_percent(0.99999), format_percent(1.0), format_percent(0.5)),
            ("99.99%".into(), "100.00%".into(), "50.00%".into())
        );
    }

    #[test]
    fn next_steps_change_only_their_own_options() {
        let mut report = sample_report().with_derived_conditions();
        report.files.push(format!("out{}report.html", std::path::MAIN_SEPARATOR));
        report.command = Some("demo --seed 5".to_owned());
        report.options = Some(RunCommand::default().with("fail-for", "long").with("threshold", "low"));
        report.not_reproduced = vec!["nodes".to_owned()];
        report.effective_conditions.set("CPU quota", "1.50 cores");
        let expected = [
            "Replay: client dashboard out Reproduce: demo --seed 5",
            "Speed only: demo --failures none --threshold low --verify none",
            "Open loop: demo --fail-for long --rate 6 The command",
            "reproduce: nodes (3), CPU quota (1.50 cores).",
        ];
        assert_phrases(&footer(&report), &expected);
    }

    #[test]
    fn header_shows_each_condition_under_its_own_name() {
        let mut manifest = crate::test_fixtures::manifest();
        let conditions = serde_json::json!({
            "duration_s": 9, "warm_up_s": 3, "ramp_s": 4, "timeout_s": 5, "fail_for_s": 6, "down": 2,
            "latency_ms": [7, 8], "bandwidth_mbit": [10, 10],
            "nodes": [{"node": 1, "workers": 11, "delay_ms": 13}, {"node": 2, "workers": 12, "delay_ms": 14}],
        });
        manifest.conditions = serde_json::from_value(conditions).unwrap();
        let details =
            serde_json::json!({"waiting_per_worker": [15], "node_builds": ["release"], "nodes_kept_down": [1, 3]});
        manifest.details = serde_json::from_value(details).unwrap();
        manifest.cluster.worker_limits.insert(manifest.conditions.nodes[1].node, 1);
        manifest.processors.quota_cores = Some(1.5);
        manifest.run.requests_each = 0;
        manifest.run.rate = Some(40.0);
        let expected = [
            "workers: 11, 12 worker limit: none, 1 delay: 13, 14 ms queue limit: 15 per worker",
            "latency: 7, 8 ms bandwidth: 10 Mbit/s",
            "50 clients for 9 s open loop at 40 req/s warm-up: 3 s ramp: 4 s timeout: 5 s images: 2 files (195",
            "failures: scenario, 2 nodes down fail-for: 6 s nodes kept down: node 1, node 3",
            "build: debug node build: release cores: 2 CPU quota: 1.50 cores",
        ];
        assert_phrases(&render_manifest_header(&manifest), &expected);
    }
}
