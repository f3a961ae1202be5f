//! A switch that isolates a node from the network while it simulates a failure.

use std::sync::Arc;

use tokio::sync::watch;

/// While the gate is closed, the node sends nothing and ignores all inbound traffic, but its connections stay open.
/// Clones share the same state.
#[derive(Clone, Debug)]
pub struct FailureGate {
    closed: Arc<watch::Sender<bool>>,
}

impl Default for FailureGate {
    fn default() -> Self {
        FailureGate { closed: Arc::new(watch::Sender::new(false)) }
    }
}

impl FailureGate {
    /// Isolates the node from the network.
    pub fn close(&self) {
        self.closed.send_replace(true);
    }

    /// Reconnects the node to the network.
    pub fn open(&self) {
        self.closed.send_replace(false);
    }

    /// Returns whether the node is isolated.
    pub(crate) fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Waits until the gate is open.
    pub(crate) async fn wait_until_open(&self) {
        // `self` owns the sender, so this cannot fail.
        let _ = self.closed.subscribe().wait_for(|closed| !*closed).await;
    }
}
