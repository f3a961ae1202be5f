//! Runs a job as a call of the client's core, which decides where and when to send it. Each attempt is one [`upload`].

use std::time::Duration;

use image_cloud_base::protocol::job::EncryptionRequest;
use image_cloud_base::time::now;
use tokio::time::timeout;

use super::upload::{JobUploadResponse, upload, validate_usernames};
use super::{Job, JobAttempt, JobError, JobOutput, JobTimes};
use crate::api::client_core::{AnnouncedJob, CallKind, CallSpec, NodeUrl, RetryRules};
use crate::api::{Cluster, NodeRequestError};

impl Cluster {
    /// Runs a job, retrying as needed, and returns exactly one result.
    ///
    /// # Errors
    /// Fails on a non-retryable error or when the deadline expires. The error lists all attempts. After a timeout,
    /// [`Cluster::link_status`] shows whether the link was too slow for `request_deadline`.
    pub async fn run(&self, job: Job) -> Result<JobOutput, JobError> {
        self.run_timed(job).await.map(|(output, _)| output)
    }

    /// Like [`Cluster::run`], but also returns the breakdown of the job's time. It is `None` for a cached response and
    /// for nodes before 0.4.0.
    ///
    /// # Errors
    /// Fails like [`Cluster::run`].
    pub async fn run_timed(&self, job: Job) -> Result<(JobOutput, Option<JobTimes>), JobError> {
        let shared = &*self.shared;
        let started_at = now();
        let rules = RetryRules { has_stall_timeout: self.has_stall_timeout, ..RetryRules::for_job(&shared.settings) };
        let job_error = |attempts, last| JobError { id: job.id, attempts, last, took: now().since(started_at) };
        validate_usernames(&job.work).map_err(|error| job_error(Vec::new(), error))?;

        // One permit covers all attempts. Otherwise, uploads to a hung node could hold all permits, and block the
        // attempts that should replace them.
        // A stall timeout limits only the time without progress, so it does not limit the wait for a permit.
        let permit_timeout = if self.has_stall_timeout { Duration::MAX } else { rules.deadline };
        let Ok(Ok(_permit)) = timeout(permit_timeout, shared.upload_permits.acquire()).await else {
            return Err(job_error(Vec::new(), NodeRequestError::Timeout(rules.deadline)));
        };

        let spec = CallSpec {
            kind: CallKind::Job(announced(&job), self.placement),
            rules,
            // The wait for a permit counts toward a fixed deadline, but not toward a stall timeout.
            started_at: if self.has_stall_timeout { now() } else { started_at },
            preferred: None,
        };
        let (result, outcome) = shared.driver.call(spec, |attempt| upload(shared, &job, attempt)).await;
        let attempts = outcome.attempts;
        let total = now().since(started_at);
        let JobUploadResponse { image, node: reported_node, job_time, repeated, queue_and_work } = match result {
            Ok((_, response)) => response,
            Err(failure) => return Err(job_error(attempts, failure.error)),
        };
        if let Some(url) = outcome.trial {
            tokio::spawn(self.clone().run_trial(job, url));
        }

        let times = break_down_time(total, outcome.link_wait, &attempts, queue_and_work);
        let addressed_node = attempts.last().and_then(|attempt| attempt.node);
        let node = reported_node.or(addressed_node).unwrap_or_default();
        Ok((JobOutput { image, node, job_time, repeated, attempts }, times))
    }

    /// Sends a copy of a job to a node that seems slow, to measure that node again. The result is discarded.
    async fn run_trial(self, job: Job, url: NodeUrl) {
        let spec = CallSpec {
            kind: CallKind::Trial(announced(&job)),
            rules: RetryRules::for_job(&self.shared.settings),
            started_at: now(),
            preferred: Some(url),
        };
        let _ = self.shared.driver.call(spec, |attempt| upload(&self.shared, &job, attempt)).await;
    }
}

/// Divides a successful job's `total` time into its parts, if the node has reported its queue and work times.
fn break_down_time(
    total: Duration,
    link_wait: Duration,
    attempts: &[JobAttempt],
    queue_and_work: Option<(Duration, Duration)>,
) -> Option<JobTimes> {
    let (queue, work) = queue_and_work?;
    let successful = attempts.last()?;
    // `announce` is the part of the attempt that was spent choosing a node.
    let request_time = successful.took.saturating_sub(successful.announce);
    let on_link_or_node = (request_time + link_wait).min(total);
    let placement = total - on_link_or_node;
    let transfer = on_link_or_node.saturating_sub(queue + work);
    Some(JobTimes { placement, transfer, queue, work })
}

/// Describes a job without its image, as it is announced to the nodes.
fn announced(job: &Job) -> AnnouncedJob {
    let request =
        EncryptionRequest { request_id: job.id, operation: job.work.operation(), size_bytes: job.image.len() as u64 };
    AnnouncedJob { request, signer: job.work.signer().cloned() }
}
