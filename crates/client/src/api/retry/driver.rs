//! Executes the effects of a [`CallState`] within the caller's task. Ending a call drops its open attempts, which
//! closes their connections.

use std::collections::BTreeMap;
use std::future::{Ready, ready};
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::{BoxFuture, Fuse, FusedFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use image_cloud_base::time::{MonotonicTime, now};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::budget::RetryBudget;
use super::call::{CallEffect, CallEnvironment, CallFailure, CallInput, CallState, RetryRules};
use super::monitor::{LivenessMonitor, NodeWatch};
use super::silence_detector::{Liveness, NodeUrl};
use super::upload::Upload;
use crate::api::error::NodeRequestError;
use crate::api::settings::ClientSettings;

type NodeRequest<'a, T> = BoxFuture<'a, Result<T, NodeRequestError>>;

/// Runs a client's calls, and holds the state that they share.
pub(crate) struct RetryDriver {
    pub monitor: LivenessMonitor,
    rng: Mutex<StdRng>,
    budget: Mutex<RetryBudget>,
    /// When an attempt at each node last lost to its hedge.
    overtaken_at: Mutex<BTreeMap<NodeUrl, MonotonicTime>>,
    on_wait: fn(&str),
    has_reported_wait: AtomicBool,
}

/// What an upload adds to an ordinary call.
pub(crate) struct UploadHooks<'a> {
    /// Each attempt waits for room in the window, and must then [take](Upload::take) its transfer before it is polled.
    pub upload: &'a Upload,
    /// Resolves if the job should move to another node, and has reserved room for that.
    pub better_node: BoxFuture<'a, NodeUrl>,
}

/// Selects the preferred candidate, for calls that any node can serve.
pub(crate) fn select_first(candidates: Vec<NodeUrl>) -> Ready<Result<NodeUrl, NodeRequestError>> {
    ready(candidates.into_iter().next().ok_or(NodeRequestError::NoNode))
}

impl RetryDriver {
    pub fn new(settings: &ClientSettings, monitor: LivenessMonitor) -> Self {
        RetryDriver {
            monitor,
            rng: Mutex::new(StdRng::seed_from_u64(settings.seed)),
            budget: Mutex::default(),
            overtaken_at: Mutex::default(),
            on_wait: settings.on_wait,
            has_reported_wait: AtomicBool::new(false),
        }
    }

    /// Runs a call, and returns its first successful response and the node that sent it. For each attempt, `select`
    /// chooses one of the candidates, and `send` performs the request.
    pub async fn run<T: Send, Selection, Attempt>(
        &self,
        rules: RetryRules,
        nodes: &[NodeUrl],
        preferred: Option<NodeUrl>,
        select: impl Fn(Vec<NodeUrl>) -> Selection + Sync,
        send: impl Fn(NodeUrl) -> Attempt + Sync,
    ) -> Result<(NodeUrl, T), CallFailure>
    where
        Selection: Future<Output = Result<NodeUrl, NodeRequestError>> + Send,
        Attempt: Future<Output = Result<T, NodeRequestError>> + Send,
    {
        self.run_with_hooks(rules, nodes, preferred, None, select, send).await
    }

    /// Like [`run`](Self::run), for a call that may be an upload.
    pub async fn run_with_hooks<T: Send, Selection, Attempt>(
        &self,
        rules: RetryRules,
        nodes: &[NodeUrl],
        preferred: Option<NodeUrl>,
        hooks: Option<UploadHooks<'_>>,
        select: impl Fn(Vec<NodeUrl>) -> Selection + Sync,
        send: impl Fn(NodeUrl) -> Attempt + Sync,
    ) -> Result<(NodeUrl, T), CallFailure>
    where
        Selection: Future<Output = Result<NodeUrl, NodeRequestError>> + Send,
        Attempt: Future<Output = Result<T, NodeRequestError>> + Send,
    {
        // The response bypasses `drive`, so that one compiled copy of it serves all types of calls.
        let response = Mutex::new(None);
        let select = |candidates| select(candidates).boxed();
        let send = |url| send(url).map_ok(|value| *response.lock() = Some(value)).boxed();
        let url = self.drive(rules, nodes, preferred, hooks, &select, &send).await?;
        Ok((url, response.lock().take().expect("the successful attempt stored its response")))
    }

    /// Executes a call until an attempt succeeds, and returns that attempt's node. No other attempt is polled after it.
    async fn drive<'a>(
        &self,
        rules: RetryRules,
        nodes: &[NodeUrl],
        preferred: Option<NodeUrl>,
        hooks: Option<UploadHooks<'_>>,
        select: &(dyn Fn(Vec<NodeUrl>) -> NodeRequest<'a, NodeUrl> + Sync),
        send: &(dyn Fn(NodeUrl) -> NodeRequest<'a, ()> + Sync),
    ) -> Result<NodeUrl, CallFailure> {
        let mut call = CallState::new(now(), rules, nodes, preferred);
        let upload = hooks.as_ref().map(|hooks| hooks.upload);
        let mut admission = Fuse::terminated();
        let mut better_node = hooks.map_or_else(Fuse::terminated, |hooks| hooks.better_node.fuse());
        let mut selection = Fuse::terminated();
        let mut attempts = FuturesUnordered::new();
        let mut watches: Vec<NodeWatch> = Vec::new();
        let mut changes = self.monitor.subscribe();
        let mut input = CallInput::Wake;
        loop {
            let stepped_at = now();
            if let Some((moved_at, stalled_since)) = upload.map(Upload::progress) {
                call.record_progress(moved_at, stalled_since);
            }
            for effect in call.step(stepped_at, input, self) {
                match effect {
                    CallEffect::Select(candidates) => match upload.filter(|upload| !upload.has_reservation()) {
                        Some(upload) => admission = upload.reserve().boxed().fuse(),
                        None => selection = select(candidates).fuse(),
                    },
                    CallEffect::Send(url) => attempts.push(send(url.clone()).map(move |result| (url, result))),
                    CallEffect::Watch(url) => watches.push(self.monitor.watch(url)),
                    CallEffect::ReportWait(reason) => self.report_wait_once(&reason),
                    // An earlier attempt's error is not the reason why a call has spent its time waiting for the link.
                    CallEffect::Fail(failure)
                        if attempts.is_empty() && !admission.is_terminated() && stepped_at >= call.deadline() =>
                    {
                        return Err(CallFailure { error: NodeRequestError::Timeout(rules.deadline), ..failure });
                    }
                    CallEffect::Fail(failure) => return Err(failure),
                }
            }
            if selection.is_terminated() {
                // No attempt needs the room.
                drop(upload.and_then(Upload::take));
            }
            let wake_at = call.wake_at(stepped_at);
            input = tokio::select! {
                biased;
                Some((url, result)) = attempts.next() => {
                    self.monitor.record_result(&url, &result);
                    match result {
                        Ok(()) => {
                            self.budget.lock().record_success();
                            for overtaken in call.overtaken_by(&url) {
                                self.overtaken_at.lock().insert(overtaken, now());
                            }
                            return Ok(url);
                        }
                        Err(error) => {
                            verbose!("{url}: {error}");
                            watches.retain(|watch| watch.url != url);
                            CallInput::Failed(url, error)
                        }
                    }
                }
                () = &mut admission => CallInput::Reconsider,
                selected = &mut selection => CallInput::Selected(selected),
                url = &mut better_node => CallInput::Move(url),
                Ok(()) = changes.changed(), if !watches.is_empty() => CallInput::Wake,
                () = async { sleep(wake_at.since(now())).await } => CallInput::Wake,
            };
        }
    }

    /// Spends the budget for one extra copy of a request, if any is left.
    pub fn try_spend_copy(&self) -> bool {
        self.budget.lock().try_spend()
    }

    /// Reports why a call is waiting for the cluster, at most once per client.
    fn report_wait_once(&self, reason: &NodeRequestError) {
        if !self.has_reported_wait.swap(true, Ordering::Relaxed) {
            (self.on_wait)(&reason.without_outcome());
        }
    }
}

impl CallEnvironment for RetryDriver {
    fn liveness(&self, url: &str) -> Liveness {
        self.monitor.liveness(url)
    }

    fn is_congested(&self) -> bool {
        self.monitor.is_congested()
    }

    fn overtaken_at(&self, url: &str) -> Option<MonotonicTime> {
        self.overtaken_at.lock().get(url).copied()
    }

    fn try_spend_budget(&self) -> bool {
        self.try_spend_copy()
    }

    fn random(&self) -> f64 {
        self.rng.lock().random()
    }
}
