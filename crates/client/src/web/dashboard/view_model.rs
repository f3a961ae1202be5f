//! Pure view model for the live page: derives a frame's text and availability from an observation of the cluster.

use std::collections::BTreeSet;

use image_cloud_base::id::{NodeId, NodeLoad, Term};
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::network_faults;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_base::units::format::pluralize;
use serde::Serialize;

use super::added_load::AddedLoadDisplay;
use super::event_text::describe_candidates;
use crate::observe::describe_events::{self, describe_coordinator, describe_election};

/// The observed state of one node at a point in time.
#[derive(Clone, Debug, Default)]
pub struct NodeObservation {
    /// The node ID, or `None` if the node has never responded.
    pub node: Option<NodeId>,
    /// The reported state, or `None` if the node is unreachable.
    pub state: Option<NodeState>,
    /// The node is unreachable from this process, but a peer had recent contact with it.
    pub is_heard: bool,
    /// The node was put on standby by a shutdown command.
    pub stands_by: bool,
    /// The node is not a voter.
    pub is_outsider: bool,
    /// The node reports the Raft leader role.
    pub leads: bool,
    /// The node has no leader that is confirmed by a quorum.
    pub is_without_quorum: bool,
    pub load: Option<NodeLoad>,
    pub jobs_per_s: Option<f64>,
    pub term: Option<Term>,
    /// How many committed entries the node has not applied yet.
    pub lag: Option<u64>,
    /// Peers that this node is partitioned from, in either direction.
    pub cut: BTreeSet<NodeId>,
    /// Peers to which this node's messages are delayed or dropped.
    pub slow: BTreeSet<NodeId>,
}

/// The observed state of the cluster at a point in time.
#[derive(Clone, Debug, Default)]
pub struct ClusterObservation {
    /// Unix time in milliseconds.
    pub at: u64,
    /// Unix time in milliseconds of the last response from any node.
    pub heard: Option<u64>,
    pub nodes: Vec<NodeObservation>,
    /// The confirmed coordinator reported by the nodes.
    pub coordinator: Option<ElectedCoordinator>,
    /// The most recently confirmed coordinator.
    pub last: Option<ElectedCoordinator>,
    /// The election that chose that coordinator.
    pub election: Option<ElectionResult>,
    /// Throughput and latency metrics.
    pub figures: Option<LiveMetrics>,
    /// The error from a node that rejects this client's requests.
    pub refusal: Option<String>,
    /// Node health warnings, plus one message for each node that has no coordinator while others do.
    pub problems: Vec<String>,
}

/// Throughput and latency at a point in time.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveMetrics {
    /// Successful requests per second.
    pub per_s: f64,
    /// Failed requests per second.
    pub failed_per_s: f64,
    /// p50 latency in milliseconds. Without a load generator, the estimated mean, and there are no percentiles.
    pub typical_ms: Option<f64>,
    /// p95 latency in milliseconds.
    pub p95_ms: Option<f64>,
    /// p99 latency in milliseconds.
    pub slow_ms: Option<f64>,
}

/// A display-ready snapshot of the cluster.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DashboardFrame {
    /// The 1-based sequence number.
    pub number: u64,
    /// Unix time in milliseconds.
    pub at: u64,
    /// Unix time in milliseconds of the last response from any node.
    pub heard: Option<u64>,
    /// The coordinator and why it was elected, or why there is none.
    pub headline: String,
    /// Details shown below the headline.
    pub details: String,
    /// Whether writes are available.
    pub writes: ServiceAvailability,
    /// Whether image jobs are available.
    pub jobs: ServiceAvailability,
    pub nodes: Vec<NodeDisplay>,
    /// The faulty network links.
    pub links: Vec<FaultyLinkDisplay>,
    /// Throughput and latency metrics.
    pub figures: Option<LiveMetrics>,
    /// Added load and the countdown to a leadership transfer. Empty for a recorded run.
    pub load: AddedLoadDisplay,
    /// The voters that the leader can reach, including itself.
    #[serde(skip)]
    pub agreeing: BTreeSet<NodeId>,
    /// The quorum size.
    #[serde(skip)]
    pub needed: usize,
}

/// The availability of writes or jobs.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ServiceAvailability {
    pub works: bool,
    /// A short label, e.g. `Writes available`.
    pub text: String,
    pub why: String,
}

/// A node as displayed on the page.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeDisplay {
    /// The node ID, or `None` if the node has never responded.
    pub node: Option<NodeId>,
    /// Determines the node's shape and color.
    pub kind: NodeDisplayKind,
    /// A short state label.
    pub word: &'static str,
    /// An optional annotation for the label.
    pub note: Option<&'static str>,
    pub load: Option<NodeLoad>,
    pub jobs_per_s: Option<f64>,
    pub term: Option<Term>,
    /// How many committed entries the node has not applied yet.
    pub lag: Option<u64>,
}

/// The node states that the page distinguishes visually.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeDisplayKind {
    Leader,
    /// An active follower.
    Active,
    /// Recovering, stopping or not a voter.
    Busy,
    /// Running, but partitioned from the majority.
    Cut,
    /// Unreachable, simulating a failure or on standby.
    Away,
}

/// A faulty network link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FaultyLinkDisplay {
    pub one: NodeId,
    pub other: NodeId,
    /// Whether the link is cut rather than slow.
    pub is_cut: bool,
}

impl NodeObservation {
    /// Whether the node is running and able to participate, regardless of partitions.
    fn is_live(&self) -> bool {
        self.is_heard || self.state.is_some_and(|state| state != NodeState::Failed) && !self.stands_by
    }

    fn accepts_jobs(&self) -> bool {
        self.state == Some(NodeState::Active) && !self.stands_by
    }
}

/// Groups the live nodes into network partitions.
fn find_partitions(nodes: &[NodeObservation]) -> Vec<BTreeSet<NodeId>> {
    let live = nodes.iter().filter(|observed| observed.is_live());
    network_faults::find_partitions(&live.filter_map(|observed| Some((observed.node?, observed.cut.clone()))).collect())
}

impl DashboardFrame {
    /// Builds a frame from an observation.
    pub fn from_observation(observation: ClusterObservation) -> DashboardFrame {
        let ClusterObservation {
            at: timestamp,
            heard: last_contact,
            nodes,
            coordinator,
            last,
            election,
            figures: metrics,
            refusal: rejection,
            problems,
        } = observation;
        let voters: BTreeSet<NodeId> =
            nodes.iter().filter(|observed| !observed.is_outsider).filter_map(|observed| observed.node).collect();
        // Include nodes whose ID is still unknown.
        let total = nodes.iter().filter(|observed| !observed.is_outsider).count();
        let quorum = majority(total);
        let partitions = find_partitions(&nodes);
        let voters_in =
            |partition: &BTreeSet<NodeId>| partition.intersection(&voters).copied().collect::<BTreeSet<_>>();
        let majority_partition = partitions.iter().find(|partition| voters_in(partition).len() >= quorum);
        let largest = partitions.iter().map(|partition| voters_in(partition).len()).max().unwrap_or_default();
        let is_confirmed = |leader: ElectedCoordinator| {
            nodes.iter().any(|observed| observed.node == Some(leader.node) && !observed.is_without_quorum)
                && majority_partition.is_some_and(|partition| partition.contains(&leader.node))
        };
        let leader = coordinator.filter(|leader| is_confirmed(*leader));
        let election = election.filter(|election| Some(election.coordinator) == coordinator);
        let any_reachable = nodes.iter().any(|observed| observed.state.is_some());

        let quorum_text =
            format!("{largest} of {} reachable, {quorum} needed for a majority", format_node_count(total));
        let last = coordinator.or(last);
        let headline = match (leader, last) {
            _ if nodes.is_empty() || !any_reachable && leader.is_none() => "No nodes are reachable.".to_owned(),
            (Some(leader), _) => election.as_ref().map_or_else(
                || format!("Node {} became coordinator in term {}.", leader.node, leader.term),
                describe_coordinator,
            ),
            (None, None) if nodes.iter().all(|observed| observed.term.is_none_or(|term| term.0 == 0)) => {
                "The cluster is starting: no coordinator has been elected yet.".to_owned()
            }
            (None, _) if majority_partition.is_none() => format!("No coordinator: {quorum_text}."),
            (None, Some(last)) if majority_partition.is_some_and(|partition| !partition.contains(&last.node)) => {
                let is_live = partitions.iter().any(|partition| partition.contains(&last.node));
                let condition = if is_live { "is partitioned" } else { "is unreachable" };
                format!(
                    "Node {}, the previous coordinator, {condition}. The other nodes are electing a new one.",
                    last.node
                )
            }
            (None, _) => "No coordinator: an election is in progress.".to_owned(),
        };
        let partition_note = (partitions.len() > 1).then(|| describe_partition(&partitions, majority_partition));
        let election_text = leader.and(election.as_ref()).map(describe_election);
        let candidates = leader.and(election.as_ref()).and_then(describe_candidates);
        let last = last.filter(|_| !any_reachable && leader.is_none());
        let last = last.map(|last| {
            format!("The last coordinator was node {}, in term {}. Retrying all nodes.", last.node, last.term)
        });
        let details: Vec<String> =
            [partition_note, election_text, candidates, rejection.filter(|_| !any_reachable), last]
                .into_iter()
                .flatten()
                .chain(problems)
                .collect();

        let without_quorum: BTreeSet<NodeId> = nodes
            .iter()
            .filter(|observed| leader.is_some() && observed.is_without_quorum)
            .filter_map(|observed| observed.node)
            .collect();
        let reachable_voters = majority_partition.filter(|_| leader.is_some()).map(voters_in).unwrap_or_default();
        let reachable_voters: BTreeSet<NodeId> = reachable_voters.difference(&without_quorum).copied().collect();
        let writes = match leader {
            Some(_) => availability(
                true,
                "Writes",
                format!("{} of {} in the quorum", reachable_voters.len(), pluralize(total as u64, "node", "nodes")),
            ),
            None if majority_partition.is_none() => availability(false, "Writes", quorum_text),
            None => availability(false, "Writes", "waiting for a coordinator".to_owned()),
        };
        let active_count = nodes.iter().filter(|observed| observed.accepts_jobs()).count();
        let jobs = match active_count {
            0 => availability(false, "Jobs", "no node is accepting jobs".to_owned()),
            _ => availability(
                true,
                "Jobs",
                format!("{active_count} of {} accepting jobs", format_node_count(nodes.len())),
            ),
        };
        let is_partitioned = |node: Option<NodeId>| {
            let own_partition = partitions.iter().find(|partition| node.is_some_and(|node| partition.contains(&node)));
            (partitions.len() > 1 && own_partition != majority_partition)
                || node.is_some_and(|node| without_quorum.contains(&node))
        };
        let to_display = |observed: &NodeObservation| {
            let is_leader = leader.is_some_and(|leader| Some(leader.node) == observed.node);
            let (kind, label, note) = appearance(observed, is_leader, is_partitioned(observed.node));
            let NodeObservation { node, load, jobs_per_s, term, lag, .. } = *observed;
            NodeDisplay { node, kind, word: label, note, load, jobs_per_s, term, lag }
        };
        DashboardFrame {
            number: 0,
            at: timestamp,
            heard: last_contact,
            headline,
            details: details.join(" "),
            writes,
            jobs,
            nodes: nodes.iter().map(to_display).collect(),
            links: faulty_links(&nodes),
            figures: metrics,
            load: AddedLoadDisplay::default(),
            agreeing: reachable_voters,
            needed: quorum,
        }
    }

    /// Whether losing `node` would make writes unavailable.
    pub fn depends_on(&self, node: NodeId) -> bool {
        self.writes.works && self.agreeing.contains(&node) && self.agreeing.len() <= self.needed
    }
}

/// Formats a node count: `1 node`, `3 nodes`.
fn format_node_count(node_count: usize) -> String {
    pluralize(node_count as u64, "node", "nodes")
}

fn availability(works: bool, subject: &str, why: String) -> ServiceAvailability {
    ServiceAvailability { works, text: format!("{subject} {}", if works { "available" } else { "unavailable" }), why }
}

/// Describes which partition has the majority.
fn describe_partition(partitions: &[BTreeSet<NodeId>], majority_partition: Option<&BTreeSet<NodeId>>) -> String {
    let format_partition =
        |partition: &BTreeSet<NodeId>| describe_events::format_nodes(&partition.iter().copied().collect::<Vec<_>>());
    let Some(majority_partition) = majority_partition else {
        return "The network is partitioned and no side has a majority, so no writes can be committed.".to_owned();
    };
    let minority: BTreeSet<NodeId> =
        partitions.iter().filter(|partition| *partition != majority_partition).flatten().copied().collect();
    let verb = if minority.len() == 1 { "is" } else { "are" };
    let (majority_partition, minority) = (format_partition(majority_partition), format_partition(&minority));
    format!(
        "The majority ({majority_partition}) accepts writes; {minority} {verb} partitioned and cannot accept writes."
    )
}

fn appearance(
    observed: &NodeObservation,
    is_leader: bool,
    is_partitioned: bool,
) -> (NodeDisplayKind, &'static str, Option<&'static str>) {
    match observed.state {
        None if is_leader => (NodeDisplayKind::Leader, "coordinator", Some("reachable only by its peers")),
        None => (NodeDisplayKind::Away, "unreachable", None),
        _ if observed.stands_by => (NodeDisplayKind::Away, "standby", None),
        Some(NodeState::Failed) => (NodeDisplayKind::Away, "failed", None),
        _ if observed.is_outsider => (NodeDisplayKind::Busy, "not a voter", None),
        _ if is_partitioned && observed.leads => {
            (NodeDisplayKind::Cut, "partitioned", Some("stale leader, cannot commit"))
        }
        _ if is_partitioned => (NodeDisplayKind::Cut, "partitioned", Some("cannot commit")),
        Some(NodeState::Recovering) => (NodeDisplayKind::Busy, "catching up", None),
        Some(NodeState::Stopping) => (NodeDisplayKind::Busy, "stopping", None),
        Some(NodeState::Active) if is_leader => (NodeDisplayKind::Leader, "coordinator", None),
        Some(NodeState::Active) => (NodeDisplayKind::Active, "active", None),
    }
}

fn faulty_links(nodes: &[NodeObservation]) -> Vec<FaultyLinkDisplay> {
    let collect_links = |select_peers: fn(&NodeObservation) -> &BTreeSet<NodeId>| -> BTreeSet<(NodeId, NodeId)> {
        let pairs = nodes.iter().filter_map(|observed| Some((observed.node?, select_peers(observed))));
        pairs.flat_map(|(node, peers)| peers.iter().map(move |peer| (node.min(*peer), node.max(*peer)))).collect()
    };
    let (cut, slow) = (collect_links(|observed| &observed.cut), collect_links(|observed| &observed.slow));
    let link = |is_cut| move |(low, high): &(NodeId, NodeId)| FaultyLinkDisplay { one: *low, other: *high, is_cut };
    cut.iter().map(link(true)).chain(slow.difference(&cut).map(link(false))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u16) -> NodeObservation {
        NodeObservation {
            node: Some(NodeId(id)),
            state: Some(NodeState::Active),
            term: Some(Term(4)),
            ..NodeObservation::default()
        }
    }

    fn frame(nodes: Vec<NodeObservation>) -> DashboardFrame {
        let coordinator = Some(ElectedCoordinator { term: Term(4), node: NodeId(1) });
        DashboardFrame::from_observation(ClusterObservation {
            nodes,
            coordinator,
            heard: Some(1),
            ..ClusterObservation::default()
        })
    }

    fn labels(frame: &DashboardFrame) -> Vec<&str> {
        frame.nodes.iter().map(|node| node.word).collect()
    }

    #[test]
    fn healthy_cluster_tolerates_one_failure() {
        let frame = frame(vec![node(1), node(2), node(3)]);
        assert_eq!(frame.headline, "Node 1 became coordinator in term 4.");
        assert_eq!(
            (frame.writes.text.as_str(), frame.writes.why.as_str()),
            ("Writes available", "3 of 3 nodes in the quorum")
        );
        assert_eq!(
            (frame.jobs.text.as_str(), frame.jobs.why.as_str()),
            ("Jobs available", "3 of 3 nodes accepting jobs")
        );
        assert_eq!(labels(&frame), ["coordinator", "active", "active"]);
        assert!(!frame.depends_on(NodeId(2)));
    }

    #[test]
    fn unreachable_leader_is_not_shown_as_leader() {
        let unreachable_leader = || NodeObservation { node: Some(NodeId(1)), ..NodeObservation::default() };
        let electing = frame(vec![unreachable_leader(), node(2), node(3)]);
        assert_eq!(
            electing.headline,
            "Node 1, the previous coordinator, is unreachable. The other nodes are electing a new one."
        );
        assert!(!electing.writes.works && electing.jobs.works);
        let seen_by_peers = frame(vec![NodeObservation { is_heard: true, ..unreachable_leader() }, node(2), node(3)]);
        assert_eq!(seen_by_peers.headline, "Node 1 became coordinator in term 4.");
        let no_quorum = frame(vec![unreachable_leader(), NodeObservation { state: None, ..node(2) }, node(3)]);
        assert_eq!(no_quorum.headline, "No coordinator: 1 of 3 nodes reachable, 2 needed for a majority.");
        let all_down = frame(vec![unreachable_leader(), unreachable_leader()]);
        assert_eq!(all_down.headline, "No nodes are reachable.");
        assert!(all_down.details.starts_with("The last coordinator was node 1, in term 4.") && !all_down.jobs.works);
    }

    #[test]
    fn bare_quorum_depends_on_every_node() {
        let frame = frame(vec![node(1), node(2), NodeObservation { state: None, ..node(3) }]);
        assert!(frame.writes.works && frame.depends_on(NodeId(2)) && !frame.depends_on(NodeId(3)));
    }

    /// The page shows both partitions and identifies the majority.
    #[test]
    fn only_majority_partition_commits() {
        let cut = |id: u16, peers: &[u16]| NodeObservation {
            cut: peers.iter().map(|peer| NodeId(*peer)).collect(),
            ..node(id)
        };
        let stale_leader = NodeObservation { leads: true, ..cut(3, &[1, 2]) };
        let split = frame(vec![node(1), cut(2, &[3]), stale_leader]);
        assert_eq!(split.headline, "Node 1 became coordinator in term 4.");
        assert_eq!(
            split.details,
            "The majority (nodes 1 and 2) accepts writes; node 3 is partitioned and cannot accept writes."
        );
        assert_eq!(labels(&split), ["coordinator", "active", "partitioned"]);
        assert_eq!(split.nodes[2].note, Some("stale leader, cannot commit"));
        assert_eq!(split.links.len(), 2);
        assert_eq!(split.writes.why, "2 of 3 nodes in the quorum");
        let before_election = frame(vec![cut(1, &[2, 3]), node(2), node(3)]);
        assert_eq!(
            before_election.headline,
            "Node 1, the previous coordinator, is partitioned. The other nodes are electing a new one."
        );
        let no_majority = frame(vec![cut(1, &[2, 3]), cut(2, &[1, 3]), node(3)]);
        assert!(
            no_majority.details.contains("no side has a majority")
                && !no_majority.writes.works
                && no_majority.jobs.works
        );
    }
}
