//! Chooses the node for an attempt. Only the coordinator knows where other clients are about to send their jobs, so a
//! job waits for its placement whenever that costs little. Otherwise the client chooses, and announces its choice.
//! With [`PlacementPolicy::Coordinator`], the job waits whatever that costs.
//!
//! To ask the coordinator, the client announces the job to all nodes. A [`AnnouncementRound`] collects their responses.
//!
//! Only a *balanced* job, one that is placed by load, is announced. Other calls take their nodes in a fixed order.
//! This is the only file of the client core that distinguishes the placement policies.

use image_cloud_load::completion_time::{JobSize, Prediction};
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;

use super::ClientCore;
use super::call::{AnnouncementRound, AwaitedCoordinator, Call};
use super::contact::Health;
use super::estimates::seconds;
use super::health::TICK_INTERVAL;
use super::hedge::NextAttempt;
use super::messages::{AnnouncedJob, CallKind, JobPlacementSource};
use super::nodes::NodeIndex;
use crate::api::error::NodeRequestError;
use crate::api::placement_policy::PlacementPolicy;

/// What asking the coordinator costs beyond the shortest round trip, in seconds: the resolution of the runtime's
/// timers.
const ASKING_OVERHEAD: f64 = 0.001;

/// Asking may add this fraction to a job's own time. The goal is to be at most 5% slower than a load-balancing proxy,
/// and this is less than half of that.
const ASKING_SHARE_OF_JOB: f64 = 0.02;

/// Asking is free if the job would wait for a worker for this many round trips anyway: one for the announcement in
/// flight, one for its own, and one for the upload.
const ROUND_TRIPS_IN_QUEUE: f64 = 3.0;

pub(super) enum Placement {
    /// Announce the job, and start a [`AnnouncementRound`]. An urgent announcement is not held back for batching,
    /// because a worker is about to be free.
    Ask {
        /// `None` if the client has no choice of its own to fall back on, and therefore listens to all nodes.
        awaited_coordinator: Option<AwaitedCoordinator>,
        is_urgent: bool,
    },
    /// Wait for more of the round's responses.
    Pending {
        recheck_at: Option<MonotonicTime>,
    },
    Node(NodeIndex, JobPlacementSource),
    Failed(NodeRequestError),
}

impl Call {
    /// The job, if it is announced and placed by load. A policy that calls `place_by_load` must return it here.
    pub fn balanced_job(&self) -> Option<(&AnnouncedJob, JobSize)> {
        let CallKind::Job(job, policy) = &self.kind else { return None };
        match policy {
            PlacementPolicy::Load | PlacementPolicy::Coordinator => Some((job, self.job_size()?)),
            PlacementPolicy::RoundRobin | PlacementPolicy::Single => None,
        }
    }
}

impl ClientCore {
    /// Chooses among the candidates of an attempt. If the result is a node, the caller sends the attempt there.
    ///
    /// A policy that needs random numbers draws them from the seeded `self.rng`, with the methods of `rand::RngExt`.
    pub(super) fn place(&mut self, now: MonotonicTime, call: &Call, next: &NextAttempt) -> Placement {
        let candidates = &next.candidates;
        debug_assert!(!candidates.is_empty(), "an attempt needs a node");
        let CallKind::Job(job, policy) = &call.kind else {
            return Placement::Node(candidates[0], JobPlacementSource::Client);
        };
        let node = match policy {
            PlacementPolicy::Load => return self.place_by_load(now, call, job, next),
            PlacementPolicy::Coordinator => return self.place_by_coordinator(now, call, job, next),
            PlacementPolicy::RoundRobin => {
                let turn = self.round_robin_turn;
                self.round_robin_turn = turn.wrapping_add(1);
                candidate_for_turn(candidates, turn)
            }
            PlacementPolicy::Single => candidate_for_turn(candidates, 0),
        };
        Placement::Node(node, JobPlacementSource::Client)
    }

    /// Waits for the coordinator for as long as it responds. Everything else is as in `place_by_load`.
    fn place_by_coordinator(
        &self,
        now: MonotonicTime,
        call: &Call,
        job: &AnnouncedJob,
        next: &NextAttempt,
    ) -> Placement {
        let is_awaited = |node: NodeIndex| self.may_be_coordinator(node) && self.is_responsive(node);
        match &call.round {
            None if !next.targets_faster_node && self.nodes.listed().any(|(node, _)| is_awaited(node)) => {
                Placement::Ask { awaited_coordinator: None, is_urgent: true }
            }
            // The wait needs no timer, because the call is woken when the node falls silent or an announcement fails.
            Some(round) if round.pending.iter().copied().any(is_awaited) => Placement::Pending { recheck_at: None },
            _ => self.place_by_load(now, call, job, next),
        }
    }

    /// Responses name the coordinator by its ID, so until that is found, any node without an ID may be the one.
    fn may_be_coordinator(&self, node: NodeIndex) -> bool {
        match self.nodes.coordinator() {
            Some(coordinator) => node == coordinator,
            None => self.nodes[node].id.is_none(),
        }
    }

    fn is_responsive(&self, node: NodeIndex) -> bool {
        !self.nodes[node].contact.is_silent() && !self.has_announcement_failed(node)
    }

    fn place_by_load(&self, now: MonotonicTime, call: &Call, job: &AnnouncedJob, next: &NextAttempt) -> Placement {
        let candidates = &next.candidates;
        let size = JobSize::new(job.request.operation, job.request.size_bytes);
        match &call.round {
            Some(round) => self.evaluate_round(now, round, size, candidates),
            None if next.targets_faster_node => Placement::Node(candidates[0], JobPlacementSource::Client),
            None => self.choose_or_ask(now, size, candidates),
        }
    }

    /// Chooses a node for a job, unless the client knows too little or asking the coordinator is cheap.
    fn choose_or_ask(&self, now: MonotonicTime, size: JobSize, candidates: &[NodeIndex]) -> Placement {
        let Some((node, prediction)) = self.choose_from_reports(now, size, candidates) else {
            return Placement::Ask { awaited_coordinator: None, is_urgent: false };
        };
        let own_choice = Placement::Node(node, JobPlacementSource::Client);
        let Some(coordinator) = self.nodes.coordinator() else { return own_choice };
        let is_reachable = candidates.contains(&coordinator) && self.nodes[coordinator].report.is_active;
        if !is_reachable {
            return own_choice;
        }

        // Asking is free while the job would wait for a worker anyway. Otherwise it delays the job, which is acceptable
        // only if the delay is small compared with the job's time on an idle node (`prediction.alone`).
        let worker_wait = self.expected_worker_wait(prediction);
        let link = &self.nodes[coordinator].link;
        let asking_seconds = link.shortest_round_trip.as_secs_f64() + ASKING_OVERHEAD;
        let would_delay_job = ROUND_TRIPS_IN_QUEUE * asking_seconds > worker_wait;
        let is_delay_significant = asking_seconds > ASKING_SHARE_OF_JOB * prediction.alone;
        if would_delay_job && is_delay_significant {
            return own_choice;
        }

        // Limit the wait for the coordinator, allowing for how much its recent round trips have varied.
        let spread = link.longest_round_trip.saturating_sub(link.shortest_round_trip);
        let margin = TICK_INTERVAL + spread.min(self.settings.announce_timeout);
        let max_wait = margin + seconds(asking_seconds + worker_wait);
        // If an earlier announcement is still unanswered, the wait counts from that one, and may be over already.
        let waiting_since = self.nodes[coordinator].contact.announcement_sent_at.unwrap_or(now);
        let until = waiting_since + max_wait;
        if until <= now {
            return own_choice;
        }
        Placement::Ask {
            awaited_coordinator: Some(AwaitedCoordinator { node: coordinator, until }),
            is_urgent: would_delay_job,
        }
    }

    /// Returns the best candidate, or `None` if the client knows too little to choose.
    fn choose_from_reports(
        &self,
        now: MonotonicTime,
        size: JobSize,
        candidates: &[NodeIndex],
    ) -> Option<(NodeIndex, Prediction)> {
        if !self.nodes.has_enough_reports(now) {
            return None;
        }
        let (node, prediction) = self.nodes.best(now, size, candidates)?;
        // Announcing the choice needs the node's ID. If it is unknown, the node's response to this job will supply it.
        let has_id = self.nodes[node].id.is_some();
        if has_id { Some((node, prediction)) } else { None }
    }

    /// The seconds that a job would wait for a worker.
    fn expected_worker_wait(&self, prediction: Prediction) -> f64 {
        // On a busy computer, a queue moves more slowly than predicted, so the waits of recent jobs count too.
        let max_seconds = self.settings.announce_timeout.as_secs_f64();
        let recent_wait = self.transfers.window.queue_time().min(max_seconds);
        let would_queue = prediction.worker_wait > 0.0;
        if would_queue { prediction.worker_wait.max(recent_wait) } else { 0.0 }
    }

    /// Follows the coordinator's placement as soon as it arrives. Without one, the client chooses once no useful
    /// response is outstanding.
    fn evaluate_round(
        &self,
        now: MonotonicTime,
        round: &AnnouncementRound,
        size: JobSize,
        candidates: &[NodeIndex],
    ) -> Placement {
        let assigned = self.coordinator_placement(round).filter(|node| candidates.contains(node));
        if let Some(node) = assigned
            && self.nodes.health_for(now, node, size.work) < Health::Failing
        {
            return Placement::Node(node, JobPlacementSource::Coordinator);
        }
        if let Some(deadline) = self.round_deadline(now, round, candidates)
            && now < deadline
        {
            return Placement::Pending { recheck_at: Some(deadline) };
        }

        let mut choices = candidates.to_vec();
        let waits_for_all_nodes = round.awaited_coordinator.is_none();
        if waits_for_all_nodes {
            // The client had no choice of its own before this round, so it considers only nodes that have responded.
            choices.retain(|node| !round.pending.contains(node));
        }
        if let Some((node, _)) = self.nodes.best(now, size, &choices) {
            return Placement::Node(node, JobPlacementSource::Client);
        }
        // The assigned node is unhealthy, but the client knows no better one.
        if let Some(node) = assigned {
            return Placement::Node(node, JobPlacementSource::Coordinator);
        }
        // A node of another cluster ends the job only once no node of this cluster can respond.
        if let Some(error) = &round.foreign_node_error
            && round.pending.is_empty()
            && self.nodes.are_all_silent()
        {
            return Placement::Failed(error.clone());
        }
        fail_or_keep_waiting(round, candidates)
    }

    /// Returns when the last useful response of a round is due, or `None` if none is outstanding.
    fn round_deadline(
        &self,
        now: MonotonicTime,
        round: &AnnouncementRound,
        candidates: &[NodeIndex],
    ) -> Option<MonotonicTime> {
        if let Some(coordinator) = round.awaited_coordinator {
            return round.pending.contains(&coordinator.node).then_some(coordinator.until);
        }
        // A response is useful if it is pending from a candidate whose previous announcement did not fail.
        let latest_sent_at = candidates
            .iter()
            .filter(|node| round.pending.contains(node) && !self.has_announcement_failed(**node))
            .map(|node| self.nodes[*node].contact.announcement_sent_at.unwrap_or(now))
            .max()?;
        // Announcements that were already in flight when the round started have used up part of the timeout.
        let timeout_starts_at = latest_sent_at.min(round.started_at);
        Some(timeout_starts_at + self.settings.announce_timeout)
    }

    /// Returns the node that the coordinator has assigned. Responses may name different coordinators, so the one with
    /// the highest term counts, and only if its own response confirms that it is the coordinator of that term.
    fn coordinator_placement(&self, round: &AnnouncementRound) -> Option<NodeIndex> {
        let coordinator = round.responses.iter().filter_map(|response| response.coordinator).max()?;
        let response = round
            .responses
            .iter()
            .find(|response| response.node == coordinator.node && response.coordinator == Some(coordinator))?;
        self.nodes.find_id(response.placement?)
    }
}

/// Decides for a job that no node can take so far: reports a rejection, or else waits for any late responses.
fn fail_or_keep_waiting(round: &AnnouncementRound, candidates: &[NodeIndex]) -> Placement {
    let has_active_node = round.responses.iter().any(|response| response.state == NodeState::Active);
    if !has_active_node && let Some(rejection) = &round.rejection {
        return Placement::Failed(rejection.clone());
    }
    if candidates.iter().any(|node| round.pending.contains(node)) {
        return Placement::Pending { recheck_at: None };
    }
    Placement::Failed(NodeRequestError::NoNode)
}

/// Returns the candidate whose turn it is, in the order in which the client was given the nodes.
fn candidate_for_turn(candidates: &[NodeIndex], turn: usize) -> NodeIndex {
    let mut sorted = candidates.to_vec();
    sorted.sort_unstable();
    sorted[turn % sorted.len()]
}
