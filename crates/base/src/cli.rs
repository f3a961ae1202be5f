//! Conventions that all binaries share: the error format, quoting, shell completions and man pages.

mod shell_syntax;

use std::ffi::OsString;
use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Command, FromArgMatches, Subcommand};
use clap_complete::aot::Shell;

pub use shell_syntax::ShellSyntax;

use crate::logging::invalid_filters_in_env;
use crate::output::{deferred_error, print_parser_message, print_result, write_diagnostic};
use crate::platform::console;
use crate::terminal::{escape_for, terminal_width};
use crate::units::format::wrap_text;

/// Separates a message from its next step. Messages stay on one line in logs and JSON.
const HINT_SEPARATOR: &str = "; hint: ";

/// Runs a binary's `main`. A command that succeeds but could not write its result exits with code 1.
pub fn run_main(main: fn() -> ExitCode) -> ExitCode {
    for filter in invalid_filters_in_env() {
        print_warning(format_args!("ignoring {filter:?} in RUST_LOG; hint: use LEVEL or MODULE=LEVEL, e.g. debug"));
    }
    let exit_code = console::run_main(main);
    let Some(error) = deferred_error() else { return exit_code };
    print_error(error);
    if exit_code == ExitCode::SUCCESS { ExitCode::FAILURE } else { exit_code }
}

/// Prints help, a version or a usage error, and exits. Unlike `clap::Error::exit`, it fails if the help is lost.
pub fn exit_with_parser_message(message: &clap::Error) -> ! {
    print_parser_message(message);
    if let Some(error) = deferred_error() {
        print_error(error);
        std::process::exit(1);
    }
    std::process::exit(message.exit_code())
}

/// Writes an error to stderr, as [`format_error`] formats it.
pub fn print_error(message: impl Display) {
    write_diagnostic(format_error(message) + "\n");
}

/// Writes a warning to stderr, as [`format_warning`] formats it.
pub fn print_warning(message: impl Display) {
    write_diagnostic(format_warning(message) + "\n");
}

/// Formats an error for the terminal: an `error:` line, then a `hint:` line for each next step in the message.
pub fn format_error(message: impl Display) -> String {
    fit_terminal(&format!("error: {}", split_hints(message)))
}

/// Formats a warning for the terminal, like [`format_error`].
pub fn format_warning(message: impl Display) -> String {
    fit_terminal(&format!("warning: {}", split_hints(message)))
}

/// Prepares text for stderr. On a terminal, it is escaped and wrapped.
pub fn fit_terminal(text: &str) -> String {
    wrap_for_terminal(&escape_for(&io::stderr(), text))
}

/// Wraps text between words, if both output streams are a terminal.
pub fn wrap_for_terminal(text: &str) -> String {
    let Some(columns) = terminal_width().filter(|_| io::stderr().is_terminal()) else { return text.to_owned() };
    text.split('\n').map(|line| wrap_text("", line, columns.into())).collect::<Vec<_>>().join("\n")
}

/// Moves each hint in the message to its own line.
pub fn split_hints(message: impl Display) -> String {
    message.to_string().replace(HINT_SEPARATOR, "\nhint: ")
}

/// Makes `-h` print `text`, because clap cannot list fewer subcommands for it than for `--help`. The help of
/// subcommands is not affected.
pub fn with_short_help(command: Command, arguments: &[OsString], text: &str) -> Command {
    if arguments.iter().any(|argument| argument == "--help" || argument == "help") {
        return command;
    }
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    command.override_help(format!("{about}\n\n{text}"))
}

/// Lists the options under `headings`, each of which has the long names of its options, separated by spaces.
pub fn with_headings(command: Command, headings: &[(&'static str, &str)]) -> Command {
    let options = headings.iter().flat_map(|(heading, names)| names.split(' ').map(move |name| (*heading, name)));
    // Changing an option moves it to the end, which also orders the headings.
    options.enumerate().fold(command, |command, (order, (heading, name))| {
        command.mut_arg(name.replace('-', "_"), |option| option.help_heading(heading).display_order(order))
    })
}

/// Subcommands that generate files from a binary's own argument definitions.
#[derive(Subcommand)]
enum GeneratorSubcommand {
    /// Print a shell completion script
    #[command(
        after_help = "Save the script where your shell looks for completions, or load it from your shell's profile."
    )]
    Completions {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Write man pages to a directory
    #[command(hide = true)]
    Manpages { directory: PathBuf },
}

/// Adds the `completions` and `manpages` subcommands, which [`run_generator`] runs.
pub fn with_generators(command: Command) -> Command {
    command.subcommands(GeneratorSubcommand::augment_subcommands(Command::default()).get_subcommands().cloned())
}

/// Runs `completions` or `manpages` if it is the first argument of this process. Call it before parsing the arguments.
///
/// `build_command` must return the binary's command [`with_generators`].
pub fn run_generator(build_command: impl FnOnce() -> Command) -> Option<ExitCode> {
    let name = std::env::args_os().nth(1)?;
    if !GeneratorSubcommand::has_subcommand(name.to_str()?) {
        return None;
    }
    let mut command = build_command();
    let parsed = command.clone().try_get_matches().and_then(|matches| GeneratorSubcommand::from_arg_matches(&matches));
    let result = match parsed.unwrap_or_else(|error| exit_with_parser_message(&error)) {
        GeneratorSubcommand::Completions { shell } => {
            // Buffered, because the generator panics on write errors.
            let (name, mut script) = (command.get_name().to_owned(), Vec::new());
            clap_complete::aot::generate(shell, &mut command, &name, &mut script);
            // For a name with a hyphen, clap_complete spells the case labels of its Bash script in two different ways.
            let script =
                String::from_utf8_lossy(&script).replace(&name.replace('-', "__subcmd__"), &name.replace('-', "__"));
            print_result(&script);
            Ok(())
        }
        GeneratorSubcommand::Manpages { directory } => std::fs::create_dir_all(&directory)
            .and_then(|()| clap_mangen::generate_to(command, &directory))
            .map_err(|error| format!("cannot write man pages to {}: {error}", directory.display())),
    };
    Some(result.map_or_else(
        |message| {
            print_error(message);
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_hint_gets_its_own_line() {
        assert_eq!(format_error("disk is full"), "error: disk is full");
        assert_eq!(format_error("no keys; hint: register; hint: retry"), "error: no keys\nhint: register\nhint: retry");
        assert_eq!(format_warning("one voter; hint: add two"), "warning: one voter\nhint: add two");
    }
}
