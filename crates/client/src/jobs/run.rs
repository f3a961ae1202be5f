//! The job retry loop: announces to all nodes, uploads to one, and retries until success or the deadline.

use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::EncryptionRequest;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::time::{Moment, now};
use rand::seq::IndexedRandom;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::announce_round::{Candidate, Clock, Knowledge, Round, Verdict, least_loaded};
use super::backoff::back_off;
use super::upload::{self, Finished};
use super::{Answer, Attempt, Job, PlacedBy, RequestFailed};
use crate::api::announcer::{Index, Waiting, Word};
use crate::api::cluster::Shared;
use crate::api::node_state::{Health, KnownNode};
use crate::api::{AttemptError, Cluster};

/// The client's view of the nodes during one attempt.
struct AttemptKnowledge<'a> {
    shared: &'a Shared,
    /// The node on which the previous attempt failed.
    failed: Option<Index>,
}

impl Knowledge for AttemptKnowledge<'_> {
    fn index_of(&self, node: NodeId) -> Option<Index> {
        self.shared.nodes.iter().position(|known| known.id() == Some(node))
    }

    fn is_doubtful(&self, index: Index) -> bool {
        self.failed == Some(index) || self.shared.nodes[index].health() == Health::Silent
    }
}

impl Cluster {
    /// Runs a job, retrying as needed, and returns exactly one result.
    ///
    /// # Errors
    /// Fails on a non-retryable error or when the deadline expires. The error lists all attempts.
    pub async fn run(&self, job: Job) -> Result<Answer, RequestFailed> {
        let settings = &*self.shared.settings;
        let start = now();
        let mut attempts: Vec<Attempt> = Vec::new();
        let failed = |attempts, last| RequestFailed { id: job.id, attempts, last, took: now().since(start) };
        upload::check(&job.work).map_err(|error| failed(Vec::new(), error))?;
        let mut failed_node = None;
        loop {
            let began = now();
            let deadline = settings.request_deadline.saturating_sub(began.since(start));
            let announced = self.announce(&job, failed_node, deadline).await;
            let announce = now().since(began);
            let (chosen, placed_by) =
                announced.as_ref().map_or((None, PlacedBy::Client), |(index, by)| (Some(*index), *by));
            let outcome = match announced {
                Ok((index, _)) => self.attempt(&job, index, deadline.saturating_sub(announce)).await,
                Err(error) => Err(error),
            };
            let mut attempt = Attempt {
                node: chosen.and_then(|index| self.shared.nodes[index].id()),
                placed_by,
                took: now().since(began),
                announce,
                failure: None,
            };
            let error = match outcome {
                Ok(finished) => {
                    let node = finished.node.or(attempt.node).unwrap_or_default();
                    attempt.node = Some(node);
                    attempts.push(attempt);
                    let Finished { image, job_time, repeated, .. } = finished;
                    return Ok(Answer { image, node, job_time, repeated, attempts });
                }
                Err(error) => error,
            };
            verbose!("request {} attempt {} failed: {error}", job.id, attempts.len() + 1);
            attempt.failure = Some(error.code());
            attempts.push(attempt);
            // A new cluster accepts jobs only after all of its nodes have started. The error lists the missing nodes.
            if error.refusal() == Some(ProblemCode::NoClusterId) {
                self.shared.tell_once(&error);
            }
            let wait = back_off(settings, attempts.len(), error.retry_after(), self.shared.random());
            if !error.is_worth_a_retry() || now().since(start) + wait >= settings.request_deadline {
                return Err(failed(attempts, error));
            }
            failed_node = chosen.filter(|_| error.speaks_against_the_node());
            tokio::time::sleep(wait).await;
        }
    }

    /// Announces the job to all nodes and waits for a placement decision.
    async fn announce(
        &self,
        job: &Job,
        failed_node: Option<Index>,
        deadline: Duration,
    ) -> Result<(Index, PlacedBy), AttemptError> {
        let shared = &*self.shared;
        let mut round = Round::new(shared.nodes.len());
        let request = EncryptionRequest {
            request_id: job.id,
            operation: job.work.operation(),
            size_bytes: job.image.len() as u64,
        };
        // Each announcer sends at most two updates: a late notice, then the response.
        let (words, mut heard) = mpsc::channel(2 * shared.nodes.len());
        for (index, announcer) in self.announcers.iter().enumerate() {
            if shared.nodes[index].health() != Health::Answers {
                round.hear(index, Word::Late);
            }
            let signer = job.work.signer().cloned();
            if announcer.try_send(Waiting { request: request.clone(), signer, words: words.clone() }).is_err() {
                round.hear(index, Word::NoAnswer);
            }
        }
        drop(words);
        let knowledge = AttemptKnowledge { shared, failed: failed_node };
        let start = now();
        loop {
            let limit = if round.has_active_answer() {
                shared.settings.announce_timeout
            } else {
                shared.settings.attempt_timeout
            };
            let rest = limit.min(deadline).saturating_sub(now().since(start));
            let clock = if rest.is_zero() { Clock::TimeIsUp } else { Clock::Running };
            match round.verdict(&knowledge, clock) {
                Verdict::Wait => match timeout(rest, heard.recv()).await {
                    Ok(Some((index, word))) => round.hear(index, word),
                    // All announcers have finished with this request, so the next decision is final.
                    Ok(None) => round.close(),
                    Err(_) => {}
                },
                Verdict::Nobody => return Err(round.refusal().cloned().unwrap_or(AttemptError::NoNode)),
                Verdict::Choose(candidates) => {
                    return shared
                        .choose(&candidates)
                        .map(|index| (index, PlacedBy::Client))
                        .ok_or(AttemptError::NoNode);
                }
                Verdict::Placed(index) => {
                    shared.count(index);
                    return Ok((index, PlacedBy::Coordinator));
                }
            }
        }
    }

    /// Performs a single upload, bounded by the attempt timeout.
    async fn attempt(&self, job: &Job, index: Index, deadline: Duration) -> Result<Finished, AttemptError> {
        let shared = &*self.shared;
        let start = now();
        let permit = timeout(deadline, shared.uploads.acquire()).await;
        let Ok(Ok(_permit)) = permit else { return Err(AttemptError::Timeout(deadline)) };
        // Allow one extra second per MiB: on a home connection, the upload takes longer than the job.
        let for_bytes = Duration::from_secs(job.image.len() as u64 >> 20);
        let limit = (shared.attempt_limit() + for_bytes).min(deadline.saturating_sub(now().since(start)));
        let node = &shared.nodes[index];
        let began = now();
        let upload = upload::upload(&shared.connections, &node.url, job, &shared.settings);
        let result = timeout(limit, upload).await.unwrap_or(Err(AttemptError::Timeout(limit)));
        shared.observe(&result, node, began);
        result
    }
}

impl Shared {
    /// Counts a job against the node before its reported load includes it.
    fn count(&self, index: Index) {
        self.nodes[index].place(now());
    }

    /// Picks the least-loaded candidate, breaking ties randomly. The placement is recorded under the same lock, so
    /// concurrent callers account for each other.
    fn choose(&self, candidates: &[Candidate]) -> Option<Index> {
        let mut generator = self.generator.lock();
        let lowest = least_loaded(candidates, |candidate| self.nodes[candidate.index].uncovered(candidate.asked));
        let index = *lowest.choose(&mut *generator)?;
        self.count(index);
        Some(index)
    }

    /// The adaptive attempt timeout: twice the moving p99 latency, clamped.
    fn attempt_limit(&self) -> Duration {
        let settings = &self.settings;
        let p99 = self.attempts.lock().p99().unwrap_or_default();
        (2 * p99).min(settings.request_deadline / 2).max(settings.attempt_timeout)
    }

    /// Records the attempt's latency. Timeouts on a responsive node are included: its jobs are slow, and they could
    /// never finish unless the timeout grows. Timeouts on an unresponsive node do not reflect job latency and are
    /// ignored.
    fn observe(&self, result: &Result<Finished, AttemptError>, node: &KnownNode, began: Moment) {
        let is_slow = matches!(result, Err(AttemptError::Timeout(_))) && node.health() == Health::Answers;
        if result.is_ok() || is_slow {
            self.attempts.lock().record(now().since(began));
        }
    }
}
