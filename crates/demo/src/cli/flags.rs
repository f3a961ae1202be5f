//! Extends the command line of a single run for sweeps, which perform one run for each combination of listed values,
//! e.g. `--clients 1,10,50`. An option that accepts such a list is an [`Axis`].

use std::collections::BTreeMap;
use std::ffi::OsStr;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use image_cloud_protocol::units::parse::integer_parser;

use crate::record::command::RunCommand;
use crate::sweep::axis::Axis;
use crate::sweep::plan::MAX_RUNS;

pub const REPEAT: &str = "repeat";
/// The options that affect only a run's output, and are therefore not needed to repeat it.
const OUTPUT_OPTIONS: [&str; 4] = ["out", "exit", "keep_running", "no_progress"];

/// Adds lists, `--repeat`, and `--attach` without a value to the command of a single run.
pub fn with_lists(command: Command) -> Command {
    let list_options = Axis::ALL.map(|axis| format!("--{}", axis.name)).join(", ");
    let help = format!("Number of runs per combination; lists run every combination: {list_options}");
    let repeat = Arg::new(REPEAT).long(REPEAT).value_name("N").value_parser(integer_parser(1..=MAX_RUNS)).help(help);
    command.mut_args(extend_option).arg(repeat.conflicts_with("assist"))
}

fn extend_option(argument: Arg) -> Arg {
    match argument.get_id().as_str() {
        id if Axis::ALL.iter().any(|axis| axis.name == id) => accept_list(argument),
        "attach" => {
            let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
            argument.num_args(0..=1).help(format!("{help} [default: the cluster that `client` uses]"))
        }
        _ => argument,
    }
}

/// Lets an option be repeated or take comma-separated values, and shows its value as a list in the help.
fn accept_list(argument: Arg) -> Arg {
    let value_name = match argument.get_value_names() {
        Some([first, ..]) => first.as_str(),
        _ => "VALUE",
    };
    // Clap needs a `&'static str`.
    let list_name: &str = format!("{value_name},...").leak();
    argument.action(ArgAction::Append).value_delimiter(',').value_name(list_name)
}

/// Returns the options from the command line, except those that only concern the output.
pub fn command_line_options(command: &Command, matches: &ArgMatches) -> RunCommand {
    let mut options = BTreeMap::new();
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        let is_on_command_line = matches.value_source(id) == Some(ValueSource::CommandLine);
        if !is_on_command_line || OUTPUT_OPTIONS.contains(&id) {
            continue;
        }
        let Some(occurrences) = matches.get_raw_occurrences(id) else { continue };
        let Some(long_name) = argument.get_long() else { continue };

        // Each occurrence of the option becomes one comma-separated list. An option without a value has no lists.
        let mut lists = Vec::new();
        for occurrence in occurrences {
            let values: Vec<_> = occurrence.map(OsStr::to_string_lossy).collect();
            let list = values.join(",");
            if argument.get_action().takes_values() && !list.is_empty() {
                lists.push(list);
            }
        }
        options.insert(long_name.to_owned(), lists);
    }
    RunCommand(options)
}
