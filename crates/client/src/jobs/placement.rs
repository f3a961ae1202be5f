//! Chooses the node for one attempt of a job, according to the client's [`PlacementPolicy`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time::now;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::announce_round::{AnnounceTimeoutState, ClientNodeLookup, JobAnnounceRound, PlacementDecision};
use super::{Job, JobPlacementSource, PlacementPolicy};
use crate::api::cluster_client::ClusterClientState;
use crate::api::cluster_view::{ClusterView, NodeIndex, OpenJob, Plan};
use crate::api::job_announcer::{AnnouncementKind, JobAnnouncerUpdate, PendingJobAnnouncement, UpdateSender};
use crate::api::node_state::NodeResponsiveness;
use crate::api::retry::NodeUrl;
use crate::api::{Cluster, NodeRequestError};

/// A job that counts against a node in the client's view until this is dropped.
pub(super) struct Placement {
    shared: Arc<ClusterClientState>,
    pub job: OpenJob,
    pub source: JobPlacementSource,
}

impl Drop for Placement {
    fn drop(&mut self) {
        self.shared.view.lock().close(&self.job);
    }
}

/// The client's view of the nodes during one attempt.
struct AttemptNodeLookup<'a> {
    shared: &'a ClusterClientState,
    job: &'a Job,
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
        !self.is_allowed(index)
            || self.shared.nodes[index].health() == NodeResponsiveness::Unresponsive
            || self.shared.view.lock().is_avoided(now(), index, self.job.size())
    }
}

impl Cluster {
    /// Chooses one of the `allowed` nodes.
    pub(super) async fn place(&self, job: &Job, allowed: &[NodeUrl]) -> Result<Placement, NodeRequestError> {
        let lookup = AttemptNodeLookup { shared: &self.shared, job, allowed };
        let turn = match self.placement {
            PlacementPolicy::Load => return self.place_by_load(job, &lookup).await,
            PlacementPolicy::RoundRobin => self.shared.round_robin_turn.fetch_add(1, Ordering::Relaxed),
            PlacementPolicy::Single => 0,
        };
        let mut indexes = (0..self.shared.nodes.len()).filter(|index| lookup.is_allowed(*index));
        let index = indexes.nth(turn % allowed.len().max(1));
        self.open(job, JobPlacementSource::Client, |_| index).ok_or(NodeRequestError::NoNode)
    }

    /// Counts the job against the node that `choose` returns. Both happen under one lock, so that concurrent jobs
    /// account for each other.
    pub(super) fn open(
        &self,
        job: &Job,
        source: JobPlacementSource,
        choose: impl FnOnce(&mut ClusterView) -> Option<NodeIndex>,
    ) -> Option<Placement> {
        let mut view = self.shared.view.lock();
        let index = choose(&mut view)?;
        Some(Placement { shared: self.shared.clone(), job: view.open(now(), index, job.size()), source })
    }

    /// Queues an announcement to one node, and returns whether there was room for it.
    pub(super) fn announce(
        &self,
        index: NodeIndex,
        job: &Job,
        kind: AnnouncementKind,
        to: Option<UpdateSender>,
    ) -> bool {
        let (request, signer) = (job.announcement(), job.work.signer().cloned());
        self.announcers[index].try_send(PendingJobAnnouncement { request, kind, signer, updates: to }).is_ok()
    }

    /// Tells all nodes where the client has sent a job.
    pub(super) fn announce_choice(&self, job: &Job, placement: &Placement) {
        let Some(node) = self.shared.nodes[placement.job.node].id() else { return };
        for index in 0..self.announcers.len() {
            self.announce(index, job, AnnouncementKind::Choice(node), None);
        }
    }

    async fn place_by_load(&self, job: &Job, lookup: &AttemptNodeLookup<'_>) -> Result<Placement, NodeRequestError> {
        let mut plan = Plan::AskAll;
        let immediate = self.open(job, JobPlacementSource::Client, |view| {
            plan = view.plan(now(), job.size(), |index| lookup.is_allowed(index));
            if let Plan::Send(index) = plan { Some(index) } else { None }
        });
        match immediate {
            Some(placement) => {
                self.announce_choice(job, &placement);
                Ok(placement)
            }
            None => self.ask(job, lookup, plan).await,
        }
    }

    /// Announces the job to all nodes and waits for a placement decision.
    async fn ask(&self, job: &Job, lookup: &AttemptNodeLookup<'_>, plan: Plan) -> Result<Placement, NodeRequestError> {
        let shared = &*self.shared;
        let (own_limit, is_urgent) = match plan {
            Plan::AskCoordinator { limit, would_queue } => (Some(limit), !would_queue),
            _ => (None, false),
        };
        // A client that could choose by itself waits only for the coordinator, and sets its own limit.
        let awaited = own_limit.and_then(|_| shared.view.lock().coordinator());
        let mut round = JobAnnounceRound::new(shared.nodes.len());
        // Each announcer sends at most two updates: a late notice, then the response.
        let (update_tx, mut update_rx) = mpsc::channel(2 * shared.nodes.len());
        for (index, node) in shared.nodes.iter().enumerate() {
            let is_responsive = node.health() == NodeResponsiveness::Responsive && lookup.is_allowed(index);
            if !awaited.map_or(is_responsive, |coordinator| coordinator == index) {
                round.record(index, JobAnnouncerUpdate::Late);
            }
            if !self.announce(index, job, AnnouncementKind::Request { is_urgent }, Some(update_tx.clone())) {
                round.record(index, JobAnnouncerUpdate::NoResponse);
            }
        }
        drop(update_tx);
        let start = now();
        let (source, indexes) = loop {
            // Without a candidate, the round lasts until the announcers give up.
            let limit = if round.has_candidate() { shared.settings.announce_timeout } else { Duration::MAX };
            let remaining = own_limit.unwrap_or(limit).saturating_sub(now().since(start));
            let timer = if remaining.is_zero() { AnnounceTimeoutState::Expired } else { AnnounceTimeoutState::Running };
            match round.decide(lookup, timer) {
                PlacementDecision::Wait => match timeout(remaining, update_rx.recv()).await {
                    Ok(Some((index, JobAnnouncerUpdate::Late))) if awaited == Some(index) => {}
                    Ok(Some((index, update))) => round.record(index, update),
                    // All announcers have finished with this request, so the next decision is final.
                    Ok(None) => round.close(),
                    Err(_) => {}
                },
                PlacementDecision::Placed(index) if lookup.is_allowed(index) => {
                    break (JobPlacementSource::Coordinator, vec![index]);
                }
                _ if own_limit.is_some() => break (JobPlacementSource::Client, (0..shared.nodes.len()).collect()),
                PlacementDecision::Choose(indexes) => break (JobPlacementSource::Client, indexes),
                PlacementDecision::Placed(_) | PlacementDecision::NoNode => {
                    return Err(round.rejection().cloned().unwrap_or(NodeRequestError::NoNode));
                }
            }
        };
        let placement = self.open(job, source, |view| match source {
            JobPlacementSource::Coordinator => indexes.first().copied(),
            JobPlacementSource::Client => {
                view.choose(now(), job.size(), |index| indexes.contains(&index) && lookup.is_allowed(index))
            }
        });
        placement.ok_or(NodeRequestError::NoNode)
    }
}
