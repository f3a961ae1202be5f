//! Chooses the node for one attempt of a job, according to the client's [`PlacementPolicy`].

use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::EncryptionRequest;
use image_cloud_base::time::now;
use rand::seq::IndexedRandom;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::announce_round::{
    AnnounceTimeoutState, ClientNodeLookup, JobAnnounceRound, PlacementCandidate, PlacementDecision, least_loaded,
};
use super::{Job, JobPlacementSource, PlacementPolicy};
use crate::api::cluster_client::ClusterClientState;
use crate::api::job_announcer::{JobAnnouncerUpdate, NodeIndex, PendingJobAnnouncement};
use crate::api::node_state::NodeResponsiveness;
use crate::api::retry::NodeUrl;
use crate::api::{Cluster, NodeRequestError};

/// The client's view of the nodes during one attempt.
struct AttemptNodeLookup<'a> {
    shared: &'a ClusterClientState,
    /// The nodes that the retry policy allows.
    allowed: &'a [NodeUrl],
}

impl AttemptNodeLookup<'_> {
    fn is_allowed(&self, index: NodeIndex) -> bool {
        self.allowed.contains(&self.shared.urls[index])
    }
}

impl ClientNodeLookup for AttemptNodeLookup<'_> {
    fn index_of(&self, node: NodeId) -> Option<NodeIndex> {
        self.shared.nodes.iter().position(|known_node| known_node.id() == Some(node))
    }

    fn is_suspect(&self, index: NodeIndex) -> bool {
        !self.is_allowed(index) || self.shared.nodes[index].health() == NodeResponsiveness::Unresponsive
    }
}

impl Cluster {
    /// Chooses one of the `allowed` nodes.
    pub(super) async fn place(
        &self,
        job: &Job,
        allowed: &[NodeUrl],
    ) -> Result<(NodeIndex, JobPlacementSource), NodeRequestError> {
        let view = AttemptNodeLookup { shared: &self.shared, allowed };
        let turn = match self.placement {
            PlacementPolicy::Load => {
                let placement = self.announce(job, &view).await?;
                return view.is_allowed(placement.0).then_some(placement).ok_or(NodeRequestError::NoNode);
            }
            PlacementPolicy::RoundRobin => self.shared.round_robin_turn.fetch_add(1, Ordering::Relaxed),
            PlacementPolicy::Single => 0,
        };
        let mut indexes = (0..self.shared.nodes.len()).filter(|index| view.is_allowed(*index));
        let index = indexes.nth(turn % allowed.len().max(1)).ok_or(NodeRequestError::NoNode)?;
        Ok((index, JobPlacementSource::Client))
    }

    /// Announces the job to all nodes and waits for a placement decision.
    async fn announce(
        &self,
        job: &Job,
        view: &AttemptNodeLookup<'_>,
    ) -> Result<(NodeIndex, JobPlacementSource), NodeRequestError> {
        let shared = &*self.shared;
        let mut round = JobAnnounceRound::new(shared.nodes.len());
        let request = EncryptionRequest {
            request_id: job.id,
            operation: job.work.operation(),
            size_bytes: job.image.len() as u64,
        };
        // Each announcer sends at most two updates: a late notice, then the response.
        let (update_tx, mut update_rx) = mpsc::channel(2 * shared.nodes.len());
        for (index, announcer) in self.announcers.iter().enumerate() {
            if shared.nodes[index].health() != NodeResponsiveness::Responsive || !view.is_allowed(index) {
                round.record(index, JobAnnouncerUpdate::Late);
            }
            let signer = job.work.signer().cloned();
            if announcer
                .try_send(PendingJobAnnouncement { request: request.clone(), signer, events: update_tx.clone() })
                .is_err()
            {
                round.record(index, JobAnnouncerUpdate::NoResponse);
            }
        }
        drop(update_tx);
        let start = now();
        loop {
            // Without a candidate, the round lasts until the announcers give up.
            let limit = if round.has_candidate() { shared.settings.announce_timeout } else { Duration::MAX };
            let remaining = limit.saturating_sub(now().since(start));
            let timer = if remaining.is_zero() { AnnounceTimeoutState::Expired } else { AnnounceTimeoutState::Running };
            match round.decide(view, timer) {
                PlacementDecision::Wait => match timeout(remaining, update_rx.recv()).await {
                    Ok(Some((index, update))) => round.record(index, update),
                    // All announcers have finished with this request, so the next decision is final.
                    Ok(None) => round.close(),
                    Err(_) => {}
                },
                PlacementDecision::NoNode => {
                    return Err(round.rejection().cloned().unwrap_or(NodeRequestError::NoNode));
                }
                PlacementDecision::Choose(candidates) => {
                    return shared
                        .choose(&candidates)
                        .map(|index| (index, JobPlacementSource::Client))
                        .ok_or(NodeRequestError::NoNode);
                }
                PlacementDecision::Placed(index) => {
                    shared.record_placement(index);
                    return Ok((index, JobPlacementSource::Coordinator));
                }
            }
        }
    }
}

impl ClusterClientState {
    /// Counts a job against the node before its reported load includes it.
    fn record_placement(&self, index: NodeIndex) {
        self.nodes[index].record_placement(now());
    }

    /// Picks the least-loaded candidate, breaking ties randomly. The placement is recorded under the same lock, so
    /// concurrent callers account for each other.
    fn choose(&self, candidates: &[PlacementCandidate]) -> Option<NodeIndex> {
        let mut rng = self.retry.rng.lock();
        let choices =
            least_loaded(candidates, |candidate| self.nodes[candidate.index].unreported_jobs(candidate.sent_at));
        let index = *choices.choose(&mut *rng)?;
        self.record_placement(index);
        Some(index)
    }
}
