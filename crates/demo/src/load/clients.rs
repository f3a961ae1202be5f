//! Load-generating clients, one actor each.
//!
//! A client sends its planned requests in order, in one of two models:
//!
//! - **Closed loop:** it sends the next request when one finishes.
//! - **Open loop:** it sends each request at a scheduled time, without waiting for responses, and latency is measured
//!   from that time. A request also needs a *slot*, one of the permits that limit how many requests are in flight.
//!
//! The actor only decides when to send. Each request runs as a task on the thread pool, which keeps image copies off
//! the actors' thread. Whenever a request finishes or a wait ends, the actor calls `advance` to take its next step.
//!
//! After a stop signal, the client sends nothing more, and interrupts the requests that outlast a grace period.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, ActorFutureExt, AsyncContext, Context, Handler, Message, ResponseFuture, SpawnHandle, WrapFuture};
use futures::FutureExt;
use image_cloud_base::time::now;
use image_cloud_protocol::time::MonotonicTime;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::client_limits::SharedClientLimits;
use super::load_shape::ClientSchedule;
use super::request_plan::PlannedRequest;
use super::request_task::{LoadTestContext, LoadTestTarget, RequestArrivalModel};
use super::share_workload;

/// How long requests in flight may take to finish after a stop signal.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A client actor. `S` is the target of the load: the cluster, or a fake in tests.
pub(crate) struct LoadTestClient<S> {
    client_index: u32,
    load: Arc<LoadTestContext<S>>,
    limits: Arc<SharedClientLimits>,
    schedule: ClientSchedule,
    /// The position of the next request among this client's requests. `None` before the start and after the last one.
    next_sequence: Option<u32>,
    /// The requests in flight, by their index in the run.
    in_flight: BTreeMap<u64, InFlightRequest>,
    /// Set while the next request waits for its send time or for a slot.
    pending_send: Option<SpawnHandle>,
    /// The future that waits for the stop signal or, after the signal, the timer of the grace period.
    stop_watcher: Option<SpawnHandle>,
    /// One channel for each caller of [`SendAllRequests`]. Dropping the sender tells the caller that the client is
    /// done.
    waiters: Vec<oneshot::Sender<()>>,
}

struct InFlightRequest {
    /// The request's task runs only while this sender exists. `None` once the request has been interrupted.
    keep_alive: Option<oneshot::Sender<()>>,
}

impl InFlightRequest {
    fn interrupt(&mut self) {
        self.keep_alive = None;
    }
}

/// What a client has to send next.
enum NextRequest {
    ClosedLoop(PlannedRequest),
    OpenLoop { planned: PlannedRequest, due: MonotonicTime },
}

impl<S: LoadTestTarget> Actor for LoadTestClient<S> {
    type Context = Context<Self>;
}

/// Makes a client send all its requests. Resolves when each has an outcome.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub(crate) struct SendAllRequests;

/// The request with this index has been recorded, and its response queued for verification.
#[derive(Message)]
#[rtype(result = "()")]
struct RequestFinished(u64);

impl<S: LoadTestTarget> Handler<SendAllRequests> for LoadTestClient<S> {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: SendAllRequests, context: &mut Context<Self>) -> Self::Result {
        let (waiter, finished) = oneshot::channel();
        self.waiters.push(waiter);

        // If the client is already sending, another caller only waits for it to finish.
        let is_first_caller = self.waiters.len() == 1;
        if is_first_caller {
            self.next_sequence = Some(0);
            self.watch_stop_signal(context);
            self.delay_until_start(context);
            self.advance(context);
        }
        Box::pin(sender_dropped(finished))
    }
}

impl<S: LoadTestTarget> Handler<RequestFinished> for LoadTestClient<S> {
    type Result = ();

    fn handle(&mut self, RequestFinished(request_index): RequestFinished, context: &mut Context<Self>) {
        self.in_flight.remove(&request_index);
        self.advance(context);
    }
}

impl<S: LoadTestTarget> LoadTestClient<S> {
    /// Creates a client that shares `limits` with the other clients of the run.
    pub fn with_limits(client_index: u32, load: Arc<LoadTestContext<S>>, limits: Arc<SharedClientLimits>) -> Self {
        let schedule = limits.shape.schedule(client_index, load.plan.clients);
        LoadTestClient {
            client_index,
            load,
            limits,
            schedule,
            next_sequence: None,
            in_flight: BTreeMap::new(),
            pending_send: None,
            stop_watcher: None,
            waiters: Vec::new(),
        }
    }

    /// Holds a closed-loop client back until its start time. With `--ramp`, the clients start one after another.
    fn delay_until_start(&mut self, context: &mut Context<Self>) {
        // The client must not wait beyond the end of a timed run.
        let start_offset = self.limits.cap_at_duration(self.schedule.start_offset());
        let starts_at = self.load.start + start_offset;
        let delay = starts_at.since(now());
        if self.load.model == RequestArrivalModel::Closed && !delay.is_zero() {
            let timer = context.run_later(delay, |client, context| {
                client.pending_send = None;
                client.advance(context);
            });
            self.pending_send = Some(timer);
        }
    }

    /// Sends requests until the client has to wait or has none left. Notifies the waiters once all have finished.
    fn advance(&mut self, context: &mut Context<Self>) {
        self.send_until_blocked(context);
        self.notify_waiters_if_done(context);
    }

    fn send_until_blocked(&mut self, context: &mut Context<Self>) {
        if self.pending_send.is_some() {
            return;
        }
        while let Some(request) = self.plan_next_request() {
            match request {
                NextRequest::ClosedLoop(planned) => {
                    if self.in_flight.len() >= self.closed_loop_concurrency() {
                        // The client continues with this request when another one finishes.
                        return;
                    }
                    let due = None;
                    let slot = None;
                    self.send(planned, due, slot, context);
                }
                NextRequest::OpenLoop { planned, due } => {
                    // The client continues when this request has been sent or skipped.
                    self.send_when_due(planned, due, context);
                    return;
                }
            }
        }
        // No requests are left to send.
        self.next_sequence = None;
    }

    fn notify_waiters_if_done(&mut self, context: &mut Context<Self>) {
        let has_sent_all = self.next_sequence.is_none() && self.pending_send.is_none();
        if has_sent_all && self.in_flight.is_empty() {
            if let Some(watcher) = self.stop_watcher.take() {
                context.cancel_future(watcher);
            }
            // Dropping the senders wakes the waiters.
            self.waiters.clear();
        }
    }

    /// Returns how many requests the client keeps in flight in a closed loop.
    fn closed_loop_concurrency(&self) -> usize {
        // With `--op share`, the client is a user whose concurrent requests race for a limited number of views.
        if self.load.share.is_some() { share_workload::REQUESTS_IN_FLIGHT_PER_CLIENT as usize } else { 1 }
    }

    /// Returns the request at `next_sequence`, or `None` if the plan is exhausted, the run was stopped or its time is
    /// up. In an open loop, each call uses up one send time of the schedule.
    fn plan_next_request(&mut self) -> Option<NextRequest> {
        let load = &self.load;
        let sequence = self.next_sequence?;
        if sequence >= load.plan.requests_each || *load.stop.borrow() {
            return None;
        }

        let planned = load.plan.request(self.client_index, sequence);
        match load.model {
            RequestArrivalModel::Closed => {
                if self.limits.is_over(now().since(load.start)) {
                    return None;
                }
                Some(NextRequest::ClosedLoop(planned))
            }
            RequestArrivalModel::Open { rate } => {
                let due = load.start + self.schedule.take_next_arrival(rate);
                if self.limits.is_over(due.since(load.start)) {
                    return None;
                }
                Some(NextRequest::OpenLoop { planned, due })
            }
        }
    }

    /// Sends an open-loop request once it is due and has a slot, or skips it if it gets no slot in time.
    fn send_when_due(&mut self, planned: PlannedRequest, due: MonotonicTime, context: &mut Context<Self>) {
        let limits = self.limits.clone();
        let start = self.load.start;
        let wait_for_slot = async move { limits.take_slot(start, due).await };
        let pending_send = wait_for_slot
            .into_actor(self)
            .map(move |slot, client, context| client.send_or_skip(planned, due, slot, context));
        self.pending_send = Some(context.spawn(pending_send));
    }

    /// Continues with an open-loop request whose wait for a slot has ended.
    fn send_or_skip(
        &mut self,
        planned: PlannedRequest,
        due: MonotonicTime,
        slot: Option<OwnedSemaphorePermit>,
        context: &mut Context<Self>,
    ) {
        // If a stop signal arrived just as the wait ended, `stop_sending` has already cleared `pending_send`.
        let was_canceled = self.pending_send.is_none();
        if was_canceled {
            return;
        }
        self.pending_send = None;

        if slot.is_some() {
            self.send(planned, Some(due), slot, context);
        } else {
            self.skip(planned, due, context);
        }
        self.advance(context);
    }

    /// Starts the task of a request. Only an open-loop request has a `due` time and a `slot`.
    fn send(
        &mut self,
        planned: PlannedRequest,
        due: Option<MonotonicTime>,
        slot: Option<OwnedSemaphorePermit>,
        context: &mut Context<Self>,
    ) {
        self.increment_sequence();
        let request_index = planned.index;
        let (keep_alive, interrupted) = oneshot::channel();
        self.in_flight.insert(request_index, InFlightRequest { keep_alive: Some(keep_alive) });

        let load = self.load.clone();
        let limits = self.limits.clone();
        let actor = context.address();
        tokio::spawn(async move {
            let request = load.run_request(planned, due, &limits, sender_dropped(interrupted));
            // The actor must get `RequestFinished` even after a panic, or the run would never end.
            let _ = AssertUnwindSafe(request).catch_unwind().await;

            // Release these before waiting for the actor. Other requests need the slot, and `load` holds open the
            // channels for records and verification, which must close before the run can end.
            drop(slot);
            drop(load);
            // The actor outlives its requests, so this fails only if the whole actor system has stopped.
            let _ = actor.send(RequestFinished(request_index)).await;
        });
    }

    /// Records an open-loop request as not sent. The actor handles no messages until the record is queued.
    fn skip(&mut self, planned: PlannedRequest, due: MonotonicTime, context: &mut Context<Self>) {
        self.increment_sequence();
        let load = self.load.clone();
        let limits = self.limits.clone();
        let record = async move { load.record_not_sent(&planned, due, &limits).await };
        context.wait(record.into_actor(self));
    }

    fn increment_sequence(&mut self) {
        if let Some(sequence) = &mut self.next_sequence {
            *sequence += 1;
        }
    }

    fn watch_stop_signal(&mut self, context: &mut Context<Self>) {
        let mut stop = self.load.stop.clone();
        // The result is `false` if the channel closes without a stop signal.
        let signal = async move { stop.wait_for(|stopped| *stopped).await.is_ok() };
        let watcher = signal.into_actor(self).map(|is_stopped, client, context| {
            if is_stopped {
                client.stop_sending(context);
            }
        });
        self.stop_watcher = Some(context.spawn(watcher));
    }

    /// Cancels the request that is waiting to be sent, and starts the grace period for those in flight.
    fn stop_sending(&mut self, context: &mut Context<Self>) {
        if let Some(pending_send) = self.pending_send.take() {
            context.cancel_future(pending_send);
        }
        let timer = context.run_later(STOP_GRACE_PERIOD, |client, _| client.interrupt_requests());
        self.stop_watcher = Some(timer);
        self.advance(context);
    }

    /// Interrupts all requests in flight. Each stays in `in_flight` until its task has recorded the interruption.
    fn interrupt_requests(&mut self) {
        for request in self.in_flight.values_mut() {
            request.interrupt();
        }
    }
}

/// Waits until the sender of a channel is dropped.
async fn sender_dropped(receiver: oneshot::Receiver<()>) {
    let _ = receiver.await;
}

#[cfg(test)]
mod tests;
