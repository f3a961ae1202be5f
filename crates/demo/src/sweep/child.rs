//! Performs each run of a sweep as a child `demo` process, so that runs share no memory, connections or threads.
//!
//! The child's stdin is a pipe from the sweep. The child stops gracefully when the pipe closes, whether the sweep was
//! interrupted or killed. It shares the sweep's process group, so Ctrl-Z suspends both.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use image_cloud_base::exit_code;
use image_cloud_base::platform::process::own_program;
use image_cloud_base::platform::process::threads::explain_limit;
use tokio::process::Command;

use crate::console::interrupt::{ShutdownSignal, ShutdownSignalWatcher};
use crate::console::progress::ProgressDisplay;
use crate::run::arguments::DemoArguments;

/// The variable that marks the child of a sweep. It holds the run's description.
const SPEC_VARIABLE: &str = "IMAGE_CLOUD_SWEEP_RUN";
/// The child's stdout and stderr, in its run directory.
pub const LOG_FILE: &str = "demo.log";
/// How much of the log is read to find its last line.
const LOG_TAIL_BYTES: u64 = 1024;

/// Returns the run that this process is to perform for a sweep, if any.
pub fn inherited_arguments() -> anyhow::Result<Option<DemoArguments>> {
    let Ok(json) = std::env::var(SPEC_VARIABLE) else { return Ok(None) };
    let (shared, local) = serde_json::from_str(&json)?;
    Ok(Some(DemoArguments::from_parts(shared, local)?))
}

/// Runs `demo` until it exits. Returns its exit code, and the signal for which it was stopped, if any.
pub async fn run(
    arguments: &DemoArguments,
    directory: &Path,
    signals: &ShutdownSignalWatcher,
) -> io::Result<(u8, Option<ShutdownSignal>)> {
    fs::create_dir_all(directory)?;
    remove_earlier_run(directory)?;
    let log = File::create(directory.join(LOG_FILE))?;

    let mut command = Command::new(own_program()?);
    let mut arguments = arguments.clone();
    arguments.out = Some(directory.to_owned());
    arguments.no_progress = true;
    command.env(SPEC_VARIABLE, serde_json::to_string(&(arguments.shared_options(), arguments.local_options()))?);
    let mut child =
        command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).spawn().map_err(explain_limit)?;

    // `wait` would close the child's stdin and thereby stop the child, so take the pipe out of `child` first.
    let stdin_pipe = child.stdin.take();
    let signal = signals.run_until_interrupted(child.wait()).await.err();
    // If the child is still running, closing the pipe tells it to stop.
    drop(stdin_pipe);
    // After a signal, this waits for the child to stop. Otherwise, the child has exited, and this returns its status.
    let status = child.wait().await?;
    Ok((exit_code(status, signal), signal))
}

/// Removes the run that an earlier sweep left in `directory`, so that its results are not taken for the new run's.
fn remove_earlier_run(directory: &Path) -> io::Result<()> {
    let node_logs_to_keep = 0;
    let subdirectory_to_keep = None;
    crate::record::earlier_run::remove(directory, node_logs_to_keep, subdirectory_to_keep);
    // That call ignores errors, so make sure that at least the report is gone.
    match fs::remove_file(directory.join("report.json")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns the exit code of a run. `signal` is the signal that the sweep received, if any.
fn exit_code(status: ExitStatus, signal: Option<ShutdownSignal>) -> u8 {
    let child_code = status.code().and_then(|code| u8::try_from(code).ok());
    if let Some(code) = child_code
        && code < exit_code::SIGNAL_BASE
    {
        return code;
    }
    match signal {
        Some(signal) => signal.exit_code(),
        // A child that was killed or interrupted by someone else is a failed run.
        None => exit_code::FAILURE,
    }
}

/// Shows what a child is waiting for, whenever its log ends with such a notice.
pub async fn relay_wait_notices(directory: &Path, progress: &ProgressDisplay) -> Infallible {
    let mut last_notice = None;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let Some(line) = last_log_line(directory) else { continue };
        let is_notice = line.contains("; waiting up to ");
        if is_notice && last_notice.as_ref() != Some(&line) {
            progress.println(&line);
            last_notice = Some(line);
        }
    }
}

fn last_log_line(directory: &Path) -> Option<String> {
    let mut log = File::open(directory.join(LOG_FILE)).ok()?;
    let length = log.metadata().ok()?.len();
    log.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES))).ok()?;
    let mut tail = Vec::new();
    log.read_to_end(&mut tail).ok()?;
    String::from_utf8_lossy(&tail).lines().last().map(str::to_owned)
}

/// Returns the error and hints at the end of a child's log.
pub fn last_error(directory: &Path) -> Option<String> {
    let log = fs::read(directory.join(LOG_FILE)).ok()?;
    // The added newline lets an error on the first line match too.
    let log = format!("\n{}", String::from_utf8_lossy(&log));
    log.rsplit_once("\nerror: ").map(|(_, error)| error.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_error_and_last_line_come_from_the_end_of_the_log() {
        let run = tempfile::tempdir().unwrap();
        for earlier in [String::new(), "error: earlier\n".repeat(100)] {
            fs::write(run.path().join(LOG_FILE), earlier + "error: disk full\nhint: free space\n").unwrap();
            assert_eq!(last_error(run.path()).unwrap(), "disk full\nhint: free space");
            assert_eq!(last_log_line(run.path()).unwrap(), "hint: free space");
        }
    }
}
