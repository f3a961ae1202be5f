//! `cloud-node up`: starts the nodes on this machine.
//!
//! The nodes are child processes of a runner, which supervises them. If a runner exists already, this command asks it
//! to start the nodes. Otherwise this process becomes the runner or, with `--detach`, spawns one as a daemon.

mod detach;
mod runner;

use std::net::IpAddr;

use clap::value_parser;
use image_cloud_admin::node_runner::control_socket::RunnerControlRequest;
use image_cloud_admin::node_runner::{discard_unused_config, select_with_size};
use image_cloud_base::cli::{print_error, print_warning};
use image_cloud_base::config::data_lock::DataLock;
use image_cloud_base::terminal::one_line;
use image_cloud_base::{diagnostic, exit_code};
use image_cloud_client::selection::{LocalClusterError, SelectedCluster, record_start};
use image_cloud_node::daemon::lan_addresses;
use image_cloud_protocol::id::NodeId;
use tokio::runtime;

use self::detach::detach;
use self::runner::{run_as_daemon, run_in_foreground};
use crate::generated_settings::apply_edits;
use crate::lan::{self, ServeLanArgument, format_addresses};
use crate::link_address::{self, LinkAddressArgument};
use crate::local_cluster::{ClusterPathArguments, NodeSelector, RunnerReply, node_ids, send_to_runner};
use crate::unused_changes::warn_about_runner;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node up                     start the nodes in config/cluster.toml
  cloud-node up -n 5                start a new five-node cluster
  cloud-node up --detach            run in the background until cloud-node down
  cloud-node up --home              also serve the home network
  cloud-node up --home --link-address https://photos.example.org
                                    also set up public share links
  cloud-node up --nodes 2,3         start only nodes 2 and 3
  cloud-node up --failures          let the nodes fail and recover at random

Node output is merged into one log, prefixed by node; with --detach it goes to data/run/nodes.log. A node that \
exits is restarted unless it was stopped on request, has an invalid configuration or was removed from the cluster. \
A node that crashes five times before becoming ready is not restarted again. Ctrl-C stops all nodes.")]
pub struct StartNodesArguments {
    /// Number of nodes to run on this machine, with ports that continue from the configured ones
    #[arg(short = 'n', long = "count", value_name = "N", value_parser = value_parser!(u16).range(1..=31))]
    count: Option<u16>,
    /// Start only these nodes, e.g. 1,3
    #[arg(long, value_name = "NODES", value_delimiter = ',', default_value = "all")]
    nodes: Vec<NodeSelector>,
    /// Do not restart nodes that crash
    #[arg(long)]
    no_auto_restart: bool,
    /// Simulate random failures (by default a 20% chance per node every 30 s, lasting 10 to 20 s)
    #[arg(long)]
    failures: bool,
    /// Run the nodes in the background and return when they are ready
    #[arg(short, long)]
    detach: bool,
    // Set for the daemon that `--detach` spawns.
    #[arg(long, hide = true)]
    in_background: bool,
    #[command(flatten)]
    home: ServeLanArgument,
    #[command(flatten)]
    links: LinkAddressArgument,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

/// Runs the command and returns its exit code.
pub fn up(arguments: &StartNodesArguments) -> Result<u8, LocalClusterError> {
    let StartNodesArguments { count, paths, .. } = arguments;
    if !arguments.in_background {
        apply_edits(paths)?;
    }
    let data_directory = paths.select_cluster()?.config.data;
    let _lock = match DataLock::shared(&data_directory) {
        Ok(lock) => lock,
        Err(error) => {
            print_error(error);
            return Ok(exit_code::FAILURE);
        }
    };
    let selected = match count {
        Some(count) => select_with_size(paths.config.as_deref(), paths.data.as_deref(), *count)?,
        None => paths.select_cluster()?,
    };

    // An earlier `up -n` may have been killed before it could discard its file.
    if selected.file.is_none() {
        discard_unused_config(&selected)?;
    }
    let result = check_and_start(arguments, selected.clone());
    if count.is_some() {
        discard_unused_config(&selected)?;
    }
    result
}

fn check_and_start(arguments: &StartNodesArguments, selected: SelectedCluster) -> Result<u8, LocalClusterError> {
    let nodes =
        node_ids(&arguments.nodes).unwrap_or_else(|| selected.config.nodes.iter().map(|node| node.id).collect());
    for node in &nodes {
        // Fail early if the node is not configured.
        selected.config.node(*node)?;
    }

    let mut home_addresses = None;
    if let Some(requested) = &arguments.home.home {
        match lan_addresses(&selected.config, requested) {
            Ok(addresses) => home_addresses = Some(addresses),
            Err(error) => {
                print_error(&error);
                return Ok(if error.is_usage() { exit_code::USAGE } else { exit_code::FAILURE });
            }
        }
    }

    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(start_nodes(arguments, selected, nodes, home_addresses.as_deref()))
}

/// Starts `nodes` under an existing or new runner. `home_addresses` is set if `--home` was passed.
async fn start_nodes(
    arguments: &StartNodesArguments,
    selected: SelectedCluster,
    nodes: Vec<NodeId>,
    home_addresses: Option<&[IpAddr]>,
) -> Result<u8, LocalClusterError> {
    if arguments.in_background {
        // This process is the daemon. The process that spawned it sends the request to start the nodes.
        return run_as_daemon(arguments, selected).await;
    }

    // Nodes read the address of share links only when they start, so a change requires a restart.
    let link_address_changed = arguments.links.apply(&selected.config)?;
    if link_address_changed {
        let restart_all = RunnerControlRequest::Restart(None);
        let reply = send_to_runner(&selected.directory(), &restart_all).await?;
        if reply == RunnerReply::Failed {
            print_error("not all nodes use the new link address yet; hint: run `cloud-node restart all`");
            return Ok(exit_code::UNAVAILABLE);
        }
    }

    // If a runner already exists, delegate to it.
    let start = RunnerControlRequest::Start(nodes.clone());
    let reply = send_to_runner(&selected.directory(), &start).await?;
    if reply != RunnerReply::NoRunner {
        warn_about_runner(&selected, &arguments.paths, Some(&nodes)).await;
        return Ok(finish_delegated_start(arguments, &selected, home_addresses, reply));
    }

    if arguments.detach {
        detach(arguments, &selected, nodes, home_addresses).await
    } else {
        run_in_foreground(arguments, selected, nodes, home_addresses).await
    }
}

/// Reports a start by an existing runner, which keeps its original options. Returns the exit code.
fn finish_delegated_start(
    arguments: &StartNodesArguments,
    selected: &SelectedCluster,
    home_addresses: Option<&[IpAddr]>,
    reply: RunnerReply,
) -> u8 {
    if let Some(home_addresses) = home_addresses {
        if !lan::is_served(selected, home_addresses) {
            print_error(format!(
                "the running nodes are not listening on {}; hint: stop them with `cloud-node down`, then \
                 start them with --home",
                format_addresses(home_addresses)
            ));
            return exit_code::FAILURE;
        }
        if let Some(notice) = lan::update_marker_and_describe(selected, Some(home_addresses)) {
            diagnostic!("{notice}");
        }
    }
    if arguments.failures {
        let warning = "ignoring --failures: the nodes keep the options of the `cloud-node up` that is already \
                       running; hint: stop them with `cloud-node down`, then start them with --failures";
        print_warning(warning);
    }
    finish_background_start(selected, &arguments.paths, reply)
}

/// Prints the follow-up commands if the nodes have started in the background, and returns the exit code.
fn finish_background_start(selected: &SelectedCluster, paths: &ClusterPathArguments, reply: RunnerReply) -> u8 {
    if reply != RunnerReply::Succeeded {
        return exit_code::UNAVAILABLE;
    }
    if let Some(notice) = link_address::startup_notice(&selected.config) {
        diagnostic!("{notice}");
    }
    diagnostic!("next: client status      stop: cloud-node down");
    for (variable, path) in [("CLOUD_CONFIG", &paths.config), ("CLOUD_DATA", &paths.data)] {
        let Some(path) = path else { continue };
        let is_already_set = std::env::var_os(variable).is_some_and(|value| value == *path);
        if !is_already_set {
            diagnostic!("hint: for these commands, set {variable} to {}", one_line(path.display()));
        }
    }
    // Make this cluster the default of `client`.
    record_start(&selected.config);
    0
}
