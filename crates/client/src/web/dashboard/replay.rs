//! Converts a recorded run to frames, which the page replays like a live cluster. [`Recorded::read`] does the I/O, and
//! [`play`] is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::event::{Event, EventKind};
use image_cloud_base::protocol::network_faults::LinkFault;
use image_cloud_base::protocol::status::{Leadership, NodeState};
use serde::Deserialize;

use super::frame::{Figures, Frame, Scene, Seen};
use super::history::{Recent, Sentence};
use super::told_of;
use crate::observe::describe;

const REPORT: &str = "report.json";
const EVENTS: &str = "events.jsonl";
/// The supported report schema version.
const SCHEMA_VERSION: u64 = 1;
/// The interval between frames when there are no events. It is increased for runs that would exceed `FRAMES`.
const STEP_MS: u64 = 250;
const FRAMES: u64 = 4000;

/// An error from loading a recorded run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(
        "{} has no recorded run: name a directory with {REPORT}; `demo` writes one into runs/, a tour or a lesson does not",
        .0.display()
    )]
    NotFound(PathBuf),
    #[error("cannot read {}: {source}", .path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("{} is damaged: {why}; `demo` records a new run", .path.display())]
    Damaged { path: PathBuf, why: String },
    #[error("{} has the format {found}, and this program reads {SCHEMA_VERSION}: use the program that recorded it", .path.display())]
    OtherFormat { path: PathBuf, found: String },
}

/// The subset of the report needed for replay.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Report {
    run: Run,
    #[serde(default)]
    story: Vec<String>,
    nodes: Vec<Node>,
    timeline: Vec<Second>,
}

#[derive(Clone, Debug, Default, Deserialize)]
struct Run {
    id: String,
    started_unix_ms: u64,
}

#[derive(Clone, Debug, Deserialize)]
struct Node {
    node: NodeId,
}

#[derive(Clone, Debug, Deserialize)]
struct Second {
    t: u64,
    completed: u64,
    failed: u64,
    by_node: BTreeMap<NodeId, u64>,
    p50: Option<f64>,
    p99: Option<f64>,
}

#[derive(Clone, Debug)]
pub struct Recorded {
    pub id: String,
    /// The run summary.
    pub story: Vec<String>,
    /// All frames and events of the run.
    pub recent: Recent,
}

impl Recorded {
    /// Loads a run directory.
    ///
    /// # Errors
    /// Fails if the directory contains no run, or if a file is corrupt or has an unsupported schema version.
    pub fn read(directory: &Path) -> Result<Recorded, RunError> {
        let text = |name: &str| {
            let path = directory.join(name);
            match fs::read_to_string(&path) {
                Ok(text) => Ok((path, text)),
                Err(error) if error.kind() == ErrorKind::NotFound && name == REPORT => {
                    Err(RunError::NotFound(directory.to_owned()))
                }
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => {
                    Err(RunError::Damaged { path, why: error.to_string() })
                }
                Err(source) => Err(RunError::File { path, source }),
            }
        };
        let (path, report) = text(REPORT)?;
        let damaged = |path: &Path, why: String| RunError::Damaged { path: path.to_owned(), why };
        let report: serde_json::Value =
            serde_json::from_str(&report).map_err(|error| damaged(&path, error.to_string()))?;
        let version = &report["schema_version"];
        if version.as_u64() != Some(SCHEMA_VERSION) {
            return Err(RunError::OtherFormat { path, found: version.to_string() });
        }
        let report: Report = serde_json::from_value(report).map_err(|error| damaged(&path, error.to_string()))?;
        let (path, lines) = text(EVENTS)?;
        let event = |(number, line): (usize, &str)| {
            serde_json::from_str(line).map_err(|error| damaged(&path, format!("line {}: {error}", number + 1)))
        };
        let events: Vec<Event> = lines.lines().enumerate().map(event).collect::<Result<_, _>>()?;
        let recent = play(&report, events);
        let story = told_of(report.story, directory);
        Ok(Recorded { id: report.run.id, story, recent })
    }
}

/// A node's state, reconstructed from its events so far.
#[derive(Default)]
struct Track {
    /// The sequence number of its last event.
    last: u64,
    state: Option<NodeState>,
    seen: Seen,
    faults: Vec<LinkFault>,
}

/// Converts a run to frames.
pub fn play(report: &Report, mut events: Vec<Event>) -> Recent {
    events.sort_by_key(|event| (event.at_unix_ms, event.node, event.seq));
    let load_began = report.run.started_unix_ms;
    let last = report.timeline.last().map_or(0, |second| second.t.saturating_mul(1000).saturating_add(999));
    let load_ended = load_began.saturating_add(last);
    let begin = events.first().map_or(load_began, |event| event.at_unix_ms.min(load_began));
    let end = events.last().map_or(load_ended, |event| event.at_unix_ms.max(load_ended));
    let step = STEP_MS.max((end - begin) / FRAMES);
    let told = |event: &Event| Some(Sentence { at: event.at_unix_ms, text: describe::told(event)? });
    let mut recent = Recent::default();
    recent.tell(events.iter().filter_map(told), FRAMES as usize);
    // Give each event its own frame, so that the user can step to it.
    let happened = events.iter().filter(|event| told(event).is_some()).map(|event| event.at_unix_ms);
    let moments: BTreeSet<u64> =
        (begin..=end).step_by(step as usize).chain(happened.take(FRAMES as usize)).chain([end]).collect();

    let mut nodes: BTreeMap<NodeId, Track> = report.nodes.iter().map(|row| (row.node, Track::default())).collect();
    let (mut coordinator, mut election): (Option<Leadership>, Option<ElectionResult>) = (None, None);
    let mut remaining = &events[..];
    for at in moments {
        while let Some((event, later)) = remaining.split_first().filter(|(event, _)| event.at_unix_ms <= at) {
            remaining = later;
            if let EventKind::Elected(result) = &event.what
                && result.coordinator.is_later_than(coordinator)
            {
                // A killed coordinator emits no event, so infer its failure from its successor's election.
                if let Some(lost) =
                    result.vacancy.filter(|lost| !result.cause.is_hand_over() && lost.node != event.node)
                    && let Some(track) = nodes.get_mut(&lost.node)
                {
                    // Sequence numbers reset on restart. If the node's next event does not have a higher number, the
                    // node was killed and is down until that event.
                    let next = later.iter().find(|event| event.node == lost.node);
                    if next.is_none_or(|next| next.seq <= track.last) {
                        *track = Track::default();
                    }
                }
                (coordinator, election) = (Some(result.coordinator), Some(result.clone()));
            }
            nodes.entry(event.node).or_default().take(event);
        }
        let second = at.checked_sub(load_began).map(|since| since / 1000);
        let second = second.and_then(|second| report.timeline.iter().find(|row| row.t == second));
        let seen = |(node, track): (&NodeId, &Track)| track.seen(*node, coordinator, second);
        recent.push(
            Frame::of(Scene {
                at,
                heard: Some(at),
                nodes: nodes.iter().map(seen).collect(),
                coordinator,
                last: coordinator,
                election: election.clone(),
                figures: second.map(Second::figures),
                refusal: None,
                problems: Vec::new(),
            }),
            usize::MAX,
        );
    }
    recent
}

impl Track {
    fn take(&mut self, event: &Event) {
        self.last = event.seq;
        self.state = Some(event.state);
        self.seen.term = Some(event.term);
        match &event.what {
            EventKind::StateChanged { to, .. } => self.state = Some(*to),
            EventKind::LinkFaults { faults } => self.faults.clone_from(faults),
            EventKind::Elected(_) => self.seen.leads = true,
            EventKind::CoordinatorKnown { coordinator } => self.seen.leads = coordinator.node == event.node,
            EventKind::HandedOver { .. } => self.seen.leads = false,
            _ => {}
        }
    }

    fn seen(&self, node: NodeId, coordinator: Option<Leadership>, second: Option<&Second>) -> Seen {
        let peers = |condition: fn(&LinkFault) -> bool| {
            self.faults.iter().filter(|fault| condition(fault)).map(|fault| fault.peer).collect()
        };
        Seen {
            node: Some(node),
            state: self.state,
            leads: self.seen.leads && coordinator.is_some(),
            jobs_per_s: second.map(|second| second.by_node.get(&node).copied().unwrap_or_default() as f64),
            cut: peers(|fault| fault.is_cut()),
            slow: peers(|fault| fault.delay_ms > 0 || fault.loss > 0.0),
            ..self.seen.clone()
        }
    }
}

impl Second {
    fn figures(&self) -> Figures {
        Figures {
            per_s: self.completed as f64,
            failed_per_s: self.failed as f64,
            typical_ms: self.p50,
            slow_ms: self.p99,
        }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::Term;
    use image_cloud_base::protocol::election::Cause;

    use super::*;

    fn event(seq: u64, at_unix_ms: u64, node: u16, what: EventKind) -> Event {
        Event { seq, at_unix_ms, node: NodeId(node), term: Term(1), state: NodeState::Active, what }
    }

    fn elected(node: u16, term: u64, vacancy: Option<Leadership>) -> EventKind {
        EventKind::Elected(ElectionResult {
            coordinator: Leadership { term: Term(term), node: NodeId(node) },
            vacancy,
            caller: None,
            cause: if vacancy.is_some() { Cause::Silence } else { Cause::FirstStart },
            standings: Vec::new(),
            campaign: None,
            votes: Vec::new(),
            voters: 3,
            took_micros: 1000,
            handed_over_to: None,
        })
    }

    /// Node 1 is killed and restarted. Node 2 keeps running but is falsely suspected because the machine is busy.
    #[test]
    fn a_killed_node_is_away_until_its_next_event() {
        let active =
            || EventKind::StateChanged { from: NodeState::Recovering, to: NodeState::Active, why: String::new() };
        let lost = |node, term| Some(Leadership { term: Term(term), node: NodeId(node) });
        let events = vec![
            event(1, 1000, 2, active()),
            event(1, 1000, 3, active()),
            event(5, 1000, 1, elected(1, 1, None)),
            event(2, 5000, 2, elected(2, 2, lost(1, 1))),
            event(1, 8000, 1, active()),
            event(2, 9000, 3, elected(3, 3, lost(2, 2))),
            event(3, 9500, 2, active()),
        ];
        let recent = play(&Report::default(), events);
        let frames = recent.after(0).frames;
        let words = |at: u64| -> Vec<&str> {
            let frame = frames.iter().rev().find(|frame| frame.at <= at).unwrap();
            frame.nodes.iter().map(|node| node.word).collect()
        };
        assert_eq!(words(4000), ["leads", "active", "active"]);
        assert_eq!(words(5000), ["no answer", "leads", "active"]);
        assert_eq!(words(8000), ["active", "leads", "active"]);
        assert_eq!(words(9000), ["active", "active", "leads"]);
    }
}
