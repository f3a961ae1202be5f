//! Polls a running cluster while a page is open and retains one minute of history. All pages share one poller, so extra
//! pages add no load on the nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::status::{Leadership, NodeState, NodeStatus, RaftRole};
use image_cloud_base::time::{Moment, now, unix_millis};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::frame::{Figures, Frame, Scene, Seen};
use super::history::{News, Recent, Sentence};
use super::request_stats::Answers;
use crate::Cluster;
use crate::observe::{Look, NodeOverview, Observer, Overview, describe};

const EVERY: Duration = Duration::from_millis(500);
/// A page that has sent no request for this long is considered closed. Browsers throttle background pages to one
/// request per second.
const CLOSED_AFTER: Duration = Duration::from_secs(5);
/// History capacity.
const FRAMES: usize = 125;
const EVENTS: usize = 100;
/// A node is considered live if a peer had contact with it within this window, even if this process cannot reach it.
const JUST_HEARD_MS: u64 = 300;
/// A network link is considered cut after this long without a heartbeat.
const NOT_HEARD_MS: u64 = 1500;
/// The number of polls over which job throughput is averaged.
const RATE_LOOKS: usize = 5;

/// The poller and one-minute history of a running cluster.
#[derive(Debug, Default)]
pub struct Watch {
    recent: Mutex<Recent>,
    asked: Mutex<Moment>,
    wake: Notify,
}

impl Watch {
    fn recent(&self) -> MutexGuard<'_, Recent> {
        self.recent.lock()
    }

    /// Returns the frames after `after`. Each call keeps [`run`](Self::run) polling.
    pub fn news(&self, after: u64) -> News {
        *self.asked.lock() = now();
        self.wake.notify_one();
        self.recent().after(after)
    }

    pub fn last(&self) -> Option<Frame> {
        self.recent().last().cloned()
    }

    /// Adds an event with the current timestamp.
    pub fn tell(&self, text: String) {
        self.recent().tell([Sentence { at: unix_millis(), text }], EVENTS);
    }

    /// Polls the cluster while a page is open. Never returns; drop the future to stop it.
    pub async fn run(self: Arc<Self>, cluster: Cluster, answers: Option<Answers>) {
        let mut looker = Looker { observer: Observer::new(cluster.clone()), cluster, answers, known: Known::default() };
        let mut ticks = tokio::time::interval(EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            self.wake.notified().await;
            while now().since(*self.asked.lock()) < CLOSED_AFTER {
                ticks.tick().await;
                let (frame, events) = looker.look().await;
                let mut recent = self.recent();
                recent.tell(events, EVENTS);
                recent.push(frame, FRAMES);
            }
        }
    }
}

struct Looker {
    observer: Observer,
    cluster: Cluster,
    answers: Option<Answers>,
    known: Known,
}

/// State carried between polls.
#[derive(Default)]
struct Known {
    heard: Option<u64>,
    coordinator: Option<Leadership>,
    election: Option<ElectionResult>,
    /// Recent samples of each node's completed job count.
    done: BTreeMap<NodeId, VecDeque<(Moment, u64)>>,
    answering: BTreeSet<NodeId>,
}

impl Looker {
    async fn look(&mut self) -> (Frame, Vec<Sentence>) {
        let Look { overview, events, .. } = self.observer.look().await;
        let (at, moment) = (unix_millis(), now());
        let mut told: Vec<Sentence> = events
            .iter()
            .filter_map(|event| Some(Sentence { at: event.at_unix_ms, text: describe::told(event)? }))
            .collect();
        told.extend(self.known.gone_silent(&overview).map(|text| Sentence { at, text }));
        self.known.coordinator = overview.coordinator.or(self.known.coordinator);
        for event in events {
            if let EventKind::Elected(result) = event.what
                && Some(result.coordinator) == self.known.coordinator
            {
                self.known.election = Some(result);
            }
        }
        // A restart clears the winner's event history, so fall back to the ledger's record of the election.
        let is_explained = self.known.election.as_ref().map(|result| result.coordinator) == self.known.coordinator;
        if overview.coordinator.is_some() && !is_explained {
            let elections = self.cluster.elections().await.unwrap_or_default();
            let found = elections.into_iter().find(|result| Some(result.coordinator) == self.known.coordinator);
            self.known.election = found.or(self.known.election.take());
        }
        if overview.nodes.iter().any(|row| row.answers) {
            self.known.heard = Some(at);
        }
        let nodes: Vec<Seen> = overview.nodes.iter().map(|row| self.known.seen(row, &overview, moment)).collect();
        let figures = match &self.answers {
            Some(answers) => answers.figures(),
            None => figures(&overview, &nodes),
        };
        let scene = Scene {
            at,
            heard: self.known.heard,
            nodes,
            coordinator: overview.coordinator,
            last: self.known.coordinator,
            election: self.known.election.clone(),
            figures: Some(figures),
            refusal: self.cluster.refusal().map(|refusal| refusal.to_string()),
            problems: overview
                .cut_off()
                .chain(overview.warnings())
                .map(|what| what.replacen("node", "Node", 1) + ".")
                .collect(),
        };
        (Frame::of(scene), told)
    }
}

impl Known {
    /// Returns a message for each node that has become unreachable since the last poll.
    fn gone_silent(&mut self, overview: &Overview) -> impl Iterator<Item = String> {
        let answering = overview.nodes.iter().filter(|row| row.answers).filter_map(|row| row.node).collect();
        let before = std::mem::replace(&mut self.answering, answering);
        let gone: Vec<NodeId> = before.difference(&self.answering).copied().collect();
        gone.into_iter().map(|node| format!("Node {node} does not answer any more."))
    }

    fn seen(&mut self, row: &NodeOverview, overview: &Overview, at: Moment) -> Seen {
        let Some(status) = &row.status else {
            let is_heard = row.last_seen_ms.is_some_and(|age| age < JUST_HEARD_MS);
            return Seen { node: row.node, is_heard, load: None, ..Seen::default() };
        };
        // Only active members are expected to exchange heartbeats.
        let takes_part =
            |status: &NodeStatus| status.state == NodeState::Active && !status.stands_by && !status.is_outsider;
        let statuses = || overview.nodes.iter().filter_map(|row| row.status.as_ref());
        let silent = status.peers.iter().filter(|peer| {
            takes_part(status)
                && peer.last_seen_ms.is_some_and(|age| age > NOT_HEARD_MS)
                && statuses().any(|other| other.node == peer.node && takes_part(other))
        });
        let cut = status.faults.iter().filter(|fault| fault.is_cut()).map(|fault| fault.peer);
        let slow = status.faults.iter().filter(|fault| fault.delay_ms > 0 || fault.loss > 0.0).map(|fault| fault.peer);
        Seen {
            node: row.node,
            state: Some(status.state),
            is_heard: false,
            stands_by: status.stands_by,
            is_outsider: status.is_outsider || status.role == RaftRole::Learner,
            leads: status.role == RaftRole::Leader,
            is_without_quorum: status.without_quorum_ms.is_some(),
            load: Some(status.load),
            jobs_per_s: self.rate(status, at),
            term: Some(status.term),
            lag: row.lag,
            cut: cut.chain(silent.map(|peer| peer.node)).collect(),
            slow: slow.collect(),
        }
    }

    fn rate(&mut self, status: &NodeStatus, at: Moment) -> Option<f64> {
        let looks = self.done.entry(status.node).or_default();
        // The counter resets when a node restarts.
        if looks.back().is_some_and(|(_, done)| *done > status.jobs_done) {
            looks.clear();
        }
        looks.push_back((at, status.jobs_done));
        if looks.len() > RATE_LOOKS {
            looks.pop_front();
        }
        let (first, before) = looks.front()?;
        let seconds = at.since(*first).as_secs_f64();
        (seconds > 0.0).then(|| (status.jobs_done - before) as f64 / seconds)
    }
}

/// Estimates the metrics from the nodes' statuses. By Little's law, mean latency is the number of jobs in flight
/// divided by the throughput.
fn figures(overview: &Overview, nodes: &[Seen]) -> Figures {
    let statuses = overview.nodes.iter().filter_map(|row| row.status.as_ref());
    let present: f64 = statuses.map(|status| f64::from(status.load) * f64::from(status.workers)).sum();
    let per_s: f64 = nodes.iter().filter_map(|seen| seen.jobs_per_s).sum();
    let typical_ms = (per_s > 0.0).then(|| present / per_s * 1000.0);
    Figures { per_s, typical_ms, ..Figures::default() }
}
