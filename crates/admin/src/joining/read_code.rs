//! Reads an invitation code or a join code from a file, a pipe or the terminal, but never from an argument.

use std::io::{self, Read, stdin};
use std::path::Path;
use std::time::Duration;

use image_cloud_base::config::secrets::read_secret;
use image_cloud_base::platform::console::TerminalLineReader;
use image_cloud_base::terminal::StandardStream;
use image_cloud_protocol::join::{ParseCodeError, PastedCode};
use tokio::time::{sleep, timeout};

use super::JoinError;

/// The maximum amount of input searched for a code.
const MAX_INPUT_BYTES: u64 = 64 << 10;

/// The longest pause between the lines of one paste.
const PASTE_WINDOW: Duration = Duration::from_millis(100);

/// Interval for polling stdin.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reads a code from `file`, which may be `-` for stdin. Without a file, calls `prompt` and reads from the terminal, or
/// reads piped input.
///
/// # Errors
/// Fails if the input is unreadable or contains no complete code.
pub async fn read_code(file: Option<&Path>, prompt: impl Fn(&str)) -> Result<PastedCode, JoinError> {
    let input = match file {
        Some(path) if path == Path::new("-") => read_piped(),
        Some(path) => return read_code_file(path),
        None if StandardStream::Stdin.is_terminal() => read_paste(prompt).await,
        None => read_piped(),
    };
    let text = input.map_err(|source| JoinError::Input { path: "standard input".into(), source })?;
    text.parse().map_err(|error: ParseCodeError| JoinError::Usage(error.to_string()))
}

fn read_code_file(path: &Path) -> Result<PastedCode, JoinError> {
    let is_code_instead_of_path = contains_code(&path.to_string_lossy());
    if is_code_instead_of_path {
        let message = "a code on the command line is visible to other users and saved in your shell history; hint: run \
                       the command without it, and paste the code at the prompt";
        return Err(JoinError::Usage(message.to_owned()));
    }
    if !path.exists() {
        let source = io::Error::new(io::ErrorKind::NotFound, "file not found");
        return Err(JoinError::Input { path: path.to_owned(), source });
    }
    read_secret(path)?.parse().map_err(|error| JoinError::Usage(format!("{}: {error}", path.display())))
}

/// Whether `text` contains a code, even an incomplete or invalid one.
fn contains_code(text: &str) -> bool {
    match text.parse::<PastedCode>() {
        Ok(_) => true,
        Err(error) => error != ParseCodeError::Missing,
    }
}

fn read_piped() -> io::Result<String> {
    let mut input = Vec::new();
    stdin().lock().take(MAX_INPUT_BYTES).read_to_end(&mut input)?;
    // The search for the code skips all but ASCII letters and digits, so it also works for Latin-1 and UTF-16.
    Ok(String::from_utf8_lossy(&input).into_owned())
}

/// The pasted text may be an entire email with the code wrapped across lines, so this reads until the code is complete.
async fn read_paste(prompt: impl Fn(&str)) -> io::Result<String> {
    prompt("Paste your code: ");
    let mut terminal = TerminalLineReader::default();
    let input = read_until_code(&mut terminal, prompt).await?;
    // Discard the rest of a pasted email, which the shell would otherwise execute.
    terminal.discard_input();
    Ok(input)
}

/// Returns the input once it holds a complete code, or once more input cannot help. The caller reports an invalid code.
async fn read_until_code(terminal: &mut TerminalLineReader, prompt: impl Fn(&str)) -> io::Result<String> {
    let mut input = String::new();
    let mut line = read_line(terminal).await?;
    loop {
        input += &String::from_utf8_lossy(&line);
        let parsed = input.parse::<PastedCode>();
        let is_end_of_input = line.is_empty();
        let is_too_long = input.len() as u64 > MAX_INPUT_BYTES;
        if parsed.is_ok() || is_end_of_input || is_too_long {
            return Ok(input);
        }

        line = match timeout(PASTE_WINDOW, read_line(terminal)).await {
            Ok(next_pasted_line) => next_pasted_line?,
            // The paste has ended without a complete code.
            Err(_timed_out) => {
                let Some(request) = request_for_more(&parsed, &line) else { return Ok(input) };
                prompt(&format!("{request}, or press Enter to cancel: "));
                read_line(terminal).await?
            }
        };
    }
}

/// Returns what to ask the user for next, unless they have canceled with a blank line or more input cannot help.
fn request_for_more(parsed: &Result<PastedCode, ParseCodeError>, last_line: &[u8]) -> Option<&'static str> {
    if last_line.trim_ascii().is_empty() {
        return None;
    }
    match parsed {
        Err(ParseCodeError::Missing) => Some("That is not a code. Paste it"),
        Err(ParseCodeError::Incomplete { .. }) => Some("The code is incomplete. Paste the rest"),
        _ => None,
    }
}

/// Waits for a line from the terminal. Polls, because Ctrl-C can interrupt the sleep, but not a blocking read.
///
/// # Errors
/// Fails if the terminal is unreadable.
pub async fn read_line(terminal: &mut TerminalLineReader) -> io::Result<Vec<u8>> {
    loop {
        match terminal.try_read_line()? {
            Some(line) => return Ok(line),
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_repeats_only_while_more_input_can_help() {
        let incomplete = ParseCodeError::Incomplete { kind: "join", prefix: "" };
        assert!(request_for_more(&Err(incomplete), b"abc\n").unwrap().contains("incomplete"));
        assert!(request_for_more(&Err(ParseCodeError::Missing), b"abc\n").unwrap().contains("not a code"));
        assert_eq!(request_for_more(&Err(incomplete), b"\r\n"), None);
        assert_eq!(request_for_more(&Err(ParseCodeError::Newer), b"abc\n"), None);
    }
}
