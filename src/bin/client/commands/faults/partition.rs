//! `client partition`: simulates a network partition by cutting links between nodes.

use crate::commands::faults::network_faults::{Groups, Present, names};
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
    pub groups: Groups,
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
    let mut present = Present::look(&cluster).await?;
    present.check(&groups.nodes())?;
    let nodes = present.nodes();
    let mut unnamed = nodes.clone();
    unnamed.retain(|node| !groups.nodes().contains(node));
    if !arguments.only && !arguments.one_way && !unnamed.is_empty() {
        let text = format!("node {} is in no group: put every node into one, or use --only", names(&unnamed));
        return Err(CommandError::new(Exit::Usage, text));
    }
    present.faults.join();
    for (one, other) in groups.pairs() {
        present.faults.cut(one, other);
        if !arguments.one_way {
            present.faults.cut(other, one);
        }
    }
    present.tell(&cluster, &nodes, "the partition").await?;
    let how = if arguments.one_way { "cut one way" } else { "cut" };
    present.say(&format!("{how}: {groups}; `client heal` ends it"), arguments.output)
}
