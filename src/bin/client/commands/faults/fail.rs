//! `client fail`: simulates a temporary node failure.

use std::time::Duration;

use image_cloud_base::diagnostic;
use image_cloud_client::SimulatedFailureTarget;
use image_cloud_protocol::state_sync::SimulateFailureRequest;
use image_cloud_protocol::units::format;
use image_cloud_protocol::units::parse::parse_duration;
use serde_json::json;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::output::{OutputFormat, json_line, print_line};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client fail coordinator --for 5s
  client fail 2 --for 500ms

A failed node ignores all messages but keeps its connections open. It recovers automatically.")]
pub struct FailNodeArguments {
    /// Node ID, or `coordinator`
    #[arg(value_name = "NODE")]
    pub node: SimulatedFailureTarget,
    /// Duration of the failure, e.g. 500ms, 5s or 2m (maximum 10m)
    #[arg(long = "for", value_name = "TIME", value_parser = parse_failure_duration)]
    pub duration: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

/// Parses a failure duration. Nodes accept 1 ms to 10 minutes.
fn parse_failure_duration(text: &str) -> Result<Duration, String> {
    let parsed = parse_duration(text)?;
    let valid_range = Duration::from_millis(1)..=SimulateFailureRequest::MAX_DURATION;
    if valid_range.contains(&parsed) {
        Ok(parsed)
    } else {
        Err(format!("duration must be between 1ms and 10m, got {text}"))
    }
}

pub async fn run(arguments: &FailNodeArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let node =
        target.open()?.fail(arguments.node, arguments.duration).await.map_err(CommandError::from_node_command)?;
    let duration_ms = arguments.duration.as_millis() as u64;
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&json!({ "node": node, "duration_ms": duration_ms }))?);
    }
    diagnostic!("node {node} is simulating a failure for {}", format::format_duration(arguments.duration));
    Ok(())
}
