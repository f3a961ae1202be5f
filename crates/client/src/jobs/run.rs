//! Runs a job under the client's retry policy. Each attempt places the job and uploads it to the chosen node.

use std::time::Duration;

use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::now;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::attempt_log::AttemptLog;
use super::upload::{self, JobUploadResponse};
use super::{Job, JobError, JobOutput, JobPlacementSource};
use crate::api::retry::{Hedging, NodeUrl, Recovery, RetryRules, UploadProgress};
use crate::api::{ClientSettings, Cluster, NodeRequestError};

impl Cluster {
    /// Runs a job, retrying as needed, and returns exactly one result.
    ///
    /// # Errors
    /// Fails on a non-retryable error or when the deadline expires. The error lists all attempts.
    pub async fn run(&self, job: Job) -> Result<JobOutput, JobError> {
        let (shared, job, start) = (&*self.shared, &job, now());
        let deadline = shared.settings.request_deadline;
        let job_error = |attempts, last| JobError { id: job.id, attempts, last, took: now().since(start) };
        upload::validate_usernames(&job.work).map_err(|error| job_error(Vec::new(), error))?;
        // One permit covers all attempts. Otherwise, uploads to a hung node could block their own hedges.
        let Ok(Ok(_permit)) = timeout(deadline, shared.upload_permits.acquire()).await else {
            return Err(job_error(Vec::new(), NodeRequestError::Timeout(deadline)));
        };
        let attempt_log = Mutex::new(AttemptLog::default());
        let log = &attempt_log;
        let select = move |candidates: Vec<NodeUrl>| async move {
            let started_at = now();
            let placement = self.place(job, &candidates).await;
            let mut log = log.lock();
            match placement {
                Ok((index, placed_by)) => {
                    log.start(started_at, now(), Some(index), placed_by);
                    Ok(shared.urls[index].clone())
                }
                Err(error) => {
                    log.start(started_at, now(), None, JobPlacementSource::Client);
                    log.fail(now(), None, &error);
                    Err(error)
                }
            }
        };
        let progress = &UploadProgress::default();
        let send = move |url: NodeUrl| async move {
            let result = upload::upload(shared, &url, job, progress).await;
            result.inspect_err(|error| log.lock().fail(now(), shared.index_of(&url), error))
        };
        let rules = job_rules(&shared.settings, deadline.saturating_sub(now().since(start)));
        let result = shared.retry.run_with_progress(rules, &shared.urls, None, Some(progress), select, send).await;
        let attempts =
            |winner| std::mem::take(&mut *log.lock()).finish(now(), winner, |index| shared.nodes[index].id());
        match result {
            Ok((url, JobUploadResponse { image, node, job_time, repeated })) => {
                let winner = shared.index_of(&url);
                if let (Some(index), Some(node)) = (winner, node) {
                    shared.nodes[index].set_id(node);
                }
                let attempts = attempts(winner);
                let node = node.or_else(|| attempts.last()?.node).unwrap_or_default();
                Ok(JobOutput { image, node, job_time, repeated, attempts })
            }
            Err(failure) => Err(job_error(
                attempts(None),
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
        _ if !error.is_retryable() => Recovery::Fail,
        // A new cluster has no ID until all of its nodes have started.
        Some(ProblemCode::Busy | ProblemCode::NoClusterId) => Recovery::Backoff,
        _ => Recovery::NextNode,
    }
}
