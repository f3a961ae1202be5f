//! `client load`: adds temporary load to a node.

use std::time::Duration;

use image_cloud_client::SimulatedFailureTarget;
use image_cloud_protocol::id::NodeLoad;
use image_cloud_protocol::load::AddLoadRequest;
use image_cloud_protocol::units::format::format_duration;
use image_cloud_protocol::units::parse::parse_duration;
use serde_json::json;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::output::{OutputFormat, json_line, print_line};
use crate::support::report::notify;

#[derive(Clone, Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("action").required(true).args(["add", "clear"]),
    after_help = "\
Examples:
  client load 2 --add 5 --for 2m
  client load coordinator --add 5 --for 2m
  client load 2 --clear

Added load counts like that many jobs per worker, but uses no CPU. New jobs go to other nodes immediately. A loaded \
coordinator transfers leadership after the hold time; `client status` shows the countdown. A new `load` replaces the \
previous one, and `client heal` clears it on all nodes. Requires the admin token."
)]
pub struct AddLoadArguments {
    /// Node ID, or `coordinator`
    #[arg(value_name = "NODE")]
    pub node: SimulatedFailureTarget,
    /// Load to add, in jobs per worker (maximum 1000)
    #[arg(long, value_name = "LOAD", value_parser = parse_load, requires = "duration", allow_negative_numbers = true)]
    pub add: Option<NodeLoad>,
    /// Duration of the load, e.g. 30s or 2m (maximum 1h)
    #[arg(long = "for", value_name = "TIME", value_parser = parse_load_duration, conflicts_with = "clear")]
    pub duration: Option<Duration>,
    /// Clear the added load
    #[arg(long)]
    pub clear: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

fn parse_load(text: &str) -> Result<NodeLoad, String> {
    let valid_range = 0.01..=f64::from(AddLoadRequest::MAX_LOAD);
    match text.parse::<f64>() {
        Ok(load) if valid_range.contains(&load) => Ok(NodeLoad::from(load)),
        _ => Err("load must be a number between 0.01 and 1000".to_owned()),
    }
}

fn parse_load_duration(text: &str) -> Result<Duration, String> {
    let valid_range = Duration::from_millis(1)..=AddLoadRequest::MAX_DURATION;
    let duration = parse_duration(text)?;
    if !valid_range.contains(&duration) {
        return Err(format!("duration must be between 1ms and 1h, got {text}"));
    }
    Ok(duration)
}

pub async fn run(arguments: &AddLoadArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    // With `--clear`, both values are zero, which replaces the load that was added before.
    let load = arguments.add.unwrap_or_default();
    let duration = arguments.duration.unwrap_or_default();
    let node =
        target.open()?.add_load(arguments.node, load, duration).await.map_err(CommandError::from_node_command)?;
    if arguments.output == OutputFormat::Json {
        let duration_ms = duration.as_millis() as u64;
        return print_line(&json_line(&json!({ "node": node, "load": load, "duration_ms": duration_ms }))?);
    }
    if arguments.clear {
        notify(format!("cleared the added load on node {node}"));
    } else {
        notify(format!("added load {load} to node {node} for {}", format_duration(duration)));
    }
    Ok(())
}
