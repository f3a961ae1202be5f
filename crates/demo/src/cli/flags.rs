//! Extends the command line of a single run with lists, and turns parsed arguments back into flags for single runs.

use std::ffi::{OsStr, OsString};

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use image_cloud_base::cli::{ShellSyntax, format_warning};
use image_cloud_base::units::parse::integer_parser;

use crate::sweep::child::WITH_PARENT;
use crate::sweep::plan::{Axis, MAX_RUNS};

pub const REPEAT: &str = "repeat";
const MAX_CLIENTS: u32 = 10_000;

/// Adds lists, `--repeat`, and `--attach` without a value to the command of a single run.
pub fn with_lists(command: Command) -> Command {
    let extend = |argument: Arg| {
        let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        let value = argument.get_value_names().and_then(<[_]>::first).map_or("VALUE", |name| name.as_str());
        let list_name: &str = format!("{value},...").leak();
        let as_list = |argument: Arg| argument.action(ArgAction::Append).value_name(list_name);
        match argument.get_id().as_str() {
            "clients" => as_list(argument).value_parser(parse_clients),
            "nodes" | "down" | "rate" | "placement" => as_list(argument).value_delimiter(','),
            "attach" => argument
                .num_args(0..=1)
                .help(format!("{help} [default: the nodes in config/cluster.toml, or the cluster you joined]")),
            _ => argument,
        }
    };
    let repeat = Arg::new(REPEAT).long(REPEAT).value_name("N").value_parser(integer_parser(1..=MAX_RUNS)).help(
        "Number of runs per combination; a list in --clients, --rate, --nodes, --down or --placement runs every combination",
    );
    let repeat = repeat.conflicts_with("assist");
    let with_parent = Arg::new(WITH_PARENT).long(WITH_PARENT).action(ArgAction::SetTrue).hide(true);
    command.mut_args(extend).arg(repeat).arg(with_parent)
}

/// Parses one value of `--clients`. A single number may contain a thousands separator, so `1,500` is not a list.
fn parse_clients(text: &str) -> Result<Vec<u32>, String> {
    integer_parser(1..=MAX_CLIENTS)(text).map(|clients| vec![clients]).or_else(|_| parse_client_list(text))
}

fn parse_client_list(text: &str) -> Result<Vec<u32>, String> {
    text.split(',').map(integer_parser(1..=MAX_CLIENTS)).collect()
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

/// Returns the values given for an axis, in canonical form.
pub fn axis_values(matches: &ArgMatches, axis: Axis) -> Vec<String> {
    fn values<T: ToString + Clone + Send + Sync + 'static>(matches: &ArgMatches, axis: Axis) -> Vec<String> {
        matches.get_many::<T>(axis.name()).into_iter().flatten().map(T::to_string).collect()
    }
    let name = axis.name();
    match axis {
        _ if matches.value_source(name) != Some(ValueSource::CommandLine) => Vec::new(),
        Axis::Clients => {
            matches.get_many::<Vec<u32>>(name).into_iter().flatten().flatten().map(u32::to_string).collect()
        }
        Axis::Nodes | Axis::Down => values::<u16>(matches, axis),
        Axis::Rate => values::<f64>(matches, axis),
        Axis::Placement => {
            matches.get_raw(name).into_iter().flatten().map(|raw| raw.to_string_lossy().into()).collect()
        }
    }
}

/// Formats `--name=value`.
pub fn flag(name: &str, value: impl AsRef<OsStr>) -> OsString {
    let mut flag = OsString::from(format!("--{name}="));
    flag.push(value);
    flag
}

/// Returns the flags of `command` that were given on the command line, except for those with an ID in `except`. An
/// omitted optional value omits its flag.
pub fn given_flags(command: &Command, matches: &ArgMatches, except: &[&str]) -> Vec<OsString> {
    let mut flags = Vec::new();
    for argument in command.get_arguments() {
        let (id, Some(name)) = (argument.get_id().as_str(), argument.get_long()) else { continue };
        if except.contains(&id) || matches.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }
        if !argument.get_action().takes_values() {
            flags.push(format!("--{name}").into());
            continue;
        }
        let occurrences = matches.get_raw_occurrences(id).into_iter().flatten().map(Vec::from_iter);
        flags.extend(
            occurrences.filter(|values| !values.is_empty()).map(|values| flag(name, values.join(OsStr::new(",")))),
        );
    }
    flags
}

/// Formats arguments as a `demo` command for this system's shell.
pub fn format_command(arguments: impl Iterator<Item = OsString>) -> String {
    arguments.fold("demo".to_owned(), |command, argument| {
        format!("{command} {}", ShellSyntax::NATIVE.quote(&argument.to_string_lossy()))
    })
}
