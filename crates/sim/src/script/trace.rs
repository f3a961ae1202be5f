//! Turns the nodes' messages and effects into lines of text, and drops or delays the messages that a script names.
//!
//! Nodes are passed by index, and printed by ID: index 0 is `n1`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use image_cloud_base::id::LogPosition;
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::election::{CampaignKind, CandidateStatus, ElectionMessage, ElectionResult};
use image_cloud_base::protocol::status::ElectedCoordinator;
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::election::ElectionEffect;
use image_cloud_core::failure_detector::FailureDetectorEffect;
use image_cloud_core::node_lifecycle::NodeRecoveryEffect;
use image_cloud_node::actor::node_core::NodeCoreEffect;
use image_cloud_node::raft::messages::{
    RaftRequestEnvelope, RaftRpcRequest, RaftRpcResponse, RequestVoteRequest, RequestVoteResponse,
};
use image_cloud_node::raft::types::log_position;

use crate::raft_cluster::{NetworkModel, SimMessage, SimMessageBody};
use crate::runtime::now;

#[derive(Default)]
pub struct Trace(Mutex<TraceState>);

#[derive(Default)]
struct TraceState {
    started_at: MonotonicTime,
    lines: Vec<TraceLine>,
    hides_messages: bool,
    /// Whether messages keep their random latency, instead of getting a fixed one per link.
    keeps_random_latency: bool,
    /// The running nodes. Messages to other nodes are not shown.
    running: BTreeSet<usize>,
    /// The faults by message kind, sender and receiver.
    faults: BTreeMap<(String, usize, usize), MessageFault>,
}

#[derive(Clone, Copy)]
enum MessageFault {
    Drop,
    Delay(Duration),
}

/// A line of the trace. Repeats of the same text are only counted.
struct TraceLine {
    first_time: Duration,
    text: String,
    count: usize,
}

impl TraceLine {
    fn format(self) -> String {
        let TraceLine { first_time, text, count } = self;
        let repeats = if count > 1 { format!(" ({count} times)") } else { String::new() };
        format!("{:>5}ms {text}{repeats}", first_time.as_millis())
    }
}

impl TraceState {
    fn add_line(&mut self, text: String) {
        match self.lines.iter_mut().find(|line| line.text == text) {
            Some(line) => line.count += 1,
            None => self.lines.push(TraceLine { first_time: now().since(self.started_at), text, count: 1 }),
        }
    }
}

impl Trace {
    /// Creates a trace that does not change the run.
    pub fn passive() -> Trace {
        Trace(Mutex::new(TraceState { keeps_random_latency: true, ..TraceState::default() }))
    }

    fn state(&self) -> MutexGuard<'_, TraceState> {
        self.0.lock().unwrap()
    }

    /// Discards the lines so far, and measures later times from now.
    pub fn restart_clock(&self) {
        self.take_lines();
        self.state().started_at = now();
    }

    pub fn show_messages(&self, is_shown: bool) {
        self.state().hides_messages = !is_shown;
    }

    pub fn set_running(&self, index: usize, is_running: bool) {
        let running = &mut self.state().running;
        if is_running {
            running.insert(index);
        } else {
            running.remove(&index);
        }
    }

    /// Drops all messages of this kind on a link.
    pub(super) fn drop_messages(&self, kind: &str, from: usize, to: usize) {
        self.state().faults.insert((kind.to_owned(), from, to), MessageFault::Drop);
    }

    /// Delays all messages of this kind on a link.
    pub(super) fn delay_messages(&self, kind: &str, from: usize, to: usize, delay: Duration) {
        self.state().faults.insert((kind.to_owned(), from, to), MessageFault::Delay(delay));
    }

    pub fn clear_faults(&self) {
        self.state().faults.clear();
    }

    pub fn record(&self, index: usize, effect: &NodeCoreEffect) {
        if let Some(text) = describe_effect(effect) {
            self.state().add_line(format!("n{} {text}", index + 1));
        }
    }

    pub fn take_lines(&self) -> Vec<String> {
        self.state().lines.drain(..).map(TraceLine::format).collect()
    }
}

impl NetworkModel for Trace {
    /// Traces the message. Returns its latency, or `None` to drop it.
    fn on_send(&self, message: &SimMessage) -> Option<Duration> {
        let SimMessage { from, to, body, is_cut, latency: random_latency, .. } = message;
        let mut state = self.state();
        // The numbers are arbitrary. They vary the latency by link and direction, to avoid simultaneous events.
        let fixed_latency = Duration::from_micros(800 + 90 * (from + 2 * to) as u64);
        let latency = match *random_latency {
            // The network has lost the message at random.
            None => None,
            Some(latency) if state.keeps_random_latency => Some(latency),
            Some(_) => Some(fixed_latency),
        };
        let Some(TracedMessage { kind, details }) = describe_message(body) else { return latency };

        let is_lost = *is_cut || latency.is_none();
        let fault =
            if is_lost { Some(MessageFault::Drop) } else { state.faults.get(&(kind.to_owned(), *from, *to)).copied() };
        let is_shown = !state.hides_messages && state.running.contains(to);
        if is_shown && let Some(details) = details {
            let fate = match fault {
                Some(MessageFault::Drop) => " [lost]",
                Some(MessageFault::Delay(_)) => " [delayed]",
                None => "",
            };
            state.add_line(format!("n{} -> n{} {kind}{details}{fate}", from + 1, to + 1));
        }
        match fault {
            Some(MessageFault::Drop) => None,
            Some(MessageFault::Delay(delay)) => Some(latency? + delay),
            None => latency,
        }
    }

    fn on_arrival(&self, _: &SimMessage, _: bool) {}
}

pub fn describe_leadership(ElectedCoordinator { node, term }: ElectedCoordinator) -> String {
    format!("n{node} in term {term}")
}

pub fn describe_log(LogPosition { term, length }: LogPosition) -> String {
    format!("log {length}@{term}")
}

fn describe_ranking(standings: &[CandidateStatus]) -> String {
    let entries: Vec<_> = standings.iter().map(|entry| format!("n{}={}", entry.member.node, entry.load)).collect();
    format!("ranking {}", entries.join(" "))
}

pub fn describe_election(result: &ElectionResult) -> String {
    let voters: Vec<_> = result.votes.iter().map(|node| format!("n{node}")).collect();
    let votes = if voters.is_empty() { "none".to_owned() } else { voters.join(" ") };
    let successor = result.handed_over_to.map(|node| format!(", then transferred to n{node}")).unwrap_or_default();
    let winner = describe_leadership(result.coordinator);
    let ranking = describe_ranking(&result.standings);
    format!("{winner}: {}; {ranking}, votes {votes}{successor}", result.cause)
}

/// A message that a script can drop or delay by naming its kind.
struct TracedMessage {
    kind: &'static str,
    /// The text that follows the kind in the trace, including its separator. `None` if the message is hidden.
    details: Option<String>,
}

impl TracedMessage {
    fn shown(kind: &'static str, details: String) -> Self {
        TracedMessage { kind, details: Some(details) }
    }

    /// A message that is too frequent to show.
    fn hidden(kind: &'static str) -> Self {
        TracedMessage { kind, details: None }
    }
}

/// Describes a message, or returns `None` if scripts have no name for its kind.
fn describe_message(body: &SimMessageBody) -> Option<TracedMessage> {
    Some(match body {
        SimMessageBody::Heartbeat(_) => TracedMessage::hidden("Heartbeat"),
        SimMessageBody::StateSync => TracedMessage::hidden("StateSync"),
        SimMessageBody::Forwarded => return None,
        SimMessageBody::Election(message) => {
            let (kind, details) = describe_election_message(message);
            TracedMessage::shown(kind, details)
        }
        SimMessageBody::Request(bytes) => match decode_request(bytes)? {
            RaftRpcRequest::Append(append) if append.entries.is_empty() => TracedMessage::hidden("RaftHeartbeat"),
            RaftRpcRequest::Append(_) => TracedMessage::hidden("AppendEntries"),
            RaftRpcRequest::Vote(vote) => TracedMessage::shown("RequestVote", describe_vote_request(&vote)),
            RaftRpcRequest::PreVote(vote) => TracedMessage::shown("RequestPreVote", describe_vote_request(&vote)),
            RaftRpcRequest::Transfer(transfer) => {
                TracedMessage::shown("TransferLeader", format!(": to n{}", transfer.to.node))
            }
            _ => return None,
        },
        SimMessageBody::Response(bytes, response) => match (decode_request(bytes)?, codec::decode(response).ok()?) {
            (RaftRpcRequest::Vote(request), RaftRpcResponse::Vote(vote)) => {
                TracedMessage::shown("Vote", describe_vote(&request, &vote))
            }
            (RaftRpcRequest::PreVote(request), RaftRpcResponse::Vote(vote)) => {
                TracedMessage::shown("PreVote", describe_vote(&request, &vote))
            }
            _ => return None,
        },
    })
}

fn decode_request(bytes: &[u8]) -> Option<RaftRpcRequest> {
    codec::decode::<RaftRequestEnvelope>(bytes).ok().map(|envelope| envelope.request)
}

fn describe_vote_request(request: &RequestVoteRequest) -> String {
    format!(": term {}, {}", request.vote.leader_id().term, describe_log(log_position(request.last_log)))
}

fn describe_vote(request: &RequestVoteRequest, response: &RequestVoteResponse) -> String {
    let term = request.vote.leader_id().term;
    let voters_vote = response.vote.leader_id();
    let decision = if response.is_granted {
        "granted".to_owned()
    } else if voters_vote.term >= term && voters_vote != request.vote.leader_id() {
        format!("rejected, already voted for n{} in term {}", voters_vote.voted_for.node, voters_vote.term)
    } else if response.last_log > request.last_log {
        format!("rejected, own {} is newer", describe_log(log_position(response.last_log)))
    } else {
        "rejected, the leader's lease has not expired".to_owned()
    };
    format!(": term {term} {decision}")
}

fn describe_election_message(message: &ElectionMessage) -> (&'static str, String) {
    match message {
        ElectionMessage::LoadQuery { vacancy, .. } => {
            let question = vacancy.map(|vacancy| format!(": is {} gone?", describe_leadership(vacancy)));
            ("LoadQuery", question.unwrap_or_default())
        }
        ElectionMessage::LoadResponse { standing: CandidateStatus { load, last_log, state, finding, .. }, .. } => {
            ("LoadResponse", format!(": load {load}, {}, {state:?}, verdict {finding:?}", describe_log(*last_log)))
        }
        ElectionMessage::Election { standings, .. } => ("Election", format!(": {}", describe_ranking(standings))),
        ElectionMessage::Ok { .. } => ("Ok", String::new()),
        ElectionMessage::Coordinator { leadership, .. } => ("Coordinator", format!(": term {}", leadership.term)),
        ElectionMessage::HandingOver { .. } => ("HandingOver", String::new()),
    }
}

fn describe_effect(effect: &NodeCoreEffect) -> Option<String> {
    use NodeCoreEffect::{Election, Liveness, Recovery};
    Some(match effect {
        Liveness(FailureDetectorEffect::Suspected { node, cause }) => format!("suspects n{node}: {cause}"),
        Liveness(FailureDetectorEffect::Trusted { node }) => format!("trusts n{node} again"),
        Election(ElectionEffect::Campaign { campaign, .. }) => match campaign {
            CampaignKind::Initialise => "initializes the cluster",
            CampaignKind::AgreedDeath => "campaigns without waiting for the lease",
            CampaignKind::PreVote => "campaigns with a pre-vote",
        }
        .to_owned(),
        Election(ElectionEffect::CampaignRefused { why, .. }) => format!("cannot campaign: {why}"),
        Election(ElectionEffect::Decided(result)) => format!("reports {}", describe_election(result)),
        Election(ElectionEffect::CoordinatorConfirmed(leader)) => format!("accepts {}", describe_leadership(*leader)),
        Election(ElectionEffect::HandOver { to, cause, .. }) => {
            format!("transfers leadership to n{}: {cause}", to.node)
        }
        Election(ElectionEffect::HandOverRefused { why, .. }) => format!("cannot transfer leadership: {why}"),
        Election(ElectionEffect::NativeElections(toggle)) => format!("turns Raft's own elections {toggle:?}"),
        Election(ElectionEffect::FallSilent) => "mutes itself".to_owned(),
        Election(ElectionEffect::SpeakAgain) => "unmutes itself".to_owned(),
        Election(ElectionEffect::Alarm(text)) => format!("raises an alarm: {text}"),
        Election(ElectionEffect::Waiting { missing }) => {
            format!("waits for{}", missing.iter().map(|node| format!(" n{node}")).collect::<Vec<_>>().concat())
        }
        Recovery(NodeRecoveryEffect::StateChanged { to, why, .. }) => format!("is {to:?}: {why}"),
        Recovery(NodeRecoveryEffect::AskStateSync { peer, applied, .. }) => {
            format!("sends StateSync to n{peer}: {applied} entries applied")
        }
        Recovery(NodeRecoveryEffect::Adopt(response)) => format!("must catch up to entry {}", response.commit),
        Recovery(NodeRecoveryEffect::Recovered { from: Some(from), entries: entries @ 1.., .. }) => {
            format!("has synced with n{from}; entries received: {entries}")
        }
        _ => return None,
    })
}
