//! `cloud-node config`: prints the effective settings and their sources.

use clap::error::ErrorKind;
use clap::{ArgMatches, CommandFactory};
use image_cloud_base::cli::exit_with_parser_message;
use image_cloud_base::config;
use image_cloud_node::daemon::init_command_logging;
use image_cloud_node::offline::NodeError;

use crate::env_args::ArgsWithEnv;
use crate::generated_settings::warn_about_overrides;
use crate::local_cluster::ClusterPathArguments;
use crate::node_args::NodeArguments;
use crate::{NodeCli, run_node};

#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node config                      cluster-wide settings
  cloud-node config 2 --workers 3        settings of `cloud-node 2 --workers 3`
  cloud-node config > all.toml           use with cloud-node 2 --config all.toml
  cloud-node config -o json | jq '.\"jobs.workers\".value'

Each setting is followed by its source: the default, the configuration file, a flag or an environment variable.")]
pub struct ShowConfigArguments {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ConfigFormat,
    #[command(flatten)]
    node: NodeArguments,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum ConfigFormat {
    /// Configuration file format
    #[default]
    Toml,
    /// Each setting's value and origin, by key
    Json,
}

/// Renders the effective settings in the requested format.
pub fn render_config(arguments: &ShowConfigArguments, matches: &ArgMatches) -> Result<String, NodeError> {
    let matches = matches.subcommand_matches("config").unwrap_or(matches);
    let merged = ArgsWithEnv::new(&arguments.node, matches, init_command_logging)?;
    let config = match merged.node {
        Some(id) => run_node::build_options(id, &merged)?.config,
        None => {
            reject_listen_flags(&merged);
            run_node::cluster_config(&merged)?
        }
    };
    if let Some(warning) = config.origins.warning() {
        log::warn!("{warning}");
    }
    let paths = ClusterPathArguments { config: merged.arguments.config, data: merged.arguments.data };
    warn_about_overrides(&paths);
    let settings = config.settings()?;
    match arguments.output {
        ConfigFormat::Toml => Ok(config::format_settings(&settings)),
        ConfigFormat::Json => {
            let json = serde_json::to_string(&settings).map_err(|error| NodeError::System(error.to_string()))?;
            Ok(json + "\n")
        }
    }
}

/// Exits with a usage error if `--listen` or `--peer-listen` was passed. Their environment variables are tolerated.
fn reject_listen_flags(merged: &ArgsWithEnv) {
    for argument in ["listen", "peer_listen"] {
        let Some(origin) = merged.origin(argument) else { continue };
        let is_flag = origin.starts_with("--");
        if is_flag {
            let text = format!(
                "{origin} applies to a single node\nhint: specify the node, e.g. cloud-node config 2 {origin} HOST:PORT"
            );
            exit_with_parser_message(&NodeCli::command().error(ErrorKind::MissingRequiredArgument, text));
        }
    }
}
