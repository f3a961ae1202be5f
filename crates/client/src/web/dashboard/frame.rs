//! Pure view model for the live page: derives a frame's text and availability from an observation of the cluster.

use std::collections::BTreeSet;

use image_cloud_base::id::{Load, NodeId, Term};
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::network_faults;
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::units::format::count;
use serde::Serialize;

use crate::observe::describe::{self, how_elected, who_leads};

/// The observed state of one node at a point in time.
#[derive(Clone, Debug, Default)]
pub struct Seen {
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
    pub load: Option<Load>,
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
pub struct Scene {
    /// Unix time in milliseconds.
    pub at: u64,
    /// Unix time in milliseconds of the last response from any node.
    pub heard: Option<u64>,
    pub nodes: Vec<Seen>,
    /// The confirmed coordinator reported by the nodes.
    pub coordinator: Option<Leadership>,
    /// The most recently confirmed coordinator.
    pub last: Option<Leadership>,
    /// The election that chose that coordinator.
    pub election: Option<ElectionResult>,
    /// Throughput and latency metrics.
    pub figures: Option<Figures>,
    /// The error from a node that rejects this client's requests.
    pub refusal: Option<String>,
    /// Node health warnings, plus one message for each node that has no coordinator while others do.
    pub problems: Vec<String>,
}

/// Throughput and latency at a point in time.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Figures {
    /// Successful requests per second.
    pub per_s: f64,
    /// Failed requests per second.
    pub failed_per_s: f64,
    /// p50 latency in milliseconds.
    pub typical_ms: Option<f64>,
    /// p99 latency in milliseconds.
    pub slow_ms: Option<f64>,
}

/// A display-ready snapshot of the cluster.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Frame {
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
    pub writes: Verdict,
    /// Whether image jobs are available.
    pub jobs: Verdict,
    pub nodes: Vec<NodeShown>,
    /// The faulty network links.
    pub links: Vec<LinkShown>,
    /// Throughput and latency metrics.
    pub figures: Option<Figures>,
    /// The voters that the leader can reach, including itself.
    #[serde(skip)]
    pub agreeing: BTreeSet<NodeId>,
    /// The quorum size.
    #[serde(skip)]
    pub needed: usize,
}

/// The availability of writes or jobs.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Verdict {
    pub works: bool,
    /// A short label, e.g. `Writes available`.
    pub text: String,
    pub why: String,
}

/// A node as displayed on the page.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeShown {
    /// The node ID, or `None` if the node has never responded.
    pub node: Option<NodeId>,
    /// Determines the node's shape and color.
    pub kind: Kind,
    /// A short state label.
    pub word: &'static str,
    /// An optional annotation for the label.
    pub note: Option<&'static str>,
    pub load: Option<Load>,
    pub jobs_per_s: Option<f64>,
    pub term: Option<Term>,
    /// How many committed entries the node has not applied yet.
    pub lag: Option<u64>,
}

/// The node states that the page distinguishes visually.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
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
pub struct LinkShown {
    pub one: NodeId,
    pub other: NodeId,
    /// Whether the link is cut rather than slow.
    pub is_cut: bool,
}

impl Seen {
    /// Whether the node is running and able to participate, regardless of partitions.
    fn is_here(&self) -> bool {
        self.is_heard || self.state.is_some_and(|state| state != NodeState::Failed) && !self.stands_by
    }

    fn takes_jobs(&self) -> bool {
        self.state == Some(NodeState::Active) && !self.stands_by
    }
}

/// Groups the live nodes into network partitions.
fn sides(nodes: &[Seen]) -> Vec<BTreeSet<NodeId>> {
    let here = nodes.iter().filter(|seen| seen.is_here());
    network_faults::sides(&here.filter_map(|seen| Some((seen.node?, seen.cut.clone()))).collect())
}

impl Frame {
    /// Builds a frame from an observation.
    pub fn of(scene: Scene) -> Frame {
        let Scene { at, heard, nodes, coordinator, last, election, figures, refusal, problems } = scene;
        let voters: BTreeSet<NodeId> =
            nodes.iter().filter(|seen| !seen.is_outsider).filter_map(|seen| seen.node).collect();
        // Include nodes whose ID is still unknown.
        let total = nodes.iter().filter(|seen| !seen.is_outsider).count();
        let needed = majority(total);
        let sides = sides(&nodes);
        let voters_of = |side: &BTreeSet<NodeId>| side.intersection(&voters).copied().collect::<BTreeSet<_>>();
        let main = sides.iter().find(|side| voters_of(side).len() >= needed);
        let largest = sides.iter().map(|side| voters_of(side).len()).max().unwrap_or_default();
        let confirms = |leader: Leadership| {
            nodes.iter().any(|seen| seen.node == Some(leader.node) && !seen.is_without_quorum)
                && main.is_some_and(|side| side.contains(&leader.node))
        };
        let leader = coordinator.filter(|leader| confirms(*leader));
        let election = election.filter(|election| Some(election.coordinator) == coordinator);
        let answers = nodes.iter().any(|seen| seen.state.is_some());

        let take_part = format!("{largest} of {} part, and it takes {needed}", takes(total));
        let last = coordinator.or(last);
        let headline = match (leader, last) {
            _ if nodes.is_empty() || !answers && leader.is_none() => "No node answers.".to_owned(),
            (Some(leader), _) => election
                .as_ref()
                .map_or_else(|| format!("Node {} leads since term {}.", leader.node, leader.term), who_leads),
            (None, None) if nodes.iter().all(|seen| seen.term.is_none_or(|term| term.0 == 0)) => {
                "The cluster begins: no node leads yet.".to_owned()
            }
            (None, _) if main.is_none() => format!("No node leads: {take_part}."),
            (None, Some(last)) if main.is_some_and(|side| !side.contains(&last.node)) => {
                let is_here = sides.iter().any(|side| side.contains(&last.node));
                let what = if is_here { "is cut off" } else { "is gone" };
                format!("Node {} led and {what}: the others choose the next leader.", last.node)
            }
            (None, _) => "No node leads: the nodes choose one.".to_owned(),
        };
        let partition_text = (sides.len() > 1).then(|| partition_text(&sides, main));
        let how = leader.and(election.as_ref()).map(how_elected);
        let last = last.filter(|_| !answers && leader.is_none());
        let last = last
            .map(|last| format!("Node {} led last, in term {}. All are asked again and again.", last.node, last.term));
        let details: Vec<String> =
            [partition_text, how, refusal.filter(|_| !answers), last].into_iter().flatten().chain(problems).collect();

        let alone: BTreeSet<NodeId> = nodes
            .iter()
            .filter(|seen| leader.is_some() && seen.is_without_quorum)
            .filter_map(|seen| seen.node)
            .collect();
        let agreeing = main.filter(|_| leader.is_some()).map(voters_of).unwrap_or_default();
        let agreeing: BTreeSet<NodeId> = agreeing.difference(&alone).copied().collect();
        let writes = match leader {
            Some(_) => {
                verdict(true, "Writes", format!("{} of {} agree", agreeing.len(), count(total as u64, "node", "nodes")))
            }
            None if main.is_none() => verdict(false, "Writes", take_part),
            None => verdict(false, "Writes", "until there is a leader".to_owned()),
        };
        let takers = nodes.iter().filter(|seen| seen.takes_jobs()).count();
        let jobs = match takers {
            0 => verdict(false, "Jobs", "no node takes them".to_owned()),
            _ => verdict(true, "Jobs", format!("{takers} of {} them", takes(nodes.len()))),
        };
        let is_apart = |node: Option<NodeId>| {
            let own = sides.iter().find(|side| node.is_some_and(|node| side.contains(&node)));
            (sides.len() > 1 && own != main) || node.is_some_and(|node| alone.contains(&node))
        };
        let shown = |seen: &Seen| {
            let leads = leader.is_some_and(|leader| Some(leader.node) == seen.node);
            let (kind, word, note) = appearance(seen, leads, is_apart(seen.node));
            let Seen { node, load, jobs_per_s, term, lag, .. } = *seen;
            NodeShown { node, kind, word, note, load, jobs_per_s, term, lag }
        };
        Frame {
            number: 0,
            at,
            heard,
            headline,
            details: details.join(" "),
            writes,
            jobs,
            nodes: nodes.iter().map(shown).collect(),
            links: links(&nodes),
            figures,
            agreeing,
            needed,
        }
    }

    /// Whether losing `node` would make writes unavailable.
    pub fn depends_on(&self, node: NodeId) -> bool {
        self.writes.works && self.agreeing.contains(&node) && self.agreeing.len() <= self.needed
    }
}

/// Formats a node count: `1 node`, `3 nodes`.
fn takes(nodes: usize) -> String {
    count(nodes as u64, "node takes", "nodes take")
}

fn verdict(works: bool, what: &str, why: String) -> Verdict {
    Verdict { works, text: format!("{what} {}", if works { "work" } else { "wait" }), why }
}

/// Describes which partition has the majority.
fn partition_text(sides: &[BTreeSet<NodeId>], main: Option<&BTreeSet<NodeId>>) -> String {
    let named = |side: &BTreeSet<NodeId>| describe::nodes(&side.iter().copied().collect::<Vec<_>>());
    let Some(main) = main else {
        return "The nodes are cut off from one another, and no side has a majority: nothing is committed.".to_owned();
    };
    let others: BTreeSet<NodeId> = sides.iter().filter(|side| *side != main).flatten().copied().collect();
    let (verb, commit) = if others.len() == 1 { ("is", "commits") } else { ("are", "commit") };
    let (main, others) = (named(main), named(&others));
    format!("The majority, {main}, counts; {others} {verb} cut off and {commit} nothing.")
}

fn appearance(seen: &Seen, leads: bool, is_apart: bool) -> (Kind, &'static str, Option<&'static str>) {
    match seen.state {
        None if leads => (Kind::Leader, "leads", Some("heard by the others only")),
        None => (Kind::Away, "no answer", None),
        _ if seen.stands_by => (Kind::Away, "stands by", None),
        Some(NodeState::Failed) => (Kind::Away, "failed", None),
        _ if seen.is_outsider => (Kind::Busy, "keeps out", None),
        _ if is_apart && seen.leads => (Kind::Cut, "cut off", Some("old leader, commits nothing")),
        _ if is_apart => (Kind::Cut, "cut off", Some("commits nothing")),
        Some(NodeState::Recovering) => (Kind::Busy, "catches up", None),
        Some(NodeState::Stopping) => (Kind::Busy, "stops", None),
        Some(NodeState::Active) if leads => (Kind::Leader, "leads", None),
        Some(NodeState::Active) => (Kind::Active, "active", None),
    }
}

fn links(nodes: &[Seen]) -> Vec<LinkShown> {
    let ends = |of: fn(&Seen) -> &BTreeSet<NodeId>| -> BTreeSet<(NodeId, NodeId)> {
        let pairs = nodes.iter().filter_map(|seen| Some((seen.node?, of(seen))));
        pairs.flat_map(|(node, peers)| peers.iter().map(move |peer| (node.min(*peer), node.max(*peer)))).collect()
    };
    let (cut, slow) = (ends(|seen| &seen.cut), ends(|seen| &seen.slow));
    let link = |is_cut| move |(one, other): &(NodeId, NodeId)| LinkShown { one: *one, other: *other, is_cut };
    cut.iter().map(link(true)).chain(slow.difference(&cut).map(link(false))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u16) -> Seen {
        Seen { node: Some(NodeId(id)), state: Some(NodeState::Active), term: Some(Term(4)), ..Seen::default() }
    }

    fn frame(nodes: Vec<Seen>) -> Frame {
        let coordinator = Some(Leadership { term: Term(4), node: NodeId(1) });
        Frame::of(Scene { nodes, coordinator, heard: Some(1), ..Scene::default() })
    }

    fn words(frame: &Frame) -> Vec<&str> {
        frame.nodes.iter().map(|node| node.word).collect()
    }

    #[test]
    fn three_nodes_work_and_do_not_depend_on_a_single_one() {
        let frame = frame(vec![node(1), node(2), node(3)]);
        assert_eq!(frame.headline, "Node 1 leads since term 4.");
        assert_eq!((frame.writes.text.as_str(), frame.writes.why.as_str()), ("Writes work", "3 of 3 nodes agree"));
        assert_eq!((frame.jobs.text.as_str(), frame.jobs.why.as_str()), ("Jobs work", "3 of 3 nodes take them"));
        assert_eq!(words(&frame), ["leads", "active", "active"]);
        assert!(!frame.depends_on(NodeId(2)));
    }

    #[test]
    fn a_leader_that_is_gone_is_not_shown_as_leader() {
        let gone = || Seen { node: Some(NodeId(1)), ..Seen::default() };
        let chosen = frame(vec![gone(), node(2), node(3)]);
        assert_eq!(chosen.headline, "Node 1 led and is gone: the others choose the next leader.");
        assert!(!chosen.writes.works && chosen.jobs.works);
        let heard = frame(vec![Seen { is_heard: true, ..gone() }, node(2), node(3)]);
        assert_eq!(heard.headline, "Node 1 leads since term 4.");
        let alone = frame(vec![gone(), Seen { state: None, ..node(2) }, node(3)]);
        assert_eq!(alone.headline, "No node leads: 1 of 3 nodes take part, and it takes 2.");
        let none = frame(vec![gone(), gone()]);
        assert_eq!(none.headline, "No node answers.");
        assert!(none.details.starts_with("Node 1 led last, in term 4.") && !none.jobs.works);
    }

    #[test]
    fn the_last_majority_depends_on_each_of_its_nodes() {
        let frame = frame(vec![node(1), node(2), Seen { state: None, ..node(3) }]);
        assert!(frame.writes.works && frame.depends_on(NodeId(2)) && !frame.depends_on(NodeId(3)));
    }

    /// The page shows both partitions and identifies the majority.
    #[test]
    fn only_the_majority_side_of_a_partition_counts() {
        let cut = |id: u16, peers: &[u16]| Seen { cut: peers.iter().map(|peer| NodeId(*peer)).collect(), ..node(id) };
        let old = Seen { leads: true, ..cut(3, &[1, 2]) };
        let split = frame(vec![node(1), cut(2, &[3]), old]);
        assert_eq!(split.headline, "Node 1 leads since term 4.");
        assert_eq!(split.details, "The majority, nodes 1 and 2, counts; node 3 is cut off and commits nothing.");
        assert_eq!(words(&split), ["leads", "active", "cut off"]);
        assert_eq!(split.nodes[2].note, Some("old leader, commits nothing"));
        assert_eq!(split.links.len(), 2);
        assert_eq!(split.writes.why, "2 of 3 nodes agree");
        let before = frame(vec![cut(1, &[2, 3]), node(2), node(3)]);
        assert_eq!(before.headline, "Node 1 led and is cut off: the others choose the next leader.");
        let nowhere = frame(vec![cut(1, &[2, 3]), cut(2, &[1, 3]), node(3)]);
        assert!(nowhere.details.contains("no side has a majority") && !nowhere.writes.works && nowhere.jobs.works);
    }
}
