//! Client-side throughput and latency statistics, recorded by the load generator.
//!
//! A run may start with a *warm-up*. Requests sent during the warm-up appear in the live metrics, but not in the run's
//! overall latency or success rate.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_client::latency::LatencyDistribution;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::{Mutex, MutexGuard};

use super::run_totals::RunTotals;
use super::view_model::LiveMetrics;

/// The sliding window for live metrics.
const SAMPLE_WINDOW: Duration = Duration::from_secs(1);

/// A lower bound on the elapsed time, which prevents a division by zero.
const MIN_ELAPSED_SECS: f64 = 1e-6;

/// Request statistics for a run: a one-second sliding window and overall totals. Memory use does not grow with the
/// length of the run. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct SharedRequestStats(Arc<Mutex<RequestStatsInner>>);

#[derive(Debug, Default)]
struct RequestStatsInner {
    /// The requests that completed within the sliding window, oldest first.
    recent: VecDeque<CompletedRequest>,
    latencies: LatencyDistribution,
    /// The warm-up requests that succeeded only after the warm-up had ended, each with its [`LateResponse::share`].
    late_warm_up_responses: f64,
    /// See [`LateResponse::closed_loop_clients`].
    closed_loop_clients: Option<u32>,
    first_result: Option<FirstResult>,
    failed: u64,
    by_node: BTreeMap<NodeId, u64>,
    last_response_at: Option<MonotonicTime>,
    /// The longest time between two successful responses.
    longest_gap: Duration,
    /// The final summary, set when the run ends.
    final_summary: Vec<String>,
    /// The report's numbers, set when the run ends.
    final_totals: Option<RunTotals>,
}

#[derive(Clone, Copy, Debug)]
struct CompletedRequest {
    at: MonotonicTime,
    /// `None` if the request failed.
    latency: Option<Duration>,
}

/// The first result that counts toward the totals. The duration of the run is derived from it.
#[derive(Clone, Copy, Debug)]
struct FirstResult {
    at: MonotonicTime,
    /// How long the run had lasted by then. Normally the run starts with this request, so that is its latency. For a
    /// request from the warm-up, it is the time since the warm-up ended.
    run_time: Duration,
}

impl RequestStatsInner {
    fn record_gap(&mut self, response_at: MonotonicTime) {
        if let Some(previous) = self.last_response_at {
            self.longest_gap = self.longest_gap.max(response_at.since(previous));
        }
        self.last_response_at = Some(response_at);
    }
}

/// A response to a request of the warm-up that arrived after the warm-up had ended.
#[derive(Clone, Copy, Debug)]
pub struct LateResponse {
    /// The time since the warm-up ended.
    pub run_time: Duration,
    /// How much the response counts toward the run's throughput, from 0 to 1.
    pub share: f64,
    /// The clients of a closed loop. As in the report, the throughput is at most their number ÷ the shortest latency.
    pub closed_loop_clients: Option<u32>,
}

/// Records a request that was sent during the warm-up. `latency` is `None` if the request failed.
pub fn record_warm_up(stats: &SharedRequestStats, latency: Option<Duration>, late: Option<LateResponse>) {
    let timestamp = now();
    let mut inner = stats.lock_and_prune(timestamp);
    inner.recent.push_back(CompletedRequest { at: timestamp, latency });
    let has_succeeded = latency.is_some();
    if has_succeeded && let Some(LateResponse { run_time, share, closed_loop_clients }) = late {
        inner.first_result.get_or_insert(FirstResult { at: timestamp, run_time });
        inner.late_warm_up_responses += share;
        inner.closed_loop_clients = closed_loop_clients;
        inner.record_gap(timestamp);
    }
}

impl SharedRequestStats {
    /// Records the responding node and latency of a request, or `None` if it failed.
    pub fn record(&self, response: Option<(NodeId, Duration)>) {
        let timestamp = now();
        let mut inner = self.lock_and_prune(timestamp);
        let latency = response.map(|(_, latency)| latency);
        inner.recent.push_back(CompletedRequest { at: timestamp, latency });
        inner.first_result.get_or_insert(FirstResult { at: timestamp, run_time: latency.unwrap_or_default() });
        let Some((node, latency)) = response else {
            inner.failed += 1;
            return;
        };
        inner.latencies.record(latency);
        *inner.by_node.entry(node).or_default() += 1;
        inner.record_gap(timestamp);
    }

    /// Returns the metrics for the last second.
    pub fn metrics(&self) -> LiveMetrics {
        let recent = self.lock_and_prune(now()).recent.clone();
        let mut latencies = LatencyDistribution::compact();
        let mut failed = 0;
        for request in &recent {
            match request.latency {
                Some(latency) => latencies.record(latency),
                None => failed += 1,
            }
        }
        let succeeded = recent.len() - failed;
        let percentiles = latencies.summary();
        LiveMetrics {
            per_s: succeeded as f64 / SAMPLE_WINDOW.as_secs_f64(),
            failed_per_s: failed as f64 / SAMPLE_WINDOW.as_secs_f64(),
            typical_ms: percentiles.as_ref().map(|ms| ms.p50),
            p95_ms: percentiles.as_ref().map(|ms| ms.p95),
            slow_ms: percentiles.as_ref().map(|ms| ms.p99),
        }
    }

    /// Returns the numbers for the whole run so far, or `None` before the first result.
    pub fn totals(&self) -> Option<RunTotals> {
        let timestamp = now();
        let inner = self.lock_and_prune(timestamp);
        if let Some(totals) = &inner.final_totals {
            return Some(totals.clone());
        }

        let first = inner.first_result?;
        let elapsed = timestamp.since(first.at) + first.run_time;
        let succeeded = inner.latencies.count();
        let requests = succeeded + inner.failed;
        if requests == 0 {
            return None;
        }
        let succeeded_with_warm_up = succeeded as f64 + inner.late_warm_up_responses;
        let mut requests_per_sec = succeeded_with_warm_up / elapsed.as_secs_f64().max(MIN_ELAPSED_SECS);
        let latency_ms = inner.latencies.summary();
        if let Some(clients) = inner.closed_loop_clients
            && let Some(latency_ms) = &latency_ms
        {
            requests_per_sec = requests_per_sec.min(f64::from(clients) * 1000.0 / latency_ms.min);
        }
        Some(RunTotals {
            requests_per_sec,
            success_rate: succeeded as f64 / requests as f64,
            latency_ms: latency_ms.map(Into::into),
        })
    }

    /// Replaces the running totals with the numbers of the final report.
    pub fn set_final_totals(&self, totals: RunTotals) {
        self.lock_and_prune(now()).final_totals = Some(totals);
    }

    pub(super) fn has_final_totals(&self) -> bool {
        self.0.lock().final_totals.is_some()
    }

    /// Ends the run and sets the summary that the page displays.
    pub fn finish(&self, summary: Vec<String>) {
        self.lock_and_prune(now()).final_summary = summary;
    }

    /// Returns the final summary, or a progress summary while the run is active.
    pub(crate) fn summary(&self) -> Vec<String> {
        let inner = self.lock_and_prune(now());
        let has_finished = !inner.final_summary.is_empty();
        if has_finished {
            return inner.final_summary.clone();
        }
        if inner.first_result.is_none() {
            return Vec::new();
        }
        let succeeded: u64 = inner.by_node.values().sum();
        let failures = match inner.failed {
            0 => "none failed".to_owned(),
            failed => format!("{failed} failed"),
        };
        let gap_ms = inner.longest_gap.as_millis();
        let by_node: Vec<_> = inner.by_node.iter().map(|(node, count)| format!("{count} from node {node}")).collect();
        let mut lines = vec![
            format!("Requests so far: {succeeded} succeeded, {failures}."),
            format!("Longest gap between responses: {gap_ms} ms."),
        ];
        if !by_node.is_empty() {
            lines.push(format!("Responses: {}.", by_node.join(", ")));
        }
        lines
    }

    /// Locks the statistics, and drops the requests that have left the sliding window.
    fn lock_and_prune(&self, timestamp: MonotonicTime) -> MutexGuard<'_, RequestStatsInner> {
        let mut inner = self.0.lock();
        while inner.recent.front().is_some_and(|oldest| timestamp.since(oldest.at) > SAMPLE_WINDOW) {
            inner.recent.pop_front();
        }
        inner
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_nearest_rank() {
        let stats = SharedRequestStats::default();
        assert_eq!(stats.metrics(), LiveMetrics::default());
        for latency in (1..=100).rev() {
            stats.record(Some((NodeId(1 + (latency % 3) as u16), Duration::from_millis(latency))));
        }
        stats.record(None);
        let expected = LiveMetrics {
            per_s: 100.0,
            failed_per_s: 1.0,
            // The upper bounds of the histogram's buckets.
            typical_ms: Some(50.015),
            p95_ms: Some(95.039),
            slow_ms: Some(99.007),
        };
        assert_eq!(stats.metrics(), expected);

        let summary = stats.summary();
        assert_eq!(summary[0], "Requests so far: 100 succeeded, 1 failed.");
        assert_eq!(summary[2], "Responses: 33 from node 1, 34 from node 2, 33 from node 3.");
        let totals = stats.totals().unwrap();
        assert_eq!((totals.success_rate, totals.latency_ms.unwrap().p95), (100.0 / 101.0, 95.039));
        let reported = RunTotals { requests_per_sec: 7.0, success_rate: 0.5, latency_ms: None };
        stats.set_final_totals(reported.clone());
        assert_eq!(stats.totals(), Some(reported));
        stats.finish(vec!["Finished.".to_owned()]);
        assert_eq!(stats.summary(), ["Finished."]);
    }

    #[test]
    fn window_fills_again_after_a_rest() {
        let stats = SharedRequestStats::default();
        for start_ms in [0, 10_000] {
            for step in 0..20_u64 {
                let at = MonotonicTime::from_millis(start_ms + 100 * step);
                let mut inner = stats.lock_and_prune(at);
                assert_eq!(inner.recent.len() as u64, step.min(10));
                inner.recent.push_back(CompletedRequest { at, latency: None });
            }
        }
    }

    #[test]
    fn summary_has_the_longest_gap() {
        let stats = SharedRequestStats::default();
        stats.record(None);
        for at_ms in [1000, 1020, 1320, 1370] {
            stats.0.lock().record_gap(MonotonicTime::from_millis(at_ms));
        }
        assert_eq!(stats.summary()[1], "Longest gap between responses: 300 ms.");
    }

    #[test]
    fn late_warm_up_response_counts_only_toward_the_throughput() {
        // The test's own duration is negligible in such a long run.
        let run_time = Duration::from_secs(100_000);
        let stats = SharedRequestStats::default();
        record_warm_up(&stats, Some(Duration::from_secs(1)), None);
        let late = Some(LateResponse { run_time, share: 0.25, closed_loop_clients: None });
        record_warm_up(&stats, None, late);
        record_warm_up(&stats, Some(Duration::from_secs(2)), late);
        assert_eq!(stats.totals(), None);
        for latency_ms in [Some(10), None, None, Some(20), Some(60)] {
            stats.record(latency_ms.map(|ms| (NodeId(1), Duration::from_millis(ms))));
        }
        let totals = stats.totals().unwrap();
        assert_eq!((100.0 * totals.requests_per_sec * run_time.as_secs_f64()).round(), 325.0);
        assert_eq!((totals.success_rate, totals.latency_ms.unwrap().mean), (0.6, 30.0));
    }

    #[test]
    fn closed_loop_stays_within_its_clients_after_a_warm_up() {
        let stats = SharedRequestStats::default();
        let latency = Duration::from_secs(100_000);
        let late = LateResponse { run_time: Duration::ZERO, share: 1.0, closed_loop_clients: Some(2) };
        record_warm_up(&stats, Some(latency), Some(late));
        stats.record(Some((NodeId(1), latency)));
        assert_eq!(stats.totals().unwrap().requests_per_sec, 2.0 / latency.as_secs_f64());
    }
}
