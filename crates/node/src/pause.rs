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
//!
//! Membership changes and upgrades bypass that queue, so `services/members/mod.rs` and `cluster_upgrade.rs` check them.

use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::thread;
use std::time::Duration;

use image_cloud_base::time::now_with_sleep;
use image_cloud_core::pause_detector::{Arrival, PauseDetector, PauseEvent};
use image_cloud_protocol::id::NodeId;
use parking_lot::Mutex;

/// The length of a listener's accept queue.
pub const ACCEPT_QUEUE_LENGTH: i32 = 1024;

struct PauseState {
    detector: PauseDetector,
    /// The node that reports the pauses.
    node: Option<NodeId>,
    accept_queues: Vec<Weak<AcceptQueue>>,
}

static STATE: LazyLock<Mutex<PauseState>> = LazyLock::new(|| {
    let detector = PauseDetector::new(now_with_sleep());
    Mutex::new(PauseState { detector, node: None, accept_queues: Vec::new() })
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
        Some(PauseEvent::Drained) => state.start_purges(),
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

/// Whether the current task's request may have waited through a pause.
pub(crate) fn is_request_stale() -> bool {
    let arrival = request_arrival();
    observe().is_stale(arrival)
}

/// Logs later pauses in the name of `node`.
pub fn report_as(node: NodeId) {
    STATE.lock().node = Some(node);
}

/// Registers a listener until the result is dropped. After each pause, its queued connections are closed.
pub fn register_listener(listener: &TcpListener) -> io::Result<Arc<AcceptQueue>> {
    let listener = listener.try_clone()?;
    listener.set_nonblocking(true)?;
    let queue = AcceptQueue::new(listener);
    let mut state = STATE.lock();
    state.accept_queues.retain(|queue| queue.strong_count() > 0);
    state.accept_queues.push(Arc::downgrade(&queue));
    Ok(queue)
}

/// Returns the arrival of a connection that a server has just taken from `queue`.
pub fn connection_arrival(queue: &Weak<AcceptQueue>) -> Arrival {
    // Observe first, because that may start a purge.
    let detector = observe();
    let is_purging = queue.upgrade().is_some_and(|queue| queue.is_purging());
    if is_purging { detector.stale_arrival() } else { detector.connection_arrival() }
}

impl PauseState {
    fn report(&self, event: &str, duration: Duration) {
        if let Some(node) = self.node {
            log::warn!("node {node}: {event} {}", format_duration(duration));
        }
    }

    fn start_purges(&self) {
        for queue in self.accept_queues.iter().filter_map(Weak::upgrade) {
            queue.start_purge();
        }
    }
}

/// A second handle to a server's listener. A *purge* closes its queued connections, which may have waited through a
/// pause. The server has normally accepted them all by then, but not if it is at its connection limit.
pub struct AcceptQueue {
    listener: TcpListener,
    running_purges: AtomicUsize,
}

impl AcceptQueue {
    fn new(listener: TcpListener) -> Arc<AcceptQueue> {
        Arc::new(AcceptQueue { listener, running_purges: AtomicUsize::new(0) })
    }

    fn is_purging(&self) -> bool {
        self.running_purges.load(Ordering::SeqCst) > 0
    }

    /// Purges on a separate thread. On Windows, even a non-blocking `accept` can wait for the next connection, if the
    /// server takes the last one at the same moment.
    fn start_purge(self: &Arc<Self>) {
        self.running_purges.fetch_add(1, Ordering::SeqCst);
        let queue = self.clone();
        let spawned = thread::Builder::new().name("purge".to_owned()).spawn(move || queue.purge());
        if spawned.is_err() {
            // An unlikely wait is better than a write that is applied twice.
            self.purge();
        }
    }

    fn purge(&self) {
        // Some kernels queue 1.5 times the requested number of connections, so allow for twice as many.
        for _ in 0..2 * ACCEPT_QUEUE_LENGTH {
            match self.listener.accept() {
                Ok(connection) => drop(connection),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                // The client has abandoned this connection.
                Err(_) => {}
            }
        }
        self.running_purges.fetch_sub(1, Ordering::SeqCst);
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

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn blocked_purge_delays_nobody_and_keeps_connections_stale() {
        let blocking_listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let queue = AcceptQueue::new(blocking_listener);
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || {
            queue.start_purge();
            let arrival = connection_arrival(&Arc::downgrade(&queue));
            sender.send(arrival)
        });
        let arrival = receiver.recv_timeout(Duration::from_secs(30)).expect("the purge blocks its caller");
        assert!(observe().is_stale(arrival));
    }
}
