//! `client heal`: clears all simulated link faults and added load.

use futures::future::join_all;
use image_cloud_client::{NetworkLinkFaults, SimulatedFailureTarget};
use image_cloud_protocol::id::NodeId;

use crate::commands::faults::network_faults::{LinkFaultEditor, format_node_ids};
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::output::OutputFormat;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client heal

Clears all partitions, delays, packet loss and added load on every reachable node. Exits with code 4 if a node \
could not be updated.")]
pub struct HealNetworkArguments {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn run(arguments: &HealNetworkArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let cluster = target.open()?;
    let mut editor = LinkFaultEditor::load(&cluster).await?;
    editor.faults = NetworkLinkFaults::default();
    let nodes = editor.nodes();
    let nodes_with_added_load = &editor.nodes_with_added_load;

    // Errors from clearing the load are checked last, so that the links are healed in any case.
    let clear_load = |node: &NodeId| cluster.clear_load(SimulatedFailureTarget::Node(*node));
    let load_results = join_all(nodes_with_added_load.iter().map(clear_load)).await;
    editor.apply(&cluster, &nodes, "the heal").await?;
    for result in load_results {
        result.map_err(CommandError::from_node_command)?;
    }

    let load_note = match nodes_with_added_load.len() {
        0 => String::new(),
        1 => format!(", and the added load on node {}", format_node_ids(nodes_with_added_load)),
        _ => format!(", and the added load on nodes {}", format_node_ids(nodes_with_added_load)),
    };
    let message = format!("healed: cleared all link faults on nodes {}{load_note}", format_node_ids(&nodes));
    editor.print_result(&message, arguments.output)
}
