//! Chooses the node for an attempt. Only the coordinator knows where other clients are about to send their jobs, so a
//! job waits for its placement whenever that costs little. Otherwise the client chooses, and announces its choice.

use image_cloud_base::completion_time::JobSize;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;

use super::ClientCore;
use super::call::{Call, Round};
use super::contact::Health;
use super::estimates::seconds;
use super::health::TICK_INTERVAL;
use super::hedge::NextAttempt;
use super::messages::{CallKind, JobPlacementSource};
use super::nodes::NodeIndex;
use crate::api::error::NodeRequestError;
use crate::api::placement_policy::PlacementPolicy;

/// What asking the coordinator costs beyond the shortest round trip, in seconds: the resolution of the runtime's timers.
const ASKING_OVERHEAD: f64 = 0.001;

/// Asking may add this fraction to a job's own time, which is less than half of the 5% that we may lose against a proxy.
const ASKING_SHARE_OF_JOB: f64 = 0.02;

/// Asking is free if the job would wait for a worker for this many round trips anyway: one for the announcement in
/// flight, one for its own, and one for the upload.
const ROUND_TRIPS_IN_QUEUE: f64 = 3.0;

pub(super) enum Placement {
    /// Announce the job, and start a [`Round`]. That is urgent if a worker is known to be free.
    Ask {
        awaited: Option<(NodeIndex, MonotonicTime)>,
        is_urgent: bool,
    },
    /// Wait for more of the round's responses.
    Pending {
        look_again_at: Option<MonotonicTime>,
    },
    Node(NodeIndex, JobPlacementSource),
    Failed(NodeRequestError),
}

impl ClientCore {
    pub(super) fn place(&self, now: MonotonicTime, call: &Call, next: &NextAttempt) -> Placement {
        let candidates = &next.candidates;
        debug_assert!(!candidates.is_empty(), "an attempt needs a node");
        if let Some((_, size)) = call.balanced_job() {
            return match &call.round {
                Some(round) => self.evaluate_round(now, round, size, candidates),
                None if next.is_chosen => Placement::Node(candidates[0], JobPlacementSource::Client),
                None => self.choose_or_ask(now, size, candidates),
            };
        }
        let node = match &call.kind {
            CallKind::Job(_, PlacementPolicy::RoundRobin) => nth_listed(candidates, self.round_robin_turn),
            CallKind::Job(..) => nth_listed(candidates, 0),
            _ => candidates[0],
        };
        Placement::Node(node, JobPlacementSource::Client)
    }

    fn choose_or_ask(&self, now: MonotonicTime, size: JobSize, candidates: &[NodeIndex]) -> Placement {
        let best = if self.nodes.is_current(now) { self.nodes.best(now, size, candidates) } else { None };
        // A choice can be announced only with the node's ID, which its response to any announced job contains.
        let Some((node, prediction)) = best.filter(|(node, _)| self.nodes[*node].id.is_some()) else {
            return Placement::Ask { awaited: None, is_urgent: false };
        };
        let own_choice = Placement::Node(node, JobPlacementSource::Client);
        let is_reachable = |index: &NodeIndex| candidates.contains(index) && self.nodes[*index].report.is_active;
        let Some(coordinator) = self.nodes.coordinator().filter(is_reachable) else { return own_choice };

        // On a busy computer, a queue moves more slowly than the times of its jobs explain.
        let measured = self.transfers.window.queue_time().min(self.settings.announce_timeout.as_secs_f64());
        let worker_wait = if prediction.worker_wait > 0.0 { prediction.worker_wait.max(measured) } else { 0.0 };
        let link = &self.nodes[coordinator].link;
        let cost = link.shortest_round_trip.as_secs_f64() + ASKING_OVERHEAD;
        let is_urgent = ROUND_TRIPS_IN_QUEUE * cost > worker_wait;
        if is_urgent && cost > ASKING_SHARE_OF_JOB * prediction.alone {
            return own_choice;
        }

        // A response is late only once it has taken longer than the recent ones.
        let spread = link.longest_round_trip.saturating_sub(link.shortest_round_trip);
        let max_wait = TICK_INTERVAL + spread.min(self.settings.announce_timeout) + seconds(cost + worker_wait);
        let limit = self.nodes[coordinator].contact.asked_at.unwrap_or(now) + max_wait;
        if limit <= now {
            return own_choice;
        }
        Placement::Ask { awaited: Some((coordinator, limit)), is_urgent }
    }

    /// Follows the coordinator's placement as soon as it arrives. Without one, the client chooses once no useful
    /// response is outstanding.
    fn evaluate_round(&self, now: MonotonicTime, round: &Round, size: JobSize, candidates: &[NodeIndex]) -> Placement {
        let is_healthy = |node: &NodeIndex| self.nodes.health_for(now, *node, size.work) < Health::Failing;
        let placed = self.coordinator_placement(round).filter(|node| candidates.contains(node));
        if let Some(node) = placed.filter(is_healthy) {
            return Placement::Node(node, JobPlacementSource::Coordinator);
        }
        let is_pending = |node: &NodeIndex| round.pending.contains(node);
        let response_due = |node: &NodeIndex| {
            let asked_at = self.nodes[*node].contact.asked_at.unwrap_or(now);
            asked_at.min(round.started_at) + self.settings.announce_timeout
        };
        let limit = match round.awaited {
            Some((coordinator, limit)) => is_pending(&coordinator).then_some(limit),
            None => candidates
                .iter()
                .filter(|node| is_pending(node) && !self.has_announcement_failed(**node))
                .map(response_due)
                .max(),
        };
        if limit.is_some_and(|limit| limit > now) {
            return Placement::Pending { look_again_at: limit };
        }
        let is_known = |node: &NodeIndex| round.awaited.is_some() || !is_pending(node);
        let known: Vec<NodeIndex> = candidates.iter().copied().filter(is_known).collect();
        let has_active = round.responses.iter().any(|response| response.state == NodeState::Active);
        match (self.nodes.best(now, size, &known), placed, &round.rejection) {
            (Some((node, _)), ..) => Placement::Node(node, JobPlacementSource::Client),
            (None, Some(node), _) => Placement::Node(node, JobPlacementSource::Coordinator),
            (None, None, Some(rejection)) if !has_active => Placement::Failed(rejection.clone()),
            _ if candidates.iter().any(is_pending) => Placement::Pending { look_again_at: None },
            _ => Placement::Failed(NodeRequestError::NoNode),
        }
    }

    /// Only the coordinator of the highest reported term counts, and only its own response.
    fn coordinator_placement(&self, round: &Round) -> Option<NodeIndex> {
        let mut responses = round.responses.iter();
        let latest = responses.clone().filter_map(|response| response.coordinator).max()?;
        let own = responses.find(|response| response.node == latest.node && response.coordinator == Some(latest))?;
        self.nodes.find_id(own.placement?)
    }
}

/// Returns the candidate whose turn it is, in the order in which the client was given the nodes.
fn nth_listed(candidates: &[NodeIndex], turn: usize) -> NodeIndex {
    let mut sorted = candidates.to_vec();
    sorted.sort_unstable();
    sorted[turn % sorted.len()]
}
