//! The load-based Bully election nominates a coordinator, and Raft confirms it.
//!
//! No node is coordinator unless Raft has made it leader in the latest known term, whatever the nodes believe.
//!
//! # The journey of one election
//!
//! How the cluster replaces a lost coordinator. `core/liveness/` notices the loss, and `core/election/` does the rest.
//!
//! ```text
//! node 3 (coordinator, term 4) ✗
//! node 1                                        node 2
//!   │ 1 connection closed, port refuses            │ 1 the same
//!   │ 2 LoadQuery{round, vacancy (4, node 3)} ────▶│ 3 probes node 3 itself
//!   │ ◀──── LoadResponse{load, log, found gone} ── │
//!   │ 4 ranks: electable, load, id → node 2        │
//!   │ 5 Election{standings, agreed death} ────────▶│ 6 checks the evidence, Ok
//!   │                                              │ 7 campaigns ⇄ votes (Raft, term 5)
//!   │ ◀──────────────── 8 Coordinator{term 5} ──── │ 9 prints and records the result
//! ```
//!
//! 1. A node suspects the coordinator when its connection is closed and its port refuses (up to four probes, 2 ms apart, since a killed
//!    process's port closes a little later), or when two ticks in a row find 150 ms without a heartbeat or 1.2 s without an append of Raft.
//! 2. The node that suspects it opens a round (`round.rs`). The round names its vacancy, that is, the missing leadership by term *and*
//!    node. So a late message about an older leadership counts for nothing.
//! 3. Every node probes the coordinator itself, and freezes its own load for this vacancy (`answer.rs`).
//! 4. The caller ranks the answers (E1, `rank.rs`).
//! 5. The caller nominates the first in rank.
//! 6. The nominee checks the evidence against its own finding, and answers `Ok` (`campaign.rs`).
//! 7. The nominee campaigns (E3): at once if the death is agreed, else when the old leader's lease has run out. In both cases it needs the
//!    votes of a majority, and a log that is long enough.
//! 8. When Raft has made it leader, and never before, the nominee announces itself (E2, `confirm.rs`).
//! 9. The new coordinator prints the result and records it in the log (E7). If the log of a less loaded node was behind, the coordinator
//!    first tries to hand over to that node (E1, `hand_over.rs`).
//!
//! A live coordinator hands over to a much better node, or at once if it must not lead any longer (E4, `balance.rs`). It falls silent when
//! it hears no majority (E8, `cut_off.rs`).
//!
//! # The rules
//!
//! Comments and tests name them by number.
//!
//! - **E0, first start.** Empty nodes ask one another until all configured nodes have answered that their logs are empty. Then the first in
//!   rank initialises the cluster with exactly those members. With `--bootstrap` a majority is enough, and the node with that option
//!   initialises. Two nodes that initialise with the same members do no harm. A node with a log never initialises. An empty node whose
//!   incarnation is not in the membership takes no part until `members add` or `replace` has made it a voter: a wiped voter could otherwise
//!   vote twice under its old id. With `--join` an empty node does not even ask. A voter whose data is an older copy takes no part either,
//!   once its leader has refused it (`core/membership/admission.rs`).
//! - **E1, vacancy.** A node freezes its load when it is first asked about a vacancy, and answers with that load for the time of a round.
//!   If two callers ranked different loads, each could nominate another node, and the votes would be split. Rank: electable, Active before
//!   Recovering, `election.prefer` if it is set, load as printed, lowest id. A node is *electable* if its log ends at or after the logs of
//!   a majority of all voters, because voters never elect a node with a shorter log. If the least-loaded node is behind, the winner hands
//!   over to it when it has caught up, as the last step of the same election.
//! - **E2, confirmed only.** `Coordinator` is announced only by a node that Raft has made leader in that term, while that term is the
//!   latest. A message that is older than the latest known term changes nothing. A nominee that Raft refused waits for a jittered back-off
//!   before it asks again.
//! - **E3, two ways to campaign.** *Agreed death*: a majority of voters, the nominee among them, found *this* (term, coordinator) gone in
//!   this round. Each found it by its own probe, or was told by the coordinator itself, which says so after a restart. Then the nominee
//!   campaigns by the transfer path, on which voters grant their votes at once, as they do when a leader hands over. Otherwise it campaigns
//!   by pre-vote, which voters grant only when the lease has run out. Every wait on Raft ends after 100 ms. If the nominee is lost, or has
//!   not won within a second, the next in rank is nominated. With a pre-vote that second begins after the lease. A nominee repeats its
//!   pre-vote after each back-off, except while its vote requests may still be answered (`raft/group.rs`). A split vote is
//!   therefore retried after 600 ms by default.
//! - **E4, hand-over of a live coordinator.** The lead moves to a node that has been better for long, and moves at once if the coordinator
//!   must not lead any longer. Conditions below.
//! - **E5, eligibility.** A Failed node takes part in nothing. A Recovering one votes and appends, gets no jobs, and is nominated only if
//!   no Active electable node answered, or none of them won. A Stopping one votes, appends and answers, and is never nominated.
//! - **E6, dead-man switch.** After three seconds without a confirmed leader, Raft's native elections are switched on. They are switched
//!   off when there has been a leader again and a majority answers a later Bully round. Strategy `raft` is the same switch, always on.
//! - **E7, every election keeps its reason.** The leader records in the log who called the election or handed over, why, every node's load,
//!   the votes and the time. The last 64 elections are kept.
//! - **E8, silence without a majority.** A coordinator that has heard no majority for 300 ms, or for three round trips if they take longer,
//!   sends no appends and only one heartbeat a second until it hears a majority again. Otherwise its messages might still arrive, and keep
//!   the others from electing. It still answers greetings, probes and requests for votes.
//!
//! The conditions of E4:
//!
//! - *A better node* comes before the coordinator in `election.prefer`, or is equal there and has a load that is lower by
//!   `hand_over_margin` and by a quarter of the coordinator's load. What leading itself costs is first subtracted from the coordinator's
//!   load. The node must have been better for `hand_over_hold_s` without a break, and `hand_over_cooldown_s` must have passed since the
//!   last election or attempt. Strategy `raft` has no such hand-over.
//! - *A coordinator must not lead any longer* if it was told to stop, if it is to leave the membership, if its disk has finished no sync
//!   for `disk_stall_ms`, or if no majority has confirmed an entry for four times as long. In the last case the new coordinator does not
//!   wait for the entries that are on their way, because a link may let heartbeats pass and lose whatever is larger.
//! - *The new coordinator* is always a voter that is heard, that has all that is committed, and whose own disk is not slow at this moment.
//!   It is Active. Only a coordinator that must not lead any longer hands over to a Recovering node, if no Active one is ready.
//! - *A transfer that does not succeed* within 800 ms leaves a leader that refuses writes. That leader calls a round about itself. The
//!   others take its word that it is gone, so they agree at once, as after a death (E3).

mod campaign;
mod check_quorum;
mod confirm;
mod dead_man_switch;
mod eligibility;
mod interface;
mod jitter;
mod leadership_transfer;
mod ranking;
mod rebalance;
mod respond;
mod round;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::{Load, MemberId, NodeId, Term};
use image_cloud_base::protocol::election::{Cause, ElectionMessage, Heartbeat, RoundId, Standing};
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time::Moment;

pub use interface::{Effect, Input, NativeElections, RaftView};
pub use settings::{FirstStart, Rule, Settings, Strategy};

use campaign::{Campaigns, Candidacy};
use dead_man_switch::DeadMan;
use eligibility::Belonging;
use jitter::Jitter;
use leadership_transfer::{HandOver, Offer};
use rebalance::Balance;
use respond::Answer;
use round::{Calls, Round, Stage};

/// The election at one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Election {
    settings: Settings,
    jitter: Jitter,
    load: Load,
    state: NodeState,
    raft: RaftView,
    /// The latest leadership that this node knows to have been confirmed, even if it is vacant now.
    latest: Option<Leadership>,
    /// The coordinator that was last published by `CoordinatorConfirmed`; `None` after `CoordinatorLost`.
    published: Option<Leadership>,
    suspected: BTreeMap<NodeId, Suspicion>,
    peer_reports: BTreeMap<NodeId, PeerReport>,
    membership: Belonging,
    calls: Calls,
    round: Option<Round>,
    /// This node's answer to the last round of each caller, itself included.
    answers: BTreeMap<NodeId, Answer>,
    candidacy: Option<Candidacy>,
    /// A candidacy whose time ran out: a vote may still be under way.
    expired: Option<Candidacy>,
    /// This node's campaigns in the last vacancy in which it campaigned. Another campaign there must wait for the back-off.
    campaigns: Option<Campaigns>,
    /// The last term in which this node announced itself.
    announced: Term,
    hand_over: Option<HandOver>,
    balance: Balance,
    /// The last hand-over to this node that a coordinator announced.
    offer: Option<Offer>,
    /// For how long this node's disk has been working on a sync without finishing any.
    disk_waits: Duration,
    /// For how long no majority has confirmed an entry that this leader sent.
    unconfirmed: Duration,
    /// Until this moment the node hands over whenever it leads, because it is to leave the membership.
    must_not_lead_until: Moment,
    /// The term in which a hand-over failed: this node leads, but its Raft refuses writes.
    stuck: Option<Term>,
    /// Since when this node has led without hearing a majority of the voters.
    deaf_since: Option<Moment>,
    /// Whether this node has led for too long without hearing a majority, and so is silent (E8).
    is_cut_off: bool,
    /// How long the last round trip to another node took.
    round_trip: Duration,
    dead_man: DeadMan,
    last_alarm: Option<Moment>,
}

/// Why this node takes another one for lost, and since when.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Suspicion {
    cause: Cause,
    since: Moment,
}

/// What the election keeps of a peer's last heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct PeerReport {
    member: MemberId,
    load: Load,
    state: NodeState,
    last_log: image_cloud_base::id::LogPosition,
    disk_waits: Duration,
}

/// What this node is doing in an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// This node runs no round, is no nominee and is not handing over.
    Idle,
    /// This node called a round and waits for the answers.
    Calling,
    /// This node's round has a nominee, which Raft has not confirmed yet.
    Nominated,
    /// This node is the nominee and asks Raft.
    Campaigning,
    /// This node is the nominee, Raft said no, and it waits for its back-off to pass.
    RaftSaidNo,
    /// This node leads, and another node is to take over.
    HandingOver,
}

/// The nomination in a round that this node called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nomination<'a> {
    pub round: RoundId,
    pub nominee: NodeId,
    /// The frozen standings of the round, in rank order.
    pub standings: &'a [Standing],
}

impl Election {
    /// An election in which nothing has happened yet. Each start of a process needs another seed, because the back-offs and the first round
    /// number come from it.
    pub fn new(settings: Settings, seed: u64) -> Self {
        Election {
            jitter: Jitter::new(seed),
            load: Load::default(),
            state: NodeState::Recovering,
            raft: RaftView::default(),
            latest: None,
            published: None,
            suspected: BTreeMap::new(),
            peer_reports: BTreeMap::new(),
            membership: Belonging::at_start(settings.first_start),
            calls: Calls::numbered_from(seed, &settings),
            round: None,
            answers: BTreeMap::new(),
            candidacy: None,
            expired: None,
            campaigns: None,
            announced: Term(0),
            hand_over: None,
            balance: Balance::default(),
            offer: None,
            disk_waits: Duration::ZERO,
            unconfirmed: Duration::ZERO,
            must_not_lead_until: Moment::default(),
            stuck: None,
            deaf_since: None,
            is_cut_off: false,
            round_trip: Duration::ZERO,
            dead_man: DeadMan::default(),
            last_alarm: None,
            settings,
        }
    }

    /// Takes one input at `now` and returns what is to be done, in order.
    pub fn step(&mut self, now: Moment, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.handle(now, input, &mut effects);
        self.listen_for_majority(now, &mut effects);
        if self.takes_part() {
            self.confirm(now, &mut effects);
            self.publish_coordinator(now, &mut effects);
            self.continue_hand_over(now, &mut effects);
            self.continue_candidacy(now, &mut effects);
            self.continue_round(now, &mut effects);
            self.consider_hand_over(now, &mut effects);
            self.call_if_vacant(now, &mut effects);
        } else {
            self.publish_coordinator(now, &mut effects);
        }
        self.watch_dead_man(now, &mut effects);
        effects
    }

    fn handle(&mut self, now: Moment, input: Input, effects: &mut Vec<Effect>) {
        match input {
            Input::Tick => {}
            Input::Raft(view) => self.raft_changed(now, view),
            Input::Own { load, state } => self.own_changed(now, load, state, effects),
            Input::Suspected { node, cause } => {
                self.suspected.entry(node).or_insert(Suspicion { cause, since: now });
            }
            Input::Trusted { node } => {
                self.suspected.remove(&node);
                self.renew_quick_retries();
                self.take_back_findings(node);
            }
            Input::Heartbeat(heartbeat) if self.takes_part() => self.heard(now, heartbeat, effects),
            Input::Learned(leadership) if self.takes_part() => self.learn(leadership),
            Input::Found { round, node, finding } if self.takes_part() => {
                self.take_finding(now, round, node, finding, effects);
            }
            Input::Received { from, message } if self.takes_part() => self.receive(now, from, message, effects),
            Input::Disk { waits } => self.disk_waits = waits,
            Input::Entries { unconfirmed } => self.unconfirmed = unconfirmed,
            Input::RoundTrip(round_trip) => self.round_trip = round_trip,
            Input::NotAMember => self.shut_out(effects),
            Input::OldCopy { why } => self.keep_out(why, effects),
            Input::GiveUpLead { until } => self.must_not_lead_until = until,
            Input::HandOverRefused { term, why } => self.hand_over_refused(now, term, why, effects),
            Input::CampaignRefused { term, why } => self.refused(now, term, why, effects),
            Input::Heartbeat(_) | Input::Learned(_) | Input::Found { .. } | Input::Received { .. } => {}
        }
    }

    fn own_changed(&mut self, now: Moment, load: Load, state: NodeState, effects: &mut Vec<Effect>) {
        self.load = load;
        if self.state == NodeState::Failed && state != NodeState::Failed {
            self.back_off(now);
            self.dead_man.begin_anew();
        }
        self.state = state;
        if state == NodeState::Failed {
            self.round = None;
            self.candidacy = None;
            self.expired = None;
            self.finish_hand_over(now, None, effects);
            self.answers.clear();
        }
    }

    fn heard(&mut self, now: Moment, heartbeat: Heartbeat, effects: &mut Vec<Effect>) {
        let Heartbeat { member, load, state, last_log, coordinator, disk_waits_ms, .. } = heartbeat;
        let disk_waits = Duration::from_millis(disk_waits_ms.into());
        if member.node != self.me() && self.counts(member) {
            self.peer_reports.insert(member.node, PeerReport { member, load, state, last_log, disk_waits });
            if let Some(leadership) = coordinator {
                self.learn(leadership);
            }
            self.ask_newcomer(now, member.node, effects);
        }
    }

    fn receive(&mut self, now: Moment, from: MemberId, message: ElectionMessage, effects: &mut Vec<Effect>) {
        if !self.counts(from) {
            return;
        }
        match message {
            ElectionMessage::LoadQuery { round, vacancy, .. } => self.queried(now, from, round, vacancy, effects),
            ElectionMessage::LoadResponse { round, standing, latest, voters } => {
                self.answered(from, round, standing, latest, voters, effects);
            }
            ElectionMessage::Election { .. } => self.nominated(now, from, message, effects),
            ElectionMessage::Ok { round } => self.agreed(from, round),
            ElectionMessage::Coordinator { leadership, .. } => self.announced_by(from, leadership),
            ElectionMessage::HandingOver { leadership, cause } => self.offered(now, from, leadership, cause),
        }
    }

    /// Sends a message. One to this node itself is taken at once, so that a caller that is its own nominee obeys the same rules.
    fn post(&mut self, now: Moment, to: NodeId, message: ElectionMessage, effects: &mut Vec<Effect>) {
        if to == self.me() {
            self.receive(now, self.settings.me, message, effects);
        } else {
            effects.push(Effect::Send { to, message });
        }
    }

    /// Raises an alarm for the operator. An alarm less than a second after the last one is dropped.
    fn alarm(&mut self, now: Moment, text: String, effects: &mut Vec<Effect>) {
        if self.last_alarm.is_none_or(|last| now.since(last) >= REPORT_INTERVAL) {
            self.last_alarm = Some(now);
            effects.push(Effect::Alarm(text));
        }
    }

    fn me(&self) -> NodeId {
        self.settings.me.node
    }

    fn peers(&self) -> Vec<NodeId> {
        self.nodes().into_iter().filter(|node| *node != self.me()).collect()
    }

    /// The nodes that take part in elections: before the first start all that are configured, and later those of the voters.
    fn nodes(&self) -> Vec<NodeId> {
        if self.is_before_first_start() {
            return self.settings.nodes.clone();
        }
        let mut nodes: Vec<NodeId> = self.raft.voters.iter().map(|voter| voter.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Whether this node heeds messages of that member. If a node has two incarnations, only the one that is a voter counts.
    fn counts(&self, member: MemberId) -> bool {
        if self.is_before_first_start() {
            self.settings.nodes.contains(&member.node)
        } else {
            self.raft.voters.contains(&member)
        }
    }

    /// Whether that rule is in force. Always true, except in tests that break one rule on purpose, to see that they notice.
    fn keeps(&self, rule: Rule) -> bool {
        !self.settings.broken.contains(&rule)
    }

    fn takes_part(&self) -> bool {
        self.state != NodeState::Failed && !self.is_outsider()
    }

    /// The confirmed coordinator that this node knows: in the latest known term and not suspected.
    pub fn coordinator(&self) -> Option<Leadership> {
        self.latest.filter(|latest| {
            let in_latest_term = latest.term >= self.raft.term;
            let in_office = if latest.node == self.me() {
                self.leads_in(latest.term) && !self.is_cut_off
            } else {
                !self.suspected.contains_key(&latest.node)
            };
            in_latest_term && in_office
        })
    }

    /// What this node is doing in an election.
    pub fn phase(&self) -> Phase {
        match (&self.candidacy, &self.hand_over, &self.round) {
            (Some(candidacy), _, _) => candidacy.phase(),
            (None, Some(_), _) => Phase::HandingOver,
            (None, None, Some(Round { stage: Stage::Asking, .. })) => Phase::Calling,
            (None, None, Some(Round { stage: Stage::Nominated(_), .. })) => Phase::Nominated,
            (None, None, None) => Phase::Idle,
        }
    }

    /// The round in which this node is the nominee, if it has accepted a nomination. Only the model checker asks.
    pub fn nominated_in(&self) -> Option<RoundId> {
        self.candidacy.as_ref().map(|candidacy| candidacy.round)
    }

    /// The nomination in the round that this node called, if that round has a nominee. Only the model checker asks.
    pub fn nomination(&self) -> Option<Nomination<'_>> {
        let round = self.round.as_ref()?;
        let Stage::Nominated(stage) = &round.stage else { return None };
        Some(Nomination { round: round.id, nominee: stage.nominee, standings: &stage.ranked })
    }
}

/// Least time between two alarms, and between two reports of the nodes that the first start waits for.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
