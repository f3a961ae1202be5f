//! Explains a placement by the loads that the coordinator compared:
//!
//! ```text
//! node 1, the least loaded (1: 0.00, 2: 0.80, 3: 0.40)
//! node 2, chosen by speed (1: 0.00, 2: 0.50, 3: 0.40)
//! ```
//!
//! A [`PlacementReason`] does not say which input decided: a node can finish sooner because of its load, its speed or
//! its link. So the choice is repeated with equal speeds and links, and then with equal links only.

use std::fmt;

use super::{Candidate, Choice, CompletionModel, JobSize, LOAD_NOISE, PlacementReason};
use crate::id::{NodeId, NodeLoad};

/// With this many loads and the longest reason, the explanation still fits two lines of an 80-column terminal.
const MAX_LISTED_LOADS: usize = 7;

/// A choice and its inputs. The explanation is computed only when it is displayed.
#[derive(Debug)]
#[non_exhaustive]
pub struct ExplainedChoice {
    pub choice: Choice<NodeId>,
    model: CompletionModel,
    job: JobSize,
    candidates: Vec<(NodeId, Candidate)>,
}

impl ExplainedChoice {
    /// Returns `None` if there is no candidate.
    pub fn choose(model: CompletionModel, candidates: Vec<(NodeId, Candidate)>, job: JobSize) -> Option<Self> {
        let choice = model.choose(&candidates, job)?;
        Some(ExplainedChoice { choice, model, job, candidates })
    }

    fn reason(&self) -> Option<String> {
        let Choice { node, reason, .. } = self.choice;
        let (_, chosen) = self.candidates.iter().find(|(candidate, _)| *candidate == node)?;
        let mut equalized = self.candidates.clone();
        for (_, candidate) in &mut equalized {
            candidate.link = chosen.link;
        }
        let without_links = self.model.choose(&equalized, self.job)?;
        for (_, candidate) in &mut equalized {
            candidate.backlog.service_time = None;
        }
        let by_load = self.model.earliest(&equalized, self.job)?;

        // If a node only happens to have its turn in a repeated choice, that does not explain a clear win. The
        // win of a node that is warming up is never clear, because the model overlooks its jobs.
        let is_turn = reason == PlacementReason::Turn || chosen.is_warming_up();
        let agrees = |other: Choice<NodeId>| other.node == node && (is_turn || other.reason != PlacementReason::Turn);
        let text = match reason {
            PlacementReason::OnlyCandidate => "the only one available",
            PlacementReason::Trial => "to measure its speed again",
            _ if agrees(by_load) => return self.reason_by_load(chosen, by_load.reason),
            _ if !agrees(without_links) => "chosen by its network link",
            PlacementReason::Turn if chosen.is_warming_up() => "in turn while it warms up",
            PlacementReason::Turn => "in turn among the fastest",
            _ => "chosen by speed",
        };
        Some(text.to_owned())
    }

    fn reason_by_load(&self, chosen: &Candidate, reason: PlacementReason) -> Option<String> {
        let others = self.candidates.iter().filter(|(node, _)| *node != self.choice.node);
        let lowest_other = others.map(|(_, candidate)| candidate.load()).min()?;
        let gap = chosen.load().abs_diff(lowest_other);
        let is_noise = gap > 0 && gap < u64::from(LOAD_NOISE);
        let noise = NodeLoad::from_hundredths(LOAD_NOISE);
        Some(match reason {
            PlacementReason::Turn if gap == 0 => "in turn among equal loads".to_owned(),
            PlacementReason::Turn if is_noise => format!("in turn; gaps under {noise} are noise"),
            _ if chosen.load() < lowest_other => "the least loaded".to_owned(),
            PlacementReason::LessLoaded if is_noise => format!("by jobs; gaps under {noise} are noise"),
            _ => "with the shortest queue".to_owned(),
        })
    }
}

impl fmt::Display for ExplainedChoice {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let chosen = self.choice.node;
        // A large cluster lists the chosen node and the lowest other loads.
        let mut listed = Vec::from_iter(&self.candidates);
        listed.sort_by_key(|(node, candidate)| (*node != chosen, candidate.load()));
        listed.truncate(MAX_LISTED_LOADS);
        listed.sort_by_key(|(node, _)| *node);

        let mut loads = Vec::new();
        for (node, candidate) in &listed {
            loads.push(format!("{node}: {:.2}", candidate.load() as f64 / 100.0));
        }
        if listed.len() < self.candidates.len() {
            loads.push("...".to_owned());
        }
        write!(formatter, "node {chosen}, {} ({})", self.reason().unwrap_or_default(), loads.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::protocol::load::{JobWork, ServiceTime, WorkReport};
    use crate::protocol::narration::align;
    use crate::protocol::placement::LinkEstimate;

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
        let candidates = (1..).map(NodeId).zip(nodes.iter().copied()).collect();
        ExplainedChoice::choose(model, candidates, JOB).unwrap().to_string()
    }

    #[test]
    fn explanation_names_the_input_that_decided() {
        let idle = node(50, 0, 0.0);
        let cold = |jobs| Candidate { jobs_ended: 1, ..node(200, jobs, 0.0) };
        for (nodes, expected) in [
            (vec![idle, node(50, 0, 0.8), node(50, 0, 0.4)], "node 1, the least loaded (1: 0.00, 2: 0.80, 3: 0.40)"),
            (vec![cold(0), node(50, 0, 0.4)], "node 1, the least loaded (1: 0.00, 2: 0.40)"),
            (vec![idle, idle], "node 1, in turn among equal loads (1: 0.00, 2: 0.00)"),
            (vec![node(50, 0, 0.2), idle], "node 1, in turn; gaps under 0.25 are noise (1: 0.20, 2: 0.00)"),
            (vec![node(50, 1, 0.0), node(50, 0, 0.2)], "node 2, by jobs; gaps under 0.25 are noise (1: 0.12, 2: 0.20)"),
            (vec![idle, node(500, 0, 0.0)], "node 1, chosen by speed (1: 0.00, 2: 0.00)"),
            (vec![node(500, 0, 0.0), idle, idle], "node 2, in turn among the fastest (1: 0.00, 2: 0.00, 3: 0.00)"),
            (vec![distant(idle), node(50, 0, 0.4)], "node 2, chosen by its network link (1: 0.00, 2: 0.40)"),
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
            assert!(!text.contains("equal loads") || load == lowest_other, "{text}");
            assert!(!text.contains("noise") || load.abs_diff(lowest_other) < 25, "{text}");
            assert!(!text.contains("link") || links_differ, "{text}");
            assert!(!(text.contains("speed") || text.contains("fastest")) || speeds_differ || links_differ, "{text}");
        }
    }
}
