//! Pure descriptions of the conditions of a run, shared by the text and HTML reports.

use crate::conditions::RunConditions;
use crate::report::LoadTestSettings;
use crate::report::number_format::{format_count, format_thousands};

/// Describes how much load was requested, e.g. `50 clients × 200 requests = 10,000` or `50 clients for 10 s`.
pub(super) fn describe_amount(run: &LoadTestSettings, conditions: &RunConditions) -> String {
    let clients = format_count(run.clients.into(), "client");
    let total = format_thousands(u64::from(run.clients) * u64::from(run.requests_each));
    match conditions.duration_s {
        Some(seconds) => format!("{clients} for {seconds} s"),
        None => format!("{clients} × {} = {total}", format_count(run.requests_each.into(), "request")),
    }
}

pub(super) fn describe_model(run: &LoadTestSettings) -> String {
    run.rate.map_or_else(|| "closed loop".to_owned(), |rate| format!("open loop at {rate} req/s"))
}

pub(super) fn describe_failures(run: &LoadTestSettings, conditions: &RunConditions) -> String {
    conditions.fail_for_s.map_or_else(|| run.failures.clone(), |seconds| format!("{}, {seconds} s each", run.failures))
}

/// Describes the image workers per node, e.g. `2` or `1, 2, 8`. Returns `None` if they are unknown.
pub(super) fn describe_workers(run: &LoadTestSettings, conditions: &RunConditions) -> Option<String> {
    let per_node = format_per_node(conditions.nodes.iter().map(|node| node.workers.into()).collect());
    per_node.or_else(|| run.workers_per_node.map(|count| count.to_string()))
}

/// Describes the simulated delay per job, e.g. `50, 50, 500 ms`. Returns `None` if there is none or it is unknown.
pub(super) fn describe_delays(conditions: &RunConditions) -> Option<String> {
    let delays: Vec<u64> = conditions.nodes.iter().map(|node| node.delay_ms).collect::<Option<_>>()?;
    format_per_node(delays).filter(|delays| delays != "0").map(|delays| delays + " ms")
}

/// Formats the value that all nodes share, or else each node's value.
fn format_per_node(values: Vec<u64>) -> Option<String> {
    let first = values.first()?;
    let distinct = if values.iter().all(|value| value == first) { &values[..1] } else { &values[..] };
    Some(distinct.iter().map(u64::to_string).collect::<Vec<_>>().join(", "))
}
