//! SIGINT and SIGTERM handling: the grace periods, and a forced exit if a command blocks its thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use image_cloud_base::platform::console::enable_echo;
use image_cloud_base::platform::process::{Signal, SignalKind};
use image_cloud_base::task::spawn_blocking;

use crate::support::batch::summarize_interrupted_batch;
use crate::support::exit_codes::{CliExitCode, CommandError};

/// Grace period for cleanup after a signal.
pub const EXIT_TIMEOUT: Duration = Duration::from_millis(300);

/// Grace period for `client serve` once [`IS_SERVING`] is set. It is longer because the command must deregister from
/// the cluster.
pub const SERVE_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether `client serve` is currently registered with the cluster.
pub static IS_SERVING: AtomicBool = AtomicBool::new(false);

/// Exits the process if it is still running when the grace period after a signal expires. A command that blocks its
/// thread, e.g. on a passphrase prompt or a full pipe, cannot handle signals.
pub async fn force_exit_after_signal(mut interrupt: Signal, mut terminate: Signal) {
    let exit = tokio::select! {
        () = interrupt.recv() => CliExitCode::Interrupted,
        () = terminate.recv() => CliExitCode::Terminated,
    };
    let grace_period = if IS_SERVING.load(Ordering::Relaxed) { SERVE_EXIT_TIMEOUT } else { EXIT_TIMEOUT };
    tokio::time::sleep(grace_period).await;

    // Printing the summary needs a timeout, because stderr may be the full pipe that blocks the command.
    let _ = tokio::time::timeout(EXIT_TIMEOUT, spawn_blocking(summarize_interrupted_batch)).await;
    // The passphrase prompt may have disabled terminal echo.
    enable_echo();
    std::process::exit(exit as i32);
}

pub fn listen_for_signal(kind: SignalKind) -> Result<Signal, CommandError> {
    Signal::listen(kind)
        .map_err(|error| CommandError::new(CliExitCode::Failure, format!("cannot install signal handler: {error}")))
}
