//! What goes into the election and what comes out of it.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::{Load, LogPosition, MemberId, NodeId, Term};
use image_cloud_base::protocol::election::{
    Campaign, Cause, ElectionMessage, ElectionResult, Finding, Heartbeat, RoundId,
};
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time::Moment;

/// Raft as the election sees it: what the adapter reports whenever it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RaftView {
    /// The latest term that this node has seen.
    pub term: Term,
    /// The leader of that term, if this node knows that a majority confirmed it (itself included).
    pub leader: Option<NodeId>,
    /// Where this node's log ends.
    pub last_log: LogPosition,
    /// The voters, empty before the first start.
    pub voters: Vec<MemberId>,
    /// Entries known to be committed.
    pub commit: u64,
    /// Entries applied.
    pub applied: u64,
    /// Voters that granted the vote, while this node leads; empty where the library does not tell.
    pub votes: Vec<NodeId>,
    /// While this node leads: where each voter's log is known to match.
    pub matched: BTreeMap<MemberId, LogPosition>,
}

/// Everything that can happen to the election.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// Time passes (every 5 ms by default).
    Tick,
    /// Raft's state at this node has changed to this.
    Raft(RaftView),
    /// The present load and state of this node.
    Own {
        load: Load,
        /// A Failed node takes part in nothing: it drops its round and answers nothing.
        state: NodeState,
    },
    /// This node's failure detector (`core/liveness/`) takes a node for lost.
    Suspected {
        node: NodeId,
        /// How the loss showed.
        cause: Cause,
    },
    /// The failure detector takes that node for lost no longer.
    Trusted {
        /// The node that is heard again.
        node: NodeId,
    },
    /// A heartbeat of a peer. This node learns the peer's coordinator from it. It keeps the peer's load, to find a better coordinator (E4)
    /// and to record it if Raft elects by itself.
    Heartbeat(Heartbeat),
    /// The answer to a `StateSync` names this coordinator, which Raft has confirmed.
    Learned(Leadership),
    /// The answer to [`Effect::AskFinding`].
    Found {
        /// The round it was asked for.
        round: RoundId,
        /// The node that it is about.
        node: NodeId,
        /// What was found.
        finding: Finding,
    },
    /// A message of a peer.
    Received {
        /// The sender, in its present incarnation.
        from: MemberId,
        message: ElectionMessage,
    },
    /// A member refused this node because it is no member in its present incarnation.
    NotAMember,
    /// This node's data is an older copy of its own: it has forgotten votes and entries that it had confirmed.
    OldCopy {
        /// What happened and what to do, for people.
        why: String,
    },
    /// This node is to leave the membership. If it leads before the given time, it hands over.
    GiveUpLead {
        /// When it may lead again, if nobody has taken over.
        until: Moment,
    },
    /// For how long the log's disk has been working on a sync without finishing any; zero while nothing waits for it.
    Disk {
        /// How long.
        waits: Duration,
    },
    /// For how long no majority has confirmed an entry that this leader sent, less the time that sending its bytes may take. It is zero
    /// while no entry waits.
    Entries {
        /// How long.
        unconfirmed: Duration,
    },
    /// How long the last round trip to another node took.
    RoundTrip(Duration),
    /// [`Effect::HandOver`] was not begun, because the other node is not ready. If it was begun, [`Input::Raft`] shows whether it succeeds.
    HandOverRefused {
        /// The `term` of that effect.
        term: Term,
        /// Why, for people.
        why: String,
    },
    /// [`Effect::Campaign`] failed: Raft said no, or did not answer within 100 ms. A success shows only in [`Input::Raft`].
    CampaignRefused {
        /// The `term` of that effect.
        term: Term,
        /// Why, for people.
        why: String,
    },
}

/// Everything that the election may want done.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// Send a message to one peer.
    Send {
        /// To whom.
        to: NodeId,
        /// The message.
        message: ElectionMessage,
    },
    /// Find out by this node's own means whether that node is gone, and report [`Input::Found`] within 20 ms.
    AskFinding {
        /// For this round.
        round: RoundId,
        node: NodeId,
    },
    /// Ask Raft once to make this node leader. The election itself decides when to ask again.
    Campaign {
        /// How.
        campaign: Campaign,
        /// The term of this node before the campaign. [`Input::CampaignRefused`] must repeat it.
        term: Term,
        /// The leadership that was found vacant.
        vacancy: Option<Leadership>,
        /// For [`Campaign::Initialise`]: the first members.
        members: Vec<MemberId>,
    },
    /// As leader: hand over to a caught-up node.
    HandOver {
        /// To whom.
        to: MemberId,
        /// The term in which this node leads.
        term: Term,
        /// Why.
        cause: Cause,
        /// Whether to wait until the new leader has got the entries that are on their way to it. False if entries do not arrive.
        with_entries: bool,
    },
    /// This node has handed over: log and record it. A hand-over that is the last step of an election stands in [`Effect::Decided`]
    /// instead.
    HandedOver {
        /// The leadership that has ended.
        from: Leadership,
        /// Who leads now.
        to: NodeId,
        cause: Cause,
        /// How long it took.
        took: Duration,
    },
    /// Switch Raft's native elections on or off. At the start they are off.
    NativeElections(NativeElections),
    /// This node knows a coordinator: Raft confirmed it in the latest known term, and it is not suspected. This is repeated for the same
    /// leadership if the coordinator was suspected and is heard again.
    CoordinatorConfirmed(Leadership),
    /// No coordinator is known any more.
    CoordinatorLost,
    /// This node leads and hears no majority: send no appends and only one heartbeat a second, so that the others can elect another
    /// coordinator. Go on answering probes, questions and requests for votes.
    FallSilent,
    /// This node hears a majority again, or does not lead any longer: send appends and heartbeats as usual.
    SpeakAgain,
    /// This node has won an election, whose last step is done: print, log and record the result. Sent once, and only at the winner.
    Decided(ElectionResult),
    /// Raft did not confirm this node: log it.
    CampaignRefused {
        /// The term from which this node campaigned.
        term: Term,
        /// Why, for people.
        why: String,
    },
    /// The other node was not ready to take over, so this node goes on leading: log it.
    HandOverRefused {
        /// Who should have taken over.
        to: NodeId,
        /// The term in which this node leads.
        term: Term,
        /// Why, for people.
        why: String,
    },
    /// Tell the operator.
    Alarm(String),
    /// Tell people which nodes the first start waits for. Sent again when these nodes change.
    Waiting {
        /// Nodes that have not answered.
        missing: Vec<NodeId>,
    },
}

/// Whether Raft elects by itself, by randomised timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NativeElections {
    /// Raft makes a node leader only after [`Effect::Campaign`] or [`Effect::HandOver`].
    Off,
    /// Raft also elects after timeouts of its own.
    On,
}
