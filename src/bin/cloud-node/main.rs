//! The `cloud-node` binary: runs one or all nodes on this machine and administers their data.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod down;
mod env_args;
mod generated_settings;
mod help;
mod join;
mod lan;
mod link_address;
mod local_cluster;
mod log_dump;
mod migrate_images;
mod node_args;
mod ports;
mod ready;
mod restore;
mod run_node;
mod show_config;
mod unused_changes;
mod up;

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use image_cloud_admin::joining::JoinError;
use image_cloud_base::cli::{
    exit_with_parser_message, print_error, run_generator, with_generators, with_headings, with_short_help,
};
use image_cloud_base::config::data_lock::DataLock;
use image_cloud_base::config::secrets::bundles::BundleAction;
use image_cloud_base::config::{ClusterConfig, ConfiguredNode, parse_with_command, with_tilde_expansion};
use image_cloud_base::exit_code;
use image_cloud_base::output::print_result;
use image_cloud_client::selection::{LocalClusterError, SelectedCluster};
use image_cloud_node::daemon::init_command_logging;
use image_cloud_node::offline::key_command::ClusterKeyLocation;
use image_cloud_node::offline::reset::{reset, reset_all};
use image_cloud_node::offline::{NodeError, init, key_command};
use image_cloud_protocol::id::{KeyId, NodeId};

use local_cluster::{ClusterPathArguments, NodeSelector};

#[cfg(feature = "dist")]
#[global_allocator]
static ALLOCATOR: image_cloud_base::platform::allocator::Allocator = image_cloud_base::platform::allocator::Allocator;

/// Run Image Cloud nodes and manage their data on this machine
#[derive(Parser)]
#[command(
    name = "cloud-node",
    bin_name = "cloud-node",
    version,
    subcommand_negates_reqs = true,
    args_conflicts_with_subcommands = true,
    after_help = help::AFTER_HELP
)]
struct NodeCli {
    #[command(subcommand)]
    command: Option<NodeSubcommand>,
    #[command(flatten)]
    node: node_args::NodeArguments,
}

#[derive(Subcommand)]
enum NodeSubcommand {
    /// Start local nodes and restart any that crash
    Up(up::StartNodesArguments),
    /// Stop all or some local nodes
    Down(down::StopNodesArguments),
    /// Restart nodes one at a time
    Restart(down::RestartNodesArguments),
    /// Check whether nodes accept requests and store all images; exit with code 4 if any does not
    Ready(ready::ReadinessCheckArguments),
    /// Move the local nodes to free ports, e.g. on a server that you share with others
    Ports(ports::MovePortsArguments),
    /// Start a cluster for several computers: run node 1 here, and print a join code
    Create(join::NewNodeArguments),
    /// Add this computer to a cluster with a join code, and run its node
    Join(join::JoinArguments),
    /// Print a new join code, which replaces the previous one
    Code(join::CodeArguments),
    /// Create one bundle of secrets per node, for a cluster whose CA key stays offline
    #[command(after_help = "\
Examples:
  cloud-node init --out secrets           for the nodes in config/cluster.toml
  cloud-node init --out secrets --renew   renew the cluster's certificates
  cloud-node init --out secrets --add 4=10.0.0.4:8001
                                          create a bundle for a new node")]
    Init {
        /// Output directory for the bundles
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Configuration file listing the nodes [default: config/cluster.toml, then ./cluster.toml]
        #[arg(long, env = "CLOUD_CONFIG", value_name = "FILE")]
        config: Option<PathBuf>,
        /// Renew all certificates, including those of added nodes; keep the cluster key, CA and admin token
        #[arg(long)]
        renew: bool,
        /// Create a bundle for a new node or replacement machine, leaving the other bundles unchanged
        #[arg(long, value_name = "N=HOST:PORT", conflicts_with = "renew", value_parser = parse_added_node)]
        add: Option<ConfiguredNode>,
    },
    /// Delete the local data of one or all nodes; fails if the node is running
    #[command(after_help = "\
Examples:
  cloud-node reset 2             show what would be deleted
  cloud-node reset 2 --yes       delete the log, snapshots and vote
  cloud-node reset all --yes     also delete the cluster keys; encrypted images
                                 can no longer be opened

Stored images (data/kept) are never deleted, because a backup may need them.")]
    Reset {
        /// Node ID, or `all`
        node: NodeSelector,
        /// Delete the data (default: dry run)
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        paths: ClusterPathArguments,
    },
    /// Restore a single-node cluster from a backup created by `client backup`
    Restore(restore::RestoreBackupArguments),
    /// Recover the cluster from one node's data after losing a majority of the disks
    Rescue(restore::RescueClusterArguments),
    /// Copy the stored images to an S3-compatible bucket, and verify them
    MigrateImages(migrate_images::MigrateImagesArguments),
    /// Rotate, retire or list the cluster keys that encrypt images
    #[command(after_help = "\
Examples:
  cloud-node key list                      show each key's ID, state and date
  cloud-node key rotate                    add a key; old images remain readable
  cloud-node key retire 1a2b3c4d5e6f7081   make this key's images unreadable
  cloud-node key rotate --out secrets      update the `cloud-node init` bundles")]
    Key {
        #[command(subcommand)]
        action: ClusterKeySubcommand,
        #[command(flatten)]
        paths: ClusterKeyArguments,
    },
    /// Show the last entries, term and vote of a node's log, read from its files
    Log(log_dump::LogDumpArguments),
    /// Show every setting with its value and source
    Config(show_config::ShowConfigArguments),
    /// Print the OpenAPI 3.1 description of the HTTP API, also served by every node at /api/v1/openapi.json
    Openapi,
}

#[derive(Subcommand)]
enum ClusterKeySubcommand {
    /// Create a new current key; images that are already encrypted remain readable
    Rotate,
    /// Add the keys of another secrets directory of this cluster; no key is dropped
    Import {
        /// Directory with cluster.key and old-keys.toml
        #[arg(value_name = "DIR")]
        source: std::path::PathBuf,
    },
    /// Retire an old key on every member; images encrypted with it can no longer be opened
    Retire {
        /// Key ID, as shown by `cloud-node key list`
        id: KeyId,
    },
    /// List the keys with their ID, state (current, old or retired) and creation date
    List,
    /// Replace the admin token on every member, invalidating its join code and read-only tokens
    NewToken,
}

#[derive(clap::Args)]
struct ClusterKeyArguments {
    /// Secrets directory [default: data/cluster]
    #[arg(long, env = "CLOUD_SECRETS", value_name = "DIR", global = true)]
    secrets: Option<PathBuf>,
    /// Directory created by `cloud-node init --out`; updates the operator's keys and copies them to each bundle
    #[arg(long, value_name = "DIR", global = true)]
    out: Option<PathBuf>,
    /// Configuration file [default: config/cluster.toml, then ./cluster.toml]
    #[arg(long, env = "CLOUD_CONFIG", value_name = "FILE", global = true)]
    config: Option<PathBuf>,
    /// Data directory for logs and secrets [default: data]
    #[arg(long, env = "CLOUD_DATA", value_name = "DIR", global = true)]
    data: Option<PathBuf>,
}

impl ClusterKeyArguments {
    /// Returns where the keys are. If they are in the data directory, also returns a lock on that directory.
    fn locate_and_lock(&self) -> Result<(ClusterKeyLocation, Option<DataLock>), NodeError> {
        if let Some(out) = &self.out {
            return Ok((ClusterKeyLocation::Bundles(out.clone()), None));
        }
        let mut config = ClusterConfig::load(self.config.as_deref())?;
        config.data = self.data.clone().unwrap_or(config.data);
        config.secrets = self.secrets.clone().or(config.secrets);
        let lock = if config.secrets.is_none() { Some(DataLock::shared(&config.data)?) } else { None };
        Ok((ClusterKeyLocation::Directory(config.secrets_directory()), lock))
    }
}

/// Parses a node ID and address, e.g. `4=10.0.0.4:8001`.
fn parse_added_node(text: &str) -> Result<ConfiguredNode, String> {
    let invalid = || format!("\"{text}\" is not a node ID and address, e.g. 4=10.0.0.4:8001");
    let (id, http) = text.split_once('=').ok_or_else(invalid)?;
    Ok(ConfiguredNode { id: id.parse()?, http: http.parse().map_err(|_| invalid())?, peer: None })
}

fn main() -> ExitCode {
    image_cloud_base::cli::run_main(parse_and_run)
}

fn parse_and_run() -> ExitCode {
    // The generators are the `completions` and `manpages` commands.
    let build_command = || with_generators(with_headings(NodeCli::command(), help::HEADINGS));
    if let Some(exit_code) = run_generator(build_command) {
        return exit_code;
    }
    let command = with_short_help(build_command(), &Vec::from_iter(std::env::args_os()), help::SHORT_HELP);
    let (cli, matches): (NodeCli, _) = parse_with_command(env_args::command(command));

    match &cli.command {
        Some(subcommand) => run_subcommand(subcommand, &matches),
        None => {
            let is_create_command = false;
            report_node_result(run_node::run(&cli.node, &matches, is_create_command))
        }
    }
}

fn run_subcommand(subcommand: &NodeSubcommand, matches: &ArgMatches) -> ExitCode {
    // Commands that load a node's settings initialize logging themselves, once they know the configured log level.
    let loads_node_settings =
        matches!(subcommand, NodeSubcommand::Config(_) | NodeSubcommand::Create(_) | NodeSubcommand::Join(_));
    if !loads_node_settings {
        init_command_logging(None);
    }

    match subcommand {
        NodeSubcommand::Up(arguments) => report_runner_result(up::up(arguments)),
        NodeSubcommand::Down(arguments) => report_runner_result(down::down(arguments)),
        NodeSubcommand::Restart(arguments) => report_runner_result(down::restart(arguments)),
        NodeSubcommand::Ready(arguments) => report_runner_result(ready::ready(arguments)),
        NodeSubcommand::Ports(arguments) => ports::ports(arguments),
        NodeSubcommand::Create(arguments) => match join::create(arguments) {
            Ok(id) => run_prepared(PreparedNode { id, via: Vec::new(), is_create_command: true }, &arguments.paths),
            Err(error) => report_join_error(&error),
        },
        NodeSubcommand::Join(arguments) => match join::join(arguments) {
            Ok((id, via)) => run_prepared(PreparedNode { id, via, is_create_command: false }, &arguments.node.paths),
            Err(error) => report_join_error(&error),
        },
        NodeSubcommand::Code(arguments) => match join::code(arguments) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => report_join_error(&error),
        },
        NodeSubcommand::Init { add: Some(node), out, .. } => {
            reject_config_flag(matches);
            report_text_result(init::add(node, out))
        }
        NodeSubcommand::Init { add: None, out, config, renew } => {
            report_text_result(write_bundles(config.as_deref(), out, *renew))
        }
        NodeSubcommand::Reset { node, yes, paths } => report_text_result(reset_nodes(*node, *yes, paths)),
        NodeSubcommand::Restore(arguments) => report_text_result(restore::restore(arguments)),
        NodeSubcommand::Rescue(arguments) => report_text_result(restore::rescue(arguments)),
        NodeSubcommand::MigrateImages(arguments) => report_text_result(migrate_images::migrate(arguments)),
        NodeSubcommand::Key { action, paths } => report_node_result(run_key_command(action, paths)),
        NodeSubcommand::Log(arguments) => report_text_result(log_dump::render_log(arguments)),
        NodeSubcommand::Config(arguments) => report_text_result(show_config::render_config(arguments, matches)),
        NodeSubcommand::Openapi => report_text_result(Ok(image_cloud_node::http::openapi_json() + "\n")),
    }
}

/// Exits with a usage error if `init --add` has `--config`. A conflict in clap would also reject `CLOUD_CONFIG`.
fn reject_config_flag(matches: &ArgMatches) {
    let source = matches.subcommand_matches("init").and_then(|init| init.value_source("config"));
    if source == Some(ValueSource::CommandLine) {
        let text = "--add cannot be used with --config\nhint: remove --config";
        exit_with_parser_message(&NodeCli::command().error(ErrorKind::ArgumentConflict, text));
    }
}

fn write_bundles(config_file: Option<&Path>, out: &Path, renew: bool) -> Result<String, NodeError> {
    let action = if renew { BundleAction::Renew } else { BundleAction::Create };
    init::init(&ClusterConfig::load(config_file)?, out, action)
}

fn reset_nodes(selector: NodeSelector, is_confirmed: bool, paths: &ClusterPathArguments) -> Result<String, NodeError> {
    let SelectedCluster { config, .. } = paths.select_cluster_for_admin()?;
    match selector {
        NodeSelector::Node(node) => reset(&config, node, is_confirmed),
        NodeSelector::All => reset_all(&config, is_confirmed),
    }
}

fn run_key_command(action: &ClusterKeySubcommand, paths: &ClusterKeyArguments) -> Result<(), NodeError> {
    let (location, _lock) = paths.locate_and_lock()?;
    let text = match action {
        ClusterKeySubcommand::Rotate => key_command::rotate(&location)?,
        ClusterKeySubcommand::Retire { id } => key_command::retire(&location, *id)?,
        ClusterKeySubcommand::Import { source } => key_command::import(&location, source)?,
        ClusterKeySubcommand::List => key_command::list(&location)?,
        ClusterKeySubcommand::NewToken => key_command::rotate_admin_token(&location)?,
    };
    print_result(&text);
    Ok(())
}

/// A node whose files `create` or `join` has prepared.
struct PreparedNode {
    id: NodeId,
    /// The hosts at which the node looks for the other members.
    via: Vec<IpAddr>,
    is_create_command: bool,
}

/// Runs a prepared node by building and parsing the equivalent `cloud-node N` command line.
fn run_prepared(node: PreparedNode, paths: &ClusterPathArguments) -> ExitCode {
    let matches = with_tilde_expansion(NodeCli::command()).get_matches_from(node_command_line(&node, paths));
    let cli = NodeCli::from_arg_matches(&matches).unwrap_or_else(|error| exit_with_parser_message(&error));
    report_node_result(run_node::run(&cli.node, &matches, node.is_create_command))
}

fn node_command_line(node: &PreparedNode, paths: &ClusterPathArguments) -> Vec<OsString> {
    let mut words: Vec<OsString> = vec!["cloud-node".into(), node.id.to_string().into()];
    if let Some(file) = &paths.config {
        words.extend(["--config".into(), file.into()]);
    }
    if let Some(data) = &paths.data {
        words.extend(["--data".into(), data.into()]);
    }
    for host in &node.via {
        words.push(format!("--via={host}").into());
    }
    words
}

/// Prints a command's output or its error, and returns the exit code.
fn report_text_result(result: Result<String, NodeError>) -> ExitCode {
    match result {
        Ok(text) => {
            print_result(&text);
            ExitCode::SUCCESS
        }
        Err(error) => report_node_result(Err(error)),
    }
}

/// Prints the error, if any, and returns the exit code.
fn report_node_result(result: Result<(), NodeError>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    print_error(&error);
    let code = if error.is_usage() {
        exit_code::USAGE
    } else if error.is_removal() {
        exit_code::NODE_REMOVED
    } else if error.is_corruption() {
        exit_code::CORRUPT
    } else {
        exit_code::FAILURE
    };
    ExitCode::from(code)
}

/// Like [`report_node_result`], for the commands that control running nodes and choose their own exit code.
fn report_runner_result(result: Result<u8, LocalClusterError>) -> ExitCode {
    match result {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            print_error(&error);
            ExitCode::from(if error.is_usage_error() { exit_code::USAGE } else { exit_code::FAILURE })
        }
    }
}

fn report_join_error(error: &JoinError) -> ExitCode {
    print_error(error);
    ExitCode::from(if error.is_usage_error() { exit_code::USAGE } else { exit_code::FAILURE })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    /// Parses the arguments of one command, without the environment variables of the user who runs the tests.
    pub fn parse<A: clap::Args>(words: &[&str]) -> (A, ArgMatches) {
        let command = A::augment_args(clap::Command::new("test")).no_binary_name(true);
        let matches = command.mut_args(|argument| argument.env(None::<&str>)).try_get_matches_from(words).unwrap();
        (A::from_arg_matches(&matches).unwrap(), matches)
    }

    /// Several commands have their own definitions of these flags.
    #[test]
    fn every_command_reads_the_same_variables() {
        let root = NodeCli::command();
        for command in root.get_subcommands().chain([&root]) {
            for argument in command.get_arguments() {
                let Some(flag @ ("config" | "data" | "secrets" | "seed")) = argument.get_long() else { continue };
                let variable = format!("CLOUD_{}", flag.to_uppercase());
                assert_eq!(argument.get_env(), Some(OsStr::new(&variable)), "{}", command.get_name());
            }
        }
    }

    #[test]
    fn joined_node_gets_its_paths_and_the_hosts_of_the_members() {
        let (arguments, _) = parse::<join::JoinArguments>(&["--config", "own.toml", "--data", "disk"]);
        let node = PreparedNode { id: NodeId(4), via: vec![IpAddr::from([127, 0, 0, 2])], is_create_command: false };
        let words = node_command_line(&node, &arguments.node.paths);
        assert_eq!(words, ["cloud-node", "4", "--config", "own.toml", "--data", "disk", "--via=127.0.0.2"]);
    }
}
