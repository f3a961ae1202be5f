//! The `cloud-node` binary: runs one or all nodes on this machine and administers their data.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod down;
mod env_args;
mod help;
mod join;
mod lan;
mod link_address;
mod local_cluster;
mod log_dump;
mod migrate_images;
mod node_args;
mod ready;
mod restore;
mod run_node;
mod show_config;
mod up;

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use image_cloud_base::cli::{
    exit_with_parser_message, print_error, run_generator, with_generators, with_headings, with_short_help,
};
use image_cloud_base::config::data_lock::DataLock;
use image_cloud_base::config::secrets::bundles::BundleAction;
use image_cloud_base::config::{ClusterConfig, ConfiguredNode, parse_with_command};
use image_cloud_base::id::{KeyId, NodeId};
use image_cloud_base::output::print_result;
use image_cloud_client::joining::JoinError;
use image_cloud_client::node_runner::SelectedCluster;
use image_cloud_node::admin::key_command::{self, ClusterKeyLocation};
use image_cloud_node::admin::reset::{reset, reset_all};
use image_cloud_node::admin::{NodeError, init};
use image_cloud_node::daemon::init_command_logging;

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
    #[command(alias = "start")]
    Up(up::StartNodesArguments),
    /// Stop all or some local nodes
    #[command(alias = "stop")]
    Down(down::StopNodesArguments),
    /// Restart nodes one at a time
    Restart(down::RestartNodesArguments),
    /// Check whether nodes accept requests and store all images; exit with code 4 if any does not
    #[command(alias = "status")]
    Ready(ready::ReadinessCheckArguments),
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
        #[arg(long, value_name = "N=HOST:PORT", conflicts_with_all = ["renew", "config"], value_parser = parse_added_node)]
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
    /// Retire an old key; images encrypted with it can no longer be opened
    Retire {
        /// Key ID, as shown by `cloud-node key list`
        id: KeyId,
    },
    /// List the keys with their ID, state (current, old or retired) and creation date
    List,
    /// Create a new admin token, invalidating the old one and all read-only tokens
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
    fn location(&self) -> Result<(ClusterKeyLocation, Option<DataLock>), NodeError> {
        if let Some(out) = &self.out {
            return Ok((ClusterKeyLocation::Bundles(out.clone()), None));
        }
        let mut config = ClusterConfig::load(self.config.as_deref())?;
        config.data = self.data.clone().unwrap_or(config.data);
        config.secrets = self.secrets.clone().or(config.secrets);
        let lock = config.secrets.is_none().then(|| DataLock::shared(&config.data)).transpose()?;
        Ok((ClusterKeyLocation::Directory(config.secrets_directory()), lock))
    }
}

/// Parses a node ID and address, e.g. `4=10.0.0.4:8001`.
fn parse_added_node(text: &str) -> Result<ConfiguredNode, String> {
    let invalid = || format!("\"{text}\" is not a node ID and address, e.g. 4=10.0.0.4:8001");
    let (id, http) = text.split_once('=').ok_or_else(invalid)?;
    Ok(ConfiguredNode { id: id.parse()?, http: http.parse().map_err(|_| invalid())?, peer: None })
}

fn run(arguments: NodeCli, matches: &ArgMatches) -> Result<(), NodeError> {
    match (&arguments.command, arguments.node.node) {
        (Some(NodeSubcommand::Init { out, config, renew, add }), _) => {
            let action = if *renew { BundleAction::Renew } else { BundleAction::Create };
            let text = match add {
                Some(node) => init::add(node, out)?,
                None => init::init(&ClusterConfig::load(config.as_deref())?, out, action)?,
            };
            print_result(&text);
            Ok(())
        }
        (Some(NodeSubcommand::Reset { node, yes, paths: place }), _) => {
            let SelectedCluster { config, .. } = place.select_cluster_for_admin()?;
            print_result(&match node {
                NodeSelector::Node(node) => reset(&config, *node, *yes)?,
                NodeSelector::All => reset_all(&config, *yes)?,
            });
            Ok(())
        }
        (Some(NodeSubcommand::Restore(arguments)), _) => restore::restore(arguments).map(|text| print_result(&text)),
        (Some(NodeSubcommand::Rescue(arguments)), _) => restore::rescue(arguments).map(|text| print_result(&text)),
        (Some(NodeSubcommand::MigrateImages(arguments)), _) => {
            migrate_images::migrate(arguments).map(|text| print_result(&text))
        }
        (Some(NodeSubcommand::Key { action, paths: place }), _) => {
            let (location, _lock) = place.location()?;
            print_result(&match action {
                ClusterKeySubcommand::Rotate => key_command::rotate(&location)?,
                ClusterKeySubcommand::Retire { id } => key_command::retire(&location, *id)?,
                ClusterKeySubcommand::Import { source } => key_command::import(&location, source)?,
                ClusterKeySubcommand::List => key_command::list(&location)?,
                ClusterKeySubcommand::NewToken => key_command::rotate_admin_token(&location)?,
            });
            Ok(())
        }
        (Some(NodeSubcommand::Log(arguments)), _) => log_dump::render_log(arguments).map(|text| print_result(&text)),
        (Some(NodeSubcommand::Openapi), _) => {
            print_result(&(image_cloud_node::http::openapi_json() + "\n"));
            Ok(())
        }
        (Some(NodeSubcommand::Config(arguments)), _) => {
            print_result(&show_config::render_config(arguments, matches)?);
            Ok(())
        }
        (None, _) => run_node::run(&arguments.node, matches, false),
        (Some(_), _) => unreachable!("handled in `main`"),
    }
}

/// Runs a node that `create` or `join` has prepared, as `cloud-node N` does.
fn run_prepared(
    prepared: Result<(NodeId, Vec<IpAddr>), JoinError>,
    paths: &ClusterPathArguments,
    is_create: bool,
) -> ExitCode {
    let (node, via) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => return join_error(&error),
    };
    let mut words: Vec<OsString> = vec!["cloud-node".into(), node.to_string().into()];
    words.extend(paths.config.iter().flat_map(|file| ["--config".into(), file.into()]));
    words.extend(paths.data.iter().flat_map(|data| ["--data".into(), data.into()]));
    words.extend(via.iter().map(|host| format!("--via={host}").into()));
    let matches = NodeCli::command().get_matches_from(words);
    let arguments = NodeCli::from_arg_matches(&matches).unwrap_or_else(|error| exit_with_parser_message(&error));
    node_exit_code(run_node::run(&arguments.node, &matches, is_create))
}

fn join_error(error: &JoinError) -> ExitCode {
    print_error(error);
    ExitCode::from(if error.is_usage_error() { 2 } else { 1 })
}

fn main() -> ExitCode {
    image_cloud_base::cli::run_main(parse_and_run)
}

fn parse_and_run() -> ExitCode {
    let build_command = || with_generators(with_headings(NodeCli::command(), help::HEADINGS));
    if let Some(exit_code) = run_generator(build_command) {
        return exit_code;
    }
    let command = with_short_help(build_command(), &Vec::from_iter(std::env::args_os()), help::SHORT_HELP);
    let (arguments, matches): (NodeCli, _) = parse_with_command(env_args::command(command));
    // A node initializes logging itself, after loading the configured log level.
    if !matches!(
        arguments.command,
        None | Some(NodeSubcommand::Config(_) | NodeSubcommand::Create(_) | NodeSubcommand::Join(_))
    ) {
        init_command_logging(None);
    }
    let result = match &arguments.command {
        Some(NodeSubcommand::Up(arguments)) => up::up(arguments),
        Some(NodeSubcommand::Down(arguments)) => down::down(arguments),
        Some(NodeSubcommand::Restart(arguments)) => down::restart(arguments),
        Some(NodeSubcommand::Ready(arguments)) => ready::ready(arguments),
        Some(NodeSubcommand::Create(arguments)) => {
            return run_prepared(join::create(arguments).map(|node| (node, Vec::new())), &arguments.paths, true);
        }
        Some(NodeSubcommand::Join(arguments)) => {
            return run_prepared(join::join(arguments), &arguments.node.paths, false);
        }
        Some(NodeSubcommand::Code(arguments)) => {
            return join::code(arguments).map_or_else(|error| join_error(&error), |()| ExitCode::SUCCESS);
        }
        _ => return node_exit_code(run(arguments, &matches)),
    };
    ExitCode::from(result.unwrap_or_else(|error| {
        print_error(&error);
        if error.is_usage_error() { 2 } else { 1 }
    }))
}

fn node_exit_code(result: Result<(), NodeError>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error);
            ExitCode::from(match () {
                () if error.is_usage() => 2,
                () if error.is_removal() => 5,
                () if error.is_corruption() => 6,
                () => 1,
            })
        }
    }
}
