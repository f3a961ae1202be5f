//! `client heal`: clears all simulated link faults.

use crate::commands::faults::network_faults::{Faults, LinkFaultEditor, format_node_ids};
use crate::support::exit::CommandError;
use crate::support::output::Format;
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client heal

Takes every cut, delay and loss away, at every node that answers. Exit code 4 if one did not.")]
pub struct Arguments {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let cluster = target.open(None)?;
    let mut state = LinkFaultEditor::load(&cluster).await?;
    state.faults = Faults::default();
    let nodes = state.nodes();
    state.apply(&cluster, &nodes, "the healing").await?;
    state.print_result(&format!("healed: all links of nodes {}", format_node_ids(&nodes)), arguments.output)
}
