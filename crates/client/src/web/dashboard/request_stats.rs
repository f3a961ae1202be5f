//! Client-side throughput and latency statistics, recorded by the load generator.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time::{Moment, now};
use parking_lot::{Mutex, MutexGuard};

use super::frame::Figures;

/// The sliding window for live metrics.
const WINDOW: Duration = Duration::from_secs(1);

/// Completion times and latencies. A latency of `None` marks a failed request.
type Results = VecDeque<(Moment, Option<Duration>)>;

/// Request statistics for a run: a one-second sliding window and overall totals. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct Answers(Arc<Mutex<Tally>>);

#[derive(Debug, Default)]
struct Tally {
    recent: Results,
    failed: u64,
    by_node: BTreeMap<NodeId, u64>,
    /// When the last response arrived.
    last: Option<Moment>,
    longest_silence: Duration,
    /// The final summary, set when the run ends.
    story: Vec<String>,
}

impl Answers {
    /// Records the responding node and latency of a request, or `None` if it failed.
    pub fn note(&self, answer: Option<(NodeId, Duration)>) {
        let at = now();
        let mut tally = self.tally(at);
        tally.recent.push_back((at, answer.map(|(_, latency)| latency)));
        let Some((node, _)) = answer else {
            tally.failed += 1;
            return;
        };
        *tally.by_node.entry(node).or_default() += 1;
        let before = tally.last.replace(at).unwrap_or(at);
        tally.longest_silence = tally.longest_silence.max(at.since(before));
    }

    /// Returns the metrics for the last second.
    pub fn figures(&self) -> Figures {
        let recent = self.tally(now()).recent.clone();
        let mut latencies: Vec<Duration> = recent.iter().filter_map(|(_, latency)| *latency).collect();
        let failed = recent.len() - latencies.len();
        latencies.sort_unstable();
        let at_rank = |percent: usize| {
            let rank = (latencies.len() * percent).div_ceil(100).max(1);
            latencies.get(rank - 1).map(|latency| latency.as_secs_f64() * 1000.0)
        };
        let per_s = |count: usize| count as f64 / WINDOW.as_secs_f64();
        Figures {
            per_s: per_s(latencies.len()),
            failed_per_s: per_s(failed),
            typical_ms: at_rank(50),
            slow_ms: at_rank(99),
        }
    }

    /// Ends the run and sets the summary that the page displays.
    pub fn end(&self, story: Vec<String>) {
        self.tally(now()).story = story;
    }

    /// Returns the final summary, or a progress summary while the run is active.
    pub fn story(&self) -> Vec<String> {
        let tally = self.tally(now());
        if !tally.story.is_empty() {
            return tally.story.clone();
        }
        let Some((busiest, most)) = tally.by_node.iter().max_by_key(|(_, answers)| **answers) else {
            return Vec::new();
        };
        let answered: u64 = tally.by_node.values().sum();
        let lost = match tally.failed {
            0 => "none failed".to_owned(),
            failed => format!("{failed} failed"),
        };
        let silence = tally.longest_silence.as_millis();
        vec![
            format!("So far {answered} requests were answered, and {lost}."),
            format!("The longest time without any answer was {silence} ms."),
            format!("Node {busiest} has done the most work: {most} answers."),
        ]
    }

    fn tally(&self, at: Moment) -> MutexGuard<'_, Tally> {
        let mut tally = self.0.lock();
        while tally.recent.front().is_some_and(|(then, _)| at.since(*then) > WINDOW) {
            tally.recent.pop_front();
        }
        tally
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_those_of_the_nearest_rank() {
        let answers = Answers::default();
        assert_eq!(answers.figures(), Figures::default());
        for latency in (1..=100).rev() {
            answers.note(Some((NodeId(1 + (latency % 3) as u16), Duration::from_millis(latency))));
        }
        answers.note(None);
        let figures = Figures { per_s: 100.0, failed_per_s: 1.0, typical_ms: Some(50.0), slow_ms: Some(99.0) };
        assert_eq!(answers.figures(), figures);

        let story = answers.story();
        assert_eq!(story[0], "So far 100 requests were answered, and 1 failed.");
        assert_eq!(story[2], "Node 2 has done the most work: 34 answers.");
        answers.end(vec!["It is over.".to_owned()]);
        assert_eq!(answers.story(), ["It is over."]);
    }
}
