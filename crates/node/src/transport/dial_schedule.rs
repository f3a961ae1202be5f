//! Decides when the connections to a peer are opened, so that a large cluster starts without a storm of handshakes.
//!
//! The heartbeat connection is opened first. Once it is up, the connections that elections need follow, a few at a
//! time. They are called *eager*, because they are opened ahead of use.
//!
//! All connections to a peer share one backoff, so a peer that is down is dialed once per backoff period. The backoff
//! ends early when the peer connects to this node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use image_cloud_base::time;
use image_cloud_protocol::time::MonotonicTime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Maximum number of concurrent handshakes for eager connections. In a cluster of three, none has to wait.
const MAX_EAGER_HANDSHAKES: usize = 8;

/// The backoff after a failed attempt is this duration times the number of peers. Even if all peers are down, a node
/// then makes only ten attempts per second, in a cluster of any size.
const BACKOFF_PER_PEER: Duration = Duration::from_millis(100);

/// The limits that all of a node's outbound connections share.
#[derive(Debug)]
pub(crate) struct DialLimits {
    eager_handshakes: Arc<Semaphore>,
    peer_count: AtomicU32,
}

impl DialLimits {
    pub fn new(peer_count: usize) -> DialLimits {
        let eager_handshakes = Arc::new(Semaphore::new(MAX_EAGER_HANDSHAKES));
        DialLimits { eager_handshakes, peer_count: AtomicU32::new(peer_count as u32) }
    }

    pub fn set_peer_count(&self, count: usize) {
        self.peer_count.store(count as u32, Ordering::Relaxed);
    }

    /// Returns the delay after a failed attempt.
    pub fn backoff(&self) -> Duration {
        BACKOFF_PER_PEER * self.peer_count.load(Ordering::Relaxed).max(1)
    }

    /// Waits until another eager handshake may start.
    pub async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        self.eager_handshakes.clone().acquire_owned().await.ok()
    }
}

/// What the connections to one peer know about its availability.
#[derive(Debug, Default)]
pub(crate) struct PeerAvailability(watch::Sender<Availability>);

#[derive(Clone, Copy, Debug, Default)]
struct Availability {
    backoff_ends_at: MonotonicTime,
    backoff_reset_at: MonotonicTime,
    has_heartbeat_connection: bool,
}

impl PeerAvailability {
    /// Ends the backoff. Called when a connection to or from the peer was opened, or when the peer has a new address.
    pub fn reset_backoff(&self) {
        self.0.send_modify(|state| {
            state.backoff_ends_at = MonotonicTime::default();
            state.backoff_reset_at = time::now();
        });
    }

    /// Records that the peer refused a connection or timed out. An attempt that started before the last reset is
    /// ignored, because the peer may have come up or moved since.
    pub fn record_failure(&self, started_at: MonotonicTime, backoff: Duration) {
        let Availability { backoff_reset_at, has_heartbeat_connection, .. } = *self.0.borrow();
        // A peer with an open heartbeat connection is probably up. Retry soon, because a vote or a write may need the
        // connection that has failed.
        let backoff = if has_heartbeat_connection { backoff.min(BACKOFF_PER_PEER) } else { backoff };
        if started_at >= backoff_reset_at {
            self.0.send_modify(|state| state.backoff_ends_at = time::now() + backoff);
        }
    }

    pub fn set_heartbeat_connection(&self, is_open: bool) {
        self.0.send_modify(|state| state.has_heartbeat_connection = is_open);
    }

    pub fn is_backing_off(&self) -> bool {
        self.0.borrow().backoff_ends_at > time::now()
    }

    /// Waits until the backoff has ended and, if required, the heartbeat connection is open.
    pub async fn wait_until_dialable(&self, needs_heartbeat_connection: bool) {
        let mut changes = self.0.subscribe();
        loop {
            let state = *changes.borrow_and_update();
            let awaits_heartbeat = needs_heartbeat_connection && !state.has_heartbeat_connection;
            let remaining_backoff = state.backoff_ends_at.since(time::now());
            if !awaits_heartbeat && remaining_backoff.is_zero() {
                return;
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(remaining_backoff), if !awaits_heartbeat => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_that_connects_ends_the_backoff_of_earlier_attempts() {
        let (backoff, peer, started_at) =
            (Duration::from_mins(1), PeerAvailability::default(), MonotonicTime::default());
        peer.record_failure(started_at, backoff);
        assert!(peer.is_backing_off());
        while time::now() == started_at {}
        peer.reset_backoff();
        peer.record_failure(started_at, backoff);
        assert!(!peer.is_backing_off());
    }

    #[test]
    fn backoff_follows_the_number_of_peers() {
        let limits = DialLimits::new(6);
        assert_eq!(limits.backoff(), Duration::from_millis(600));
        for (peers, backoff_ms) in [(2, 200), (0, 100)] {
            limits.set_peer_count(peers);
            assert_eq!(limits.backoff(), Duration::from_millis(backoff_ms));
        }
    }
}
