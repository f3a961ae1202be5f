//! Pure narrative summary of a run, and the table comparing each failure with normal operation.

use image_cloud_base::id::NodeId;
use image_cloud_client::observe::describe_events::{describe_election_reason, describe_win};

use crate::failure_impact::{FailurePeriodMetrics, ProbeWriteStats};
use crate::outages::{Election, NodeFailureReport};
use crate::report::LoadTestReport;
use crate::report::balance::describe_balance;
use crate::report::number_format::{format_count, format_thousands};

/// Maximum number of failures, and of other elections, described individually. The rest are only counted.
const MAX_SENTENCES: usize = 3;

/// Number of sentences at the start of the summary that state the outcome and the throughput.
pub(super) const HEADLINE_SENTENCES: usize = 2;

/// Summarizes the run: overall result, throughput, failures and elections, user impact, and load distribution.
pub fn summarize(report: &LoadTestReport) -> Vec<String> {
    let mut story = vec![outcome_sentence(report), format_throughput(report) + "."];
    story.extend(report.generator_limits.iter().map(|limit| limit.message.clone()));
    if report.failures.is_empty() {
        let leader = leader_at(&report.elections, 0.0);
        let is_only_election = !report.elections.iter().any(|election| election.at_s > 0.0);
        let duration = if is_only_election { "throughout the run" } else { "initially" };
        story.extend(leader.map(|node| format!("Node {node} was the coordinator {duration}. No nodes failed.")));
    }
    for failure in report.failures.iter().take(MAX_SENTENCES) {
        story.push(failure_sentence(failure, report));
    }
    let remaining = report.failures.len().saturating_sub(MAX_SENTENCES) as u64;
    if remaining > 0 {
        story.push(format!("Not shown: {}.", format_count(remaining, "more failure")));
    }
    story.extend(other_election_sentences(report));
    story.extend(impact_sentence(report));
    story.extend(writes_sentence(report));
    story.extend(describe_balance(report));
    story
}

fn outcome_sentence(report: &LoadTestReport) -> String {
    let totals = &report.totals;
    let (succeeded, planned) = (format_thousands(totals.successful), format_count(totals.planned, "request"));
    let interrupted = if report.run.partial { " The run was interrupted." } else { "" };
    if totals.successful == totals.planned && totals.planned > 1 {
        return format!("All {planned} succeeded.{interrupted}");
    }
    format!("{succeeded} of {planned} succeeded.{interrupted}")
}

/// A target rate counts as sustained only if at least this fraction of the requests succeeded.
const MIN_SUSTAINED_SUCCESS_RATE: f64 = 0.99;
/// A run that sustains its rate takes at most this multiple of its schedule, plus the median latency for the last
/// responses. If requests pile up instead, the median grows only half as fast as the delay at the end.
const SUSTAINED_TOLERANCE: f64 = 1.05;
/// A run is clearly behind if it takes more than this multiple of its schedule, plus a second and the lowest latency.
const BEHIND_TOLERANCE: f64 = 1.1;

fn format_throughput(report: &LoadTestReport) -> String {
    let rate = report.metrics.requests_per_sec;
    let decimals = usize::from(rate < 10.0);
    format!("Throughput: {rate:.decimals$} req/s ({})", describe_load(report))
}

/// Describes the load. Only an open loop has a target to judge by, because closed-loop clients adapt to any speed.
pub(super) fn describe_load(report: &LoadTestReport) -> String {
    match report.run.rate {
        None => format!("{}, closed loop", format_count(report.run.clients.into(), "client")),
        Some(target_rate) => format!("open loop, target of {target_rate} req/s{}", rate_verdict(report, target_rate)),
    }
}

/// Judges whether the cluster sustained the target rate. Returns an empty string if the run does not show it.
fn rate_verdict(report: &LoadTestReport, target_rate: f64) -> &'static str {
    let (metrics, duration_s) = (&report.metrics, report.totals.duration_s);
    let schedule_s = report.totals.requests as f64 / target_rate;
    let (min_s, median_s) = metrics.latency_ms.as_ref().map_or((0.0, 0.0), |ms| (ms.min / 1000.0, ms.p50 / 1000.0));
    if !report.generator_limits.is_empty() {
        " not sent in full: the load generator reached its own limit"
    } else if report.run.partial {
        ""
    } else if metrics.success_rate < MIN_SUSTAINED_SUCCESS_RATE {
        " not sustained"
    } else if duration_s <= schedule_s * SUSTAINED_TOLERANCE + median_s {
        " sustained"
    } else if duration_s > schedule_s * BEHIND_TOLERANCE + 1.0 + min_s {
        " not sustained"
    } else {
        ""
    }
}

/// Returns the coordinator at the given time.
fn leader_at(elections: &[Election], at_s: f64) -> Option<NodeId> {
    elections.iter().rfind(|election| election.at_s <= at_s).map(Election::coordinator)
}

/// Returns the election that replaced a failed coordinator while it was down, or `None` if the failed node was not the
/// coordinator or was not replaced.
fn find_failover<'a>(failure: &NodeFailureReport, elections: &'a [Election]) -> Option<&'a Election> {
    let recovered_at = failure.active_again_s.unwrap_or(f64::INFINITY);
    let next = elections.iter().find(|election| (failure.from_s..=recovered_at).contains(&election.at_s))?;
    (failure.was_coordinator && next.coordinator() != failure.node).then_some(next)
}

fn failure_sentence(failure: &NodeFailureReport, report: &LoadTestReport) -> String {
    let elections = &report.elections;
    let (node, at) = (failure.node, failure.from_s.max(0.0));
    let role = if failure.was_coordinator { ", the coordinator," } else { "" };
    let length = failure.until_s.map_or_else(
        || " until the end of the run".to_owned(),
        |until| format!(" for {:.1} s", until - failure.from_s),
    );
    let opening = format!("Node {node}{role} {} at {at:.1} s{length}.", failure.loss.verb());
    if let Some(election) = find_failover(failure, elections) {
        let reason = describe_win(&election.result).map_or_else(String::new, |merit| format!(" because it {merit}"));
        let (next, delay) = (election.coordinator(), format_ms((election.at_s - at) * 1000.0));
        return format!("{opening} Node {next} took over after {delay}{reason}.");
    }
    let was_up = |node: &NodeId| {
        let is_down = |other: &NodeFailureReport| {
            let recovered_at = other.active_again_s.unwrap_or(f64::INFINITY);
            other.node == *node && (other.from_s..=recovered_at).contains(&at)
        };
        !report.failures.iter().any(is_down)
    };
    match leader_at(elections, at).filter(was_up) {
        Some(leader) if !failure.was_coordinator => format!("{opening} Node {leader} remained the coordinator."),
        _ if failure.was_coordinator => format!("{opening} No other node took over."),
        _ => opening,
    }
}

/// Describes the elections that did not replace a failed node, such as leadership transfers or false suspicions on a
/// busy machine.
fn other_election_sentences(report: &LoadTestReport) -> Vec<String> {
    let replacements: Vec<_> =
        report.failures.iter().filter_map(|failure| find_failover(failure, &report.elections)).collect();
    let during_load = report.elections.iter().filter(|election| election.at_s >= 0.0);
    let others: Vec<_> = during_load.filter(|election| !replacements.contains(election)).collect();
    let describe = |election: &&Election| {
        format!(
            "Node {} became coordinator at {:.1} s{}.",
            election.coordinator(),
            election.at_s,
            describe_election_reason(&election.result)
        )
    };
    let mut lines: Vec<String> = others.iter().take(MAX_SENTENCES).map(describe).collect();
    let remaining = others.len().saturating_sub(MAX_SENTENCES) as u64;
    if remaining > 0 {
        lines.push(format!("Not shown: {}.", format_count(remaining, "more election")));
    }
    lines
}

/// Reports what clients saw during the failures, next to the values without a failure.
fn impact_sentence(report: &LoadTestReport) -> Option<String> {
    let worst = |is_failure: bool, pick: fn(&FailurePeriodMetrics) -> Option<f64>| {
        let periods = report.periods.iter().filter(|period| period.failed.is_some() == is_failure);
        periods.filter_map(pick).reduce(f64::max).map(format_ms)
    };
    let compare = |name: &str, pick| {
        let baseline = worst(false, pick).map(|normal| format!(" (otherwise {normal})")).unwrap_or_default();
        Some(format!("{name} {}{baseline}", worst(true, pick)?))
    };
    let latency = compare("max latency", |period| period.max_ms);
    let gap = compare("longest gap between responses", |period| period.longest_silence_ms);
    let values = latency.into_iter().chain(gap).reduce(|latency, gap| format!("{latency}, {gap}"));
    let without_failures =
        || Some(format!("Longest gap between responses: {}.", worst(false, |period| period.longest_silence_ms)?));
    values.map(|values| format!("During failures: {values}.")).or_else(without_failures)
}

fn writes_sentence(report: &LoadTestReport) -> Option<String> {
    let writes = || report.periods.iter().filter_map(|period| period.writes.as_ref());
    let longest = writes().map(|writes| writes.max_ms).reduce(f64::max)?;
    let [done, failed] = [|writes: &ProbeWriteStats| writes.done, |writes: &ProbeWriteStats| writes.failed]
        .map(|count| writes().map(count).sum::<u64>());
    Some(match failed {
        0 => format!("Key-value writes: all succeeded, max latency {}.", format_ms(longest)),
        _ => {
            format!("Key-value writes: {} of {} failed.", format_thousands(failed), format_thousands(done + failed))
        }
    })
}

/// Metric labels for the period comparison table.
pub const PERIOD_METRIC_NAMES: [&str; 5] =
    ["throughput (req/s)", "p50 latency", "max latency", "longest response gap", "key-value writes"];

/// Returns a period's label in the comparison table.
pub fn period_name(period: &FailurePeriodMetrics) -> String {
    period.failed.map_or_else(|| "normal operation".to_owned(), |node| format!("node {node} down"))
}

/// Formats a period's metrics in the order of [`PERIOD_METRIC_NAMES`].
pub fn period_metrics(period: &FailurePeriodMetrics) -> [String; 5] {
    let format_optional = |ms: Option<f64>| ms.map_or_else(|| "–".to_owned(), format_ms);
    let writes = period.writes.as_ref().map_or_else(
        || "–".to_owned(),
        |writes| match writes.failed {
            0 => format!("{} ok", format_thousands(writes.done)),
            failed => format!("{} of {} ok", format_thousands(writes.done), format_thousands(writes.done + failed)),
        },
    );
    [
        format!("{:.0}", period.answers_per_sec),
        format_optional(period.p50_ms),
        format_optional(period.max_ms),
        format_optional(period.longest_silence_ms),
        writes,
    ]
}

/// Formats a duration as `0.4 ms`, `182 ms` or `4.3 s`.
pub fn format_ms(ms: f64) -> String {
    match ms {
        ms if ms < 10.0 => format!("{ms:.1} ms"),
        ms if ms < 1000.0 => format!("{ms:.0} ms"),
        _ => format!("{:.1} s", ms / 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::election::ElectionCause;
    use image_cloud_base::protocol::event::NodeEvent;

    use super::*;
    use crate::generator_limits::GeneratorLimitHit;
    use crate::outages::UnresponsivePeriod;
    use crate::report::tests::{build_report, sample_report};
    use crate::request_record::LoadRequestRecord;
    use crate::test_fixtures::{self, START_UNIX_MS};

    #[test]
    fn summary_names_failed_node_and_successor() {
        let mut report = sample_report();
        let story = summarize(&report).join(" ");
        for expected in [
            "60 of 61 requests succeeded.",
            "Node 1, the coordinator, failed at 2.0 s for 2.0 s. Node 2 took over after 180 ms because it had the \
             lowest load (0.25 vs. 0.51).",
            "During failures: max latency 46 ms (otherwise 46 ms), longest gap between responses 101 ms (otherwise",
        ] {
            assert!(story.contains(expected), "{expected:?} is missing in\n{story}");
        }
        (report.failures[0].node, report.failures[0].was_coordinator) = (NodeId(3), false);
        report.elections.truncate(1);
        assert!(summarize(&report)[2].ends_with("Node 1 remained the coordinator."));
        report.failures.clear();
        assert_eq!(summarize(&report)[2], "Node 1 was the coordinator throughout the run. No nodes failed.");
    }

    fn summary_text(
        events: &[NodeEvent],
        gaps: &[UnresponsivePeriod],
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

    fn unresponsive_period(node: u16, from_ms: u64, until_ms: Option<u64>) -> UnresponsivePeriod {
        let at = |ms| START_UNIX_MS + ms;
        UnresponsivePeriod { node: NodeId(node), from_unix_ms: at(from_ms), until_unix_ms: until_ms.map(at) }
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
        let expected = "Throughput: 10 req/s (open loop, target of 100 req/s not sustained).";
        assert!(story.contains(expected), "{story}");
        assert!(summary_text(&events, &[], &records, Some(10.0)).contains("target of 10 req/s sustained"));
    }

    #[test]
    fn rate_verdict_needs_evidence() {
        let failed =
            [0, 1, 2].map(|index| test_fixtures::failed_record(index, "timeout", index * 100, index * 100 + 5));
        assert!(summary_text(&[], &[], &failed, Some(10.0)).contains("target of 10 req/s not sustained"));
        assert!(!summary_text(&[], &[], &steady_responses(2000, 0..0), None).contains("sustained"));

        // Every request takes three seconds, but none waits for another.
        let slow: Vec<_> =
            (0..20).map(|index| test_fixtures::success_record(index, 1, index * 100, index * 100 + 3000)).collect();
        let mut report = build_report(&[], &[], &slow, Some(10.0));
        assert_eq!(rate_verdict(&report, 10.0), " sustained");
        report.run.partial = true;
        assert_eq!(rate_verdict(&report, 10.0), "");

        report.generator_limits.push(GeneratorLimitHit::in_flight(8, 12));
        let story = summarize(&report).join(" ");
        assert!(story.contains("reached its limit of 8 requests in flight") && !story.contains("sustained"), "{story}");
    }
}
