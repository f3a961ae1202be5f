//! Shared code for `partition`, `slow` and `heal`: parses node groups and applies link faults to nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use futures::future::join_all;
use serde_json::json;

use crate::support::exit_codes::{CliExitCode, CommandError, without_hints};
use crate::support::output::{OutputFormat, json_line, print_line};
use crate::support::report::notify;
use image_cloud_base::id::NodeId;
pub use image_cloud_client::NetworkLinkFaults as Faults;
use image_cloud_client::api::describe_command_error;
use image_cloud_client::{ClientError, Cluster, NodeStatusResult};

/// Two or more disjoint groups of nodes, e.g. `1,2/3`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionGroups(Vec<BTreeSet<NodeId>>);

impl FromStr for PartitionGroups {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut seen = BTreeSet::new();
        let mut groups = Vec::new();
        for part in text.split('/') {
            if part.is_empty() {
                return Err(format!("\"{text}\" has an empty group (expected e.g. 1,2/3)"));
            }
            let group: BTreeSet<NodeId> = part.split(',').map(str::parse).collect::<Result<_, _>>()?;
            for node in part.split(',').map(str::parse) {
                let node: NodeId = node?;
                if !seen.insert(node) {
                    return Err(format!("node {node} is listed twice; groups must not overlap"));
                }
            }
            groups.push(group);
        }
        if groups.len() < 2 {
            return Err(format!(
                "\"{text}\" has only one group; expected at least two, separated by slashes, e.g. 1,2/3"
            ));
        }
        Ok(PartitionGroups(groups))
    }
}

impl fmt::Display for PartitionGroups {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups: Vec<String> = self.0.iter().map(|group| format_node_ids(group).replace(", ", ",")).collect();
        formatter.write_str(&groups.join(" / "))
    }
}

impl PartitionGroups {
    /// Returns the union of all groups.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.0.iter().flatten().copied().collect()
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns every pair of nodes from different groups, in group order.
    pub fn pairs(&self) -> Vec<(NodeId, NodeId)> {
        let mut pairs = Vec::new();
        for (position, group) in self.0.iter().enumerate() {
            for other in &self.0[position + 1..] {
                pairs.extend(group.iter().flat_map(|from| other.iter().map(|to| (*from, *to))));
            }
        }
        pairs
    }
}

/// Formats node IDs as a comma-separated list.
pub fn format_node_ids<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    nodes.into_iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

/// The cluster's current link faults and node reachability, loaded so that a command can modify and apply the faults.
pub struct LinkFaultEditor {
    /// Known nodes, each with the reason it is unreachable, or `None` if it is reachable.
    nodes: BTreeMap<NodeId, Option<String>>,
    /// Nodes put on standby by `client shutdown`. They have no link faults when they rejoin.
    standby_nodes: BTreeSet<NodeId>,
    /// Nodes with load added by `client load`.
    pub loaded_nodes: BTreeSet<NodeId>,
    /// Unreachable addresses whose node ID is unknown.
    unknown_addresses: Vec<String>,
    /// The active faults. Commands modify them before calling [`LinkFaultEditor::apply`].
    pub faults: Faults,
}

impl LinkFaultEditor {
    /// Queries the status of all nodes.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn load(cluster: &Cluster) -> Result<LinkFaultEditor, CommandError> {
        let reports = cluster.status().await;
        if reports.iter().all(|report| report.result.is_err()) {
            return Err(cluster.unavailable_error().into());
        }
        Ok(LinkFaultEditor::from_reports(&reports))
    }

    fn from_reports(reports: &[NodeStatusResult]) -> LinkFaultEditor {
        let mut editor = LinkFaultEditor {
            nodes: BTreeMap::new(),
            standby_nodes: BTreeSet::new(),
            loaded_nodes: BTreeSet::new(),
            unknown_addresses: Vec::new(),
            faults: Faults::from_reports(reports),
        };
        for report in reports {
            match (&report.result, report.node) {
                (Ok(status), _) => {
                    editor.nodes.insert(status.node, None);
                    editor.standby_nodes.extend(status.stands_by.then_some(status.node));
                    editor.loaded_nodes.extend(status.added_load.map(|_| status.node));
                    for peer in &status.peers {
                        let reason = "not found at any reachable address (specify its address with --nodes)".to_owned();
                        editor.nodes.entry(peer.node).or_insert(Some(reason));
                    }
                }
                (Err(error), Some(node)) => {
                    editor.nodes.insert(node, Some(error.clone()));
                }
                (Err(error), None) => editor.unknown_addresses.push(format!("{}: {error}", report.address)),
            }
        }
        editor
    }

    /// Returns all known nodes, including unreachable ones.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Checks that all the given nodes are known.
    ///
    /// # Errors
    /// Reports the first unknown node (exit code 3).
    pub fn ensure_known(&self, requested: &BTreeSet<NodeId>) -> Result<(), CommandError> {
        let known = self.nodes();
        match requested.difference(&known).next() {
            Some(&node) => Err(ClientError::UnknownNode { node, known: format_node_ids(&known) }.into()),
            None => Ok(()),
        }
    }

    /// Sends each of `nodes` its link faults, concurrently.
    ///
    /// # Errors
    /// Lists the nodes that could not be updated (exit code 4); all others were updated. `change` names the partially
    /// applied change, e.g. "the partition".
    pub async fn apply(&self, cluster: &Cluster, nodes: &BTreeSet<NodeId>, change: &str) -> Result<(), CommandError> {
        let apply_to_node = async |node: NodeId| match self.nodes.get(&node) {
            Some(Some(error)) => Some(format!("node {node}: {error}")),
            _ if self.standby_nodes.contains(&node) && self.faults.for_node(node).is_empty() => None,
            _ => {
                let result = cluster.set_faults(node, &self.faults.for_node(node)).await;
                result.err().map(|error| format!("node {node}: {}", describe_command_error(&error)))
            }
        };
        let errors = join_all(nodes.iter().map(|node| apply_to_node(*node))).await;
        let failed: Vec<String> = errors.into_iter().flatten().chain(self.unknown_addresses.iter().cloned()).collect();
        if failed.is_empty() {
            return Ok(());
        }
        let text = format!(
            "{change} was only partially applied: some nodes could not be updated ({}); hint: run the command again \
             when they are reachable",
            failed.iter().map(|error| without_hints(error)).collect::<Vec<_>>().join("; ")
        );
        Err(CommandError::new(CliExitCode::Unavailable, text))
    }

    /// Prints `message`, or, in JSON format, each node's current faults as in `client status`.
    pub fn print_result(&self, message: &str, format: OutputFormat) -> Result<(), CommandError> {
        if format == OutputFormat::Json {
            let nodes: Vec<_> =
                self.nodes.keys().map(|&node| json!({ "node": node, "faults": self.faults.for_node(node) })).collect();
            return print_line(&json_line(&json!({ "nodes": nodes }))?);
        }
        notify(message);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
