//! Load-generating clients, one actor each. In the closed-loop model, a client sends its next request when the previous
//! one completes. In the open-loop model, it sends on a fixed schedule and latency is measured from the scheduled send
//! time.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, ResponseFuture};
use image_cloud_base::time::{Moment, now};
use image_cloud_client::{Answer, Attempt, Cluster, Job};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::images::Picture;
use crate::record::{AttemptRecord, Outcome, Record, Refused};
use crate::request_plan::{Plan, Planned};
use crate::share::{self, Answered, Share, ToCheck};
use crate::verifier::{Check, Queue, Verify};

/// The target of the load: the cluster, or a fake in tests.
pub trait Service: Send + Sync + 'static {
    /// Runs one logical request, including retries.
    fn run(&self, job: Job) -> impl Future<Output = Result<Answer, Refused>> + Send;
}

impl Service for Cluster {
    async fn run(&self, job: Job) -> Result<Answer, Refused> {
        Cluster::run(self, job).await.map_err(Refused::from)
    }
}

/// Determines when requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Model {
    /// Closed loop: a client sends its next request when the previous one completes.
    Closed,
    /// Open loop: requests are sent at a fixed rate, regardless of outstanding responses.
    Open {
        /// Requests per second across all clients.
        rate: f64,
    },
}

/// Per-client limit on in-flight requests in the open-loop model. Further requests wait for a free slot.
pub const IN_FLIGHT_PER_CLIENT: usize = 8;
/// In the open-loop model, a request that falls this far behind schedule is dropped.
pub const NOT_SENT_AFTER: Duration = Duration::from_secs(30);

/// Live counters for a run.
#[derive(Debug, Default)]
pub struct Counters {
    /// Completed requests, including failures.
    pub done: AtomicU64,
    /// Failed requests.
    pub failed: AtomicU64,
    /// Total time that clients were blocked on the full verification queue, in microseconds.
    pub waited_for_checks_micros: AtomicU64,
}

/// State shared by all clients of a run.
pub struct Load<S> {
    pub service: Arc<S>,
    pub plan: Plan,
    pub pictures: Vec<Picture>,
    pub model: Model,
    /// Selects the responses to verify.
    pub verify: Verify,
    /// Queue of responses awaiting verification.
    pub queue: Queue,
    pub counters: Arc<Counters>,
    /// Set to `true` to stop sending requests.
    pub stop: watch::Receiver<bool>,
    /// Receives one record per request.
    pub records: mpsc::Sender<Record>,
    pub start: Moment,
    /// With `--op share`, generates and sends the requests instead of the plan's jobs.
    pub share: Option<Arc<Share>>,
}

pub struct Client<S> {
    number: u32,
    load: Arc<Load<S>>,
}

impl<S: Service> Client<S> {
    /// Creates the client with the given zero-based index.
    pub fn new(number: u32, load: Arc<Load<S>>) -> Self {
        Client { number, load }
    }
}

impl<S: Service> Actor for Client<S> {
    type Context = Context<Self>;
}

/// Makes a client send all its requests. Resolves when all have completed.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub struct SendAll;

impl<S: Service> Handler<SendAll> for Client<S> {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: SendAll, _: &mut Self::Context) -> Self::Result {
        let (load, number) = (self.load.clone(), self.number);
        Box::pin(async move {
            match load.model {
                Model::Closed => send_closed(load, number).await,
                Model::Open { rate } => send_open(load, number, rate).await,
            }
        })
    }
}

/// Runs a closed-loop client with one request in flight, or several with `--op share` so that recipients race for
/// views.
async fn send_closed<S: Service>(load: Arc<Load<S>>, number: u32) {
    let lanes = if load.share.is_some() { share::LANES } else { 1 };
    futures::future::join_all((0..lanes).map(|lane| send_in_turn(load.clone(), number, lane, lanes))).await;
}

/// Sends requests `first`, `first + step`, `first + 2 * step` and so on, one at a time.
async fn send_in_turn<S: Service>(load: Arc<Load<S>>, number: u32, first: u32, step: u32) {
    for turn in (first..load.plan.requests_each).step_by(step as usize) {
        if *load.stop.borrow() {
            return;
        }
        let planned = load.plan.request(number, turn);
        // Send from the thread pool to keep image copies off the actor thread.
        let sent = tokio::spawn(load.clone().send(planned, turn, None));
        let abort = sent.abort_handle();
        until_done_or_stopped(&load, async { drop(sent.await) }).await;
        abort.abort();
    }
}

async fn send_open<S: Service>(load: Arc<Load<S>>, number: u32, rate: f64) {
    let mut under_way = JoinSet::new();
    for turn in 0..load.plan.requests_each {
        let planned = load.plan.request(number, turn);
        let intended = load.start + Duration::from_secs_f64(planned.index as f64 / rate);
        let mut stop = load.stop.clone();
        let is_stopped = tokio::select! {
            () = tokio::time::sleep(intended.since(now())) => *load.stop.borrow(),
            _ = stop.wait_for(|stopped| *stopped) => true,
        };
        if is_stopped {
            break;
        }
        while under_way.len() >= IN_FLIGHT_PER_CLIENT && !*load.stop.borrow() {
            let time_left = (intended + NOT_SENT_AFTER).since(now());
            if tokio::time::timeout(time_left, under_way.join_next()).await.is_err() {
                break;
            }
        }
        if under_way.len() >= IN_FLIGHT_PER_CLIENT || now().since(intended) > NOT_SENT_AFTER {
            load.record_not_sent(&planned, intended).await;
        } else {
            under_way.spawn(load.clone().send(planned, turn, Some(intended)));
        }
    }
    until_done_or_stopped(&load, async { while under_way.join_next().await.is_some() {} }).await;
}

/// Awaits `work`. After a stop signal, `work` gets a one-second grace period and is then dropped.
async fn until_done_or_stopped<S>(load: &Load<S>, work: impl Future<Output = ()>) {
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

impl<S: Service> Load<S> {
    /// Sends one request, records the result and queues the response for verification. `intended` is the scheduled send
    /// time in the open-loop model, and `None` in the closed-loop model.
    async fn send(self: Arc<Self>, planned: Planned, turn: u32, intended: Option<Moment>) {
        if let Some(share) = self.share.clone() {
            return self.send_to_share(&share, planned, turn, intended).await;
        }
        let picture = &self.pictures[planned.picture];
        let job = Job {
            id: planned.id,
            image: picture.bytes.clone(),
            name: picture.name.clone(),
            work: planned.work.clone(),
        };
        let sent = now();
        let result = self.service.run(job).await;
        let finished = now();
        let mut record = self.record(&planned, intended.unwrap_or(sent), sent, finished);
        let answer = match result {
            Ok(answer) => {
                record.attempts = answer.attempts.iter().map(attempt_record).collect();
                let bytes_out = answer.image.len() as u64;
                record.outcome = Outcome::Answered { node: answer.node, job_time: answer.job_time, bytes_out };
                Some(answer.image)
            }
            Err(refused) => {
                record.attempts = refused.attempts.iter().map(attempt_record).collect();
                record.outcome = Outcome::Failed { reason: refused.reason, detail: refused.detail };
                self.counters.failed.fetch_add(1, Ordering::Relaxed);
                None
            }
        };
        self.counters.done.fetch_add(1, Ordering::Relaxed);
        let _ = self.records.send(record).await;
        if let Some(answer) = answer
            && self.verify.includes(planned.index, self.plan.total())
        {
            let check = Check { index: planned.index, work: planned.work, picture: picture.clone(), answer, key: None };
            let waited = self.queue.submit(check).await;
            self.counters.waited_for_checks_micros.fetch_add(waited.as_micros() as u64, Ordering::Relaxed);
        }
    }

    /// Like [`send`](Load::send), for `--op share`. A recipient may have to wait for the first image; that wait
    /// precedes the recorded send time.
    async fn send_to_share(&self, share: &Share, planned: Planned, turn: u32, intended: Option<Moment>) {
        let next = share.next(planned.client, turn).await;
        let sent = now();
        let result = match next {
            Ok(next) => share.send(next, &planned).await,
            Err(refused) => Err(refused),
        };
        let mut record = self.record(&planned, intended.unwrap_or(sent), sent, now());
        let mut to_check = None;
        match result {
            Ok(answered) => {
                let Answered { kind, node, job_time, bytes_in, bytes_out, attempts, check } = answered;
                (record.kind, record.bytes_in, to_check) = (kind, bytes_in, check);
                record.attempts = attempts.iter().map(attempt_record).collect();
                record.outcome = Outcome::Answered { node, job_time, bytes_out };
            }
            Err(refused) => {
                record.attempts = refused.attempts.iter().map(attempt_record).collect();
                record.outcome = Outcome::Failed { reason: refused.reason, detail: refused.detail };
                self.counters.failed.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.counters.done.fetch_add(1, Ordering::Relaxed);
        let _ = self.records.send(record).await;
        if let Some(ToCheck { sealed, picture, work, key }) = to_check
            && self.verify.includes(planned.index, self.plan.total())
        {
            let check = Check { index: planned.index, work, picture, answer: sealed, key };
            let waited = self.queue.submit(check).await;
            self.counters.waited_for_checks_micros.fetch_add(waited.as_micros() as u64, Ordering::Relaxed);
        }
    }

    /// Records an open-loop request that was dropped for being too late.
    async fn record_not_sent(&self, planned: &Planned, intended: Moment) {
        let at = now();
        self.counters.done.fetch_add(1, Ordering::Relaxed);
        self.counters.failed.fetch_add(1, Ordering::Relaxed);
        let _ = self.records.send(self.record(planned, intended, at, at)).await;
    }

    /// Returns a record with [`Outcome::NotSent`] and no attempts, for the caller to complete.
    fn record(&self, planned: &Planned, intended: Moment, sent: Moment, finished: Moment) -> Record {
        Record {
            index: planned.index,
            client: planned.client,
            kind: planned.work.operation().into(),
            picture: planned.picture,
            intended: intended.since(self.start),
            sent: sent.since(self.start),
            finished: finished.since(self.start),
            bytes_in: self.pictures[planned.picture].bytes.len() as u64,
            attempts: Vec::new(),
            outcome: Outcome::NotSent,
        }
    }
}

fn attempt_record(attempt: &Attempt) -> AttemptRecord {
    AttemptRecord {
        node: attempt.node,
        placed_by: attempt.placed_by,
        took: attempt.took,
        failure: attempt.failure.clone(),
    }
}

#[cfg(test)]
mod tests;
