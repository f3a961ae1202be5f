//! Conventions that all binaries share: the error format, quoting, shell completions and man pages.

mod shell_syntax;

use std::ffi::OsString;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Command, FromArgMatches, Subcommand};
use clap_complete::aot::Shell;

pub use shell_syntax::ShellSyntax;

use crate::terminal::{escape_for, terminal_width};
use crate::units::format::wrap_text;

/// Separates a message from its next step. Messages stay on one line in logs and JSON.
const HINT_SEPARATOR: &str = "; hint: ";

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
    let matches = command.clone().get_matches();
    let result = match GeneratorSubcommand::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()) {
        GeneratorSubcommand::Completions { shell } => {
            // Buffered, because the generator panics on write errors.
            let (name, mut script) = (command.get_name().to_owned(), Vec::new());
            clap_complete::aot::generate(shell, &mut command, &name, &mut script);
            // For a name with a hyphen, clap_complete spells the case labels of its Bash script in two different ways.
            let script =
                String::from_utf8_lossy(&script).replace(&name.replace('-', "__subcmd__"), &name.replace('-', "__"));
            io::stdout().write_all(script.as_bytes()).map_err(|error| format!("cannot write to stdout: {error}"))
        }
        GeneratorSubcommand::Manpages { directory } => std::fs::create_dir_all(&directory)
            .and_then(|()| clap_mangen::generate_to(command, &directory))
            .map_err(|error| format!("cannot write man pages to {}: {error}", directory.display())),
    };
    Some(result.map_or_else(
        |message| {
            eprintln!("{}", format_error(message));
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
