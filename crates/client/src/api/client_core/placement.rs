//! Chooses the node for an attempt. Only the coordinator knows where other clients are about to send their jobs, so a
//! job waits for its placement whenever that costs little. Otherwise the client chooses, and announces its choice.

use image_cloud_base::completion_time::{JobSize, Prediction};
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;

use super::ClientCore;
use super::announcer::Purpose;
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
    Pending,
    Node(NodeIndex, JobPlacementSource),
    Failed(NodeRequestError),
}

impl ClientCore {
    pub(super) fn place(&mut self, now: MonotonicTime, call: &mut Call, next: &NextAttempt) -> Placement {
        let candidates = &next.candidates;
        let nth_listed = |turn: usize| {
            let mut sorted = candidates.clone();
            sorted.sort_unstable();
            sorted[turn % sorted.len()]
        };
        let node = match (&call.kind, call.balanced_job()) {
            (_, Some((_, size))) if call.round.is_some() => return self.continue_round(now, call, size, candidates),
            (_, Some(_)) if next.is_chosen => return self.announce_choice(now, call, candidates[0]),
            (_, Some((_, size))) => return self.place_by_load(now, call, size, candidates),
            (CallKind::Job(_, PlacementPolicy::RoundRobin), _) => {
                self.round_robin_turn = self.round_robin_turn.wrapping_add(1);
                nth_listed(self.round_robin_turn.wrapping_sub(1))
            }
            (CallKind::Job(..), _) => nth_listed(0),
            _ => candidates[0],
        };
        Placement::Node(node, JobPlacementSource::Client)
    }

    fn place_by_load(
        &mut self,
        now: MonotonicTime,
        call: &mut Call,
        size: JobSize,
        candidates: &[NodeIndex],
    ) -> Placement {
        self.transfers.update_link_queues(now, &mut self.nodes);
        let best = self.nodes.is_current(now).then(|| self.nodes.best(now, size, candidates)).flatten();
        let (mut awaited, mut is_urgent) = (None, false);
        // A choice can be announced only with the node's ID, which its response to any announced job contains.
        if let Some((node, Prediction { alone, worker_wait, .. })) =
            best.filter(|(node, _)| self.nodes[*node].id.is_some())
        {
            let is_reachable = |index: &NodeIndex| candidates.contains(index) && self.nodes[*index].report.is_active;
            let Some(coordinator) = self.nodes.coordinator().filter(is_reachable) else {
                return self.announce_choice(now, call, node);
            };
            // On a busy computer, a queue moves more slowly than the times of its jobs explain.
            let measured = self.transfers.window.queue_time().min(self.settings.announce_timeout.as_secs_f64());
            let worker_wait = if worker_wait > 0.0 { worker_wait.max(measured) } else { 0.0 };
            let (link, contact) = (&self.nodes[coordinator].link, &self.nodes[coordinator].contact);
            let cost = link.shortest_round_trip.as_secs_f64() + ASKING_OVERHEAD;
            // A response is late only once it has taken longer than the recent ones.
            let spread = link.longest_round_trip.saturating_sub(link.shortest_round_trip);
            let max_wait = TICK_INTERVAL + spread.min(self.settings.announce_timeout) + seconds(cost + worker_wait);
            let limit = contact.asked_at.unwrap_or(now) + max_wait;
            (awaited, is_urgent) = (Some((coordinator, limit)), ROUND_TRIPS_IN_QUEUE * cost > worker_wait);
            if (is_urgent && cost > ASKING_SHARE_OF_JOB * alone) || limit <= now {
                return self.announce_choice(now, call, node);
            }
        }
        let pending = self.announce(now, call, Purpose::Placement { is_urgent });
        call.round = Some(Round { started_at: now, awaited, pending, responses: Vec::new(), rejection: None });
        self.continue_round(now, call, size, candidates)
    }

    fn announce_choice(&mut self, now: MonotonicTime, call: &Call, node: NodeIndex) -> Placement {
        if let Some(id) = self.nodes[node].id {
            self.announce(now, call, Purpose::Choice(id));
        }
        Placement::Node(node, JobPlacementSource::Client)
    }

    /// Follows the coordinator's placement as soon as it arrives. Without one, the client chooses once no useful
    /// response is outstanding.
    fn continue_round(
        &mut self,
        now: MonotonicTime,
        call: &mut Call,
        size: JobSize,
        candidates: &[NodeIndex],
    ) -> Placement {
        let Some(round) = &call.round else { return Placement::Pending };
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
        if let Some(limit) = limit.filter(|limit| *limit > now) {
            call.wake_at = call.wake_at.min(limit);
            return Placement::Pending;
        }
        let is_known = |node: &NodeIndex| round.awaited.is_some() || !is_pending(node);
        let known: Vec<NodeIndex> = candidates.iter().copied().filter(is_known).collect();
        let has_active = round.responses.iter().any(|response| response.state == NodeState::Active);
        match (self.nodes.best(now, size, &known), placed, &round.rejection) {
            (Some((node, _)), ..) => Placement::Node(node, JobPlacementSource::Client),
            (None, Some(node), _) => Placement::Node(node, JobPlacementSource::Coordinator),
            (None, None, Some(rejection)) if !has_active => Placement::Failed(rejection.clone()),
            _ if candidates.iter().any(is_pending) => Placement::Pending,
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
