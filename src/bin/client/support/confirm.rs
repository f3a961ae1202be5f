//! Asks the user at the terminal for confirmation.

use std::io::{IsTerminal, stdin};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::time::sleep;

use crate::support::exit::{CommandError, Exit};

/// How often stdin is checked for an answer.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Asks for confirmation, and fails unless the user agrees. Without a terminal nobody can answer: the error then gives the consequence, and
/// says that `--yes` is needed.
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
    // A failed read leaves the answer empty, which means no.
    let _ = stdin().read_line(&mut answer);
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::new(Exit::Failed, "nothing was done")),
    }
}
