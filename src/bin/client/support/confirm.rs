//! Interactive confirmation prompt.

use std::io::{IsTerminal, stdin};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::time::sleep;

use crate::support::exit::{CommandError, Exit};

/// Interval for polling stdin.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Prompts for confirmation and fails unless the user confirms. If stdin is not a terminal, fails with an error that
/// states `consequence` and suggests `--yes`.
pub async fn agrees(consequence: &str, question: &str) -> Result<(), CommandError> {
    if !stdin().is_terminal() {
        return Err(CommandError::new(Exit::Failed, format!("{consequence}; to do it all the same, add --yes")));
    }
    eprint!("{consequence}. {question} [y/N] ");
    // Poll before reading: Ctrl-C can interrupt the sleep, but not a blocking read.
    let nothing = Timespec::default();
    while poll(&mut [PollFd::new(&stdin(), PollFlags::IN)], Some(&nothing)).is_ok_and(|ready| ready == 0) {
        sleep(POLL_INTERVAL).await;
    }
    let mut answer = String::new();
    // A failed read leaves the input empty, which counts as "no".
    let _ = stdin().read_line(&mut answer);
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::new(Exit::Failed, "nothing was done")),
    }
}
