//! Converts a [`ClusterObservation`], the raw state of the nodes, to a [`DashboardFrame`], which the page displays.
//!
//! The nodes may still report a coordinator that has failed or is partitioned. The frame therefore groups the live
//! nodes into partitions, and shows the coordinator only if its partition has a majority of the voters. A coordinator
//! that passes this test is called the *leader* here.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_client::observe::describe_events;
use image_cloud_client::observe::describe_events::{describe_coordinator, describe_election};
use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::id::{NodeId, NodeLoad, Term};
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::network_faults;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::units::format::pluralize;
use serde::Serialize;

use super::added_load::AddedLoadDisplay;
use super::event_text::describe_candidates;

/// The observed state of one node at a point in time.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeObservation {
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
pub(crate) struct ClusterObservation {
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
    pub rejection: Option<String>,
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
    pub(crate) works: bool,
    /// A short label, e.g. `Writes available`.
    pub(crate) text: String,
    pub(crate) why: String,
}

/// A node as displayed on the page.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeDisplay {
    /// The node ID, or `None` if the node has never responded.
    pub(crate) node: Option<NodeId>,
    /// Determines the node's shape and color.
    pub(crate) kind: NodeDisplayKind,
    /// A short state label.
    pub(crate) word: &'static str,
    /// An optional annotation for the label.
    pub(crate) note: Option<&'static str>,
    pub(crate) load: Option<NodeLoad>,
    pub(crate) jobs_per_s: Option<f64>,
    pub(crate) term: Option<Term>,
    /// How many committed entries the node has not applied yet.
    pub(crate) lag: Option<u64>,
}

/// The node states that the page distinguishes visually.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NodeDisplayKind {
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
    pub(crate) one: NodeId,
    pub(crate) other: NodeId,
    /// Whether the link is cut rather than slow.
    pub(crate) is_cut: bool,
}

impl NodeObservation {
    /// Whether the node is running and able to participate, regardless of partitions.
    fn is_live(&self) -> bool {
        let has_peer_contact = self.is_heard;
        if has_peer_contact {
            return true;
        }
        let is_running = self.state.is_some_and(|state| state != NodeState::Failed);
        is_running && !self.stands_by
    }

    fn accepts_jobs(&self) -> bool {
        self.state == Some(NodeState::Active) && !self.stands_by
    }
}

impl DashboardFrame {
    /// Builds a frame from an observation.
    pub(crate) fn from_observation(observation: ClusterObservation) -> DashboardFrame {
        let analysis = QuorumAnalysis::new(&observation);
        DashboardFrame {
            // The history numbers the frame when it is added.
            number: 0,
            at: observation.at,
            heard: observation.heard,
            headline: analysis.headline(),
            details: analysis.details(),
            writes: analysis.write_availability(),
            jobs: job_availability(&observation.nodes),
            nodes: observation.nodes.iter().map(|observed| analysis.display_node(observed)).collect(),
            links: faulty_links(&observation.nodes),
            load: AddedLoadDisplay::default(),
            agreeing: analysis.voters_reached_by_leader(),
            needed: analysis.quorum,
            figures: observation.figures,
        }
    }

    /// Whether losing `node` would make writes unavailable.
    pub(crate) fn depends_on(&self, node: NodeId) -> bool {
        let DashboardFrame { agreeing: reachable_voters, needed: quorum, .. } = self;
        let has_spare_voter = reachable_voters.len() > *quorum;
        self.writes.works && reachable_voters.contains(&node) && !has_spare_voter
    }
}

/// The partitions of an observed cluster, and which of them can commit writes.
struct QuorumAnalysis<'a> {
    observation: &'a ClusterObservation,
    /// The voters whose IDs are known.
    voters: BTreeSet<NodeId>,
    /// The number of voters, including those whose IDs are still unknown.
    voter_count: usize,
    quorum: usize,
    /// The groups of connected live nodes. A healthy cluster has one.
    partitions: Vec<BTreeSet<NodeId>>,
    majority_partition: Option<BTreeSet<NodeId>>,
    /// The reported coordinator, if it has a quorum and is in the majority partition.
    leader: Option<ElectedCoordinator>,
}

impl<'a> QuorumAnalysis<'a> {
    fn new(observation: &'a ClusterObservation) -> QuorumAnalysis<'a> {
        let nodes = &observation.nodes;
        let voting_nodes: Vec<&NodeObservation> = nodes.iter().filter(|observed| !observed.is_outsider).collect();
        let voters: BTreeSet<NodeId> = voting_nodes.iter().filter_map(|observed| observed.node).collect();
        let voter_count = voting_nodes.len();
        let quorum = majority(voter_count);

        let partitions = find_partitions(nodes);
        let majority_partition =
            partitions.iter().find(|partition| partition.intersection(&voters).count() >= quorum).cloned();

        let leader = majority_partition.as_ref().and_then(|partition| find_leader(observation, partition));
        QuorumAnalysis { observation, voters, voter_count, quorum, partitions, majority_partition, leader }
    }

    fn headline(&self) -> String {
        if let Some(leader) = self.leader {
            return match self.leader_election() {
                Some(election) => describe_coordinator(election),
                None => format!("Node {} became coordinator in term {}.", leader.node, leader.term),
            };
        }
        if self.all_unreachable() {
            return "No nodes are reachable.".to_owned();
        }
        if self.is_starting() {
            return "The cluster is starting: no coordinator has been elected yet.".to_owned();
        }
        let Some(majority_partition) = &self.majority_partition else {
            return format!("No coordinator: {}.", self.describe_missing_quorum());
        };
        if let Some(last) = self.last_coordinator()
            && !majority_partition.contains(&last.node)
        {
            let is_live = self.partition_of(last.node).is_some();
            let condition = if is_live { "is partitioned" } else { "is unreachable" };
            return format!(
                "Node {}, the previous coordinator, {condition}. The other nodes are electing a new one.",
                last.node
            );
        }
        "No coordinator: an election is in progress.".to_owned()
    }

    fn details(&self) -> String {
        let mut sentences = Vec::new();
        if self.partitions.len() > 1 {
            sentences.push(describe_network_split(&self.partitions, self.majority_partition.as_ref()));
        }
        if let Some(election) = self.leader_election() {
            sentences.push(describe_election(election));
            if let Some(candidates) = describe_candidates(election) {
                sentences.push(candidates);
            }
        }
        if self.all_unreachable() {
            if let Some(rejection) = &self.observation.rejection {
                sentences.push(rejection.clone());
            }
            if self.leader.is_none()
                && let Some(ElectedCoordinator { node, term }) = self.last_coordinator()
            {
                sentences.push(format!("The last coordinator was node {node}, in term {term}. Retrying all nodes."));
            }
        }
        sentences.extend_from_slice(&self.observation.problems);
        sentences.join(" ")
    }

    fn write_availability(&self) -> ServiceAvailability {
        if self.leader.is_some() {
            let in_quorum = self.voters_reached_by_leader().len();
            available("Writes", format!("{in_quorum} of {} in the quorum", format_node_count(self.voter_count)))
        } else if self.majority_partition.is_some() {
            unavailable("Writes", "waiting for a coordinator".to_owned())
        } else {
            unavailable("Writes", self.describe_missing_quorum())
        }
    }

    fn describe_missing_quorum(&self) -> String {
        let voters_per_partition = self.partitions.iter().map(|partition| partition.intersection(&self.voters).count());
        let largest = voters_per_partition.max().unwrap_or_default();
        format!("{largest} of {} reachable, {} needed for a majority", format_node_count(self.voter_count), self.quorum)
    }

    fn display_node(&self, observed: &NodeObservation) -> NodeDisplay {
        let is_leader = self.leader.is_some_and(|leader| Some(leader.node) == observed.node);
        let Appearance { kind, label, note } = appearance(observed, is_leader, self.is_partitioned(observed));
        let NodeObservation { node, load, jobs_per_s, term, lag, .. } = *observed;
        NodeDisplay { node, kind, word: label, note, load, jobs_per_s, term, lag }
    }

    /// Returns the voters that the leader can reach, including itself.
    fn voters_reached_by_leader(&self) -> BTreeSet<NodeId> {
        if self.leader.is_some()
            && let Some(partition) = &self.majority_partition
        {
            partition.intersection(&self.voters).copied().filter(|voter| !self.has_lost_leader(*voter)).collect()
        } else {
            BTreeSet::new()
        }
    }

    /// Whether the node is outside the majority partition, or has lost contact with the leader.
    fn is_partitioned(&self, observed: &NodeObservation) -> bool {
        let own_partition = observed.node.and_then(|node| self.partition_of(node));
        let is_in_minority = self.partitions.len() > 1 && own_partition != self.majority_partition.as_ref();
        is_in_minority || observed.node.is_some_and(|node| self.has_lost_leader(node))
    }

    /// Whether `node` reports that it has no quorum, although the cluster has a leader.
    fn has_lost_leader(&self, node: NodeId) -> bool {
        if self.leader.is_none() {
            return false;
        }
        self.observation.nodes.iter().any(|observed| observed.node == Some(node) && observed.is_without_quorum)
    }

    fn partition_of(&self, node: NodeId) -> Option<&BTreeSet<NodeId>> {
        self.partitions.iter().find(|partition| partition.contains(&node))
    }

    /// Returns the election that chose the current leader, if it is known.
    fn leader_election(&self) -> Option<&ElectionResult> {
        let leader = self.leader?;
        self.observation.election.as_ref().filter(|election| election.coordinator == leader)
    }

    fn last_coordinator(&self) -> Option<ElectedCoordinator> {
        self.observation.coordinator.or(self.observation.last)
    }

    fn all_unreachable(&self) -> bool {
        self.observation.nodes.iter().all(|observed| observed.state.is_none())
    }

    /// Whether the first election has yet to start.
    fn is_starting(&self) -> bool {
        let mut terms = self.observation.nodes.iter().filter_map(|observed| observed.term);
        self.last_coordinator().is_none() && terms.all(|term| term == Term(0))
    }
}

/// Returns the reported coordinator, if it has a quorum and is in the majority partition.
fn find_leader(observation: &ClusterObservation, majority_partition: &BTreeSet<NodeId>) -> Option<ElectedCoordinator> {
    let coordinator = observation.coordinator?;
    let mut coordinator_reports = observation.nodes.iter().filter(|observed| observed.node == Some(coordinator.node));
    let has_quorum = coordinator_reports.any(|observed| !observed.is_without_quorum);
    if has_quorum && majority_partition.contains(&coordinator.node) { Some(coordinator) } else { None }
}

/// Groups the live nodes into network partitions.
fn find_partitions(nodes: &[NodeObservation]) -> Vec<BTreeSet<NodeId>> {
    let mut cut_peers = BTreeMap::new();
    for observed in nodes {
        if observed.is_live()
            && let Some(node) = observed.node
        {
            cut_peers.insert(node, observed.cut.clone());
        }
    }
    network_faults::find_partitions(&cut_peers)
}

/// Formats a node count: `1 node`, `3 nodes`.
fn format_node_count(node_count: usize) -> String {
    pluralize(node_count as u64, "node", "nodes")
}

fn format_partition(partition: &BTreeSet<NodeId>) -> String {
    let nodes: Vec<NodeId> = partition.iter().copied().collect();
    describe_events::format_nodes(&nodes)
}

fn job_availability(nodes: &[NodeObservation]) -> ServiceAvailability {
    let active_count = nodes.iter().filter(|observed| observed.accepts_jobs()).count();
    if active_count == 0 {
        return unavailable("Jobs", "no node is accepting jobs".to_owned());
    }
    available("Jobs", format!("{active_count} of {} accepting jobs", format_node_count(nodes.len())))
}

fn available(subject: &str, why: String) -> ServiceAvailability {
    ServiceAvailability { works: true, text: format!("{subject} available"), why }
}

fn unavailable(subject: &str, why: String) -> ServiceAvailability {
    ServiceAvailability { works: false, text: format!("{subject} unavailable"), why }
}

/// Describes which partition has the majority.
fn describe_network_split(partitions: &[BTreeSet<NodeId>], majority_partition: Option<&BTreeSet<NodeId>>) -> String {
    let Some(majority_partition) = majority_partition else {
        return "The network is partitioned and no side has a majority, so no writes can be committed.".to_owned();
    };
    let minority: BTreeSet<NodeId> =
        partitions.iter().filter(|partition| *partition != majority_partition).flatten().copied().collect();
    let verb = if minority.len() == 1 { "is" } else { "are" };
    let majority_nodes = format_partition(majority_partition);
    let minority_nodes = format_partition(&minority);
    format!(
        "The majority ({majority_nodes}) accepts writes; {minority_nodes} {verb} partitioned and cannot accept writes."
    )
}

/// How the page draws and labels a node.
struct Appearance {
    kind: NodeDisplayKind,
    label: &'static str,
    note: Option<&'static str>,
}

fn appearance(observed: &NodeObservation, is_leader: bool, is_partitioned: bool) -> Appearance {
    use NodeDisplayKind::{Active, Away, Busy, Cut, Leader};

    let Some(state) = observed.state else {
        if is_leader {
            return Appearance { kind: Leader, label: "coordinator", note: Some("reachable only by its peers") };
        }
        return Appearance { kind: Away, label: "unreachable", note: None };
    };
    if observed.stands_by {
        Appearance { kind: Away, label: "standby", note: None }
    } else if state == NodeState::Failed {
        Appearance { kind: Away, label: "failed", note: None }
    } else if observed.is_outsider {
        Appearance { kind: Busy, label: "not a voter", note: None }
    } else if is_partitioned {
        let note = if observed.leads { "stale leader, cannot commit" } else { "cannot commit" };
        Appearance { kind: Cut, label: "partitioned", note: Some(note) }
    } else if state == NodeState::Recovering {
        Appearance { kind: Busy, label: "catching up", note: None }
    } else if state == NodeState::Stopping {
        Appearance { kind: Busy, label: "stopping", note: None }
    } else if is_leader {
        Appearance { kind: Leader, label: "coordinator", note: None }
    } else {
        Appearance { kind: Active, label: "active", note: None }
    }
}

/// Lists each faulty link once, cut links first. A link that is both cut and slow is shown as cut.
fn faulty_links(nodes: &[NodeObservation]) -> Vec<FaultyLinkDisplay> {
    let mut cut = BTreeSet::new();
    let mut slow = BTreeSet::new();
    for observed in nodes {
        let Some(node) = observed.node else { continue };
        for &peer in &observed.cut {
            cut.insert(undirected_link(node, peer));
        }
        for &peer in &observed.slow {
            slow.insert(undirected_link(node, peer));
        }
    }

    let mut links = Vec::new();
    for &(one, other) in &cut {
        links.push(FaultyLinkDisplay { one, other, is_cut: true });
    }
    for &(one, other) in slow.difference(&cut) {
        links.push(FaultyLinkDisplay { one, other, is_cut: false });
    }
    links
}

/// Puts the lower ID first, so that both ends of a link produce the same pair.
fn undirected_link(node: NodeId, peer: NodeId) -> (NodeId, NodeId) {
    if node <= peer { (node, peer) } else { (peer, node) }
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

    #[test]
    fn missing_quorum_counts_the_voters_of_the_largest_partition() {
        let isolated = NodeObservation { cut: [2, 3, 6].map(NodeId).into(), ..node(1) };
        let down = |id| NodeObservation { state: None, ..node(id) };
        let outsider = NodeObservation { is_outsider: true, ..node(6) };
        let frame = frame(vec![isolated, node(2), node(3), down(4), down(5), outsider]);
        assert_eq!(frame.writes.why, "2 of 5 nodes reachable, 3 needed for a majority");
    }

    #[test]
    fn majority_without_a_coordinator_is_electing_one() {
        let frame = frame(vec![NodeObservation { is_without_quorum: true, ..node(1) }, node(2), node(3)]);
        assert_eq!(frame.headline, "No coordinator: an election is in progress.");
    }
}
