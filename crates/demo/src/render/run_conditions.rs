//! Pure descriptions of the conditions of a run, shared by the text and HTML reports.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::format::{format_count, format_rate, format_thousands};
use crate::record::settings::LoadTestSettings;
use crate::record::settings::RunConditions;

/// Describes how much load was requested, e.g. `50 clients × 200 requests = 10,000` or `50 clients for 10 s`.
pub(super) fn describe_amount(run: &LoadTestSettings, conditions: &RunConditions) -> String {
    let clients = format_count(run.clients.into(), "client");
    let total = format_thousands(u64::from(run.clients) * u64::from(run.requests_each));
    match conditions.duration_s {
        Some(seconds) => format!("{clients} for {seconds} s"),
        // A merge of runs of different lengths has neither a duration nor a number of requests.
        None if run.requests_each == 0 => clients,
        None => format!("{clients} × {} = {total}", format_count(run.requests_each.into(), "request")),
    }
}

/// Describes how requests are sent, e.g. `open loop at 50 req/s, Poisson arrivals, 5 s warm-up`.
pub(super) fn describe_model(run: &LoadTestSettings, conditions: &RunConditions) -> String {
    let mut text = match run.rate {
        Some(rate) => format!("open loop at {} req/s", format_rate(rate)),
        None => "closed loop".to_owned(),
    };
    if conditions.arrivals == "poisson" {
        text += ", Poisson arrivals";
    }
    let times = [("warm-up", conditions.warm_up_s), ("ramp", conditions.ramp_s), ("timeout", conditions.timeout_s)];
    for (name, seconds) in times {
        if let Some(seconds) = seconds {
            text += &format!(", {seconds} s {name}");
        }
    }
    text
}

/// Returns the manual's word for a recorded operation or kind of request.
pub(super) fn describe_operation(name: &str) -> &str {
    match name {
        "seal" => "encryption",
        "label" => "labeling",
        "mix" => "encryption and labeling",
        "share" => "sharing",
        "refusal" => "denied view",
        other => other,
    }
}

pub(super) fn describe_failures(run: &LoadTestSettings, conditions: &RunConditions) -> String {
    if conditions.down > 0 {
        return format!("{} down", format_count(conditions.down.into(), "node"));
    }
    match conditions.fail_for_s {
        Some(seconds) => format!("{}, {seconds} s each", run.failures),
        None => run.failures.clone(),
    }
}

/// Describes the image workers per node, e.g. `2` or `1, 2, 8`. Returns `None` if they are unknown.
pub(super) fn describe_workers(run: &LoadTestSettings, conditions: &RunConditions) -> Option<String> {
    let per_node = format_per_node(conditions.nodes.iter().map(|node| node.workers).collect());
    per_node.or_else(|| run.workers_per_node.map(|count| count.to_string()))
}

/// Describes the simulated delay per job, e.g. `50, 50, 500 ms`. Returns `None` if there is none or it is unknown.
pub(super) fn describe_delays(conditions: &RunConditions) -> Option<String> {
    let delays: Vec<u64> = conditions.nodes.iter().map(|node| node.delay_ms).collect::<Option<_>>()?;
    if delays.iter().all(|delay| *delay == 0) {
        return None;
    }
    format_per_node(delays).map(|values| values + " ms")
}

/// Describes the emulated links, e.g. `5 ms; 200, 200, 20 Mbit/s`. Returns `None` if there are none.
pub(super) fn describe_links(conditions: &RunConditions) -> Option<String> {
    let latency = format_per_node(conditions.latency_ms.clone()).map(|values| values + " ms");
    let bandwidth = format_per_node(conditions.bandwidth_mbit.clone()).map(|values| values + " Mbit/s");
    let parts: Vec<String> = latency.into_iter().chain(bandwidth).collect();
    if parts.is_empty() { None } else { Some(parts.join("; ")) }
}

/// Formats the value that all nodes share, or else each node's value.
fn format_per_node<T: PartialEq + ToString>(values: Vec<T>) -> Option<String> {
    let first = values.first()?;
    if values.iter().all(|value| value == first) {
        return Some(first.to_string());
    }
    Some(values.iter().map(T::to_string).collect::<Vec<_>>().join(", "))
}

/// Lists the settings that differ from the defaults, e.g. `election.strategy="raft"`.
pub(crate) fn describe_settings(settings: &BTreeMap<String, Value>) -> Option<String> {
    settings.iter().map(|(key, value)| format!("{key}={value}")).reduce(|list, setting| format!("{list}, {setting}"))
}
