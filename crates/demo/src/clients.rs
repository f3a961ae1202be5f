//! The clients of the load, one actor each. In the closed model a client sends its next request when the last one is answered. In the open
//! model it sends by the clock, and a latency counts from the planned time of the send.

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

/// The receiver of the requests: the cluster, or a stand-in for it in tests.
pub trait Service: Send + Sync + 'static {
    /// Runs one logical request with all its attempts.
    fn run(&self, job: Job) -> impl Future<Output = Result<Answer, Refused>> + Send;
}

impl Service for Cluster {
    async fn run(&self, job: Job) -> Result<Answer, Refused> {
        Cluster::run(self, job).await.map_err(Refused::from)
    }
}

/// When requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Model {
    /// A client sends its next request after the answer to the last one.
    Closed,
    /// Requests are sent at a fixed rate, whether or not earlier ones are answered.
    Open {
        /// Requests per second of all clients together.
        rate: f64,
    },
}

/// How many requests one client may have in flight in the open model. With this many in flight, a request that is due has to wait.
pub const IN_FLIGHT_PER_CLIENT: usize = 8;
/// How late a request of the open model may be. A later one is not sent at all.
pub const NOT_SENT_AFTER: Duration = Duration::from_secs(30);

/// Counters that grow while the run goes on.
#[derive(Debug, Default)]
pub struct Counters {
    /// Requests that have a result, whether an answer or a failure.
    pub done: AtomicU64,
    /// Requests among them that got no answer.
    pub failed: AtomicU64,
    /// How long clients had to wait for room in the queue of the checks, in microseconds.
    pub waited_for_checks_micros: AtomicU64,
}

/// The state that all clients of a run share.
pub struct Load<S> {
    pub service: Arc<S>,
    pub plan: Plan,
    pub pictures: Vec<Picture>,
    /// When the clients send.
    pub model: Model,
    /// Which answers are checked.
    pub verify: Verify,
    /// Takes the answers to check.
    pub queue: Queue,
    pub counters: Arc<Counters>,
    /// Becomes true when the clients shall send no more requests.
    pub stop: watch::Receiver<bool>,
    /// Takes the record of each request.
    pub records: mpsc::Sender<Record>,
    pub start: Moment,
    /// Only with `--op share`: chooses and sends the requests, in place of the plan's jobs.
    pub share: Option<Arc<Share>>,
}

pub struct Client<S> {
    number: u32,
    load: Arc<Load<S>>,
}

impl<S: Service> Client<S> {
    /// Makes the client with this number, which counts from 0.
    pub fn new(number: u32, load: Arc<Load<S>>) -> Self {
        Client { number, load }
    }
}

impl<S: Service> Actor for Client<S> {
    type Context = Context<Self>;
}

/// Tells a client to send all its requests. The reply comes when each request has a result.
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

/// In the closed model a client has one request in flight. With `--op share` it has a few, so that readers race for views.
async fn send_closed<S: Service>(load: Arc<Load<S>>, number: u32) {
    let lanes = if load.share.is_some() { share::LANES } else { 1 };
    futures::future::join_all((0..lanes).map(|lane| send_in_turn(load.clone(), number, lane, lanes))).await;
}

/// Sends the requests `first`, `first + step`, `first + 2 * step` and so on, one after the other.
async fn send_in_turn<S: Service>(load: Arc<Load<S>>, number: u32, first: u32, step: u32) {
    for turn in (first..load.plan.requests_each).step_by(step as usize) {
        if *load.stop.borrow() {
            return;
        }
        let planned = load.plan.request(number, turn);
        // Send on the thread pool, so that the actors' thread never copies pictures.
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

/// Waits for `work`. After a stop, `work` gets one more second and is then dropped.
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
    /// Sends one request, records its result and hands its answer to the checks. `intended` is the planned time in the open model. It is
    /// `None` in the closed model, where a request is due when it is sent.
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

    /// The counterpart of [`send`](Load::send) for `--op share`. A reader may have to wait for the first picture; its request counts as
    /// sent only after this wait.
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

    /// Records that a request of the open model was not sent in time.
    async fn record_not_sent(&self, planned: &Planned, intended: Moment) {
        let at = now();
        self.counters.done.fetch_add(1, Ordering::Relaxed);
        self.counters.failed.fetch_add(1, Ordering::Relaxed);
        let _ = self.records.send(self.record(planned, intended, at, at)).await;
    }

    /// Returns a record with the outcome [`Outcome::NotSent`] and no attempts. The caller fills in the rest.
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
