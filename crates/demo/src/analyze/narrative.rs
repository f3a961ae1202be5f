//! The summary of a run in sentences, and the rows that compare each failure with normal operation.
//!
//! An open loop sends requests on a schedule, at a target rate. In a closed loop, each client waits for a response
//! before it sends again. A ramp raises the load gradually at the start. A period is either one failure, or all the
//! time without a failure.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_client::observe::describe_events::{describe_election_reason, describe_win};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::format::{format_rate as format_bit_rate, pluralize};

use super::balance::{describe_balance, format_share};
use super::failure::{Failover, NodeFailureReport, NodeRole};
use super::failure_impact::FailurePeriodMetrics;
use super::leadership::Election;
use super::majority::{coordinator_at, describe_missing_majority};
use super::report::{Concurrency, RunReport};
use super::silences::ConnectionLoss;
use super::target_rate::{RateVerdict, judge_rate};
use super::utilization::{NodeUtilization, Utilization};
use crate::format::{
    format_count, format_latency, format_ms, format_ms_with_error, format_rate, format_thousands, format_value,
};

/// How many events a history describes in sentences.
#[derive(Clone, Copy)]
pub(crate) struct HistoryLimits {
    pub failures: usize,
    /// Applies to connection losses and to elections.
    pub other_events: usize,
}

impl HistoryLimits {
    pub const FULL: HistoryLimits = HistoryLimits { failures: 3, other_events: 3 };
}

/// Number of sentences at the start of the summary that state the outcome and the throughput.
pub(crate) const HEADLINE_SENTENCES: usize = 2;

/// A longer gap between responses during a failure causes a warning.
const STALL_MS: f64 = 1000.0;

/// The whole run's longest gap between responses gets its own sentence if it is longer than `NOTABLE_GAP_FACTOR` × the
/// longest gap within a period + `NOTABLE_GAP_MARGIN_MS`.
const NOTABLE_GAP_FACTOR: f64 = 1.1;
const NOTABLE_GAP_MARGIN_MS: f64 = 50.0;

/// Summarizes the run: overall result, throughput and its limit, what happened in order of time, user impact, and load
/// distribution.
pub(crate) fn summarize(report: &RunReport) -> Vec<String> {
    let rate = format_value(report.metrics.requests_per_sec);
    let throughput = format!("Throughput: {rate} req/s ({}).", describe_load(report));
    let mut story = vec![outcome_sentence(report), throughput];
    story.extend(report.concurrency.as_ref().map(concurrency_sentence));
    story.extend(report.utilization().and_then(utilization_sentence));
    story.extend(report.generator_limits.iter().map(|limit| limit.message.clone()));
    story.extend(history_sentences(report, HistoryLimits::FULL));
    story.extend(late_responses_sentence(report));
    story.extend(impact_sentence(report));
    story.extend(overall_gap_sentence(report));
    story.extend(writes_sentence(report));
    story.extend(describe_balance(report));
    story
}

fn outcome_sentence(report: &RunReport) -> String {
    let totals = &report.totals;
    let succeeded = format_thousands(totals.successful);
    let requests = format_count(totals.requests, "request");
    let outcome = if totals.failed == 0 && totals.requests > 1 {
        format!("All {requests} succeeded")
    } else {
        format!("{succeeded} of {requests} succeeded")
    };
    let merged = match report.merged_from.len() {
        0 | 1 => String::new(),
        runs => format!("Merged {runs} runs with {}. ", format_count(report.run.clients.into(), "client")),
    };
    let unstarted = totals.planned.saturating_sub(totals.requests);
    let interrupted = if !report.run.partial {
        String::new()
    } else if unstarted == 0 {
        " The run was interrupted.".to_owned()
    } else {
        format!(" The run was interrupted before it started the other {}.", format_thousands(unstarted))
    };
    format!("{merged}{outcome}.{interrupted}")
}

/// Explains why the throughput exceeds the successful requests per second, if it does.
pub(crate) fn late_responses_sentence(report: &RunReport) -> Option<String> {
    let responses = report.timeline.iter().map(|second| second.completed).fold(0, u64::saturating_add);
    let late_count = responses.saturating_sub(report.totals.successful);
    if late_count == 0 || report.conditions.warm_up().is_zero() {
        return None;
    }
    Some(format!("The throughput includes {} that outlasted the warm-up.", format_count(late_count, "request")))
}

/// Describes the load. Only an open loop has a target to judge by, because closed-loop clients adapt to any speed.
pub(crate) fn describe_load(report: &RunReport) -> String {
    let ramp = if is_ramp_measured(report) { "; includes the ramp" } else { "" };

    if let Some(rate) = report.run.rate {
        let verdict = match judge_rate(report, rate) {
            RateVerdict::Sustained => " sustained".to_owned(),
            RateVerdict::NotSustained => " not sustained".to_owned(),
            RateVerdict::Inconclusive(remedy) => format!(", inconclusive: {remedy}"),
        };
        return format!("open loop, target of {} req/s{verdict}{ramp}", format_rate(rate));
    }

    let peak = match report.concurrency.as_ref().and_then(|concurrency| concurrency.peak_clients) {
        Some(clients) if clients < report.run.clients => format!("at most {clients} of "),
        _ => String::new(),
    };
    format!("{peak}{}, closed loop{ramp}", format_count(report.run.clients.into(), "client"))
}

/// The warm-up is not measured, so a ramp affects the results only if it outlasts the warm-up.
fn is_ramp_measured(report: &RunReport) -> bool {
    let Some(ramp_s) = report.conditions.ramp_s else { return false };
    let Some(warm_up_s) = report.conditions.warm_up_s else { return true };
    ramp_s > warm_up_s
}

fn concurrency_sentence(concurrency: &Concurrency) -> String {
    let target = concurrency.target_in_flight.map(|target| format!(" of {target}")).unwrap_or_default();
    format!("In flight: {:.1}{target} requests on average. {}", concurrency.mean_in_flight, concurrency.explanation)
}

pub(crate) fn format_workers(node: &NodeUtilization) -> String {
    if node.was_down { "down".to_owned() } else { node.workers_busy.map_or("unknown".to_owned(), format_share) }
}

fn utilization_sentence(usage: &Utilization) -> Option<String> {
    let processors = format_share(usage.processors?.total());
    if usage.nodes.is_empty() {
        return None;
    }
    let workers = usage.nodes.iter().map(format_workers).collect::<Vec<_>>().join(", ");
    // Each link counts with its busier direction.
    let bytes_per_s = usage.nodes.iter().map(|node| node.upload_bytes_per_s.max(node.download_bytes_per_s)).sum();
    Some(format!("Utilization: workers {workers}; processors {processors}; links {}.", format_bit_rate(bytes_per_s)))
}

/// Describes a run in which no failure was found, and says whether one could have been missed.
fn no_failure_sentence(report: &RunReport) -> String {
    let are_states_known = !report.nodes.is_empty() && report.nodes.iter().all(|row| row.state.is_some());
    let are_losses_explained = report.connection_losses.iter().all(|loss| loss.was_running);
    let was_observed_throughout = !report.was_paused() && !report.has_gaps_in_events;
    let is_certain = are_states_known && are_losses_explained && was_observed_throughout;
    if !is_certain {
        return "Whether any node failed is unknown; check the nodes' logs.".to_owned();
    }

    let has_later_election = report.elections.iter().any(|election| election.at_s > 0.0);
    let duration = if has_later_election { "initially" } else { "throughout the run" };
    let coordinator =
        coordinator_at(&report.elections, 0.0).map(|node| format!("Node {node} was the coordinator {duration}. "));
    format!("{}No nodes failed.", coordinator.unwrap_or_default())
}

/// Describes failures, connection losses and other elections in order of time, and counts those beyond the limits.
/// Injected failures are the experiment, so they take precedence, and are named even beyond the limit.
pub(crate) fn history_sentences(report: &RunReport, limits: HistoryLimits) -> Vec<String> {
    let (mut injected, mut other_failures): (Vec<_>, Vec<_>) =
        report.failures.iter().partition(|failure| failure.is_injected());
    let injected_count = injected.len().min(limits.failures);
    let other_count = other_failures.len().min(limits.failures - injected_count);
    let further_injected = injected.split_off(injected_count);
    let omitted_failures = other_failures.split_off(other_count);
    let mut described = [injected, other_failures].concat();
    described.sort_by(|left, right| left.from_s.total_cmp(&right.from_s));

    let elections = elections_without_failure(report);
    let mut timed_sentences = failures_with_recoveries(&described, report);
    for loss in report.connection_losses.iter().take(limits.other_events) {
        timed_sentences.push((loss.from_s, loss_sentence(loss)));
    }
    for election in elections.iter().take(limits.other_events) {
        timed_sentences.push((election.at_s, election_sentence(election)));
    }
    timed_sentences.sort_by(|(left_s, _), (right_s, _)| left_s.total_cmp(right_s));

    let mut sentences = Vec::new();
    if report.failures.is_empty() {
        sentences.push(no_failure_sentence(report));
    } else if report.has_gaps_in_events {
        sentences.push("Events are missing, so there may be further failures; check the nodes' logs.".to_owned());
    }
    sentences.extend(timed_sentences.into_iter().map(|(_, sentence)| sentence));
    sentences.extend(further_failures_sentence(&further_injected));

    let omitted_counts = [
        (omitted_failures.len(), "more failure"),
        (report.connection_losses.len().saturating_sub(limits.other_events), "more lost connection"),
        (elections.len().saturating_sub(limits.other_events), "more election"),
    ];
    let mut omitted = Vec::new();
    for (count, noun) in omitted_counts {
        if count > 0 {
            omitted.push(format_count(count as u64, noun));
        }
    }
    if !omitted.is_empty() {
        sentences.push(format!("Not shown: {}.", omitted.join(", ")));
    }
    sentences
}

/// Names failures with one phrase per node, so that the sentence stays short in a long run.
fn further_failures_sentence(failures: &[&NodeFailureReport]) -> Option<String> {
    let mut starts_by_node: BTreeMap<NodeId, Vec<f64>> = BTreeMap::new();
    for failure in failures {
        starts_by_node.entry(failure.node).or_default().push(failure.from_s);
    }
    let mut phrases = Vec::new();
    for (node, starts) in starts_by_node {
        phrases.push(match starts[..] {
            [from_s] if from_s < 0.0 => format!("node {node} before the load"),
            [from_s] => format!("node {node} at {from_s:.1} s"),
            _ => format!("node {node} ({} times)", starts.len()),
        });
    }
    if phrases.is_empty() { None } else { Some(format!("Further failures: {}.", phrases.join(", "))) }
}

/// Returns the elections since the start of the load that did not replace a failed coordinator.
fn elections_without_failure(report: &RunReport) -> Vec<&Election> {
    let failovers = report.failures.iter().filter_map(|failure| failure.failover);
    let successors: BTreeSet<_> = failovers.map(|failover| failover.coordinator).collect();
    report
        .elections
        .iter()
        .filter(|election| election.at_s >= 0.0 && !successors.contains(&election.result.coordinator))
        .collect()
}

fn election_sentence(election: &Election) -> String {
    let reason = describe_election_reason(&election.result);
    format!("Node {} became coordinator at {:.1} s{reason}.", election.coordinator(), election.at_s)
}

/// Describes failures and their recoveries. Returns each text with the time of its failure.
fn failures_with_recoveries(failures: &[&NodeFailureReport], report: &RunReport) -> Vec<(f64, String)> {
    // The note explains what log entries are. It is added to the first recovery that synced any.
    let has_own_nodes = report.run.attached.is_empty();
    let entries_note =
        if has_own_nodes { " (election records and the demo's own writes)" } else { " (election records and writes)" };
    let mut has_explained_entries = false;
    let mut sentences = Vec::new();
    for failure in failures {
        let node = failure.node;
        let mut text = failure_sentence(failure, report);
        if let Some(recovery) = &failure.recovery
            && let Some(source) = recovery.from
            && source != node
        {
            let mut entries = pluralize(recovery.entries, "entry", "entries");
            if recovery.entries > 0 && !has_explained_entries {
                entries += entries_note;
                has_explained_entries = true;
            }
            let took = format_ms(recovery.took_ms as f64);
            text += &format!(" Node {node} recovered by state sync: {entries} from node {source} in {took}.");
        }
        sentences.push((failure.from_s, text));
    }
    sentences
}

/// Describes when a time range began and how long it lasted. Its length is unknown if it began before the load.
fn describe_time_range(from_s: f64, until_s: Option<f64>) -> String {
    let began_before_load = from_s < 0.0;
    match until_s {
        Some(until_s) if began_before_load => format!("before the load, until {:.1} s", until_s.max(0.0)),
        None if began_before_load => "before the load, until the end of the run".to_owned(),
        Some(until_s) => format!("at {from_s:.1} s for {:.1} s", until_s - from_s),
        None => format!("at {from_s:.1} s until the end of the run"),
    }
}

fn loss_sentence(loss: &ConnectionLoss) -> String {
    let cause = if loss.was_running {
        "It kept running."
    } else {
        "Whether the node or the link failed is unknown; check its log."
    };
    format!(
        "The load generator lost contact with node {} {}. {cause}",
        loss.node,
        describe_time_range(loss.from_s, loss.until_s)
    )
}

/// Formats a failover time with its error if that exceeds 10%. Returns `None` if the time is unknown.
pub(crate) fn format_failover(failover: Failover) -> Option<String> {
    if !failover.is_known() {
        return None;
    }
    Some(format_ms_with_error(failover.took_ms, failover.error_ms))
}

fn failure_sentence(failure: &NodeFailureReport, report: &RunReport) -> String {
    let role = if failure.was_coordinator { ", the coordinator," } else { "" };
    let when = match failure.until_s {
        Some(until_s) if failure.has_unknown_start && failure.from_s >= 0.0 => {
            format!("at an unknown time before {:.1} s, and restarted at {until_s:.1} s", failure.from_s)
        }
        _ => describe_time_range(failure.from_s, failure.until_s),
    };
    let opening = format!("Node {}{role} {} {when}.", failure.node, failure.verb());

    if let Some(failover) = failure.failover {
        let election = report.elections.iter().find(|election| election.result.coordinator == failover.coordinator);
        let winning_quality = election.and_then(|election| describe_win(&election.result));
        let reason =
            winning_quality.map_or_else(String::new, |winning_quality| format!(" because it {winning_quality}"));
        let delay = match format_failover(failover) {
            Some(delay) if !failure.has_unknown_start => delay,
            _ => "an unknown time".to_owned(),
        };
        return format!("{opening} Node {} took over after {delay}{reason}.", failover.coordinator.node);
    }
    let middle_s = failure.from_s.max(0.0).midpoint(failure.until_s.unwrap_or(report.totals.duration_s));
    if let Some(reason) = describe_missing_majority(report, middle_s) {
        let effect = if failure.was_coordinator { "No other node took over" } else { "The cluster had no coordinator" };
        return format!("{opening} {effect}, because {reason}.");
    }
    match failure.role {
        // It is certain that there was no successor only if the failure was observed to its end.
        NodeRole::Coordinator if failure.until_s.is_some() && !report.has_gaps_in_events => {
            format!("{opening} No other node took over.")
        }
        NodeRole::Coordinator => format!("{opening} No successor was reported."),
        NodeRole::Follower => match coordinator_throughout(failure, report) {
            Some(coordinator) => format!("{opening} Node {coordinator} remained the coordinator."),
            None => opening,
        },
        NodeRole::Unknown => format!("{opening} Its role is unknown; check its log."),
    }
}

/// Returns the node that is known to have been the coordinator for the whole of a failure.
fn coordinator_throughout(failure: &NodeFailureReport, report: &RunReport) -> Option<NodeId> {
    let from_s = failure.from_s;
    let until_s = failure.active_again_s.unwrap_or(f64::INFINITY);
    let coordinator = coordinator_at(&report.elections, from_s)?;
    let has_election = report.elections.iter().any(|election| (from_s..until_s).contains(&election.at_s));
    if has_election || report.has_gaps_in_events {
        return None;
    }

    let mut down_nodes = BTreeSet::new();
    for other in &report.failures {
        let overlaps = other.from_s <= until_s && other.active_again_s.is_none_or(|at_s| at_s >= from_s);
        if overlaps {
            down_nodes.insert(other.node);
        }
    }
    // Even without an election, the coordinator may have failed too, or lost its majority.
    let is_majority_up = 2 * down_nodes.len() < report.nodes.len();
    if is_majority_up && !down_nodes.contains(&coordinator) { Some(coordinator) } else { None }
}

/// Reports a run without requests, failed writes, and a failure during which no response arrived for a second.
pub(crate) fn warnings(report: &RunReport) -> impl Iterator<Item = String> {
    let mut sentences = Vec::new();
    if report.has_only_warm_up() {
        sentences.push("No request started after the warm-up, so use a longer --duration.".to_owned());
    }
    let failure_periods = report.periods.iter().filter(|period| period.failed.is_some());
    let has_stall = failure_periods.filter_map(|period| period.longest_silence_ms).any(|gap_ms| gap_ms > STALL_MS);
    if has_stall {
        sentences.extend(overall_gap_sentence(report).or_else(|| impact_sentence(report)));
    }
    let has_failed_writes = report.periods.iter().flat_map(|period| &period.writes).any(|writes| writes.failed > 0);
    if has_failed_writes {
        sentences.extend(writes_sentence(report));
    }
    sentences.into_iter()
}

/// Reports what clients saw during the failures, next to the values without a failure. If nothing was measured during a
/// failure, reports only the longest gap in normal operation.
fn impact_sentence(report: &RunReport) -> Option<String> {
    let latency = WorstValues::of(report, |period| period.max_ms);
    let gap = WorstValues::of(report, |period| period.longest_silence_ms);
    let mut comparisons = Vec::new();
    comparisons.extend(latency.describe("max latency", format_latency));
    comparisons.extend(gap.describe("longest gap between responses", format_ms));
    if comparisons.is_empty() {
        let normal_gap_ms = gap.in_normal_operation?;
        return Some(format!("Longest gap between responses: {}.", format_ms(normal_gap_ms)));
    }
    Some(format!("During failures: {}.", comparisons.join(", ")))
}

/// The highest values of one metric.
struct WorstValues {
    during_failures: Option<f64>,
    in_normal_operation: Option<f64>,
}

impl WorstValues {
    fn of(report: &RunReport, metric: fn(&FailurePeriodMetrics) -> Option<f64>) -> WorstValues {
        let failures = report.periods.iter().filter(|period| period.failed.is_some());
        let normal = report.periods.iter().filter(|period| period.failed.is_none());
        WorstValues {
            during_failures: failures.filter_map(metric).reduce(f64::max),
            in_normal_operation: normal.filter_map(metric).reduce(f64::max),
        }
    }

    /// Returns `None` if the metric has no value during a failure.
    fn describe(&self, name: &str, format: fn(f64) -> String) -> Option<String> {
        let value = format(self.during_failures?);
        let baseline = self.in_normal_operation.map(|normal| format!(" (otherwise {})", format(normal)));
        Some(format!("{name} {value}{}", baseline.unwrap_or_default()))
    }
}

/// Reports the whole run's longest gap between responses, if the periods understate it. That happens when a gap spans
/// several periods, because each period measures only its own part.
fn overall_gap_sentence(report: &RunReport) -> Option<String> {
    let longest_part = report.periods.iter().filter_map(|period| period.longest_silence_ms).fold(0.0, f64::max);
    let notable_ms = NOTABLE_GAP_FACTOR * longest_part + NOTABLE_GAP_MARGIN_MS;
    let gap_ms = report.longest_gap_ms.filter(|gap_ms| *gap_ms > notable_ms)?;
    Some(format!("Longest gap between responses in the whole run: {}.", format_ms(gap_ms)))
}

fn writes_sentence(report: &RunReport) -> Option<String> {
    let by_period = report.periods.iter().filter_map(|period| period.writes.as_ref());
    let longest = by_period.clone().map(|writes| writes.max_ms).reduce(f64::max)?;
    let done: u64 = by_period.clone().map(|writes| writes.done).sum();
    let failed: u64 = by_period.map(|writes| writes.failed).sum();
    Some(match failed {
        0 => format!("Key-value writes: all succeeded, max latency {}.", format_ms(longest)),
        _ => {
            format!("Key-value writes: {} of {} failed.", format_thousands(failed), format_thousands(done + failed))
        }
    })
}

/// Metric labels for the period comparison table.
pub(crate) const PERIOD_METRIC_NAMES: [&str; 5] =
    ["throughput (req/s)", "p50 latency", "max latency", "longest response gap", "key-value writes"];

/// Returns a period's label in the comparison table.
pub(crate) fn period_name(period: &FailurePeriodMetrics) -> String {
    period.failed.map_or_else(|| "normal operation".to_owned(), |node| format!("node {node} down"))
}

/// Formats a period's metrics in the order of [`PERIOD_METRIC_NAMES`].
pub(crate) fn period_metrics(period: &FailurePeriodMetrics) -> [String; 5] {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
    let writes = period.writes.as_ref().map(|writes| match writes.failed {
        0 => format!("{} ok", format_thousands(writes.done)),
        failed => format!("{} of {} ok", format_thousands(writes.done), format_thousands(writes.done + failed)),
    });
    [
        format_value(period.responses_per_sec),
        or_dash(period.p50_ms.map(format_latency)),
        or_dash(period.max_ms.map(format_latency)),
        or_dash(period.longest_silence_ms.map(format_ms)),
        or_dash(writes),
    ]
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::election::ElectionCause;
    use image_cloud_protocol::event::NodeEvent;

    use super::*;
    use crate::analyze::target_rate::is_rate_sustained;
    use crate::cluster::history::Silence;
    use crate::load::generator_limits::GeneratorLimitHit;
    use crate::load::request_record::LoadRequestRecord;
    use crate::test_fixtures::{self, START_UNIX_MS, build_report, sample_report};

    #[test]
    fn summary_names_failed_node_and_successor() {
        let mut report = sample_report();
        let story = summarize(&report).join(" ");
        for expected in [
            "60 of 61 requests succeeded.",
            "Node 1, the coordinator, failed at 2.0 s for 2.0 s. Node 2 took over after 180 ms because it had the \
             lowest load (0.25 vs. 0.51).",
            "During failures: max latency 46.0 ms (otherwise 46.0 ms), longest gap between responses 101 ms (otherwise",
        ] {
            assert!(story.contains(expected), "{expected:?} is missing in\n{story}");
        }
        let follower = NodeFailureReport { node: NodeId(3), role: NodeRole::Follower, ..NodeFailureReport::default() };
        (report.failures, report.concurrency) = (vec![NodeFailureReport { from_s: 2.0, ..follower }], None);
        report.elections.truncate(1);
        assert!(summarize(&report)[2].ends_with("Node 1 remained the coordinator."));
        report.failures.clear();
        assert_eq!(summarize(&report)[2], "Node 1 was the coordinator throughout the run. No nodes failed.");
    }

    fn summary_text(
        events: &[NodeEvent],
        gaps: &[Silence],
        records: &[LoadRequestRecord],
        rate: Option<f64>,
    ) -> String {
        build_report(events, gaps, records, rate).story.join("\n")
    }

    /// Returns one successful response every 100 ms, except during `pause`.
    fn steady_responses(until: u64, pause: std::ops::Range<u64>) -> Vec<LoadRequestRecord> {
        let timestamps = (1..=until / 100).map(|index| index * 100).filter(|at| !pause.contains(at));
        timestamps.map(|at| test_fixtures::success_record(at / 100, 2, at - 40, at)).collect()
    }

    fn unresponsive_period(node: u16, from_ms: u64, until_ms: Option<u64>) -> Silence {
        let at = |ms| START_UNIX_MS + ms;
        Silence::of_failure(NodeId(node), at(from_ms), until_ms.map(at))
    }

    #[test]
    fn summary_reports_externally_killed_coordinator() {
        let first = test_fixtures::election_event(1, 1, -90_000, 1, ElectionCause::FirstStart);
        let events = [first.clone(), test_fixtures::election_event(2, 1, 2300, 2, ElectionCause::ConnectionRefused)];
        let story =
            summary_text(&events, &[unresponsive_period(1, 2000, None)], &steady_responses(6000, 2001..2700), None);
        for expected in [
            "Node 1, the coordinator, stopped responding at 2.0 s until the end of the run. Node 2 took over after 300 \
             ms",
            "longest gap between responses 700 ms (otherwise 100 ms).",
        ] {
            assert!(story.contains(expected), "{expected:?} is missing in\n{story}");
        }
        // Node 1 was unresponsive too briefly to count as failed, so the election sentence explains what happened.
        let story = summary_text(&events, &[], &steady_responses(6000, 0..0), None);
        assert!(
            story.contains("Node 2 became coordinator at 2.3 s because the previous coordinator exited; node 2 had"),
            "{story}"
        );
        let no_failover =
            summary_text(&[first], &[unresponsive_period(1, 2000, Some(4500))], &steady_responses(6000, 0..0), None);
        assert!(
            no_failover.contains("stopped responding at 2.0 s for 2.5 s. No other node took over."),
            "{no_failover}"
        );
    }

    #[test]
    fn gap_extends_to_end_when_all_nodes_stay_down() {
        let mut records = steady_responses(2000, 0..0);
        records.push(test_fixtures::failed_record(90, "no_node", 2010, 32_000));
        let gaps = [1, 2, 3].map(|node| unresponsive_period(node, 2000, None));
        let story = summary_text(
            &[test_fixtures::election_event(1, 1, -400, 1, ElectionCause::FirstStart)],
            &gaps,
            &records,
            None,
        );
        assert!(story.contains("longest gap between responses 30.0 s"), "{story}");
        assert!(!story.contains("remained the coordinator"), "{story}");
    }

    #[test]
    fn summary_reports_unsustained_rate() {
        // The target rate is 100 req/s, but only 10 req/s complete.
        let late = |record: LoadRequestRecord| LoadRequestRecord { intended: record.finished / 10, ..record };
        let records: Vec<LoadRequestRecord> = steady_responses(20_000, 0..0).into_iter().map(late).collect();
        let events = [test_fixtures::election_event(1, 1, -400, 1, ElectionCause::FirstStart)];
        let story = summary_text(&events, &[], &records, Some(100.0));
        let expected = "Throughput: 10.0 req/s (open loop, target of 100 req/s not sustained).";
        assert!(story.contains(expected), "{story}");
        assert!(
            summary_text(&events, &[], &steady_responses(20_000, 0..0), Some(10.0))
                .contains("target of 10 req/s sustained")
        );
    }

    #[test]
    fn rate_verdict_needs_evidence() {
        let failed =
            [0, 1, 2].map(|index| test_fixtures::failed_record(index, "timeout", index * 100, index * 100 + 5));
        assert!(summary_text(&[], &[], &failed, Some(10.0)).contains("target of 10 req/s not sustained"));
        assert!(!summary_text(&[], &[], &steady_responses(2000, 0..0), None).contains("sustained"));

        // Every request takes three seconds, but none waits for another.
        let slow: Vec<_> =
            (0..400).map(|index| test_fixtures::success_record(index, 1, index * 100, index * 100 + 3000)).collect();
        assert!(summary_text(&[], &[], &slow[..20], Some(10.0)).contains("inconclusive: use a longer --duration"));
        let mut report = build_report(&[], &[], &slow, Some(10.0));
        assert_eq!(is_rate_sustained(&report), Some(true));
        report.run.partial = true;
        assert_eq!(is_rate_sustained(&report), None);
        report.run.partial = false;

        report.generator_limits.push(GeneratorLimitHit::in_flight(8, 12));
        let story = summarize(&report).join(" ");
        assert!(story.contains("reached its limit of 8 requests in flight") && !story.contains("sustained"), "{story}");
    }
}
