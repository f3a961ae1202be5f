//! Detects long pauses of this process, such as Ctrl-Z or a closed laptop lid.
//!
//! A write that waited through a pause must be rejected. Its client may have completed it on another node, and the
//! ledger (the replicated state) may since have forgotten the request ID, so the write would be applied twice. This
//! module holds the process's [`PauseDetector`] and each request's [`Arrival`]. From the arrival, the detector decides
//! whether a request is *fresh* or may have waited through a pause.
//!
//! A write is checked wherever it may have waited:
//!
//! | It waited | Checked in |
//! |---|---|
//! | in an accept queue, in a client's socket, or between two attempts to forward it | `raft/writes.rs` |
//! | for a connection to the leader | `transport/rpc.rs` |
//! | in a socket between a follower and the leader, at either end | `transport/peer_pauses.rs` |
//! | in the leader's queue | `raft/proposals.rs` |

use std::io::ErrorKind;
use std::net::TcpListener;
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time::now_with_sleep;
use image_cloud_core::pause_detector::{Arrival, PauseDetector, PauseEvent};
use parking_lot::Mutex;

/// The length of a listener's accept queue.
pub const ACCEPT_QUEUE_LENGTH: i32 = 1024;

struct PauseState {
    detector: PauseDetector,
    /// The node that reports the pauses.
    node: Option<NodeId>,
    listeners: Vec<Weak<TcpListener>>,
}

static STATE: LazyLock<Mutex<PauseState>> = LazyLock::new(|| {
    let detector = PauseDetector::new(now_with_sleep());
    Mutex::new(PauseState { detector, node: None, listeners: Vec::new() })
});

tokio::task_local! {
    static REQUEST_ARRIVAL: Arrival;
}

/// Records that the process is running, and handles any pause since the last call. Returns a copy of the detector.
pub fn observe() -> PauseDetector {
    let mut state = STATE.lock();
    match state.detector.observe(now_with_sleep()) {
        Some(PauseEvent::Resumed(duration)) => state.report("resumed after a pause of", duration),
        Some(PauseEvent::ClockJumped(duration)) => state.report("the clock jumped forward by", duration),
        // The servers have had a second to accept the connections that queued up during the pause. Any connection that
        // is accepted from now on counts as fresh, so those that are still queued must be closed.
        Some(PauseEvent::Drained) => state.close_queued_connections(),
        _ => {}
    }
    state.detector
}

/// Runs the handler of a request, in which [`request_arrival`] then returns `arrival`.
pub fn serve_request<F: Future>(arrival: Arrival, handler: F) -> impl Future<Output = F::Output> {
    REQUEST_ARRIVAL.scope(arrival, handler)
}

/// Returns when the current task's request arrived. A task that serves no request gets a fresh arrival.
pub fn request_arrival() -> Arrival {
    REQUEST_ARRIVAL.try_with(|arrival| *arrival).unwrap_or_else(|_| observe().fresh_arrival())
}

/// Logs later pauses in the name of `node`.
pub fn report_as(node: NodeId) {
    STATE.lock().node = Some(node);
}

/// Registers a non-blocking listener until it is dropped. After each pause, its queued connections are closed.
pub fn register_listener(listener: &Arc<TcpListener>) {
    let mut state = STATE.lock();
    state.listeners.retain(|listener| listener.strong_count() > 0);
    state.listeners.push(Arc::downgrade(listener));
}

impl PauseState {
    fn report(&self, event: &str, duration: Duration) {
        if let Some(node) = self.node {
            log::warn!("node {node}: {event} {}", format_duration(duration));
        }
    }

    /// Closes the connections in the accept queues, which may have waited through the pause. The servers have normally
    /// accepted them all by now, but a server at its connection limit has not.
    fn close_queued_connections(&self) {
        for listener in self.listeners.iter().filter_map(Weak::upgrade) {
            // Some kernels queue 1.5 times the requested number of connections, so allow for twice as many.
            for _ in 0..2 * ACCEPT_QUEUE_LENGTH {
                match listener.accept() {
                    Ok(connection) => drop(connection),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    // The client has abandoned this connection.
                    Err(_) => {}
                }
            }
        }
    }
}

fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..120 => format!("{seconds} s"),
        120..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        _ => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}
