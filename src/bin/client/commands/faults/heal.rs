//! `client heal`: clears all simulated link faults.

use crate::commands::faults::network_faults::{Faults, LinkFaultEditor, format_node_ids};
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::output::OutputFormat;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client heal

Clears all partitions, delays and packet loss on every reachable node. Exits with code 4 if a node could not be \
updated.")]
pub struct HealNetworkArguments {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn run(arguments: &HealNetworkArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let cluster = target.open(None)?;
    let mut state = LinkFaultEditor::load(&cluster).await?;
    state.faults = Faults::default();
    let nodes = state.nodes();
    state.apply(&cluster, &nodes, "the heal").await?;
    state.print_result(
        &format!("healed: cleared all link faults on nodes {}", format_node_ids(&nodes)),
        arguments.output,
    )
}
