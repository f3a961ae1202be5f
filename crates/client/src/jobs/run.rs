//! Runs a job as a call of the client's core.

use std::time::Duration;

use image_cloud_base::protocol::job::EncryptionRequest;
use image_cloud_base::time::now;
use tokio::time::timeout;

use super::upload::{JobUploadResponse, upload, validate_usernames};
use super::{Job, JobError, JobOutput, JobTimes};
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

    /// Like [`Cluster::run`], but also returns how the job's time divides. That is unknown for a cached response and for
    /// nodes before 0.4.0.
    ///
    /// # Errors
    /// Fails like [`Cluster::run`].
    pub async fn run_timed(&self, job: Job) -> Result<(JobOutput, Option<JobTimes>), JobError> {
        let (shared, started_at) = (&*self.shared, now());
        let rules = RetryRules { has_stall_timeout: self.has_stall_timeout, ..RetryRules::for_job(&shared.settings) };
        let job_error = |attempts, last| JobError { id: job.id, attempts, last, took: now().since(started_at) };
        validate_usernames(&job.work).map_err(|error| job_error(Vec::new(), error))?;
        // One permit covers all attempts. Otherwise, uploads to a hung node could block their own hedges.
        let limit = if self.has_stall_timeout { Duration::MAX } else { rules.deadline };
        let Ok(Ok(_permit)) = timeout(limit, shared.upload_permits.acquire()).await else {
            return Err(job_error(Vec::new(), NodeRequestError::Timeout(rules.deadline)));
        };
        let spec = CallSpec {
            kind: CallKind::Job(announced(&job), self.placement),
            rules,
            // Waiting for a permit is no stall.
            started_at: if self.has_stall_timeout { now() } else { started_at },
            preferred: None,
        };
        let (result, outcome) = shared.driver.call(spec, |attempt| upload(shared, &job, attempt)).await;
        let (attempts, total) = (outcome.attempts, now().since(started_at));
        let JobUploadResponse { image, node, job_time, repeated, queue_and_work } = match result {
            Ok((_, response)) => response,
            Err(failure) => return Err(job_error(attempts, failure.error)),
        };
        if let Some(url) = outcome.trial {
            tokio::spawn(self.clone().run_trial(job, url));
        }
        let times = attempts.last().zip(queue_and_work).map(|(attempt, (queue, work))| {
            let upload_time = (attempt.took.saturating_sub(attempt.announce) + outcome.link_wait).min(total);
            JobTimes { placement: total - upload_time, transfer: upload_time.saturating_sub(queue + work), queue, work }
        });
        let node = node.or_else(|| attempts.last()?.node).unwrap_or_default();
        Ok((JobOutput { image, node, job_time, repeated, attempts }, times))
    }

    /// Sends a copy of a job to a node that seems slow, and discards the result.
    async fn run_trial(self, job: Job, url: NodeUrl) {
        let (kind, rules) = (CallKind::Trial(announced(&job)), RetryRules::for_job(&self.shared.settings));
        let spec = CallSpec { kind, rules, started_at: now(), preferred: Some(url) };
        let _ = self.shared.driver.call(spec, |attempt| upload(&self.shared, &job, attempt)).await;
    }
}

fn announced(job: &Job) -> AnnouncedJob {
    let (operation, size_bytes) = (job.work.operation(), job.image.len() as u64);
    AnnouncedJob {
        request: EncryptionRequest { request_id: job.id, operation, size_bytes },
        signer: job.work.signer().cloned(),
    }
}
