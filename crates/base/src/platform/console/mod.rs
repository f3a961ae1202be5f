//! The terminal and the standard streams.
//!
//! On Windows, a blocked read or write holds a lock on its pipe. A query of that pipe, such as whether it is a terminal,
//! waits for the lock, even through a duplicate of the handle. A node reads its parent's pipe until it exits, so the
//! query would never return. Therefore, [`detect_terminals`] queries the streams once, and all other code asks
//! [`StandardStream`].

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

use std::io;
use std::sync::LazyLock;

pub use system::{TerminalLineReader, enable_echo, is_stdout, open_input, run_main};

/// Whether users type commands into a POSIX shell, as opposed to PowerShell or cmd.exe.
pub const HAS_POSIX_SHELL: bool = cfg!(unix);

/// The name of stdin that [`open_input`] accepts on every system.
pub const STDIN_PATH: &str = "/dev/stdin";

/// The name of stdout that commands accept on every system, besides `-`.
pub const STDOUT_PATH: &str = "/dev/stdout";

/// The name of stderr, on systems that have one.
pub const STDERR_PATH: &str = "/dev/stderr";

/// The length at which [`TerminalLineReader`] ends a line.
const MAX_LINE_LENGTH: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandardStream {
    Stdin,
    Stdout,
    Stderr,
}

impl StandardStream {
    /// Whether the stream was a terminal when the streams were first queried.
    pub fn is_terminal(self) -> bool {
        match self {
            StandardStream::Stdin => IS_TERMINAL.stdin,
            StandardStream::Stdout => IS_TERMINAL.stdout,
            StandardStream::Stderr => IS_TERMINAL.stderr,
        }
    }
}

struct TerminalFlags {
    stdin: bool,
    stdout: bool,
    stderr: bool,
}

static IS_TERMINAL: LazyLock<TerminalFlags> = LazyLock::new(|| TerminalFlags {
    stdin: system::is_terminal(io::stdin()),
    stdout: system::is_terminal(io::stdout()),
    stderr: system::is_terminal(io::stderr()),
});

/// Finds out which standard streams are terminals, unless that is already known. Our binaries do this first. Library
/// code may run in another program, so it also calls this before it starts a thread that uses a standard stream.
pub fn detect_terminals() {
    LazyLock::force(&IS_TERMINAL);
}

/// Returns the terminal width in columns, or `None` if stdout is not a terminal.
pub fn terminal_width() -> Option<u16> {
    if StandardStream::Stdout.is_terminal() { system::terminal_width() } else { None }
}
