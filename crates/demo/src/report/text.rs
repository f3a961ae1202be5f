//! The full report as plain text, at most 80 columns wide.

use std::fmt::Write;

use crate::conditions::RunConditions;
use crate::outages::{Election, NodeFailureReport};
use crate::report::balance::{format_share, node_shares};
use crate::report::election_messages::{ElectionMessageCounts, MESSAGES_NOTE};
use crate::report::headline::format_headline;
pub use crate::report::number_format::{format_count, format_percent, format_significant, format_thousands};
use crate::report::run_conditions::{
    describe_amount, describe_delays, describe_failures, describe_model, describe_workers,
};
use image_cloud_base::units::format::{format_size, pluralize};

use crate::report::{HostMachineSpecs, LoadTestReport, LoadTestSettings, ThresholdResult, ToolVersion, narrative};
use crate::share_workload::reconcile::ViewReconciliationTotals;
use crate::statistics::{LatencyPercentilesMs, LatencySummary};

#[derive(Default)]
struct TextReportWriter {
    text: String,
}

impl TextReportWriter {
    fn line(&mut self, line: impl AsRef<str>) {
        self.text.push_str(line.as_ref().trim_end());
        self.text.push('\n');
    }

    fn heading(&mut self, heading: &str) {
        self.text.push('\n');
        self.line(heading);
    }

    fn paragraph(&mut self, prefix: &str, text: &str) {
        wrap_text(prefix, text, 80).lines().for_each(|line| self.line(line));
    }
}

/// Word-wraps a paragraph to `columns`, with a hanging indent after `prefix`. A number stays with its unit.
pub fn wrap_text(prefix: &str, text: &str, columns: usize) -> String {
    let width = |text: &str| text.chars().count();
    let mut lines = prefix.to_owned();
    let mut used = width(prefix);
    for (index, word) in split_words(text).into_iter().enumerate() {
        if index > 0 && used + 1 + width(word) > columns {
            lines.push('\n');
            lines += &" ".repeat(width(prefix));
            used = width(prefix);
        } else if index > 0 {
            lines.push(' ');
            used += 1;
        }
        lines += word;
        used += width(word);
    }
    lines
}

/// Splits text at spaces, except between a number and its unit.
fn split_words(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut start = 0;
    for (space, _) in text.match_indices(' ') {
        let next = text[space + 1..].split([' ', ',', '.', ':', ';', ')']).next();
        let is_unit = matches!(next, Some("ms" | "s" | "req/s" | "KiB" | "MiB"));
        if !(is_unit && text[..space].ends_with(|last: char| last.is_ascii_digit())) {
            words.push(&text[start..space]);
            start = space + 1;
        }
    }
    words.push(&text[start..]);
    words
}

/// Renders the run settings and seed for a run with the default conditions.
pub fn render_header(tool: &ToolVersion, host: &HostMachineSpecs, run: &LoadTestSettings) -> String {
    render_header_with_conditions(tool, host, run, &RunConditions::default())
}

/// Renders the run settings and seed, which the demo also prints before the load starts.
pub(crate) fn render_header_with_conditions(
    tool: &ToolVersion,
    host: &HostMachineSpecs,
    run: &LoadTestSettings,
    conditions: &RunConditions,
) -> String {
    let mut out = TextReportWriter::default();
    out.line(format!("seed {}   {} {}   run {}", run.seed, tool.name, tool.version, run.id));
    let (nodes, placement) = (format_count(run.nodes as u64, "node"), format!("placement: {}", conditions.placement));
    if run.attached.is_empty() {
        let workers = describe_workers(run, conditions).map(|workers| format!("   workers: {workers}"));
        let delays = describe_delays(conditions).map(|delays| format!("   delay: {delays}"));
        let [workers, delays] = [workers, delays].map(Option::unwrap_or_default);
        out.paragraph("", &format!("{nodes} (local)   {placement}{workers}{delays}"));
    } else {
        out.paragraph("", &format!("{nodes} attached: {}   {placement}", run.attached.join(", ")));
    }
    out.line(format!("{}   {}   op: {}", describe_amount(run, conditions), describe_model(run), run.operation));
    let (build, cores) = (&tool.profile, format_count(host.cores as u64, "core"));
    out.line(format!("failures: {}   verify: {}   {build}   {cores}", describe_failures(run, conditions), run.verify));
    out.text
}

/// Renders the contents of `report.txt`.
pub fn render_text(report: &LoadTestReport) -> String {
    render_header_with_conditions(&report.tool, &report.host, &report.run, &report.conditions) + &render_body(report)
}

/// Renders the report without its header.
pub fn render_body(report: &LoadTestReport) -> String {
    let mut out = TextReportWriter::default();
    out.heading(&format_headline(&report.metrics));
    if report.run.partial {
        let (requests, planned) = (report.totals.requests, report.totals.planned);
        let of_planned = if planned > requests { format!(" of {}", format_thousands(planned)) } else { String::new() };
        out.heading(&format!("PARTIAL: interrupted after {}{of_planned} requests", format_thousands(requests)));
    }
    write_summary(&mut out, report);
    write_results(&mut out, report);
    write_rights(&mut out, report);
    write_thresholds(&mut out, report);
    write_latencies(&mut out, report);
    write_attempts(&mut out, report);
    write_images(&mut out, report);
    write_elections(&mut out, report);
    write_failures(&mut out, report);
    write_nodes(&mut out, report);
    write_footer(&mut out, report);
    out.text
}

fn write_summary(out: &mut TextReportWriter, report: &LoadTestReport) {
    out.heading("SUMMARY");
    for sentence in &report.story {
        out.paragraph("  ", sentence);
    }
    let names = ("".to_owned(), narrative::PERIOD_METRIC_NAMES.map(str::to_owned));
    let periods =
        report.periods.iter().map(|period| (narrative::period_name(period), narrative::period_metrics(period)));
    let rows: Vec<_> = std::iter::once(names).chain(periods).collect();
    out.line("");
    for (name, [per_s, p50, max, ..]) in &rows {
        out.line(format!("  {name:<18}{per_s:>20}{p50:>18}{max:>18}"));
    }
    out.line("");
    for (name, [.., gap, writes]) in &rows {
        out.line(format!("  {name:<18}{gap:>20}{writes:>18}"));
    }
}

fn write_results(out: &mut TextReportWriter, report: &LoadTestReport) {
    let (totals, metrics) = (&report.totals, &report.metrics);
    out.heading("RESULTS");
    let mut row = |name: &str, value: String, detail: String| out.line(format!("  {name:<25}{value:>12}   {detail}"));
    let latency = |pick: fn(&LatencyPercentilesMs) -> f64| {
        metrics
            .latency_ms
            .as_ref()
            .map_or_else(|| "–".to_owned(), |stats| format!("{} ms", format_significant(pick(stats))))
    };
    row("Total duration", format!("{:.2} s", totals.duration_s), String::new());
    row("Total requests", format_thousands(totals.requests), String::new());
    row("Successful requests", format_thousands(totals.successful), String::new());
    let mut failed = Vec::new();
    if totals.wrong > 0 {
        failed.push(format!("{} incorrect", format_thousands(totals.wrong)));
    }
    if totals.not_sent > 0 {
        failed.push(format!("{} not sent", format_thousands(totals.not_sent)));
    }
    row("Failed requests", format_thousands(totals.failed), failed.join(", "));
    row("Success rate", format_percent(metrics.success_rate), String::new());
    row("Throughput", format!("{:.1} req/s", metrics.requests_per_sec), "successful requests only".to_owned());
    row("Average latency", latency(|stats| stats.mean), String::new());
    row("P95 latency", latency(|stats| stats.p95), String::new());
    let decisions = &report.load_balancing.decisions;
    let (by_coordinator, by_clients) =
        (format_thousands(decisions.by_coordinator), format_thousands(decisions.by_clients));
    let chosen_by = format!("{by_coordinator} by the coordinator, {by_clients} by clients");
    row("Load-balancing decisions", format_thousands(decisions.total), chosen_by);
}

/// Formats the view reconciliation totals as one line.
pub fn format_rights_summary(rights: &ViewReconciliationTotals) -> String {
    let ViewReconciliationTotals { images, granted, spent, overspent, lost, refused, refused_wrongly, .. } = rights;
    let (granted, spent) = (format_count(*granted, "view"), format_thousands(*spent));
    let verdict = if *refused_wrongly == 0 {
        format!("{} correctly denied", format_thousands(*refused))
    } else {
        format!(
            "{} denied, {} INCORRECTLY denied",
            format_thousands(*refused),
            format_count(*refused_wrongly, "recipient")
        )
    };
    format!(
        "{}, {granted} granted, {spent} spent, {} overspent, {} lost; {verdict}",
        format_count(*images, "image"),
        format_thousands(*overspent),
        format_thousands(*lost)
    )
}

fn write_rights(out: &mut TextReportWriter, report: &LoadTestReport) {
    let Some(rights) = &report.rights else { return };
    out.heading("PERMISSIONS (as reported to the owners after the last recovery)");
    out.paragraph("  ", &format!("Permissions: {}", format_rights_summary(rights)));
    let ViewReconciliationTotals { granted, left, spent, revoked, burnt, leased, keys_released, .. } = rights;
    let [granted, left, spent, revoked, burnt, leased] =
        [granted, left, spent, revoked, burnt, leased].map(|count| format_thousands(*count));
    out.line(format!(
        "  {granted} granted = {left} left + {spent} spent + {revoked} revoked + {burnt} burned + {leased} leased"
    ));
    let intact_chains = rights.images - rights.broken_chains.min(rights.images);
    out.paragraph(
        "  ",
        &format!(
            "recipients received {}, each with a matching audit chain entry; {} of {} chains are intact; {} requests \
             with an unknown outcome",
            format_count(*keys_released, "key"),
            format_thousands(intact_chains),
            format_thousands(rights.images),
            format_thousands(rights.unanswered)
        ),
    );
    for fault in &rights.faults {
        out.paragraph("    ", fault);
    }
}

fn write_thresholds(out: &mut TextReportWriter, report: &LoadTestReport) {
    if report.thresholds.is_empty() {
        return;
    }
    out.heading("THRESHOLDS");
    for threshold in &report.thresholds {
        let verdict = if threshold.ok { "PASS" } else { "FAIL" };
        let value = format_threshold_value(threshold);
        out.line(format!("  {verdict}  {:<28} {value}", threshold.expression));
    }
}

/// Formats the measured value in the threshold's unit.
pub fn format_threshold_value(threshold: &ThresholdResult) -> String {
    let measured = |value: f64| match threshold.expression.split(['<', '>', '=']).next().map(str::trim) {
        Some("success_rate") => format!("{value:.4}"),
        Some("requests_per_sec") => format!("{value:.1} req/s"),
        _ => format!("{value:.1} ms"),
    };
    threshold.value.map_or_else(|| "no samples".to_owned(), measured)
}

/// Percentiles and the fraction of samples above each. The report shows these sample counts because a percentile with
/// few samples above it is unreliable.
const TAIL_FRACTIONS: [(&str, f64); 5] = [("p50", 0.5), ("p90", 0.1), ("p95", 0.05), ("p99", 0.01), ("p99.9", 0.001)];

fn samples_above(count: u64, tail_fraction: f64) -> u64 {
    (count as f64 * tail_fraction).floor() as u64
}

/// Returns the percentiles that have fewer than ten of `count` samples above them.
pub(super) fn undersampled_percentiles(count: u64) -> Vec<&'static str> {
    let undersampled = TAIL_FRACTIONS.iter().filter(|(_, fraction)| count > 0 && samples_above(count, *fraction) < 10);
    undersampled.map(|(name, _)| *name).collect()
}

/// Returns the named rows of the latency table.
pub(super) fn latency_rows(report: &LoadTestReport) -> Vec<(String, LatencySummary)> {
    let mut rows = vec![("successful".to_owned(), report.all_latencies())];
    rows.extend(report.by_operation.clone().into_iter().filter(|_| report.by_operation.len() > 1));
    rows.extend(report.by_node.iter().map(|(node, latencies)| (format!("node {node}"), latencies.clone())));
    rows.extend(report.run.rate.map(|_| ("service".to_owned(), report.service_time.clone())));
    rows.extend((report.failed_requests.count > 0).then(|| ("failed".to_owned(), report.failed_requests.clone())));
    rows
}

/// Explains what the latencies of this run measure.
pub(super) fn describe_latency_model(report: &LoadTestReport) -> &'static str {
    match report.run.rate {
        None => {
            "Closed loop: each client waits for a response before sending again, so a stall slows the clients and \
             the percentiles understate it (coordinated omission). To measure stalls as users see them, run with \
             --rate R."
        }
        Some(_) => {
            "Open loop: latency is measured from the scheduled send time, so a stall counts against every request it \
             delays; \"service\" is the service time, which excludes the wait for a free slot."
        }
    }
}

fn write_latencies(out: &mut TextReportWriter, report: &LoadTestReport) {
    out.heading("LATENCY (ms)");
    out.line(format!(
        "  {:<10}{:>10}{:>7}{:>7}{:>7}{:>7}{:>7}{:>7}{:>7}{:>7}",
        "", "n", "min", "mean", "p50", "p90", "p95", "p99", "p99.9", "max"
    ));
    for (name, latencies) in latency_rows(report) {
        write_latency_row(out, &name, &latencies);
    }
    let count = report.totals.successful;
    if count > 0 {
        let counts = TAIL_FRACTIONS
            .map(|(name, fraction)| format!("{name} {}", format_thousands(samples_above(count, fraction))));
        out.line(format!("  samples above: {}", counts.join(", ")));
    }
    let undersampled = undersampled_percentiles(count);
    if !undersampled.is_empty() {
        out.line(format!("  unreliable (fewer than 10 samples above): {}", undersampled.join(", ")));
    }
    out.paragraph("  ", describe_latency_model(report));
}

fn write_latency_row(out: &mut TextReportWriter, name: &str, latencies: &LatencySummary) {
    let mut line = format!("  {name:<10}{:>10}", format_thousands(latencies.count));
    if let Some(ms) = &latencies.latency_ms {
        for value in [ms.min, ms.mean, ms.p50, ms.p90, ms.p95, ms.p99, ms.p999, ms.max] {
            // Writing to a String never fails.
            let _ = write!(line, "{:>7}", format_significant(value));
        }
    }
    out.line(line);
}

fn write_attempts(out: &mut TextReportWriter, report: &LoadTestReport) {
    out.heading("ATTEMPTS");
    let reasons = |counts: &std::collections::BTreeMap<String, u64>| {
        let mut sorted: Vec<_> = counts.iter().collect();
        sorted.sort_by_key(|(name, count)| (std::cmp::Reverse(**count), (*name).clone()));
        sorted
            .iter()
            .map(|(name, count)| format!("{name} {}", format_thousands(**count)))
            .collect::<Vec<_>>()
            .join(", ")
    };
    let attempts = &report.attempts;
    let mut line = format!(
        "{}, including {} {}",
        format_count(attempts.total, "attempt"),
        format_thousands(attempts.retries),
        if attempts.retries == 1 { "retry" } else { "retries" }
    );
    if !attempts.failed_by_reason.is_empty() {
        line = format!("{line}; failed attempts: {}", reasons(&attempts.failed_by_reason));
    }
    out.paragraph("  ", &line);
    if !report.errors.is_empty() {
        out.paragraph("  ", &format!("failed requests: {}", reasons(&report.errors)));
        for example in &report.error_examples {
            out.paragraph("    ", example);
        }
    }
    let verification = &report.verification;
    out.paragraph(
        "  ",
        &if report.run.verify == "none" {
            "no responses were verified (--verify none)".to_owned()
        } else {
            format!(
                "{} verified, {} incorrect; verification took {:.2} s on {} and blocked clients for {:.2} s in total \
                 (affects throughput but not latency)",
                format_count(verification.checked, "response"),
                format_thousands(verification.wrong),
                verification.work_s,
                format_count(verification.workers as u64, "worker"),
                verification.clients_waited_s
            )
        },
    );
}

fn write_images(out: &mut TextReportWriter, report: &LoadTestReport) {
    let totals = &report.totals;
    out.heading("IMAGES");
    let rate = |bytes: u64| if totals.duration_s > 0.0 { bytes as f64 / 1048576.0 / totals.duration_s } else { 0.0 };
    out.line(format!(
        "  in {} ({:.1} MiB/s)   out {} ({:.1} MiB/s)",
        format_size(totals.bytes_in),
        rate(totals.bytes_in),
        format_size(totals.bytes_out),
        rate(totals.bytes_out)
    ));
    out.line(format!("  {:<24}{:<6}{:>13}{:>11}{:>10}{:>13}", "", "", "pixels", "size", "requests", "mean output"));
    const MAX_ROWS: usize = 20;
    for image in report.pictures.iter().take(MAX_ROWS) {
        let name: String = image.name.chars().take(23).collect();
        let pixels = match (image.width, image.height) {
            (0, 0) => "–".to_owned(),
            (width, height) => format!("{width} × {height}"),
        };
        let response_size = image.mean_answer_bytes.map_or_else(|| "–".to_owned(), format_size);
        let (file, responses) = (format_size(image.bytes), format_thousands(image.answers));
        out.line(format!("  {name:<24}{:<6}{pixels:>13}{file:>11}{responses:>10}{response_size:>13}", image.format));
    }
    if report.pictures.len() > MAX_ROWS {
        out.line(format!("  and {} more in report.json", report.pictures.len() - MAX_ROWS));
    }
}

fn write_elections(out: &mut TextReportWriter, report: &LoadTestReport) {
    out.heading(&format!("ELECTIONS ({})", report.elections.len()));
    for entry in &report.elections {
        for line in election(entry).lines() {
            let indent = line.len() - line.trim_start().len() + 2;
            out.paragraph(&" ".repeat(indent), line.trim_start());
        }
        let messages = ElectionMessageCounts::from_result(&entry.result);
        let ElectionMessageCounts { load, nomination, votes, announcement } = messages;
        let steps =
            format!("{load} load query, {nomination} nomination, {votes} Raft vote, {announcement} announcement");
        out.line(format!("    Messages: {} ({steps})", messages.total()));
    }
    if !report.elections.is_empty() {
        out.paragraph("  ", MESSAGES_NOTE);
    }
}

/// Formats seconds since the load started, e.g. `t=+2.00 s`.
pub fn format_offset(at_s: f64) -> String {
    if at_s < 0.0 { "before the load".to_owned() } else { format!("t={at_s:+.2} s") }
}

/// Formats an election for the report and the live output.
pub fn election(election: &Election) -> String {
    format!("{}  {}", format_offset(election.at_s), election.result)
}

fn write_failures(out: &mut TextReportWriter, report: &LoadTestReport) {
    out.heading(&format!("FAILURES AND RECOVERIES ({})", report.failures.len()));
    for entry in &report.failures {
        for line in format_failure(entry).lines() {
            out.paragraph(if line.starts_with("  ") { "      " } else { "  " }, line.trim_start());
        }
    }
}

fn format_failure(failure: &NodeFailureReport) -> String {
    let role = if failure.was_coordinator { " (the coordinator)" } else { "" };
    let mut text = format!("{}  node {}{role} {}", format_offset(failure.from_s), failure.node, failure.loss.verb());
    let _ = match failure.until_s {
        Some(until) => writeln!(text, " for {:.2} s", until - failure.from_s),
        None => writeln!(text, " and was still down at the end of the run"),
    };
    let _ = match failure.cluster_window_ms {
        Some(window) => {
            writeln!(text, "  longest gap between responses: {} ms", format_significant(window))
        }
        None => writeln!(text, "  the load test had already finished, so no requests were in flight"),
    };
    let wait = failure
        .longest_wait_ms
        .map_or_else(String::new, |wait| format!(", max latency {} ms", format_significant(wait)));
    let requests = format_count(failure.touched, "request");
    let _ = writeln!(text, "  {requests} affected, {} failed{wait}", failure.touched_and_failed);
    let _ = match (&failure.recovery, failure.active_again_s) {
        (Some(recovery), Some(at)) => {
            let from = match recovery.from {
                Some(node) if node == failure.node => "as the new coordinator".to_owned(),
                Some(node) => format!("via StateSync from node {node}"),
                None => "without a coordinator (accepting jobs only)".to_owned(),
            };
            let (entries, took) = (pluralize(recovery.entries, "log entry", "log entries"), recovery.took_ms);
            writeln!(text, "  {}  Active again {from}: {entries} in {took} ms", format_offset(at))
        }
        (_, Some(at)) => writeln!(text, "  {}  Active again", format_offset(at)),
        (_, None) => writeln!(text, "  did not recover before the end of the run"),
    };
    text
}

fn write_nodes(out: &mut TextReportWriter, report: &LoadTestReport) {
    out.heading("NODES");
    out.line(format!(
        "  {:<9}{:<10}{:>7}{:>7}{:>9}{:>9}{:>12}{:>6}{:>9}",
        "", "state", "served", "jobs", "rejected", "assigned", "load", "cores", "memory"
    ));
    for row in &report.nodes {
        let name = format!("node {}{}", row.node, if row.is_coordinator { " *" } else { "" });
        let state = row.state.map_or_else(|| "offline".to_owned(), |state| state.to_string());
        let load = format!("{:.2}/{}", row.load_mean, row.load_max);
        out.line(format!(
            "  {name:<9}{state:<10}{:>7}{:>7}{:>9}{:>9}{load:>12}{:>6.2}{:>9}",
            format_thousands(row.answers),
            format_thousands(row.jobs_done),
            format_thousands(row.jobs_refused),
            format_thousands(row.placements),
            row.usage.cpu_cores,
            format_mib(row.usage.memory_max_bytes)
        ));
    }
    let demo = &report.demo_process;
    out.line(format!(
        "  {:<9}{:<54}{:>6.2}{:>9}",
        "demo",
        "clients and verification",
        demo.cpu_cores,
        format_mib(demo.memory_max_bytes)
    ));
    out.paragraph(
        "  ",
        "* coordinator at the end of the run; rejected: jobs rejected as busy; assigned: jobs assigned as coordinator, \
         including retries; load: mean/max; cores: mean usage; memory: peak",
    );
    let shares = node_shares(report);
    let served: Vec<String> = shares.iter().map(|share| format_share(share.responses)).collect();
    out.paragraph("  ", &format!("share of responses: {}", served.join(", ")));
    let capacity: Vec<String> = shares.iter().filter_map(|share| share.capacity).map(format_share).collect();
    if !capacity.is_empty() {
        out.paragraph("  ", &format!("share of capacity (from workers, delay and uptime): {}", capacity.join(", ")));
    }
}

fn write_footer(out: &mut TextReportWriter, report: &LoadTestReport) {
    if !report.notes.is_empty() {
        out.heading("NOTES");
        for note in &report.notes {
            out.paragraph("  ", note);
        }
    }
    out.heading("FILES");
    for file in &report.files {
        out.line(format!("  {file}"));
    }
    out.heading("NEXT STEPS");
    let mut step = |purpose: &str, action: &str| out.line(format!("  {purpose:<14}{action}"));
    if let Some(html) = report.files.iter().find(|file| file.ends_with(".html")) {
        step("View charts:", &format!("open {html} in a browser"));
        step(
            "Replay:",
            &format!(
                "client dashboard {}",
                html.trim_end_matches("report.html").trim_end_matches(std::path::is_separator)
            ),
        );
    }
    step("Reproduce:", &format!("rerun with --seed {}", report.run.seed));
    step("Benchmark:", "cargo run --release --bin demo -- --failures none --verify none");
    step(
        "Open loop:",
        &format!("cargo run --bin demo -- --rate {}", sustainable_rate(report.metrics.requests_per_sec)),
    );
}

/// Returns a round request rate that the cluster can sustain with one node down: at most two thirds of the measured
/// throughput.
fn sustainable_rate(requests_per_sec: f64) -> f64 {
    let max_rate = (requests_per_sec * 2.0 / 3.0).max(1.0);
    let power = 10f64.powf(max_rate.log10().floor());
    (max_rate / power).floor() * power
}

/// Formats a size in whole MiB.
fn format_mib(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::sample_report;

    #[test]
    fn text_report_matches_snapshot() {
        let report = sample_report();
        let text = render_text(&report);
        let expected = include_str!("text_snapshot.txt");
        assert!(text == expected, "the report changed; if that is intended, update text_snapshot.txt to:\n{text}");
    }

    #[test]
    fn lines_fit_80_columns() {
        for line in render_text(&sample_report()).lines() {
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
        assert_eq!([0.0, 9.7, 82.0, 400.0, 1900.0].map(sustainable_rate), [1.0, 6.0, 50.0, 200.0, 1000.0]);
    }

    #[test]
    fn near_perfect_rate_is_not_rounded_to_100_percent() {
        assert_eq!(
            (format_percent(0.99999), format_percent(1.0), format_percent(0.5)),
            ("99.99%".into(), "100.00%".into(), "50.00%".into())
        );
    }
}
