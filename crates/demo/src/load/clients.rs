//! Load-generating clients, one actor each.
//!
//! An actor owns its sequence of requests, their pacing, and the requests that are open. In the closed-loop model, it
//! sends the next request when one finishes. In the open-loop model, a timer sends on a fixed schedule, and latency is
//! measured from the scheduled time. Each request runs as a task on the thread pool, which keeps image copies off the
//! actors' thread.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, ActorFutureExt, AsyncContext, Context, Handler, Message, ResponseFuture, SpawnHandle, WrapFuture};
use futures::FutureExt;
use image_cloud_base::time::{MonotonicTime, now};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::client_limits::{MAX_IN_FLIGHT_PER_CLIENT, SharedClientLimits};
use super::load_shape::ClientSchedule;
use super::request_plan::PlannedRequest;
use super::request_task::{LoadTestContext, LoadTestTarget, RequestArrivalModel};
use super::share_workload;

/// How long open requests may take to finish after a stop signal.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A client actor.
pub struct LoadTestClient<S> {
    index: u32,
    load: Arc<LoadTestContext<S>>,
    limits: Arc<SharedClientLimits>,
    schedule: ClientSchedule,
    /// The sequence number of the next request, or `None` after the last.
    next_sequence: Option<u32>,
    /// The open requests by index. Dropping a sender interrupts its request.
    open: BTreeMap<u64, oneshot::Sender<()>>,
    /// What the next request is waiting for: its time or a free slot.
    pacing: Option<SpawnHandle>,
    /// Waits for the stop signal, and then for the grace period.
    stopping: Option<SpawnHandle>,
    /// Dropped when the last request has finished.
    waiters: Vec<oneshot::Sender<()>>,
}

impl<S: LoadTestTarget> Actor for LoadTestClient<S> {
    type Context = Context<Self>;
}

/// Makes a client send all its requests. Resolves when each has an outcome.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub struct SendAllRequests;

/// The request with this index has been recorded, and its response queued for verification.
#[derive(Message)]
#[rtype(result = "()")]
struct RequestFinished(u64);

impl<S: LoadTestTarget> Handler<SendAllRequests> for LoadTestClient<S> {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: SendAllRequests, context: &mut Context<Self>) -> Self::Result {
        let (waiter, finished) = oneshot::channel();
        self.waiters.push(waiter);
        if self.waiters.len() == 1 {
            self.next_sequence = Some(0);
            self.watch_stop_signal(context);
            self.wait_for_start(context);
            self.advance(context);
        }
        Box::pin(finished.map(drop))
    }
}

impl<S: LoadTestTarget> Handler<RequestFinished> for LoadTestClient<S> {
    type Result = ();

    fn handle(&mut self, RequestFinished(index): RequestFinished, context: &mut Context<Self>) {
        self.open.remove(&index);
        self.advance(context);
    }
}

impl<S: LoadTestTarget> LoadTestClient<S> {
    /// Creates the client with the given zero-based index.
    pub fn new(client_index: u32, load: Arc<LoadTestContext<S>>) -> Self {
        Self::with_limits(client_index, load, SharedClientLimits::new(None, MAX_IN_FLIGHT_PER_CLIENT))
    }

    /// Creates a client that shares `limits` with the other clients of the run.
    pub fn with_limits(client_index: u32, load: Arc<LoadTestContext<S>>, limits: Arc<SharedClientLimits>) -> Self {
        let (open, waiters) = (BTreeMap::new(), Vec::new());
        let (index, schedule) = (client_index, limits.shape.schedule(client_index, load.plan.clients));
        let (next_sequence, pacing, stopping) = (None, None, None);
        LoadTestClient { index, load, limits, schedule, next_sequence, open, pacing, stopping, waiters }
    }

    /// Holds a closed-loop client back until its turn in the ramp.
    fn wait_for_start(&mut self, context: &mut Context<Self>) {
        let delay = (self.load.start + self.limits.clamp(self.schedule.start())).since(now());
        if self.load.model == RequestArrivalModel::Closed && !delay.is_zero() {
            self.pacing = Some(context.run_later(delay, |client, context| {
                client.pacing = None;
                client.advance(context);
            }));
        }
    }

    fn watch_stop_signal(&mut self, context: &mut Context<Self>) {
        let mut stop = self.load.stop.clone();
        let signal = async move { stop.wait_for(|stopped| *stopped).await.is_ok() };
        let stop_sending = |is_stopped, client: &mut Self, context: &mut Context<Self>| {
            if is_stopped {
                client.pacing.take().map(|handle| context.cancel_future(handle));
                let interrupt = |client: &mut Self, _: &mut Context<Self>| {
                    client.open.values_mut().for_each(|sender| *sender = oneshot::channel().0);
                };
                client.stopping = Some(context.run_later(STOP_GRACE_PERIOD, interrupt));
                client.advance(context);
            }
        };
        self.stopping = Some(context.spawn(signal.into_actor(self).map(stop_sending)));
    }

    /// Sends the requests that are due, and reports completion after the last one.
    fn advance(&mut self, context: &mut Context<Self>) {
        // With `--op share`, several requests of one recipient race for its views.
        let lanes = if self.load.share.is_some() { share_workload::REQUESTS_IN_FLIGHT_PER_CLIENT } else { 1 };
        while self.pacing.is_none() {
            let Some((planned, due)) = self.next_request() else { break };
            match due {
                None if self.open.len() >= lanes as usize => break,
                None => self.send(planned, None, context),
                Some(due) => self.pace(planned, due, context),
            }
        }
        if self.next_sequence.is_none() && self.open.is_empty() && self.pacing.is_none() {
            self.stopping.take().map(|handle| context.cancel_future(handle));
            self.waiters.clear();
        }
    }

    /// Returns the next request, with its scheduled time in an open loop. Ends the sequence if there is none.
    fn next_request(&mut self) -> Option<(PlannedRequest, Option<MonotonicTime>)> {
        let load = &self.load;
        let sequence =
            self.next_sequence.take().filter(|next| *next < load.plan.requests_each && !*load.stop.borrow())?;
        let planned = load.plan.request(self.index, sequence);
        let due = match load.model {
            RequestArrivalModel::Closed => None,
            RequestArrivalModel::Open { rate } => Some(load.start + self.schedule.next_arrival(rate)),
        };
        self.next_sequence = (!self.limits.is_over(due.unwrap_or_else(now).since(load.start))).then_some(sequence);
        self.next_sequence.map(|_| (planned, due))
    }

    /// Sends an open-loop request once it is due and has a slot, or records that it could not be sent in time.
    fn pace(&mut self, planned: PlannedRequest, due: MonotonicTime, context: &mut Context<Self>) {
        let (limits, start) = (self.limits.clone(), self.load.start);
        let slot = async move { limits.take_slot(start, due).await };
        let proceed = move |slot: Option<_>, client: &mut Self, context: &mut Context<Self>| {
            // A stop signal may have canceled the wait just as it ended.
            if client.pacing.take().is_none() {
                return;
            }
            match slot {
                Some(slot) => client.send(planned, Some((due, slot)), context),
                None => {
                    client.next_sequence = client.next_sequence.map(|sequence| sequence + 1);
                    let (load, limits) = (client.load.clone(), client.limits.clone());
                    context.wait(async move { load.record_not_sent(&planned, due, &limits).await }.into_actor(client));
                }
            }
            client.advance(context);
        };
        self.pacing = Some(context.spawn(slot.into_actor(self).map(proceed)));
    }

    fn send(
        &mut self,
        planned: PlannedRequest,
        schedule: Option<(MonotonicTime, OwnedSemaphorePermit)>,
        context: &mut Context<Self>,
    ) {
        self.next_sequence = self.next_sequence.map(|sequence| sequence + 1);
        let (index, (interrupt, interrupted)) = (planned.index, oneshot::channel());
        self.open.insert(index, interrupt);
        let (load, limits, actor) = (self.load.clone(), self.limits.clone(), context.address());
        tokio::spawn(async move {
            let (due, slot) = schedule.unzip();
            // Even a bug in recording the request must not keep the run from ending.
            let _ =
                AssertUnwindSafe(load.run_request(planned, due, &limits, interrupted.map(drop))).catch_unwind().await;
            drop((slot, load));
            // The actor outlives its requests, unless the whole system has stopped.
            let _ = actor.send(RequestFinished(index)).await;
        });
    }
}

#[cfg(test)]
mod tests;
