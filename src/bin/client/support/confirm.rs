//! Interactive prompts that Ctrl-C can interrupt.

use std::io::{self, IsTerminal, stdin};
use std::time::Duration;

use image_cloud_base::platform::console::TerminalLineReader;
use tokio::time::sleep;

use crate::support::exit_codes::{CliExitCode, CommandError};

/// Interval for polling stdin.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits for a line from the terminal. Polls, because Ctrl-C can interrupt the sleep, but not a blocking read.
pub async fn read_line(terminal: &mut TerminalLineReader) -> io::Result<Vec<u8>> {
    loop {
        match terminal.try_read_line()? {
            Some(line) => return Ok(line),
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Prompts for confirmation and fails unless the user confirms. If stdin is not a terminal, fails with an error that
/// states `consequence` and suggests `--yes`.
pub async fn confirm(consequence: &str, prompt: &str) -> Result<(), CommandError> {
    if !stdin().is_terminal() {
        return Err(CommandError::new(CliExitCode::Failure, format!("{consequence}; hint: pass --yes to confirm")));
    }
    eprint!("{consequence}. {prompt} [y/N] ");
    // A failed read counts as "no".
    let input = read_line(&mut TerminalLineReader::default()).await.unwrap_or_default();
    match String::from_utf8_lossy(&input).trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::new(CliExitCode::Failure, "aborted: no changes were made")),
    }
}
