//! Tilde expansion for paths that the shell does not expand: in files, in environment variables and in
//! `--data=~/cloud`.

use std::any::TypeId;
use std::path::{PathBuf, is_separator};

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Arg, ArgMatches, Command, Parser};

use super::build_id::with_build_id;
use crate::cli::exit_with_parser_message;
use crate::platform::fs::os_string_from_bytes;

/// Replaces a leading `~` with the home directory.
pub fn expand_tilde(path: PathBuf) -> PathBuf {
    // Earlier releases treated `~` as a literal directory name. Keep using such a directory if it exists.
    if !path.starts_with("~") || path.exists() {
        return path;
    }
    let Some(home) = std::env::home_dir() else { return path };
    // `Path::strip_prefix` would drop a trailing separator, which says that the path is a directory.
    let after_tilde = &path.as_os_str().as_encoded_bytes()[1..];
    let relative = after_tilde.iter().copied().skip_while(|byte| is_separator(char::from(*byte)));
    home.join(os_string_from_bytes(relative.collect()))
}

/// Parses the command-line arguments with `A`'s command, which may be customized, and expands `~` in every path. Also
/// returns the matches, which record the source of each argument.
pub fn parse_with_command<A: Parser>(command: Command) -> (A, ArgMatches) {
    let command = with_build_id(with_tilde_expansion(command));
    let matches = command.try_get_matches().unwrap_or_else(|error| exit_with_parser_message(&error));
    match A::from_arg_matches(&matches) {
        Ok(arguments) => (arguments, matches),
        Err(error) => exit_with_parser_message(&error.format(&mut A::command())),
    }
}

/// Applies [`expand_tilde`] to every path argument, and treats empty environment variables as unset.
pub fn with_tilde_expansion(command: Command) -> Command {
    command.mut_args(configure_argument).mut_subcommands(with_tilde_expansion)
}

fn configure_argument(mut argument: Arg) -> Arg {
    let env_value = argument.get_env().and_then(std::env::var_os);
    if env_value.is_some_and(|value| value.is_empty()) {
        argument = argument.env(None::<&str>);
    }
    let is_path = argument.get_value_parser().type_id() == TypeId::of::<PathBuf>();
    if is_path {
        argument = argument.value_parser(PathBufValueParser::new().map(expand_tilde));
    }
    argument
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, FromArgMatches};

    use super::*;

    #[test]
    fn tilde_is_expanded_in_path_arguments() {
        #[derive(Parser)]
        struct TildeTestArguments {
            #[command(subcommand)]
            command: TildeTestSubcommand,
        }
        #[derive(clap::Subcommand)]
        enum TildeTestSubcommand {
            Reset {
                #[arg(long)]
                data: Option<PathBuf>,
                #[arg(long)]
                name: String,
            },
        }
        let argv = ["program", "reset", "--data=~/no/such", "--name=~"];
        let matches = with_tilde_expansion(TildeTestArguments::command()).get_matches_from(argv);
        let TildeTestSubcommand::Reset { data, name } = TildeTestArguments::from_arg_matches(&matches).unwrap().command;
        assert_eq!((data, name.as_str()), (Some(std::env::home_dir().unwrap().join("no/such")), "~"));
    }

    /// Compares text, because paths are equal even if only one of them ends with a separator.
    #[test]
    fn rest_of_the_path_stays_as_typed() {
        let home = std::env::home_dir().unwrap();
        for start in ["~/", "~//"] {
            for name in ["new", "no/such", "é.png", "~"] {
                for ending in ["", "/", "//", "/.", "/..", std::path::MAIN_SEPARATOR_STR] {
                    let expanded = expand_tilde(format!("{start}{name}{ending}").into());
                    assert_eq!(expanded.as_os_str(), home.join(format!("{name}{ending}")).as_os_str());
                }
            }
        }
    }

    #[test]
    fn tilde_is_expanded_only_as_first_component() {
        let home = std::env::home_dir().unwrap();
        assert_eq!(expand_tilde("~/no/such".into()), home.join("no/such"));
        assert_eq!(expand_tilde("~".into()), home.join(""));
        for path in ["~bob/data", "data/~", "/~", "data"] {
            assert_eq!(expand_tilde(path.into()), PathBuf::from(path));
        }
    }
}
