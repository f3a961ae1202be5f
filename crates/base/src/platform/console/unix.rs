//! The terminal on Linux and macOS.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read, stdin, stdout};
use std::path::Path;
use std::process::ExitCode;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{fstat, stat};
use rustix::io::ioctl_fionread;
use rustix::termios::{LocalModes, OptionalActions, QueueSelector, tcflush, tcgetattr, tcgetwinsize, tcsetattr};

use super::MAX_LINE_LENGTH;

/// Runs a binary's `main`. Unlike Windows, Unix needs no setup to get a stack of 8 MiB and ANSI escape sequences.
pub fn run_main(main: fn() -> ExitCode) -> ExitCode {
    main()
}

#[expect(clippy::disallowed_methods, reason = "the one query behind `StandardStream`")]
pub fn is_terminal(stream: impl IsTerminal) -> bool {
    stream.is_terminal()
}

/// Returns the terminal width in columns, or `None` if stdout is not a terminal.
pub fn terminal_width() -> Option<u16> {
    let size = tcgetwinsize(stdout()).ok()?;
    if size.ws_col > 0 { Some(size.ws_col) } else { None }
}

/// Turns echo back on after an interrupted passphrase prompt. Does nothing without a terminal.
pub fn enable_echo() {
    let Ok(terminal) = File::open("/dev/tty") else { return };
    if let Ok(mut settings) = tcgetattr(&terminal) {
        settings.local_modes |= LocalModes::ECHO;
        let _ = tcsetattr(&terminal, OptionalActions::Now, &settings);
    }
}

/// Opens a file for reading. [`STDIN_PATH`](super::STDIN_PATH) needs no special case, because it exists on Unix.
pub fn open_input(path: &Path) -> io::Result<File> {
    File::open(path)
}

/// Whether `path` names the file that stdout writes to, unless that is the null device.
pub fn is_stdout(path: &Path) -> bool {
    // On macOS, the entries of /dev/fd have the device number of /dev, so the comparison below would miss this path.
    if path == Path::new("/dev/fd/1") {
        return true;
    }
    if path == Path::new("/dev/null") {
        return false;
    }
    let Ok(file) = stat(path) else { return false };
    let Ok(output) = fstat(stdout()) else { return false };
    file.st_dev == output.st_dev && file.st_ino == output.st_ino
}

/// Reads lines from stdin, which must be a terminal, without blocking.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct TerminalLineReader {}

impl TerminalLineReader {
    /// Returns the next line with its line ending, or `None` if the user has not finished it. An empty result is the
    /// end of input.
    pub fn try_read_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        if !is_line_ready() {
            return Ok(None);
        }
        let mut line = Vec::new();
        stdin().lock().take(MAX_LINE_LENGTH as u64).read_until(b'\n', &mut line)?;
        Ok(Some(line))
    }

    /// Discards unread input. Best effort.
    pub fn discard_input(self) {
        let _ = tcflush(stdin(), QueueSelector::IFlush);
    }
}

/// Whether stdin can be read without blocking. Errors count as ready, so that the read reports them.
fn is_line_ready() -> bool {
    let stdin = stdin();
    let mut descriptors = [PollFd::new(&stdin, PollFlags::IN)];
    let no_wait = Timespec::default();
    match poll(&mut descriptors, Some(&no_wait)) {
        // macOS cannot poll some terminal devices, such as /dev/tty. Ask for the number of unread bytes instead.
        Ok(_) if descriptors[0].revents().contains(PollFlags::NVAL) => ioctl_fionread(&stdin) != Ok(0),
        Ok(ready_count) => ready_count > 0,
        Err(_) => true,
    }
}
