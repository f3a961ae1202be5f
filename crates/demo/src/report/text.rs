//! The full report as plain text, at most 80 columns wide.

use std::fmt::Write;

use crate::outages::{Election, Failure};
pub use crate::report::format::{grouped, plural};
use image_cloud_base::units::format::{count, size};

use crate::report::{Host, Report, Run, ThresholdRow, Tool, narrative};
use crate::share::reconcile::RightsProof;
use crate::statistics::{Latencies, LatencyMs};

#[derive(Default)]
struct Page {
    text: String,
}

impl Page {
    fn line(&mut self, line: impl AsRef<str>) {
        self.text.push_str(line.as_ref().trim_end());
        self.text.push('\n');
    }

    fn heading(&mut self, heading: &str) {
        self.text.push('\n');
        self.line(heading);
    }

    fn wrapped(&mut self, prefix: &str, text: &str) {
        wrapped(prefix, text, 80).lines().for_each(|line| self.line(line));
    }
}

/// Word-wraps a paragraph to `columns`, with a hanging indent after `prefix`.
pub fn wrapped(prefix: &str, text: &str, columns: usize) -> String {
    let width = |text: &str| text.chars().count();
    let mut lines = prefix.to_owned();
    let mut used = width(prefix);
    for (place, word) in text.split(' ').enumerate() {
        if place > 0 && used + 1 + width(word) > columns {
            lines.push('\n');
            lines += &" ".repeat(width(prefix));
            used = width(prefix);
        } else if place > 0 {
            lines.push(' ');
            used += 1;
        }
        lines += word;
        used += width(word);
    }
    lines
}

/// Renders the run settings and seed, which the demo also prints before the load starts.
pub fn header(tool: &Tool, host: &Host, run: &Run) -> String {
    let mut page = Page::default();
    page.line(format!("seed {}   {} {}   run {}", run.seed, tool.name, tool.version, run.id));
    let cluster = if run.attached.is_empty() {
        let workers = run.workers_per_node.map(|count| format!(", {} each", plural(count as u64, "image worker")));
        format!("{} of its own (processes, loopback{})", plural(run.nodes as u64, "node"), workers.unwrap_or_default())
    } else {
        format!("{} attached: {}", plural(run.nodes as u64, "node"), run.attached.join(", "))
    };
    page.line(cluster);
    let total = u64::from(run.clients) * u64::from(run.requests_each);
    let model = match run.rate {
        None => "closed model".to_owned(),
        Some(rate) => format!("open model at {rate} requests/s"),
    };
    let (clients, each, total, operation) = (run.clients, run.requests_each, grouped(total), &run.operation);
    page.line(format!("{clients} clients × {each} requests = {total}   {model}   op {operation}"));
    let (build, cores) = (&tool.profile, plural(host.cores as u64, "core"));
    page.line(format!("failures {}   verify {}   {build}   {cores}", run.failures, run.verify));
    page.text
}

/// Renders the contents of `report.txt`.
pub fn page(report: &Report) -> String {
    header(&report.tool, &report.host, &report.run) + &body(report)
}

/// Renders the report without its header.
pub fn body(report: &Report) -> String {
    let mut page = Page::default();
    if report.run.partial {
        let note = format!(
            "PARTIAL: interrupted after {} of {} requests",
            grouped(report.totals.requests),
            grouped(report.totals.planned)
        );
        page.text.push('\n');
        page.line(note);
    }
    story(&mut page, report);
    summary(&mut page, report);
    rights(&mut page, report);
    thresholds(&mut page, report);
    latencies(&mut page, report);
    errors_and_attempts(&mut page, report);
    pictures(&mut page, report);
    elections(&mut page, report);
    failures(&mut page, report);
    nodes(&mut page, report);
    closing(&mut page, report);
    page.text
}

fn story(page: &mut Page, report: &Report) {
    page.heading("IN SHORT");
    for sentence in &report.story {
        page.wrapped("  ", sentence);
    }
    let names = ("".to_owned(), narrative::FIGURES.map(str::to_owned));
    let periods = report.periods.iter().map(|period| (narrative::name(period), narrative::figures(period)));
    let rows: Vec<_> = std::iter::once(names).chain(periods).collect();
    page.line("");
    for (name, [per_s, typical, longest, ..]) in &rows {
        page.line(format!("  {name:<18}{per_s:>20}{typical:>18}{longest:>18}"));
    }
    page.line("");
    for (name, [.., silence, writes]) in &rows {
        page.line(format!("  {name:<18}{silence:>20}{writes:>18}"));
    }
}

fn summary(page: &mut Page, report: &Report) {
    let (totals, metrics) = (&report.totals, &report.metrics);
    page.heading("RESULT");
    let mut row = |name: &str, value: String, more: String| page.line(format!("{name:<25}{value:>11}   {more}"));
    let latency = |pick: fn(&LatencyMs) -> f64| {
        metrics.latency_ms.as_ref().map_or_else(|| "–".to_owned(), |figures| format!("{} ms", figure(pick(figures))))
    };
    row("Total duration", format!("{:.2} s", totals.duration_s), String::new());
    row("Total requests", grouped(totals.requests), String::new());
    row("Successful requests", grouped(totals.successful), String::new());
    let mut failed = Vec::new();
    if totals.wrong > 0 {
        failed.push(format!("{} wrong", grouped(totals.wrong)));
    }
    if totals.not_sent > 0 {
        failed.push(format!("{} not sent", grouped(totals.not_sent)));
    }
    row("Failed requests", grouped(totals.failed), failed.join(", "));
    row("Success rate", share(metrics.success_rate), String::new());
    row("Throughput", format!("{:.1}/s", metrics.requests_per_sec), "right answers per second".to_owned());
    row("Average latency", latency(|figures| figures.mean), String::new());
    row("P95 latency", latency(|figures| figures.p95), String::new());
    let decisions = &report.load_balancing.decisions;
    let (by_coordinator, by_clients) = (grouped(decisions.by_coordinator), grouped(decisions.by_clients));
    let chosen_by = format!("{by_coordinator} by the coordinator, {by_clients} by clients");
    row("Load-balancing decisions", grouped(decisions.total), chosen_by);
}

/// Summarizes the rights proof in one line.
pub fn rights_in_short(rights: &RightsProof) -> String {
    let RightsProof { images, granted, spent, overspent, lost, refused, refused_wrongly, .. } = rights;
    let (granted, spent) = (plural(*granted, "view"), grouped(*spent));
    let verdict = if *refused_wrongly == 0 {
        format!("{} refused as they must be", grouped(*refused))
    } else {
        format!("{} refused, {} of the readers WRONGLY", grouped(*refused), grouped(*refused_wrongly))
    };
    format!(
        "{}, {granted} granted, {spent} spent, {} overspent, {} lost; {verdict}",
        plural(*images, "image"),
        grouped(*overspent),
        grouped(*lost)
    )
}

fn rights(page: &mut Page, report: &Report) {
    let Some(rights) = &report.rights else { return };
    page.heading("RIGHTS, as the cluster tells the owners after the last recovery");
    page.line(format!("  Rights: {}", rights_in_short(rights)));
    let RightsProof { granted, left, spent, revoked, burnt, leased, keys_released, .. } = rights;
    let [granted, left, spent, revoked, burnt, leased] =
        [granted, left, spent, revoked, burnt, leased].map(|count| grouped(*count));
    page.line(format!(
        "  {granted} granted = {left} left + {spent} spent + {revoked} revoked + {burnt} burnt + {leased} leased"
    ));
    let chains = rights.images - rights.broken_chains.min(rights.images);
    page.wrapped(
        "  ",
        &format!(
            "readers got {}, each with an entry of its own request in an audit chain; {} of {} chains hold; {} without a known outcome",
            plural(*keys_released, "key"),
            grouped(chains),
            grouped(rights.images),
            grouped(rights.unanswered)
        ),
    );
    for fault in &rights.faults {
        page.wrapped("    ", fault);
    }
}

fn thresholds(page: &mut Page, report: &Report) {
    if report.thresholds.is_empty() {
        return;
    }
    page.heading("THRESHOLDS");
    for threshold in &report.thresholds {
        let verdict = if threshold.ok { "kept" } else { "MISSED" };
        let value = value(threshold);
        page.line(format!("  {verdict:<6}  {:<28} {value}", threshold.expression));
    }
}

/// Formats the measured value in the threshold's unit.
pub fn value(threshold: &ThresholdRow) -> String {
    let measured = |value: f64| match threshold.expression.split(['<', '>', '=']).next().map(str::trim) {
        Some("success_rate") => format!("{value:.4}"),
        Some("requests_per_sec") => format!("{value:.1}/s"),
        _ => format!("{value:.1} ms"),
    };
    threshold.value.map_or_else(|| "no sample".to_owned(), measured)
}

/// Percentiles and the fraction of samples above each. The report shows these sample counts because a percentile with
/// few samples above it is unreliable.
const QUANTILES: [(&str, f64); 5] = [("p50", 0.5), ("p90", 0.1), ("p95", 0.05), ("p99", 0.01), ("p99.9", 0.001)];

fn latencies(page: &mut Page, report: &Report) {
    page.heading("LATENCY OF RIGHT ANSWERS, ms");
    page.line(format!(
        "  {:<10}{:>8}{:>7}{:>7}{:>7}{:>7}{:>7}{:>7}{:>7}{:>7}",
        "", "n", "min", "mean", "p50", "p90", "p95", "p99", "p99.9", "max"
    ));
    let all = report.all_latencies();
    latency_row(page, "all", &all);
    for (name, latencies) in report.by_operation.iter().filter(|_| report.by_operation.len() > 1) {
        latency_row(page, name, latencies);
    }
    for (node, latencies) in &report.by_node {
        latency_row(page, &format!("node {node}"), latencies);
    }
    if report.run.rate.is_some() {
        latency_row(page, "from send", &report.service_time);
    }
    if report.failed_requests.count > 0 {
        latency_row(page, "failed", &report.failed_requests);
    }
    if all.count > 0 {
        let beyond = |complement: f64| (all.count as f64 * complement).floor() as u64;
        let counts = QUANTILES.map(|(name, complement)| format!("{name} {}", grouped(beyond(complement))));
        page.line(format!("  samples above it: {}", counts.join(", ")));
        let thin: Vec<&str> =
            QUANTILES.iter().filter(|(_, complement)| beyond(*complement) < 10).map(|(name, _)| *name).collect();
        if !thin.is_empty() {
            page.line(format!("  fewer than 10 samples lie above {}: read it with care", thin.join(", ")));
        }
    }
    match report.run.rate {
        None => page.wrapped(
            "  ",
            "closed model: a client waits for its answer before it sends again, so a stall slows the senders and the percentiles \
             under-count it. For the user's view of a stall run with --rate R.",
        ),
        Some(_) => page.wrapped(
            "  ",
            "open model: latency counts from the planned send, so a stall is counted for everybody who would have met it; \
             \"from send\" is the same without the wait for a free place.",
        ),
    }
}

fn latency_row(page: &mut Page, name: &str, latencies: &Latencies) {
    let mut line = format!("  {name:<10}{:>8}", grouped(latencies.count));
    if let Some(ms) = &latencies.latency_ms {
        for value in [ms.min, ms.mean, ms.p50, ms.p90, ms.p95, ms.p99, ms.p999, ms.max] {
            // Writing to a String never fails.
            let _ = write!(line, "{:>7}", figure(value));
        }
    }
    page.line(line);
}

fn errors_and_attempts(page: &mut Page, report: &Report) {
    page.heading("ATTEMPTS");
    let reasons = |counts: &std::collections::BTreeMap<String, u64>| {
        let mut sorted: Vec<_> = counts.iter().collect();
        sorted.sort_by_key(|(name, count)| (std::cmp::Reverse(**count), (*name).clone()));
        sorted.iter().map(|(name, count)| format!("{name} {}", grouped(**count))).collect::<Vec<_>>().join(", ")
    };
    let attempts = &report.attempts;
    let mut line = format!("{} attempts, {} of them retries", grouped(attempts.total), grouped(attempts.retries));
    if !attempts.failed_by_reason.is_empty() {
        line = format!("{line}; attempts that failed: {}", reasons(&attempts.failed_by_reason));
    }
    page.wrapped("  ", &line);
    if !report.errors.is_empty() {
        page.wrapped("  ", &format!("requests that failed: {}", reasons(&report.errors)));
        for example in &report.error_examples {
            page.wrapped("    ", example);
        }
    }
    let checks = &report.verification;
    page.wrapped(
        "  ",
        &if report.run.verify == "none" {
            "no answer was checked (--verify none)".to_owned()
        } else {
            format!(
                "{} answers checked, {} wrong; that took {} {:.2} s, and clients waited {:.2} s in all for it (in the \
                 throughput, but in no latency)",
                grouped(checks.checked),
                grouped(checks.wrong),
                plural(checks.workers as u64, "worker"),
                checks.work_s,
                checks.clients_waited_s
            )
        },
    );
}

fn pictures(page: &mut Page, report: &Report) {
    let totals = &report.totals;
    page.heading("PICTURES");
    let rate = |bytes: u64| if totals.duration_s > 0.0 { bytes as f64 / 1048576.0 / totals.duration_s } else { 0.0 };
    page.line(format!(
        "  in {} ({:.1} MiB/s)   out {} ({:.1} MiB/s)",
        size(totals.bytes_in),
        rate(totals.bytes_in),
        size(totals.bytes_out),
        rate(totals.bytes_out)
    ));
    page.line(format!("  {:<24}{:<6}{:>13}{:>11}{:>9}{:>13}", "", "", "pixels", "file", "answers", "mean answer"));
    const ROWS: usize = 20;
    for picture in report.pictures.iter().take(ROWS) {
        let name: String = picture.name.chars().take(23).collect();
        let pixels = match (picture.width, picture.height) {
            (0, 0) => "–".to_owned(),
            (width, height) => format!("{width} × {height}"),
        };
        let answer = picture.mean_answer_bytes.map_or_else(|| "–".to_owned(), size);
        let (file, answers) = (size(picture.bytes), grouped(picture.answers));
        page.line(format!("  {name:<24}{:<6}{pixels:>13}{file:>11}{answers:>9}{answer:>13}", picture.format));
    }
    if report.pictures.len() > ROWS {
        page.line(format!("  and {} more, in report.json", report.pictures.len() - ROWS));
    }
}

fn elections(page: &mut Page, report: &Report) {
    page.heading(&format!("ELECTIONS ({})", report.elections.len()));
    for found in &report.elections {
        for line in election(found).lines() {
            let indent = line.len() - line.trim_start().len() + 2;
            page.wrapped(&" ".repeat(indent), line.trim_start());
        }
    }
}

/// Formats seconds since the load started, e.g. `t=+2.00 s`.
pub fn moment(at_s: f64) -> String {
    if at_s < 0.0 { "before the load".to_owned() } else { format!("t={at_s:+.2} s") }
}

/// Formats an election for the report and the live output.
pub fn election(election: &Election) -> String {
    format!("{}  {}", moment(election.at_s), election.result)
}

fn failures(page: &mut Page, report: &Report) {
    page.heading(&format!("FAILURES AND RECOVERIES ({})", report.failures.len()));
    for found in &report.failures {
        for line in failure(found).lines() {
            page.wrapped(if line.starts_with("  ") { "      " } else { "  " }, line.trim_start());
        }
    }
}

fn failure(failure: &Failure) -> String {
    let role = if failure.was_coordinator { " (the coordinator)" } else { "" };
    let mut text = format!("{}  node {}{role} {}", moment(failure.from_s), failure.node, failure.loss.verb());
    let _ = match failure.until_s {
        Some(until) => writeln!(text, " for {:.2} s", until - failure.from_s),
        None => writeln!(text, " and was still away at the end"),
    };
    let _ = match failure.cluster_window_ms {
        Some(window) => writeln!(text, "  no answer at all for {} ms at most (cluster window)", figure(window)),
        None => writeln!(text, "  the load was over by then: no window to measure"),
    };
    let wait = failure.longest_wait_ms.map_or_else(String::new, |wait| format!(", longest wait {} ms", figure(wait)));
    let requests = plural(failure.touched, "request");
    let _ =
        writeln!(text, "  {requests} touched, {} of them not answered in the end{wait}", failure.touched_and_failed);
    let _ = match (&failure.recovery, failure.active_again_s) {
        (Some(recovery), Some(at)) => {
            let from = match recovery.from {
                Some(node) if node == failure.node => "as the new coordinator itself".to_owned(),
                Some(node) => format!("by StateSync from node {node}"),
                None => "without a coordinator, for jobs only".to_owned(),
            };
            let (entries, took) = (count(recovery.entries, "log entry", "log entries"), recovery.took_ms);
            writeln!(text, "  {}  Active again {from}: {entries} in {took} ms", moment(at))
        }
        (_, Some(at)) => writeln!(text, "  {}  Active again", moment(at)),
        (_, None) => writeln!(text, "  not Active again before the end of the run"),
    };
    text
}

fn nodes(page: &mut Page, report: &Report) {
    page.heading("NODES");
    page.line(format!(
        "  {:<9}{:<10}{:>8}{:>7}{:>8}{:>8}{:>13}{:>6}{:>9}",
        "", "state", "answers", "jobs", "refused", "placed", "load avg/max", "cores", "memory"
    ));
    for row in &report.nodes {
        let name = format!("node {}{}", row.node, if row.is_coordinator { " *" } else { "" });
        let state = row.state.map_or_else(|| "no answer".to_owned(), |state| state.to_string());
        let load = format!("{:.2}/{}", row.load_mean, row.load_max);
        page.line(format!(
            "  {name:<9}{state:<10}{:>8}{:>7}{:>8}{:>8}{load:>13}{:>6.2}{:>9}",
            grouped(row.answers),
            grouped(row.jobs_done),
            grouped(row.jobs_refused),
            grouped(row.placements),
            row.usage.cpu_cores,
            memory(row.usage.memory_max_bytes)
        ));
    }
    let demo = &report.demo_process;
    page.line(format!(
        "  {:<9}{:<54}{:>6.2}{:>9}",
        "demo",
        "clients and checks",
        demo.cpu_cores,
        memory(demo.memory_max_bytes)
    ));
    let balance =
        report.load_balancing.jain_index.map_or_else(String::new, |index| format!("   balance (Jain) {index:.3}"));
    page.wrapped("  ", &format!("* coordinator at the end   placed: places that it gave, for second tries too   cores: mean used   memory: largest seen{balance}"));
}

fn closing(page: &mut Page, report: &Report) {
    if !report.notes.is_empty() {
        page.heading("NOTES");
        for note in &report.notes {
            page.wrapped("  ", note);
        }
    }
    page.heading("FILES");
    for file in &report.files {
        page.line(format!("  {file}"));
    }
    page.heading("NEXT");
    if let Some(html) = report.files.iter().find(|file| file.ends_with(".html")) {
        page.line(format!("  open {html} in a browser      the run as a picture"));
        let directory = html.trim_end_matches("/report.html");
        page.line(format!("  client dashboard {directory}      plays it back"));
    }
    page.line(format!("  the same command with --seed {}    the same requests again", report.run.seed));
    page.line("  cargo run --release --bin demo -- --failures none --verify none    speed alone");
    let rate = comfortable_rate(report.metrics.requests_per_sec);
    page.line(format!("  ./run_demo.sh --rate {rate}    a user's view of a stall"));
}

/// Returns a round request rate that the cluster can sustain with one node down: at most two thirds of the measured
/// throughput.
fn comfortable_rate(requests_per_sec: f64) -> f64 {
    let most = (requests_per_sec * 2.0 / 3.0).max(1.0);
    let power = 10f64.powf(most.log10().floor());
    (most / power).floor() * power
}

/// Formats a size in whole MiB.
fn memory(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

/// Formats a number with three significant digits, but at most two decimals.
pub fn figure(value: f64) -> String {
    match value {
        value if value < 10.0 => format!("{value:.2}"),
        value if value < 100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

/// Formats a fraction as a percentage. Only exactly 1 is shown as 100%.
pub fn share(part: f64) -> String {
    let per_cent = if part < 1.0 { (part * 10_000.0).floor() / 100.0 } else { 100.0 };
    format!("{per_cent:.2} %")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::fixed;

    #[test]
    fn the_text_report_equals_its_snapshot() {
        let report = fixed();
        let text = page(&report);
        let expected = include_str!("text_snapshot.txt");
        assert!(text == expected, "the report changed; if it should, this is the new text_snapshot.txt:\n{text}");
    }

    #[test]
    fn no_line_has_more_than_80_columns() {
        for line in page(&fixed()).lines() {
            assert!(line.chars().count() <= 80, "{} columns: {line}", line.chars().count());
        }
    }

    #[test]
    fn a_paragraph_breaks_between_words_only() {
        assert_eq!(wrapped("  ", "one two  three", 80), "  one two  three");
        assert_eq!(wrapped("- ", "one two three", 9), "- one two\n  three");
        assert_eq!(wrapped("", "a-very-long-word b", 5), "a-very-long-word\nb");
    }

    #[test]
    fn the_proposed_rate_is_round_and_below_the_measured_one() {
        assert_eq!([0.0, 9.7, 82.0, 400.0, 1900.0].map(comfortable_rate), [1.0, 6.0, 50.0, 200.0, 1000.0]);
    }

    #[test]
    fn one_failure_in_many_is_not_rounded_to_100_per_cent() {
        assert_eq!((share(0.99999), share(1.0), share(0.5)), ("99.99 %".into(), "100.00 %".into(), "50.00 %".into()));
    }
}
