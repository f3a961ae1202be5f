//! Pure aggregation of the nodes' status reports into a cluster overview.
//!
//! The overview has one row per node. A reachable node describes itself, and an unreachable one is described by its
//! peers. An *incarnation* is one lifetime of a node's data directory. An *outsider* is a running node whose current
//! incarnation is not a voting member, e.g. because the node is new or has lost its data.
//!
//! The *coordinator* is the elected leader. A node on *standby* (`stands_by`) was shut down by a command, but its
//! process still responds. `old_copy` is set for an outsider whose data is stale, e.g. because it came from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::time::format_local;
use image_cloud_protocol::election::ElectionCause;
use image_cloud_protocol::id::{NodeId, NodeLoad};
use image_cloud_protocol::load::PlannedTransfer;
use image_cloud_protocol::membership::{format_quorum_loss, majority};
use image_cloud_protocol::status::{
    ElectedCoordinator, NodeHealthWarning, NodeState, NodeStatus, PeerStatus, RaftRole,
};
use serde::Serialize;

use super::describe_events::{self, describe_cause};
use super::network_advice::{RECENT_CONTACT_WINDOW_MS, network_advice};
use super::upgrade_status::ClusterUpgradeStatus;
use crate::api::{NodeStatusResult, confirmed_coordinator};

/// The cluster state as reported by its nodes.
#[derive(Debug, Serialize)]
pub struct ClusterOverview {
    /// The confirmed coordinator of the highest known term.
    pub coordinator: Option<ElectedCoordinator>,
    /// The cause of the last election, if a reachable node reports it.
    pub cause: Option<ElectionCause>,
    /// All nodes, including unreachable ones.
    pub nodes: Vec<NodeOverview>,
}

/// One node's row in the overview.
#[derive(Debug, Serialize)]
pub struct NodeOverview {
    /// The node ID, if known.
    pub node: Option<NodeId>,
    /// The address that was queried.
    pub address: Option<String>,
    /// Whether the node is reachable at that address.
    #[serde(rename = "answers")]
    pub is_reachable: bool,
    /// The node's reported state or, if it is unreachable, the last state seen by a peer.
    pub state: Option<NodeState>,
    /// The load, from the same source as the state.
    pub load: Option<NodeLoad>,
    /// Milliseconds since a peer last had contact with the node. `None` if the node is reachable or was never seen.
    pub last_seen_ms: Option<u64>,
    /// How many committed entries the node has not applied yet.
    pub lag: Option<u64>,
    /// The error, if the node is unreachable.
    pub problem: Option<String>,
    /// The node's own status report.
    pub status: Option<NodeStatus>,
}

impl ClusterOverview {
    pub fn from_reports(reports: &[NodeStatusResult]) -> ClusterOverview {
        let statuses: Vec<&NodeStatus> = reports.iter().filter_map(|report| report.result.as_ref().ok()).collect();
        let highest_commit = statuses.iter().map(|status| status.commit).max().unwrap_or_default();
        let mut nodes: Vec<NodeOverview> =
            reports.iter().map(|report| NodeOverview::from_report(report, &statuses, highest_commit)).collect();

        // Add nodes that are known only through their peers, e.g. because --nodes listed a subset.
        let queried: BTreeSet<NodeId> = nodes.iter().filter_map(|row| row.node).collect();
        let peer_ids: BTreeSet<NodeId> =
            statuses.iter().flat_map(|status| &status.peers).map(|peer| peer.node).collect();
        nodes.extend(peer_ids.difference(&queried).map(|&node| NodeOverview::from_peers(Some(node), None, &statuses)));
        // Sort by ID, with unidentified nodes last.
        nodes.sort_by_key(|row| (row.node.is_none(), row.node));

        let coordinator = confirmed_coordinator(&statuses);
        let mut agreeing = statuses.iter().filter(|status| status.coordinator == coordinator);
        let cause = if coordinator.is_some() { agreeing.find_map(|status| status.cause) } else { None };
        ClusterOverview { coordinator, cause, nodes }
    }

    /// Returns the status reports of the reachable nodes.
    fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter_map(|row| row.status.as_ref())
    }

    /// Returns one line per problem, with its remedy. Data loss on a majority suppresses all other lines.
    pub fn advice(&self) -> Vec<String> {
        let statuses: Vec<&NodeStatus> = self.statuses().collect();
        if let Some(status) = statuses.iter().find(|status| !status.lost_majority.is_empty()) {
            return vec![format_quorum_loss(&status.lost_majority, status.node)];
        }

        let mut lines: Vec<String> = self.nodes.iter().filter_map(|row| self.outsider_advice_for(row)).collect();
        lines.extend(self.bootstrap_advice());
        lines.extend(network_advice(&statuses, self.coordinator.is_some()));
        lines.extend(self.partition_warnings());
        lines.extend(self.link_warnings());
        if self.coordinator.is_none() {
            for NodeStatus { node, .. } in self.statuses().filter(|status| status.stands_by) {
                lines.push(format!("node {node} is on standby; hint: run `client restart {node}` to reactivate it"));
            }
        }
        lines.extend(self.former_member_warnings());
        lines.extend(self.statuses().flat_map(|status| &status.wrong_clocks).map(ToString::to_string));
        lines.extend(self.warnings());
        // A new cluster reports version 7 until its first election, which is not an upgrade.
        if !self.is_before_first_election()
            && let Some(upgrade) = self.upgrade()
        {
            lines.extend(upgrade.describe());
        }
        lines
    }

    /// Returns a breakdown for each node whose load includes more than its jobs, followed by the countdown to a planned
    /// leadership transfer.
    pub fn load_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for status in self.statuses() {
            let Some(parts) = status.load_parts else { continue };
            let has_only_job_load = parts.jobs == parts.total();
            if has_only_job_load {
                continue;
            }
            let expiry = match status.added_load {
                Some(added) => format!(" (expires in {} s)", added.remaining_ms.div_ceil(1000)),
                None => String::new(),
            };
            notes.push(format!("node {}: load {} = {parts}{expiry}", status.node, status.load));
        }
        if let Some(countdown) = self.transfer_countdown() {
            notes.push(format!("node {countdown}"));
        }
        notes
    }

    /// Describes the coordinator's planned leadership transfer, starting with its ID, e.g. `1 transfers leadership…`.
    #[doc(hidden)]
    pub fn transfer_countdown(&self) -> Option<String> {
        let node = self.coordinator?.node;
        let status = self.statuses().find(|status| status.node == node)?;
        let PlannedTransfer { to, remaining_ms } = status.planned_transfer?;
        let seconds = remaining_ms.div_ceil(1000);
        // An administrator can add temporary load to a node, which may be the reason for the transfer.
        let added_load_expires_first = status.added_load.is_some_and(|added| added.remaining_ms < remaining_ms);
        Some(if added_load_expires_first {
            format!("{node} would transfer leadership to node {to} in {seconds} s, but its added load expires first")
        } else {
            format!("{node} transfers leadership to node {to} in {seconds} s unless the loads change")
        })
    }

    /// Whether nodes are reachable, and none of them has seen an election.
    fn is_before_first_election(&self) -> bool {
        let has_reachable_node = self.statuses().next().is_some();
        has_reachable_node && self.statuses().all(|status| status.term.0 == 0)
    }

    /// Whether the reachable nodes are waiting to form a new cluster, rather than to join an existing one.
    fn is_bootstrapping(&self) -> bool {
        self.is_before_first_election() && self.statuses().any(|status| !status.is_outsider)
    }

    /// Returns the nodes that neither this client nor a peer can reach.
    fn missing_nodes(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|row| row.is_missing()).filter_map(|row| row.node).collect()
    }

    /// Explains why a new cluster has not started yet.
    fn bootstrap_advice(&self) -> Option<String> {
        if !self.is_bootstrapping() {
            return None;
        }
        let hint = self.bootstrap_hint().unwrap_or_default();
        Some(format!("a new cluster starts once all configured nodes can reach each other{hint}"))
    }

    /// Suggests starting the nodes that a new cluster is waiting for.
    fn bootstrap_hint(&self) -> Option<String> {
        // If a node of another cluster occupies an address, the error in its row already has the right hint.
        let mut problems = self.nodes.iter().filter_map(|row| row.problem.as_deref());
        let has_foreign_node = problems.any(|problem| problem.contains("belongs to a different cluster"));
        if has_foreign_node {
            return None;
        }

        let missing = self.missing_nodes();
        let example = missing.first()?;
        let running_count = self.nodes.len() - missing.len();
        let can_bootstrap = running_count >= majority(self.nodes.len());
        let alternative =
            if can_bootstrap { ", or restart a running node with --bootstrap to start with a majority" } else { "" };
        let names = describe_events::format_nodes(&missing);
        Some(format!("; hint: start {names}, e.g. with `cloud-node {example}`{alternative}"))
    }

    /// Formats the nodes' health warnings with their start times, merging identical warnings.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        // Maps each text to the nodes that report it and the earliest start time.
        let mut nodes_by_warning: BTreeMap<&str, (Vec<NodeId>, u64)> = BTreeMap::new();
        for status in self.statuses() {
            for NodeHealthWarning { text, since_unix_ms, .. } in &status.warnings {
                let (nodes, earliest_start) = nodes_by_warning.entry(text).or_insert((Vec::new(), *since_unix_ms));
                nodes.push(status.node);
                *earliest_start = u64::min(*earliest_start, *since_unix_ms);
            }
        }
        nodes_by_warning.into_iter().map(|(text, (nodes, earliest_start))| {
            let verb = if nodes.len() == 1 { "has reported" } else { "have reported" };
            format!("{} {verb} since {}: {text}", describe_events::format_nodes(&nodes), format_local(earliest_start))
        })
    }

    /// Returns one line, with duration and cause, for each node that has no coordinator while others do.
    pub fn partition_warnings(&self) -> impl Iterator<Item = String> {
        self.statuses().filter_map(|status| self.partition_warning_for(status))
    }

    fn partition_warning_for(&self, status: &NodeStatus) -> Option<String> {
        let coordinator = self.coordinator?.node;
        if status.is_outsider || status.stands_by || status.node == coordinator {
            return None;
        }
        let no_quorum_ms = status.without_quorum_ms?;
        let peer = status.peers.iter().find(|peer| peer.node == coordinator)?;
        let reason = match &peer.problem {
            Some(problem) => format!("it cannot reach node {coordinator}: {problem}"),
            None => format!("it is not receiving heartbeats from the coordinator, node {coordinator}"),
        };
        Some(format!("node {} has had no coordinator for {} s because {reason}", status.node, no_quorum_ms / 1000))
    }

    /// Whether `row` is only a leftover in the configuration: its node is unreachable, and no member lists it as a peer.
    pub fn is_former_member(&self, row: &NodeOverview) -> bool {
        // The peer lists are trusted only if a reachable member follows the confirmed coordinator.
        let has_same_coordinator = |status: &NodeStatus| !status.is_outsider && status.coordinator == self.coordinator;
        let is_membership_known = self.coordinator.is_some() && self.statuses().any(has_same_coordinator);
        is_membership_known && !row.is_reachable() && row.node.is_some_and(|node| !self.is_member(node))
    }

    /// Removes the rows of [former members](Self::is_former_member).
    pub fn remove_former_members(&mut self) {
        let former: Vec<_> = self.nodes.iter().filter(|row| self.is_former_member(row)).map(|row| row.node).collect();
        self.nodes.retain(|row| row.is_reachable() || !former.contains(&row.node));
    }

    /// Returns one line for each configured node that is unreachable and not a member.
    fn former_member_warnings(&self) -> impl Iterator<Item = String> {
        let former = self.nodes.iter().filter(|row| self.is_former_member(row)).filter_map(|row| row.node);
        let reachable_addresses =
            self.nodes.iter().filter(|row| row.is_reachable()).filter_map(|row| row.address.as_deref());
        let reachable_addresses = reachable_addresses.collect::<Vec<_>>().join(",");
        let command = ShellSyntax::NATIVE.set_variable("CLOUD_NODES", &reachable_addresses);
        former.map(move |node| {
            format!(
                "node {node} is configured but is not a member; hint: if it was removed, delete its address from the \
                 configuration or run `{command}`, and keep any --cluster option"
            )
        })
    }

    /// Returns one line for each network link that reports a problem but still delivers heartbeats.
    fn link_warnings(&self) -> Vec<String> {
        let mut links = BTreeMap::new();
        for status in self.statuses() {
            for PeerStatus { node: peer, last_seen_ms, problem, .. } in &status.peers {
                let is_live = last_seen_ms.is_some_and(|age| age < RECENT_CONTACT_WINDOW_MS);
                if is_live && let Some(problem) = problem {
                    // Both ends may report the same link. Ordering the IDs gives their reports the same key.
                    let endpoints = (status.node.min(*peer), status.node.max(*peer));
                    links.entry(endpoints).or_insert_with(|| format!("node {} to node {peer}: {problem}", status.node));
                }
            }
        }
        links.into_values().collect()
    }

    /// Returns the cluster version and each node's release, or `None` if no node is reachable.
    pub fn upgrade(&self) -> Option<ClusterUpgradeStatus> {
        let members: Vec<&NodeStatus> = self.statuses().filter(|status| !status.is_outsider).collect();
        let is_unavailable = |row: &&NodeOverview| row.status.as_ref().is_none_or(|status| status.stands_by);
        let unavailable = self
            .nodes
            .iter()
            .filter(is_unavailable)
            .filter(|row| !self.is_former_member(row))
            .filter_map(|row| row.node)
            .collect();
        let coordinator = self.coordinator.map(|coordinator| coordinator.node);
        ClusterUpgradeStatus::from_statuses(&members, coordinator, unavailable)
    }

    /// Whether the reported coordinator is unreachable from this client.
    pub fn is_coordinator_unreachable(&self) -> bool {
        let Some(coordinator) = self.coordinator else { return false };
        let row = self.nodes.iter().find(|row| row.node == Some(coordinator.node));
        row.is_some_and(|row| !row.is_reachable())
    }

    /// Explains why `node` has not joined the cluster and how to fix it. Returns `None` if it has joined.
    pub fn advice_for(&self, node: NodeId) -> Option<String> {
        self.nodes.iter().filter(|row| row.node == Some(node)).find_map(|row| self.outsider_advice_for(row))
    }

    /// Whether `node` is waiting to join and none of its incarnations is a member.
    pub fn is_new(&self, node: NodeId) -> bool {
        let is_waiting_to_join =
            self.statuses().any(|status| status.node == node && status.is_outsider && status.old_copy.is_none());
        is_waiting_to_join && self.coordinator.is_some() && !self.is_member(node)
    }

    /// Whether any incarnation of `node` is a member, i.e. other members list it as a peer.
    fn is_member(&self, node: NodeId) -> bool {
        let mut members = self.statuses().filter(|status| !status.is_outsider);
        members.any(|status| status.peers.iter().any(|peer| peer.node == node))
    }

    fn outsider_advice_for(&self, row: &NodeOverview) -> Option<String> {
        let outsider = row.status.as_ref().filter(|status| status.is_outsider)?;
        let NodeStatus { node, address: listen_address, old_copy: stale_data, role, .. } = outsider;

        // A node bound to a wildcard address cannot report the address at which peers reach it.
        let is_wildcard = listen_address.parse().is_ok_and(|address: SocketAddr| address.ip().is_unspecified());
        let queried_address = row.address.as_ref().and_then(|url| url.split("://").last());
        let address = match queried_address {
            Some(queried) if is_wildcard => queried,
            _ => listen_address,
        };
        if let Some(stale_data) = stale_data {
            return Some(stale_data.recovery_message(*node, address));
        }

        let all_outsiders = self.statuses().all(|status| status.is_outsider);
        let advice = if *role == RaftRole::Learner {
            format!(
                "node {node} is catching up on the log; hint: if it remains a learner, rerun the command that \
                 added it"
            )
        } else if all_outsiders {
            format!("node {node} has not joined the cluster; hint: check again when another node is reachable")
        } else if self.is_member(*node) {
            format!(
                "node {node} has not joined: its data does not match that of the existing member {node}; hint: run \
                 `client members replace {node} {address}` to replace that member"
            )
        } else {
            format!("node {node} is new and waiting to join; hint: run `client members add {node} {address}`")
        };
        Some(advice)
    }

    /// Formats a one-line summary: the coordinator and its term, or the reason there is none.
    pub fn heading(&self) -> String {
        match self.coordinator {
            Some(ElectedCoordinator { term, node }) => {
                let reason = match self.cause {
                    Some(cause) => format!(" ({})", describe_cause(cause, "the previous coordinator")),
                    None => String::new(),
                };
                format!("coordinator: node {node} since term {term}{reason}")
            }
            None => format!("coordinator: none{}", self.no_coordinator_reason()),
        }
    }

    /// Returns the text that follows "coordinator: none".
    fn no_coordinator_reason(&self) -> String {
        if self.is_bootstrapping() {
            return match self.missing_nodes().as_slice() {
                [] => " elected yet".to_owned(),
                missing => format!(" elected yet. Waiting for {}", describe_events::format_nodes(missing)),
            };
        }
        if self.is_before_first_election() {
            return " known to the reachable nodes".to_owned();
        }
        match self.statuses().filter_map(|status| status.without_quorum_ms).min() {
            Some(no_quorum_ms) => format!(" confirmed, no quorum for {:.1} s", no_quorum_ms as f64 / 1000.0),
            None => " confirmed".to_owned(),
        }
    }
}

impl NodeOverview {
    fn from_report(report: &NodeStatusResult, statuses: &[&NodeStatus], highest_commit: u64) -> NodeOverview {
        let address = Some(report.address.clone());
        match &report.result {
            Ok(status) => NodeOverview {
                node: Some(status.node),
                address,
                is_reachable: true,
                state: Some(status.state),
                load: Some(status.load),
                last_seen_ms: None,
                lag: Some(highest_commit.saturating_sub(status.applied)),
                problem: None,
                status: Some(status.clone()),
            },
            Err(problem) => NodeOverview {
                problem: Some(problem.clone()),
                ..NodeOverview::from_peers(report.node, address, statuses)
            },
        }
    }

    /// Describes an unreachable node using the report of the peer that saw it most recently.
    fn from_peers(node: Option<NodeId>, address: Option<String>, statuses: &[&NodeStatus]) -> NodeOverview {
        let sightings = statuses.iter().flat_map(|status| &status.peers).filter(|peer| Some(peer.node) == node);
        let latest: Option<&PeerStatus> =
            sightings.filter(|peer| peer.last_seen_ms.is_some()).min_by_key(|peer| peer.last_seen_ms);
        NodeOverview {
            node,
            address,
            is_reachable: false,
            state: latest.map(|peer| peer.state),
            load: latest.map(|peer| peer.load),
            last_seen_ms: latest.and_then(|peer| peer.last_seen_ms),
            lag: None,
            problem: None,
            status: None,
        }
    }

    fn is_reachable(&self) -> bool {
        self.is_reachable
    }

    /// Whether neither this client nor a peer can reach the node.
    fn is_missing(&self) -> bool {
        !self.is_reachable() && self.last_seen_ms.is_none_or(|age| age >= RECENT_CONTACT_WINDOW_MS)
    }

    /// Whether the node still acts as leader despite having lost quorum or been superseded in a later term.
    pub fn is_stale_leader(&self, coordinator: Option<ElectedCoordinator>) -> bool {
        let Some(status) = &self.status else { return false };
        let is_superseded = coordinator.is_some_and(|coordinator| coordinator.term > status.term);
        status.role == RaftRole::Leader && (is_superseded || status.without_quorum_ms.is_some())
    }
}

#[cfg(test)]
mod tests;
