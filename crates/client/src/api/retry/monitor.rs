//! Runs the [`SilenceDetector`] for one client. Its task exists only while a node needs probes.

use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use image_cloud_base::protocol::job::route;
use image_cloud_base::time::now;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::silence_detector::{
    DetectorEffect, DetectorInput, Liveness, NodeUrl, ProbeOutcome, SilenceDetector, TICK_INTERVAL,
};
use crate::api::error::NodeRequestError;
use crate::api::http;

/// After this time, a probe is replaced by one on another connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle to a client's view of which nodes are alive. Clones share the same state.
#[derive(Clone)]
pub(crate) struct LivenessMonitor(Arc<SharedMonitor>);

struct SharedMonitor {
    state: Mutex<MonitorState>,
    changes: watch::Sender<()>,
    probe_interval: Duration,
    http: reqwest::Client,
    runtime: Handle,
}

struct MonitorState {
    detector: SilenceDetector,
    is_ticking: bool,
}

/// Keeps a node probed until it is dropped.
pub(crate) struct NodeWatch {
    monitor: LivenessMonitor,
    pub url: NodeUrl,
}

impl Drop for NodeWatch {
    fn drop(&mut self) {
        self.monitor.step(DetectorInput::Unwatch(&self.url));
    }
}

impl LivenessMonitor {
    pub fn new(nodes: &[NodeUrl], probe_interval: Duration, http: reqwest::Client, runtime: Handle) -> Self {
        let state =
            Mutex::new(MonitorState { detector: SilenceDetector::new(nodes, probe_interval), is_ticking: false });
        LivenessMonitor(Arc::new(SharedMonitor {
            state,
            changes: watch::Sender::new(()),
            probe_interval,
            http,
            runtime,
        }))
    }

    pub fn liveness(&self, url: &str) -> Liveness {
        self.0.state.lock().detector.liveness(url)
    }

    /// Returns a receiver that is notified whenever a node's liveness changes.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    pub fn watch(&self, url: NodeUrl) -> NodeWatch {
        self.step(DetectorInput::Watch(&url));
        NodeWatch { monitor: self.clone(), url }
    }

    /// Records that bytes are moving to or from the node.
    pub fn record_activity(&self, url: &str) {
        self.step(DetectorInput::Activity(url));
    }

    /// Records what the result of a request proves about the node.
    pub fn record_result<T>(&self, url: &str, result: &Result<T, NodeRequestError>) {
        match classify(result) {
            ProbeOutcome::Response => self.record_activity(url),
            ProbeOutcome::ConnectionFailed => self.step(DetectorInput::ConnectionFailed(url)),
            ProbeOutcome::NoResponse => {}
        }
    }

    /// Probes the node, and resolves once the verdict on it is at least as bad as `verdict`.
    pub async fn wait_for(&self, url: &str, verdict: Liveness) {
        let (mut changes, _watch) = (self.subscribe(), self.watch(url.into()));
        while self.liveness(url) < verdict {
            if changes.changed().await.is_err() {
                pending::<()>().await;
            }
        }
    }

    /// Runs a request that cannot fail over. It times out after `limit`, or once the node has reached `verdict`.
    pub async fn run_until<T>(
        &self,
        url: &str,
        verdict: Liveness,
        limit: Duration,
        request: impl Future<Output = Result<T, NodeRequestError>>,
    ) -> Result<T, NodeRequestError> {
        let start = now();
        let give_up = async {
            sleep(self.0.probe_interval.min(limit)).await;
            match timeout(limit.saturating_sub(now().since(start)), self.wait_for(url, verdict)).await {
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
        self.record_result(url, &result);
        result
    }

    fn step(&self, input: DetectorInput<'_>) {
        let (effects, starts_ticking) = {
            let mut state = self.0.state.lock();
            let effects = state.detector.step(now(), input);
            let starts_ticking = !state.is_ticking && state.detector.is_active();
            state.is_ticking |= starts_ticking;
            (effects, starts_ticking)
        };
        if starts_ticking {
            self.0.runtime.spawn(tick_while_active(Arc::downgrade(&self.0)));
        }
        for effect in effects {
            match effect {
                DetectorEffect::Changed => self.0.changes.send_replace(()),
                DetectorEffect::Probe(url) => {
                    self.0.runtime.spawn(probe(Arc::downgrade(&self.0), self.0.http.clone(), url));
                }
            }
        }
    }

    /// Ticks once, and returns whether more ticks are needed.
    fn tick(&self) -> bool {
        self.step(DetectorInput::Tick);
        let mut state = self.0.state.lock();
        state.is_ticking = state.detector.is_active();
        state.is_ticking
    }
}

async fn tick_while_active(monitor: Weak<SharedMonitor>) {
    while monitor.upgrade().is_some_and(|monitor| LivenessMonitor(monitor).tick()) {
        sleep(TICK_INTERVAL).await;
    }
}

/// Requests `/livez`, which every release serves without credentials, and which a simulated failure silences.
async fn probe(monitor: Weak<SharedMonitor>, client: reqwest::Client, url: NodeUrl) {
    // Reading the body returns the connection to the pool.
    let request =
        async { http::read_body(http::send(client.get(format!("{url}{}", route::LIVEZ))).await?, 1024).await };
    let outcome = timeout(PROBE_TIMEOUT, request).await.map_or(ProbeOutcome::NoResponse, |result| classify(&result));
    if let Some(monitor) = monitor.upgrade() {
        LivenessMonitor(monitor).step(DetectorInput::ProbeFinished(&url, outcome));
    }
}

fn classify<T>(result: &Result<T, NodeRequestError>) -> ProbeOutcome {
    match result {
        Err(NodeRequestError::Connection(_)) => ProbeOutcome::ConnectionFailed,
        Err(NodeRequestError::Timeout(_) | NodeRequestError::Broken(_) | NodeRequestError::NoNode) => {
            ProbeOutcome::NoResponse
        }
        _ => ProbeOutcome::Response,
    }
}
