//! SIGINT and SIGTERM handling: the grace periods, and a forced exit if a command blocks its thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::support::exit::{CommandError, Exit};

/// How long a command may clean up after a signal.
pub const TIME_TO_END: Duration = Duration::from_millis(300);

/// How long `client serve` may take after a signal, once [`IS_SERVING`] is set: it must also tell the cluster that it ends.
pub const TIME_TO_LEAVE: Duration = Duration::from_secs(5);

/// Whether the cluster knows that `client serve` hands out pictures here.
pub static IS_SERVING: AtomicBool = AtomicBool::new(false);

/// Ends the program if a signal has not ended it in time. A command that blocks its thread cannot react to signals: it may be asking for a
/// passphrase, or writing to a pipe that nobody reads.
pub async fn end_if_blocked(mut interrupt: Signal, mut terminate: Signal) {
    let exit = tokio::select! {
        _ = interrupt.recv() => Exit::Interrupted,
        _ = terminate.recv() => Exit::Terminated,
    };
    tokio::time::sleep(if IS_SERVING.load(Ordering::Relaxed) { TIME_TO_LEAVE } else { TIME_TO_END }).await;
    // The passphrase prompt may have turned the echo off.
    turn_echo_on();
    std::process::exit(exit as i32);
}

fn turn_echo_on() {
    let Ok(terminal) = std::fs::File::open("/dev/tty") else { return };
    if let Ok(mut settings) = tcgetattr(&terminal) {
        settings.local_modes |= LocalModes::ECHO;
        // Best effort: without a terminal there is no echo.
        let _ = tcsetattr(&terminal, OptionalActions::Now, &settings);
    }
}

pub fn watch(kind: SignalKind) -> Result<Signal, CommandError> {
    signal(kind).map_err(|error| CommandError::new(Exit::Failed, format!("cannot watch for signals: {error}")))
}
