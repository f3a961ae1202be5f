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

/// How long to wait for a node without quorum, which may have just reconnected.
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

#[derive(Serialize)]
struct NodeStateHash {
    address: String,
    commit: Option<u64>,
    hash: Option<String>,
    /// Without a `commit`, this is why the query failed. With a `commit`, it says how long the node has lacked quorum.
    #[serde(rename = "problem")]
    error: Option<String>,
}

impl NodeStateHash {
    /// Whether the node has responded, but is partitioned from the majority.
    fn lacks_quorum(&self) -> bool {
        self.commit.is_some() && self.error.is_some()
    }

    /// Whether the node has responded and is receiving new entries.
    fn is_connected(&self) -> bool {
        self.error.is_none()
    }

    async fn fetch(cluster: &Cluster, report: &NodeStatusResult) -> NodeStateHash {
        let address = report.address.clone();
        match cluster.state_hash(report).await {
            Ok(state) => {
                // A node without quorum still returns its hash. Setting both `commit` and `error` marks that case.
                let without_quorum_ms = report.result.as_ref().ok().and_then(|status| status.without_quorum_ms);
                let error = without_quorum_ms
                    .map(|without_quorum_ms| format!("no quorum for {:.1} s", without_quorum_ms as f64 / 1000.0));
                NodeStateHash { address, commit: Some(state.commit), hash: Some(state.hash), error }
            }
            Err(error) => NodeStateHash { address, commit: None, hash: None, error: Some(error) },
        }
    }
}

pub async fn hash(arguments: &StateHashArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let cluster = target.open()?;
    let timeout = target.timeout.unwrap_or(CATCH_UP_TIMEOUT);
    let start = now();
    let nodes = loop {
        let reports = cluster.status().await;
        let rows = join_all(reports.iter().map(|report| NodeStateHash::fetch(&cluster, report))).await;
        let elapsed = now().since(start);
        if have_caught_up(&rows, elapsed) || elapsed > timeout {
            break rows;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    // If the nodes rejected the client, that error replaces the table. JSON output still lists each node.
    if arguments.output == OutputFormat::Table
        && nodes.iter().all(|row| row.hash.is_none())
        && let Some(error) = cluster.non_retryable_error()
    {
        return Err(error.into());
    }

    let outcome = StateHashComparison::from_rows(&nodes);
    let hash_report = StateHashReport { equal: outcome.is_equal(), nodes };
    match arguments.output {
        OutputFormat::Json => print_line(&json_line(&hash_report)?)?,
        OutputFormat::Table => print_comparison(&hash_report.nodes, outcome)?,
    }
    match outcome {
        StateHashComparison::Equal => Ok(()),
        StateHashComparison::Different => Err(CommandError::new(CliExitCode::Corrupt, "replica hashes differ")),
        StateHashComparison::Lagging => {
            Err(CommandError::new(CliExitCode::Unavailable, describe_lag(&hash_report.nodes)))
        }
        StateHashComparison::TooFewNodes => {
            Err(CommandError::new(CliExitCode::Unavailable, "fewer than two nodes responded"))
        }
    }
}

/// Whether all connected nodes have applied the same entries. Nodes without quorum are ignored after
/// [`REJOIN_TIMEOUT`].
fn have_caught_up(rows: &[NodeStateHash], elapsed: Duration) -> bool {
    if elapsed < REJOIN_TIMEOUT && rows.iter().any(NodeStateHash::lacks_quorum) {
        return false;
    }
    let mut commits = rows.iter().filter(|row| row.is_connected()).map(|row| row.commit);
    let Some(first) = commits.next() else { return true };
    commits.all(|commit| commit == first)
}

fn print_comparison(rows: &[NodeStateHash], outcome: StateHashComparison) -> Result<(), CommandError> {
    print_table(|layout| hash_table(rows, layout), &[])?;
    let Some(result) = outcome.label() else { return Ok(()) };
    let responding = rows.iter().filter(|row| row.hash.is_some()).count();
    let total = rows.len();
    let coverage =
        if responding < total { format!(", {responding} of {total} nodes responded") } else { String::new() };
    print_line(&format!("{result}{coverage}"))
}

fn hash_table(rows: &[NodeStateHash], layout: TableLayout) -> Table {
    let mut table = new_table();
    table.set_header(["NODE", "COMMIT", "HASH"]);
    for row in rows {
        let commit = row.commit.map_or_else(|| "-".to_owned(), |commit| commit.to_string());
        let hash_or_error = match &row.hash {
            Some(hash) => layout.id(hash),
            None => row.error.as_ref().map(split_hints).unwrap_or_default(),
        };
        table.add_row([row.address.clone(), commit, hash_or_error]);
    }
    table
}

fn describe_lag(rows: &[NodeStateHash]) -> String {
    let max_commit = rows.iter().filter_map(|row| row.commit).max().unwrap_or_default();
    let mut lagging = Vec::new();
    for row in rows {
        if let Some(commit) = row.commit
            && commit < max_commit
        {
            let reason = row.error.as_ref().map_or_else(String::new, |error| format!(" ({error})"));
            lagging.push(format!("{} has applied {commit} of {max_commit} entries{reason}", row.address));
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
    fn from_rows(rows: &[NodeStateHash]) -> StateHashComparison {
        let mut hash_by_commit = BTreeMap::new();
        let mut responses = 0;
        for row in rows {
            let Some(commit) = row.commit else { continue };
            let Some(hash) = &row.hash else { continue };
            responses += 1;
            let earlier_hash = hash_by_commit.insert(commit, hash);
            if earlier_hash.is_some_and(|earlier| earlier != hash) {
                return StateHashComparison::Different;
            }
        }
        if responses < 2 {
            StateHashComparison::TooFewNodes
        } else if hash_by_commit.len() == 1 {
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
    const fn label(self) -> Option<&'static str> {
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

    /// A partitioned node gets one second to catch up. An unreachable node is not awaited.
    #[test]
    fn reconnected_node_gets_time_to_catch_up() {
        let row = |commit: Option<u64>, problem: Option<&str>| NodeStateHash {
            address: String::new(),
            commit,
            hash: None,
            error: problem.map(str::to_owned),
        };
        let healing = [row(Some(5), None), row(Some(5), None), row(Some(3), Some("no quorum for 3.0 s"))];
        assert!(!have_caught_up(&healing, Duration::ZERO) && have_caught_up(&healing, REJOIN_TIMEOUT));
        assert!(have_caught_up(&[row(Some(5), None), row(None, Some("no response"))], Duration::ZERO));
        assert!(!have_caught_up(&[row(Some(5), None), row(Some(4), None)], REJOIN_TIMEOUT));
    }

    /// A lagging replica does not count as divergence.
    #[test]
    fn only_replicas_at_same_commit_are_compared() {
        let compare = |nodes: &[Option<(u64, &str)>]| {
            let row = |replica: &Option<(u64, &str)>| NodeStateHash {
                address: String::new(),
                commit: replica.map(|(commit, _)| commit),
                hash: replica.map(|(_, hash)| hash.to_owned()),
                error: None,
            };
            StateHashComparison::from_rows(&nodes.iter().map(row).collect::<Vec<_>>())
        };
        assert_eq!(compare(&[Some((5, "a")), None, Some((5, "a"))]), StateHashComparison::Equal);
        assert_eq!(compare(&[Some((5, "a")), Some((5, "a")), Some((4, "b"))]), StateHashComparison::Lagging);
        assert_eq!(compare(&[Some((5, "a")), Some((4, "b")), Some((5, "c"))]), StateHashComparison::Different);
        assert_eq!(compare(&[Some((5, "a")), None, None]), StateHashComparison::TooFewNodes);
    }
}
