//! The result of a finished program as text, and assertions about it.

use std::process::Output;

/// A command's exit code and output.
pub struct CommandOutcome {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl From<Output> for CommandOutcome {
    fn from(output: Output) -> CommandOutcome {
        let stdout = String::from_utf8(output.stdout).unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        CommandOutcome { code: output.status.code(), stdout, stderr }
    }
}

impl CommandOutcome {
    /// Returns the exit code, stdout and stderr. Panics if a signal ended the program.
    #[track_caller]
    pub fn into_parts(self) -> (i32, String, String) {
        let Some(code) = self.code else { panic!("ended by a signal: {}", self.stderr) };
        (code, self.stdout, self.stderr)
    }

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
