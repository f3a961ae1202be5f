//! `client heal`: clears all simulated link faults.

use crate::commands::faults::network_faults::{Faults, Present, names};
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
    let mut present = Present::look(&cluster).await?;
    present.faults = Faults::default();
    let nodes = present.nodes();
    present.tell(&cluster, &nodes, "the healing").await?;
    present.say(&format!("healed: all links of nodes {}", names(&nodes)), arguments.output)
}
