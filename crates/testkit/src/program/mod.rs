//! The one way in which tests start a program, so that no result depends on who runs the tests, or where.
//!
//! A [`Program`] gets:
//!
//! - no standard input, unless the test supplies one, so it never waits at a prompt;
//! - only the variables that the test sets, and the few that every program needs;
//! - a home and working directory that belongs to the test, so it finds no configuration or keys of the user;
//! - a time limit on every wait, after which the test fails with the command and its output.

mod capture;
mod outcome;
mod process;
mod terminal;

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use image_cloud_base::cli::ShellSyntax;
pub use outcome::{CommandOutcome, is_single_error};
pub use process::Process;

use crate::binary_paths::binary;

/// How long a test waits for a program. All of `cargo test` takes this long on two cores, so only a stuck program
/// reaches the limit.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(3);

const HOME_VARIABLES: &[&str] = if cfg!(windows) { &["USERPROFILE", "LOCALAPPDATA"] } else { &["HOME"] };
/// Windows cannot open sockets without `SystemRoot`. With `TZ`, a program formats times like its test.
const INHERITED_VARIABLES: &[&str] =
    if cfg!(windows) { &["PATH", "TMP", "TEMP", "SystemRoot", "TZ"] } else { &["PATH", "TMPDIR", "TZ"] };

/// Returns the library with which `.ci/test` emulates eight cores. Every program must load it, like the test itself.
fn cores_library() -> Option<OsString> {
    std::env::var_os("TEST_CORES_LIBRARY")
}

/// A command that is yet to be started. Its output is captured, unless the test redirects it.
#[must_use]
pub struct Program {
    command: Command,
    input: Option<String>,
    has_terminal: bool,
    timeout: Duration,
}

impl Program {
    /// Prepares a command line of one of our binaries, such as `client 1 5`. See [`Program::words`] for its syntax.
    pub fn new(line: &str, home: impl AsRef<Path>) -> Program {
        let (name, arguments) = line.split_once(' ').unwrap_or((line, ""));
        Program::at(binary(name), home).words(arguments)
    }

    /// Prepares any executable, such as a shell or an older release.
    pub fn at(executable: impl AsRef<OsStr>, home: impl AsRef<Path>) -> Program {
        let mut command = Command::new(executable);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.current_dir(&home).env_clear();
        for name in HOME_VARIABLES {
            command.env(name, home.as_ref());
        }
        for name in INHERITED_VARIABLES {
            if let Some(value) = std::env::var_os(name) {
                command.env(name, value);
            }
        }
        if let Some(library) = cores_library() {
            command.env("LD_PRELOAD", library);
        }
        Program { command, input: None, has_terminal: false, timeout: DEFAULT_TIMEOUT }
    }

    /// Adds the arguments in `line`, which is split as a POSIX shell would, on every system. Insert paths with
    /// [`quote`].
    pub fn words(self, line: &str) -> Program {
        let words = ShellSyntax::Posix.split(line.as_bytes()).unwrap_or_else(|| panic!("unterminated quote: {line}"));
        self.args(words.into_iter().map(|word| String::from_utf8(word).unwrap()))
    }

    pub fn arg(self, argument: impl AsRef<OsStr>) -> Program {
        self.args([argument])
    }

    pub fn args(mut self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Program {
        self.command.args(arguments);
        self
    }

    pub fn env(self, name: &str, value: impl AsRef<OsStr>) -> Program {
        self.envs([(name, value)])
    }

    pub fn envs<'a>(mut self, variables: impl IntoIterator<Item = (&'a str, impl AsRef<OsStr>)>) -> Program {
        self.command.envs(variables);
        self
    }

    pub fn env_remove(mut self, name: &str) -> Program {
        self.command.env_remove(name);
        self
    }

    /// Loads libraries from [`crate::ld_preload`] into the program and its children.
    pub fn preload(self, libraries: &[PathBuf]) -> Program {
        // The loader splits `LD_PRELOAD` at spaces, but not `LD_LIBRARY_PATH`.
        let names = libraries.iter().map(|path| path.file_name().unwrap().to_owned());
        let names = std::env::join_paths(names.chain(cores_library()));
        let directories = std::env::join_paths(libraries.iter().map(|path| path.parent().unwrap()));
        self.env("LD_PRELOAD", names.unwrap()).env("LD_LIBRARY_PATH", directories.unwrap())
    }

    pub fn current_dir(mut self, directory: impl AsRef<Path>) -> Program {
        self.command.current_dir(directory);
        self
    }

    #[cfg(unix)]
    pub fn uid(mut self, uid: u32) -> Program {
        std::os::unix::process::CommandExt::uid(&mut self.command, uid);
        self
    }

    /// Supplies all of standard input, through a pipe.
    pub fn input(mut self, text: &str) -> Program {
        self.input = Some(text.to_owned());
        self.stdin(Stdio::piped())
    }

    /// Gives the program a terminal, into which its [`input`](Self::input) is typed. The screen counts as stdout.
    pub fn in_terminal(self) -> Program {
        Program { has_terminal: true, ..self }
    }

    /// Sets standard input. [`Stdio::piped`] stays open for [`Process::write_input`].
    pub fn stdin(mut self, source: impl Into<Stdio>) -> Program {
        self.command.stdin(source);
        self
    }

    pub fn stdout(mut self, destination: impl Into<Stdio>) -> Program {
        self.command.stdout(destination);
        self
    }

    pub fn stderr(mut self, destination: impl Into<Stdio>) -> Program {
        self.command.stderr(destination);
        self
    }

    /// Appends stdout and stderr to a file.
    pub fn log_to(self, path: &Path) -> Program {
        let log = File::options().create(true).append(true).open(path).unwrap();
        self.stdout(log.try_clone().unwrap()).stderr(log)
    }

    /// Replaces the time limit of each wait.
    pub fn timeout(self, timeout: Duration) -> Program {
        Program { timeout, ..self }
    }

    /// Returns the executable and its arguments, e.g. for a shell to run.
    pub fn command_line(&self) -> Vec<OsString> {
        let executable = std::iter::once(self.command.get_program());
        executable.chain(self.command.get_args()).map(OsStr::to_owned).collect()
    }

    /// Starts the program in the background.
    #[track_caller]
    pub fn spawn(mut self) -> Process {
        crate::allow_many_sockets();
        let words: Vec<String> = self.command_line().iter().map(quote).collect();
        let description = words.join(" ");
        let spawned = if self.has_terminal {
            terminal::spawn(self.command).map(|(child, terminal)| (child, Some(terminal)))
        } else {
            self.command.spawn().map(|child| (child, None))
        };
        match spawned {
            Ok((child, terminal)) => Process::new(child, terminal, description, self.input, self.timeout),
            Err(error) => panic!("cannot start `{description}`: {error}"),
        }
    }

    /// Runs the program to its end, and returns its output as bytes.
    #[track_caller]
    pub fn output(self) -> Output {
        self.spawn().wait()
    }

    /// Like [`Program::output`], but lets the test's other tasks run.
    pub async fn output_async(self) -> Output {
        self.spawn().wait_async().await
    }

    /// Runs the program to its end, and returns its output as text. The test's log gets a copy.
    #[track_caller]
    pub fn run(self) -> CommandOutcome {
        let command_line = self.command_line();
        let outcome = CommandOutcome::from(self.output());
        println!("{command_line:?}: exit code {:?}\n{}{}", outcome.code, outcome.stdout, outcome.stderr);
        outcome
    }
}

/// Quotes a path, so that it stays one word in a command line or a shell script.
pub fn quote(path: impl AsRef<Path>) -> String {
    ShellSyntax::Posix.quote(&path.as_ref().to_string_lossy()).into_owned()
}
