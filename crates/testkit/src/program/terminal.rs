//! Starts a program in a pseudo-terminal, which becomes its controlling terminal and its three standard streams.

use std::fs::File;
use std::io;
use std::process::{Child, Command};

/// Returns the process, and the user's side of its terminal: writes are key presses, and reads are the screen.
#[cfg(unix)]
pub(super) fn spawn(command: Command) -> io::Result<(Child, File)> {
    let (user_side, program_side) = pty_process::blocking::open().map_err(io::Error::other)?;
    let child = pty_process::blocking::Command::from(command).spawn(program_side).map_err(io::Error::other)?;
    Ok((child, std::os::fd::OwnedFd::from(user_side).into()))
}

#[cfg(not(unix))]
pub(super) fn spawn(_: Command) -> io::Result<(Child, File)> {
    Err(io::ErrorKind::Unsupported.into())
}
