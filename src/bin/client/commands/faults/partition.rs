//! `client partition`: simulates a network partition by cutting links between nodes.

use crate::commands::faults::network_faults::{LinkFaultEditor, NodeGroups, format_node_ids};
use crate::support::exit::{CommandError, Exit};
use crate::support::output::Format;
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client partition 1,2/3          nodes 1 and 2 on one side, node 3 on the other
  client partition 1/2/3          nobody hears anybody
  client partition --only 1/2     1 and 2 do not hear one another; 3 hears both
  client partition --one-way 1/2  what 1 sends to 2 is lost, not the reverse
  client heal                     all links are whole again

Over a cut link nothing arrives and nobody is told: connections stay open and silent, new ones are not answered. Clients still reach \
every node. Every node must be in one group; with --only and --one-way, nodes that are not named keep all their links. A partition \
replaces the one before it; delays and losses of `client slow` stay. A node that is restarted has forgotten its cuts. Exit code 4 if a \
node could not be told: the partition is partial then.")]
pub struct Arguments {
    /// Node groups: commas separate nodes, slashes separate groups
    #[arg(value_name = "GROUPS")]
    pub groups: NodeGroups,
    /// Cut only these links and leave unlisted nodes connected
    #[arg(long)]
    pub only: bool,
    /// Like --only, but drop only messages from the first group to the second
    #[arg(long)]
    pub one_way: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let groups = &arguments.groups;
    if arguments.one_way && groups.count() != 2 {
        let text =
            format!("--one-way is from one group to another, as in 1/2, and \"{groups}\" has {}", groups.count());
        return Err(CommandError::new(Exit::Usage, text));
    }
    let cluster = target.open(None)?;
    let mut editor = LinkFaultEditor::load(&cluster).await?;
    editor.ensure_known(&groups.nodes())?;
    let nodes = editor.nodes();
    let mut ungrouped = nodes.clone();
    ungrouped.retain(|node| !groups.nodes().contains(node));
    if !arguments.only && !arguments.one_way && !ungrouped.is_empty() {
        let text =
            format!("node {} is in no group: put every node into one, or use --only", format_node_ids(&ungrouped));
        return Err(CommandError::new(Exit::Usage, text));
    }
    editor.faults.join();
    for (from, to) in groups.pairs() {
        editor.faults.cut(from, to);
        if !arguments.one_way {
            editor.faults.cut(to, from);
        }
    }
    editor.apply(&cluster, &nodes, "the partition").await?;
    let action = if arguments.one_way { "cut one way" } else { "cut" };
    editor.print_result(&format!("{action}: {groups}; `client heal` ends it"), arguments.output)
}
