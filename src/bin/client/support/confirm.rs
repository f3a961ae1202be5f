//! Interactive confirmation prompt.

use std::io::{IsTerminal, stdin};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::time::sleep;

use crate::support::exit_codes::{CliExitCode, CommandError};

/// Interval for polling stdin.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Prompts for confirmation and fails unless the user confirms. If stdin is not a terminal, fails with an error that
/// states `consequence` and suggests `--yes`.
pub async fn confirm(consequence: &str, prompt: &str) -> Result<(), CommandError> {
    if !stdin().is_terminal() {
        return Err(CommandError::new(CliExitCode::Failure, format!("{consequence}; hint: pass --yes to confirm")));
    }
    eprint!("{consequence}. {prompt} [y/N] ");
    // Poll before reading: Ctrl-C can interrupt the sleep, but not a blocking read.
    let zero_timeout = Timespec::default();
    while poll(&mut [PollFd::new(&stdin(), PollFlags::IN)], Some(&zero_timeout)).is_ok_and(|ready| ready == 0) {
        sleep(POLL_INTERVAL).await;
    }
    let mut input = String::new();
    // A failed read leaves the input empty, which counts as "no".
    let _ = stdin().read_line(&mut input);
    match input.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::new(CliExitCode::Failure, "aborted: no changes were made")),
    }
}
