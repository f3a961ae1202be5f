//! The Windows console.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read, stdin, stdout};
use std::os::windows::io::AsHandle;
use std::path::Path;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;
use std::{panic, thread};

use crossterm_winapi::{Console, ConsoleMode, Handle, InputRecord};

use super::{MAX_LINE_LENGTH, STDIN_PATH, STDOUT_PATH};
use crate::platform::fs::{file_id, open_file_id};

/// The stack of the main thread on Linux and macOS. Windows reserves 1 MiB, which debug builds can exceed.
const MAIN_STACK_BYTES: usize = 8 << 20;

/// How long the query of a pipe may take. It takes microseconds unless it has to wait for the pipe's lock.
const PIPE_QUERY_TIMEOUT: Duration = Duration::from_millis(250);

// Flags of `SetConsoleMode`. The first two are for input handles and the last is for output handles, so values repeat.
const ENABLE_LINE_INPUT: u32 = 0x2;
const ENABLE_ECHO_INPUT: u32 = 0x4;
const ENABLE_VIRTUAL_TERMINAL_PROCESSING: u32 = 0x4;

const CTRL_D: char = '\u{4}';
const CTRL_Z: char = '\u{1a}';
const BACKSPACE: char = '\u{8}';

/// Runs a binary's `main` with a stack of 8 MiB and a console that interprets ANSI escape sequences.
pub fn run_main(main: fn() -> ExitCode) -> ExitCode {
    // Fails if the process has no console.
    let _ = add_mode(Handle::current_out_handle(), ENABLE_VIRTUAL_TERMINAL_PROCESSING);
    match thread::Builder::new().name("main".to_owned()).stack_size(MAIN_STACK_BYTES).spawn(main) {
        Ok(thread) => thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload)),
        Err(_) => main(),
    }
}

/// Pipes must be queried too, because the terminals of Git Bash and Cygwin are pipes. But another process may share the
/// pipe, and already be blocked on it. So a separate thread queries it, and a blocked pipe does not count as a terminal.
#[expect(clippy::disallowed_methods, reason = "the one query behind `StandardStream`")]
pub fn is_terminal(stream: impl IsTerminal + AsHandle + Send + 'static) -> bool {
    if !is_pipe(&stream) {
        return stream.is_terminal();
    }
    let (sender, receiver) = mpsc::sync_channel(1);
    // If the thread cannot start, the sender is dropped, which ends the wait.
    let _ = thread::Builder::new().spawn(move || sender.send(stream.is_terminal()));
    receiver.recv_timeout(PIPE_QUERY_TIMEOUT).unwrap_or(false)
}

/// Unlike other queries, that of a handle's type does not wait for a pipe's lock.
fn is_pipe(stream: &impl AsHandle) -> bool {
    let Ok(file) = duplicate(stream) else { return false };
    winapi_util::file::typ(&file).is_ok_and(|file_type| file_type.is_pipe())
}

fn duplicate(stream: &impl AsHandle) -> io::Result<File> {
    stream.as_handle().try_clone_to_owned().map(File::from)
}

/// Returns the console's width in columns, or `None` if stdout is not a console.
pub fn terminal_width() -> Option<u16> {
    if is_pipe(&stdout()) {
        return None;
    }
    terminal_size::terminal_size_of(stdout()).map(|(width, _)| width.0)
}

/// Turns echo back on after an interrupted passphrase prompt. Does nothing without a console.
pub fn enable_echo() {
    let _ = add_mode(Handle::current_in_handle(), ENABLE_LINE_INPUT | ENABLE_ECHO_INPUT);
}

fn add_mode(handle: io::Result<Handle>, flags: u32) -> io::Result<()> {
    let console = ConsoleMode::from(handle?);
    console.set_mode(console.mode()? | flags)
}

/// Opens a file, or stdin for [`STDIN_PATH`], for reading.
pub fn open_input(path: &Path) -> io::Result<File> {
    if path == Path::new(STDIN_PATH) { duplicate(&stdin()) } else { File::open(path) }
}

/// Whether `path` names the file that stdout writes to, unless that is the null device.
pub fn is_stdout(path: &Path) -> bool {
    if !path.is_file() || is_pipe(&stdout()) {
        return false;
    }
    let Ok(id_at_path) = file_id(path) else { return false };
    let Ok(output) = duplicate(&stdout()) else { return false };
    // The real path of stdout is unknown, so on a file system without file indexes, no file matches.
    open_file_id(&output, Path::new(STDOUT_PATH)).is_ok_and(|id| id == id_at_path)
}

/// Reads lines from stdin, which must be a terminal, without blocking.
///
/// The console's own line editor runs only inside a blocking read, so this collects and echoes key presses itself.
#[derive(Debug, Default)]
pub struct TerminalLineReader {
    /// The unfinished line, in UTF-16.
    line: Vec<u16>,
}

impl TerminalLineReader {
    /// Returns the next line with its line ending, or `None` if the user has not finished it. An empty result is the
    /// end of input.
    pub fn try_read_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let input = Console::from(Handle::input_handle()?);
        let is_console = input.number_of_console_input_events().is_ok();
        if !is_console {
            // The terminals of Git Bash and Cygwin are pipes, which only have blocking reads.
            let mut line = Vec::new();
            stdin().lock().take(MAX_LINE_LENGTH as u64).read_until(b'\n', &mut line)?;
            return Ok(Some(line));
        }
        let screen = Console::from(Handle::current_out_handle()?);
        while input.number_of_console_input_events()? > 0 {
            let InputRecord::KeyEvent(key) = input.read_single_input_event()? else { continue };
            if !key.key_down {
                continue;
            }
            if let Some(line) = self.handle_key_press(key.u_char, &screen)? {
                return Ok(Some(line));
            }
        }
        Ok(None)
    }

    /// Applies one key press, given as a UTF-16 code unit, and returns the line if the key ends it.
    fn handle_key_press(&mut self, unit: u16, screen: &Console) -> io::Result<Option<Vec<u8>>> {
        let echo = |text: &str| screen.write_char_buffer(text.as_bytes()).map(drop);
        let key = char::from_u32(unit.into()).unwrap_or(char::REPLACEMENT_CHARACTER);
        if matches!(key, '\r' | '\n') || self.line.len() >= MAX_LINE_LENGTH {
            echo("\r\n")?;
            let units = std::mem::take(&mut self.line);
            let line = String::from_utf16_lossy(&units) + "\n";
            return Ok(Some(line.into_bytes()));
        }
        match key {
            // These keys end the input, which is reported as an empty result.
            CTRL_D | CTRL_Z if self.line.is_empty() => return Ok(Some(Vec::new())),
            // To erase a character on the screen, move left, overwrite it with a space, and move left again.
            BACKSPACE if !self.line.is_empty() => {
                self.line.pop();
                echo("\u{8} \u{8}")?;
            }
            _ if !key.is_control() || key == '\t' => {
                self.line.push(unit);
                echo(&key.to_string())?;
            }
            _ => {}
        }
        Ok(None)
    }

    /// Discards unread input. Best effort.
    pub fn discard_input(self) {
        let _ = Handle::input_handle().and_then(|input| Console::from(input).read_console_input());
    }
}
