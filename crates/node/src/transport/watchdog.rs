//! Detects that a peer's host is unreachable, so that the connections to it are closed and reopened.
//!
//! TCP would keep a connection to a powered-off host open for many minutes, and after a partition its backoff would
//! delay the next retransmission by as long as the partition lasted. Missing heartbeats alone prove nothing, because a
//! node that hangs or simulates a failure still has working connections. Unlike an unreachable host, such a node also
//! accepts new connections, so the watchdog probes its port.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use image_cloud_base::time;
use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::time::MonotonicTime;
use tokio::sync::watch;

use crate::transport::dial::probe;
use crate::transport::dns::resolve;

#[derive(Debug, Default)]
pub(crate) struct PeerWatchdog {
    has_heartbeat_since_check: AtomicBool,
    /// When the last unanswered probe started.
    last_unanswered_probe: watch::Sender<Option<MonotonicTime>>,
}

impl PeerWatchdog {
    pub fn record_heartbeat(&self) {
        self.has_heartbeat_since_check.store(true, Ordering::Relaxed);
    }

    /// Probes the peer after each `interval` without a heartbeat, while there is a connection to close. Never returns.
    pub async fn run<F: Future<Output = Option<PortProbeOutcome>>>(
        &self,
        interval: Duration,
        probe_peer: impl Fn() -> F,
    ) {
        loop {
            tokio::time::sleep(interval).await;
            // Each open connection subscribes through `wait_until_unreachable`.
            let has_connections = self.last_unanswered_probe.receiver_count() > 0;
            let is_peer_alive = self.has_heartbeat_since_check.swap(false, Ordering::Relaxed);
            if is_peer_alive || !has_connections {
                continue;
            }

            let started_at = time::now();
            let outcome = probe_peer().await;
            // A heartbeat that has arrived during the probe shows that the host is reachable.
            if outcome == Some(PortProbeOutcome::NoResponse) && !self.has_heartbeat_since_check.load(Ordering::Relaxed)
            {
                self.last_unanswered_probe.send_replace(Some(started_at));
            }
        }
    }

    /// Resolves once a probe that started after `connected_at` has gone unanswered.
    pub async fn wait_until_unreachable(&self, connected_at: MonotonicTime) {
        let mut unanswered_probes = self.last_unanswered_probe.subscribe();
        // The sender is part of `self`, so the channel cannot close.
        let _ = unanswered_probes.wait_for(|probe| probe.is_some_and(|started_at| started_at > connected_at)).await;
    }
}

/// Probes a peer's port. Returns `None` if its name cannot be resolved, which says nothing about its host.
pub(crate) async fn probe_host(address: HostAndPort, timeout: Duration) -> Option<PortProbeOutcome> {
    resolve(&address).await.ok()?;
    Some(probe(&address, timeout).await)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Whether a connection is closed within three probes that all have the given outcome.
    async fn is_closed(outcome: PortProbeOutcome, during_probe: fn(&PeerWatchdog)) -> bool {
        let (watchdog, probes, done) = (PeerWatchdog::default(), Cell::new(0), tokio::sync::Notify::new());
        let probe = || {
            during_probe(&watchdog);
            if probes.replace(probes.get() + 1) == 3 {
                done.notify_one();
            }
            std::future::ready(Some(outcome))
        };
        let connected_at = time::now();
        tokio::select! {
            biased;
            () = watchdog.wait_until_unreachable(connected_at) => true,
            () = done.notified() => false,
            () = watchdog.run(Duration::from_millis(2), probe) => unreachable!(),
        }
    }

    #[tokio::test]
    async fn only_silent_and_unreachable_peer_is_disconnected() {
        assert!(is_closed(PortProbeOutcome::NoResponse, |_| {}).await);
        assert!(!is_closed(PortProbeOutcome::Connected, |_| {}).await, "a hung node keeps its connections");
        assert!(!is_closed(PortProbeOutcome::NoResponse, PeerWatchdog::record_heartbeat).await);
    }
}
