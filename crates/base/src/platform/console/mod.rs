//! The terminal and the standard streams.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

pub use system::{TerminalLineReader, enable_echo, is_stdout, open_input, run_main, terminal_width};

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
