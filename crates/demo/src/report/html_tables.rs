//! The tables of `report.html`. Each function returns HTML, which is empty if there is nothing to show.

use std::collections::BTreeSet;

use image_cloud_base::protocol::election::CandidateStatus;
use image_cloud_base::units::format::{format_size, pluralize};

use crate::report::LoadTestReport;
use crate::report::balance::{format_share, node_shares};
use crate::report::election_messages::{ElectionMessageCounts, MESSAGES_NOTE};
use crate::report::narrative::{self, format_ms};
use crate::report::number_format::{format_count, format_significant, format_thousands};
use crate::report::page::{self, Cell, Table};
use crate::report::text::{describe_latency_model, format_threshold_value, latency_rows, undersampled_percentiles};
use crate::share_workload::reconcile::ViewReconciliationTotals;

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "–".to_owned())
}

fn format_time(at_s: f64) -> String {
    if at_s < 0.0 { "before load".to_owned() } else { format!("{at_s:.2} s") }
}

pub(super) fn thresholds(report: &LoadTestReport) -> String {
    if report.thresholds.is_empty() {
        return String::new();
    }
    let mut table = Table::new(["Threshold", "Value", "Result"]);
    for threshold in &report.thresholds {
        let verdict = if threshold.ok { "PASS".into() } else { Cell::bad("FAIL") };
        table.row([threshold.expression.as_str().into(), format_threshold_value(threshold).into(), verdict]);
    }
    table.render()
}

pub(super) fn views(rights: &ViewReconciliationTotals) -> String {
    let intact_chains = rights.images.saturating_sub(rights.broken_chains);
    let counts = [
        ("Views granted", rights.granted),
        ("Left", rights.left),
        ("Spent", rights.spent),
        ("Revoked", rights.revoked),
        ("Burned", rights.burnt),
        ("Leased", rights.leased),
        ("Keys released", rights.keys_released),
        ("Intact audit chains", intact_chains),
        ("Unknown outcomes", rights.unanswered),
    ];
    page::facts(&counts.map(|(label, count)| (label, format_thousands(count))))
}

pub(super) fn nodes(report: &LoadTestReport) -> String {
    let mut table = Table::new([
        "Node",
        "Final state",
        "Workers",
        "Delay",
        "Capacity",
        "Served",
        "Responses",
        "Jobs",
        "Rejected",
        "Assigned",
        "Mean load",
        "Max load",
        "Cores",
        "Memory",
        "Address",
    ])
    .text_columns([0, 1]);
    for (row, share) in report.nodes.iter().zip(node_shares(report)) {
        let conditions = report.conditions.nodes.iter().find(|conditions| conditions.node == row.node);
        let state = match row.state {
            None => "unreachable".to_owned(),
            Some(_) if row.is_coordinator => "Coordinator".to_owned(),
            Some(state) => state.to_string(),
        };
        let (name, log) = (format!("node {}", row.node), format!("node-{}.log", row.node));
        let name = if report.run.attached.is_empty() { Cell::link(&log, &name) } else { name.into() };
        let cells = [
            state,
            or_dash(conditions.map(|conditions| conditions.workers.to_string())),
            or_dash(conditions.and_then(|conditions| conditions.delay_ms).map(|ms| format!("{ms} ms"))),
            or_dash(share.capacity.map(format_share)),
            format_share(share.responses),
            format_thousands(row.answers),
            format_thousands(row.jobs_done),
            format_thousands(row.jobs_refused),
            format_thousands(row.placements),
            format!("{:.2}", row.load_mean),
            row.load_max.to_string(),
            format!("{:.2}", row.usage.cpu_cores),
            format_size(row.usage.memory_max_bytes),
            row.address.clone(),
        ];
        table.row([name].into_iter().chain(cells.map(Cell::from)));
    }
    let demo = &report.demo_process;
    table.render()
        + &page::note(&format!(
            "Load: jobs per worker, plus CPU starvation and added load. Capacity: the node's share of what the cluster \
             could process, estimated from workers, delay and uptime. Served: its share of the responses. Rejected: \
             jobs rejected as busy. Assigned: jobs assigned as coordinator, including retries. The load generator \
             used {:.2} cores and {}.",
            demo.cpu_cores,
            format_size(demo.memory_max_bytes)
        ))
}

pub(super) fn elections(report: &LoadTestReport) -> String {
    if report.elections.is_empty() {
        return page::note("No elections were recorded.");
    }
    let mut table = Table::new([
        "Time",
        "Term",
        "Winner",
        "Duration",
        "Messages",
        "Loads, in rank order",
        "Cause",
        "Votes",
        "Load queries",
        "Nomination",
        "Raft votes",
        "Announcement",
    ])
    .text_columns([0, 2, 5, 6]);
    for election in &report.elections {
        let result = &election.result;
        let load = |standing: &CandidateStatus| format!("node\u{a0}{}:\u{a0}{}", standing.member.node, standing.load);
        let loads = result.standings.iter().map(load).reduce(|list, load| format!("{list}, {load}"));
        let successor = result.handed_over_to.map(|node| format!(", then node {node}")).unwrap_or_default();
        let caller = result.caller.map_or_else(|| "Raft".to_owned(), |node| format!("node\u{a0}{node}"));
        let messages = ElectionMessageCounts::from_result(result);
        let counts = [messages.load, messages.nomination, messages.votes, messages.announcement];
        let cells = [
            format_time(election.at_s),
            result.coordinator.term.to_string(),
            format!("node\u{a0}{}{successor}", election.coordinator()),
            format_ms(result.took_micros as f64 / 1000.0),
            format_thousands(messages.total()),
            or_dash(loads),
            format!("{}; started by {caller}", result.cause),
            or_dash((!result.votes.is_empty()).then(|| format!("{} of {}", result.votes.len(), result.voters))),
        ];
        table.row(cells.into_iter().chain(counts.map(format_thousands)));
    }
    table.render()
        + &page::note(&format!(
            "Duration: from suspicion to confirmation by Raft. Messages: the sum of the last four columns, including \
             responses. {MESSAGES_NOTE}"
        ))
}

pub(super) fn failures(report: &LoadTestReport) -> String {
    if report.failures.is_empty() {
        return String::new();
    }
    let mut failures = Table::new([
        "Time",
        "Event",
        "Down for",
        "Requests affected",
        "Requests failed",
        "Longest retry",
        "Longest response gap",
        "Recovery",
    ])
    .text_columns([0, 1, 7]);
    for failure in &report.failures {
        let role = if failure.was_coordinator { " (coordinator)" } else { "" };
        let recovery = match (&failure.recovery, failure.active_again_s) {
            (Some(recovery), Some(_)) => {
                let source = recovery.from.filter(|node| *node != failure.node);
                let source = source.map(|node| format!(" from node {node}")).unwrap_or_default();
                format!(
                    "{}{source} in {} ms",
                    pluralize(recovery.entries, "log entry", "log entries"),
                    recovery.took_ms
                )
            }
            (_, Some(at_s)) => format!("Active at {}", format_time(at_s)),
            (_, None) => "not before the end of the run".to_owned(),
        };
        failures.row([
            format_time(failure.from_s),
            format!("node {}{role} {}", failure.node, failure.loss.verb()),
            or_dash(failure.until_s.map(|until| format!("{:.2} s", until - failure.from_s))),
            format_thousands(failure.touched),
            format_thousands(failure.touched_and_failed),
            or_dash(failure.longest_wait_ms.map(format_ms)),
            or_dash(failure.cluster_window_ms.map(format_ms)),
            recovery,
        ]);
    }
    let capitalized = narrative::PERIOD_METRIC_NAMES.map(|name| name[..1].to_uppercase() + &name[1..]);
    let mut periods = Table::new(["Period".to_owned()].into_iter().chain(capitalized));
    for period in &report.periods {
        periods.row([narrative::period_name(period)].into_iter().chain(narrative::period_metrics(period)));
    }
    failures.render() + &periods.render()
}

pub(super) fn latencies(report: &LoadTestReport) -> String {
    let mut table = Table::new(["Requests", "Count", "Min", "Mean", "P50", "P90", "P95", "P99", "P99.9", "Max"]);
    for (name, latencies) in latency_rows(report) {
        let values = latencies.latency_ms.map(|ms| [ms.min, ms.mean, ms.p50, ms.p90, ms.p95, ms.p99, ms.p999, ms.max]);
        let cells = (0..8).map(|column| or_dash(values.map(|values| format_significant(values[column]))));
        table.row([name, format_thousands(latencies.count)].into_iter().chain(cells));
    }
    let undersampled = undersampled_percentiles(report.totals.successful).join(", ");
    let caveat = match undersampled.is_empty() {
        true => String::new(),
        false => format!(" Unreliable (fewer than 10 samples above): {undersampled}."),
    };
    table.render() + &page::note(&format!("{}{caveat}", describe_latency_model(report)))
}

pub(super) fn requests(report: &LoadTestReport) -> String {
    let LoadTestReport { totals, attempts, verification, .. } = report;
    let decisions = &report.load_balancing.decisions;
    let counts = [
        ("Total", totals.requests),
        ("Successful", totals.successful),
        ("Failed", totals.failed),
        ("Attempts", attempts.total),
        ("Retries", attempts.retries),
        ("Not sent", totals.not_sent),
        ("Placed by coordinator", decisions.by_coordinator),
        ("Placed by clients", decisions.by_clients),
        ("Verified", verification.checked),
        ("Incorrect", totals.wrong),
    ];
    let sizes = [("Uploaded", format_size(totals.bytes_in)), ("Downloaded", format_size(totals.bytes_out))];
    let facts: Vec<_> =
        counts.map(|(label, count)| (label, format_thousands(count))).into_iter().chain(sizes).collect();
    page::facts(&facts)
        + &page::note(&format!(
            "Verification took {:.2} s on {} and blocked clients for {:.2} s in total, which affects throughput but \
             not latency.",
            verification.work_s,
            format_count(verification.workers as u64, "worker"),
            verification.clients_waited_s
        ))
}

pub(super) fn errors(report: &LoadTestReport) -> String {
    let by_reason = [&report.attempts.failed_by_reason, &report.errors];
    let reasons: BTreeSet<&String> = by_reason.iter().flat_map(|counts| counts.keys()).collect();
    if reasons.is_empty() {
        return String::new();
    }
    let mut table = Table::new(["Reason", "Failed attempts", "Failed requests"]);
    for reason in reasons {
        let [attempts, requests] = by_reason.map(|counts| format_thousands(counts.get(reason).copied().unwrap_or(0)));
        table.row([reason.clone(), attempts, requests]);
    }
    table.render() + &page::list(&report.error_examples)
}

pub(super) fn images(report: &LoadTestReport) -> String {
    let mut table = Table::new(["Image", "Pixels", "Size", "Responses", "Mean output"]).max_rows(20);
    for image in &report.pictures {
        table.row([
            image.name.clone(),
            or_dash((image.width > 0).then(|| format!("{} × {}", image.width, image.height))),
            format_size(image.bytes),
            format_thousands(image.answers),
            or_dash(image.mean_answer_bytes.map(format_size)),
        ]);
    }
    table.render()
}
