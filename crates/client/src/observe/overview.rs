//! Pure aggregation of the nodes' status reports into a cluster overview.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use image_cloud_base::id::{Load, NodeId};
use image_cloud_base::protocol::election::Cause;
use image_cloud_base::protocol::membership::without_majority;
use image_cloud_base::protocol::status::{Leadership, NodeState, NodeStatus, PeerStatus, RaftRole, Warning};
use image_cloud_base::time::local_date;
use serde::Serialize;

use super::describe::{self, occasion};
use super::upgrade::Upgrade;
use crate::api::{NodeReport, confirmed_coordinator};

/// A node is considered live if a peer received a heartbeat from it within this window.
const JUST_HEARD_MS: u64 = 1_000;

/// The cluster state as reported by its nodes.
#[derive(Debug, Serialize)]
pub struct Overview {
    /// The confirmed coordinator of the highest known term.
    pub coordinator: Option<Leadership>,
    /// The cause of the last election, if a reachable node reports it.
    pub cause: Option<Cause>,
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
    pub answers: bool,
    /// The node's reported state or, if it is unreachable, the last state seen by a peer.
    pub state: Option<NodeState>,
    /// The load, from the same source as the state.
    pub load: Option<Load>,
    /// Milliseconds since a peer last had contact with the node. `None` if the node is reachable or was never seen.
    pub last_seen_ms: Option<u64>,
    /// How many committed entries the node has not applied yet.
    pub lag: Option<u64>,
    /// The error, if the node is unreachable.
    pub problem: Option<String>,
    /// The node's own status report.
    pub status: Option<NodeStatus>,
}

impl Overview {
    pub fn of(reports: &[NodeReport]) -> Overview {
        let statuses: Vec<&NodeStatus> = reports.iter().filter_map(|report| report.result.as_ref().ok()).collect();
        let commit = statuses.iter().map(|status| status.commit).max().unwrap_or_default();
        let mut nodes: Vec<NodeOverview> =
            reports.iter().map(|report| NodeOverview::of(report, &statuses, commit)).collect();
        // Add nodes that are known only through their peers, e.g. because --nodes listed a subset.
        let asked: BTreeSet<NodeId> = nodes.iter().filter_map(|row| row.node).collect();
        let heard: BTreeSet<NodeId> = statuses.iter().flat_map(|status| &status.peers).map(|peer| peer.node).collect();
        nodes.extend(heard.difference(&asked).map(|&node| NodeOverview::hearsay(Some(node), None, &statuses)));
        nodes.sort_by_key(|row| (row.node.is_none(), row.node));
        let coordinator = confirmed_coordinator(&statuses);
        let agreeing = statuses.iter().filter(|status| coordinator.is_some() && status.coordinator == coordinator);
        Overview { coordinator, cause: agreeing.filter_map(|status| status.cause).next(), nodes }
    }

    /// Returns one line per problem, with its remedy. Data loss on a majority suppresses all other lines.
    pub fn advice(&self) -> Vec<String> {
        let statuses = || self.nodes.iter().filter_map(|row| row.status.as_ref());
        let outsiders = self.nodes.iter().filter_map(|row| self.advice_about(row));
        if let Some(status) = statuses().find(|status| !status.lost_majority.is_empty()) {
            return vec![without_majority(&status.lost_majority, status.node)];
        }
        let standing_by = statuses().filter(|status| status.stands_by && self.coordinator.is_none());
        let standing_by = standing_by.map(|NodeStatus { node, .. }| {
            format!("node {node} stands by: `client restart {node}` lets it take part again")
        });
        let clocks = statuses().flat_map(|status| &status.wrong_clocks).map(ToString::to_string);
        let upgrade = self.upgrade().and_then(|upgrade| upgrade.in_words());
        outsiders
            .chain(self.cut_off())
            .chain(self.bad_links())
            .chain(standing_by)
            .chain(self.not_members())
            .chain(clocks)
            .chain(self.warnings())
            .chain(upgrade)
            .collect()
    }

    /// Formats the nodes' health warnings with their start times, merging identical warnings.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let mut told: BTreeMap<&str, (Vec<NodeId>, u64)> = BTreeMap::new();
        for status in self.nodes.iter().filter_map(|row| row.status.as_ref()) {
            for Warning { text, since_unix_ms, .. } in &status.warnings {
                let (nodes, since) = told.entry(text).or_insert((Vec::new(), *since_unix_ms));
                nodes.push(status.node);
                *since = (*since).min(*since_unix_ms);
            }
        }
        told.into_iter().map(|(text, (nodes, since))| {
            let warn = if nodes.len() == 1 { "warns" } else { "warn" };
            format!("{} {warn} since {}: {text}", describe::nodes(&nodes), local_date(since))
        })
    }

    /// Returns one line, with duration and cause, for each node that has no coordinator while others do.
    pub fn cut_off(&self) -> impl Iterator<Item = String> {
        let takes_part = |status: &&NodeStatus| !status.is_outsider && !status.stands_by;
        let statuses = self.nodes.iter().filter_map(|row| row.status.as_ref()).filter(takes_part);
        statuses.filter_map(|status| {
            let (coordinator, quiet) = (self.coordinator?.node, status.without_quorum_ms?);
            let problem = status.peers.iter().find(|peer| peer.node == coordinator)?.problem.as_ref();
            let why = problem.map(|problem| format!("it cannot reach node {coordinator}: {problem}"));
            let why = why.unwrap_or_else(|| format!("it does not hear node {coordinator}, which coordinates"));
            (status.node != coordinator)
                .then(|| format!("node {} has had no coordinator for {} s, as {why}", status.node, quiet / 1000))
        })
    }

    /// Returns one line for each configured node that is unreachable and not a member.
    fn not_members(&self) -> impl Iterator<Item = String> {
        let agrees = |status: &NodeStatus| !status.is_outsider && status.coordinator == self.coordinator;
        let is_known =
            self.coordinator.is_some() && self.nodes.iter().filter_map(|row| row.status.as_ref()).any(agrees);
        let silent = self.nodes.iter().filter(move |row| is_known && !row.answers).filter_map(|row| row.node);
        let others = self.nodes.iter().filter(|row| row.answers).filter_map(|row| row.address.as_deref());
        let others = others.collect::<Vec<_>>().join(",");
        silent.filter(|node| !self.is_member(*node)).map(move |node| {
            format!(
                "node {node} does not answer, and is no member: if it was removed, take its address out of the configuration, or name the \
                 others: `export CLOUD_NODES={others}`"
            )
        })
    }

    /// Returns one line for each network link that reports a problem but still delivers heartbeats.
    fn bad_links(&self) -> Vec<String> {
        let mut links = BTreeMap::new();
        for status in self.nodes.iter().filter_map(|row| row.status.as_ref()) {
            let heard = status.peers.iter().filter(|peer| peer.last_seen_ms.is_some_and(|age| age < JUST_HEARD_MS));
            for (peer, problem) in heard.filter_map(|peer| Some((peer.node, peer.problem.as_ref()?))) {
                let ends = (status.node.min(peer), status.node.max(peer));
                links.entry(ends).or_insert_with(|| format!("node {} to node {peer}: {problem}", status.node));
            }
        }
        links.into_values().collect()
    }

    /// Returns the cluster version and each node's release, or `None` if no node is reachable.
    pub fn upgrade(&self) -> Option<Upgrade> {
        let members = self.nodes.iter().filter_map(|row| row.status.as_ref()).filter(|status| !status.is_outsider);
        let is_away = |row: &&NodeOverview| row.status.as_ref().is_none_or(|status| status.stands_by);
        let away = self.nodes.iter().filter(is_away).filter_map(|row| row.node).collect();
        Upgrade::of(&members.collect::<Vec<_>>(), self.coordinator.map(|coordinator| coordinator.node), away)
    }

    /// Whether the reported coordinator is unreachable from this client.
    pub fn names_a_silent_coordinator(&self) -> bool {
        let leads = |row: &&NodeOverview| self.coordinator.is_some_and(|leader| row.node == Some(leader.node));
        self.nodes.iter().find(leads).is_some_and(|row| !row.answers)
    }

    /// Explains why `node` has not joined the cluster and how to fix it. Returns `None` if it has joined.
    pub fn advice_for(&self, node: NodeId) -> Option<String> {
        self.nodes.iter().filter(|row| row.node == Some(node)).find_map(|row| self.advice_about(row))
    }

    /// Whether `node` is waiting to join and none of its incarnations is a member.
    pub fn is_new(&self, node: NodeId) -> bool {
        let statuses = || self.nodes.iter().filter_map(|row| row.status.as_ref());
        let is_outsider =
            statuses().any(|status| status.node == node && status.is_outsider && status.old_copy.is_none());
        is_outsider && self.coordinator.is_some() && !self.is_member(node)
    }

    /// Whether any incarnation of `node` is a member, i.e. other members list it as a peer.
    fn is_member(&self, node: NodeId) -> bool {
        let statuses = self.nodes.iter().filter_map(|row| row.status.as_ref());
        let mut members = statuses.filter(|status| !status.is_outsider);
        members.any(|status| status.peers.iter().any(|peer| peer.node == node))
    }

    fn advice_about(&self, row: &NodeOverview) -> Option<String> {
        let NodeStatus { node, address, old_copy, role, .. } =
            row.status.as_ref().filter(|status| status.is_outsider)?;
        // A node bound to a wildcard address cannot report the address at which peers reach it.
        let is_unspecified_address = address.parse().is_ok_and(|address: SocketAddr| address.ip().is_unspecified());
        let asked_at = row.address.as_ref().and_then(|url| url.split("://").last());
        let address = asked_at.filter(|_| is_unspecified_address).unwrap_or(address);
        let are_all_outside = self.nodes.iter().filter_map(|row| row.status.as_ref()).all(|status| status.is_outsider);
        Some(match old_copy {
            Some(old_copy) => old_copy.advice(*node, address),
            None if *role == RaftRole::Learner => {
                format!(
                    "node {node} catches up with the log: should it stay a learner, repeat the command that took it in"
                )
            }
            None if are_all_outside => {
                format!("node {node} keeps out of the cluster: ask again when one of the other nodes answers")
            }
            None if self.is_member(*node) => format!(
                "node {node} keeps out: its data is not that of the node {node} which the cluster has. `client members replace {node} \
                 {address}` puts it in the place of that one"
            ),
            None => format!("node {node} is new, and waits: `client members add {node} {address}` takes it in"),
        })
    }

    /// Formats a one-line summary: the coordinator and its term, or the reason there is none.
    pub fn heading(&self) -> String {
        match self.coordinator {
            Some(Leadership { term, node }) => {
                let why =
                    self.cause.map_or_else(String::new, |cause| format!(" ({})", occasion(cause, "the one before")));
                format!("coordinator: node {node} since term {term}{why}")
            }
            None => format!("coordinator: none{}", self.why_none()),
        }
    }

    /// Returns the text that follows "coordinator: none".
    fn why_none(&self) -> String {
        let statuses: Vec<&NodeStatus> = self.nodes.iter().filter_map(|row| row.status.as_ref()).collect();
        if !statuses.is_empty() && statuses.iter().all(|status| status.term.0 == 0) {
            return ", and no node that answers knows of any: a cluster begins when all configured nodes answer one another"
                .to_owned();
        }
        match statuses.iter().filter_map(|status| status.without_quorum_ms).min() {
            Some(quiet) => format!(" confirmed, no quorum for {:.1} s", quiet as f64 / 1000.0),
            None => " confirmed".to_owned(),
        }
    }
}

impl NodeOverview {
    fn of(report: &NodeReport, statuses: &[&NodeStatus], commit: u64) -> NodeOverview {
        let address = Some(report.address.clone());
        match &report.result {
            Ok(status) => NodeOverview {
                node: Some(status.node),
                address,
                answers: true,
                state: Some(status.state),
                load: Some(status.load),
                last_seen_ms: None,
                lag: Some(commit.saturating_sub(status.applied)),
                problem: None,
                status: Some(status.clone()),
            },
            Err(problem) => {
                NodeOverview { problem: Some(problem.clone()), ..NodeOverview::hearsay(report.node, address, statuses) }
            }
        }
    }

    /// Describes an unreachable node using the report of the peer that saw it most recently.
    fn hearsay(node: Option<NodeId>, address: Option<String>, statuses: &[&NodeStatus]) -> NodeOverview {
        let heard = statuses.iter().flat_map(|status| &status.peers).filter(|peer| Some(peer.node) == node);
        let freshest: Option<&PeerStatus> =
            heard.filter(|peer| peer.last_seen_ms.is_some()).min_by_key(|peer| peer.last_seen_ms);
        NodeOverview {
            node,
            address,
            answers: false,
            state: freshest.map(|peer| peer.state),
            load: freshest.map(|peer| peer.load),
            last_seen_ms: freshest.and_then(|peer| peer.last_seen_ms),
            lag: None,
            problem: None,
            status: None,
        }
    }

    /// Whether the node still acts as leader despite having lost quorum or been superseded in a later term.
    pub fn is_cut_off(&self, coordinator: Option<Leadership>) -> bool {
        self.status.as_ref().is_some_and(|status| {
            let is_superseded = coordinator.is_some_and(|coordinator| coordinator.term > status.term);
            status.role == RaftRole::Leader && (is_superseded || status.without_quorum_ms.is_some())
        })
    }
}
