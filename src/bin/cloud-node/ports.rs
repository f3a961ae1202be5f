//! `cloud-node ports`: moves the local nodes to free ports.

use std::process::ExitCode;

use image_cloud_admin::node_runner::move_ports;
use image_cloud_base::cli::print_error;
use image_cloud_base::output::print_result;
use image_cloud_base::terminal::one_line;
use image_cloud_base::{diagnostic, exit_code};

use crate::local_cluster::ClusterPathArguments;

#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node ports    choose free ports; then start the nodes as usual

Picks a random block of free ports, and writes it to the loopback addresses in the configuration file. Without one, \
it creates config/cluster.toml. Comments, other settings and data are kept. Stop the nodes first. Afterwards, run \
`client` and `demo --attach` in this directory, so that they read the new addresses.")]
pub struct MovePortsArguments {
    #[command(flatten)]
    paths: ClusterPathArguments,
}

pub fn ports(arguments: &MovePortsArguments) -> ExitCode {
    let paths = &arguments.paths;
    let moved = match move_ports(paths.config.as_deref(), paths.data.as_deref()) {
        Ok(moved) => moved,
        Err(error) => {
            print_error(&error);
            return ExitCode::from(if error.is_usage_error() { exit_code::USAGE } else { exit_code::FAILURE });
        }
    };
    let config = &moved.selected.config;
    for node in &config.nodes {
        print_result(&format!("node {}  {}\n", node.id, config.url(node)));
    }
    for file in &moved.written_files {
        diagnostic!("wrote {}", one_line(file.display()));
    }
    diagnostic!("next: start the nodes in this directory, e.g. with `cloud-node up`");
    ExitCode::SUCCESS
}
