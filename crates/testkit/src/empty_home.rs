//! Runs commands with a clean environment and an isolated home directory.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

const HOME_VARIABLES: &[&str] = if cfg!(windows) { &["USERPROFILE", "LOCALAPPDATA"] } else { &["HOME"] };
/// Windows cannot open sockets without `SystemRoot`.
const INHERITED_VARIABLES: &[&str] = if cfg!(windows) { &["PATH", "SystemRoot"] } else { &["PATH"] };

/// A command's exit code and output.
pub struct CommandOutcome {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Makes `home` the command's home and working directory. It inherits only essential variables such as `PATH`.
pub fn set_home(command: &mut Command, home: &Path) {
    command.env_clear().current_dir(home);
    command.envs(HOME_VARIABLES.iter().map(|name| (name, home)));
    command.envs(INHERITED_VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
}

/// Runs a command with `home` as its home and working directory, in an otherwise clean environment.
pub fn run_in_home(mut command: Command, home: &Path, arguments: &str, input: &str) -> CommandOutcome {
    set_home(command.args(arguments.split_whitespace()), home);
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

    /// Asserts that the command exited with `code` and printed exactly one error, which contains `expected`.
    #[track_caller]
    pub fn expect_failure(self, code: i32, expected: &str) {
        assert_eq!(self.code, Some(code), "{}", self.stderr);
        assert!(self.stderr.contains(expected), "expected {expected:?} in: {}", self.stderr);
        assert!(is_single_error(&self.stderr), "expected one `error:` line and optional hints: {}", self.stderr);
    }
}

/// Returns whether `stderr` is one `error:` line followed only by `hint:` lines.
pub fn is_single_error(stderr: &str) -> bool {
    let mut lines = stderr.trim_end().lines();
    lines.next().is_some_and(|line| line.starts_with("error: "))
        && lines.all(|line| line.starts_with("hint: "))
        && !stderr.contains("; hint: ")
}

pub fn create_dir(parent: &Path, name: &str) -> PathBuf {
    let path = parent.join(name);
    fs::create_dir(&path).unwrap();
    path
}
