//! A watcher without signal handlers.

use super::*;

impl ShutdownSignalWatcher {
    pub(crate) fn with_received(signal: Option<ShutdownSignal>) -> ShutdownSignalWatcher {
        let (_sender, receiver) = watch::channel(signal);
        ShutdownSignalWatcher(receiver)
    }
}
