//! Executes the effects of the [`ClientCore`]. A call's attempts run in the caller's task, so dropping its future
//! closes their connections. Announcements, probes and the timer have their own tasks.
//!
//! A *call* is one logical request, and an *attempt* sends it to one node. An *announcement* describes image jobs to a
//! node, and a *probe* checks whether a node responds. A *watch* waits for a node to become unhealthy.

mod pool;
mod requests;
mod upload_body;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::future::{Aborted, BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use image_cloud_base::time::now;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use self::pool::ConnectionPool;
pub(crate) use self::requests::parse_node_report;
use super::client_core::{
    Attempt, CallFailure, CallId, CallKind, CallOutcome, CallSpec, ClientCore, ClientEffect, ClientInput, ExchangeId,
    Health, NodeUrl, RetryRules,
};
use super::error::{ClientError, NodeRequestError};
use super::request_signer::new_request_id;
use super::settings::ClientSettings;

/// A waiting call wakes the core at this interval. The timer task normally does that, but it stops if the runtime that
/// created the client shuts down, and the call's deadline must still hold.
const FALLBACK_TIMER_INTERVAL: Duration = Duration::from_secs(1);

type AttemptFuture<'a> = BoxFuture<'a, Result<(), NodeRequestError>>;

pub(crate) struct Driver {
    /// Identifies this client to the nodes' job queues.
    pub client_id: String,
    pub pool: Arc<ConnectionPool>,
    state: Mutex<State>,
    settings: Arc<ClientSettings>,
    runtime: Handle,
    /// Wakes the timer task when its due time moves earlier, or when the driver is dropped.
    timer_changed: Arc<Notify>,
    has_reported_wait: AtomicBool,
}

struct State {
    core: ClientCore,
    /// The channel to each caller's task. It needs no bound even if the caller is not polled, because the number of
    /// nodes and the retry budget limit a call's effects.
    callers: BTreeMap<CallId, UnboundedSender<ClientEffect>>,
    announcements: BTreeMap<ExchangeId, AbortHandle>,
    timer_due: Option<MonotonicTime>,
}

/// A call, a watch or a download, which the core forgets when this is dropped.
pub(crate) struct Registration {
    pub id: CallId,
    driver: Arc<Driver>,
    effects: UnboundedReceiver<ClientEffect>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.driver.state.lock();
        // A finished call has already been removed, and the core has forgotten it.
        if state.callers.remove(&self.id).is_some() {
            self.driver.step_locked(&mut state, ClientInput::Dropped(self.id));
        }
    }
}

impl Driver {
    pub fn start(settings: Arc<ClientSettings>, runtime: Handle) -> Result<Arc<Driver>, ClientError> {
        let pool = Arc::new(ConnectionPool::new(settings.clone())?);
        let core = ClientCore::new(settings.clone(), rand::random());
        let state =
            Mutex::new(State { core, callers: BTreeMap::new(), announcements: BTreeMap::new(), timer_due: None });
        let driver = Arc::new(Driver {
            client_id: new_request_id().to_string(),
            pool,
            state,
            settings,
            runtime,
            timer_changed: Arc::default(),
            has_reported_wait: AtomicBool::new(false),
        });
        driver.runtime.spawn(run_timer(Arc::downgrade(&driver), driver.timer_changed.clone()));
        Ok(driver)
    }

    pub fn core(&self) -> MappedMutexGuard<'_, ClientCore> {
        MutexGuard::map(self.state.lock(), |state| &mut state.core)
    }

    pub fn step(self: &Arc<Self>, input: ClientInput) {
        self.step_locked(&mut self.state.lock(), input);
    }

    /// Passes an input with a new ID to the core. The registration receives the effects for that ID.
    pub fn register(self: &Arc<Self>, input: impl FnOnce(CallId) -> ClientInput) -> Registration {
        let (sender, effects) = unbounded();
        let mut state = self.state.lock();
        let id = state.core.next_id();
        state.callers.insert(id, sender);
        self.step_locked(&mut state, input(id));
        Registration { id, driver: self.clone(), effects }
    }

    /// Runs a small request, and returns its first successful response and the node that sent it.
    pub async fn request<T: Send, F: Future<Output = Result<T, NodeRequestError>> + Send>(
        self: &Arc<Self>,
        rules: RetryRules,
        preferred: Option<NodeUrl>,
        send: impl Fn(NodeUrl) -> F + Sync,
    ) -> Result<(NodeUrl, T), CallFailure> {
        let spec = CallSpec { kind: CallKind::Request, rules, started_at: now(), preferred };
        let (result, _outcome) = self.call(spec, |attempt| send(attempt.url)).await;
        result
    }

    /// Runs any call. `send` performs one attempt.
    pub async fn call<T: Send, F: Future<Output = Result<T, NodeRequestError>> + Send>(
        self: &Arc<Self>,
        spec: CallSpec,
        send: impl Fn(Attempt) -> F + Sync,
    ) -> (Result<(NodeUrl, T), CallFailure>, Box<CallOutcome>) {
        // The successful attempt stores its response here. `drive` thus need not know the type, and is compiled once.
        let response = Mutex::new(None);
        let store_response = |value| *response.lock() = Some(value);
        let send_and_store = |attempt| send(attempt).map_ok(store_response).boxed();
        let outcome = self.drive(spec, &send_and_store).await;

        let result = match outcome.result.clone() {
            Ok(url) => {
                let value = response.lock().take().expect("the successful attempt stored its response");
                Ok((url, value))
            }
            Err(failure) => Err(failure),
        };
        (result, outcome)
    }

    /// Starts and cancels a call's attempts as the core directs, and reports their results, until the call finishes.
    async fn drive<'a>(
        self: &Arc<Self>,
        spec: CallSpec,
        send: &(dyn Fn(Attempt) -> AttemptFuture<'a> + Sync),
    ) -> Box<CallOutcome> {
        let mut call = self.register(|id| ClientInput::Call(id, Box::new(spec)));
        let mut open_attempts = FuturesUnordered::new();
        let mut cancellers = Vec::new();
        loop {
            tokio::select! {
                biased;
                Some(effect) = call.effects.next() => match effect {
                    ClientEffect::Send(_, attempt) => {
                        let (request, canceller) = abortable(send(attempt.clone()));
                        cancellers.push((attempt.id, canceller));
                        open_attempts.push(request.map(|result_or_aborted| (attempt, result_or_aborted)));
                    }
                    ClientEffect::Cancel(_, id) => {
                        if let Some((_, canceller)) = cancellers.iter().find(|(attempt_id, _)| *attempt_id == id) {
                            canceller.abort();
                        }
                    }
                    ClientEffect::ReportWait(_, reason) => self.report_first_wait(&reason),
                    ClientEffect::Finish(_, mut outcome) => {
                        if !may_use_late_response(&outcome) {
                            return outcome;
                        }
                        let already_ended = open_attempts.next().now_or_never().flatten();
                        let Some((attempt, result_or_aborted)) = already_ended else { return outcome };
                        let has_succeeded = result_or_aborted.is_ok_and(|result| result.is_ok());
                        if has_succeeded {
                            outcome.result = Ok(attempt.url);
                        }
                        return outcome;
                    }
                    // These effects run in their own tasks, and are never sent to a caller.
                    ClientEffect::Announce(_) | ClientEffect::Probe(_) => {}
                },
                Some((Attempt { id, url, .. }, result_or_aborted)) = open_attempts.next() => {
                    let result = match result_or_aborted {
                        Ok(result) => result,
                        // The core has cancelled the attempt, and expects no result.
                        Err(Aborted) => continue,
                    };
                    if let Err(error) = &result {
                        verbose!("{url}: {error}");
                    }
                    self.step(ClientInput::Ended(call.id, id, result));
                }
                // The `async` block creates the timer only if this branch is polled.
                () = async { sleep(FALLBACK_TIMER_INTERVAL).await } => self.step(ClientInput::Time),
            }
        }
    }

    /// Tells the user why a call is waiting, but only once per client.
    fn report_first_wait(&self, reason: &NodeRequestError) {
        let was_reported = self.has_reported_wait.swap(true, Ordering::Relaxed);
        if !was_reported {
            (self.settings.on_wait)(&reason.describe_wait());
        }
    }

    /// Probes the node, and resolves once its health is `health` or worse.
    pub async fn wait_until_unhealthy(self: &Arc<Self>, url: &str, health: Health) {
        let mut watch = self.register(|id| ClientInput::Watch(id, url.into(), health));
        // The only effect of a watch is its end.
        watch.effects.next().await;
    }

    /// Runs a request that cannot fail over. It times out after `limit`, or once the node is at `health` or worse.
    pub async fn run_while_healthy<T>(
        self: &Arc<Self>,
        url: &str,
        health: Health,
        limit: Duration,
        request: impl Future<Output = Result<T, NodeRequestError>>,
    ) -> Result<T, NodeRequestError> {
        let start = now();
        let give_up = async {
            // A request that ends within one probe interval causes no probes.
            sleep(self.settings.probe_interval.min(limit)).await;
            let time_left = limit.saturating_sub(now().since(start));
            match timeout(time_left, self.wait_until_unhealthy(url, health)).await {
                // The node became unhealthy first. The time is rounded because it appears in the error message.
                Ok(()) => round_down_to_tenth_of_second(now().since(start)),
                Err(_) => limit,
            }
        };
        let result = tokio::select! {
            biased;
            result = request => result,
            waited = give_up => Err(NodeRequestError::Timeout(waited)),
        };
        let observed = match &result {
            Ok(_) => Ok(()),
            Err(error) => Err(error.clone()),
        };
        self.step(ClientInput::Observed(url.into(), observed));
        result
    }

    /// Steps the core and dispatches its effects. Both happen under the lock, which keeps the effects in order.
    fn step_locked(self: &Arc<Self>, state: &mut State, input: ClientInput) {
        if let ClientInput::Announced(id, _) = &input {
            state.announcements.remove(id);
        }
        let mut disconnected = Vec::new();
        for effect in state.core.step(now(), input) {
            match effect {
                ClientEffect::Announce(announcement) => {
                    let id = announcement.id;
                    let task = self.spawn(self.clone().announce(announcement));
                    state.announcements.insert(id, task);
                }
                ClientEffect::Probe(probe) => {
                    // A node may seem silent because this computer's address has changed.
                    let affected_nodes = self.pool.reconnect_if_address_changed(&probe.url);
                    disconnected.extend(affected_nodes);
                    self.spawn(requests::probe(self.pool.clone(), probe));
                }
                // A request without a call is an announcement.
                ClientEffect::Cancel(None, id) => {
                    if let Some(task) = state.announcements.remove(&id) {
                        task.abort();
                    }
                }
                ClientEffect::Send(call, _)
                | ClientEffect::Cancel(Some(call), _)
                | ClientEffect::ReportWait(call, _) => {
                    if let Some(caller) = state.callers.get(&call) {
                        let _ = caller.unbounded_send(effect);
                    }
                }
                ClientEffect::Finish(call, _) => {
                    if let Some(caller) = state.callers.remove(&call) {
                        let _ = caller.unbounded_send(effect);
                    }
                }
            }
        }

        if !disconnected.is_empty() {
            self.step_locked(state, ClientInput::Disconnected(disconnected));
        }
        if let Some(due) = state.core.wake_at()
            && state.timer_due.is_none_or(|scheduled| due < scheduled)
        {
            state.timer_due = Some(due);
            self.timer_changed.notify_one();
        }
    }

    /// Runs a request in its own task, and passes its result to the core if the driver still exists.
    fn spawn(self: &Arc<Self>, request: impl Future<Output = ClientInput> + Send + 'static) -> AbortHandle {
        let driver = Arc::downgrade(self);
        let task = request.map(move |input| {
            if let Some(driver) = driver.upgrade() {
                driver.step(input);
            }
        });
        self.runtime.spawn(task).abort_handle()
    }

    /// Steps the core if the timer is due, and returns the time until it is due next.
    fn fire_timer_if_due(self: &Arc<Self>) -> Duration {
        let mut state = self.state.lock();
        if state.timer_due.is_some_and(|due| due <= now()) {
            self.step_locked(&mut state, ClientInput::Time);
            state.timer_due = state.core.wake_at();
        }
        state.timer_due.map_or(Duration::MAX, |due| due.since(now()))
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.timer_changed.notify_one();
    }
}

/// Whether a response that the core has not seen may still turn a failed call into a success. There can be such a
/// response if the caller's task was not polled in time, so that the core timed the call out.
fn may_use_late_response(outcome: &CallOutcome) -> bool {
    // Only an image job's outcome lists its attempts. That list would still show the successful attempt as failed.
    let is_image_job = !outcome.attempts.is_empty();
    outcome.result.is_err() && !is_image_job
}

fn round_down_to_tenth_of_second(duration: Duration) -> Duration {
    Duration::from_millis(duration.as_millis() as u64 / 100 * 100)
}

/// Wakes the core whenever it is due, until the driver is dropped. The task holds no strong reference while it sleeps.
async fn run_timer(driver: Weak<Driver>, timer_changed: Arc<Notify>) {
    loop {
        let delay = match driver.upgrade() {
            Some(driver) => driver.fire_timer_if_due(),
            None => return,
        };
        // Sleep until the timer is due, or until its due time changes.
        let _ = timeout(delay, timer_changed.notified()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_wait_is_rounded_down() {
        assert_eq!(round_down_to_tenth_of_second(Duration::from_millis(2379)), Duration::from_millis(2300));
    }

    #[tokio::test]
    async fn only_the_first_wait_of_a_client_is_reported() {
        static REPORTS: Mutex<Vec<String>> = Mutex::new(Vec::new());
        let mut settings = ClientSettings::new(Vec::new(), 0);
        settings.on_wait = |reason| REPORTS.lock().push(reason.to_owned());
        let driver = Driver::start(Arc::new(settings), Handle::current()).unwrap();
        for seconds in [2, 3] {
            driver.report_first_wait(&NodeRequestError::Timeout(Duration::from_secs(seconds)));
        }
        assert_eq!(*REPORTS.lock(), ["no response within 2000 ms"]);
    }
}
