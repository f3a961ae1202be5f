//! Pure state of one announcement round: collects the nodes' responses to a request and decides where to send it.
//!
//! The coordinator's placement is used as soon as it arrives. Without one, the client picks the least-loaded node once
//! no useful response is outstanding.

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::EncryptionResponse;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;

use crate::api::NodeRequestError;
use crate::api::job_announcer::{JobAnnouncerUpdate, NodeIndex};

/// The state of one node's response.
#[derive(Clone, Debug)]
enum AnnounceResponseState {
    Pending,
    Late,
    NoResponse,
    Rejected(NodeRequestError),
    Responded { response: EncryptionResponse, sent_at: MonotonicTime },
}

/// The next step in a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PlacementDecision {
    /// Upload to the node assigned by the coordinator.
    Placed(NodeIndex),
    /// Stop waiting and pick one of these nodes.
    Choose(Vec<PlacementCandidate>),
    /// Wait for more responses.
    Wait,
    /// No node is accepting jobs.
    NoNode,
}

/// An active node that is eligible for load-based placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PlacementCandidate {
    pub index: NodeIndex,
    /// The reported load, in hundredths of a job per worker.
    pub load: u64,
    /// When the announcement was sent.
    pub sent_at: MonotonicTime,
}

/// Client-side node state that is independent of the current round.
pub(super) trait ClientNodeLookup {
    /// Returns the node's index in the client settings.
    fn index_of(&self, node: NodeId) -> Option<NodeIndex>;
    /// Whether the node should be used only as a last resort.
    fn is_suspect(&self, index: NodeIndex) -> bool;
}

#[derive(Clone, Debug)]
pub(super) struct JobAnnounceRound {
    entries: Vec<AnnounceResponseState>,
}

impl JobAnnounceRound {
    /// Creates a round with every response pending.
    pub fn new(node_count: usize) -> Self {
        JobAnnounceRound { entries: vec![AnnounceResponseState::Pending; node_count] }
    }

    /// Records an update from a node's announcer.
    pub fn record(&mut self, index: NodeIndex, update: JobAnnouncerUpdate) {
        self.entries[index] = match update {
            JobAnnouncerUpdate::Late => AnnounceResponseState::Late,
            JobAnnouncerUpdate::NoResponse => AnnounceResponseState::NoResponse,
            JobAnnouncerUpdate::Rejected(error) => AnnounceResponseState::Rejected(error),
            JobAnnouncerUpdate::Response { response, sent_at } => {
                AnnounceResponseState::Responded { response, sent_at }
            }
        };
    }

    /// Ends the round, marking outstanding nodes as unresponsive.
    pub fn close(&mut self) {
        for entry in &mut self.entries {
            if matches!(entry, AnnounceResponseState::Pending | AnnounceResponseState::Late) {
                *entry = AnnounceResponseState::NoResponse;
            }
        }
    }

    /// Returns a permanent rejection, if any. It applies only if no other node accepts the request.
    pub fn rejection(&self) -> Option<&NodeRequestError> {
        self.entries
            .iter()
            .find_map(|entry| if let AnnounceResponseState::Rejected(error) = entry { Some(error) } else { None })
    }

    /// Whether an active node has responded. If so, the announce timeout bounds the round.
    pub fn has_candidate(&self) -> bool {
        self.candidates().next().is_some()
    }

    /// Decides the next step from the responses so far and the round timer.
    pub fn decide(&self, view: &dyn ClientNodeLookup, timer: AnnounceTimeoutState) -> PlacementDecision {
        let placed = self.placement().and_then(|node| view.index_of(node));
        if let Some(index) = placed
            && !view.is_suspect(index)
        {
            return PlacementDecision::Placed(index);
        }
        let candidates: Vec<PlacementCandidate> = self.candidates().collect();
        let has_pending = self.entries.iter().any(|entry| matches!(entry, AnnounceResponseState::Pending));
        let has_late =
            self.rejection().is_none() && self.entries.iter().any(|entry| matches!(entry, AnnounceResponseState::Late));
        if timer == AnnounceTimeoutState::Running
            && (has_pending || (has_late && candidates.is_empty() && placed.is_none()))
        {
            return PlacementDecision::Wait;
        }
        let healthy: Vec<PlacementCandidate> =
            candidates.iter().copied().filter(|candidate| !view.is_suspect(candidate.index)).collect();
        match (healthy.is_empty(), placed, candidates.is_empty()) {
            (false, ..) => PlacementDecision::Choose(healthy),
            (true, Some(index), _) => PlacementDecision::Placed(index),
            (true, None, false) => PlacementDecision::Choose(candidates),
            (true, None, true) => PlacementDecision::NoNode,
        }
    }

    /// Returns the placement from the coordinator of the highest reported term. Only the coordinator's own response is
    /// authoritative.
    fn placement(&self) -> Option<NodeId> {
        let latest = self.responses().filter_map(|(_, response, _)| response.coordinator).max()?;
        self.responses()
            .find(|(_, response, _)| response.node == latest.node && response.coordinator == Some(latest))
            .and_then(|(_, response, _)| response.placement)
    }

    fn candidates(&self) -> impl Iterator<Item = PlacementCandidate> {
        self.responses().filter(|(_, response, _)| response.state == NodeState::Active).map(
            |(index, response, sent_at)| PlacementCandidate {
                index,
                load: u64::from(response.load.hundredths()),
                sent_at,
            },
        )
    }

    fn responses(&self) -> impl Iterator<Item = (NodeIndex, &EncryptionResponse, MonotonicTime)> {
        self.entries.iter().enumerate().filter_map(|(index, entry)| match entry {
            AnnounceResponseState::Responded { response, sent_at } => Some((index, response, *sent_at)),
            _ => None,
        })
    }
}

/// Whether the round has timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AnnounceTimeoutState {
    Running,
    Expired,
}

/// Returns the least-loaded candidates, counting this client's jobs that are not yet reflected in the reported load
/// (`unreported_jobs`).
pub(super) fn least_loaded(
    candidates: &[PlacementCandidate],
    unreported_jobs: impl Fn(&PlacementCandidate) -> u64,
) -> Vec<NodeIndex> {
    let expected_load = |candidate: &PlacementCandidate| candidate.load + 100 * unreported_jobs(candidate);
    let min_load = candidates.iter().map(expected_load).min();
    candidates
        .iter()
        .filter(|&candidate| Some(expected_load(candidate)) == min_load)
        .map(|candidate| candidate.index)
        .collect()
}

#[cfg(test)]
mod tests;
