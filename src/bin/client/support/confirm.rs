//! Interactive prompts that Ctrl-C can interrupt.

use image_cloud_admin::joining::read_code::read_line;
use image_cloud_base::cli::fit_terminal;
use image_cloud_base::output::write_diagnostic;
use image_cloud_base::platform::console::TerminalLineReader;
use image_cloud_base::terminal::{StandardStream, one_line};

use crate::support::exit_codes::{CliExitCode, CommandError};

/// Prompts for confirmation and fails unless the user confirms. If stdin is not a terminal, fails with an error that
/// states `consequence` and suggests `--yes`.
pub async fn confirm(consequence: &str, prompt: &str) -> Result<(), CommandError> {
    if !StandardStream::Stdin.is_terminal() {
        return Err(CommandError::new(CliExitCode::Failure, format!("{consequence}; hint: pass --yes to confirm")));
    }
    let question = one_line(format!("{consequence}. {prompt} [y/N]"));
    write_diagnostic(fit_terminal(&question) + " ");
    // A failed read counts as "no".
    let input = read_line(&mut TerminalLineReader::default()).await.unwrap_or_default();
    match String::from_utf8_lossy(&input).trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::new(CliExitCode::Failure, "aborted: no changes were made")),
    }
}
