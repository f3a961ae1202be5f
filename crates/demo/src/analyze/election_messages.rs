//! Assigns the messages that the nodes have counted to the elections during which they were sent.

use std::collections::BTreeMap;

use image_cloud_base::protocol::node_counters::MessageCounts;

use super::leadership::Election;
use super::report::LoadTestReport;
use crate::cluster::usage::ClusterUsage;
use crate::format::seconds_since;

/// Allows for the errors of the clocks, the announcement and late responses, in seconds.
const MARGIN_S: f64 = 0.3;

/// Returns the counts by term, or none if a node does not count. Messages that fit two elections go to the first.
pub(super) fn count_messages(report: &LoadTestReport, usage: &ClusterUsage) -> BTreeMap<u64, MessageCounts> {
    let failovers = report.failures.iter().filter_map(|failure| Some((failure.failover?.coordinator, failure.from_s)));
    let failed_at: BTreeMap<_, _> = failovers.collect();
    let start_s = |Election { at_s, result }: &Election| {
        failed_at.get(&result.coordinator).copied().unwrap_or(at_s - result.took_micros as f64 / 1e6 - MARGIN_S)
    };
    let mut by_term = BTreeMap::<u64, MessageCounts>::new();
    for sample in usage.messages.iter().filter(|_| usage.workers.len() == usage.processors.len()) {
        let [from_s, until_s] = sample.period_ms.map(|at_ms| seconds_since(report.run.started_unix_ms, at_ms));
        let next = report.elections.get(report.elections.partition_point(|election| election.at_s + MARGIN_S < from_s));
        let Some(election) = next.filter(|election| start_s(election) <= until_s) else { continue };
        for (name, count) in &sample.counts {
            let sum = by_term.entry(election.result.coordinator.term.0).or_default().entry(name.clone()).or_default();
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
