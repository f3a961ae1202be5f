//! Ctrl-C and SIGTERM handling for nodes, the runner and the demo. The first signal requests a graceful shutdown, and a
//! later one forces an immediate exit.

use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::time::{Moment, now};

/// Signals within this window are coalesced. `timeout` sends two signals, one to its command and one to the command's
/// process group. They are usually milliseconds apart, but can be 100 ms apart on a busy machine. A deliberate second
/// Ctrl-C takes longer than this window.
const ONE_SIGNAL: Duration = Duration::from_millis(500);

/// The signal that requested a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupt {
    /// Ctrl-C.
    Interrupted,
    /// SIGTERM.
    Terminated,
}

impl Interrupt {
    /// Returns the exit code for a process interrupted by this signal.
    pub const fn exit_code(self) -> u8 {
        match self {
            Interrupt::Interrupted => 130,
            Interrupt::Terminated => 143,
        }
    }
}

/// A debounced listener for shutdown signals.
#[derive(Debug)]
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    last: Option<Moment>,
}

impl StopSignals {
    /// Installs the signal handlers.
    ///
    /// # Errors
    /// Fails if a handler cannot be registered.
    pub fn listen() -> std::io::Result<StopSignals> {
        let (interrupt, terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        Ok(StopSignals { interrupt, terminate, last: None })
    }

    /// Waits for the next signal, skipping duplicates within the debounce window.
    pub async fn next(&mut self) -> Interrupt {
        loop {
            let came = tokio::select! {
                _ = self.interrupt.recv() => Interrupt::Interrupted,
                _ = self.terminate.recv() => Interrupt::Terminated,
            };
            if is_another(&mut self.last, now()) {
                return came;
            }
        }
    }
}

/// Records a signal at `now` and returns true, unless it falls within the debounce window of the previous one.
fn is_another(last: &mut Option<Moment>, now: Moment) -> bool {
    let is_another = last.is_none_or(|last| now.since(last) >= ONE_SIGNAL);
    if is_another {
        *last = Some(now);
    }
    is_another
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_within_half_a_second_count_as_one() {
        let mut last = None;
        let mut came = |milliseconds| is_another(&mut last, Moment::from_millis(milliseconds));
        assert_eq!([1000, 1003, 1400, 1500, 1503].map(&mut came), [true, false, false, true, false]);
    }
}
