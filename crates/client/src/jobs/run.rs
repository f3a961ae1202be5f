//! Runs a job as a call of the client's core, which decides where and when to send it. Each attempt is one [`upload`].
//!
//! A job's deadline normally counts from its start. With a *stall timeout*, it counts from the last progress instead.

use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::job::EncryptionRequest;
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

    /// Like [`Cluster::run`], but also returns the breakdown of the job's time. It is `None` for a cached response.
    ///
    /// # Errors
    /// Fails like [`Cluster::run`].
    pub async fn run_timed(&self, job: Job) -> Result<(JobOutput, Option<JobTimes>), JobError> {
        let client = &*self.shared;
        let started_at = now();
        let rules = RetryRules { has_stall_timeout: self.has_stall_timeout, ..RetryRules::for_job(&client.settings) };
        let job_error = |attempts, error| JobError { id: job.id, attempts, last: error, took: now().since(started_at) };
        validate_usernames(&job.work).map_err(|error| job_error(Vec::new(), error))?;

        // A stall timeout limits only the time without progress, so it does not limit the wait for a permit.
        let permit_timeout = if self.has_stall_timeout { Duration::MAX } else { rules.deadline };
        // Permits limit concurrent jobs. If each attempt needed its own, uploads to a hung node could hold
        // all permits and block the attempts that should replace them. So one permit covers all attempts of a job.
        let Ok(Ok(_permit)) = timeout(permit_timeout, client.upload_permits.acquire()).await else {
            return Err(job_error(Vec::new(), NodeRequestError::Timeout(rules.deadline)));
        };

        let spec = CallSpec {
            kind: CallKind::Job(to_announced_job(&job), self.placement),
            rules,
            // The wait for a permit counts toward a fixed deadline, but not toward a stall timeout.
            started_at: if self.has_stall_timeout { now() } else { started_at },
            preferred: None,
        };
        let (result, outcome) = client.driver.call(spec, |attempt| upload(client, &job, attempt)).await;
        let attempts = outcome.attempts;
        let total = now().since(started_at);
        let JobUploadResponse { image, node: reported_node, job_time, repeated, queue_and_work } = match result {
            Ok((_, response)) => response,
            Err(failure) => return Err(job_error(attempts, failure.error)),
        };
        if let Some(slow_node_url) = outcome.trial {
            tokio::spawn(self.clone().run_trial(job, slow_node_url));
        }

        let times = break_down_time(total, outcome.link_wait, &attempts, queue_and_work);
        let addressed_node = attempts.last().and_then(|attempt| attempt.node);
        let node = reported_node.or(addressed_node).unwrap_or_default();
        Ok((JobOutput { image, node, job_time, repeated, attempts }, times))
    }

    /// Sends a copy of a job to a node that seems slow, to measure that node again. The result is discarded.
    async fn run_trial(self, job: Job, url: NodeUrl) {
        let spec = CallSpec {
            kind: CallKind::Trial(to_announced_job(&job)),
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
    let time_choosing_node = successful.announce;
    let request_time = successful.took.saturating_sub(time_choosing_node);
    let on_link_or_node = (request_time + link_wait).min(total);
    let placement = total - on_link_or_node;
    let transfer = on_link_or_node.saturating_sub(queue + work);
    Some(JobTimes { placement, transfer, queue, work })
}

/// Describes a job without its image, as it is announced to the nodes.
fn to_announced_job(job: &Job) -> AnnouncedJob {
    let request =
        EncryptionRequest { request_id: job.id, operation: job.work.operation(), size_bytes: job.image.len() as u64 };
    AnnouncedJob { request, signer: job.work.signer().cloned() }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::{NodeId, RequestId};

    use super::*;
    use crate::api::client_core::JobPlacementSource;

    fn attempt(node: u16, took_ms: u64, announce_ms: u64) -> JobAttempt {
        JobAttempt {
            node: Some(NodeId(node)),
            placed_by: JobPlacementSource::Client,
            took: Duration::from_millis(took_ms),
            announce: Duration::from_millis(announce_ms),
            failure: None,
        }
    }

    #[test]
    fn earlier_attempts_count_as_placement_and_the_link_wait_as_transfer() {
        let ms = Duration::from_millis;
        let attempts = [attempt(1, 300, 5), attempt(2, 660, 20)];
        let times = break_down_time(ms(1000), ms(40), &attempts, Some((ms(100), ms(450))));
        assert_eq!(times, Some(JobTimes { placement: ms(320), transfer: ms(130), queue: ms(100), work: ms(450) }));
    }

    #[test]
    fn error_names_the_last_node_and_the_total_time() {
        let error = JobError {
            id: RequestId([0; 16]),
            attempts: vec![attempt(5, 300, 5), attempt(7, 660, 20)],
            last: NodeRequestError::NoNode,
            took: Duration::from_millis(1300),
        };
        assert!(error.to_string().ends_with(" (node 7), 2 attempts in 1.3 s"), "{error}");
    }
}
