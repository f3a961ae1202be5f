//! Signals, children and resource limits on Windows. `unix.rs` documents the interface.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::windows::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};

use tokio::signal::windows::{
    CtrlBreak, CtrlC, CtrlClose, CtrlShutdown, ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown,
};
use winsafe::guard::CloseHandlePiGuard;
use winsafe::{CreateProcess, STARTUPINFO, co};

use super::SignalKind;

/// Never shown, because Windows has no open file limit.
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
            ConsoleEvents::Interrupt(ctrl_c, ctrl_break) => {
                tokio::select! {
                    _ = ctrl_c.recv() => {}
                    _ = ctrl_break.recv() => {}
                }
            }
            ConsoleEvents::Terminate(close, shutdown) => {
                tokio::select! {
                    _ = close.recv() => {}
                    _ = shutdown.recv() => {}
                }
            }
            ConsoleEvents::Never => std::future::pending().await,
        }
    }
}

pub fn set_own_process_group(command: &mut Command) -> &mut Command {
    command.creation_flags(co::CREATE::NEW_PROCESS_GROUP.raw())
}

pub fn terminate(_child: &Child) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub struct Daemon(CloseHandlePiGuard);

impl Daemon {
    /// Calls `CreateProcess` directly, so that the daemon inherits no handle, not even the log. `Command` would pass on
    /// every inheritable handle. If this process's output goes to a pipe, the daemon would then hold that pipe open, and
    /// its reader would never see EOF.
    pub fn spawn(program: &Path, arguments: &[OsString], _log: File) -> io::Result<Daemon> {
        let words = [program.as_os_str()].into_iter().chain(arguments.iter().map(OsString::as_os_str));
        let quoted_words: Option<Vec<String>> = words.map(|word| word.to_str().map(quote_argument)).collect();
        let command_line = quoted_words.ok_or(ErrorKind::InvalidFilename)?.join(" ");
        // The console is hidden, not absent. Without one, each of the process's children would open a window.
        let flags = co::CREATE::NEW_PROCESS_GROUP | co::CREATE::NO_WINDOW;
        let mut startup = STARTUPINFO::default();
        // Use the handles in `startup`, which are null. Otherwise the daemon may get this process's standard streams.
        startup.dwFlags = co::STARTF::USESTDHANDLES;
        let inherit_handles = false;
        // The empty arguments select the default security attributes, environment and working directory.
        CreateProcess(
            program.to_str(),
            Some(&command_line),
            None,
            None,
            inherit_handles,
            flags,
            &[],
            None,
            &mut startup,
        )
        .map(Daemon)
        .map_err(to_io_error)
    }

    pub fn has_exited(&mut self) -> io::Result<bool> {
        // A wait with a timeout of zero only polls. It returns `OBJECT_0` if the process has exited.
        let status = self.0.hProcess.WaitForSingleObject(Some(0)).map_err(to_io_error)?;
        Ok(status == co::WAIT::OBJECT_0)
    }
}

fn to_io_error(error: co::ERROR) -> io::Error {
    io::Error::from_raw_os_error(error.raw().cast_signed())
}

/// Quotes one word of a command line. Backslashes are literal unless they precede a quotation mark.
fn quote_argument(word: &str) -> String {
    // In the result, a quotation mark follows each part, so the part's final backslashes must be escaped.
    let parts: Vec<String> = word.split('"').map(double_final_backslashes).collect();
    format!("\"{}\"", parts.join("\\\""))
}

fn double_final_backslashes(part: &str) -> String {
    let backslashes_start = part.trim_end_matches('\\').len();
    let backslashes = &part[backslashes_start..];
    format!("{part}{backslashes}")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_preserves_spaces_quotes_and_backslashes() {
        assert_eq!(quote_argument(""), r#""""#);
        assert_eq!(quote_argument(r"C:\My Photos\"), r#""C:\My Photos\\""#);
        assert_eq!(quote_argument(r#"a"b\"c"#), r#""a\"b\\\"c""#);
    }
}
