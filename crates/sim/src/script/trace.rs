//! Turns the nodes' messages and effects into lines of text, and drops or delays the messages that a script names.
//!
//! Nodes are passed by index, and printed by ID: index 0 is `n1`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use image_cloud_core::election::ElectionEffect;
use image_cloud_core::failure_detector::FailureDetectorEffect;
use image_cloud_core::node_lifecycle::NodeLifecycleEffect;
use image_cloud_node::actor::node_core::NodeCoreEffect;
use image_cloud_node::raft::messages::{
    RaftRequestEnvelope, RaftRpcRequest, RaftRpcResponse, RequestVoteRequest, RequestVoteResponse,
};
use image_cloud_node::raft::types::log_position;
use image_cloud_protocol::codec;
use image_cloud_protocol::election::{CampaignKind, ElectionResult};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::message_summary::{
    Endpoint, MessageSummary, describe_catch_up, describe_leadership, describe_log, describe_ranking,
};
use image_cloud_protocol::time::MonotonicTime;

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

/// What happens to a message. Each duration is the total latency.
enum Delivery {
    OnTime(Duration),
    Delayed(Duration),
    Lost,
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
    /// Returns the latency before the script's faults apply, or `None` if the network has lost the message at random.
    fn base_latency(&self, message: &SimMessage) -> Option<Duration> {
        let random_latency = message.latency?;
        // The numbers are arbitrary. They vary the latency by link and direction, to avoid simultaneous events.
        let fixed_latency = Duration::from_micros(800 + 90 * (message.from + 2 * message.to) as u64);
        Some(if self.keeps_random_latency { random_latency } else { fixed_latency })
    }

    fn delivery_of(&self, message: &SimMessage, kind: &str) -> Delivery {
        if message.is_cut {
            return Delivery::Lost;
        }
        let Some(latency) = self.base_latency(message) else { return Delivery::Lost };
        match self.faults.get(&(kind.to_owned(), message.from, message.to)) {
            Some(MessageFault::Drop) => Delivery::Lost,
            Some(MessageFault::Delay(delay)) => Delivery::Delayed(latency + *delay),
            None => Delivery::OnTime(latency),
        }
    }

    fn add_line(&mut self, text: String) {
        match self.lines.iter_mut().find(|line| line.text == text) {
            Some(line) => line.count += 1,
            None => self.lines.push(TraceLine { first_time: now().since(self.started_at), text, count: 1 }),
        }
    }
}

impl Trace {
    /// Creates a trace that only observes: messages keep their random latency, so tracing does not change the run.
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
        let mut state = self.state();
        let Some(TracedMessage { summary, is_hidden }) = describe_message(&message.body) else {
            return state.base_latency(message);
        };
        let (latency, suffix) = match state.delivery_of(message, summary.name) {
            Delivery::OnTime(latency) => (Some(latency), ""),
            Delivery::Delayed(latency) => (Some(latency), " [delayed]"),
            Delivery::Lost => (None, " [lost]"),
        };

        let is_shown = !is_hidden && !state.hides_messages && state.running.contains(&message.to);
        if is_shown {
            let line = summary.line(endpoint(message.from), endpoint(message.to));
            state.add_line(line + suffix);
        }
        latency
    }

    /// Does nothing, because messages are traced when they are sent.
    fn on_arrival(&self, _message: &SimMessage, _is_received: bool) {}
}

fn endpoint(index: usize) -> Endpoint<'static> {
    Endpoint::Node(NodeId(index as u16 + 1))
}

pub fn describe_election(result: &ElectionResult) -> String {
    let voters: Vec<_> = result.votes.iter().map(|node| format!("n{node}")).collect();
    let votes = if voters.is_empty() { "none".to_owned() } else { voters.join(" ") };
    let successor = result.transferred_to.map(|node| format!(", then transferred to n{node}")).unwrap_or_default();
    let winner = describe_leadership(result.coordinator);
    let ranking = describe_ranking(&result.standings);
    format!("{winner}: {}; {ranking}, votes {votes}{successor}", result.cause)
}

/// A message that a script can drop or delay by naming its kind.
struct TracedMessage {
    summary: MessageSummary,
    is_hidden: bool,
}

impl TracedMessage {
    fn shown(kind: &'static str, details: String) -> Self {
        TracedMessage { summary: MessageSummary::new(kind, details), is_hidden: false }
    }

    /// A message that is too frequent to show.
    fn hidden(kind: &'static str) -> Self {
        TracedMessage { summary: MessageSummary::new(kind, String::new()), is_hidden: true }
    }
}

/// Describes a message, or returns `None` if scripts have no name for its kind.
fn describe_message(body: &SimMessageBody) -> Option<TracedMessage> {
    Some(match body {
        SimMessageBody::Heartbeat(_) => TracedMessage::hidden("Heartbeat"),
        SimMessageBody::StateSync => TracedMessage::hidden("StateSync"),
        SimMessageBody::Forwarded => return None,
        SimMessageBody::Election(message) => {
            TracedMessage { summary: MessageSummary::from(message.as_ref()), is_hidden: false }
        }
        SimMessageBody::Request(bytes) => match decode_request(bytes)? {
            RaftRpcRequest::Append(append) if append.entries.is_empty() => TracedMessage::hidden("RaftHeartbeat"),
            RaftRpcRequest::Append(_) => TracedMessage::hidden("AppendEntries"),
            RaftRpcRequest::Vote(vote) => TracedMessage::shown("RequestVote", describe_vote_request(&vote)),
            RaftRpcRequest::PreVote(vote) => TracedMessage::shown("RequestPreVote", describe_vote_request(&vote)),
            RaftRpcRequest::Transfer(transfer) => {
                TracedMessage::shown("TransferLeader", format!("to n{}", transfer.to.node))
            }
            _ => return None,
        },
        SimMessageBody::Response(request_bytes, response_bytes) => describe_response(request_bytes, response_bytes)?,
    })
}

/// Describes the response to a vote or pre-vote request. Other responses are not traced.
fn describe_response(request_bytes: &[u8], response_bytes: &[u8]) -> Option<TracedMessage> {
    let request = decode_request(request_bytes)?;
    let Ok(RaftRpcResponse::Vote(response)) = codec::decode::<RaftRpcResponse>(response_bytes) else { return None };
    match request {
        RaftRpcRequest::Vote(request) => Some(TracedMessage::shown("Vote", describe_vote(&request, &response))),
        RaftRpcRequest::PreVote(request) => Some(TracedMessage::shown("PreVote", describe_vote(&request, &response))),
        _ => None,
    }
}

fn decode_request(bytes: &[u8]) -> Option<RaftRpcRequest> {
    codec::decode::<RaftRequestEnvelope>(bytes).ok().map(|envelope| envelope.request)
}

fn describe_vote_request(request: &RequestVoteRequest) -> String {
    format!("term {}, {}", request.vote.leader_id().term, describe_log(log_position(request.last_log)))
}

fn describe_vote(request: &RequestVoteRequest, response: &RequestVoteResponse) -> String {
    // In openraft, the `leader_id` of a vote is its term and its candidate.
    let requested_vote = request.vote.leader_id();
    let term = requested_vote.term;
    let cast_vote = response.vote.leader_id();
    let decision = if response.is_granted {
        "granted".to_owned()
    } else if cast_vote.term >= term && cast_vote != requested_vote {
        format!("rejected, already voted for n{} in term {}", cast_vote.voted_for.node, cast_vote.term)
    } else if response.last_log > request.last_log {
        format!("rejected, own {} is newer", describe_log(log_position(response.last_log)))
    } else {
        "rejected, the leader's lease has not expired".to_owned()
    };
    format!("term {term} {decision}")
}

fn describe_effect(effect: &NodeCoreEffect) -> Option<String> {
    use NodeCoreEffect::{Detector, Election, Lifecycle};
    Some(match effect {
        Detector(FailureDetectorEffect::Suspected { node, cause }) => format!("suspects n{node}: {cause}"),
        Detector(FailureDetectorEffect::Trusted { node }) => format!("trusts n{node} again"),
        Election(ElectionEffect::Campaign { campaign, .. }) => match campaign {
            CampaignKind::Initialise => "initializes the cluster",
            CampaignKind::AgreedDeath => "campaigns without waiting for the lease",
            CampaignKind::PreVote => "campaigns with a pre-vote",
        }
        .to_owned(),
        Election(ElectionEffect::CampaignRefused { why, .. }) => format!("cannot campaign: {why}"),
        Election(ElectionEffect::Decided(result)) => format!("reports {}", describe_election(result)),
        Election(ElectionEffect::CoordinatorConfirmed(leader)) => format!("accepts {}", describe_leadership(*leader)),
        Election(ElectionEffect::Transfer { to, cause, .. }) => {
            format!("transfers leadership to n{}: {cause}", to.node)
        }
        Election(ElectionEffect::TransferRefused { why, .. }) => format!("cannot transfer leadership: {why}"),
        Election(ElectionEffect::NativeElections(toggle)) => format!("turns Raft's own elections {toggle:?}"),
        Election(ElectionEffect::Mute) => "mutes itself".to_owned(),
        Election(ElectionEffect::Unmute) => "unmutes itself".to_owned(),
        Election(ElectionEffect::Alarm(text)) => format!("raises an alarm: {text}"),
        Election(ElectionEffect::Waiting { missing }) => {
            format!("waits for{}", missing.iter().map(|node| format!(" n{node}")).collect::<Vec<_>>().concat())
        }
        Lifecycle(NodeLifecycleEffect::StateChanged { to, why, .. }) => format!("is {to:?}: {why}"),
        Lifecycle(NodeLifecycleEffect::AskStateSync { peer, applied, .. }) => {
            format!("sends StateSync to n{peer}: {applied} entries applied")
        }
        Lifecycle(NodeLifecycleEffect::Adopt(response)) => format!("must {}", describe_catch_up(response)),
        Lifecycle(NodeLifecycleEffect::Recovered { from: Some(from), entries, .. }) if *entries > 0 => {
            format!("has synced with n{from}; entries received: {entries}")
        }
        _ => return None,
    })
}
