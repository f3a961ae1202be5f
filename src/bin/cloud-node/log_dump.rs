//! `cloud-node log`: prints the Raft log from a node's data directory in human-readable form.

use std::path::PathBuf;

use image_cloud_base::terminal::terminal_width;
use image_cloud_client::observe::RaftLogComparison;
use image_cloud_node::data_dir::DataDir;
use image_cloud_node::offline::NodeError;
use image_cloud_protocol::log_tail::MAX_ENTRIES;
use image_cloud_protocol::units::parse::integer_parser;

#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node log data/node-1                 the last 20 entries
  cloud-node log data/node-1 data/node-2     two logs side by side
  cloud-node log data/node-1 --last 100

Each node's stored term and vote are shown after the entries. The files are read without being modified, even while \
the node is running. The commit status in the files can lag slightly behind the node. To query running nodes, use \
`client log`.")]
pub struct LogDumpArguments {
    /// Node data directories; multiple logs are shown side by side
    #[arg(required = true, value_name = "DIR")]
    directories: Vec<PathBuf>,
    /// Number of entries to show
    #[arg(short = 'n', long, value_name = "N", default_value = "20", value_parser = integer_parser(1..=MAX_ENTRIES))]
    last: usize,
    /// Include entries that only advance the clock
    #[arg(long)]
    all: bool,
}

/// Renders the last entries of each directory's log as a table, followed by each node's stored term and vote.
pub fn render_log(arguments: &LogDumpArguments) -> Result<String, NodeError> {
    let LogDumpArguments { directories, last, all } = arguments;
    let mut tails = Vec::new();
    for directory in directories {
        tails.push(DataDir::last_entries(directory, *last, *all)?);
    }
    for (index, tail) in tails.iter().enumerate() {
        let is_duplicate = tails[..index].iter().any(|earlier| earlier.node == tail.node);
        if is_duplicate {
            return Err(NodeError::SameNode { node: tail.node });
        }
    }

    let width = terminal_width().map(usize::from);
    let mut lines = RaftLogComparison::from_tails(&tails, *last).lines(width);
    lines.push(String::new());
    for (directory, tail) in directories.iter().zip(&tails) {
        lines.push(format!("node {}: {}", tail.node, DataDir::describe_vote(directory)?));
    }
    Ok(lines.join("\n") + "\n")
}
