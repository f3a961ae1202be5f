//! Load-generating clients, one actor each. In the closed-loop model, a client sends its next request when the previous
//! one completes. In the open-loop model, it sends on a fixed schedule and latency is measured from the scheduled send
//! time.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, ResponseFuture};
use image_cloud_base::time::{MonotonicTime, now};
use image_cloud_client::{Cluster, Job, JobAttempt, JobOutput};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::input_images::InputImage;
use crate::request_plan::{LoadTestPlan, PlannedRequest};
use crate::request_record::{FailedRequestError, LoadRequestOutcome, LoadRequestRecord, RequestAttemptRecord};
use crate::share_workload::{self, SealedImageCheck, ShareWorkload, WorkloadResponse};
use crate::verification_workers::{ResponseVerifyMode, VerificationJob, VerificationQueue};

/// The target of the load: the cluster, or a fake in tests.
pub trait LoadTestTarget: Send + Sync + 'static {
    /// Runs one logical request, including retries.
    fn run(&self, job: Job) -> impl Future<Output = Result<JobOutput, FailedRequestError>> + Send;
}

impl LoadTestTarget for Cluster {
    async fn run(&self, job: Job) -> Result<JobOutput, FailedRequestError> {
        Cluster::run(self, job).await.map_err(FailedRequestError::from)
    }
}

/// Determines when requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RequestArrivalModel {
    /// Closed loop: a client sends its next request when the previous one completes.
    Closed,
    /// Open loop: requests are sent at a fixed rate, regardless of outstanding responses.
    Open {
        /// Requests per second across all clients.
        rate: f64,
    },
}

/// Per-client limit on in-flight requests in the open-loop model. Further requests wait for a free slot.
pub const MAX_IN_FLIGHT_PER_CLIENT: usize = 8;
/// In the open-loop model, a request that falls this far behind schedule is dropped.
pub const MAX_SEND_DELAY: Duration = Duration::from_secs(30);

/// Live counters for a run.
#[derive(Debug, Default)]
pub struct LoadTestCounters {
    /// Completed requests, including failures.
    pub done: AtomicU64,
    /// Failed requests.
    pub failed: AtomicU64,
    /// Total time that clients were blocked on the full verification queue, in microseconds.
    pub waited_for_checks_micros: AtomicU64,
}

/// State shared by all clients of a run.
pub struct LoadTestContext<S> {
    pub service: Arc<S>,
    pub plan: LoadTestPlan,
    pub pictures: Vec<InputImage>,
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

pub struct LoadTestClient<S> {
    client_index: u32,
    load: Arc<LoadTestContext<S>>,
}

impl<S: LoadTestTarget> LoadTestClient<S> {
    /// Creates the client with the given zero-based index.
    pub fn new(client_index: u32, load: Arc<LoadTestContext<S>>) -> Self {
        LoadTestClient { client_index, load }
    }
}

impl<S: LoadTestTarget> Actor for LoadTestClient<S> {
    type Context = Context<Self>;
}

/// Makes a client send all its requests. Resolves when all have completed.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub struct SendAllRequests;

impl<S: LoadTestTarget> Handler<SendAllRequests> for LoadTestClient<S> {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: SendAllRequests, _: &mut Self::Context) -> Self::Result {
        let (load, client_index) = (self.load.clone(), self.client_index);
        Box::pin(async move {
            match load.model {
                RequestArrivalModel::Closed => run_closed_loop(load, client_index).await,
                RequestArrivalModel::Open { rate } => run_open_loop(load, client_index, rate).await,
            }
        })
    }
}

/// Runs a closed-loop client with one request in flight, or several with `--op share` so that recipients race for
/// views.
async fn run_closed_loop<S: LoadTestTarget>(load: Arc<LoadTestContext<S>>, client_index: u32) {
    let lanes = if load.share.is_some() { share_workload::REQUESTS_IN_FLIGHT_PER_CLIENT } else { 1 };
    futures::future::join_all((0..lanes).map(|lane| send_sequentially(load.clone(), client_index, lane, lanes))).await;
}

/// Sends requests `first`, `first + step`, `first + 2 * step` and so on, one at a time.
async fn send_sequentially<S: LoadTestTarget>(load: Arc<LoadTestContext<S>>, client_index: u32, first: u32, step: u32) {
    for sequence in (first..load.plan.requests_each).step_by(step as usize) {
        if *load.stop.borrow() {
            return;
        }
        let planned = load.plan.request(client_index, sequence);
        // Send from the thread pool to keep image copies off the actor thread.
        let task = tokio::spawn(load.clone().send(planned, sequence, None));
        let abort = task.abort_handle();
        until_done_or_stopped(&load, async { drop(task.await) }).await;
        abort.abort();
    }
}

async fn run_open_loop<S: LoadTestTarget>(load: Arc<LoadTestContext<S>>, client_index: u32, rate: f64) {
    let mut in_flight = JoinSet::new();
    for sequence in 0..load.plan.requests_each {
        let planned = load.plan.request(client_index, sequence);
        let intended = load.start + Duration::from_secs_f64(planned.index as f64 / rate);
        let mut stop = load.stop.clone();
        let is_stopped = tokio::select! {
            () = tokio::time::sleep(intended.since(now())) => *load.stop.borrow(),
            _ = stop.wait_for(|stopped| *stopped) => true,
        };
        if is_stopped {
            break;
        }
        while in_flight.len() >= MAX_IN_FLIGHT_PER_CLIENT && !*load.stop.borrow() {
            let time_left = (intended + MAX_SEND_DELAY).since(now());
            if tokio::time::timeout(time_left, in_flight.join_next()).await.is_err() {
                break;
            }
        }
        if in_flight.len() >= MAX_IN_FLIGHT_PER_CLIENT || now().since(intended) > MAX_SEND_DELAY {
            load.record_not_sent(&planned, intended).await;
        } else {
            in_flight.spawn(load.clone().send(planned, sequence, Some(intended)));
        }
    }
    until_done_or_stopped(&load, async { while in_flight.join_next().await.is_some() {} }).await;
}

/// Awaits `work`. After a stop signal, `work` gets a one-second grace period and is then dropped.
async fn until_done_or_stopped<S>(load: &LoadTestContext<S>, work: impl Future<Output = ()>) {
    let mut stop = load.stop.clone();
    let stopped = async {
        let _ = stop.wait_for(|stopped| *stopped).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    tokio::select! {
        () = work => {}
        () = stopped => {}
    }
}

impl<S: LoadTestTarget> LoadTestContext<S> {
    /// Sends one request, records the result and queues the response for verification. `intended` is the scheduled send
    /// time in the open-loop model, and `None` in the closed-loop model.
    async fn send(self: Arc<Self>, planned: PlannedRequest, sequence: u32, intended: Option<MonotonicTime>) {
        if let Some(share) = self.share.clone() {
            return self.send_share_request(&share, planned, sequence, intended).await;
        }
        let image = &self.pictures[planned.picture];
        let job =
            Job { id: planned.id, image: image.bytes.clone(), name: image.name.clone(), work: planned.work.clone() };
        let sent_at = now();
        let result = self.service.run(job).await;
        let finished_at = now();
        let mut record = self.new_record(&planned, intended.unwrap_or(sent_at), sent_at, finished_at);
        let output_image = match result {
            Ok(output) => {
                record.attempts = output.attempts.iter().map(attempt_record).collect();
                let bytes_out = output.image.len() as u64;
                record.outcome =
                    LoadRequestOutcome::Answered { node: output.node, job_time: output.job_time, bytes_out };
                Some(output.image)
            }
            Err(failure) => {
                record.attempts = failure.attempts.iter().map(attempt_record).collect();
                record.outcome = LoadRequestOutcome::Failed { reason: failure.reason, detail: failure.detail };
                self.counters.failed.fetch_add(1, Ordering::Relaxed);
                None
            }
        };
        self.counters.done.fetch_add(1, Ordering::Relaxed);
        let _ = self.records.send(record).await;
        if let Some(output_image) = output_image
            && self.verify.includes(planned.index, self.plan.total())
        {
            let check = VerificationJob {
                index: planned.index,
                work: planned.work,
                picture: image.clone(),
                answer: output_image,
                key: None,
            };
            let wait_time = self.queue.submit(check).await;
            self.counters.waited_for_checks_micros.fetch_add(wait_time.as_micros() as u64, Ordering::Relaxed);
        }
    }

    /// Like [`send`](LoadTestContext::send), for `--op share`. A recipient may have to wait for the first image; that
    /// wait precedes the recorded send time.
    async fn send_share_request(
        &self,
        share: &ShareWorkload,
        planned: PlannedRequest,
        sequence: u32,
        intended: Option<MonotonicTime>,
    ) {
        let next = share.next(planned.client, sequence).await;
        let sent_at = now();
        let result = match next {
            Ok(next) => share.send(next, &planned).await,
            Err(failure) => Err(failure),
        };
        let mut record = self.new_record(&planned, intended.unwrap_or(sent_at), sent_at, now());
        let mut to_check = None;
        match result {
            Ok(response) => {
                let WorkloadResponse { kind, node, job_time, bytes_in, bytes_out, attempts, check } = response;
                (record.kind, record.bytes_in, to_check) = (kind, bytes_in, check);
                record.attempts = attempts.iter().map(attempt_record).collect();
                record.outcome = LoadRequestOutcome::Answered { node, job_time, bytes_out };
            }
            Err(failure) => {
                record.attempts = failure.attempts.iter().map(attempt_record).collect();
                record.outcome = LoadRequestOutcome::Failed { reason: failure.reason, detail: failure.detail };
                self.counters.failed.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.counters.done.fetch_add(1, Ordering::Relaxed);
        let _ = self.records.send(record).await;
        if let Some(SealedImageCheck { sealed, picture, work, key }) = to_check
            && self.verify.includes(planned.index, self.plan.total())
        {
            let check = VerificationJob { index: planned.index, work, picture, answer: sealed, key };
            let wait_time = self.queue.submit(check).await;
            self.counters.waited_for_checks_micros.fetch_add(wait_time.as_micros() as u64, Ordering::Relaxed);
        }
    }

    /// Records an open-loop request that was dropped for being too late.
    async fn record_not_sent(&self, planned: &PlannedRequest, intended: MonotonicTime) {
        let timestamp = now();
        self.counters.done.fetch_add(1, Ordering::Relaxed);
        self.counters.failed.fetch_add(1, Ordering::Relaxed);
        let _ = self.records.send(self.new_record(planned, intended, timestamp, timestamp)).await;
    }

    /// Returns a record with [`LoadRequestOutcome::NotSent`] and no attempts, for the caller to complete.
    fn new_record(
        &self,
        planned: &PlannedRequest,
        intended: MonotonicTime,
        sent_at: MonotonicTime,
        finished_at: MonotonicTime,
    ) -> LoadRequestRecord {
        LoadRequestRecord {
            index: planned.index,
            client: planned.client,
            kind: planned.work.operation().into(),
            picture: planned.picture,
            intended: intended.since(self.start),
            sent: sent_at.since(self.start),
            finished: finished_at.since(self.start),
            bytes_in: self.pictures[planned.picture].bytes.len() as u64,
            attempts: Vec::new(),
            outcome: LoadRequestOutcome::NotSent,
        }
    }
}

fn attempt_record(attempt: &JobAttempt) -> RequestAttemptRecord {
    RequestAttemptRecord {
        node: attempt.node,
        placed_by: attempt.placed_by,
        took: attempt.took,
        failure: attempt.failure.clone(),
    }
}

#[cfg(test)]
mod tests;
