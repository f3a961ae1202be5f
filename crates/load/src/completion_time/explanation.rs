//! Explains a placement by the loads that were compared: `node 1, the least loaded (1: 0.00, 2: 0.80, 3: 0.40)`.
//!
//! A `PlacementReason` does not say which input decided: a node can finish sooner because of its load, its speed or
//! its link. So the choice is repeated with equal links, and then also with equal speeds.

use image_cloud_protocol::id::NodeId;

use super::PlacementReason::{LessLoaded, OnlyCandidate, Trial, Turn};
use super::{Candidate, Choice, CompletionModel, JobSize, LOAD_NOISE};

/// With this many loads and the longest reason, the explanation still fits two lines of an 80-column terminal.
const MAX_LISTED_LOADS: usize = 7;

/// A choice and its inputs, as they were for that job.
#[derive(Debug)]
pub struct ExplainedChoice {
    pub choice: Choice<NodeId>,
    pub model: CompletionModel,
    pub job: JobSize,
    pub candidates: Vec<(NodeId, Candidate)>,
}

impl ExplainedChoice {
    /// For a large cluster, lists only the chosen node and the lowest other loads.
    pub fn describe(&self) -> String {
        let mut listed = Vec::from_iter(&self.candidates);
        listed.sort_by_key(|(node, candidate)| (*node != self.choice.node, candidate.load()));
        listed.truncate(MAX_LISTED_LOADS);
        listed.sort_by_key(|(node, _)| *node);
        let describe_load =
            |(node, candidate): &(NodeId, Candidate)| format!("{node}: {:.2}", candidate.load() as f64 / 100.0);
        let loads: Vec<String> = listed.into_iter().map(describe_load).collect();
        let ellipsis = if loads.len() < self.candidates.len() { ", ..." } else { "" };
        format!("node {}, {} ({}{ellipsis})", self.choice.node, self.reason().unwrap_or_default(), loads.join(", "))
    }

    fn reason(&self) -> Option<&'static str> {
        let Choice { node, reason, .. } = self.choice;
        let (_, chosen) = self.candidates.iter().find(|(other, _)| *other == node)?;
        let other_loads = self.candidates.iter().filter(|(other, _)| *other != node).map(|(_, other)| other.load());
        let lowest_other = other_loads.min().unwrap_or_default();
        let is_within_noise = (1..u64::from(LOAD_NOISE)).contains(&chosen.load().abs_diff(lowest_other));

        let mut equalized = self.candidates.clone();
        for (_, candidate) in &mut equalized {
            candidate.link = chosen.link;
            candidate.own_jobs = 0;
        }
        let without_links = self.model.choose(&equalized, self.job)?;
        for (_, candidate) in &mut equalized {
            candidate.backlog.service_time = None;
        }
        let by_load = self.model.earliest(&equalized, self.job)?;

        // A turn in a repeated choice does not explain a clear win. The model overlooks the jobs of a node that is
        // warming up, so its win is never clear.
        let is_clear_win = reason != Turn && !chosen.is_warming_up();
        let agrees = |other: Choice<NodeId>| other.node == node && !(is_clear_win && other.reason == Turn);
        Some(match (reason, agrees(by_load).then_some(by_load.reason)) {
            (OnlyCandidate, _) => "the only one available",
            (Trial, _) => "to measure its speed again",
            (_, Some(Turn)) if chosen.load() == lowest_other => "in turn, tied for the lowest load",
            (_, Some(Turn)) if is_within_noise => "in turn; close loads count as equal",
            (_, Some(_)) if chosen.load() < lowest_other => "the least loaded",
            (_, Some(LessLoaded)) if is_within_noise => "fewer jobs; close loads count as equal",
            (_, Some(_)) => "with the shortest queue",
            (_, None) if !agrees(without_links) => "chosen by transfer time",
            (Turn, None) if chosen.is_warming_up() => "in turn while it warms up",
            (Turn, None) => "in turn among the fastest",
            (_, None) => "chosen by speed",
        })
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::load::{JobWork, ServiceTime, WorkReport};
    use image_cloud_protocol::narration::align;
    use image_cloud_protocol::placement::LinkEstimate;
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const JOB: JobSize = JobSize { work: JobWork(1000), bytes: 1000 };

    fn node(job_ms: u64, jobs: u32, extra_load: f64) -> Candidate {
        let time =
            ServiceTime { mean_micros: job_ms * 1000, mean_work: JOB.work, variable_percent: 0, is_lower_bound: false };
        let backlog = WorkReport { jobs, work: JobWork(1000 * u64::from(jobs)), service_time: Some(time) };
        Candidate { workers: 8, backlog, extra_load: extra_load.into(), jobs_ended: 100, ..Candidate::default() }
    }

    fn distant(node: Candidate) -> Candidate {
        Candidate { link: LinkEstimate { round_trip_micros: 200_000, ..node.link }, ..node }
    }

    fn explain(nodes: &[Candidate]) -> String {
        let model = CompletionModel::new(nodes.iter().filter_map(|node| node.backlog.service_time));
        let candidates: Vec<_> = (1..).map(NodeId).zip(nodes.iter().copied()).collect();
        let choice = model.choose(&candidates, JOB).unwrap();
        ExplainedChoice { choice, model, job: JOB, candidates }.describe()
    }

    #[test]
    fn explanation_names_the_input_that_decided() {
        let idle = node(50, 0, 0.0);
        let cold = |jobs| Candidate { jobs_ended: 1, ..node(200, jobs, 0.0) };
        for (nodes, expected) in [
            (vec![idle, node(50, 0, 0.8), node(50, 0, 0.4)], "node 1, the least loaded (1: 0.00, 2: 0.80, 3: 0.40)"),
            (vec![cold(0), node(50, 0, 0.4)], "node 1, the least loaded (1: 0.00, 2: 0.40)"),
            (vec![idle, idle], "node 1, in turn, tied for the lowest load (1: 0.00, 2: 0.00)"),
            (vec![node(50, 0, 0.2), idle], "node 1, in turn; close loads count as equal (1: 0.20, 2: 0.00)"),
            (
                vec![node(50, 1, 0.0), node(50, 0, 0.2)],
                "node 2, fewer jobs; close loads count as equal (1: 0.12, 2: 0.20)",
            ),
            (vec![idle, node(500, 0, 0.0)], "node 1, chosen by speed (1: 0.00, 2: 0.00)"),
            (vec![node(500, 0, 0.0), idle, idle], "node 2, in turn among the fastest (1: 0.00, 2: 0.00, 3: 0.00)"),
            (vec![distant(idle), node(50, 0, 0.4)], "node 2, chosen by transfer time (1: 0.00, 2: 0.40)"),
            (vec![cold(2), idle], "node 1, in turn while it warms up (1: 0.25, 2: 0.00)"),
            (vec![node(50, 4, 0.0)], "node 1, the only one available (1: 0.50)"),
        ] {
            assert_eq!(explain(&nodes), expected);
        }
    }

    #[test]
    fn explanation_fits_two_lines_and_agrees_with_its_figures() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..3000 {
            let (speeds_differ, links_differ) = (random.random_bool(0.5), random.random_bool(0.3));
            let mut nodes = Vec::new();
            for _ in 0..random.random_range(2..=12) {
                let job_ms = if speeds_differ { random.random_range(40..90) } else { 50 };
                let extra_load = *[0.0, 0.0, 0.1, 0.4, 12.0].choose(&mut random).unwrap();
                let mut candidate = node(job_ms, random.random_range(0..4), extra_load);
                candidate.workers = random.random_range(1..=8);
                candidate.jobs_ended = *[1, 100, 100].choose(&mut random).unwrap();
                nodes.push(if links_differ && random.random_bool(0.5) { distant(candidate) } else { candidate });
            }
            let text = explain(&nodes);
            assert!(align("12:00:00", &format!("1023 KiB to {text}"), 80).lines().count() <= 2, "{text}");

            let (number, _) = text["node ".len()..].split_once(',').unwrap();
            let load = nodes.remove(number.parse::<usize>().unwrap() - 1).load();
            let lowest_other = nodes.iter().map(Candidate::load).min().unwrap();
            assert!(text.contains(&format!("{number}: {}.{:02}", load / 100, load % 100)), "{text}");
            assert!(!text.contains("least loaded") || load < lowest_other, "{text}");
            assert!(!text.contains("tied") || load == lowest_other, "{text}");
            assert!(!text.contains("close loads") || load.abs_diff(lowest_other) < 25, "{text}");
            assert!(!text.contains("transfer") || links_differ, "{text}");
            assert!(!(text.contains("speed") || text.contains("fastest")) || speeds_differ || links_differ, "{text}");
        }
    }
}
