//! Connects requests to the [`TransferTracker`](super::transfers::TransferTracker): an [`Upload`] lasts for a call, and
//! has one [`Transfer`] per attempt.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::upload_progress::UPLOAD_ID;
use image_cloud_base::time::{MonotonicTime, now};
use image_cloud_base::units::format::{format_duration, format_rate, format_size};
use parking_lot::Mutex;
use reqwest::RequestBuilder;

use super::monitor::LivenessMonitor;
use super::transfers::{Phase, TransferId, TransferInput};
use super::upload_body::upload_body;
use super::window::Demand;
use crate::api::error::NodeRequestError;
use crate::api::http::POOL_IDLE_TIMEOUT;

/// The setting that an error names if a node has probably closed the connection for its age.
pub(crate) const CONNECTION_LIMIT: &str = "http.connection_s";

#[derive(Default)]
struct CallTransfers {
    open: Vec<TransferId>,
    /// How long the node may need for a complete upload before the call starts to stall.
    processing_time: Duration,
    /// When a transfer of the call last moved, or was still within `processing_time`.
    moved_at: MonotonicTime,
    /// The last time at which the call was not stalled.
    active_at: MonotonicTime,
    /// The time that the call has waited for the window.
    waited: Duration,
}

impl CallTransfers {
    /// A call that waits for the window is stalled only if all transfers are.
    fn refresh(&mut self, monitor: &LivenessMonitor) {
        monitor.read(|tracker| {
            for transfer in self.open.iter().map(|id| tracker.get(*id)) {
                let allowance = if transfer.phase == Phase::AtNode { self.processing_time } else { Duration::ZERO };
                self.moved_at = self.moved_at.max(now().min(transfer.moved_at + allowance));
                let link_moved_at =
                    if transfer.phase == Phase::Waiting { tracker.moved_at } else { transfer.link_moved_at };
                self.active_at = self.active_at.max(self.moved_at).max(link_moved_at);
            }
        });
    }
}

/// One transfer, which occupies the window until it is dropped.
pub(crate) struct Transfer {
    monitor: LivenessMonitor,
    id: TransferId,
    call: Arc<Mutex<CallTransfers>>,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut call = self.call.lock();
        call.refresh(&self.monitor);
        call.open.retain(|id| *id != self.id);
        drop(call);
        self.monitor.step(TransferInput::End(self.id));
    }
}

impl Transfer {
    /// Follows a download from the node with this index.
    pub fn download(monitor: &LivenessMonitor, node: usize, bytes: u64) -> Transfer {
        Transfer { monitor: monitor.clone(), id: monitor.add_download(node, bytes), call: Arc::default() }
    }

    /// Adds the body to a request for the node with this index.
    pub fn start(&self, node: usize, request: RequestBuilder, body: Bytes) -> RequestBuilder {
        self.monitor.step(TransferInput::Start(self.id, node));
        request.header(UPLOAD_ID, self.id).body(upload_body(&self.monitor, self.id, body))
    }

    /// Records the start of a successful response, and the request's times at the node.
    pub fn record_response(&self, bytes: u64, (queue, work): (Duration, Duration)) {
        self.monitor.step(TransferInput::Response { id: self.id, bytes, queue, work });
    }

    pub fn record_received(&self, bytes: usize) {
        self.monitor.step(TransferInput::Received(self.id, bytes as u64));
    }

    /// Adds the measured rate and the setting to an error that a node's time limit has caused.
    pub fn explain(&self, error: NodeRequestError) -> NodeRequestError {
        let (state, limit) = self.monitor.read(|tracker| (tracker.get(self.id), tracker.connection_limit));
        let link = self.monitor.link_status(false);
        let time = state.moved_at.since(state.phase_started_at);
        let progress = || {
            let own_rate = (state.arrived > 0).then(|| state.arrived as f64 / time.as_secs_f64().max(0.001));
            let rate = format_rate(own_rate.or(link.upload_rate).unwrap_or(0.0));
            format!("with {} of {} transferred at {rate}", format_size(state.arrived), format_size(state.total))
        };
        // A connection from the pool may have been near its end.
        let age = now().since(state.started_at);
        let limit = limit
            .filter(|limit| age + POOL_IDLE_TIMEOUT >= *limit && link.is_congested && state.phase != Phase::AtNode);
        match (error, limit) {
            (NodeRequestError::Refused(mut problem), _)
                if problem.code == ProblemCode::TooSlow && problem.detail.ends_with("(http.upload_s)") =>
            {
                problem.detail += &format!(", {}; hint: raise http.upload_s on the nodes", progress());
                NodeRequestError::Refused(problem)
            }
            (NodeRequestError::Broken(_), Some(limit)) => NodeRequestError::Broken(format!(
                "the transfer probably exceeded {CONNECTION_LIMIT} ({}), {}; hint: raise it on the nodes",
                format_duration(limit),
                progress()
            )),
            (error, _) => error,
        }
    }
}

/// The transfers of one call.
pub(crate) struct Upload {
    monitor: LivenessMonitor,
    demand: Demand,
    call: Arc<Mutex<CallTransfers>>,
    /// Transfers that have room in the window and wait for their attempt.
    admitted: Mutex<Vec<Transfer>>,
}

impl Upload {
    pub fn new(monitor: &LivenessMonitor, demand: Demand, processing_time: Duration) -> Upload {
        let call = Arc::new(Mutex::new(CallTransfers { processing_time, ..CallTransfers::default() }));
        Upload { monitor: monitor.clone(), demand, call, admitted: Mutex::default() }
    }

    /// Waits for room in the window, and holds it for [`take`](Self::take).
    pub async fn reserve(&self) {
        let (start, (id, admission)) = (now(), self.monitor.request(self.demand));
        let transfer = Transfer { monitor: self.monitor.clone(), id, call: self.call.clone() };
        self.call.lock().open.push(id);
        if let Some(admission) = admission {
            // The sender lives as long as the transfer.
            let _ = admission.await;
            self.call.lock().waited += now().since(start);
        }
        self.admitted.lock().push(transfer);
    }

    pub fn take(&self) -> Option<Transfer> {
        self.admitted.lock().pop()
    }

    pub(super) fn has_reservation(&self) -> bool {
        !self.admitted.lock().is_empty()
    }

    pub fn waited(&self) -> Duration {
        self.call.lock().waited
    }

    /// Returns when the call's own bytes last moved, and since when it has been stalled.
    pub fn progress(&self) -> (MonotonicTime, MonotonicTime) {
        let mut call = self.call.lock();
        call.refresh(&self.monitor);
        (call.moved_at, call.active_at)
    }

    /// How long the open upload is known to have taken.
    pub fn duration(&self) -> Duration {
        let id = self.call.lock().open.first().copied();
        id.map_or(Duration::ZERO, |id| self.monitor.read(|tracker| tracker.get(id).upload_time))
    }

    pub fn may_be_moving(&self) -> bool {
        let call = self.call.lock();
        self.monitor.read(|tracker| call.open.iter().any(|id| tracker.may_be_moving(now(), *id)))
    }

    /// Frees the room of the open transfers, until they move again.
    pub fn suspend(&self) {
        let open = self.call.lock().open.clone();
        open.into_iter().for_each(|id| self.monitor.step(TransferInput::Suspend(id)));
    }
}
