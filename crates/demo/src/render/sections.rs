//! The details of a report, as sections that the text and the HTML report both show.
//!
//! A `Section` is a title and a list of blocks. `Table::into_block_with_rows` returns `None` if there are no rows.
//! Times in seconds count from the start of the load, so a negative time is before the load.
//! An *attached* cluster is one that the demo did not start itself.

use std::collections::BTreeSet;

use image_cloud_protocol::units::format::{format_size, pluralize};

use super::headline::headline_tiles;
use super::table::{Block, Cell, Section, Table};
use crate::analyze::balance::{NodeShare, format_share, node_shares};
use crate::analyze::failure::{NodeFailureReport, NodeRole};
use crate::analyze::narrative::{PERIOD_METRIC_NAMES, format_failover, period_metrics, period_name};
use crate::analyze::report::{RunReport, ThresholdResult};
use crate::analyze::silences::ConnectionLoss;
use crate::analyze::statistics::LatencySummary;
use crate::cluster::clock_offset::NodeClock;
use crate::cluster::node_stats::NodeReportRow;
use crate::format::{
    format_count, format_latency, format_ms, format_percent, format_significant, format_thousands, format_value,
};
use crate::load::share_workload::reconcile::ViewReconciliationTotals;
use crate::record::manifest::MergedRunSummary;
use crate::record::settings::{InputImageStats, describe_request_kind};

pub(crate) const LATENCY_METHOD: &str = "Latencies of successful requests are recorded with HdrHistogram.";

/// The recorded result of an attempt that lost to a faster node. It is not an error.
const CANCELLED: &str = "cancelled";
const UNKNOWN: &str = "unknown";
/// Percentiles and the fraction of samples above each. A percentile with few samples above it is unreliable.
const TAIL_FRACTIONS: [(&str, f64); 5] = [("p50", 0.5), ("p90", 0.1), ("p95", 0.05), ("p99", 0.01), ("p99.9", 0.001)];
const MIN_TAIL_SAMPLES: f64 = 10.0;

pub(super) fn results(report: &RunReport) -> Section {
    let RunReport { totals, attempts, verification, .. } = report;
    let cancelled = attempts.failed_by_reason.get(CANCELLED).copied().unwrap_or(0);
    let failed_or_cancelled = attempts.failed_by_reason.values().copied().fold(0, u64::saturating_add);
    let facts = vec![
        (
            "Mean requests in flight",
            or_dash(report.concurrency.as_ref().map(|concurrency| format!("{:.1}", concurrency.mean_in_flight))),
        ),
        ("Attempts", format_thousands(attempts.total)),
        ("Retries", format_thousands(attempts.retries)),
        ("Failed attempts", format_thousands(failed_or_cancelled - cancelled)),
        ("Cancelled attempts", format_thousands(cancelled)),
        ("Not sent", format_thousands(totals.not_sent)),
        ("Verified", format_thousands(verification.checked)),
        ("Incorrect", format_thousands(totals.wrong)),
        ("Uploaded", format_size(totals.bytes_in)),
        ("Downloaded", format_size(totals.bytes_out)),
    ];
    let verification_note = match verification.checked {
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
         cancelled attempt lost that race, and is not an error. Throughput counts only successful requests. \
         {verification_note}"
    );
    section_with_note("Results", Some(Block::Facts(facts)), note)
}

pub(super) fn merged_runs(report: &RunReport) -> Section {
    let labels = headline_tiles(&report.metrics).map(|tile| tile.label);
    let rows = report.merged_from.iter().map(|run| merged_run_row(run, report.run.started_unix_ms));
    let table = Table::new(["Run", "Start", "Duration", "Clients", "Requests"].into_iter().chain(labels));
    let note = "The merged percentiles come from all requests together. The merged throughput covers the time from the \
                first start to the last end.";
    section_with_note("Runs", table.into_block_with_rows(rows), note)
}

fn merged_run_row(run: &MergedRunSummary, first_start_ms: u64) -> Vec<String> {
    let start_s = run.started_unix_ms.saturating_sub(first_start_ms) as f64 / 1000.0;
    let mut cells = vec![
        run.path.clone(),
        format!("+{start_s:.1} s"),
        format!("{:.1} s", run.duration_s),
        format_thousands(run.clients.into()),
        format_thousands(run.requests),
    ];
    cells.extend(headline_tiles(&run.metrics).map(|tile| tile.value + tile.unit));
    cells
}

/// Formats the measured value in the threshold's unit.
pub(crate) fn format_threshold_value(threshold: &ThresholdResult) -> String {
    let Some(value) = threshold.value else { return "no samples".to_owned() };
    let metric = threshold.expression.split(['<', '>', '=']).next().map(str::trim);
    match metric {
        Some("success_rate") => format_percent(value),
        Some("requests_per_sec") => format_value(value) + " req/s",
        _ => format_latency(value),
    }
}

pub(super) fn thresholds(report: &RunReport) -> Section {
    let rows = report.thresholds.iter().map(threshold_row);
    let table = Table::new(["Result", "Threshold", "Value"]).left_aligned_columns([0, 1]).into_block_with_rows(rows);
    Section { title: "Thresholds", blocks: table.into_iter().collect() }
}

fn threshold_row(threshold: &ThresholdResult) -> [Cell; 3] {
    let verdict = if threshold.ok { "PASS".into() } else { Cell::bad("FAIL") };
    [verdict, threshold.expression.as_str().into(), format_threshold_value(threshold).into()]
}

/// Formats the result of checking the view counts of shared images (`--op share`) as one line.
pub(crate) fn format_rights_summary(rights: &ViewReconciliationTotals) -> String {
    let ViewReconciliationTotals { images, granted, spent, overspent, lost, refused, refused_wrongly, .. } = rights;
    let granted = format_count(*granted, "view");
    let spent = format_thousands(*spent);
    let denials = if *refused_wrongly == 0 {
        format!("{} correctly denied", format_thousands(*refused))
    } else {
        format!(
            "{} denied, {} INCORRECTLY denied",
            format_thousands(*refused),
            format_count(*refused_wrongly, "recipient")
        )
    };
    format!(
        "{}, {granted} granted, {spent} spent, {} overspent, {} lost; {denials}",
        format_count(*images, "image"),
        format_thousands(*overspent),
        format_thousands(*lost)
    )
}

pub(super) fn permissions(report: &RunReport) -> Section {
    let title = "Permissions";
    let Some(totals) = &report.rights else { return Section { title, blocks: Vec::new() } };
    let counts = [
        ("Views granted", totals.granted),
        ("Left", totals.left),
        ("Spent", totals.spent),
        ("Revoked", totals.revoked),
        ("Burned", totals.burnt),
        ("Leased", totals.leased),
        ("Keys released", totals.keys_released),
        ("Intact audit chains", totals.images.saturating_sub(totals.broken_chains)),
        ("Unknown outcomes", totals.unanswered),
    ];
    let blocks = vec![
        Block::List(vec![format!("Permissions: {}", format_rights_summary(totals))]),
        Block::Facts(counts.map(|(label, count)| (label, format_thousands(count))).into()),
        Block::List(totals.faults.clone()),
        Block::Note("As reported to the owners after the last recovery.".to_owned()),
    ];
    Section { title, blocks }
}

pub(super) fn latencies(report: &RunReport) -> Section {
    let mut rows = vec![latency_row("successful", &report.all_latencies())];
    if report.by_operation.len() > 1 {
        for (name, latencies) in &report.by_operation {
            rows.push(latency_row(describe_request_kind(name), latencies));
        }
    }
    for (node, latencies) in &report.by_node {
        rows.push(latency_row(&format!("node {node}"), latencies));
    }
    if report.run.rate.is_some() {
        rows.push(latency_row("service", &report.service_time));
    }
    if report.failed_requests.count > 0 {
        rows.push(latency_row("failed", &report.failed_requests));
    }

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
    let caveat = unreliable_percentiles_note(report.totals.successful);
    let table = Table::new(["Requests", "Count", "Min", "Mean", "P50", "P90", "P95", "P99", "P99.9", "Max"]);
    section_with_note("Latency (ms)", table.into_block_with_rows(rows), format!("{LATENCY_METHOD} {model}{caveat}"))
}

fn latency_row(name: &str, latencies: &LatencySummary) -> Vec<String> {
    let values = match &latencies.latency_ms {
        Some(ms) => [ms.min, ms.mean, ms.p50, ms.p90, ms.p95, ms.p99, ms.p999, ms.max].map(Some),
        None => [None; 8],
    };
    let mut cells = vec![name.to_owned(), format_thousands(latencies.count)];
    for value in values {
        cells.push(or_dash(value.map(format_significant)));
    }
    cells
}

fn unreliable_percentiles_note(samples: u64) -> String {
    let mut names = Vec::new();
    for (name, fraction_above) in TAIL_FRACTIONS {
        if samples as f64 * fraction_above < MIN_TAIL_SAMPLES {
            names.push(name);
        }
    }
    if names.is_empty() {
        return String::new();
    }
    format!(" Unreliable (fewer than 10 samples above): {}.", names.join(", "))
}

pub(super) fn job_time(report: &RunReport) -> Section {
    let note = "Placement: until the successful upload started, including earlier attempts. Transfer: the upload and \
                the download. Queue: waiting for a worker. Work: on the worker.";
    section_with_note("Time per request", job_time_table(report), note)
}

fn job_time_table(report: &RunReport) -> Option<Block> {
    let time = report.concurrency.as_ref()?.job_time.as_ref()?;
    let stages = [
        ("Placement", time.placement_ms),
        ("Transfer", time.transfer_ms),
        ("Queue", time.queue_ms),
        ("Work", time.work_ms),
    ];
    // The lower bound avoids a division by zero.
    let total_ms = stages.iter().map(|(_, ms)| ms).sum::<f64>().max(f64::MIN_POSITIVE);
    let rows = stages.map(|(name, ms)| [name.to_owned(), format_significant(ms), format_share(ms / total_ms)]);
    Table::new(["Stage", "Mean (ms)", "Share"]).into_block_with_rows(rows)
}

pub(super) fn errors(report: &RunReport) -> Section {
    let title = "Errors";
    let failed_attempts = &report.attempts.failed_by_reason;
    let reasons: BTreeSet<&String> =
        failed_attempts.keys().chain(report.errors.keys()).filter(|reason| *reason != CANCELLED).collect();
    if reasons.is_empty() {
        return Section { title, blocks: Vec::new() };
    }

    let mut table = Table::new(["Reason", "Failed attempts", "Failed requests"]);
    for reason in reasons {
        let attempts = failed_attempts.get(reason).copied().unwrap_or(0);
        let requests = report.errors.get(reason).copied().unwrap_or(0);
        table.add_row([reason.clone(), format_thousands(attempts), format_thousands(requests)]);
    }
    Section { title, blocks: vec![Block::Table(table), Block::List(report.error_examples.clone())] }
}

pub(super) fn images(report: &RunReport) -> Section {
    let rows = report.images.iter().map(image_row);
    let table = Table::new(["Image", "Format", "Pixels", "Size", "Responses", "Mean output"])
        .max_rows(20)
        .into_block_with_rows(rows);
    Section { title: "Images", blocks: table.into_iter().collect() }
}

fn image_row(image: &InputImageStats) -> [String; 6] {
    let pixels = (image.width > 0).then(|| format!("{} × {}", image.width, image.height));
    [
        image.name.clone(),
        image.format.to_owned(),
        or_dash(pixels),
        format_size(image.bytes),
        format_thousands(image.responses),
        or_dash(image.mean_response_bytes.map(format_size)),
    ]
}

pub(super) fn failures(report: &RunReport) -> Section {
    let tables = [failure_table(report), connection_loss_table(report), period_table(report)];
    Section { title: "Failures and recoveries", blocks: tables.into_iter().flatten().collect() }
}

fn failure_table(report: &RunReport) -> Option<Block> {
    let headers = [
        "Time",
        "Event",
        "Role",
        "Down for",
        "Failover",
        "Requests affected",
        "Requests failed",
        "Longest retry",
        "Longest response gap",
        "Active again",
        "State sync",
    ];
    let state_sync_column = 10;
    Table::new(headers)
        .left_aligned_columns([0, 1, 2, state_sync_column])
        .into_block_with_rows(report.failures.iter().map(failure_row))
}

fn failure_row(failure: &NodeFailureReport) -> [String; 11] {
    // If nobody observed the start of the failure, `from_s` is the latest possible time, and the durations that are
    // measured from it are unknown.
    let time_prefix = if failure.has_unknown_start { "by " } else { "" };
    let role = match failure.role {
        NodeRole::Coordinator => "coordinator",
        NodeRole::Follower => "follower",
        NodeRole::Unknown => UNKNOWN,
    };
    let down_for = if failure.has_unknown_start {
        UNKNOWN.to_owned()
    } else {
        format_outage_length(failure.from_s, failure.until_s)
    };
    let failover_time = match failure.failover {
        None => None,
        Some(_) if failure.has_unknown_start => Some(UNKNOWN.to_owned()),
        Some(failover) => Some(format_failover(failover).unwrap_or_else(|| UNKNOWN.to_owned())),
    };
    let affected_requests = failure.touched;
    let failed_requests = failure.touched_and_failed;
    let longest_retry_ms = failure.longest_wait_ms;
    let longest_response_gap_ms = failure.cluster_window_ms;
    [
        format!("{time_prefix}{}", format_time(failure.from_s)),
        format!("node\u{a0}{} {}", failure.node, failure.verb()),
        role.to_owned(),
        down_for,
        or_dash(failover_time),
        format_thousands(affected_requests),
        format_thousands(failed_requests),
        or_dash(longest_retry_ms.map(format_ms)),
        or_dash(longest_response_gap_ms.map(format_ms)),
        or_dash(failure.active_again_s.map(format_time)),
        or_dash(describe_state_sync(failure)),
    ]
}

fn describe_state_sync(failure: &NodeFailureReport) -> Option<String> {
    let recovery = failure.recovery.as_ref()?;
    let entries = pluralize(recovery.entries, "log entry", "log entries");
    let source = match recovery.from {
        Some(node) if node != failure.node => format!(" from node {node}"),
        _ => String::new(),
    };
    Some(format!("{entries}{source} in {} ms", recovery.took_ms))
}

fn connection_loss_table(report: &RunReport) -> Option<Block> {
    let rows = report.connection_losses.iter().map(connection_loss_row);
    Table::new(["Time", "No contact with", "For", "Node's state"])
        .left_aligned_columns([0, 1, 3])
        .into_block_with_rows(rows)
}

fn connection_loss_row(loss: &ConnectionLoss) -> [String; 4] {
    let state = if loss.was_running { "running" } else { UNKNOWN };
    [
        format_time(loss.from_s),
        format!("node {}", loss.node),
        format_outage_length(loss.from_s, loss.until_s),
        state.to_owned(),
    ]
}

/// Compares normal operation with each failure.
fn period_table(report: &RunReport) -> Option<Block> {
    let capitalized_names = PERIOD_METRIC_NAMES.map(|name| name[..1].to_uppercase() + &name[1..]);
    let mut headers = vec!["Period".to_owned()];
    headers.extend(capitalized_names);

    let mut rows = Vec::new();
    for period in report.periods.iter().filter(|period| period.seconds > 0.0) {
        let mut cells = vec![period_name(period)];
        cells.extend(period_metrics(period));
        rows.push(cells);
    }
    Table::new(headers).into_block_with_rows(rows)
}

pub(super) fn nodes(report: &RunReport) -> Section {
    let is_attached = !report.run.attached.is_empty();
    let mut headers = vec![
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
    ];
    // The addresses of an attached cluster go in a table of their own, with its clocks.
    if !is_attached {
        headers.push("Address");
    }
    let rows = report.nodes.iter().zip(node_shares(report)).map(|(row, share)| node_row(report, row, &share));
    let table = Table::new(headers).left_aligned_columns([0, 1]).into_block_with_rows(rows);

    let mut note = format!(
        "Load: jobs per worker, plus CPU starvation, simulated load and added load. Capacity: the node's share of what \
         the cluster could process, estimated from workers, delay and uptime. Served: its share of the responses. \
         Rejected: jobs rejected as busy. Assigned: jobs assigned as coordinator, including retries. The load \
         generator used {:.2} cores and {}.",
        report.demo_process.cpu_cores,
        format_size(report.demo_process.memory_max_bytes)
    );
    if !report.merged_from.is_empty() {
        note += " The columns from Jobs on cover the time of one of the runs.";
    }

    let mut section = section_with_note("Nodes", table, note);
    if is_attached {
        section.blocks.extend(address_table(report));
    }
    section
}

fn node_row(report: &RunReport, row: &NodeReportRow, share: &NodeShare) -> Vec<Cell> {
    let conditions = report.conditions.nodes.iter().find(|conditions| conditions.node == row.node);
    let delay_ms = conditions.and_then(|conditions| conditions.delay_ms);
    let name = format!("node {}", row.node);
    let log = format!("node-{}.log", row.node);
    let state = match row.state {
        None if row.address.is_empty() => UNKNOWN.to_owned(),
        None => "unreachable".to_owned(),
        Some(_) if row.is_coordinator => "Coordinator".to_owned(),
        Some(state) => state.to_string(),
    };
    let mut cells = vec![
        if report.has_node_logs() { Cell::link(&log, &name) } else { name.into() },
        state.into(),
        or_dash(conditions.map(|conditions| conditions.workers.to_string())).into(),
        or_dash(delay_ms.map(|ms| format!("{ms} ms"))).into(),
        or_dash(share.capacity_share.map(format_share)).into(),
        format_share(share.response_share).into(),
        format_thousands(row.responses).into(),
    ];

    // These values come from the node's own status. Every status reports some memory use, so zero means that no
    // status arrived.
    let has_status = row.usage.memory_max_bytes > 0;
    let status_values = [
        format_thousands(row.jobs_done),
        format_thousands(row.jobs_refused),
        format_thousands(row.placements),
        format!("{:.2}", row.load_mean),
        row.load_max.to_string(),
        format!("{:.2}", row.usage.cpu_cores),
        format_size(row.usage.memory_max_bytes),
    ];
    for value in status_values {
        cells.push(if has_status { value.into() } else { "–".into() });
    }
    let has_address_column = report.run.attached.is_empty();
    if has_address_column {
        cells.push(row.address.as_str().into());
    }
    cells
}

/// Lists the addresses and clocks of an attached cluster.
fn address_table(report: &RunReport) -> Option<Block> {
    let mut rows = Vec::new();
    for row in &report.nodes {
        let clock = report.clocks.iter().find(|clock| clock.node == row.node).map(format_clock);
        rows.push([format!("node {}", row.node), row.address.clone(), or_dash(clock)]);
    }
    Table::new(["Node", "Address", "Clock, compared with the load generator's"])
        .left_aligned_columns(0..3)
        .into_block_with_rows(rows)
}

fn format_clock(&NodeClock { offset_ms, error_ms, .. }: &NodeClock) -> String {
    let offset = if offset_ms == 0 {
        "same".to_owned()
    } else {
        let direction = if offset_ms > 0 { "ahead" } else { "behind" };
        format!("{} {direction}", format_ms(offset_ms.unsigned_abs() as f64))
    };
    format!("{offset} (±{} ms)", format_thousands(error_ms))
}

pub(super) fn notes(report: &RunReport) -> Section {
    let notes = report.notes.iter().map(|note| note.replace("; hint: ", "; ")).collect();
    Section { title: "Notes", blocks: vec![Block::List(notes)] }
}

/// Returns a section with a table and its explanation, or an empty one if there is no table.
fn section_with_note(title: &'static str, table: Option<Block>, note: impl Into<String>) -> Section {
    let blocks = match table {
        Some(table) => vec![table, Block::Note(note.into())],
        None => Vec::new(),
    };
    Section { title, blocks }
}

pub(super) fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "–".to_owned())
}

pub(super) fn format_time(at_s: f64) -> String {
    if at_s < 0.0 { "before load".to_owned() } else { format!("{at_s:.2} s") }
}

/// Formats the length of an outage. If it began before the load, its start may be unknown, so the time since the start
/// of the load is given as a lower bound.
fn format_outage_length(from_s: f64, until_s: Option<f64>) -> String {
    match until_s {
        None => "rest of run".to_owned(),
        Some(until_s) if from_s < 0.0 => format!("over {:.2} s", until_s.max(0.0)),
        Some(until_s) => format!("{:.2} s", until_s - from_s),
    }
}
