//! The task of one request: sends it, records its outcome and queues its response for verification.
//!
//! A job seals (encrypts) or labels an input image. Either way, its output image is passed on in the
//! `sealed` field of a [`VerifiableOutput`].

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use image_cloud_base::time::now;
use image_cloud_client::{Cluster, Job, JobAttempt, JobOutput, JobPlacementSource, JobTimes};
use image_cloud_protocol::time::MonotonicTime;
use tokio::sync::{mpsc, watch};

use super::client_limits::SharedClientLimits;
use super::input_images::InputImage;
use super::request_plan::{LoadTestPlan, PlannedRequest};
use super::request_record::{
    FailedRequestError, LoadRequestKind, LoadRequestOutcome, LoadRequestRecord, RequestAttemptRecord,
};
use super::share_workload::{SealedImageCheck as VerifiableOutput, ShareOperation, ShareWorkload, WorkloadResponse};
use super::verification_workers::{ResponseVerifyMode, VerificationJob, VerificationQueue};

/// The target of the load: the cluster, or a fake in tests.
pub(crate) trait LoadTestTarget: Send + Sync + 'static {
    /// Runs one logical request, including retries.
    fn run(&self, job: Job) -> impl Future<Output = Result<JobOutput, FailedRequestError>> + Send;

    /// Like `run`, but also returns the breakdown of the request's latency into phases, if that is known.
    fn run_timed(
        &self,
        job: Job,
    ) -> impl Future<Output = Result<(JobOutput, Option<JobTimes>), FailedRequestError>> + Send {
        self.run(job).map(|result| result.map(|output| (output, None)))
    }
}

impl LoadTestTarget for Cluster {
    async fn run(&self, job: Job) -> Result<JobOutput, FailedRequestError> {
        Cluster::run(self, job).await.map_err(FailedRequestError::from)
    }

    async fn run_timed(&self, job: Job) -> Result<(JobOutput, Option<JobTimes>), FailedRequestError> {
        let mut error = match Cluster::run_timed(self, job).await {
            Ok(output) => return Ok(output),
            Err(error) => FailedRequestError::from(error),
        };
        // If the network link is congested, name it as the likely cause of a timeout.
        if let Some(congestion) = self.link_status().describe_congestion()
            && error.reason == "timeout"
        {
            error.detail += &format!("; {congestion}, too little for this load and --timeout");
        }
        Err(error)
    }
}

/// Determines when requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum RequestArrivalModel {
    /// Closed loop: a client sends its next request when the previous one completes.
    Closed,
    /// Open loop: requests are sent at a fixed rate, regardless of outstanding responses.
    Open {
        /// Requests per second across all clients.
        rate: f64,
    },
}

/// Live counters for a run.
#[derive(Debug, Default)]
pub(crate) struct LoadTestCounters {
    /// Completed requests, including failures.
    pub done: AtomicU64,
    /// Failed requests.
    pub failed: AtomicU64,
    /// Total time that clients were blocked on the full verification queue, in microseconds.
    pub waited_for_checks_micros: AtomicU64,
}

/// State shared by all clients of a run.
pub(crate) struct LoadTestContext<S> {
    /// The target of the load.
    pub service: Arc<S>,
    pub plan: LoadTestPlan,
    /// The input images, which requests refer to by their index.
    pub images: Vec<InputImage>,
    pub model: RequestArrivalModel,
    /// Selects the responses to verify.
    pub verify: ResponseVerifyMode,
    /// Queue of responses awaiting verification.
    pub queue: VerificationQueue,
    pub counters: Arc<LoadTestCounters>,
    /// Set to `true` to stop sending requests.
    pub stop: watch::Receiver<bool>,
    /// Receives one record per request.
    pub records: mpsc::Sender<LoadRequestRecord>,
    pub start: MonotonicTime,
    /// With `--op share`, generates and sends the requests instead of the plan's jobs.
    pub share: Option<Arc<ShareWorkload>>,
}

impl<S: LoadTestTarget> LoadTestContext<S> {
    /// Runs a request, and records it whether it completes, panics or is interrupted. `due` is the scheduled send time
    /// in the open-loop model.
    pub(super) async fn run_request(
        &self,
        planned: PlannedRequest,
        due: Option<MonotonicTime>,
        limits: &SharedClientLimits,
        interrupted: impl Future<Output = ()>,
    ) {
        let index = planned.index;
        let mut record = self.new_record(&planned, limits);
        let result = tokio::select! {
            biased;
            result_or_panic = AssertUnwindSafe(self.send(planned, &mut record)).catch_unwind() => {
                result_or_panic
                    .unwrap_or_else(|_| Err(abandoned_error("panicked", "the load generator panicked on this request")))
            }
            () = interrupted => Err(abandoned_error("interrupted", "no response when the run was interrupted")),
        };
        record.finished = now().since(self.start);
        // A closed-loop request has no schedule, so its intended send time is the actual one.
        record.intended = due.map_or(record.sent, |due| due.since(self.start));

        let verifiable_output = store_outcome(&mut record, result);
        match self.create_verification_if_selected(verifiable_output, &record, limits) {
            Some(job) => {
                // Mark the verdict as pending first. Otherwise the recorder thread could take the record for an
                // unverified one, and write it without waiting for the verdict.
                self.queue.verdicts.mark_pending(index);
                self.submit_record(record).await;
                let waited = self.queue.submit(job).await;
                self.counters.waited_for_checks_micros.fetch_add(waited.as_micros() as u64, Ordering::Relaxed);
            }
            None => self.submit_record(record).await,
        }
    }

    /// Returns the job that verifies a response, if the response has an output and `--verify` selects it. A sample's
    /// size is a limit on all clients together, so `limits` makes the selection.
    fn create_verification_if_selected(
        &self,
        output: Option<VerifiableOutput>,
        record: &LoadRequestRecord,
        limits: &SharedClientLimits,
    ) -> Option<VerificationJob> {
        let VerifiableOutput { sealed: output_image, original, work, key } = output?;
        if !limits.try_select_for_verification(self.verify, record, self.plan.total()) {
            return None;
        }
        Some(VerificationJob { index: record.index, work, original, response: output_image, key })
    }

    pub(super) async fn record_not_sent(
        &self,
        planned: &PlannedRequest,
        due: MonotonicTime,
        limits: &SharedClientLimits,
    ) {
        let record = LoadRequestRecord { intended: due.since(self.start), ..self.new_record(planned, limits) };
        self.submit_record(record).await;
    }

    /// Counts a finished request, and passes its record to the recorder thread.
    async fn submit_record(&self, record: LoadRequestRecord) {
        self.counters.done.fetch_add(1, Ordering::Relaxed);
        if record.failure().is_some() {
            self.counters.failed.fetch_add(1, Ordering::Relaxed);
        }
        let _ = self.records.send(record).await;
    }

    /// Sends the request. Updates `record` along the way, so that it is accurate even if the request is interrupted.
    async fn send(
        &self,
        planned: PlannedRequest,
        record: &mut LoadRequestRecord,
    ) -> Result<WorkloadResponse, FailedRequestError> {
        if let Some(share) = &self.share {
            // The run numbers its requests round-robin across the clients, so dividing gives the request's position
            // among those of its own client.
            let sequence = (planned.index / u64::from(self.plan.clients)) as u32;
            let operation = share.next(planned.client, sequence).await?;
            // `next` may have waited for another client to share an image, which does not count as latency.
            record.sent = now().since(self.start);
            if matches!(operation, ShareOperation::View(_)) {
                record.kind = LoadRequestKind::View;
            }
            return share.send(operation, &planned).await;
        }

        let PlannedRequest { id, work, .. } = planned;
        let original = self.images[record.image_index].clone();
        let job = Job { id, image: original.bytes.clone(), name: original.name.clone(), work: work.clone() };
        let (output, times) = self.service.run_timed(job).await?;
        record.times = times;
        Ok(WorkloadResponse {
            kind: record.kind,
            node: output.node,
            job_time: output.job_time,
            bytes_in: record.bytes_in,
            bytes_out: output.image.len() as u64,
            attempts: output.attempts,
            // Only a view of a shared image has a `key`.
            check: Some(VerifiableOutput { sealed: output.image, original, work, key: None }),
        })
    }

    /// Returns the record of a request that has not been sent yet.
    fn new_record(&self, planned: &PlannedRequest, limits: &SharedClientLimits) -> LoadRequestRecord {
        let elapsed = now().since(self.start);
        LoadRequestRecord {
            index: planned.index,
            client: planned.client,
            kind: planned.work.operation().into(),
            image_index: planned.image_index,
            intended: elapsed,
            sent: elapsed,
            finished: elapsed,
            bytes_in: self.images[planned.image_index].bytes.len() as u64,
            attempts: Vec::new(),
            outcome: LoadRequestOutcome::NotSent,
            times: None,
            is_warm_up: limits.is_warm_up,
        }
    }
}

/// Stores a request's outcome and attempts in its record. Returns the part of the response that can be verified.
fn store_outcome(
    record: &mut LoadRequestRecord,
    result: Result<WorkloadResponse, FailedRequestError>,
) -> Option<VerifiableOutput> {
    match result {
        Ok(WorkloadResponse { kind, node, job_time, bytes_in, bytes_out, attempts, check }) => {
            record.kind = kind;
            record.bytes_in = bytes_in;
            record.outcome = LoadRequestOutcome::Responded { node, job_time, bytes_out };
            record.attempts = attempts.into_iter().map(attempt_record).collect();
            check
        }
        Err(FailedRequestError { reason, detail, attempts }) => {
            record.outcome = LoadRequestOutcome::Failed { reason, detail };
            record.attempts = attempts.into_iter().map(attempt_record).collect();
            None
        }
    }
}

fn attempt_record(attempt: JobAttempt) -> RequestAttemptRecord {
    let JobAttempt { node, placed_by, took, failure, .. } = attempt;
    RequestAttemptRecord { node, placed_by, took, failure }
}

/// Describes a request that the load generator gave up. Its attempts are unknown, and count as one.
fn abandoned_error(reason: &str, detail: &str) -> FailedRequestError {
    let attempts = vec![JobAttempt {
        node: None,
        placed_by: JobPlacementSource::Client,
        took: Duration::ZERO,
        announce: Duration::ZERO,
        failure: Some(reason.to_owned()),
    }];
    FailedRequestError { reason: reason.to_owned(), detail: detail.to_owned(), attempts }
}
