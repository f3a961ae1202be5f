//! Terminal size detection.

use std::io;

use rustix::termios::tcgetwinsize;

/// Returns the terminal width in columns, or `None` if stdout is not a terminal.
pub fn terminal_width() -> Option<u16> {
    let size = tcgetwinsize(io::stdout()).ok()?;
    Some(size.ws_col).filter(|width| *width > 0)
}
