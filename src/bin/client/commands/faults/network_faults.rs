//! Shared code for `partition`, `slow` and `heal`: parses node groups and applies link faults to nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use futures::future::join_all;
use image_cloud_client::api::describe_command_error;
use image_cloud_client::{ClientError, Cluster, NetworkLinkFaults, NodeStatusResult};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::NodeStatus;
use serde_json::json;

use crate::support::exit_codes::{CliExitCode, CommandError, without_hints};
use crate::support::output::{OutputFormat, json_line, print_line};
use crate::support::report::notify;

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
            let group: Vec<NodeId> = part.split(',').map(str::parse).collect::<Result<_, _>>()?;
            for &node in &group {
                let is_new = seen.insert(node);
                if !is_new {
                    return Err(format!("node {node} is listed twice; groups must not overlap"));
                }
            }
            groups.push(BTreeSet::from_iter(group));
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
                for &from in group {
                    pairs.extend(other.iter().map(|&to| (from, to)));
                }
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
    /// All known nodes.
    nodes: BTreeMap<NodeId, Reachability>,
    /// Nodes put on standby by `client shutdown`. They have no link faults when they rejoin.
    standby_nodes: BTreeSet<NodeId>,
    /// Nodes with load added by `client load`.
    pub nodes_with_added_load: BTreeSet<NodeId>,
    /// Unreachable addresses whose node ID is unknown.
    unknown_addresses: Vec<String>,
    /// The active faults. Commands modify them before calling [`LinkFaultEditor::apply`].
    pub faults: NetworkLinkFaults,
}

enum Reachability {
    Reachable,
    Unreachable { reason: String },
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
            nodes_with_added_load: BTreeSet::new(),
            unknown_addresses: Vec::new(),
            faults: NetworkLinkFaults::from_reports(reports),
        };
        for report in reports {
            match &report.result {
                Ok(status) => editor.add_reachable_node(status),
                Err(error) => match report.node {
                    Some(node) => {
                        editor.nodes.insert(node, Reachability::Unreachable { reason: error.clone() });
                    }
                    None => editor.unknown_addresses.push(format!("{}: {error}", report.address)),
                },
            }
        }
        editor
    }

    fn add_reachable_node(&mut self, status: &NodeStatus) {
        self.nodes.insert(status.node, Reachability::Reachable);
        if status.stands_by {
            self.standby_nodes.insert(status.node);
        }
        if status.added_load.is_some() {
            self.nodes_with_added_load.insert(status.node);
        }
        // The client may have no address for some of this node's peers, and so no status report from them. Each peer
        // therefore counts as unreachable until its own report replaces the entry.
        for peer in &status.peers {
            let reason = "not found at any reachable address (specify its address with --nodes)".to_owned();
            self.nodes.entry(peer.node).or_insert(Reachability::Unreachable { reason });
        }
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
        let results = join_all(nodes.iter().map(|node| self.apply_to_node(cluster, *node))).await;
        let mut failed: Vec<String> = results.into_iter().filter_map(Result::err).collect();
        // Any of these addresses may belong to a node that needed the change.
        failed.extend_from_slice(&self.unknown_addresses);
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

    async fn apply_to_node(&self, cluster: &Cluster, node: NodeId) -> Result<(), String> {
        if let Some(Reachability::Unreachable { reason }) = self.nodes.get(&node) {
            return Err(format!("node {node}: {reason}"));
        }
        let faults = self.faults.for_node(node);
        // A standby node rejoins without faults, so there is nothing to clear.
        if self.standby_nodes.contains(&node) && faults.is_empty() {
            return Ok(());
        }
        let result = cluster.set_faults(node, &faults).await;
        result.map_err(|error| format!("node {node}: {}", describe_command_error(&error)))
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
