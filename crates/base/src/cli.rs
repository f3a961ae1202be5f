//! Conventions that all binaries share: the error format, quoting, shell completions and man pages.

mod shell_syntax;
pub mod variants;

use std::ffi::OsString;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Command, FromArgMatches, Subcommand};
use clap_complete::aot::Shell;
use image_cloud_protocol::units::format::wrap_text;

pub use shell_syntax::ShellSyntax;

use crate::exit_code;
use crate::logging::read_rust_log;
use crate::output::{deferred_error, flush_queues, print_parser_message, print_result, write_diagnostic};
use crate::platform::console;
use crate::platform::process::threads;
use crate::terminal::{StandardStream, escape_for, escape_line_for, terminal_width};

/// Separates a message from its next step. Messages stay on one line in logs and JSON.
const HINT_SEPARATOR: &str = "; hint: ";

/// Runs a binary's `main`. A command that succeeds but could not write its result exits with code 1.
pub fn run_main(main: fn() -> ExitCode) -> ExitCode {
    exit_at_thread_limit(print_error);
    console::detect_terminals();
    if let Err(error) = read_rust_log() {
        print_warning(format_args!("ignoring RUST_LOG: {error}; hint: use LEVEL or MODULE=LEVEL, e.g. debug"));
    }
    let exit_code = console::run_main(main);
    let Some(error) = deferred_error() else { return exit_code };
    print_error(error);
    if exit_code == ExitCode::SUCCESS { ExitCode::FAILURE } else { exit_code }
}

/// Turns a library's panic at the thread limit into an error. The process exits without unwinding, because destructors
/// could wait for the missing thread. Child nodes then stop, because their stdin closes.
///
/// A later call replaces `report`.
pub fn exit_at_thread_limit(report: impl Fn(&'static str) + Send + Sync + 'static) {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if threads::is_start_optional() {
            return;
        }
        if let Some(message) = threads::limit_message(info) {
            report(message);
            flush_queues();
            std::process::exit(exit_code::FAILURE.into());
        }
        previous_hook(info);
    }));
}

/// Prints help, a version or a usage error, and exits. Unlike `clap::Error::exit`, it exits with code 1 if the
/// help cannot be written.
pub fn exit_with_parser_message(message: &clap::Error) -> ! {
    print_parser_message(message);
    if let Some(error) = deferred_error() {
        print_error(error);
        std::process::exit(exit_code::FAILURE.into());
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
    format_multiline_error(escape_line_for(StandardStream::Stderr, message))
}

/// Like [`format_error`], for a message that has its own line breaks, such as one that quotes a log.
pub fn format_multiline_error(message: impl Display) -> String {
    fit_terminal(&format!("error: {}", split_hints(message)))
}

/// Formats a warning for the terminal, like [`format_error`].
pub fn format_warning(message: impl Display) -> String {
    fit_terminal(&format!("warning: {}", format_message(StandardStream::Stderr, message)))
}

/// Formats a message for `stream`: one line, then a `hint:` line for each next step. A line feed in the message, e.g.
/// in a file name, does not start a line on a terminal.
pub fn format_message(stream: StandardStream, message: impl Display) -> String {
    split_hints(escape_line_for(stream, message))
}

/// Prepares text for stderr. On a terminal, it is escaped and wrapped.
pub fn fit_terminal(text: &str) -> String {
    wrap_for_terminal(&escape_for(StandardStream::Stderr, text))
}

/// Wraps text between words, if both output streams are a terminal.
pub fn wrap_for_terminal(text: &str) -> String {
    let Some(columns) = terminal_width() else { return text.to_owned() };
    if !StandardStream::Stderr.is_terminal() {
        return text.to_owned();
    }
    text.split('\n').map(|line| wrap_text("", line, columns.into())).collect::<Vec<_>>().join("\n")
}

/// Moves each hint in the message to its own line.
pub fn split_hints(message: impl Display) -> String {
    message.to_string().replace(HINT_SEPARATOR, "\nhint: ")
}

/// Makes `-h` print `text`, while `--help` and `help` still print the full help. clap cannot list fewer subcommands for
/// `-h` than for `--help`, so this replaces the help unless `arguments` ask for the full one. The help of subcommands
/// is not affected.
pub fn with_short_help(command: Command, arguments: &[OsString], text: &str) -> Command {
    if arguments.iter().any(|argument| argument == "--help" || argument == "help") {
        return command;
    }
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    command.override_help(format!("{about}\n\n{text}"))
}

/// Groups the options in the help. Each entry of `headings` is a heading and the long names of its options, separated
/// by spaces.
pub fn with_headings(mut command: Command, headings: &[(&'static str, &str)]) -> Command {
    let mut order = 0;
    for &(heading, names) in headings {
        for name in names.split(' ') {
            let id = name.replace('-', "_");
            // `mut_arg` moves the option to the end, so the headings also appear in the given order.
            command = command.mut_arg(id, |option| option.help_heading(heading).display_order(order));
            order += 1;
        }
    }
    command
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
    let generators = GeneratorSubcommand::augment_subcommands(Command::default());
    command.subcommands(generators.get_subcommands().cloned())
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
    match parsed {
        Ok(GeneratorSubcommand::Completions { shell }) => print_completions(&mut command, shell),
        Ok(GeneratorSubcommand::Manpages { directory }) => {
            if let Err(error) = write_man_pages(command, &directory) {
                print_error(format!("cannot write man pages to {}: {error}", directory.display()));
                return Some(ExitCode::FAILURE);
            }
        }
        Err(error) => exit_with_parser_message(&error),
    }
    Some(ExitCode::SUCCESS)
}

fn print_completions(command: &mut Command, shell: Shell) {
    let name = command.get_name().to_owned();
    // The script is buffered, because the generator panics on write errors.
    let mut script = Vec::new();
    clap_complete::aot::generate(shell, command, &name, &mut script);

    // For a name with a hyphen, clap_complete spells the case labels of its Bash script in two different ways.
    // Such labels never match each other, so rewrite one spelling to the other.
    let wrong_label = name.replace('-', "__subcmd__");
    let correct_label = name.replace('-', "__");
    print_result(&String::from_utf8_lossy(&script).replace(&wrong_label, &correct_label));
}

fn write_man_pages(command: Command, directory: &Path) -> io::Result<()> {
    std::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(command, directory)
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
