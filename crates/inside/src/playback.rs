//! Runs a script against the production election and Raft code, recording each message and event along with every
//! node's state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::election::ElectionMessage;
use image_cloud_core::election::{self, Rule};
use image_cloud_core::failure_detector;
use image_cloud_node::actor::node_core::Effect;
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use serde::Serialize;
use sim::disk::Honesty;
use sim::node_cluster::{Stage, now};
use sim::raft_cluster::{Message, Post, World};

use crate::describe::{self, Part, Said};
use crate::script::{Act, NODES, Script};

const MOST_STEPS: usize = 400;

/// A completed simulation run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Run {
    pub script: Script,
    pub steps: Vec<Step>,
    pub outcome: Outcome,
}

/// A one-line summary of a run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Outcome {
    pub text: String,
    /// Whether the outcome would have affected users.
    pub is_bad: bool,
}

/// One recorded event.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Step {
    /// Microseconds since the start of the run.
    pub at: u64,
    pub kind: Kind,
    /// The node on which the event occurred.
    pub node: u16,
    /// For message events, the peer node and the message number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<(u16, u64)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part: Option<Part>,
    pub text: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub why: String,
    /// Node states after this step. Empty if unchanged.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Seen>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A message was sent.
    Sent,
    /// A message was delivered.
    Arrived,
    /// A message was sent and dropped.
    Lost,
    /// The receiver crashed while the message was in flight.
    Nobody,
    /// A local event on a node.
    Did,
    /// A user action.
    Act,
}

/// A node's state at one point in time.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Seen {
    pub is_up: bool,
    pub is_cut_off: bool,
    pub load: f64,
    /// The candidate and term of the node's latest vote.
    pub vote: Option<(u16, u64)>,
    /// The term in which the node is the leader, if any.
    pub leads: Option<u64>,
    /// The leader that the node follows, and its term.
    pub follows: Option<(u16, u64)>,
    /// The election phase, as display text.
    pub phase: &'static str,
    /// The term of each log entry.
    pub log: Vec<u64>,
    /// Number of entries that the node knows to be committed.
    pub committed: u64,
}

struct Recorder {
    script: Script,
    stage: OnceLock<Stage>,
    record: Mutex<Record>,
}

#[derive(Default)]
struct Record {
    /// Start time of the run. Earlier events are not recorded.
    begun: Option<u64>,
    steps: Vec<Step>,
    last_seen: Vec<Seen>,
    /// Maps simulator message numbers, which also count heartbeats, to displayed numbers.
    numbers: BTreeMap<u64, u64>,
}

impl Recorder {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, kind: Kind, node: u16, message: Option<(u16, u64)>, part: Option<Part>, text: String, why: String) {
        let Some(stage) = self.stage.get() else { return };
        let nodes: Vec<Seen> = (0..usize::from(NODES)).map(|index| seen(stage, index)).collect();
        let mut record = self.record();
        let Some(begun) = record.begun.filter(|_| record.steps.len() < MOST_STEPS) else { return };
        let nodes = if nodes == record.last_seen { Vec::new() } else { nodes };
        if !nodes.is_empty() {
            record.last_seen.clone_from(&nodes);
        }
        record.steps.push(Step { at: now().0 - begun, kind, node, message, part, text, why, nodes });
    }

    fn did(&self, index: usize, text: String, why: String) {
        self.note(Kind::Did, index as u16 + 1, None, None, text, why);
    }

    fn is_first_peer(me: u16, peer: NodeId) -> bool {
        (1..=NODES).find(|node| *node != me) == Some(peer.0)
    }

    /// Records a core effect as a step, unless it is too minor to display.
    fn hear(&self, index: usize, effect: &Effect) {
        use election::Effect as Election;
        let me = index as u16 + 1;
        let (text, why) = match effect {
            Effect::Liveness(failure_detector::Effect::Suspected { node, cause }) => {
                (format!("takes node {node} for lost"), format!("It looked for itself: {cause}."))
            }
            Effect::Election(Election::Campaign { .. }) if self.script.votes => (
                "asks for votes".to_owned(),
                "It ranks first by the answers. That is advice: only votes make a leader.".to_owned(),
            ),
            Effect::Election(Election::Campaign { .. }) => (
                "needs no votes here".to_owned(),
                "It ranks first by the answers, and in this run that is enough.".to_owned(),
            ),
            // The announcement goes to every peer; record it only once.
            Effect::Election(Election::Send { to, message: ElectionMessage::Coordinator { leadership, .. } })
                if Self::is_first_peer(me, *to) =>
            {
                let why = if self.script.votes {
                    "A majority has voted for it."
                } else {
                    "Nobody has voted: it was nominated, and that is all."
                };
                (format!("leads in term {}", leadership.term), why.to_owned())
            }
            Effect::Election(Election::CoordinatorConfirmed(leader)) if leader.node == NodeId(me) => return,
            Effect::Election(Election::CoordinatorConfirmed(leader)) => {
                (format!("follows node {} in term {}", leader.node, leader.term), String::new())
            }
            Effect::Election(Election::CampaignRefused { why, .. }) => ("has not won".to_owned(), format!("{why}.")),
            Effect::Election(Election::FallSilent) => (
                "falls silent".to_owned(),
                "It leads, and hears no majority: it can commit nothing, and lets the others elect.".to_owned(),
            ),
            _ => return,
        };
        self.did(index, text, why);
    }
}

impl Post for Recorder {
    fn send(&self, message: &Message) -> Option<Duration> {
        let (from, to) = (message.from as u16 + 1, message.to as u16 + 1);
        // Give each link a distinct latency so that no two events are simultaneous.
        let time = Duration::from_micros(800 + 90 * (message.from + 2 * message.to) as u64);
        let is_there = self.stage.get().is_some_and(|stage| stage.look(message.to, |_| ()).is_some());
        let said = describe::said(&message.content, from, to, self.script.same_loads);
        // There is no connection to a crashed node, so nothing is sent.
        let Some(Said { part, text, why }) = said.filter(|_| is_there) else { return Some(time) };
        let number = {
            let mut record = self.record();
            if record.begun.is_none() {
                return Some(time);
            }
            let number = record.numbers.len() as u64 + 1;
            record.numbers.insert(message.number, number);
            number
        };
        let is_lost = self.script.acts.contains(&Act::Lose { message: number });
        if is_lost || message.is_cut {
            let why = if is_lost { "You have lost it." } else { "The link is cut." };
            self.note(Kind::Lost, from, Some((to, number)), Some(part), text, why.to_owned());
            return None;
        }
        self.note(Kind::Sent, from, Some((to, number)), Some(part), text, why);
        let late = self.script.acts.iter().map(|act| match act {
            Act::Delay { message, by_ms } if *message == number => *by_ms,
            _ => 0,
        });
        Some(time + Duration::from_millis(late.sum()))
    }

    fn arrive(&self, message: &Message, is_received: bool) {
        let (from, to) = (message.from as u16 + 1, message.to as u16 + 1);
        let Some(number) = self.record().numbers.get(&message.number).copied() else { return };
        let Some(Said { part, text, why }) = describe::said(&message.content, from, to, self.script.same_loads) else {
            return;
        };
        let (kind, why) =
            if is_received { (Kind::Arrived, why) } else { (Kind::Nobody, format!("Node {to} is dead.")) };
        self.note(kind, to, Some((from, number)), Some(part), text, why);
    }
}

fn seen(stage: &Stage, index: usize) -> Seen {
    let me = NodeId(index as u16 + 1);
    let pair = |leadership: image_cloud_base::protocol::status::Leadership| (leadership.node.0, leadership.term.0);
    let known = stage.look(index, |cores| (cores.election.coordinator(), cores.election.phase(), cores.raft.applied));
    let phase = match known.map(|(_, phase, _)| phase) {
        None | Some(election::Phase::Idle) => "",
        Some(election::Phase::Calling) => "asks all",
        Some(election::Phase::Nominated) => "has nominated",
        Some(election::Phase::Campaigning) => "wants votes",
        Some(election::Phase::RaftSaidNo) => "has not won",
        Some(election::Phase::HandingOver) => "hands over",
    };
    Seen {
        is_up: known.is_some(),
        is_cut_off: (0..usize::from(NODES)).all(|other| other == index || stage.world.is_cut(index, other)),
        load: stage.load(index),
        vote: stage.world.vote(index).map(pair),
        leads: stage.leadership(index).map(|leadership| leadership.term.0),
        follows: known.and_then(|(leader, ..)| leader).filter(|leader| leader.node != me).map(pair),
        phase,
        log: stage.world.log_terms(index).iter().map(|term| term.0).collect(),
        committed: known.map_or(0, |(_, _, commit)| commit),
    }
}

/// Runs a script to completion.
///
/// # Errors
/// Fails if the simulation panics, which indicates a bug.
pub fn play(script: Script) -> Result<Run, String> {
    // Use a dedicated thread, because the simulated runtime cannot be nested in another runtime.
    let playing = std::thread::spawn(move || play_here(script)).join();
    playing.map_err(|_| "The simulation has failed at this run: this is a bug, and the terminal says more.".to_owned())
}

fn play_here(script: Script) -> Run {
    let recorder = Arc::new(Recorder { script: script.clone(), stage: OnceLock::new(), record: Mutex::default() });
    let world = World::new(script.seed, Honesty::Honest).with_post(recorder.clone());
    let rules = [(script.votes, Rule::AnnounceConfirmed), (script.same_loads, Rule::FreezeLoads)];
    let broken = rules.into_iter().filter(|(holds, _)| !holds).map(|(_, rule)| rule).collect();
    let listener = recorder.clone();
    let stage = Stage::new(world, broken, Some(Arc::new(move |_, index, effect| listener.hear(index, effect))));
    // Cannot fail: the cell was just created.
    let _ = recorder.stage.set(stage.clone());
    SimRuntime::with_seed(script.seed).block_on(perform(&recorder, &stage));
    let steps = std::mem::take(&mut recorder.record().steps);
    let outcome = outcome(&script, &steps);
    Run { script, steps, outcome }
}

async fn perform(recorder: &Recorder, stage: &Stage) {
    for index in 0..usize::from(NODES) {
        // Give node 1 the lowest load so that it is the initial leader.
        stage.set_load(index, index as f64, 0.0);
        stage.start(index).await;
    }
    while stage.coordinator().is_none_or(|leader| leader.node != NodeId(1)) {
        SimRuntime::sleep(Duration::from_millis(5)).await;
    }
    SimRuntime::sleep(Duration::from_millis(150)).await;
    for (index, load) in recorder.script.loads.iter().enumerate() {
        stage.set_load(index, *load, 0.0);
    }
    SimRuntime::sleep(Duration::from_millis(10)).await;
    let begun = now().0;
    recorder.record().begun = Some(begun);
    recorder.did(
        0,
        "leads in term 1".to_owned(),
        "All is quiet. Only heartbeats pass, which are not drawn.".to_owned(),
    );

    let mut acts: Vec<Act> = recorder.script.acts.iter().copied().filter(Act::is_timed).collect();
    acts.sort_by_key(Act::at);
    for (number, act) in acts.into_iter().enumerate() {
        SimRuntime::sleep(Duration::from_micros((begun + act.at()).saturating_sub(now().0))).await;
        do_it(recorder, stage, act, number as u64).await;
    }
    let end = begun + recorder.script.ms * 1000;
    SimRuntime::sleep(Duration::from_micros(end.saturating_sub(now().0))).await;
    if recorder.script.votes
        && let Some(leader) = stage.coordinator()
    {
        let why = "What a majority has on disk is committed. Only heartbeats pass now.";
        recorder.did(usize::from(leader.node.0) - 1, format!("still leads in term {}", leader.term), why.to_owned());
    }
}

async fn do_it(recorder: &Recorder, stage: &Stage, act: Act, number: u64) {
    let index = |node: u16| usize::from(node) - 1;
    let (node, text) = match act {
        Act::Kill { node, .. } => {
            stage.kill(index(node));
            (node, format!("You kill node {node}."))
        }
        Act::Start { node, .. } => {
            if stage.look(index(node), |_| ()).is_none() {
                stage.start(index(node)).await;
            }
            (node, format!("You start node {node} again."))
        }
        Act::Load { node, load, .. } => {
            stage.set_load(index(node), load, 0.0);
            (node, format!("You give node {node} a load of {load:.2}."))
        }
        Act::Write { node, .. } => {
            stage.world.propose(index(node), number);
            (node, format!("You ask node {node} to write something."))
        }
        Act::CutOff { node, .. } => {
            for other in (0..usize::from(NODES)).filter(|other| *other != index(node)) {
                stage.world.set_cut(index(node), other, true);
            }
            (node, format!("You cut node {node} off."))
        }
        Act::Heal { .. } => {
            stage.world.heal_network();
            (1, "You heal all links.".to_owned())
        }
        Act::Lose { .. } | Act::Delay { .. } => return,
    };
    recorder.note(Kind::Act, node, None, None, text, String::new());
}

/// Pairs each step with the node states in effect after it.
pub fn states(steps: &[Step]) -> impl Iterator<Item = (&Step, &[Seen])> {
    let mut last: &[Seen] = &[];
    steps.iter().map(move |step| {
        if !step.nodes.is_empty() {
            last = &step.nodes;
        }
        (step, last)
    })
}

fn outcome(script: &Script, steps: &[Step]) -> Outcome {
    let good = |text: String| Outcome { text, is_bad: false };
    let bad = |text: String| Outcome { text, is_bad: true };
    let leaders = |nodes: &[Seen]| -> Vec<(usize, u64)> {
        nodes.iter().enumerate().filter_map(|(index, seen)| Some((index + 1, seen.leads?))).collect()
    };
    for (_, nodes) in states(steps) {
        let leaders = leaders(nodes);
        if let Some((_, term)) =
            leaders.iter().find(|(node, term)| leaders.iter().any(|other| other.0 != *node && other.1 == *term))
        {
            return bad(format!("Two leaders in term {term}"));
        }
    }
    let is_fault = |act: &&Act| matches!(act, Act::Kill { .. } | Act::CutOff { .. });
    let fault = script.acts.iter().filter(is_fault).map(Act::at).min().unwrap_or_default();
    let next = states(steps).find_map(|(step, nodes)| {
        let (node, _) = leaders(nodes).into_iter().find(|(_, term)| *term > 1)?;
        Some((node, step.at.saturating_sub(fault) as f64 / 1000.0))
    });
    let is_first_there = states(steps).last().is_some_and(|(_, nodes)| {
        nodes.first().is_some_and(|first| first.leads == Some(1) && !first.is_cut_off)
            && nodes.iter().skip(1).any(|node| node.is_up)
    });
    match next {
        Some((node, ms)) if ms < 500.0 => good(format!("Node {node} leads after {ms:.0} ms")),
        Some((node, ms)) => bad(format!("Node {node} leads only after {ms:.0} ms")),
        None if is_first_there => good("Node 1 leads all the time".to_owned()),
        None => bad("Nobody leads at the end".to_owned()),
    }
}
