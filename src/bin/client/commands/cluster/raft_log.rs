//! `client log`: prints the most recent entries of the replicated log.

use image_cloud_base::terminal::terminal_width;
use image_cloud_client::observe::RaftLogComparison;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::log_tail::MAX_ENTRIES;
use image_cloud_protocol::units::parse::integer_parser;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, json_line, print_line, print_lines};
use crate::support::report::warn;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client log                    the last 20 entries and which nodes have them
  client log --last 100
  client log --node 2           only node 2's log
  client log -o json | jq '.entries[].does'

All nodes apply the same log entries in the same order. An entry is committed once a majority has stored it. An \
entry stored only by a partitioned node is discarded when the partition heals. The output does not show who viewed \
or shared which image. To read the log of a stopped node, run `cloud-node log data/node-1`.")]
pub struct ClusterLogArguments {
    /// Number of entries to show
    #[arg(short = 'n', long, value_name = "N", default_value = "20", value_parser = integer_parser(1..=MAX_ENTRIES))]
    last: usize,
    /// Include entries that only advance the clock
    #[arg(long)]
    all: bool,
    /// Query only this node
    #[arg(long, value_name = "NODE")]
    node: Option<NodeId>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn run(arguments: &ClusterLogArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let ClusterLogArguments { last: entry_count, all: include_clock_entries, node: requested_node, output } = arguments;
    let cluster = target.open()?;
    let cluster = match requested_node {
        Some(node) => cluster.for_node(*node).await?,
        None => cluster,
    };

    let mut tails = Vec::new();
    let mut errors = Vec::new();
    for (address, response) in cluster.log_tails(*entry_count, *include_clock_entries).await {
        match response {
            Ok(tail) if requested_node.is_none_or(|node| node == tail.node) => tails.push(tail),
            // A different node now runs at the address of the requested one.
            Ok(_) => {}
            Err(error) => errors.push(format!("{address}: {error}")),
        }
    }
    if tails.is_empty() {
        if let Some(rejection) = cluster.non_retryable_error() {
            return Err(rejection.into());
        }
        return Err(CommandError {
            causes: errors,
            ..CommandError::new(
                CliExitCode::Unavailable,
                "no node is reachable; hint: run `cloud-node up`, or check --nodes",
            )
        });
    }
    let table = RaftLogComparison::from_tails(&tails, *entry_count);
    match output {
        OutputFormat::Json => print_line(&json_line(&table)?)?,
        OutputFormat::Table => print_lines(&table.lines(terminal_width().map(usize::from)).join("\n"))?,
    }
    if requested_node.is_none() {
        for error in &errors {
            warn(format!("cannot get the log from {error}"));
        }
    }
    Ok(())
}
