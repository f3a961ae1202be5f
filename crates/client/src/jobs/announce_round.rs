//! Pure state of one announcement round: collects the nodes' responses to a request and decides where to send it.
//!
//! The coordinator's placement is used as soon as it arrives. Without one, the client chooses a node once no
//! useful response is outstanding.

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::EncryptionResponse;
use image_cloud_base::protocol::status::NodeState;

use crate::api::NodeRequestError;
use crate::api::cluster_view::NodeIndex;
use crate::api::job_announcer::JobAnnouncerUpdate;

/// The state of one node's response.
#[derive(Clone, Debug)]
enum AnnounceResponseState {
    Pending,
    Late,
    NoResponse,
    Rejected(NodeRequestError),
    Responded(EncryptionResponse),
}

/// The next step in a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PlacementDecision {
    /// Upload to the node assigned by the coordinator.
    Placed(NodeIndex),
    /// Stop waiting and pick one of these nodes.
    Choose(Vec<NodeIndex>),
    /// Wait for more responses.
    Wait,
    /// No node is accepting jobs.
    NoNode,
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
            JobAnnouncerUpdate::Response(response) => AnnounceResponseState::Responded(response),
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
        let candidates: Vec<NodeIndex> = self.candidates().collect();
        let has_pending = self.entries.iter().any(|entry| matches!(entry, AnnounceResponseState::Pending));
        let has_late =
            self.rejection().is_none() && self.entries.iter().any(|entry| matches!(entry, AnnounceResponseState::Late));
        if timer == AnnounceTimeoutState::Running
            && (has_pending || (has_late && candidates.is_empty() && placed.is_none()))
        {
            return PlacementDecision::Wait;
        }
        let healthy: Vec<NodeIndex> = candidates.iter().copied().filter(|index| !view.is_suspect(*index)).collect();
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
        let latest = self.responses().filter_map(|(_, response)| response.coordinator).max()?;
        self.responses()
            .find(|(_, response)| response.node == latest.node && response.coordinator == Some(latest))
            .and_then(|(_, response)| response.placement)
    }

    /// The Active nodes that have responded.
    fn candidates(&self) -> impl Iterator<Item = NodeIndex> {
        self.responses().filter(|(_, response)| response.state == NodeState::Active).map(|(index, _)| index)
    }

    fn responses(&self) -> impl Iterator<Item = (NodeIndex, &EncryptionResponse)> {
        self.entries.iter().enumerate().filter_map(|(index, entry)| match entry {
            AnnounceResponseState::Responded(response) => Some((index, response)),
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

#[cfg(test)]
mod tests;
