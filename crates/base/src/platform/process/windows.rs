//! Signals, children and resource limits on Windows. `unix.rs` documents the interface.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::windows::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tokio::signal::windows::{
    CtrlBreak, CtrlC, CtrlClose, CtrlShutdown, ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown,
};

use super::SignalKind;

const CREATE_NEW_PROCESS_GROUP: u32 = 0x0000_0200;
const CREATE_NO_WINDOW: u32 = 0x0800_0000;

/// Never shown, because there is no limit.
pub const OPEN_FILE_LIMIT_SETTING: &str = "the handle limit";

#[derive(Debug)]
pub struct Signal(ConsoleEvents);

#[derive(Debug)]
enum ConsoleEvents {
    Interrupt(CtrlC, CtrlBreak),
    Terminate(CtrlClose, CtrlShutdown),
    Never,
}

impl Signal {
    pub fn listen(kind: SignalKind) -> io::Result<Signal> {
        Ok(Signal(match kind {
            SignalKind::Interrupt => ConsoleEvents::Interrupt(ctrl_c()?, ctrl_break()?),
            SignalKind::Terminate => ConsoleEvents::Terminate(ctrl_close()?, ctrl_shutdown()?),
            SignalKind::Hangup => ConsoleEvents::Never,
        }))
    }

    pub async fn recv(&mut self) {
        match &mut self.0 {
            ConsoleEvents::Interrupt(first, second) => {
                tokio::select! { _ = first.recv() => {} _ = second.recv() => {} }
            }
            ConsoleEvents::Terminate(first, second) => {
                tokio::select! { _ = first.recv() => {} _ = second.recv() => {} }
            }
            ConsoleEvents::Never => std::future::pending().await,
        }
    }
}

pub fn set_own_process_group(command: &mut Command) -> &mut Command {
    command.creation_flags(CREATE_NEW_PROCESS_GROUP)
}

pub fn terminate(_child: &Child) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

/// The process gets a hidden console. Without a console, each of its children would open a window.
pub fn spawn_daemon(program: &Path, arguments: &[OsString], log: File) -> io::Result<Child> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    command.creation_flags(CREATE_NEW_PROCESS_GROUP | CREATE_NO_WINDOW).spawn()
}

pub fn leave_terminal() -> io::Result<()> {
    Ok(())
}

pub fn disable_core_dumps() -> io::Result<()> {
    Ok(())
}

pub fn open_file_limit() -> u64 {
    u64::MAX
}

pub fn max_open_file_limit() -> u64 {
    u64::MAX
}

pub fn raise_open_file_limit() -> u64 {
    u64::MAX
}

pub fn is_out_of_files(_error: &io::Error) -> bool {
    false
}
