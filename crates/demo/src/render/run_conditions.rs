//! Puts the conditions of a run into words for the headers of the text and HTML reports.

use crate::analyze::report::RunReport;
use crate::format::{format_count, format_rate, format_thousands};
use crate::record::condition_list::catalog::{Topic, topic};
use crate::record::condition_list::{Condition, ConditionList, NONE};

/// Returns a phrase for each notable condition of a topic.
pub(super) fn describe_topic(list: &ConditionList, wanted: Topic) -> Vec<String> {
    let conditions = list.notable().filter(|condition| topic(&condition.name) == wanted);
    conditions.flat_map(|condition| phrases(condition, list)).collect()
}

fn phrases(condition: &Condition, list: &ConditionList) -> Vec<String> {
    let text = condition.text();
    match condition.name.as_str() {
        "operation" => vec![format!("Image {text}")],
        "clients" => vec![describe_amount(list), describe_model(list)],
        "nodes" => vec![format!("{} ({})", count(text, "node"), list.text("cluster"))],
        "failures" => vec![describe_failures(list)],
        // The phrases above and the header's first line include these.
        "requests" | "duration" | "rate" | "cluster" | "down" | "seed" | "version" => Vec::new(),
        _ => vec![condition.to_string()],
    }
}

fn count(text: &str, noun: &str) -> String {
    text.parse().map_or_else(|_| format!("{text} {noun}s"), |number| format_count(number, noun))
}

/// Describes how much load was requested, e.g. `50 clients × 200 requests = 10,000` or `50 clients for 10 s`.
fn describe_amount(list: &ConditionList) -> String {
    let [clients, requests, duration] = ["clients", "requests", "duration"].map(|name| list.text(name));
    let mut text = count(clients, "client");
    if requests != NONE {
        text += &format!(" × {}", count(requests, "request"));
    }
    if let (Ok(clients), Ok(requests)) = (clients.parse::<u64>(), requests.parse()) {
        text += &format!(" = {}", format_thousands(clients.saturating_mul(requests)));
    }
    if duration != NONE {
        text += &format!(" for {duration}");
    }
    text
}

fn describe_model(list: &ConditionList) -> String {
    let text = list.text("rate");
    match text.parse() {
        Ok(rate) => format!("open loop at {} req/s", format_rate(rate)),
        Err(_) if text == NONE => "closed loop".to_owned(),
        Err(_) => format!("rate: {text}"),
    }
}

fn describe_failures(list: &ConditionList) -> String {
    match (list.text("failures"), list.text("down")) {
        (mode, NONE) => format!("failures: {mode}"),
        (NONE, down) => format!("failures: {} down", count(down, "node")),
        (mode, down) => format!("failures: {mode}, {} down", count(down, "node")),
    }
}

/// Names the conditions that the report's command does not reproduce, if there are any.
pub(super) fn describe_not_reproduced(report: &RunReport) -> Option<String> {
    let list = &report.effective_conditions;
    let mut conditions: Vec<&Condition> = report.not_reproduced.iter().filter_map(|name| list.get(name)).collect();
    conditions.extend(list.notable().find(|condition| condition.name == "CPU quota" && condition.value.is_some()));
    let texts: Vec<String> =
        conditions.iter().map(|condition| format!("{} ({})", condition.name, condition.text())).collect();
    (!texts.is_empty()).then(|| format!("The command alone does not reproduce: {}.", texts.join(", ")))
}
