//! `client partition`: simulates a network partition by cutting links between nodes.

use crate::commands::faults::network_faults::{LinkFaultEditor, PartitionGroups, format_node_ids};
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::OutputFormat;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client partition 1,2/3          separate nodes 1 and 2 from node 3
  client partition 1/2/3          isolate every node
  client partition --only 1/2     cut the link 1-2; both still reach node 3
  client partition --one-way 1/2  drop messages from 1 to 2, but not 2 to 1
  client heal                     restore all links

A cut link drops traffic silently: existing connections stay open and new connections get no response. Clients can \
still reach every node. Every node must be in exactly one group, except with --only and --one-way, where unlisted \
nodes keep all their links.

A partition replaces the previous one; delay and loss set by `client slow` remain. Restarting a node clears its \
cuts. Exits with code 4 if a node could not be updated, leaving the partition partially applied.")]
pub struct PartitionArguments {
    /// Node groups: commas separate nodes, slashes separate groups
    #[arg(value_name = "GROUPS")]
    pub groups: PartitionGroups,
    /// Cut only these links and leave unlisted nodes connected
    #[arg(long)]
    pub only: bool,
    /// Like --only, but drop messages in one direction only, from the first group to the second
    #[arg(long)]
    pub one_way: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn run(arguments: &PartitionArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let groups = &arguments.groups;
    if arguments.one_way && groups.count() != 2 {
        let text = format!("--one-way requires exactly two groups, e.g. 1/2, but \"{groups}\" has {}", groups.count());
        return Err(CommandError::new(CliExitCode::Usage, text));
    }
    let cluster = target.open()?;
    let mut editor = LinkFaultEditor::load(&cluster).await?;
    editor.ensure_known(&groups.nodes())?;
    let nodes = editor.nodes();
    let mut ungrouped = nodes.clone();
    ungrouped.retain(|node| !groups.nodes().contains(node));
    let allows_ungrouped = arguments.only || arguments.one_way;
    if !allows_ungrouped && !ungrouped.is_empty() {
        let text = format!(
            "node {} is not in any group; hint: put every node in a group, or use --only",
            format_node_ids(&ungrouped)
        );
        return Err(CommandError::new(CliExitCode::Usage, text));
    }

    // `join` removes the cuts of the previous partition.
    editor.faults.join();
    for (from, to) in groups.pairs() {
        editor.faults.cut(from, to);
        if !arguments.one_way {
            editor.faults.cut(to, from);
        }
    }
    editor.apply(&cluster, &nodes, "the partition").await?;
    let action = if arguments.one_way { "one-way partition applied" } else { "partition applied" };
    editor.print_result(&format!("{action}: {groups}; hint: run `client heal` to undo it"), arguments.output)
}
