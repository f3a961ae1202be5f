//! Extends the command line of a single run with lists.

use std::ffi::OsStr;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use image_cloud_base::cli::format_warning;
use image_cloud_base::units::parse::integer_parser;

use crate::record::command::RunCommand;
use crate::sweep::axis::{Axis, parse_client_list, parse_clients};
use crate::sweep::plan::MAX_RUNS;

pub const REPEAT: &str = "repeat";

/// Adds lists, `--repeat`, and `--attach` without a value to the command of a single run.
pub fn with_lists(command: Command) -> Command {
    let extend = |argument: Arg| {
        let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        let value = argument.get_value_names().and_then(<[_]>::first).map_or("VALUE", |name| name.as_str());
        let list_name: &str = format!("{value},...").leak();
        let as_list = |argument: Arg| argument.action(ArgAction::Append).value_name(list_name);
        match argument.get_id().as_str() {
            "clients" => as_list(argument).value_parser(|text: &str| parse_clients(text).map(|list| list[0])),
            id if Axis::ALL.iter().any(|axis| axis.name == id) => as_list(argument).value_delimiter(','),
            "attach" => argument.num_args(0..=1).help(format!("{help} [default: the cluster that `client` uses]")),
            _ => argument,
        }
    };
    let lists = Axis::ALL.map(|axis| format!("--{}", axis.name)).join(", ");
    let help = format!("Number of runs per combination; lists run every combination: {lists}");
    let repeat = Arg::new(REPEAT).long(REPEAT).value_name("N").value_parser(integer_parser(1..=MAX_RUNS)).help(help);
    command.mut_args(extend).arg(repeat.conflicts_with("assist"))
}

/// Returns a warning if a value of `--clients` is one number but could have been meant as a list.
pub fn ambiguity_warning(matches: &ArgMatches) -> Option<String> {
    matches.get_raw("clients")?.filter_map(OsStr::to_str).find_map(|text| {
        match (&parse_clients(text).ok()?[..], &parse_client_list(text).ok()?[..]) {
            ([number], [first, second]) => Some(format_warning(format!(
                "--clients {text} means {number} clients; hint: for a sweep, write --clients {first} --clients {second}"
            ))),
            _ => None,
        }
    })
}

/// Returns the options that were given, except those that only concern the output.
pub fn given_options(command: &Command, matches: &ArgMatches) -> RunCommand {
    let option = |argument: &Arg| {
        let id = argument.get_id().as_str();
        let is_output = ["out", "exit", "keep_running", "no_progress"].contains(&id);
        matches.value_source(id).filter(|source| *source == ValueSource::CommandLine && !is_output)?;
        let lists =
            matches.get_raw_occurrences(id)?.map(|values| Vec::from_iter(values.map(OsStr::to_string_lossy)).join(","));
        let values = lists.filter(|list| argument.get_action().takes_values() && !list.is_empty());
        Some((argument.get_long()?.to_owned(), values.collect()))
    };
    RunCommand(command.get_arguments().filter_map(option).collect())
}
