//! Signals, children and resource limits on Linux and macOS. The comments here also document the interface that
//! `windows.rs` implements.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, kill_process, setrlimit};
use tokio::signal::unix;

use super::SignalKind;
use super::threads::explain_limit;

/// The setting that bounds [`max_open_file_limit`], for use in hints.
pub const OPEN_FILE_LIMIT_SETTING: &str =
    if cfg!(target_os = "macos") { "sysctl kern.maxfilesperproc" } else { "ulimit -Hn" };

/// A listener for one kind of signal.
#[derive(Debug)]
pub struct Signal(unix::Signal);

impl Signal {
    /// Replaces the signal's default action. Must be called within a Tokio runtime.
    pub fn listen(kind: SignalKind) -> io::Result<Signal> {
        let kind = match kind {
            SignalKind::Interrupt => unix::SignalKind::interrupt(),
            SignalKind::Terminate => unix::SignalKind::terminate(),
            SignalKind::Hangup => unix::SignalKind::hangup(),
        };
        unix::signal(kind).map(Signal)
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn recv(&mut self) {
        self.0.recv().await;
    }
}

/// Keeps the terminal's Ctrl-C from reaching the child.
pub fn set_own_process_group(command: &mut Command) -> &mut Command {
    // Group ID 0 creates a new group that the child leads.
    command.process_group(0)
}

/// Sends SIGTERM to a child that has not been reaped. Fails with `Unsupported` on Windows.
pub fn terminate(child: &Child) -> io::Result<()> {
    Ok(kill_process(Pid::from_child(child), rustix::process::Signal::TERM)?)
}

/// A background process that shares no open file with this one. Dropping it leaves the process running.
pub struct Daemon(Child);

impl Daemon {
    /// Starts the process, which must call [`leave_terminal`]. Its stderr goes to `log`, but is discarded on Windows.
    pub fn spawn(program: &Path, arguments: &[OsString], log: File) -> io::Result<Daemon> {
        /// The descriptor after standard input, output and error.
        const FIRST_OTHER_DESCRIPTOR: i32 = 3;
        // Rust opens its own files close-on-exec. Descriptors that this process inherited, such as the lock of
        // `flock`, lack that flag and would stay open in the daemon.
        let keep_open = [];
        close_fds::set_fds_cloexec_threadsafe(FIRST_OTHER_DESCRIPTOR, &keep_open);
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        command.spawn().map(Daemon).map_err(explain_limit)
    }

    pub fn has_exited(&mut self) -> io::Result<bool> {
        Ok(self.0.try_wait()?.is_some())
    }
}

/// Lets a [`Daemon`] outlive its terminal.
pub fn leave_terminal() -> io::Result<()> {
    rustix::process::setsid()?;
    Ok(())
}

/// Keeps the memory of this process from being written to disk after a crash. Does nothing on Windows.
pub fn disable_core_dumps() -> io::Result<()> {
    Ok(setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?)
}

/// Returns the open file limit in effect, or `u64::MAX` if there is none.
pub fn open_file_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX).min(kernel_open_file_limit())
}

/// Returns the highest open file limit that this process may set, or `u64::MAX` if there is none.
pub fn max_open_file_limit() -> u64 {
    getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX).min(kernel_open_file_limit())
}

/// Raises the open file limit as far as possible, and returns the limit in effect.
pub fn raise_open_file_limit() -> u64 {
    let raised = Rlimit { current: Some(max_open_file_limit()), ..getrlimit(Resource::Nofile) };
    // On failure, the current limit stays in effect.
    let _ = setrlimit(Resource::Nofile, raised);
    open_file_limit()
}

/// Returns `kern.maxfilesperproc` on macOS, and `u64::MAX` elsewhere. macOS enforces this limit even if `getrlimit`
/// reports none, as it usually does for the hard limit.
fn kernel_open_file_limit() -> u64 {
    /// The limit that every version of macOS accepts.
    const OPEN_MAX: u64 = 10_240;
    static MACOS_LIMIT: LazyLock<Option<u64>> = LazyLock::new(|| {
        let output = Command::new("/usr/sbin/sysctl").args(["-n", "kern.maxfilesperproc"]).output().ok()?;
        String::from_utf8(output.stdout).ok()?.trim().parse().ok()
    });
    if cfg!(target_os = "macos") { MACOS_LIMIT.unwrap_or(OPEN_MAX) } else { u64::MAX }
}

/// Whether `error` means that this process has reached its open file limit.
pub fn is_out_of_files(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::MFILE)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn daemon_inherits_no_descriptor() {
        let log = tempfile::tempfile().unwrap();
        // Unlike `try_clone`, this creates a descriptor that children inherit.
        let inherited = rustix::io::dup(&log).unwrap();
        let script = format!("test -e /dev/fd/{}", inherited.as_raw_fd());
        let arguments = [OsString::from("-c"), OsString::from(script)];
        assert!(Command::new("sh").args(&arguments).status().unwrap().success());
        let mut daemon = Daemon::spawn(Path::new("sh"), &arguments, log).unwrap();
        assert_eq!(daemon.0.wait().unwrap().code(), Some(1));
    }

    #[test]
    fn only_the_limit_of_this_process_counts_as_out_of_files() {
        assert!(is_out_of_files(&Errno::MFILE.into()));
        assert!(!is_out_of_files(&Errno::NFILE.into()));
    }
}
