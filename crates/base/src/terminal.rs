//! The terminal that a program writes to.

use std::io;

use rustix::termios::tcgetwinsize;

/// The width of the terminal on stdout, in columns; none if stdout is no terminal.
pub fn terminal_width() -> Option<u16> {
    let size = tcgetwinsize(io::stdout()).ok()?;
    Some(size.ws_col).filter(|width| *width > 0)
}
