//! The `client` CLI definition: subcommands, help groups and dispatch.
//!
//! [`parse`] rewrites shorthands such as `client 1 5`, runs clap, and combines `--json` and `-o` into one format.
//! [`ClientSubcommand::run`] then calls the command's function in [`crate::commands`].
//!
//! Two flags select JSON output:
//! - Commands that print tables take `-o json` or `-o table`. For them, `--json` makes `json` the default of `-o`.
//! - In the other commands, `-o` names a file or does not exist. They print through a [`Reporter`], which follows
//!   `--json`.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::Path;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use futures::FutureExt;
use image_cloud_base::cli::{split_hints, with_generators, with_short_help};
use image_cloud_base::config::{with_build_id, with_tilde_expansion};
use image_cloud_base::output::{escape_parser_message, print_parser_message, write_diagnostic};

use crate::commands::cluster::{backup, dashboard, events, members, raft_log, standby, state_hash, status, upgrade};
use crate::commands::faults::{fail, heal, load, partition, slow};
use crate::commands::images::{decrypt, encrypt, inspect, label, label_capacity, read_label, send};
use crate::commands::sharing::subcommand::SharingSubcommand;
use crate::commands::users::{join, keys, manage, register, whoami};
use crate::commands::{kv, shell};
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::OutputFormat;
use crate::support::report::Reporter;

/// The part of `client -h` that follows the description. The whole text must fit a terminal of 24 rows and 80 columns.
const SHORT_HELP: &str = "\
Usage: client [OPTIONS] <COMMAND>

Common commands:
  status            Show the status of all nodes
  explain-election  Explain an election: initiator, loads and votes
  dashboard         Serve a live web dashboard of the cluster
  encrypt           Encrypt an image for specific recipients
  view              Decrypt an image, using one of your views
  share             Encrypt images and offer them to recipients
  set, get          Write or read a key in the key-value store

Common options:
  --nodes <URL>     Comma-separated node addresses
  --json            Print results and errors as JSON

Examples:
  client 1 5                         Send 5 test images as client 1
  client fail coordinator --for 5s   Simulate a temporary node failure
  client register alice              Create keys and register a user

Run `client --help` for all commands, or `client <COMMAND> --help` for details.
";

/// The index of the first argument after the program name.
const FIRST_ARGUMENT: usize = 1;

/// The IDs of the arguments that name an encrypted image.
const IMAGE_ARGUMENTS: [&str; 2] = ["images", "input"];

const EXAMPLES: &str = "\
Examples:
  client 1 5                                Send 5 test images as client 1
  client status --watch                     Show all nodes every second
  client fail coordinator --for 5s          Simulate a coordinator failure
  client partition 1,2/3                    Isolate node 3 (undo: heal)
  client shutdown coordinator               Put it on standby (undo: restart)
  client members replace 2 127.0.0.1:8012   Replace node 2 with a new node
  client register alice                     Create keys and register alice
  client invite bob                         Print an invitation code for bob
  client encrypt --input cat.jpg --owner alice --to bob=3,carol=1 -o locked.png
  client view --input locked.png --user bob            Use one of bob's views
  client grant locked.png bob --views 2 --user alice
  client encrypt --input cat.jpg --json     Encrypt with the cluster key only
  client decrypt encrypted_lsb_image.png --cluster-key data/cluster/cluster.key
  client label cat.jpg --to alice,bob --quota 5        Embed a label
  client set color blue                     Write a key (read it with get)
  client incr visits -1 --floor 0           Decrement a counter, down to 0

`client 1 5` is short for `client send 1 5`.";

const EXIT_CODES: &str = "Exit codes: 0 success, 1 failure, 2 usage error, 3 not found, 4 unavailable, 5 denied, 6 \
     corrupt data, 130 interrupted.\n\nResults go to stdout, diagnostics to stderr. With --json or -o json, errors \
     other than argument parsing errors are printed as JSON on the last line of stderr. NO_COLOR and RUST_LOG are \
     supported.";

/// Subcommand groups for the help text, since clap does not support grouping subcommands.
const COMMAND_GROUPS: [(&str, &str); 7] = [
    (
        "Images",
        "send encrypt view rights grant quota revoke expire returns burn views images audit lease inspect decrypt \
         label read-label capacity",
    ),
    ("Sharing", "share album links serve inbox fetch request approve refuse withdraw"),
    ("Users", "join register whoami users invite expel keys"),
    ("Key-value store", "set get delete list cas incr watch"),
    ("Cluster", "status dashboard leader log events explain-election members hash backup upgrade shutdown restart"),
    ("Faults", "fail load partition slow heal"),
    ("Shell", "shell completions"),
];

/// Send images to an Image Cloud cluster for encryption, and manage the cluster
#[derive(Debug, Parser)]
#[command(name = "client", bin_name = "client", version, max_term_width = 100, after_help = format!("{EXAMPLES}\n\n{EXIT_CODES}"))]
pub struct ClientCli {
    #[command(subcommand)]
    pub command: ClientSubcommand,
    #[command(flatten)]
    pub target: ClusterConnectionArguments,
    /// Print results and errors as JSON, one value per line
    #[arg(long, global = true)]
    pub json: bool,
    /// The output format for results and errors.
    #[arg(skip)]
    pub format: OutputFormat,
}

#[derive(Debug, Subcommand)]
pub enum ClientSubcommand {
    /// Encrypt an image for specific recipients
    Encrypt(encrypt::EncryptArguments),
    #[command(flatten)]
    Sharing(SharingSubcommand),
    /// Show an encrypted image's public metadata
    Inspect(inspect::InspectImageArguments),
    /// Decrypt an image locally with the cluster key
    Decrypt(decrypt::DecryptArguments),
    /// Embed user names and a quota in an image (not secret)
    Label(label::EmbedLabelArguments),
    /// Print an image's label as JSON
    ReadLabel(read_label::ReadLabelArguments),
    /// Show the maximum label size for an image
    Capacity(label_capacity::LabelCapacityArguments),
    /// Send test images for encryption (`client 1 5`)
    Send(send::SendTestImagesArguments),
    /// Join a cluster with an invitation code or a join code
    Join(join::RedeemInvitationArguments),
    /// Create keys on this machine and register a user
    Register(register::RegisterUserArguments),
    /// Show the current user and whether the keys are valid
    Whoami(whoami::WhoamiArguments),
    /// List all users
    Users(manage::ListUsersArguments),
    /// Create an invitation code
    Invite(manage::InviteArguments),
    /// Permanently ban a user
    Expel(manage::ExpelUserArguments),
    /// Rotate, export, import or reset keys
    Keys(keys::UserKeysArguments),
    /// Set a key
    #[command(visible_alias = "write", alias = "STORE")]
    Set(kv::KvSetArguments),
    /// Print the value of a key
    #[command(visible_alias = "read", alias = "RETRIEVE")]
    Get(kv::KvGetArguments),
    /// Delete a key
    Delete(kv::KvDeleteArguments),
    /// List keys and values
    List(kv::KvListArguments),
    /// Set a key only if it has the expected value
    Cas(kv::KvCasArguments),
    /// Add to a counter, with an optional lower bound
    Incr(kv::KvIncrementArguments),
    /// Stream changes to keys
    Watch(kv::KvWatchArguments),
    /// Show the status of all nodes
    Status(status::StatusArguments),
    /// Serve a live web dashboard of the cluster
    Dashboard(dashboard::DashboardArguments),
    /// Show the current coordinator
    Leader(state_hash::LeaderArguments),
    /// Show the Raft log of each node
    Log(raft_log::ClusterLogArguments),
    /// Show recent node events
    Events(events::EventsArguments),
    /// Explain an election: initiator, loads and votes
    ExplainElection(events::ExplainElectionArguments),
    /// List, add, replace or remove cluster members
    Members(members::MembersArguments),
    /// Compare the state hashes of all replicas
    Hash(state_hash::StateHashArguments),
    /// Drain a node and put it on standby
    #[command(aliases = ["SHUTDOWN"])]
    Shutdown(standby::ShutdownArguments),
    /// Reactivate a standby node
    #[command(aliases = ["RESTART"])]
    Restart(standby::RestartArguments),
    /// Back up the running cluster to a file
    Backup(backup::BackupArguments),
    /// Show the progress of an upgrade, or finish it
    Upgrade(upgrade::UpgradeArguments),
    /// Start an interactive shell
    Shell(shell::ShellArguments),
    /// Simulate a temporary node failure
    Fail(fail::FailNodeArguments),
    /// Add temporary load to a node
    Load(load::AddLoadArguments),
    /// Simulate a network partition
    Partition(partition::PartitionArguments),
    /// Simulate network latency and packet loss
    Slow(slow::SlowNetworkArguments),
    /// Clear all simulated link faults and added load
    Heal(heal::HealNetworkArguments),
}

impl ClientSubcommand {
    /// Returns where the command writes raw data such as an image, if the user chose the destination.
    fn raw_output(&self) -> Option<&Path> {
        match self {
            ClientSubcommand::Encrypt(arguments) => arguments.output.output.as_deref(),
            ClientSubcommand::Label(arguments) => arguments.output.output.as_deref(),
            ClientSubcommand::Decrypt(arguments) => arguments.output.output.as_deref(),
            ClientSubcommand::Sharing(command) => command.raw_output(),
            ClientSubcommand::Backup(arguments) => Some(arguments.file.as_path()),
            ClientSubcommand::Get(arguments) if arguments.raw => Some(Path::new("-")),
            ClientSubcommand::Keys(keys::UserKeysArguments {
                command: keys::UserKeysSubcommand::Export { output, .. },
            }) => Some(output.as_path()),
            _ => None,
        }
    }

    /// Runs the command. Only some commands need the `reporter`. The others take their format from their own `-o` flag,
    /// which [`parse_with`] sets to `json` if `--json` is given.
    pub async fn run(self, target: &ClusterConnectionArguments, reporter: Reporter) -> Result<(), CommandError> {
        if let Some(destination) = self.raw_output() {
            reporter.check_raw_output(destination)?;
        }
        self.dispatch(target, reporter).await.map_err(|error| target.complete_hints(error))
    }

    /// Each command is boxed, because optimized builds would otherwise merge all of them into one huge function.
    async fn dispatch(self, target: &ClusterConnectionArguments, reporter: Reporter) -> Result<(), CommandError> {
        match self {
            ClientSubcommand::Send(arguments) => send::run(arguments, target, reporter).boxed_local().await,
            ClientSubcommand::Encrypt(arguments) => encrypt::run(arguments, target, reporter).boxed_local().await,
            ClientSubcommand::Label(arguments) => label::run(arguments, target, reporter).boxed_local().await,
            ClientSubcommand::Decrypt(arguments) => decrypt::run(&arguments, target, reporter).boxed_local().await,
            ClientSubcommand::Inspect(arguments) => inspect::run(&arguments, target).boxed_local().await,
            ClientSubcommand::ReadLabel(arguments) => read_label::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Capacity(arguments) => label_capacity::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Status(arguments) => status::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Dashboard(arguments) => dashboard::run(&arguments, target, reporter).boxed_local().await,
            ClientSubcommand::Fail(arguments) => fail::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Shutdown(arguments) => standby::shutdown(&arguments, target).boxed_local().await,
            ClientSubcommand::Restart(arguments) => standby::restart(&arguments, target).boxed_local().await,
            ClientSubcommand::Set(arguments) => kv::set(arguments, target).boxed_local().await,
            ClientSubcommand::Get(arguments) => kv::get(arguments, target).boxed_local().await,
            ClientSubcommand::Delete(arguments) => kv::delete(arguments, target).boxed_local().await,
            ClientSubcommand::List(arguments) => kv::list(arguments, target).boxed_local().await,
            ClientSubcommand::Cas(arguments) => kv::cas(arguments, target).boxed_local().await,
            ClientSubcommand::Incr(arguments) => kv::incr(arguments, target).boxed_local().await,
            ClientSubcommand::Leader(arguments) => state_hash::leader(&arguments, target).boxed_local().await,
            ClientSubcommand::Watch(arguments) => kv::watch(&arguments, target).boxed_local().await,
            ClientSubcommand::Log(arguments) => raft_log::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Events(arguments) => events::show_events(&arguments, target).boxed_local().await,
            ClientSubcommand::ExplainElection(arguments) => {
                events::explain_election(&arguments, target).boxed_local().await
            }
            ClientSubcommand::Hash(arguments) => state_hash::hash(&arguments, target).boxed_local().await,
            ClientSubcommand::Backup(arguments) => backup::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Upgrade(arguments) => upgrade::run(&arguments, target).boxed_local().await,
            // `main` starts the shell itself, so this is a nested one.
            ClientSubcommand::Shell(_) => Err(CommandError::new(
                CliExitCode::Usage,
                "already in a shell; hint: enter a command, such as `status`",
            )),
            ClientSubcommand::Members(arguments) => members::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Load(arguments) => load::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Partition(arguments) => partition::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Slow(arguments) => slow::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Join(arguments) => join::run(&arguments, target, reporter).boxed_local().await,
            ClientSubcommand::Register(arguments) => register::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Whoami(arguments) => whoami::run(&arguments, target).boxed_local().await,
            ClientSubcommand::Users(arguments) => manage::users(&arguments, target).boxed_local().await,
            ClientSubcommand::Invite(arguments) => manage::invite(&arguments, target).boxed_local().await,
            ClientSubcommand::Expel(arguments) => manage::expel(&arguments, target).boxed_local().await,
            ClientSubcommand::Keys(arguments) => keys::run(&arguments, target, reporter).boxed_local().await,
            ClientSubcommand::Sharing(command) => command.run(target, reporter).boxed_local().await,
            ClientSubcommand::Heal(arguments) => heal::run(&arguments, target).boxed_local().await,
        }
    }
}

/// Builds the clap command, with a help template that groups the subcommands.
pub fn build_command() -> clap::Command {
    let root = with_build_id(with_tilde_expansion(with_generators(ClientCli::command())));
    let mut commands = String::new();
    for (group, names) in COMMAND_GROUPS {
        commands += &format!("{group}:\n");
        for command in names.split(' ').filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let alias = match command.get_visible_aliases().next() {
                Some(alias) => format!(" [alias: {alias}]"),
                None => String::new(),
            };
            commands += &format!("  {:<16}  {about}{alias}\n", command.get_name());
        }
        commands.push('\n');
    }
    // Clap fills in the placeholders of these two parts.
    let before_commands = "{about-with-newline}\n{usage-heading} {usage}\n\n";
    let after_commands = "Options:\n{options}{after-help}";
    root.help_template(format!("{before_commands}{commands}{after_commands}"))
}

/// Parses the arguments, including the program name. `client 1 5` is parsed as `client send 1 5`.
pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<ClientCli, clap::Error> {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    // Preparing all subcommands takes a quarter of the startup time, so first try with only the named one. Help and
    // errors can mention the others, so they come from a second attempt with the full command.
    if let Some(root) = with_named_subcommand(&arguments)
        && let Ok(cli) = parse_with(root, arguments.clone())
    {
        return Ok(cli);
    }
    parse_with(build_command(), arguments)
}

/// Builds the command with only the subcommand that the arguments name.
fn with_named_subcommand(arguments: &[OsString]) -> Option<clap::Command> {
    let all = ClientCli::command();
    let (_, name) = find_positional(&all, arguments, FIRST_ARGUMENT)?;
    let subcommand = all.find_subcommand(name)?.clone();
    let root = clap::Command::new("client").args(all.get_arguments()).groups(all.get_groups());
    Some(with_tilde_expansion(root.subcommand(subcommand)))
}

/// Like [`parse`], with a caller-provided clap command, e.g. one with different defaults.
pub fn parse_with(
    mut root: clap::Command,
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<ClientCli, clap::Error> {
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    if let Some(position) = find_implicit_send(&root, &arguments) {
        arguments.insert(position, "send".into());
    }
    move_lease_return_forward(&root, &mut arguments);
    root = with_short_help(root, &arguments, SHORT_HELP);
    let has_only_program_name = arguments.len() == 1;
    if has_only_program_name {
        // Clap shows help only if there are no arguments, and counts environment variables as arguments. Ignore
        // the variables, so that a bare `client` always shows help.
        root = root.mut_args(|flag| flag.env(None));
    }

    // With `--json`, the arguments are parsed a second time, with JSON as the default of `-o`. That needs a copy of the
    // command, which is costly, so it is made only if the flag may be set.
    let root_for_reparse = may_have_json_flag(&root, &arguments).then(|| root.clone());
    let mut matches = root.try_get_matches_from_mut(&arguments)?;
    reject_generator(&matches)?;
    if let Some(root_for_reparse) = root_for_reparse
        && matches.get_flag("json")
    {
        matches = with_json_default(root_for_reparse).try_get_matches_from(&arguments)?;
    }

    let cli = ClientCli::from_arg_matches(&matches).map_err(|error| error.format(&mut root))?;
    fill_derived_fields(cli, &matches)
}

/// Fails for `completions` and `manpages`. `main` runs these generators before it parses the arguments, so they are
/// not in [`ClientSubcommand`], although clap accepts them.
fn reject_generator(matches: &ArgMatches) -> Result<(), clap::Error> {
    if let Some(name) = matches.subcommand_name()
        && !ClientSubcommand::has_subcommand(name)
    {
        let message = format!(
            "`{name}` takes no options and is not available in `client shell`; hint: run `client {name} --help` for \
             usage\n"
        );
        return Err(clap::Error::raw(ErrorKind::InvalidSubcommand, message));
    }
    Ok(())
}

/// Sets the fields of `cli` that depend on the subcommand's flags.
fn fill_derived_fields(mut cli: ClientCli, matches: &ArgMatches) -> Result<ClientCli, clap::Error> {
    cli.format = choose_output_format(matches, &cli)?;
    if cli.format == OutputFormat::Table {
        // Inside `client --json shell`, `-o table` cancels the inherited `--json`.
        cli.json = false;
    }

    // Shared code receives only `target`, so it gets a copy of what it needs to select a cluster and to print errors.
    cli.target.keys = find_flag(matches, "keys");
    cli.target.user = find_flag(matches, "user");
    cli.target.image = find_image(matches);
    cli.target.is_json = cli.format == OutputFormat::Json;
    Ok(cli)
}

/// Whether `--json` is among the arguments or is a default, as it is inside `client --json shell`.
fn may_have_json_flag(root: &clap::Command, arguments: &[OsString]) -> bool {
    let has_json_default = |flag: &clap::Arg| flag.get_id() == "json" && !flag.get_default_values().is_empty();
    arguments.iter().any(|argument| argument == "--json") || root.get_arguments().any(has_json_default)
}

/// Returns the format that the subcommand's `-o` flag selects. If it has no such flag, `--json` decides.
fn choose_output_format(matches: &ArgMatches, cli: &ClientCli) -> Result<OutputFormat, clap::Error> {
    let global_format = if cli.json { OutputFormat::Json } else { OutputFormat::Table };
    let format = find_flag(matches, "output").unwrap_or(global_format);
    // Only a `--json` that was typed conflicts with `-o table`. One inherited from `client --json shell` does not.
    if format == OutputFormat::Table && matches.value_source("json") == Some(ValueSource::CommandLine) {
        let message = "--json cannot be used with `-o table`; hint: omit one of them\n";
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
    }
    Ok(format)
}

/// Returns the image that the command names, if it is exactly one.
fn find_image(matches: &clap::ArgMatches) -> Option<String> {
    let (_, command) = matches.subcommand()?;
    let mut images = Vec::new();
    for id in IMAGE_ARGUMENTS {
        if let Ok(Some(values)) = command.try_get_raw(id) {
            images.extend(values);
        }
    }
    match images[..] {
        // An image from stdin has no name.
        [image] if image == "-" => None,
        [image] => Some(image.to_string_lossy().into_owned()),
        // The image may be an argument of a nested subcommand, such as `lease return`.
        _ => find_image(command),
    }
}

/// Prints help to stdout, or a usage error to stderr. `prefix` locates the error, e.g. "line 3: ".
///
/// Clap prints the message itself, in color, unless the text has to change: to add the prefix, to put each hint on its
/// own line, or to escape control characters. A changed text is printed without color.
pub fn print_parse_error(error: &clap::Error, prefix: &str) {
    let text = escape_parser_message(error);
    if let Some(message) = text.strip_prefix("error: ") {
        let reformatted = format!("error: {prefix}{}", split_hints(message));
        if reformatted != text {
            write_diagnostic(reformatted);
            return;
        }
    }
    print_parser_message(error);
}

/// Makes JSON the default wherever `-o` selects a format rather than a file.
fn with_json_default(command: clap::Command) -> clap::Command {
    command.mut_args(default_to_json_if_format).mut_subcommands(with_json_default)
}

fn default_to_json_if_format(flag: clap::Arg) -> clap::Arg {
    let is_format = flag.get_value_parser().type_id() == TypeId::of::<OutputFormat>();
    if is_format { flag.default_value("json") } else { flag }
}

/// Returns the value of a flag, if the subcommand has that flag with that type.
fn find_flag<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Option<T> {
    if let Ok(Some(value)) = matches.try_get_one::<T>(id) {
        return Some(value.clone());
    }
    let (_, subcommand) = matches.subcommand()?;
    find_flag(subcommand, id)
}

/// Returns the index of the first positional argument if it is a number, which implies the `send` subcommand.
fn find_implicit_send(root: &clap::Command, arguments: &[OsString]) -> Option<usize> {
    let (position, argument) = find_positional(root, arguments, FIRST_ARGUMENT)?;
    let is_number = !argument.is_empty() && argument.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then_some(position)
}

/// Turns `lease --json return` into `lease return --json`. After any flag, clap would take `return` for a file name.
fn move_lease_return_forward(root: &clap::Command, arguments: &mut [OsString]) {
    if arguments.iter().any(|argument| argument == "return")
        && let Some((lease_index, "lease")) = find_positional(root, arguments, FIRST_ARGUMENT)
        && let Some((return_index, "return")) = find_positional(root, arguments, lease_index + 1)
    {
        let flags_then_return = &mut arguments[lease_index + 1..=return_index];
        flags_then_return.rotate_right(1);
    }
}

/// Returns the first argument from `position` on that is neither a flag nor the value of a global flag, with its index.
fn find_positional<'a>(
    root: &clap::Command,
    arguments: &'a [OsString],
    mut position: usize,
) -> Option<(usize, &'a str)> {
    loop {
        let argument = arguments.get(position)?;
        if !argument.as_encoded_bytes().starts_with(b"-") {
            return Some((position, argument.to_str()?));
        }
        let has_value = argument.to_str().is_some_and(|flag| takes_value(root, flag));
        position += if has_value { 2 } else { 1 };
    }
}

/// Whether `argument` is a global flag whose value is the next argument, such as `--nodes`.
fn takes_value(root: &clap::Command, argument: &str) -> bool {
    let Some(name) = argument.strip_prefix("--") else { return false };
    let has_name = |flag: &clap::Arg| {
        let aliases = flag.get_all_aliases().unwrap_or_default();
        flag.get_long() == Some(name) || aliases.contains(&name)
    };
    root.get_arguments().any(|flag| flag.get_action().takes_values() && has_name(flag))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;

    fn parse_line(line: &str) -> Result<ClientSubcommand, clap::Error> {
        parse(line.split_whitespace().map(OsString::from)).map(|cli| cli.command)
    }

    #[test]
    fn named_subcommand_parses_without_the_others() {
        for line in
            ["client view ~/a.png", "client --nodes 127.0.0.1:1 --json share a.jpg --to bob=3", "client keys rotate"]
        {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let roots = [with_named_subcommand(&arguments).unwrap(), build_command()];
            let [short, full] = roots.map(|root| format!("{:?}", parse_with(root, arguments.clone()).unwrap()));
            assert_eq!(short, full);
        }
    }

    #[test]
    fn leading_number_implies_send() {
        for line in [
            "client 1 5",
            "client send 1 5",
            "client --nodes 127.0.0.1:1,127.0.0.1:2 1 5",
            "client --nodes=127.0.0.1:1 1 5",
            "client --deadline 5s 1 5",
            "client 1 5 --nodes 127.0.0.1:1",
            "client --config x.toml 1 5 --form compact",
        ] {
            let Ok(ClientSubcommand::Send(arguments)) = parse_line(line) else { panic!("{line}") };
            assert_eq!((arguments.client, arguments.requests), (1, 5), "{line}");
        }
    }

    #[test]
    fn every_documented_form_parses() {
        for line in [
            "client encrypt --input cat.jpg",
            "client encrypt --input cat.jpg -o out.png --form stored --force",
            "client encrypt --input cat.jpg --owner alice",
            "client encrypt cat.jpg --owner alice",
            "client encrypt cat.jpg --owner alice --to bob=3 --to carol=1",
            "client encrypt --input cat.jpg --user alice --to bob=3,carol=1 --expires 7d --local -o out.png",
            "client register alice",
            "client register alice --invitation-file invitation.txt --passphrase --keys keys",
            "client register alice -o json",
            "client whoami",
            "client whoami --user alice -o json --passphrase-file secret.txt",
            "client users -o json",
            "client invite --for 7d",
            "client invite bob --for 7d -o json",
            "client join",
            "client join invitation.txt --keys keys --passphrase",
            "client expel mallory -o json",
            "client keys rotate --user alice",
            "client keys export --user alice -o alice.toml",
            "client keys import alice.toml --keys keys",
            "client view --input locked.png --user bob",
            "client view --input locked.png --user bob -o a.jpg --force",
            "client view -i locked.png --offline",
            "client view locked.png --user bob",
            "client rights locked.png --user bob -o json",
            "client grant locked.png bob --views 1 --user alice",
            "client grant a.png b.png --views 1 bob --user alice",
            "client quota locked.png --views 0 bob",
            "client revoke locked.png bob --request-id 00000000000000000000000000000001",
            "client expire locked.png --in 7d",
            "client expire locked.png --never",
            "client returns locked.png --allow",
            "client returns locked.png --forbid",
            "client burn locked.png --user bob",
            "client views locked.png --user alice",
            "client images --user alice -o json",
            "client audit verify locked.png --user alice",
            "client lease locked.png --views 2 --for 24h --user bob",
            "client lease a.png b.png --views 2 --for 24h",
            "client lease return locked.png --views 1 --user bob",
            "client share a.jpg b.jpg --to bob=3,carol=1 --user alice",
            "client share a.jpg --to bob=3 --expires 7d --local -o locked/",
            "client share a.jpg b.jpg --link Grandma=3 --link Grandpa --original --expires 5d",
            "client links --user alice -o json",
            "client serve --user alice --port 4000 --page-port 7300 --pictures locked",
            "client fetch 8 --user bob",
            "client fetch 8 9 -o photos/ --user bob",
            "client fetch all --user bob",
            "client request locked.png --views 5 --user carol",
            "client inbox --all --user alice -o json",
            "client approve 7 --views 3 --user alice",
            "client refuse 7 --user alice",
            "client decline 8 --user bob",
            "client withdraw 8 --user alice",
            "client withdraw 8 9 12-20 --yes",
            "client refuse all",
            "client label cat.jpg --to alice,bob --quota 5 -o out.png",
            "client decrypt x.png --cluster-key data/cluster/cluster.key -o cat.jpg",
            "client inspect x.png -o json",
            "client read-label x.png",
            "client capacity x.png",
            "client status -o table --watch",
            "client status -o json --nodes 127.0.0.1:8001",
            "client dashboard --control --port 7020",
            "client dashboard runs/latest",
            "client fail 2 --for 5s -o json",
            "client fail coordinator --for 500ms",
            "client set color blue",
            "client STORE color blue --node 3",
            "client RETRIEVE color",
            "client SHUTDOWN coordinator",
            "client shutdown 2 --yes -o json",
            "client RESTART 2",
            "client write temperature -5 --expires 30s",
            "client get color --stale -o json",
            "client read color --raw",
            "client delete color",
            "client list session/",
            "client cas color blue red",
            "client cas color --revision 7 red",
            "client incr views -1 --floor 0",
            "client leader",
            "client watch session/ --after 5 -o json",
            "client hash -o json",
            "client shell --nodes 127.0.0.1:8001 --user alice",
            "client events --follow --node 2",
            "client explain-election 7 -o json",
            "client members",
            "client members -o json",
            "client members add 4 127.0.0.1:8004",
            "client members replace 2 127.0.0.1:8012 --peer 127.0.0.1:9500 --wait 5m -o json",
            "client members remove 2",
            "client backup cluster.icb --force -o json",
            "client backup -",
            "client partition 1,2/3",
            "client partition --one-way 1/2",
            "client partition --only 1/2 -o json",
            "client slow 1/2 --delay 50ms --jitter 10ms --loss 5%",
            "client slow 1/2/3 --loss 5% -o json",
            "client load 2 --add 5 --for 2m",
            "client load coordinator --clear -o json",
            "client heal",
            "client heal -o json",
        ] {
            assert!(parse_line(line).is_ok(), "{line}: {}", parse_line(line).unwrap_err());
        }
    }

    #[test]
    fn errors_use_output_format() {
        for (line, expected) in [
            ("client get color", OutputFormat::Table),
            ("client get color -o json", OutputFormat::Json),
            ("client members remove 2 -o json", OutputFormat::Json),
            ("client lease return a.png --views 1 -o json", OutputFormat::Json),
            ("client audit verify a.png -o json", OutputFormat::Json),
            ("client encrypt cat.jpg -o json", OutputFormat::Table),
            ("client 1 5", OutputFormat::Table),
            ("client --json 1 5", OutputFormat::Json),
            ("client encrypt cat.jpg -o out.png --json", OutputFormat::Json),
            ("client --json get color", OutputFormat::Json),
            ("client get color --json -o json", OutputFormat::Json),
            ("client --json members remove 2", OutputFormat::Json),
            ("client lease return a.png --views 1 --json", OutputFormat::Json),
            ("client lease --json return a.png --views 1", OutputFormat::Json),
            ("client audit --json verify a.png", OutputFormat::Json),
        ] {
            assert_eq!(parse(line.split_whitespace().map(OsString::from)).unwrap().format, expected, "{line}");
        }
    }

    #[test]
    fn lease_and_lease_return_parse() {
        let Ok(ClientSubcommand::Sharing(SharingSubcommand::Lease(lease))) =
            parse_line("client lease a.png --views 2 --for 1h")
        else {
            panic!("expected a lease command")
        };
        assert_eq!((lease.views, lease.time), (Some(2), Some(Duration::from_secs(3600))));
        assert!(lease.command.is_none());
        let Ok(ClientSubcommand::Sharing(SharingSubcommand::Lease(lease))) =
            parse_line("client lease return a.png --views 1")
        else {
            panic!("expected a lease return command")
        };
        assert!(lease.command.is_some());
    }

    #[test]
    fn usage_errors_exit_with_code_2() {
        for line in [
            "client",
            "client 1",
            "client one 5",
            "client 1 5 6",
            "client 1 -5",
            "client 1 0",
            "client 99999999999 1",
            "client encrypt",
            "client encrypt --input cat.jpg --form zip",
            "client encrypt cat.jpg --input cat.jpg",
            "client view --user bob",
            "client encrypt --input cat.jpg --to bob=3",
            "client encrypt --input cat.jpg --local",
            "client encrypt --input cat.jpg --owner alice --to bob",
            "client encrypt --input cat.jpg --owner alice --to bob=0",
            "client encrypt --input cat.jpg --owner alice --to bob=18446744073709551615",
            "client encrypt --input cat.jpg --owner alice --to bob=1,bob=2",
            "client register",
            "client register a,b",
            "client invite a,b",
            "client register alice --passphrase secret",
            "client keys",
            "client keys export --user alice",
            "client view",
            "client grant locked.png bob",
            "client grant locked.png bob --views 0",
            "client grant locked.png bob --views 18446744073709551615",
            "client quota locked.png bob",
            "client expire locked.png",
            "client expire locked.png --in 7d --never",
            "client returns locked.png",
            "client returns locked.png --allow --forbid",
            "client audit locked.png",
            "client request locked.png --views 0",
            "client approve seven",
            "client approve 7-",
            "client withdraw",
            "client revoke locked.png --user alice",
            "client lease locked.png",
            "client lease locked.png --views 0 --for 1h",
            "client lease return locked.png",
            "client label cat.jpg --quota 5",
            "client label cat.jpg --to alice --quota many",
            "client decrypt x.png",
            "client status -o yaml",
            "client fail 0 --for 5s",
            "client fail follower --for 5s",
            "client fail 1",
            "client fail 1 --for 5",
            "client fail 1 --for 0s",
            "client members add 4",
            "client members add four 127.0.0.1:8004",
            "client members replace 2 localhost",
            "client members replace 2 127.0.0.1:8012 --wait 2h",
            "client members remove",
            "client members remove 2 127.0.0.1:8002",
            "client partition",
            "client partition 1,2",
            "client partition 1,2/2",
            "client slow 1/2",
            "client slow 1/2 --jitter 5ms",
            "client slow 1/2 --delay 50",
            "client slow 1/2 --loss 5",
            "client load 2",
            "client load 2 --add 5",
            "client load 2 --for 2m",
            "client load 2 --add 5 --for 2h",
            "client load 2 --add 1001 --for 1s",
            "client load 2 --add NaN --for 1s",
            "client load 2 --add -1 --for 1s",
            "client load 2 --clear --add 5 --for 1s",
            "client heal 1",
            "client encrpyt --input cat.jpg",
            "client set color",
            "client get",
            "client cas color",
            "client incr views many",
            "client set color blue --request-id 7",
            "client status --frobnicate",
            "client --json status -o table",
            "client members remove 2 -o table --json",
            "client --json completions bash",
        ] {
            assert_eq!(parse_line(line).map(|command| format!("{command:?}")).unwrap_err().exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn long_help_has_description_commands_options_and_examples() {
        for line in ["client --help", "client help"] {
            let error = parse_line(line).unwrap_err();
            assert_eq!(error.exit_code(), 0);
            let help = error.to_string();
            let sections =
                ["Send images", "\nUsage:", "\nFaults:", "\nOptions:", "\nExamples:\n  client 1 5", "\nExit codes:"];
            let positions = sections.map(|section| help.find(section).expect(section));
            assert!(positions[0] == 0 && positions.is_sorted(), "{help}");
        }
        assert!(parse_line("client encrpyt").unwrap_err().to_string().contains("'encrypt'"));
    }

    #[test]
    fn short_help_fits_one_screen() {
        let help = parse_line("client -h").unwrap_err().to_string();
        assert_eq!(parse_line("client").unwrap_err().to_string(), help);
        // The next prompt needs the last row.
        assert!(help.lines().count() < 24 && help.lines().all(|line| line.chars().count() <= 80), "{help}");
        assert!(help.starts_with("Send images") && help.contains("client --help"), "{help}");
        let root = build_command();
        let commands = help.lines().filter_map(|line| line.strip_prefix("  ")?.split_once("  "));
        for (name, about) in commands.filter(|(name, _)| !name.contains(' ') && !name.starts_with('-')) {
            assert_eq!(root.find_subcommand(name).expect(name).get_about().unwrap().to_string(), about.trim());
        }
        assert!(parse_line("client status -h").unwrap_err().to_string().contains("Usage: client status"));
    }

    /// Clap does not wrap the subcommand list, so each line must fit in 80 columns.
    #[test]
    fn help_lists_each_command_in_one_group() {
        let help = parse_line("client --help").unwrap_err().to_string();
        let mut listed: Vec<&str> = COMMAND_GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        listed.sort_unstable();
        let cli = build_command();
        let visible = cli.get_subcommands().filter(|command| !command.is_hide_set());
        let mut subcommands: Vec<&str> = visible.map(clap::Command::get_name).collect();
        subcommands.sort_unstable();
        assert_eq!(listed, subcommands);
        for name in subcommands {
            let lines: Vec<&str> = help.lines().filter(|line| line.starts_with(&format!("  {name:<16}  "))).collect();
            assert!(lines.len() == 1 && lines[0].chars().count() <= 80, "{name}: {lines:?}");
        }
    }

    /// Clap wraps paragraphs to the terminal width, so they must not contain line breaks. Examples are not wrapped and
    /// must fit in 80 columns.
    #[test]
    fn help_paragraphs_are_not_hard_wrapped() {
        let mut commands = vec![ClientCli::command()];
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            let name = command.get_name();
            for text in [command.get_before_help(), command.get_after_help()].into_iter().flatten() {
                let text = text.to_string();
                let (examples, prose): (Vec<&str>, _) = text.lines().partition(|line| line.starts_with("  "));
                assert!(examples.iter().all(|line| line.chars().count() <= 80), "{name}: {text}");
                assert!(prose.windows(2).all(|pair| pair.contains(&"")), "{name}: {text}");
            }
        }
    }

    #[test]
    fn clap_definition_is_valid() {
        ClientCli::command().debug_assert();
    }

    #[test]
    fn short_flags_and_defaults_keep_their_meaning() {
        let short_by_long = BTreeMap::from([
            ("all", 'a'),
            ("follow", 'f'),
            ("input", 'i'),
            ("last", 'n'),
            ("output", 'o'),
            ("recursive", 'r'),
            ("watch", 'w'),
            ("yes", 'y'),
        ]);
        let mut defaults = Vec::new();
        let mut commands = vec![ClientCli::command()];
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            for flag in command.get_arguments() {
                let Some(long) = flag.get_long() else { continue };
                let name = format!("{} --{long}", command.get_name());
                let short = if name == "log --all" { None } else { short_by_long.get(long).copied() };
                assert_eq!(flag.get_short(), short, "{name}");
                if let [value] = flag.get_default_values()
                    && long != "output"
                {
                    defaults.push(format!("{name} {}", value.to_string_lossy()));
                }
            }
        }
        defaults.sort();
        let expected = [
            "add --wait 60s",
            "dashboard --port 7010",
            "encrypt --form compact",
            "invite --for 7d",
            "log --last 20",
            "remove --wait 60s",
            "replace --wait 60s",
            "request --views 1",
            "send --form compact",
            "serve --page-port 7300",
            "serve --pictures .",
            "serve --port 0",
            "share --form compact",
            "status --every 1s",
        ];
        assert_eq!(defaults, expected);
    }
}
