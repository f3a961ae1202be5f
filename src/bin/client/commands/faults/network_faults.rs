//! Shared code for `partition`, `slow` and `heal`: parses node groups and applies link faults to nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use futures::future::join_all;
use serde_json::json;

use crate::support::exit::{CommandError, Exit};
use crate::support::output::{Format, json_line, print_line};
use image_cloud_base::id::NodeId;
pub use image_cloud_client::LinkFaults as Faults;
use image_cloud_client::{ClientError, Cluster, NodeReport};

/// Two or more disjoint groups of nodes, e.g. `1,2/3`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Groups(Vec<BTreeSet<NodeId>>);

impl FromStr for Groups {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut named = BTreeSet::new();
        let mut groups = Vec::new();
        for part in text.split('/') {
            if part.is_empty() {
                return Err(format!("\"{text}\" has an empty group: write it as in 1,2/3"));
            }
            let group: BTreeSet<NodeId> = part.split(',').map(str::parse).collect::<Result<_, _>>()?;
            for node in part.split(',').map(str::parse) {
                let node: NodeId = node?;
                if !named.insert(node) {
                    return Err(format!("node {node} is named twice: each node is in one group"));
                }
            }
            groups.push(group);
        }
        if groups.len() < 2 {
            return Err(format!("\"{text}\" is one group: name at least two, with a slash between, as in 1,2/3"));
        }
        Ok(Groups(groups))
    }
}

impl fmt::Display for Groups {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups: Vec<String> = self.0.iter().map(|group| names(group).replace(", ", ",")).collect();
        formatter.write_str(&groups.join(" / "))
    }
}

impl Groups {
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
pub fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    nodes.into_iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

/// The cluster's current link faults and node reachability, loaded so that a command can modify and apply the faults.
pub struct Present {
    /// Known nodes, each with the reason it is unreachable, or `None` if it is reachable.
    nodes: BTreeMap<NodeId, Option<String>>,
    /// Nodes put on standby by `client shutdown`. They have no link faults when they rejoin.
    standing_by: BTreeSet<NodeId>,
    /// Unreachable addresses whose node ID is unknown.
    unknown_addresses: Vec<String>,
    /// The active faults. Commands modify them before calling [`Present::tell`].
    pub faults: Faults,
}

impl Present {
    /// Queries the status of all nodes.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn look(cluster: &Cluster) -> Result<Present, CommandError> {
        let reports = cluster.status().await;
        if reports.iter().all(|report| report.result.is_err()) {
            return Err(cluster.nobody_answers().into());
        }
        Ok(Present::of(&reports))
    }

    fn of(reports: &[NodeReport]) -> Present {
        let mut present = Present {
            nodes: BTreeMap::new(),
            standing_by: BTreeSet::new(),
            unknown_addresses: Vec::new(),
            faults: Faults::standing(reports),
        };
        for report in reports {
            match (&report.result, report.node) {
                (Ok(status), _) => {
                    present.nodes.insert(status.node, None);
                    present.standing_by.extend(status.stands_by.then_some(status.node));
                    for peer in &status.peers {
                        let reason = "it is at none of the addresses that answered; name it with --nodes".to_owned();
                        present.nodes.entry(peer.node).or_insert(Some(reason));
                    }
                }
                (Err(problem), Some(node)) => {
                    present.nodes.insert(node, Some(problem.clone()));
                }
                (Err(problem), None) => present.unknown_addresses.push(format!("{}: {problem}", report.address)),
            }
        }
        present
    }

    /// Returns all known nodes, including unreachable ones.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Checks that all the given nodes are known.
    ///
    /// # Errors
    /// Reports the first unknown node (exit code 3).
    pub fn check(&self, named: &BTreeSet<NodeId>) -> Result<(), CommandError> {
        let known = self.nodes();
        match named.difference(&known).next() {
            Some(&node) => Err(ClientError::UnknownNode { node, known: names(&known) }.into()),
            None => Ok(()),
        }
    }

    /// Sends each of `nodes` its link faults, concurrently.
    ///
    /// # Errors
    /// Lists the nodes that could not be updated (exit code 4); all others were updated. `what` names the partially
    /// applied change, e.g. "the partition".
    pub async fn tell(&self, cluster: &Cluster, nodes: &BTreeSet<NodeId>, what: &str) -> Result<(), CommandError> {
        let tell = async |node: NodeId| match self.nodes.get(&node) {
            Some(Some(problem)) => Some(format!("node {node}: {problem}")),
            _ if self.standing_by.contains(&node) && self.faults.of(node).is_empty() => None,
            _ => {
                let result = cluster.set_faults(node, &self.faults.of(node)).await;
                result.err().map(|error| format!("node {node}: {error}"))
            }
        };
        let answers = join_all(nodes.iter().map(|node| tell(*node))).await;
        let failed: Vec<String> = answers.into_iter().flatten().chain(self.unknown_addresses.iter().cloned()).collect();
        if failed.is_empty() {
            return Ok(());
        }
        let text = format!(
            "{what} is partial, since not every node could be told ({}): repeat it when they answer",
            failed.join("; ")
        );
        Err(CommandError::new(Exit::Unavailable, text))
    }

    /// Prints `done`, or, in JSON format, each node's current faults as in `client status`.
    pub fn say(&self, done: &str, format: Format) -> Result<(), CommandError> {
        if format == Format::Json {
            let nodes: Vec<_> =
                self.nodes.keys().map(|&node| json!({ "node": node, "faults": self.faults.of(node) })).collect();
            return print_line(&json_line(&json!({ "nodes": nodes }))?);
        }
        eprintln!("{done}");
        Ok(())
    }
}

#[cfg(test)]
mod tests;
