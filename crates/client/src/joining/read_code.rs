//! Reads an invitation code or a join code from a file, a pipe or the terminal, but never from an argument.

use std::io::{self, IsTerminal, Read, stdin};
use std::path::Path;
use std::time::Duration;

use image_cloud_base::config::decode_text;
use image_cloud_base::config::secrets::read_secret;
use image_cloud_base::platform::console::TerminalLineReader;
use image_cloud_base::protocol::join::{ParseCodeError, PastedCode};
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
    let Some(path) = file.filter(|path| *path != Path::new("-")) else {
        let text = if file.is_none() && stdin().is_terminal() { read_paste(prompt).await } else { read_piped() };
        let text = text.map_err(|source| JoinError::Input { path: "standard input".into(), source })?;
        return text.parse().map_err(|error: ParseCodeError| JoinError::Usage(error.to_string()));
    };
    if path.to_string_lossy().parse::<PastedCode>().err() != Some(ParseCodeError::Missing) {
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

fn read_piped() -> io::Result<String> {
    let mut input = Vec::new();
    stdin().lock().take(MAX_INPUT_BYTES).read_to_end(&mut input)?;
    // The code is ASCII, so the text around it may have any encoding.
    Ok(decode_text(&input).unwrap_or_else(|_| String::from_utf8_lossy(&input).into_owned()))
}

/// The pasted text may be an entire email with the code wrapped across lines, so this reads until the code is complete.
async fn read_paste(prompt: impl Fn(&str)) -> io::Result<String> {
    prompt("Paste your code: ");
    let mut terminal = TerminalLineReader::default();
    let (mut input, mut pasted) = (String::new(), None);
    loop {
        let line = match pasted.take() {
            Some(line) => line?,
            None => read_line(&mut terminal).await?,
        };
        input += &String::from_utf8_lossy(&line);
        let error = input.parse::<PastedCode>().err();
        let is_exhausted = line.is_empty() || input.len() as u64 > MAX_INPUT_BYTES;
        // Consume the rest of the paste before prompting again.
        if error.is_some()
            && !is_exhausted
            && let Ok(next) = timeout(PASTE_WINDOW, read_line(&mut terminal)).await
        {
            pasted = Some(next);
            continue;
        }
        let is_last = is_exhausted || line.trim_ascii().is_empty();
        let request = match error {
            Some(ParseCodeError::Missing) if !is_last => "That is not a code. Paste it",
            Some(ParseCodeError::Incomplete { .. }) if !is_last => "The code is incomplete. Paste the rest",
            _ => break,
        };
        prompt(&format!("{request}, or press Enter to cancel: "));
    }
    // Otherwise the shell would execute the rest of a pasted email.
    terminal.discard_input();
    Ok(input)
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
