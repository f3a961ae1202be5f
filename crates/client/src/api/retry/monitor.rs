//! Runs the [`TransferTracker`] for one client. Its task exists only while a transfer is open or a node needs probes.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::upload_progress::{UPLOAD_ID, UPLOAD_REPORT, UploadReport};
use image_cloud_base::time::now;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::link_status::LinkStatus;
use super::silence_detector::{DetectorInput, Liveness, NodeUrl, ProbeOutcome, TICK_INTERVAL};
use super::transfers::{TransferEffect, TransferId, TransferInput, TransferTracker};
use super::window::Demand;
use crate::api::cluster_view::ClusterView;
use crate::api::error::NodeRequestError;
use crate::api::http;
use crate::api::settings::ClientSettings;

/// After this time, a probe is replaced by one on another connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The same on a congested link, whose queue can be seconds long.
const CONGESTED_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// A handle to a client's view of which nodes are alive and which transfers are moving. Clones share the same state.
#[derive(Clone)]
pub(crate) struct LivenessMonitor(Arc<SharedMonitor>);

struct SharedMonitor {
    state: Mutex<MonitorState>,
    changes: watch::Sender<()>,
    /// Receives the link measurements. It is never locked while `state` is.
    view: Arc<Mutex<ClusterView>>,
    probe_interval: Duration,
    http: reqwest::Client,
    runtime: Handle,
}

struct MonitorState {
    tracker: TransferTracker,
    waiting: BTreeMap<TransferId, oneshot::Sender<()>>,
    is_ticking: bool,
}

/// Keeps a node probed until it is dropped.
pub(crate) struct NodeWatch {
    monitor: LivenessMonitor,
    pub url: NodeUrl,
}

impl Drop for NodeWatch {
    fn drop(&mut self) {
        self.monitor.detect(DetectorInput::Unwatch(&self.url));
    }
}

impl LivenessMonitor {
    pub fn new(
        nodes: &[NodeUrl],
        settings: &ClientSettings,
        view: Arc<Mutex<ClusterView>>,
        http: reqwest::Client,
        runtime: Handle,
    ) -> Self {
        let probe_interval = settings.probe_interval;
        let tracker = TransferTracker::new(nodes, probe_interval, settings.request_deadline, rand::random());
        LivenessMonitor(Arc::new(SharedMonitor {
            state: Mutex::new(MonitorState { tracker, waiting: BTreeMap::new(), is_ticking: false }),
            view,
            changes: watch::Sender::new(()),
            probe_interval,
            http,
            runtime,
        }))
    }

    pub fn liveness(&self, url: &str) -> Liveness {
        self.read(|tracker| tracker.detector.liveness(url))
    }

    pub fn is_congested(&self) -> bool {
        self.read(|tracker| tracker.detector.is_congested(now()))
    }

    pub fn has_older_node(&self) -> bool {
        self.read(|tracker| tracker.has_older_node)
    }

    pub fn link_status(&self, can_wait: bool) -> LinkStatus {
        self.read(|tracker| LinkStatus::new(now(), tracker, can_wait))
    }

    /// See [`TransferTracker::link_queues`].
    pub fn link_queues(&self) -> Vec<u64> {
        self.read(|tracker| tracker.link_queues(now()))
    }

    /// The predicted time for the response to a job of this size.
    pub fn download_time(&self, bytes: u64) -> Duration {
        self.read(|tracker| tracker.window.download_time(bytes))
    }

    /// Returns a receiver that is notified whenever a node's liveness changes.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    pub fn watch(&self, url: NodeUrl) -> NodeWatch {
        self.detect(DetectorInput::Watch(&url));
        NodeWatch { monitor: self.clone(), url }
    }

    /// Records what the result of a request proves about the node.
    pub fn record_result<T>(&self, url: &str, result: &Result<T, NodeRequestError>) {
        match classify(result) {
            ProbeOutcome::Response => self.detect(DetectorInput::Activity(url)),
            ProbeOutcome::ConnectionFailed => self.detect(DetectorInput::ConnectionFailed(url)),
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

    pub(super) fn read<T>(&self, read: impl FnOnce(&TransferTracker) -> T) -> T {
        read(&self.0.state.lock().tracker)
    }

    /// Adds an upload. If it has to wait, the receiver resolves once it may start.
    pub(super) fn request(&self, demand: Demand) -> (TransferId, Option<oneshot::Receiver<()>>) {
        let mut state = self.0.state.lock();
        let (id, effects) = state.tracker.request(now(), demand);
        let (sender, admission) = (!effects.contains(&TransferEffect::Admitted(id))).then(oneshot::channel).unzip();
        state.waiting.extend(sender.map(|sender| (id, sender)));
        self.execute(state, effects);
        (id, admission)
    }

    pub(super) fn add_download(&self, node: usize, bytes: u64) -> TransferId {
        self.0.state.lock().tracker.add_download(now(), node, bytes)
    }

    pub(super) fn step(&self, input: TransferInput<'_>) {
        let mut state = self.0.state.lock();
        if let TransferInput::End(id) = input {
            state.waiting.remove(&id);
        }
        let effects = state.tracker.step(now(), input);
        self.execute(state, effects);
    }

    fn detect(&self, input: DetectorInput<'_>) {
        self.step(TransferInput::Detector(input));
    }

    fn execute(&self, mut state: MutexGuard<'_, MonitorState>, effects: Vec<TransferEffect>) {
        let starts_ticking = !state.is_ticking && state.tracker.is_active();
        state.is_ticking |= starts_ticking;
        drop(state);
        if starts_ticking {
            self.0.runtime.spawn(tick_while_active(Arc::downgrade(&self.0)));
        }
        for effect in effects {
            match effect {
                TransferEffect::LivenessChanged => self.0.changes.send_replace(()),
                TransferEffect::Probe(url, uploads) => {
                    let limit = if self.is_congested() { CONGESTED_PROBE_TIMEOUT } else { PROBE_TIMEOUT };
                    self.0.runtime.spawn(probe(Arc::downgrade(&self.0), self.0.http.clone(), url, uploads, limit));
                }
                TransferEffect::Admitted(id) => _ = self.0.state.lock().waiting.remove(&id).map(|call| call.send(())),
                TransferEffect::LinkSample { node, bytes, time } => {
                    self.0.view.lock().record_progress(now(), node, bytes, time);
                }
            }
        }
    }

    /// Ticks once, and returns whether more ticks are needed.
    fn tick(&self) -> bool {
        self.detect(DetectorInput::Tick);
        let mut state = self.0.state.lock();
        state.is_ticking = state.tracker.is_active();
        state.is_ticking
    }
}

async fn tick_while_active(monitor: Weak<SharedMonitor>) {
    while monitor.upgrade().is_some_and(|monitor| LivenessMonitor(monitor).tick()) {
        sleep(TICK_INTERVAL).await;
    }
}

/// Requests `/livez`, which every release serves without credentials, and which a simulated failure silences.
async fn probe(
    monitor: Weak<SharedMonitor>,
    client: reqwest::Client,
    url: NodeUrl,
    uploads: Vec<TransferId>,
    limit: Duration,
) {
    let mut request = client.get(format!("{url}{}", route::LIVEZ));
    if !uploads.is_empty() {
        request = request.header(UPLOAD_ID, uploads.iter().map(u64::to_string).collect::<Vec<_>>().join(","));
    }
    let exchange = async {
        let response = http::send(request).await?;
        let report = response.headers().get(UPLOAD_REPORT);
        let report: Option<UploadReport> = report.and_then(|json| serde_json::from_slice(json.as_bytes()).ok());
        // Reading the body returns the connection to the pool.
        http::read_body(response, 1024).await.map(|_| report)
    };
    let result = timeout(limit, exchange).await.unwrap_or(Err(NodeRequestError::Timeout(limit)));
    let Some(monitor) = monitor.upgrade().map(LivenessMonitor) else { return };
    monitor.detect(DetectorInput::ProbeFinished(&url, classify(&result)));
    if let Ok(report) = result {
        monitor.step(TransferInput::Report(&uploads, report.as_ref()));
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
