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
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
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

/// Open-loop limit on in-flight requests for a client without [`SharedClientLimits`].
pub const MAX_IN_FLIGHT_PER_CLIENT: usize = 8;
/// In the open-loop model, a request that falls this far behind schedule is dropped.
pub const MAX_SEND_DELAY: Duration = Duration::from_secs(30);
/// How long after the end of a timed run a client that is behind schedule may still send.
const LATE_SEND_WINDOW: Duration = Duration::from_secs(1);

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

/// Limits that apply to all clients of a run together.
#[derive(Debug)]
pub struct SharedClientLimits {
    /// The time after which no request is sent, in a timed run.
    duration: Option<Duration>,
    /// One permit per open-loop request in flight.
    slots: Arc<Semaphore>,
    /// Number of open-loop requests that found no free slot.
    delayed: AtomicU64,
    /// Number of responses selected for verification, if a timed run verifies a sample.
    sampled: AtomicU64,
}

impl SharedClientLimits {
    /// Stops sending after `duration`, if set, and allows `max_in_flight` requests in the open-loop model.
    pub fn new(duration: Option<Duration>, max_in_flight: usize) -> Arc<SharedClientLimits> {
        let slots = Arc::new(Semaphore::new(max_in_flight));
        Arc::new(SharedClientLimits { duration, slots, delayed: AtomicU64::new(0), sampled: AtomicU64::new(0) })
    }

    /// Returns the number of open-loop requests that were late or dropped because too many were in flight.
    pub fn delayed_requests(&self) -> u64 {
        self.delayed.load(Ordering::Relaxed)
    }

    fn is_over(&self, elapsed: Duration) -> bool {
        self.duration.is_some_and(|duration| elapsed >= duration)
    }

    /// Takes a slot for a request that was due at `intended`. Waits for one until the request is too late or a timed
    /// run is over.
    async fn take_slot(&self, start: MonotonicTime, intended: MonotonicTime) -> Option<OwnedSemaphorePermit> {
        if let Ok(slot) = self.slots.clone().try_acquire_owned() {
            return Some(slot);
        }
        self.delayed.fetch_add(1, Ordering::Relaxed);
        let too_late = intended + MAX_SEND_DELAY;
        let deadline = self.duration.map_or(too_late, |duration| too_late.min(start + duration));
        let time_left = Some(deadline.since(now())).filter(|time_left| !time_left.is_zero())?;
        tokio::time::timeout(time_left, self.slots.clone().acquire_owned()).await.ok()?.ok()
    }

    /// Returns whether to verify a response. A timed run does not know its number of requests, so it spreads a sample
    /// over its duration.
    fn selects(&self, verify: ResponseVerifyMode, record: &LoadRequestRecord, total: u64) -> bool {
        let (ResponseVerifyMode::Sample(size), Some(duration)) = (verify, self.duration) else {
            return verify.includes(record.index, total);
        };
        let due = ((record.finished.div_duration_f64(duration) * size as f64).ceil() as u64).min(size);
        let take_one = |sampled: u64| (sampled < due).then_some(sampled + 1);
        self.sampled.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take_one).is_ok()
    }
}

pub struct LoadTestClient<S> {
    sender: Arc<RequestSender<S>>,
}

impl<S: LoadTestTarget> LoadTestClient<S> {
    /// Creates the client with the given zero-based index.
    pub fn new(client_index: u32, load: Arc<LoadTestContext<S>>) -> Self {
        Self::with_limits(client_index, load, SharedClientLimits::new(None, MAX_IN_FLIGHT_PER_CLIENT))
    }

    /// Creates a client that shares `limits` with the other clients of the run.
    pub fn with_limits(client_index: u32, load: Arc<LoadTestContext<S>>, limits: Arc<SharedClientLimits>) -> Self {
        LoadTestClient { sender: Arc::new(RequestSender { client_index, load, limits }) }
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
        let sender = self.sender.clone();
        Box::pin(async move {
            match sender.load.model {
                RequestArrivalModel::Closed => sender.run_closed_loop().await,
                RequestArrivalModel::Open { rate } => sender.run_open_loop(rate).await,
            }
        })
    }
}

/// The state of one client, shared with the tasks of its requests.
struct RequestSender<S> {
    client_index: u32,
    load: Arc<LoadTestContext<S>>,
    limits: Arc<SharedClientLimits>,
}

impl<S: LoadTestTarget> RequestSender<S> {
    /// Keeps one request in flight, or several with `--op share` so that recipients race for views.
    async fn run_closed_loop(self: Arc<Self>) {
        let lanes = if self.load.share.is_some() { share_workload::REQUESTS_IN_FLIGHT_PER_CLIENT } else { 1 };
        futures::future::join_all((0..lanes).map(|lane| self.clone().send_sequentially(lane, lanes))).await;
    }

    /// Sends requests `first`, `first + step`, `first + 2 * step` and so on, one at a time.
    async fn send_sequentially(self: Arc<Self>, first: u32, step: u32) {
        let load = &self.load;
        for sequence in (first..load.plan.requests_each).step_by(step as usize) {
            if *load.stop.borrow() || self.limits.is_over(now().since(load.start)) {
                return;
            }
            let planned = load.plan.request(self.client_index, sequence);
            // Send from the thread pool to keep image copies off the actor thread.
            let task = tokio::spawn(self.clone().send(planned, sequence, None));
            let abort = task.abort_handle();
            until_done_or_stopped(load, async { drop(task.await) }).await;
            abort.abort();
        }
    }

    async fn run_open_loop(self: Arc<Self>, rate: f64) {
        let (load, mut stop) = (&self.load, self.load.stop.clone());
        let mut in_flight = JoinSet::new();
        for sequence in 0..load.plan.requests_each {
            let planned = load.plan.request(self.client_index, sequence);
            let offset = Duration::from_secs_f64(planned.index as f64 / rate);
            if self.limits.is_over(offset) {
                break;
            }
            let intended = load.start + offset;
            let slot = tokio::select! {
                biased;
                _ = stop.wait_for(|stopped| *stopped) => break,
                slot = async {
                    sleep_until(intended).await;
                    self.limits.take_slot(load.start, intended).await
                } => slot,
            };
            while in_flight.try_join_next().is_some() {}
            let is_too_late = now().since(intended) > MAX_SEND_DELAY
                || self.limits.is_over(now().since(load.start).saturating_sub(LATE_SEND_WINDOW));
            match slot.filter(|_| !is_too_late) {
                Some(slot) => {
                    let request = self.clone().send(planned, sequence, Some(intended));
                    in_flight.spawn(async move {
                        request.await;
                        drop(slot);
                    });
                }
                None => {
                    let timestamp = now();
                    self.complete(load.new_record(&planned, intended, timestamp, timestamp), None).await;
                }
            }
        }
        until_done_or_stopped(load, async { while in_flight.join_next().await.is_some() {} }).await;
    }

    /// Sends one request and records its result. `intended` is the scheduled send time in the open-loop model, and
    /// `None` in the closed-loop model.
    async fn send(self: Arc<Self>, planned: PlannedRequest, sequence: u32, intended: Option<MonotonicTime>) {
        let (record, check) = match &self.load.share {
            Some(share) => self.load.run_share_request(share, planned, sequence, intended).await,
            None => self.load.run_job(planned, intended).await,
        };
        self.complete(record, check).await;
    }

    /// Counts and records a result, and queues the response for verification if it is selected.
    async fn complete(&self, record: LoadRequestRecord, check: Option<VerificationJob>) {
        let LoadTestContext { plan, verify, queue, counters, records, .. } = &*self.load;
        counters.done.fetch_add(1, Ordering::Relaxed);
        counters.failed.fetch_add(record.failure().is_some().into(), Ordering::Relaxed);
        let check = check.filter(|_| self.limits.selects(*verify, &record, plan.total()));
        if check.is_some() {
            queue.verdicts.announce(record.index);
        }
        let _ = records.send(record).await;
        if let Some(check) = check {
            let wait_time = queue.submit(check).await;
            counters.waited_for_checks_micros.fetch_add(wait_time.as_micros() as u64, Ordering::Relaxed);
        }
    }
}

/// Sleeps until `time`. If it has passed, only yields: a timer would limit a client to one request per millisecond.
async fn sleep_until(time: MonotonicTime) {
    match time.since(now()) {
        Duration::ZERO => tokio::task::yield_now().await,
        remaining => tokio::time::sleep(remaining).await,
    }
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
    /// Runs one job. Returns its record, and the response to verify if it succeeded.
    async fn run_job(
        &self,
        planned: PlannedRequest,
        intended: Option<MonotonicTime>,
    ) -> (LoadRequestRecord, Option<VerificationJob>) {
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
                None
            }
        };
        let PlannedRequest { index, work, .. } = planned;
        (record, output_image.map(|answer| VerificationJob { index, work, picture: image.clone(), answer, key: None }))
    }

    /// Like [`run_job`](LoadTestContext::run_job), for `--op share`. A recipient may have to wait for the first image;
    /// that wait precedes the recorded send time.
    async fn run_share_request(
        &self,
        share: &ShareWorkload,
        planned: PlannedRequest,
        sequence: u32,
        intended: Option<MonotonicTime>,
    ) -> (LoadRequestRecord, Option<VerificationJob>) {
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
            }
        }
        let check = to_check.map(|SealedImageCheck { sealed, picture, work, key }| VerificationJob {
            index: planned.index,
            work,
            picture,
            answer: sealed,
            key,
        });
        (record, check)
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
