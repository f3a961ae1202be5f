//! Runs commands with a clean environment and an isolated home directory.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// A command's exit code and output.
pub struct CommandOutcome {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Runs a command with `home` as its home and working directory. The only other environment variable is `PATH`.
pub fn run_in_home(mut command: Command, home: &Path, arguments: &str, input: &str) -> CommandOutcome {
    command.args(arguments.split_whitespace()).env_clear().env("HOME", home).current_dir(home);
    command.env("PATH", std::env::var_os("PATH").unwrap());
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // The process may exit without reading its input.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let Output { status, stdout, stderr } = child.wait_with_output().unwrap();
    let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    println!("{arguments}: {status}\n{stdout}{stderr}");
    CommandOutcome { code: status.code(), stdout, stderr }
}

impl CommandOutcome {
    #[track_caller]
    pub fn expect_success(self) -> String {
        assert_eq!(self.code, Some(0), "{}", self.stderr);
        self.stdout
    }

    /// Asserts that the command exited with `code` and printed a one-line error containing `expected`.
    #[track_caller]
    pub fn expect_failure(self, code: i32, expected: &str) {
        assert_eq!(self.code, Some(code), "{}", self.stderr);
        assert!(self.stderr.contains(expected) && self.stderr.trim_end().lines().count() == 1, "{}", self.stderr);
    }
}

pub fn create_dir(parent: &Path, name: &str) -> PathBuf {
    let path = parent.join(name);
    fs::create_dir(&path).unwrap();
    path
}
