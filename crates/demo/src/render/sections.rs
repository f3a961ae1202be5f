//! The details of a report, as sections that the text and the HTML report both show.

use std::collections::BTreeSet;

use image_cloud_base::units::format::{format_size, pluralize};

use super::headline::headline_tiles;
use super::run_conditions::describe_operation;
use super::table::{Block, Cell, Section, Table};
use crate::analyze::balance::{NodeShare, format_share, node_shares};

use crate::analyze::failure::{NodeFailureReport, NodeRole};
use crate::analyze::narrative::{PERIOD_METRIC_NAMES, format_failover, period_metrics, period_name};
use crate::analyze::report::{LoadTestReport, ThresholdResult};
use crate::analyze::silences::ConnectionLoss;
use crate::analyze::statistics::LatencySummary;
use crate::cluster::clock_offset::NodeClock;
use crate::cluster::node_stats::NodeReportRow;
use crate::format::{
    format_count, format_latency, format_ms, format_percent, format_significant, format_thousands, format_value,
};
use crate::load::share_workload::reconcile::ViewReconciliationTotals;
use crate::record::manifest::MergedRunSummary;
use crate::record::settings::InputImageStats;

pub(crate) const LATENCY_METHOD: &str = "Latencies of successful requests are recorded with HdrHistogram.";

/// The recorded result of an attempt that lost to a faster node. It is not an error.
const CANCELLED: &str = "cancelled";
const UNKNOWN: &str = "unknown";
/// Percentiles and the fraction of samples above each. A percentile with few samples above it is unreliable.
const TAIL_FRACTIONS: [(&str, f64); 5] = [("p50", 0.5), ("p90", 0.1), ("p95", 0.05), ("p99", 0.01), ("p99.9", 0.001)];

/// Returns a section with a table and its explanation, or an empty one if there is no table.
fn explained(title: &'static str, table: Option<Block>, note: impl Into<String>) -> Section {
    Section { title, blocks: table.map_or_else(Vec::new, |table| vec![table, Block::Note(note.into())]) }
}

pub(super) fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "–".to_owned())
}

pub(super) fn format_time(at_s: f64) -> String {
    if at_s < 0.0 { "before load".to_owned() } else { format!("{at_s:.2} s") }
}

/// Formats the length of a period. The start of one that began before the load may be unknown.
fn format_length(from_s: f64, until_s: Option<f64>) -> String {
    match until_s {
        None => "rest of run".to_owned(),
        Some(until_s) if from_s < 0.0 => format!("over {:.2} s", until_s.max(0.0)),
        Some(until_s) => format!("{:.2} s", until_s - from_s),
    }
}

pub(super) fn results(report: &LoadTestReport) -> Section {
    let LoadTestReport { totals, attempts, verification, .. } = report;
    let cancelled = attempts.failed_by_reason.get(CANCELLED).copied().unwrap_or(0);
    let unsuccessful = attempts.failed_by_reason.values().copied().fold(0, u64::saturating_add);
    let facts = vec![
        (
            "Mean requests in flight",
            or_dash(report.concurrency.as_ref().map(|run| format!("{:.1}", run.mean_in_flight))),
        ),
        ("Attempts", format_thousands(attempts.total)),
        ("Retries", format_thousands(attempts.retries)),
        ("Failed attempts", format_thousands(unsuccessful - cancelled)),
        ("Cancelled attempts", format_thousands(cancelled)),
        ("Not sent", format_thousands(totals.not_sent)),
        ("Verified", format_thousands(verification.checked)),
        ("Incorrect", format_thousands(totals.wrong)),
        ("Uploaded", format_size(totals.bytes_in)),
        ("Downloaded", format_size(totals.bytes_out)),
    ];
    let verified = match verification.checked {
        0 => "No responses were verified.".to_owned(),
        _ => format!(
            "Verification took {:.2} s on {}, and the clients waited for it for {:.2} s in total.",
            verification.work_s,
            format_count(verification.workers as u64, "thread"),
            verification.clients_waited_s
        ),
    };
    let note = format!(
        "A client retries when an attempt fails or is overdue. If two attempts are open, the first response wins; a \
         cancelled attempt lost that race, and is not an error. Throughput counts only successful requests. {verified}"
    );
    explained("Results", Some(Block::Facts(facts)), note)
}

pub(super) fn merged_runs(report: &LoadTestReport) -> Section {
    let labels = headline_tiles(&report.metrics).map(|tile| tile.label);
    let row = |run: &MergedRunSummary| {
        let start_s = run.started_unix_ms.saturating_sub(report.run.started_unix_ms) as f64 / 1000.0;
        let times = [run.path.clone(), format!("+{start_s:.1} s"), format!("{:.1} s", run.duration_s)];
        let counts = [run.clients.into(), run.requests].map(format_thousands);
        times.into_iter().chain(counts).chain(headline_tiles(&run.metrics).map(|tile| tile.value + tile.unit))
    };
    let table = Table::new(["Run", "Start", "Duration", "Clients", "Requests"].into_iter().chain(labels));
    let note = "The merged percentiles come from all requests together. The merged throughput covers the time from the \
                first start to the last end.";
    explained("Runs", table.with_rows(report.merged_from.iter().map(row)), note)
}

/// Formats the measured value in the threshold's unit.
pub fn format_threshold_value(threshold: &ThresholdResult) -> String {
    let measured = |value: f64| match threshold.expression.split(['<', '>', '=']).next().map(str::trim) {
        Some("success_rate") => format_percent(value),
        Some("requests_per_sec") => format_value(value) + " req/s",
        _ => format_latency(value),
    };
    threshold.value.map_or_else(|| "no samples".to_owned(), measured)
}

pub(super) fn thresholds(report: &LoadTestReport) -> Section {
    let row = |threshold: &ThresholdResult| {
        let verdict = if threshold.ok { "PASS".into() } else { Cell::bad("FAIL") };
        [verdict, threshold.expression.as_str().into(), format_threshold_value(threshold).into()]
    };
    let table = Table::new(["Result", "Threshold", "Value"]).text_columns([0, 1]);
    Section { title: "Thresholds", blocks: Vec::from_iter(table.with_rows(report.thresholds.iter().map(row))) }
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

pub(super) fn permissions(report: &LoadTestReport) -> Section {
    let blocks = |rights: &ViewReconciliationTotals| {
        let counts = [
            ("Views granted", rights.granted),
            ("Left", rights.left),
            ("Spent", rights.spent),
            ("Revoked", rights.revoked),
            ("Burned", rights.burnt),
            ("Leased", rights.leased),
            ("Keys released", rights.keys_released),
            ("Intact audit chains", rights.images.saturating_sub(rights.broken_chains)),
            ("Unknown outcomes", rights.unanswered),
        ];
        vec![
            Block::List(vec![format!("Permissions: {}", format_rights_summary(rights))]),
            Block::Facts(counts.map(|(label, count)| (label, format_thousands(count))).into()),
            Block::List(rights.faults.clone()),
            Block::Note("As reported to the owners after the last recovery.".to_owned()),
        ]
    };
    Section { title: "Permissions", blocks: report.rights.as_ref().map(blocks).unwrap_or_default() }
}

pub(super) fn latencies(report: &LoadTestReport) -> Section {
    let mut rows = vec![("successful".to_owned(), report.all_latencies())];
    if report.by_operation.len() > 1 {
        for (name, latencies) in &report.by_operation {
            rows.push((describe_operation(name).to_owned(), latencies.clone()));
        }
    }
    rows.extend(report.by_node.iter().map(|(node, latencies)| (format!("node {node}"), latencies.clone())));
    rows.extend(report.run.rate.map(|_| ("service".to_owned(), report.service_time.clone())));
    rows.extend((report.failed_requests.count > 0).then(|| ("failed".to_owned(), report.failed_requests.clone())));
    let row = |(name, latencies): (String, LatencySummary)| {
        let values = latencies.latency_ms.map(|ms| [ms.min, ms.mean, ms.p50, ms.p90, ms.p95, ms.p99, ms.p999, ms.max]);
        let cells = (0..8).map(move |column| or_dash(values.map(|values| format_significant(values[column]))));
        [name, format_thousands(latencies.count)].into_iter().chain(cells)
    };
    let model = match report.run.rate {
        None => {
            "Closed loop: each client waits for a response before sending again, so a stall slows the clients and \
             the percentiles understate it (coordinated omission). To measure stalls as users see them, run with \
             --rate R."
        }
        Some(_) => {
            "Open loop: latency is measured from the scheduled send time, so a stall counts against every request it \
             delays; \"service\" is the service time, which excludes the wait for a free slot."
        }
    };
    let undersampled = TAIL_FRACTIONS.iter().filter(|(_, fraction)| report.totals.successful as f64 * fraction < 10.0);
    let undersampled = undersampled.map(|(name, _)| (*name).to_owned()).reduce(|list, name| format!("{list}, {name}"));
    let caveat =
        undersampled.map(|names| format!(" Unreliable (fewer than 10 samples above): {names}.")).unwrap_or_default();
    let table = Table::new(["Requests", "Count", "Min", "Mean", "P50", "P90", "P95", "P99", "P99.9", "Max"]);
    explained("Latency (ms)", table.with_rows(rows.into_iter().map(row)), format!("{LATENCY_METHOD} {model}{caveat}"))
}

pub(super) fn job_time(report: &LoadTestReport) -> Section {
    let table = report.concurrency.as_ref().and_then(|run| run.job_time.as_ref()).and_then(|time| {
        let parts = [time.placement_ms, time.transfer_ms, time.queue_ms, time.work_ms];
        let total = parts.iter().sum::<f64>().max(f64::MIN_POSITIVE);
        let row = |(name, ms): (&str, f64)| [name.to_owned(), format_significant(ms), format_share(ms / total)];
        let rows = ["Placement", "Transfer", "Queue", "Work"].into_iter().zip(parts).map(row);
        Table::new(["Stage", "Mean (ms)", "Share"]).with_rows(rows)
    });
    let note = "Placement: until the successful upload started, including earlier attempts. Transfer: the upload and \
                the download. Queue: waiting for a worker. Work: on the worker.";
    explained("Time per request", table, note)
}

pub(super) fn errors(report: &LoadTestReport) -> Section {
    let by_reason = [&report.attempts.failed_by_reason, &report.errors];
    let row = |reason: &String| {
        let [attempts, requests] = by_reason.map(|counts| format_thousands(counts.get(reason).copied().unwrap_or(0)));
        [reason.clone(), attempts, requests]
    };
    let reasons: BTreeSet<&String> =
        by_reason.iter().flat_map(|counts| counts.keys()).filter(|reason| *reason != CANCELLED).collect();
    let table = Table::new(["Reason", "Failed attempts", "Failed requests"]).with_rows(reasons.into_iter().map(row));
    Section {
        title: "Errors",
        blocks: table.map_or_else(Vec::new, |table| vec![table, Block::List(report.error_examples.clone())]),
    }
}

pub(super) fn images(report: &LoadTestReport) -> Section {
    let row = |image: &InputImageStats| {
        let pixels = or_dash((image.width > 0).then(|| format!("{} × {}", image.width, image.height)));
        let output = or_dash(image.mean_answer_bytes.map(format_size));
        [
            image.name.clone(),
            image.format.to_owned(),
            pixels,
            format_size(image.bytes),
            format_thousands(image.answers),
            output,
        ]
    };
    let table = Table::new(["Image", "Format", "Pixels", "Size", "Responses", "Mean output"]).max_rows(20);
    Section { title: "Images", blocks: Vec::from_iter(table.with_rows(report.pictures.iter().map(row))) }
}

pub(super) fn failures(report: &LoadTestReport) -> Section {
    let row = |failure: &NodeFailureReport| {
        let role = match failure.role {
            NodeRole::Coordinator => "coordinator",
            NodeRole::Follower => "follower",
            NodeRole::Unknown => UNKNOWN,
        };
        let state_sync = failure.recovery.as_ref().map(|recovery| {
            let source = recovery.from.filter(|node| *node != failure.node);
            let source = source.map(|node| format!(" from node {node}")).unwrap_or_default();
            format!("{}{source} in {} ms", pluralize(recovery.entries, "log entry", "log entries"), recovery.took_ms)
        });
        [
            format!("{}{}", if failure.has_unknown_start { "by " } else { "" }, format_time(failure.from_s)),
            format!("node\u{a0}{} {}", failure.node, failure.verb()),
            role.to_owned(),
            if failure.has_unknown_start { UNKNOWN.to_owned() } else { format_length(failure.from_s, failure.until_s) },
            or_dash(failure.failover.map(|failover| {
                format_failover(failover).filter(|_| !failure.has_unknown_start).unwrap_or_else(|| UNKNOWN.to_owned())
            })),
            format_thousands(failure.touched),
            format_thousands(failure.touched_and_failed),
            or_dash(failure.longest_wait_ms.map(format_ms)),
            or_dash(failure.cluster_window_ms.map(format_ms)),
            or_dash(failure.active_again_s.map(format_time)),
            or_dash(state_sync),
        ]
    };
    let headers = ["Time", "Event", "Role", "Down for", "Failover", "Requests affected", "Requests failed"];
    let table =
        Table::new(headers.into_iter().chain(["Longest retry", "Longest response gap", "Active again", "State sync"]));
    let failures = table.text_columns([0, 1, 2, 10]).with_rows(report.failures.iter().map(row));
    let row = |loss: &ConnectionLoss| {
        let state = if loss.was_running { "running" } else { UNKNOWN };
        [
            format_time(loss.from_s),
            format!("node {}", loss.node),
            format_length(loss.from_s, loss.until_s),
            state.to_owned(),
        ]
    };
    let table = Table::new(["Time", "No contact with", "For", "Node's state"]).text_columns([0, 1, 3]);
    let losses = table.with_rows(report.connection_losses.iter().map(row));
    let capitalized = PERIOD_METRIC_NAMES.map(|name| name[..1].to_uppercase() + &name[1..]);
    let rows = report
        .periods
        .iter()
        .filter(|period| period.seconds > 0.0)
        .map(|period| [period_name(period)].into_iter().chain(period_metrics(period)));
    let periods = Table::new(["Period".to_owned()].into_iter().chain(capitalized)).with_rows(rows);
    Section { title: "Failures and recoveries", blocks: [failures, losses, periods].into_iter().flatten().collect() }
}

fn format_clock(&NodeClock { offset_ms, error_ms, .. }: &NodeClock) -> String {
    let direction = if offset_ms > 0 { "ahead" } else { "behind" };
    let offset = if offset_ms == 0 {
        "same".to_owned()
    } else {
        format!("{} {direction}", format_ms(offset_ms.unsigned_abs() as f64))
    };
    format!("{offset} (±{} ms)", format_thousands(error_ms))
}

pub(super) fn nodes(report: &LoadTestReport) -> Section {
    let is_attached = !report.run.attached.is_empty();
    let row = |(row, share): (&NodeReportRow, NodeShare)| {
        let conditions = report.conditions.nodes.iter().find(|conditions| conditions.node == row.node);
        let (name, log) = (format!("node {}", row.node), format!("node-{}.log", row.node));
        let cells = [
            match row.state {
                None if row.address.is_empty() => UNKNOWN.to_owned(),
                None => "unreachable".to_owned(),
                Some(_) if row.is_coordinator => "Coordinator".to_owned(),
                Some(state) => state.to_string(),
            },
            or_dash(conditions.map(|conditions| conditions.workers.to_string())),
            or_dash(conditions.and_then(|conditions| conditions.delay_ms).map(|ms| format!("{ms} ms"))),
            or_dash(share.capacity.map(format_share)),
            format_share(share.responses),
            format_thousands(row.answers),
        ];
        let observed = [
            format_thousands(row.jobs_done),
            format_thousands(row.jobs_refused),
            format_thousands(row.placements),
            format!("{:.2}", row.load_mean),
            row.load_max.to_string(),
            format!("{:.2}", row.usage.cpu_cores),
            format_size(row.usage.memory_max_bytes),
        ];
        let observed = observed.map(|text| or_dash((row.usage.memory_max_bytes > 0).then_some(text)));
        let name = if report.has_node_logs() { Cell::link(&log, &name) } else { name.into() };
        [name]
            .into_iter()
            .chain(cells.into_iter().chain(observed).chain((!is_attached).then(|| row.address.clone())).map(Cell::from))
    };
    let headers =
        ["Node", "Final state", "Workers", "Delay", "Capacity", "Served", "Responses", "Jobs", "Rejected", "Assigned"];
    let headers = headers
        .into_iter()
        .chain(["Mean load", "Max load", "Cores", "Memory"])
        .chain((!is_attached).then_some("Address"));
    let note = format!(
        "Load: jobs per worker, plus CPU starvation and added load. Capacity: the node's share of what the cluster \
         could process, estimated from workers, delay and uptime. Served: its share of the responses. Rejected: jobs \
         rejected as busy. Assigned: jobs assigned as coordinator, including retries. The load generator used {:.2} \
         cores and {}.",
        report.demo_process.cpu_cores,
        format_size(report.demo_process.memory_max_bytes)
    );
    let rows = report.nodes.iter().zip(node_shares(report)).map(row);
    let merged =
        if report.merged_from.is_empty() { "" } else { " The columns from Jobs on cover the time of one of the runs." };
    let mut section = explained("Nodes", Table::new(headers).text_columns([0, 1]).with_rows(rows), note + merged);
    let row = |row: &NodeReportRow| {
        let clock = report.clocks.iter().find(|clock| clock.node == row.node).map(format_clock);
        [format!("node {}", row.node), row.address.clone(), or_dash(clock)]
    };
    let table = Table::new(["Node", "Address", "Clock, compared with the load generator's"]).text_columns(0..3);
    section.blocks.extend(table.with_rows(report.nodes.iter().filter(|_| is_attached).map(row)));
    section
}

pub(super) fn notes(report: &LoadTestReport) -> Section {
    let notes = report.notes.iter().map(|note| note.replace("; hint: ", "; ")).collect();
    Section { title: "Notes", blocks: vec![Block::List(notes)] }
}
