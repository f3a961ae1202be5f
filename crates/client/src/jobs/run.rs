//! Runs a job under the client's retry policy. Each attempt places the job and uploads it to the chosen node.

use std::time::Duration;

use futures::FutureExt;
use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::now;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::attempt_log::AttemptLog;
use super::placement::Placement;
use super::upload::{self, JobUploadResponse};
use super::{Job, JobError, JobOutput, JobTimes, PlacementPolicy};
use crate::api::retry::{Hedging, NodeUrl, Recovery, RetryRules, Upload, UploadHooks};
use crate::api::{ClientSettings, Cluster, NodeRequestError};

impl Cluster {
    /// Runs a job, retrying as needed, and returns exactly one result.
    ///
    /// # Errors
    /// Fails on a non-retryable error or when the deadline expires. The error lists all attempts. After a timeout,
    /// [`Cluster::link_status`] shows whether the link was too slow for `request_deadline`.
    pub async fn run(&self, job: Job) -> Result<JobOutput, JobError> {
        self.run_timed(job).await.map(|(output, _)| output)
    }

    /// Like [`Cluster::run`], but also returns how the job's time divides. That is unknown for a cached response and for
    /// nodes before 0.4.0.
    ///
    /// # Errors
    /// Fails like [`Cluster::run`].
    pub async fn run_timed(&self, job: Job) -> Result<(JobOutput, Option<JobTimes>), JobError> {
        let (shared, job, start) = (&*self.shared, &job, now());
        let (deadline, is_by_load) = (shared.settings.request_deadline, self.placement == PlacementPolicy::Load);
        let job_error = |attempts, last| JobError { id: job.id, attempts, last, took: now().since(start) };
        upload::validate_usernames(&job.work).map_err(|error| job_error(Vec::new(), error))?;
        let limit = (!self.has_stall_timeout).then_some(deadline);
        // One permit covers all attempts. Otherwise, uploads to a hung node could block their own hedges.
        let Ok(Ok(_permit)) = timeout(limit.unwrap_or(Duration::MAX), shared.upload_permits.acquire()).await else {
            return Err(job_error(Vec::new(), NodeRequestError::Timeout(deadline)));
        };
        let (log, demand) = (&Mutex::new(AttemptLog::default()), job.demand(start, limit));
        let upload = &Upload::new(&shared.retry.monitor, demand, Duration::ZERO);
        // The retry policy sees only a node's URL, so its placement waits here until the attempt starts.
        let placements = &Mutex::new(Vec::new());
        let hold = move |started_at, placement: Placement| {
            let url = shared.urls[placement.job.node].clone();
            placements.lock().push((url.clone(), started_at, placement));
            url
        };
        let select = move |mut candidates: Vec<NodeUrl>| async move {
            // A node that is out of memory can look idle.
            if let Some(busy) = log.lock().last_busy_node().filter(|_| is_by_load && candidates.len() > 1) {
                candidates.retain(|url| *url != shared.urls[busy]);
            }
            let queues = shared.retry.monitor.link_queues();
            shared.view.lock().set_link_queues(&queues);
            let started_at = now();
            let placement = self.place(job, &candidates).await;
            let placement = placement.inspect_err(|error| log.lock().fail_to_place(started_at, now(), error))?;
            if is_by_load {
                self.start_trial_if_due(job);
            }
            Ok(hold(started_at, placement))
        };
        let send = move |url: NodeUrl| {
            let held = placements.lock().pop_if(|(held_url, ..)| *held_url == url).zip(upload.take());
            async move {
                let ((_, started_at, placement), transfer) = held.ok_or(NodeRequestError::NoNode)?;
                let node = placement.job.node;
                log.lock().start(started_at, now(), placement.job, placement.source);
                let result = upload::upload(shared, placement, job, demand.deadline, transfer).await;
                result.inspect_err(|error| log.lock().fail(now(), node, error))
            }
        };
        let better_node = async move {
            if !is_by_load {
                std::future::pending::<()>().await;
            }
            let (current, has_tried) = (|| log.lock().only_open_attempt(), |node| log.lock().has_tried(node));
            let placement = self.wait_for_better_node(job, current, has_tried, upload).await;
            log.lock().record_move();
            hold(now(), placement)
        };
        let remaining = demand.deadline.map_or(deadline, |deadline| deadline.since(now()));
        let rules = RetryRules { has_stall_timeout: self.has_stall_timeout, ..job_rules(&shared.settings, remaining) };
        let hooks = UploadHooks { upload, better_node: better_node.boxed() };
        let result = shared.retry.run_with_hooks(rules, &shared.urls, None, Some(hooks), select, send).await;
        let log = std::mem::take(&mut *log.lock());
        match result {
            Ok((url, JobUploadResponse { image, node, job_time, repeated, queue_and_work })) => {
                let winner = shared.index_of(&url);
                if let (Some(index), Some(node)) = (winner, node) {
                    shared.nodes[index].set_id(node);
                }
                // Only success elsewhere proves that the fault was the node's and not the job's.
                for (index, error) in log.errors().filter(|(index, _)| Some(*index) != winner) {
                    if let Some(min_work) = failing_sizes(error, job) {
                        shared.view.lock().avoid(now(), index, min_work);
                    }
                }
                let attempts = log.finish(now(), winner, shared);
                let times = attempts.last().zip(queue_and_work).map(|(attempt, (queue, work))| {
                    let upload_time =
                        (attempt.took.saturating_sub(attempt.announce) + upload.waited()).min(now().since(start));
                    let transfer = upload_time.saturating_sub(queue + work);
                    JobTimes { placement: now().since(start).saturating_sub(upload_time), transfer, queue, work }
                });
                let node = node.or_else(|| attempts.last()?.node).unwrap_or_default();
                Ok((JobOutput { image, node, job_time, repeated, attempts }, times))
            }
            Err(failure) => Err(job_error(
                log.finish(now(), None, shared),
                match failure.error {
                    // The deadline includes the wait for the permit.
                    NodeRequestError::Timeout(_) => NodeRequestError::Timeout(deadline),
                    error => error,
                },
            )),
        }
    }
}

fn job_rules(settings: &ClientSettings, deadline: Duration) -> RetryRules {
    // A hung worker looks like a long queue, so a live node gets half of the time before the job is also sent elsewhere.
    let hedging = Hedging::OnSilenceOrAfter((settings.request_deadline / 2).max(settings.attempt_timeout));
    RetryRules { deadline, hedging, outlasts_outages: true, ..RetryRules::new(settings, recovery) }
}

fn recovery(error: &NodeRequestError) -> Recovery {
    match error.problem_code() {
        // Each node has its own limits, and its own link.
        Some(ProblemCode::TooLarge | ProblemCode::TooSlow) => Recovery::OtherNodesOnly,
        _ if !error.is_retryable() => Recovery::Fail,
        // A new cluster has no ID until all of its nodes have started.
        Some(ProblemCode::Busy | ProblemCode::NoClusterId) => Recovery::Backoff,
        _ => Recovery::NextNode,
    }
}

/// Returns the size from which a node that has returned `error` would fail other jobs too. A full queue, a missed
/// deadline or an outage says nothing about later jobs.
fn failing_sizes(error: &NodeRequestError, job: &Job) -> Option<JobWork> {
    match (error, error.problem_code()) {
        (_, Some(ProblemCode::TooLarge)) => Some(job.size().work),
        (NodeRequestError::Status(_), _) | (_, Some(ProblemCode::Internal)) => Some(JobWork(0)),
        _ => None,
    }
}
