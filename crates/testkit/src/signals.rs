//! Sends signals to the processes under test. On Windows, only [`Signal::KILL`] can be sent, so tests that need another
//! signal are ignored there.

#[cfg(unix)]
pub use rustix::process::Signal;

/// The Unix signals that tests use.
#[cfg(windows)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    INT,
    TERM,
    HUP,
    KILL,
    STOP,
    CONT,
}

/// Sends a signal to a running process. On Linux, `STOP` returns once it has taken effect: the process's other threads
/// keep serving requests until the one that received the signal is scheduled.
#[cfg(unix)]
pub fn send_signal(pid: u32, signal: Signal) {
    rustix::process::kill_process(rustix::process::Pid::from_raw(pid as i32).unwrap(), signal).unwrap();
    if signal == Signal::STOP {
        crate::wait::eventually("the process has stopped", || {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
            let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
            states.all(|state| [") T ", ") Z "].iter().any(|stopped| state.contains(stopped))).then_some(())
        });
    }
}

/// Sends a signal to a running process.
#[cfg(windows)]
pub fn send_signal(pid: u32, signal: Signal) {
    assert_eq!(signal, Signal::KILL, "Windows has no SIG{signal:?}");
    let output = std::process::Command::new("taskkill").args(["/F", "/PID", &pid.to_string()]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
