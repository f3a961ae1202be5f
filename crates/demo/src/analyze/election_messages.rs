//! Assigns the messages that the nodes have counted to the elections during which they were sent.
//!
//! Each sample holds the messages that one node sent between two polls, counted by message type.

use std::collections::BTreeMap;

use image_cloud_protocol::node_counters::MessageCounts;

use super::leadership::Election;
use super::report::RunReport;
use crate::cluster::usage::ClusterUsage;
use crate::format::seconds_since;

/// Seconds by which an election is extended, to allow for clock errors, the winner's announcement and late responses.
const MARGIN_S: f64 = 0.3;

/// Returns the message counts by term. Messages that fit two elections go to the first. The result is empty unless every
/// node reports its counters.
pub(super) fn count_messages(report: &RunReport, usage: &ClusterUsage) -> BTreeMap<u64, MessageCounts> {
    let mut by_term = BTreeMap::<u64, MessageCounts>::new();
    // `processors` has an entry for every node, but `workers` only for the nodes that report their counters.
    if usage.workers.len() != usage.processors.len() {
        return by_term;
    }

    let mut failure_time_by_successor = BTreeMap::new();
    for failure in &report.failures {
        if let Some(failover) = failure.failover {
            failure_time_by_successor.insert(failover.coordinator, failure.from_s);
        }
    }

    for sample in &usage.messages {
        let [from_ms, until_ms] = sample.period_ms;
        let sample_start_s = seconds_since(report.run.started_unix_ms, from_ms);
        let sample_end_s = seconds_since(report.run.started_unix_ms, until_ms);

        // Find the first election that had not ended when the sample began. The sample belongs to that election, unless
        // the election started only after the sample.
        let first_unfinished = report.elections.partition_point(|election| election.at_s + MARGIN_S < sample_start_s);
        let Some(Election { at_s: election_end_s, result }) = report.elections.get(first_unfinished) else { continue };
        let election_duration_s = result.took_micros as f64 / 1e6;
        let election_start_s = match failure_time_by_successor.get(&result.coordinator) {
            // An election that replaced a failed coordinator counts from the failure.
            Some(failed_at_s) => *failed_at_s,
            None => election_end_s - election_duration_s - MARGIN_S,
        };
        if election_start_s > sample_end_s {
            continue;
        }

        for (name, count) in &sample.counts {
            let counts = by_term.entry(result.coordinator.term.0).or_default();
            let sum = counts.entry(name.clone()).or_default();
            // The cap keeps later totals of these sums from overflowing.
            *sum = sum.saturating_add(*count).min(u32::MAX.into());
        }
    }
    by_term
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::usage::MessageSample;
    use crate::test_fixtures::{START_UNIX_MS, sample_report};

    #[test]
    fn only_messages_from_the_failure_to_the_announcement_count() {
        let mut usage = ClusterUsage::default();
        for (from_ms, count) in [(1750, 1), (1900, 10), (2200, 100), (4000, 1000)] {
            let period_ms = [from_ms, from_ms + 200].map(|ms| START_UNIX_MS + ms);
            usage.messages.push(MessageSample { period_ms, counts: [("ok".to_owned(), count)].into() });
        }
        assert_eq!(count_messages(&sample_report(), &usage), [(2, [("ok".to_owned(), 110)].into())].into());
        usage.processors.entry(Default::default()).or_default();
        assert!(count_messages(&sample_report(), &usage).is_empty(), "a node of an older release does not count");
    }
}
