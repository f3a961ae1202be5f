//! Executes the effects of the [`ClientCore`]. A call's attempts run in the caller's task, so dropping its future closes
//! their connections. Announcements, probes and the timer have their own tasks.

mod pool;
mod requests;
mod upload_body;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::future::{BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use image_cloud_base::time::{MonotonicTime, now};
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

type Request<'a> = BoxFuture<'a, Result<(), NodeRequestError>>;

pub(crate) struct Driver {
    /// Identifies this client to the nodes' job queues.
    pub client_id: String,
    pub pool: Arc<ConnectionPool>,
    state: Mutex<State>,
    settings: Arc<ClientSettings>,
    runtime: Handle,
    timer: Arc<Notify>,
    has_reported_wait: AtomicBool,
}

struct State {
    core: ClientCore,
    /// The nodes and the retry budget bound the effects for a caller that is not polled.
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
            timer: Arc::default(),
            has_reported_wait: AtomicBool::new(false),
        });
        driver.runtime.spawn(run_timer(Arc::downgrade(&driver), driver.timer.clone()));
        Ok(driver)
    }

    pub fn core(&self) -> MappedMutexGuard<'_, ClientCore> {
        MutexGuard::map(self.state.lock(), |state| &mut state.core)
    }

    pub fn step(self: &Arc<Self>, input: ClientInput) {
        self.step_locked(&mut self.state.lock(), input);
    }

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
        self.call(spec, |attempt| send(attempt.url)).await.0
    }

    /// Runs any call. `send` performs one attempt.
    pub async fn call<T: Send, F: Future<Output = Result<T, NodeRequestError>> + Send>(
        self: &Arc<Self>,
        spec: CallSpec,
        send: impl Fn(Attempt) -> F + Sync,
    ) -> (Result<(NodeUrl, T), CallFailure>, Box<CallOutcome>) {
        // The response bypasses `drive`, so that one compiled copy of it serves all types of calls.
        let response = Mutex::new(None);
        let outcome =
            self.drive(spec, &|attempt| send(attempt).map_ok(|value| *response.lock() = Some(value)).boxed()).await;
        let with_response = |url| (url, response.lock().take().expect("the successful attempt stored its response"));
        (outcome.result.clone().map(with_response), outcome)
    }

    async fn drive<'a>(
        self: &Arc<Self>,
        spec: CallSpec,
        send: &(dyn Fn(Attempt) -> Request<'a> + Sync),
    ) -> Box<CallOutcome> {
        let mut call = self.register(|id| ClientInput::Call(id, Box::new(spec)));
        let mut attempts = FuturesUnordered::new();
        let mut cancellers = Vec::new();
        loop {
            tokio::select! {
                biased;
                Some(effect) = call.effects.next() => match effect {
                    ClientEffect::Send(_, attempt) => {
                        let (request, canceller) = abortable(send(attempt.clone()));
                        cancellers.push((attempt.id, canceller));
                        attempts.push(request.map(|result| (attempt, result)));
                    }
                    ClientEffect::Cancel(_, id) => {
                        if let Some((_, canceller)) = cancellers.iter().find(|(open, _)| *open == id) {
                            canceller.abort();
                        }
                    }
                    ClientEffect::ReportWait(_, reason) if !self.has_reported_wait.swap(true, Ordering::Relaxed) => {
                        (self.settings.on_wait)(&reason.describe_wait());
                    }
                    ClientEffect::Finish(_, mut outcome) => {
                        // If the caller was not polled in time, the response to a small request may have arrived.
                        if outcome.result.is_err()
                            && outcome.attempts.is_empty()
                            && let Some(Some((Attempt { url, .. }, Ok(Ok(()))))) = attempts.next().now_or_never()
                        {
                            outcome.result = Ok(url);
                        }
                        return outcome;
                    }
                    _ => {}
                },
                Some((Attempt { id, url, .. }, result)) = attempts.next() => {
                    let Ok(result) = result else { continue };
                    self.step(ClientInput::Ended(call.id, id, result.inspect_err(|error| verbose!("{url}: {error}"))));
                }
                // Deadlines also hold if the runtime that created the client has stopped.
                () = async { sleep(Duration::from_secs(1)).await } => self.step(ClientInput::Time),
            }
        }
    }

    /// Probes the node, and resolves once its health is at least this bad.
    pub async fn wait_for(self: &Arc<Self>, url: &str, health: Health) {
        self.register(|id| ClientInput::Watch(id, url.into(), health)).effects.next().await;
    }

    /// Runs a request that cannot fail over. It times out after `limit`, or once the node's health is this bad.
    pub async fn run_until<T>(
        self: &Arc<Self>,
        url: &str,
        health: Health,
        limit: Duration,
        request: impl Future<Output = Result<T, NodeRequestError>>,
    ) -> Result<T, NodeRequestError> {
        let start = now();
        let give_up = async {
            sleep(self.settings.probe_interval.min(limit)).await;
            match timeout(limit.saturating_sub(now().since(start)), self.wait_for(url, health)).await {
                // Round down to a tenth of a second, for the error message.
                Ok(()) => Duration::from_millis(now().since(start).as_millis() as u64 / 100 * 100),
                Err(_) => limit,
            }
        };
        let result = tokio::select! {
            biased;
            result = request => result,
            waited = give_up => Err(NodeRequestError::Timeout(waited)),
        };
        self.step(ClientInput::Observed(url.into(), result.as_ref().map(drop).map_err(Clone::clone)));
        result
    }

    /// Effects are dispatched under the lock, which keeps them in order.
    fn step_locked(self: &Arc<Self>, state: &mut State, input: ClientInput) {
        if let ClientInput::Announced(id, _) = &input {
            state.announcements.remove(id);
        }
        let mut disconnected = Vec::new();
        for effect in state.core.step(now(), input) {
            match effect {
                ClientEffect::Announce(announcement) => {
                    state.announcements.insert(announcement.id, self.spawn(self.clone().announce(announcement)));
                }
                ClientEffect::Probe(probe) => {
                    disconnected.extend(self.pool.renew_if_moved(&probe.url));
                    self.spawn(requests::probe(self.pool.clone(), probe));
                }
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
        if let Some(due) = state.core.wake_at().filter(|due| state.timer_due.is_none_or(|set| *due < set)) {
            state.timer_due = Some(due);
            self.timer.notify_one();
        }
    }

    fn spawn(self: &Arc<Self>, request: impl Future<Output = ClientInput> + Send + 'static) -> AbortHandle {
        let driver = Arc::downgrade(self);
        self.runtime.spawn(request.map(move |input| driver.upgrade().map(|driver| driver.step(input)))).abort_handle()
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.timer.notify_one();
    }
}

async fn run_timer(driver: Weak<Driver>, changed: Arc<Notify>) {
    let fire = |driver: Arc<Driver>| {
        let mut state = driver.state.lock();
        if state.timer_due.is_some_and(|due| due <= now()) {
            driver.step_locked(&mut state, ClientInput::Time);
            state.timer_due = state.core.wake_at();
        }
        state.timer_due.map_or(Duration::MAX, |due| due.since(now()))
    };
    while let Some(delay) = driver.upgrade().map(fire) {
        let _ = timeout(delay, changed.notified()).await;
    }
}
