//! Processes: signals, children, scheduling, resource limits and local control endpoints.

use std::time::Duration;

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod os;

#[cfg_attr(unix, path = "endpoint_unix.rs")]
#[cfg_attr(windows, path = "endpoint_windows.rs")]
mod endpoint;

#[cfg(target_os = "linux")]
mod linux;

mod cpu_quota;
pub mod threads;

pub use cpu_quota::{CpuQuota, cpu_quota};
pub use endpoint::{LocalListener, connect_local};
pub use os::{
    Daemon, OPEN_FILE_LIMIT_SETTING, Signal, disable_core_dumps, is_out_of_files, leave_terminal, max_open_file_limit,
    open_file_limit, raise_open_file_limit, set_own_process_group, terminate,
};

#[cfg(target_os = "linux")]
pub use linux::{ignores_hangup, peak_memory_bytes, set_batch_scheduling};

/// Does nothing. Niceness would apply to the whole process on macOS, and a lower priority can starve a thread on
/// Windows.
#[cfg(not(target_os = "linux"))]
pub fn set_batch_scheduling(_added_niceness: i32) {}

/// Returns `None`, because only Linux reports the peak.
#[cfg(not(target_os = "linux"))]
pub fn peak_memory_bytes() -> Option<u64> {
    None
}

/// Returns whether this process is meant to outlive its terminal. Only Linux reports which signals are ignored. On other
/// systems, this assumes `nohup` if the output is redirected, because `nohup` always redirects it.
#[cfg(not(target_os = "linux"))]
pub fn ignores_hangup() -> bool {
    use super::console::StandardStream;
    !StandardStream::Stdout.is_terminal() && !StandardStream::Stderr.is_terminal()
}

/// Returns the total idle time of all cores.
///
/// Other systems get it from the `sysinfo` crate. On Windows, that crate reads the performance counters, which may be
/// disabled and which crash under Wine, so this function asks the system directly.
#[cfg(windows)]
pub fn system_idle_time() -> Option<Duration> {
    let (idle, ..) = winsafe::GetSystemTimes().ok()?;
    Some(to_duration(idle))
}

/// Returns `None`, because `sysinfo` measures the idle time on systems other than Windows.
#[cfg(not(windows))]
pub fn system_idle_time() -> Option<Duration> {
    None
}

/// The resources that this process uses.
#[derive(Clone, Copy, Debug)]
pub struct OwnUsage {
    pub cpu_time: Duration,
    pub resident_bytes: u64,
}

/// Measures this process. On Windows, `sysinfo` would list all processes to find it.
#[cfg(windows)]
pub fn own_usage() -> Option<OwnUsage> {
    let process = winsafe::HPROCESS::GetCurrentProcess();
    let (_created_at, _exited_at, kernel_time, user_time) = process.GetProcessTimes().ok()?;
    let cpu_time = to_duration(kernel_time) + to_duration(user_time);
    let memory = process.GetProcessMemoryInfo().ok()?;
    Some(OwnUsage { cpu_time, resident_bytes: memory.WorkingSetSize as u64 })
}

/// Measures this process. On Linux, `sysinfo` would read several more files, and count CPU time in steps of 10 ms.
#[cfg(target_os = "linux")]
pub fn own_usage() -> Option<OwnUsage> {
    let cpu_time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime).try_into().ok()?;
    // The first line has the program's name, which need not be UTF-8.
    let status = std::fs::read("/proc/self/status").ok()?;
    let status = String::from_utf8_lossy(&status);
    let (_, after_label) = status.split_once("VmRSS:")?;
    let resident_kib: u64 = after_label.split_whitespace().next()?.parse().ok()?;
    Some(OwnUsage { cpu_time, resident_bytes: resident_kib * 1024 })
}

/// Returns `None`, which leaves the measurement to `sysinfo`.
#[cfg(not(any(windows, target_os = "linux")))]
pub fn own_usage() -> Option<OwnUsage> {
    None
}

#[cfg(windows)]
fn to_duration(time: winsafe::FILETIME) -> Duration {
    // Windows counts in ticks of 100 ns, so ten ticks make a microsecond.
    let ticks = (u64::from(time.dwHighDateTime) << 32) | u64::from(time.dwLowDateTime);
    Duration::from_micros(ticks / 10)
}

/// Returns a path that starts this program again. On Linux, that works even after a build has replaced its file.
pub fn own_program() -> std::io::Result<std::path::PathBuf> {
    let path = std::env::current_exe()?;
    if cfg!(target_os = "linux") && !path.exists() {
        return Ok("/proc/self/exe".into());
    }
    Ok(path)
}

/// The shortest interval that timers can keep. Windows fires them every 15.6 ms.
pub const TIMER_RESOLUTION: Duration = Duration::from_millis(if cfg!(windows) { 16 } else { 1 });

/// A request from the user or the operating system, received with a [`Signal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalKind {
    /// SIGINT. On Windows, Ctrl-C or Ctrl-Break.
    Interrupt,
    /// SIGTERM. On Windows, the console is closing or the system is shutting down, and the process is killed about five
    /// seconds later.
    Terminate,
    /// SIGHUP. Never received on Windows.
    Hangup,
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn endpoint_in_a_deep_directory_serves_clients_until_it_is_dropped() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("deep directory ".repeat(8) + "end");
        std::fs::create_dir(&directory).unwrap();
        let path = directory.join("test.sock");
        let connect_error = async || connect_local(&path).await.err().map(|error| error.kind());
        assert_eq!(connect_error().await, Some(ErrorKind::NotFound));

        std::fs::write(&path, "left by a killed process").unwrap();
        let listener = LocalListener::bind(&path).unwrap();
        for byte in [1, 2] {
            let (server, client) = tokio::join!(listener.accept(), connect_local(&path));
            let (mut server, mut client) = (server.unwrap(), client.unwrap());
            client.write_u8(byte).await.unwrap();
            assert_eq!(server.read_u8().await.unwrap(), byte);
            server.write_u8(byte + 10).await.unwrap();
            drop(server);
            assert_eq!(client.read_u8().await.unwrap(), byte + 10);
        }
        drop(listener);
        assert_eq!(connect_error().await, Some(ErrorKind::NotFound));
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0);
    }

    #[test]
    fn open_file_limit_rises_to_the_maximum() {
        assert_eq!(raise_open_file_limit(), max_open_file_limit());
    }
}
