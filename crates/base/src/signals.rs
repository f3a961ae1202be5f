//! Ctrl-C and SIGTERM handling for nodes, the runner and the demo. The first signal requests a graceful shutdown, and a
//! later one forces an immediate exit.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

use crate::exit_code;
use crate::platform::process::{Signal, SignalKind};
use crate::time::now;

/// Signals within this window are coalesced. `timeout` sends two signals, one to its command and one to the command's
/// process group. They are usually milliseconds apart, but can be 100 ms apart on a busy machine. A deliberate second
/// Ctrl-C takes longer than this window.
const DEBOUNCE_WINDOW: Duration = Duration::from_millis(500);

/// The signal that requested a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownSignal {
    /// Ctrl-C.
    Interrupted,
    /// SIGTERM, or a closing console on Windows.
    Terminated,
}

impl ShutdownSignal {
    /// Returns the exit code for a process interrupted by this signal: by convention, 128 plus the signal's number.
    pub const fn exit_code(self) -> u8 {
        match self {
            ShutdownSignal::Interrupted => exit_code::INTERRUPTED,
            ShutdownSignal::Terminated => exit_code::TERMINATED,
        }
    }
}

/// A debounced listener for shutdown signals.
#[derive(Debug)]
pub struct ShutdownSignalListener {
    interrupt: Signal,
    terminate: Signal,
    last_signal_at: Option<MonotonicTime>,
}

impl ShutdownSignalListener {
    /// Installs the signal handlers.
    ///
    /// # Errors
    /// Fails if a handler cannot be registered.
    pub fn listen() -> std::io::Result<ShutdownSignalListener> {
        let interrupt = Signal::listen(SignalKind::Interrupt)?;
        let terminate = Signal::listen(SignalKind::Terminate)?;
        Ok(ShutdownSignalListener { interrupt, terminate, last_signal_at: None })
    }

    /// Waits for the next signal, skipping duplicates within the debounce window.
    pub async fn next(&mut self) -> ShutdownSignal {
        loop {
            let received = tokio::select! {
                _ = self.interrupt.recv() => ShutdownSignal::Interrupted,
                _ = self.terminate.recv() => ShutdownSignal::Terminated,
            };
            let is_new = debounce(&mut self.last_signal_at, now());
            if is_new {
                return received;
            }
        }
    }
}

/// Records a signal at `now` and returns true, unless it falls within the debounce window of the previous one.
fn debounce(last_signal_at: &mut Option<MonotonicTime>, now: MonotonicTime) -> bool {
    let is_new = last_signal_at.is_none_or(|last_signal_at| now.since(last_signal_at) >= DEBOUNCE_WINDOW);
    if is_new {
        *last_signal_at = Some(now);
    }
    is_new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_within_debounce_window_are_coalesced() {
        let mut last_signal_at = None;
        let mut signal_at = |milliseconds| debounce(&mut last_signal_at, MonotonicTime::from_millis(milliseconds));
        assert_eq!([1000, 1003, 1400, 1500, 1503].map(&mut signal_at), [true, false, false, true, false]);
    }
}
