//! `client shell`: runs `client` commands interactively or from a pipe.

mod completion;
mod terminal;

use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, Read};
use std::path::PathBuf;

use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::output::write_diagnostic;
use image_cloud_base::platform::fs::os_string_from_bytes;
use image_cloud_base::terminal::StandardStream;

use crate::commands::shell::ShellArguments;

pub use terminal::run_interactive;

use crate::args;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, format_size};
use crate::support::recipients::warn_about_split_list;
use crate::support::report::Reporter;
use crate::support::user_identity::UserIdentityArguments;

/// Maximum length of a piped line. It leaves room for a `cas` command whose old and new values have the maximum size.
const MAX_LINE_BYTES: usize = 4 << 20;

const UTF8_BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Returns whether stdin and stdout are both terminals.
pub fn is_interactive() -> bool {
    StandardStream::Stdin.is_terminal() && StandardStream::Stdout.is_terminal()
}

/// Runs commands from stdin, continuing after failures.
pub async fn run_piped(
    arguments: &ShellArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let shell = Shell::new(arguments, target, reporter);
    let mut last_failure = None;
    for number in 1_u64.. {
        let line = read_piped_line()
            .map_err(|error| CommandError::from_io("cannot read standard input", &error, "pipe commands into it"))?;
        let is_end_of_input = line.is_empty();
        if is_end_of_input {
            break;
        }
        if line.len() > MAX_LINE_BYTES {
            let limit = format_size(MAX_LINE_BYTES);
            let message = format!("line {number} is longer than {limit}; hint: pass one command per line");
            return Err(CommandError::new(CliExitCode::Usage, message));
        }
        // Some editors write a byte order mark before the first line.
        let line = line.strip_prefix(UTF8_BYTE_ORDER_MARK).unwrap_or(&line);
        match shell.run(line, &format!("line {number}: ")).await {
            ShellLineOutcome::Done => {}
            ShellLineOutcome::Failed(exit) => last_failure = Some(exit),
            ShellLineOutcome::Quit => break,
        }
    }
    match last_failure {
        Some(exit) => Err(CommandError::silent(exit)),
        None => Ok(()),
    }
}

/// Reads a line with its line ending, or nothing at the end of the input. A line that is too long is cut off one byte
/// after the limit. Stdin is locked only during this call, because a command may read the following lines itself.
fn read_piped_line() -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    io::stdin().lock().take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line)?;
    Ok(line)
}

/// Parses and runs shell input lines.
struct Shell {
    /// The CLI definition, with the shell's flags as defaults for every command.
    cli_definition: clap::Command,
    /// The default output format of every command.
    format: OutputFormat,
}

/// The result of running one line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShellLineOutcome {
    Done,
    /// The command failed and its error has been printed.
    Failed(CliExitCode),
    /// The line was `exit` or `quit`.
    Quit,
}

impl Shell {
    fn new(arguments: &ShellArguments, target: &ClusterConnectionArguments, reporter: Reporter) -> Shell {
        let path_value = |path: &Option<PathBuf>| path.clone().map(OsString::from);
        let UserIdentityArguments { user, keys } = &arguments.user;
        let nodes = target.nodes.join(",");
        let flags = [
            ("nodes", if nodes.is_empty() { None } else { Some(OsString::from(nodes)) }),
            ("cluster", target.cluster.clone().map(OsString::from)),
            ("config", path_value(&target.config)),
            ("ca", path_value(&target.ca)),
            ("admin-token-file", path_value(&target.admin_token_file)),
            ("timeout", target.timeout.map(|timeout| format!("{}ms", timeout.as_millis()).into())),
            ("json", reporter.is_json.then(|| "true".into())),
            ("user", user.clone().map(OsString::from)),
            ("keys", path_value(&keys.store.keys)),
            ("passphrase-file", path_value(&keys.passphrase_file)),
        ];

        let mut defaults: Vec<(&str, &'static OsStr)> = Vec::new();
        for (name, value) in flags {
            if let Some(value) = value {
                // Clap requires `'static` defaults, so they are leaked once per shell.
                defaults.push((name, value.leak()));
            }
        }
        let format = if reporter.is_json { OutputFormat::Json } else { OutputFormat::Table };
        Shell { cli_definition: with_defaults(args::build_command(), &defaults), format }
    }

    /// Runs the command on `line`, if any. Errors are prefixed with `prefix`, e.g. "line 3: ".
    async fn run(&self, line: &[u8], prefix: &str) -> ShellLineOutcome {
        let mut words = match split_words(line, ShellSyntax::NATIVE) {
            Ok(words) => words,
            Err(message) => {
                CommandError::new(CliExitCode::Usage, message).print(prefix, self.format);
                return ShellLineOutcome::Failed(CliExitCode::Usage);
            }
        };
        // The parser expects the program name first. A line may omit it, or include it as the documentation does.
        if words.first().is_none_or(|word| word != "client") {
            words.insert(0, "client".into());
        }
        let first_argument = words.get(1);
        match first_argument {
            None => return ShellLineOutcome::Done,
            Some(word) if word == "exit" || word == "quit" => return ShellLineOutcome::Quit,
            Some(_) => {}
        }

        warn_about_split_list(&words);
        let mut cli = match args::parse_with(self.cli_definition.clone(), words) {
            Ok(cli) => cli,
            Err(error) => return self.print_help_or_usage_error(&error, prefix),
        };
        cli.target.error_prefix = prefix.to_owned();
        let result = Box::pin(cli.command.run(&cli.target, Reporter { is_json: cli.json })).await;
        match result {
            Ok(()) => ShellLineOutcome::Done,
            Err(error) => ShellLineOutcome::Failed(error.print(prefix, cli.format).exit),
        }
    }

    /// Prints a message from clap, which returns a request for help as an error too.
    fn print_help_or_usage_error(&self, error: &clap::Error, prefix: &str) -> ShellLineOutcome {
        let is_usage_error = error.use_stderr();
        if is_usage_error {
            args::print_parse_error(error, prefix);
            return ShellLineOutcome::Failed(CliExitCode::Usage);
        }
        match self.format {
            // Stdout is reserved for JSON, so the help goes to stderr.
            OutputFormat::Json => write_diagnostic(error),
            OutputFormat::Table => args::print_parse_error(error, prefix),
        }
        ShellLineOutcome::Done
    }
}

/// Splits a line into arguments, or returns an error message.
fn split_words(line: &[u8], syntax: ShellSyntax) -> Result<Vec<OsString>, &'static str> {
    // Accept Windows line endings.
    let line = line.strip_suffix(b"\r\n").unwrap_or(line);
    let words = syntax.split(line).ok_or("unterminated quote")?;
    let mut arguments = Vec::new();
    for word in words {
        let argument = os_string_from_bytes(word.clone());
        // On Windows, the conversion replaces invalid UTF-8, which changes the bytes.
        if argument.as_encoded_bytes() != word {
            return Err("the input is not UTF-8; hint: save the commands as UTF-8");
        }
        arguments.push(argument);
    }
    Ok(arguments)
}

/// Applies `defaults` to the matching flags of `command` and its subcommands.
fn with_defaults(command: clap::Command, defaults: &[(&str, &'static OsStr)]) -> clap::Command {
    command
        .mut_args(|flag| with_default(flag, defaults))
        .mut_subcommands(|subcommand| with_defaults(subcommand, defaults))
}

fn with_default(flag: clap::Arg, defaults: &[(&str, &'static OsStr)]) -> clap::Arg {
    match defaults.iter().find(|(name, _)| flag.get_long() == Some(name)) {
        // The shell's own flags override environment variables.
        Some((_, value)) => flag.env(None).default_value(*value),
        None => flag,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{ClientCli, ClientSubcommand};

    #[test]
    fn lines_are_split_like_sh() {
        for (line, expected) in [
            ("set color blue\n", &["set", "color", "blue"][..]),
            ("encrypt 'my cat.jpg' --to=\"bob\"=3\r\n", &["encrypt", "my cat.jpg", "--to=bob=3"]),
            ("encrypt my\\ cat.jpg # a comment", &["encrypt", "my cat.jpg"]),
            ("set a ''", &["set", "a", ""]),
            ("# it's a comment\n", &[]),
            (" \t\n", &[]),
        ] {
            assert_eq!(split_words(line.as_bytes(), ShellSyntax::Posix).unwrap(), expected, "{line}");
        }
        assert_eq!(split_words(b"set color 'blue\n", ShellSyntax::Posix), Err("unterminated quote"));
        let latin1 = split_words(b"view caf\xe9.png", ShellSyntax::Posix).ok();
        assert_eq!(latin1.map(|words| words[1].as_encoded_bytes().to_vec()), cfg!(unix).then(|| b"caf\xe9.png".into()));
    }

    #[test]
    fn commands_inherit_the_cluster_secrets_and_timeout() {
        let line = "client shell --cluster ab12 --config c.toml --admin-token-file t --passphrase-file p --timeout 2m";
        let cli = ClientCli::parse_from(line.split(' '));
        let ClientSubcommand::Shell(arguments) = &cli.command else { panic!("expected the shell command") };
        let shell = Shell::new(arguments, &cli.target, Reporter { is_json: false });
        let inner = args::parse_with(shell.cli_definition, ["client", "whoami"].map(OsString::from)).unwrap();
        assert_eq!(inner.target.cluster.as_deref(), Some("ab12"));
        assert_eq!(inner.target.config, Some(PathBuf::from("c.toml")));
        assert_eq!(inner.target.admin_token_file, Some(PathBuf::from("t")));
        assert_eq!(inner.target.timeout, Some(std::time::Duration::from_secs(120)));
        let ClientSubcommand::Whoami(whoami) = inner.command else { panic!("expected the whoami command") };
        assert_eq!(whoami.user.keys.passphrase_file, Some(PathBuf::from("p")));
    }

    #[test]
    fn shell_flags_become_command_defaults() {
        let line = "client shell --nodes 127.0.0.1:1,127.0.0.1:2 --ca my.pem --user alice --keys k";
        let cli = ClientCli::parse_from(line.split(' '));
        let ClientSubcommand::Shell(arguments) = &cli.command else { panic!("expected the shell command") };
        let shell = Shell::new(arguments, &cli.target, Reporter { is_json: cli.json });
        let parse = |line: &str| args::parse_with(shell.cli_definition.clone(), line.split(' ').map(OsString::from));
        let parse_user = |line: &str| match parse(line).unwrap().command {
            ClientSubcommand::Whoami(arguments) => {
                (arguments.user.user.unwrap(), arguments.user.keys.store.keys.unwrap())
            }
            _ => panic!("{line}"),
        };
        assert_eq!(parse_user("client whoami"), ("alice".into(), "k".into()));
        assert_eq!(parse_user("client whoami --user bob"), ("bob".into(), "k".into()));
        let target = parse("client status").unwrap().target;
        assert_eq!((target.nodes, target.ca), (cli.target.nodes.clone(), Some("my.pem".into())));
        for line in ["client status --nodes 127.0.0.1:3", "client --nodes 127.0.0.1:3 status"] {
            assert_eq!(parse(line).unwrap().target.nodes, ["127.0.0.1:3"], "{line}");
        }
        assert!(parse("client expel").is_err(), "`expel` should require an explicit user name");
    }
}
