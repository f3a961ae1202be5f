//! `client hash` and `client leader`: compare replica state hashes and show the coordinator.
//!
//! Nodes that have applied the same log entries must have the same state. Hashes are therefore comparable only at the
//! same commit index, and `client hash` polls until the nodes agree on that index.

use std::collections::BTreeMap;
use std::time::Duration;

use comfy_table::Table;
use futures::future::join_all;
use image_cloud_base::cli::split_hints;
use image_cloud_base::time::now;
use image_cloud_client::{Cluster, NodeStatusResult};
use serde::Serialize;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, TableLayout, json_line, new_table, print_line, print_table, print_values};

/// How long to wait for a partitioned node. If the partition has just healed, the node is about to catch up.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The default time to wait for all nodes to apply the same entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client hash
  client hash -o json | jq .equal

Polls each node for a hash of its applied state until all reachable nodes have applied the same entries, for up to \
5 s or --timeout. A node that \
is partitioned from the majority receives no new entries and is given one second to rejoin. Exits with code 0 if the \
hashes are equal, 6 if they differ, and 4 if they cannot be compared because fewer than two nodes respond or a node \
is lagging.")]
pub struct StateHashArguments {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client leader
  client leader -o json")]
pub struct LeaderArguments {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

#[derive(Serialize)]
struct StateHashReport {
    /// `null` if the replicas cannot be compared.
    equal: Option<bool>,
    nodes: Vec<NodeStateHash>,
}

/// The result of asking one node for its hash, in the form of the JSON output.
#[derive(Serialize)]
struct NodeStateHash {
    address: String,
    commit: Option<u64>,
    hash: Option<String>,
    /// Why the node is not [`Connectivity::Connected`].
    #[serde(rename = "problem")]
    error: Option<String>,
}

#[derive(PartialEq, Eq)]
enum Connectivity {
    /// The node returned its commit index and hash, and receives new entries.
    Connected,
    /// The node returned its commit index and hash, but has no quorum, so it receives no new entries.
    Partitioned,
    /// The query failed, so the commit index and hash are unknown.
    Unreachable,
}

impl NodeStateHash {
    async fn fetch(cluster: &Cluster, status: &NodeStatusResult) -> NodeStateHash {
        let address = status.address.clone();
        match cluster.state_hash(status).await {
            Ok(state) => NodeStateHash {
                address,
                commit: Some(state.commit),
                hash: Some(state.hash),
                error: describe_partition(status),
            },
            Err(error) => NodeStateHash { address, commit: None, hash: None, error: Some(error) },
        }
    }

    fn connectivity(&self) -> Connectivity {
        let has_responded = self.commit.is_some();
        match self.error {
            None => Connectivity::Connected,
            Some(_) if has_responded => Connectivity::Partitioned,
            Some(_) => Connectivity::Unreachable,
        }
    }
}

/// Describes how long a node has been partitioned, or returns `None` if it reports no loss of quorum.
fn describe_partition(status: &NodeStatusResult) -> Option<String> {
    let Ok(response) = &status.result else { return None };
    let without_quorum_ms = response.without_quorum_ms?;
    Some(format!("no quorum for {:.1} s", without_quorum_ms as f64 / 1000.0))
}

pub async fn hash(arguments: &StateHashArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let cluster = target.open()?;
    let timeout = target.timeout.unwrap_or(CATCH_UP_TIMEOUT);
    let start = now();
    let nodes = loop {
        let statuses = cluster.status().await;
        let nodes = join_all(statuses.iter().map(|status| NodeStateHash::fetch(&cluster, status))).await;
        let elapsed = now().since(start);
        if have_caught_up(&nodes, elapsed) || elapsed > timeout {
            break nodes;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    // If the nodes rejected the client, that error replaces the table. JSON output still lists each node.
    if arguments.output == OutputFormat::Table
        && nodes.iter().all(|node| node.hash.is_none())
        && let Some(rejection) = cluster.non_retryable_error()
    {
        return Err(rejection.into());
    }

    let comparison = StateHashComparison::from_nodes(&nodes);
    let report = StateHashReport { equal: comparison.is_equal(), nodes };
    match arguments.output {
        OutputFormat::Json => print_line(&json_line(&report)?)?,
        OutputFormat::Table => print_comparison(&report.nodes, comparison)?,
    }
    match comparison {
        StateHashComparison::Equal => Ok(()),
        StateHashComparison::Different => Err(CommandError::new(CliExitCode::Corrupt, "replica hashes differ")),
        StateHashComparison::Lagging => Err(CommandError::new(CliExitCode::Unavailable, describe_lag(&report.nodes))),
        StateHashComparison::TooFewNodes => {
            Err(CommandError::new(CliExitCode::Unavailable, "fewer than two nodes responded"))
        }
    }
}

/// Whether all connected nodes have applied the same entries. Partitioned nodes count as lagging until
/// [`REJOIN_TIMEOUT`] has elapsed, and are ignored after that.
fn have_caught_up(nodes: &[NodeStateHash], elapsed: Duration) -> bool {
    let has_partitioned_node = nodes.iter().any(|node| node.connectivity() == Connectivity::Partitioned);
    if has_partitioned_node && elapsed < REJOIN_TIMEOUT {
        return false;
    }
    let connected = nodes.iter().filter(|node| node.connectivity() == Connectivity::Connected);
    let mut commits = connected.map(|node| node.commit);
    let Some(first) = commits.next() else { return true };
    commits.all(|commit| commit == first)
}

fn print_comparison(nodes: &[NodeStateHash], comparison: StateHashComparison) -> Result<(), CommandError> {
    print_table(|layout| hash_table(nodes, layout), &[])?;
    let Some(summary) = comparison.summary() else { return Ok(()) };
    let responding = nodes.iter().filter(|node| node.hash.is_some()).count();
    let total = nodes.len();
    let coverage =
        if responding < total { format!(", {responding} of {total} nodes responded") } else { String::new() };
    print_line(&format!("{summary}{coverage}"))
}

fn hash_table(nodes: &[NodeStateHash], layout: TableLayout) -> Table {
    let mut table = new_table();
    table.set_header(["NODE", "COMMIT", "HASH"]);
    for node in nodes {
        let commit = node.commit.map_or_else(|| "-".to_owned(), |commit| commit.to_string());
        let hash_or_error = match &node.hash {
            Some(hash) => layout.id(hash),
            None => node.error.as_ref().map(split_hints).unwrap_or_default(),
        };
        table.add_row([node.address.clone(), commit, hash_or_error]);
    }
    table
}

fn describe_lag(nodes: &[NodeStateHash]) -> String {
    let max_commit = nodes.iter().filter_map(|node| node.commit).max().unwrap_or_default();
    let mut lagging = Vec::new();
    for node in nodes {
        if let Some(commit) = node.commit
            && commit < max_commit
        {
            let reason = node.error.as_ref().map_or_else(String::new, |error| format!(" ({error})"));
            lagging.push(format!("{} has applied {commit} of {max_commit} entries{reason}", node.address));
        }
    }
    format!("{}; hint: run `client status` for details", lagging.join(", "))
}

/// The result of comparing replica hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StateHashComparison {
    Equal,
    /// Two nodes applied the same entries but reached different states.
    Different,
    /// No divergence was found, but some nodes have not applied all entries yet.
    Lagging,
    TooFewNodes,
}

impl StateHashComparison {
    fn from_nodes(nodes: &[NodeStateHash]) -> StateHashComparison {
        let mut hash_by_commit = BTreeMap::new();
        let mut responses = 0;
        for node in nodes {
            let Some(commit) = node.commit else { continue };
            let Some(hash) = &node.hash else { continue };
            responses += 1;
            let hash_at_same_commit = hash_by_commit.insert(commit, hash);
            if hash_at_same_commit.is_some_and(|other_hash| other_hash != hash) {
                return StateHashComparison::Different;
            }
        }
        let all_have_same_commit = hash_by_commit.len() == 1;
        if responses < 2 {
            StateHashComparison::TooFewNodes
        } else if all_have_same_commit {
            StateHashComparison::Equal
        } else {
            StateHashComparison::Lagging
        }
    }

    const fn is_equal(self) -> Option<bool> {
        match self {
            StateHashComparison::Equal => Some(true),
            StateHashComparison::Different => Some(false),
            StateHashComparison::Lagging | StateHashComparison::TooFewNodes => None,
        }
    }

    /// The summary line below the table. [`StateHashComparison::TooFewNodes`] is reported only as an error.
    const fn summary(self) -> Option<&'static str> {
        match self {
            StateHashComparison::Equal => Some("equal"),
            StateHashComparison::Different => Some("not equal"),
            StateHashComparison::Lagging => Some("not comparable: a node is lagging"),
            StateHashComparison::TooFewNodes => None,
        }
    }
}

pub async fn leader(arguments: &LeaderArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let leadership = target.open()?.coordinator().await?;
    match arguments.output {
        OutputFormat::Table => print_line(&format!("node {} in term {}", leadership.node, leadership.term)),
        OutputFormat::Json => print_values(&leadership, OutputFormat::Json),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::test_fixtures::table_rows;

    /// A partitioned node gets one second to catch up. An unreachable node is not awaited.
    #[test]
    fn reconnected_node_gets_time_to_catch_up() {
        let node = |commit: Option<u64>, problem: Option<&str>| NodeStateHash {
            address: String::new(),
            commit,
            hash: None,
            error: problem.map(str::to_owned),
        };
        let healing = [node(Some(5), None), node(Some(5), None), node(Some(3), Some("no quorum for 3.0 s"))];
        assert!(!have_caught_up(&healing, Duration::ZERO) && have_caught_up(&healing, REJOIN_TIMEOUT));
        assert!(have_caught_up(&[node(Some(5), None), node(None, Some("no response"))], Duration::ZERO));
        assert!(!have_caught_up(&[node(Some(5), None), node(Some(4), None)], REJOIN_TIMEOUT));
    }

    /// A lagging replica does not count as divergence.
    #[test]
    fn only_replicas_at_same_commit_are_compared() {
        let compare = |nodes: &[Option<(u64, &str)>]| {
            let node = |replica: &Option<(u64, &str)>| NodeStateHash {
                address: String::new(),
                commit: replica.map(|(commit, _)| commit),
                hash: replica.map(|(_, hash)| hash.to_owned()),
                error: None,
            };
            StateHashComparison::from_nodes(&nodes.iter().map(node).collect::<Vec<_>>())
        };
        assert_eq!(compare(&[Some((5, "a")), None, Some((5, "a"))]), StateHashComparison::Equal);
        assert_eq!(compare(&[Some((5, "a")), Some((5, "a")), Some((4, "b"))]), StateHashComparison::Lagging);
        assert_eq!(compare(&[Some((5, "a")), Some((4, "b")), Some((5, "c"))]), StateHashComparison::Different);
        assert_eq!(compare(&[Some((5, "a")), None, None]), StateHashComparison::TooFewNodes);
    }

    #[test]
    fn all_nodes_are_listed_but_only_those_behind_are_called_lagging() {
        let nodes = [("a", 5), ("b", 9), ("c", 7)].map(|(address, commit)| NodeStateHash {
            address: address.to_owned(),
            commit: Some(commit),
            hash: Some(format!("f{commit}")),
            error: None,
        });
        assert_eq!(
            table_rows(&hash_table(&nodes, TableLayout::Full)),
            ["NODE|COMMIT|HASH", "a|5|f5", "b|9|f9", "c|7|f7"]
        );
        let lag = describe_lag(&nodes);
        assert!(lag.starts_with("a has applied 5 of 9 entries, c has applied 7 of 9 entries;"), "{lag}");
    }
}
