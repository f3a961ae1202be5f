//! A switch that isolates a node from the network while it simulates a failure.

use std::sync::Arc;

use tokio::sync::watch;

/// While the gate is closed, the node sends nothing and ignores all inbound traffic, but its connections stay open.
/// Clones share the same state.
#[derive(Clone, Debug)]
pub struct Gate {
    shut: Arc<watch::Sender<bool>>,
}

impl Default for Gate {
    fn default() -> Self {
        Gate { shut: Arc::new(watch::Sender::new(false)) }
    }
}

impl Gate {
    /// Isolates the node from the network.
    pub fn shut(&self) {
        self.shut.send_replace(true);
    }

    /// Reconnects the node to the network.
    pub fn open(&self) {
        self.shut.send_replace(false);
    }

    /// Returns whether the node is isolated.
    pub fn is_shut(&self) -> bool {
        *self.shut.borrow()
    }

    /// Waits until the gate is open.
    pub async fn opened(&self) {
        // `self` owns the sender, so this cannot fail.
        let _ = self.shut.subscribe().wait_for(|shut| !*shut).await;
    }
}
