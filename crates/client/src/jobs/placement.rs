//! The job retry loop: announces to all nodes, uploads to one, and retries until success or the deadline.

use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::EncryptionRequest;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::{MonotonicTime, now};
use rand::seq::IndexedRandom;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::announce_round::{
    AnnounceTimeoutState, ClientNodeLookup, JobAnnounceRound, PlacementCandidate, PlacementDecision, least_loaded,
};
use super::backoff::backoff_delay;
use super::upload::{self, JobUploadResponse};
use super::{Job, JobAttempt, JobError, JobOutput, JobPlacementSource, PlacementPolicy};
use crate::api::cluster_client::ClusterClientState;
use crate::api::job_announcer::{JobAnnouncerUpdate, NodeIndex, PendingJobAnnouncement};
use crate::api::node_state::{NodeResponsiveness, TrackedNodeState};
use crate::api::{Cluster, NodeRequestError};

/// The client's view of the nodes during one attempt.
struct AttemptNodeLookup<'a> {
    shared: &'a ClusterClientState,
    /// The node on which the previous attempt failed.
    last_failed: Option<NodeIndex>,
}

impl ClientNodeLookup for AttemptNodeLookup<'_> {
    fn index_of(&self, node: NodeId) -> Option<NodeIndex> {
        self.shared.nodes.iter().position(|known_node| known_node.id() == Some(node))
    }

    fn is_suspect(&self, index: NodeIndex) -> bool {
        self.last_failed == Some(index) || self.shared.nodes[index].health() == NodeResponsiveness::Unresponsive
    }
}

impl Cluster {
    /// Runs a job, retrying as needed, and returns exactly one result.
    ///
    /// # Errors
    /// Fails on a non-retryable error or when the deadline expires. The error lists all attempts.
    pub async fn run(&self, job: Job) -> Result<JobOutput, JobError> {
        let settings = &*self.shared.settings;
        let start = now();
        let mut attempts: Vec<JobAttempt> = Vec::new();
        let job_error = |attempts, last| JobError { id: job.id, attempts, last, took: now().since(start) };
        upload::validate_usernames(&job.work).map_err(|error| job_error(Vec::new(), error))?;
        let mut failed_node = None;
        loop {
            let attempt_start = now();
            let deadline = settings.request_deadline.saturating_sub(attempt_start.since(start));
            let placement = match self.placement {
                PlacementPolicy::Load => self.announce(&job, failed_node, deadline).await,
                policy => Ok((self.shared.choose_without_load(policy, failed_node), JobPlacementSource::Client)),
            };
            let announce_time = now().since(attempt_start);
            let (target, placed_by) = placement
                .as_ref()
                .map_or((None, JobPlacementSource::Client), |(index, source)| (Some(*index), *source));
            let outcome = match placement {
                Ok((index, _)) => self.try_upload(&job, index, deadline.saturating_sub(announce_time)).await,
                Err(error) => Err(error),
            };
            let mut attempt = JobAttempt {
                node: target.and_then(|index| self.shared.nodes[index].id()),
                placed_by,
                took: now().since(attempt_start),
                announce: announce_time,
                failure: None,
            };
            let error = match outcome {
                Ok(response) => {
                    let node = response.node.or(attempt.node).unwrap_or_default();
                    attempt.node = Some(node);
                    attempts.push(attempt);
                    let JobUploadResponse { image, job_time, repeated, .. } = response;
                    return Ok(JobOutput { image, node, job_time, repeated, attempts });
                }
                Err(error) => error,
            };
            verbose!("request {} attempt {} failed: {error}", job.id, attempts.len() + 1);
            attempt.failure = Some(error.code());
            attempts.push(attempt);
            // A new cluster accepts jobs only after all of its nodes have started. The error lists the missing nodes.
            if error.problem_code() == Some(ProblemCode::NoClusterId) {
                self.shared.report_wait_once(&error);
            }
            let delay = backoff_delay(settings, attempts.len(), error.retry_after(), self.shared.random());
            if !error.is_retryable() || now().since(start) + delay >= settings.request_deadline {
                return Err(job_error(attempts, error));
            }
            failed_node = target.filter(|_| error.is_node_failure());
            tokio::time::sleep(delay).await;
        }
    }

    /// Announces the job to all nodes and waits for a placement decision.
    async fn announce(
        &self,
        job: &Job,
        failed_node: Option<NodeIndex>,
        deadline: Duration,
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
            if shared.nodes[index].health() != NodeResponsiveness::Responsive {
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
        let view = AttemptNodeLookup { shared, last_failed: failed_node };
        let start = now();
        loop {
            let limit =
                if round.has_candidate() { shared.settings.announce_timeout } else { shared.settings.attempt_timeout };
            let remaining = limit.min(deadline).saturating_sub(now().since(start));
            let timer = if remaining.is_zero() { AnnounceTimeoutState::Expired } else { AnnounceTimeoutState::Running };
            match round.decide(&view, timer) {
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

    /// Performs a single upload, bounded by the attempt timeout.
    async fn try_upload(
        &self,
        job: &Job,
        index: NodeIndex,
        deadline: Duration,
    ) -> Result<JobUploadResponse, NodeRequestError> {
        let shared = &*self.shared;
        let start = now();
        let permit = timeout(deadline, shared.upload_permits.acquire()).await;
        let Ok(Ok(_permit)) = permit else { return Err(NodeRequestError::Timeout(deadline)) };
        // Allow one extra second per MiB: on a home connection, the upload takes longer than the job.
        let upload_allowance = Duration::from_secs(job.image.len() as u64 >> 20);
        let limit = (shared.attempt_timeout() + upload_allowance).min(deadline.saturating_sub(now().since(start)));
        let node = &shared.nodes[index];
        let attempt_start = now();
        let upload = upload::upload(&shared.http, &node.url, job, &shared.settings);
        let result = timeout(limit, upload).await.unwrap_or(Err(NodeRequestError::Timeout(limit)));
        shared.record_latency(&result, node, attempt_start);
        result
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
        let mut rng = self.rng.lock();
        let choices =
            least_loaded(candidates, |candidate| self.nodes[candidate.index].unreported_jobs(candidate.sent_at));
        let index = *choices.choose(&mut *rng)?;
        self.record_placement(index);
        Some(index)
    }

    /// Picks a node for a baseline policy, skipping the node on which the previous attempt failed.
    fn choose_without_load(&self, policy: PlacementPolicy, failed_node: Option<NodeIndex>) -> NodeIndex {
        match (failed_node, policy) {
            (Some(failed), _) => (failed + 1) % self.nodes.len(),
            (None, PlacementPolicy::RoundRobin) => {
                self.round_robin_turn.fetch_add(1, Ordering::Relaxed) % self.nodes.len()
            }
            (None, _) => 0,
        }
    }

    /// The adaptive attempt timeout: twice the moving p99 latency, clamped.
    fn attempt_timeout(&self) -> Duration {
        let settings = &self.settings;
        let p99 = self.attempt_latencies.lock().p99().unwrap_or_default();
        (2 * p99).min(settings.request_deadline / 2).max(settings.attempt_timeout)
    }

    /// Records the attempt's latency. Timeouts on a responsive node are included: its jobs are slow, and they could
    /// never finish unless the timeout grows. Timeouts on an unresponsive node do not reflect job latency and are
    /// ignored.
    fn record_latency(
        &self,
        result: &Result<JobUploadResponse, NodeRequestError>,
        node: &TrackedNodeState,
        attempt_start: MonotonicTime,
    ) {
        let is_slow =
            matches!(result, Err(NodeRequestError::Timeout(_))) && node.health() == NodeResponsiveness::Responsive;
        if result.is_ok() || is_slow {
            self.attempt_latencies.lock().record(now().since(attempt_start));
        }
    }
}
