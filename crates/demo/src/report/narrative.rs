//! Pure narrative summary of a run, and the table comparing each failure with normal operation.

use image_cloud_base::id::NodeId;
use image_cloud_client::observe::describe::{merit, why_it_leads};

use crate::failure_impact::{Period, Writes};
use crate::outages::{Election, Failure};
use crate::report::Report;
use crate::report::format::{grouped, plural};

/// Maximum number of failures, and of other elections, described individually. The rest are only counted.
const MAX_SENTENCES: usize = 3;

/// Summarizes the run: overall result, throughput, failures and elections, user impact, and load distribution.
pub fn sentences(report: &Report) -> Vec<String> {
    let mut story = vec![outcome(report)];
    story.push(pace(report));
    if report.failures.is_empty() {
        let leader = leader_at(&report.elections, 0.0);
        let is_only = !report.elections.iter().any(|election| election.at_s > 0.0);
        let when = if is_only { "all the time" } else { "at first" };
        story.extend(leader.map(|node| format!("Node {node} was the coordinator {when}. No node failed.")));
    }
    for failure in report.failures.iter().take(MAX_SENTENCES) {
        story.push(failure_sentence(failure, report));
    }
    let others = report.failures.len().saturating_sub(MAX_SENTENCES) as u64;
    if others > 0 {
        story.push(format!("{} more followed.", plural(others, "failure")));
    }
    story.extend(other_elections(report));
    story.push(user_impact(report));
    story.extend(data_writes(report));
    story.extend(busiest_node(report));
    story
}

fn outcome(report: &Report) -> String {
    let totals = &report.totals;
    let (right, planned) = (grouped(totals.successful), plural(totals.planned, "request"));
    if totals.successful == totals.planned {
        return format!("All {planned} were answered correctly.");
    }
    let interrupted = if report.run.partial { " The run was interrupted." } else { "" };
    format!("{right} of {planned} were answered correctly.{interrupted}")
}

/// A fixed-rate run counts as sustained if it takes at most this multiple of its planned duration plus one second,
/// since the last responses always trail the last requests.
const DURATION_TOLERANCE: f64 = 1.1;

/// Describes the throughput and whether the target rate was sustained.
fn pace(report: &Report) -> String {
    let answered = report.metrics.requests_per_sec;
    let Some(asked) = report.run.rate else {
        let clients = plural(report.run.clients.into(), "client");
        return format!(
            "The cluster kept up with {clients}, each waiting for its answer before it asked again: {answered:.0} answers a second."
        );
    };
    let planned_s = report.totals.requests as f64 / asked;
    if report.totals.duration_s <= planned_s * DURATION_TOLERANCE + 1.0 {
        return format!("The cluster kept up with {asked} requests a second.");
    }
    let waits = longest_wait(report).map_or_else(String::new, |wait| format!(", and waits grew to {}", time(wait)));
    format!(
        "The cluster could not keep up: {asked} requests a second were asked for, only {answered:.0} a second were answered{waits}."
    )
}

fn longest_wait(report: &Report) -> Option<f64> {
    report.periods.iter().filter_map(|period| period.max_ms).reduce(f64::max)
}

/// Returns the coordinator at the given time.
fn leader_at(elections: &[Election], at_s: f64) -> Option<NodeId> {
    elections.iter().rfind(|election| election.at_s <= at_s).map(Election::coordinator)
}

/// Returns the election that replaced a failed coordinator while it was down, or `None` if the failed node was not the
/// coordinator or was not replaced.
fn replacement<'a>(failure: &Failure, elections: &'a [Election]) -> Option<&'a Election> {
    let back = failure.active_again_s.unwrap_or(f64::INFINITY);
    let next = elections.iter().find(|election| (failure.from_s..=back).contains(&election.at_s))?;
    (failure.was_coordinator && next.coordinator() != failure.node).then_some(next)
}

fn failure_sentence(failure: &Failure, report: &Report) -> String {
    let elections = &report.elections;
    let (node, at) = (failure.node, failure.from_s.max(0.0));
    let role = if failure.was_coordinator { ", the coordinator," } else { "" };
    let length = failure.until_s.map_or_else(
        || " until the end of the run".to_owned(),
        |until| format!(" for {:.1} s", until - failure.from_s),
    );
    let begin = format!("Node {node}{role} {} at {at:.1} s{length}.", failure.loss.verb());
    if let Some(election) = replacement(failure, elections) {
        let why = merit(&election.result).map_or_else(String::new, |merit| format!(": it {merit}"));
        let (next, after) = (election.coordinator(), time((election.at_s - at) * 1000.0));
        return format!("{begin} Node {next} took over after {after}{why}.");
    }
    let was_there = |node: &NodeId| {
        let is_away = |other: &Failure| {
            let back = other.active_again_s.unwrap_or(f64::INFINITY);
            other.node == *node && (other.from_s..=back).contains(&at)
        };
        !report.failures.iter().any(is_away)
    };
    match leader_at(elections, at).filter(was_there) {
        Some(leader) if !failure.was_coordinator => format!("{begin} Node {leader} stayed the coordinator."),
        _ if failure.was_coordinator => format!("{begin} No other node took over."),
        _ => begin,
    }
}

/// Describes the elections that did not replace a failed node, such as leadership transfers or false suspicions on a
/// busy machine.
fn other_elections(report: &Report) -> Vec<String> {
    let replacements: Vec<_> =
        report.failures.iter().filter_map(|failure| replacement(failure, &report.elections)).collect();
    let during = report.elections.iter().filter(|election| election.at_s >= 0.0);
    let others: Vec<_> = during.filter(|election| !replacements.contains(election)).collect();
    let one = |election: &&Election| {
        format!("Node {} leads since {:.1} s{}.", election.coordinator(), election.at_s, why_it_leads(&election.result))
    };
    let mut told: Vec<String> = others.iter().take(MAX_SENTENCES).map(one).collect();
    let more = others.len().saturating_sub(MAX_SENTENCES) as u64;
    if more > 0 {
        told.push(format!("{} more followed.", plural(more, "election")));
    }
    told
}

/// A gap between responses longer than this is reported as noticeable.
const NOTICED_PAUSE_MS: f64 = 250.0;
/// A latency above this is reported as noticeable.
const NOTICED_WAIT_MS: f64 = 1000.0;

fn user_impact(report: &Report) -> String {
    let lost = match report.totals.failed {
        0 => "no request was lost".to_owned(),
        failed => format!("{} failed", plural(failed, "request")),
    };
    let silences = report.periods.iter().filter_map(|period| period.longest_silence_ms);
    let Some(longest) = silences.reduce(f64::max) else { return format!("For users: {lost}.") };
    let wait = longest_wait(report);
    let lost_writes = report.periods.iter().filter_map(|period| period.writes.as_ref()).any(|writes| writes.failed > 0);
    let verdict = match report.totals.failed {
        0 if lost_writes => "Users noticed",
        0 if wait.is_some_and(|wait| wait > NOTICED_WAIT_MS) => "Users noticed long waits",
        0 if longest > NOTICED_PAUSE_MS => "Users noticed a pause",
        0 => "Users hardly noticed",
        _ => "Users noticed",
    };
    let waited = wait.map_or_else(String::new, |wait| format!(", the longest wait was {}", time(wait)));
    format!("{verdict}: {lost}{waited}, and for {} at most nobody got an answer.", time(longest))
}

fn data_writes(report: &Report) -> Option<String> {
    let writes = || report.periods.iter().filter_map(|period| period.writes.as_ref());
    let longest = writes().map(|writes| writes.max_ms).reduce(f64::max)?;
    let [done, failed] =
        [|writes: &Writes| writes.done, |writes: &Writes| writes.failed].map(|count| writes().map(count).sum::<u64>());
    Some(match failed {
        0 => format!("Data could be written all the time; the longest write took {}.", time(longest)),
        _ => format!("{} of {} of data failed.", grouped(failed), plural(done + failed, "write")),
    })
}

fn busiest_node(report: &Report) -> Option<String> {
    let counts = || report.nodes.iter().map(|row| row.answers);
    let most = counts().max().filter(|most| *most > 0 && report.nodes.len() > 1)?;
    let busiest = report.nodes.iter().find(|row| row.answers == most)?;
    if counts().all(|answers| answers == most) {
        return Some(format!("All nodes did as much work: {} each.", plural(most, "answer")));
    }
    let all = plural(report.totals.successful, "answer");
    Some(format!("Node {} did the most work: {} of {all}.", busiest.node, grouped(most)))
}

/// Metric labels for the period comparison table.
pub const FIGURES: [&str; 5] =
    ["answers a second", "typical wait", "longest wait", "no answer at all for", "data written"];

/// Returns a period's label in the comparison table.
pub fn name(period: &Period) -> String {
    period.failed.map_or_else(|| "normal operation".to_owned(), |node| format!("node {node} away"))
}

/// Formats a period's metrics in the order of [`FIGURES`].
pub fn figures(period: &Period) -> [String; 5] {
    let length = |ms: Option<f64>| ms.map_or_else(|| "–".to_owned(), time);
    let writes = period.writes.as_ref().map_or_else(
        || "–".to_owned(),
        |writes| match writes.failed {
            0 => format!("{} times", grouped(writes.done)),
            failed => format!("{} of {} times", grouped(writes.done), grouped(writes.done + failed)),
        },
    );
    [
        format!("{:.0}", period.answers_per_sec),
        length(period.p50_ms),
        length(period.max_ms),
        length(period.longest_silence_ms),
        writes,
    ]
}

/// Formats a duration as `0.4 ms`, `182 ms` or `4.3 s`.
pub fn time(ms: f64) -> String {
    match ms {
        ms if ms < 10.0 => format!("{ms:.1} ms"),
        ms if ms < 1000.0 => format!("{ms:.0} ms"),
        _ => format!("{:.1} s", ms / 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::election::Cause;
    use image_cloud_base::protocol::event::Event;

    use super::*;
    use crate::fixture::{self, START_UNIX_MS};
    use crate::outages::Silence;
    use crate::record::Record;
    use crate::report::tests::{fixed, of};

    #[test]
    fn the_story_names_the_failed_node_and_the_new_coordinator_with_the_reason() {
        let mut report = fixed();
        let story = sentences(&report).join(" ");
        for told in [
            "60 of 61 requests were answered correctly.",
            "Node 1, the coordinator, failed at 2.0 s for 2.0 s. Node 2 took over after 180 ms: it had the lowest load, 0.25 against 0.51.",
            "Users noticed: 1 request failed, the longest wait was 46 ms, and for 101 ms at most nobody got an answer.",
        ] {
            assert!(story.contains(told), "{told:?} is missing in\n{story}");
        }
        (report.failures[0].node, report.failures[0].was_coordinator) = (NodeId(3), false);
        report.elections.truncate(1);
        assert!(sentences(&report)[2].ends_with("Node 1 stayed the coordinator."));
        report.failures.clear();
        assert_eq!(sentences(&report)[2], "Node 1 was the coordinator all the time. No node failed.");
    }

    fn story_of(events: &[Event], silences: &[Silence], records: &[Record], rate: Option<f64>) -> String {
        of(events, silences, records, rate).story.join("\n")
    }

    /// Returns one successful response every 100 ms, except during `pause`.
    fn answers(until: u64, pause: std::ops::Range<u64>) -> Vec<Record> {
        let moments = (1..=until / 100).map(|turn| turn * 100).filter(|at| !pause.contains(at));
        moments.map(|at| fixture::answered(at / 100, 2, at - 40, at)).collect()
    }

    fn silent(node: u16, from_ms: u64, until_ms: Option<u64>) -> Silence {
        let at = |ms| START_UNIX_MS + ms;
        Silence { node: NodeId(node), from_unix_ms: at(from_ms), until_unix_ms: until_ms.map(at) }
    }

    #[test]
    fn a_coordinator_that_was_killed_from_outside_is_named_with_its_successor() {
        let first = fixture::elected(1, 1, -90_000, 1, Cause::FirstStart);
        let events = [first.clone(), fixture::elected(2, 1, 2300, 2, Cause::ConnectionRefused)];
        let story = story_of(&events, &[silent(1, 2000, None)], &answers(6000, 2001..2700), None);
        for expected in [
            "Node 1, the coordinator, stopped answering at 2.0 s until the end of the run. Node 2 took over after 300 ms",
            "Users noticed a pause: no request was lost, the longest wait was 40 ms, and for 700 ms at most nobody got an answer.",
        ] {
            assert!(story.contains(expected), "{expected:?} is missing in\n{story}");
        }
        // Node 1 was unresponsive too briefly to count as failed, so the election sentence explains what happened.
        let story = story_of(&events, &[], &answers(6000, 0..0), None);
        assert!(
            story.contains("Node 2 leads since 2.3 s, because the leader before had ended, and node 2 had"),
            "{story}"
        );
        let nobody = story_of(&[first], &[silent(1, 2000, Some(4500))], &answers(6000, 0..0), None);
        assert!(nobody.contains("stopped answering at 2.0 s for 2.5 s. No other node took over."), "{nobody}");
    }

    #[test]
    fn if_all_nodes_stay_dead_the_silence_lasts_to_the_end() {
        let mut records = answers(2000, 0..0);
        records.push(fixture::failed(90, "no_node", 2010, 32_000));
        let silences = [1, 2, 3].map(|node| silent(node, 2000, None));
        let story = story_of(&[fixture::elected(1, 1, -400, 1, Cause::FirstStart)], &silences, &records, None);
        assert!(story.contains("and for 30.0 s at most nobody got an answer."), "{story}");
        assert!(!story.contains("stayed the coordinator"), "{story}");
    }

    #[test]
    fn the_story_says_if_the_cluster_cannot_keep_up() {
        // The target rate is 100 req/s, but only 10 req/s complete.
        let late = |record: Record| Record { intended: record.finished / 10, ..record };
        let records: Vec<Record> = answers(20_000, 0..0).into_iter().map(late).collect();
        let events = [fixture::elected(1, 1, -400, 1, Cause::FirstStart)];
        let story = story_of(&events, &[], &records, Some(100.0));
        let slow = "The cluster could not keep up: 100 requests a second were asked for, only 10 a second were answered, and waits grew to 18.0 s.";
        assert!(story.contains(slow) && story.contains("Users noticed long waits"), "{story}");
        assert!(
            story_of(&events, &[], &records, Some(10.0)).contains("The cluster kept up with 10 requests a second.")
        );
    }
}
