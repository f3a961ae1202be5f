//! Changes the members of the cluster, step by step, at the leader. `core::membership` decides which changes are allowed.
//!
//! # The journey of a replaced node
//!
//! `client members replace 2 127.0.0.1:8012` puts one incarnation of node 2 in the place of another, and no client's call fails. Here 2.a
//! is the running incarnation, 2.b waits at port 8012 with an empty directory, and node 1 leads.
//!
//! ```text
//! client              node 1 (leader)                    2.b (empty)               2.a and node 3
//!   │ 1 POST ──────────▶│ 2 quorum? rules?                 │                          │
//!   │                   │ 3 greeting ─────────────────────▶│ "2.b, empty, at 8012"    │
//!   │                   │ 4 membership: {1, 2.a, 3} + learner 2.b ─────────────────────▶│
//!   │                   │ 5 snapshot, entries ────────────▶│ opens its own links      │
//!   │                   │ 6 {1, 2.a, 3} and {1, 2.b, 3}, then {1, 2.b, 3} alone ───────▶│
//!   │ ◀──── 7 done ─────│                                  │ votes, syncs, Active     │ 2.a: 8 "removed": stops
//! ```
//!
//! 1. Any node forwards the change to the leader, because only a leader with a majority knows the present membership.
//! 2. `core/membership.rs` decides whether the change is allowed now. It looks at the membership, at the members that answer, and at the
//!    node that answers at the new address. A leader that is itself to leave hands over first, and the new leader makes the change.
//! 3. The leader greets 2.b over TLS and accepts only the certificate of node 2 of this cluster. 2.b need not know the membership yet.
//! 4. 2.b becomes a learner. Its addresses are committed with the membership, as Raft's node data (`raft/types.rs`). Every node takes the
//!    addresses for its links, failure detector, placement and redirections from there (`raft/members.rs` → `node/actor.rs`), not from its
//!    configuration.
//! 5. The leader sends the learner the log. Meanwhile the learner does not vote and takes no jobs. The next step waits until the learner
//!    lacks at most 128 entries.
//! 6. 2.b takes the place of 2.a in one joint change, so any two majorities that decide one after the other overlap. If the leader dies in
//!    between, the next one finishes the change after a second (`raft/mod.rs`, `finish_changes`).
//! 7. The client gets its answer when everything is done. If the client goes away, the change goes on. If it repeats the command, it is
//!    told what is already done.
//! 8. Each node that has applied the change closes 2.a's connections and refuses its next greeting with `Removed`. 2.a then finishes its
//!    jobs and stops with exit code 5. The replicated state contains the last 1,024 removed incarnations, and none of them can join again.
//!
//! While node 2 has two incarnations, "node 2" means the voter, and during the joint change the future voter (`Membership::member_named`).
//!
//! **Raft's own connections** are open to every node with a certificate, unless it is known as removed or as having an older copy of its
//! data. The reason is that a member that was away must hear a leader that its log does not contain, and vote for it. A request must name
//! the same node as the certificate and the greeting of its connection (`core/membership/admission.rs`).
//!
//! Beyond that, Raft trusts its members. Whoever has the secrets of a node can depose the leader and cut off logs. That holds even for a
//! node that never joined, and for a removed one at members that have not applied the removal. So delete the secrets of a removed node, and
//! make no certificates before they are needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::frame;
use image_cloud_base::protocol::membership::{
    Change, ChangeRequest, Changed, Introduction, MemberRole, MemberStatus, Members, Place, warning_of_size,
};
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::protocol::status::Upgraded;
use image_cloud_base::time;
use image_cloud_core::election;
use image_cloud_core::membership::{self, ChangeRefused, Membership, Plan, Situation, ValidRequest};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::ledger::LedgerAccess;
use crate::actor::node_core::CoreInput;
use crate::actor::{HeardAsked, NodeActor};
use crate::raft::{MembershipError, ProposeError};
use crate::state::quorum::lost_majority;
use crate::transport::framing::WireError;
use crate::transport::{CONNECT_TIMEOUT, DialError, Links};
use crate::upgrade::{NotRaised, raise_level};

/// How long a leader that is to leave may take to hand over. Usually that takes a few milliseconds.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(1);

/// How many leaders are asked for a change at most, one after the other.
const ATTEMPTS_AT_LEADERS: usize = 3;

/// How long a forwarded change may take, besides the time for catching up.
const FORWARDED_CHANGE_LIMIT: Duration = Duration::from_secs(10);

/// How long a leader that is to leave does not lead again after it has handed over. That gives the next leader time to make the change.
const ABSTENTION: Duration = Duration::from_secs(5);

/// Shows and changes the members of the cluster. Clones share it.
#[derive(Clone)]
pub struct MembershipService {
    /// The actor, which knows when each member was last heard.
    pub node: Addr<NodeActor>,
    /// Raft, and the way to the leader.
    pub ledger: LedgerAccess,
    /// Connections to the leader, and to nodes that are to join.
    pub links: Links,
    /// Locked during a change, so that there is one at a time.
    pub changing: Arc<Mutex<()>>,
}

impl MembershipService {
    /// The members as this node knows them.
    ///
    /// # Errors
    /// The node is stopping.
    pub async fn list(&self) -> Result<Members, Problem> {
        let raft = &self.ledger.raft;
        let (silences, membership) = (self.silences().await?, raft.memberships().borrow().clone());
        let me = self.ledger.shared.member;
        let (leads, entries) = {
            let view = raft.views().borrow().clone();
            (view.leader == Some(me.node), view.last_log.length)
        };
        let status = |(member, place): (&MemberId, &Place)| MemberStatus {
            node: member.node,
            incarnation: member.incarnation,
            role: membership.role(*member).unwrap_or(MemberRole::Learner),
            address: place.http.to_string(),
            peer_address: place.peer.to_string(),
            since_unix_ms: place.since_unix_ms,
            last_seen_ms: silences.get(member).map(|silence| silence.as_millis() as u64),
            entries: if *member == me {
                leads.then_some(entries)
            } else {
                raft.group().progress(*member).map(|(has, _)| has)
            },
        };
        Ok(Members {
            node: me.node,
            leads,
            commit: membership.log_length,
            entries,
            is_changing: membership.is_changing(),
            members: membership.places.iter().map(status).collect(),
            warnings: warning_of_size(membership.next_voters.len()).into_iter().collect(),
        })
    }

    /// Makes a change, here or at the leader. A leader that is itself to leave hands over first, and the next one makes the change.
    ///
    /// # Errors
    /// Why the change is not made, or is not known to be made.
    pub async fn change(&self, request: ChangeRequest) -> Result<Changed, Problem> {
        let mut outcome = self.clone().change_here(request.clone()).await;
        // A node that leaves the cluster stops, and could not pass on the leader's answer. So it sends its caller to the leader.
        let attempts = if request.node == self.ledger.shared.node() { 0 } else { ATTEMPTS_AT_LEADERS };
        for _ in 0..attempts {
            let Some(node) = outcome.as_ref().err().and_then(|problem| problem.leader_id) else { break };
            outcome = match node == self.ledger.shared.node() {
                true => self.clone().change_here(request.clone()).await,
                false => self.change_at(node, &request).await,
            };
        }
        outcome
    }

    async fn change_at(&self, leader: NodeId, request: &ChangeRequest) -> Result<Changed, Problem> {
        let unknown = |why: String| {
            let text = format!(
                "node {leader} leads, and it is not known what came of the change there ({why}): see `client members`"
            );
            Problem::new(ProblemCode::OutcomeUnknown, text)
        };
        let limit = request.wait() + FORWARDED_CHANGE_LIMIT;
        let request = serde_json::to_vec(request).map_err(|error| unknown(error.to_string()))?;
        let answer = self.links.change(leader, request, limit).await.map_err(|error| unknown(error.to_string()))?;
        let answer: Result<Changed, NotChanged> =
            serde_json::from_slice(&answer).map_err(|error| unknown(error.to_string()))?;
        answer.map_err(Problem::from)
    }

    /// Makes a change that another node has forwarded. Request and answer are JSON.
    pub async fn change_for_peer(self, request: &[u8]) -> Vec<u8> {
        let outcome = match serde_json::from_slice(request) {
            Ok(request) => self.change_here(request).await,
            Err(error) => Err(Problem::new(ProblemCode::BadRequest, error.to_string())),
        };
        serde_json::to_vec(&outcome.map_err(NotChanged::from)).unwrap_or_default()
    }

    /// As leader: makes a change. It runs in a task of its own, so that it is not left half done if the caller goes away.
    async fn change_here(self, request: ChangeRequest) -> Result<Changed, Problem> {
        let request =
            ValidRequest::of(&request).map_err(|wrong| Problem::new(ProblemCode::BadRequest, wrong.to_string()))?;
        let lost = |error: tokio::task::JoinError| Problem::new(ProblemCode::Internal, error.to_string());
        tokio::spawn(async move { self.perform(request).await }).await.unwrap_or_else(|error| Err(lost(error)))
    }

    async fn perform(&self, request: ValidRequest) -> Result<Changed, Problem> {
        // Only a leader with a majority knows the present membership.
        self.ledger.read_barrier_of_leader().await.map_err(|problem| self.without_majority().unwrap_or(problem))?;
        let _one_at_a_time = self.begin()?;
        let me = self.ledger.shared.node();
        let done = match request {
            ValidRequest::Remove { node } => self.remove(node).await?,
            ValidRequest::Admit { change, node, place, wait } => self.admit(change, node, place, wait).await?,
        };
        let view = self.ledger.raft.views().borrow().clone();
        log::info!("node {me} term {}: members: {done}", view.term);
        let members = self.list().await?;
        Ok(Changed { done, members })
    }

    /// Finishes an upgrade.
    ///
    /// # Errors
    /// No leader can be asked, or a node runs a program that is too old.
    pub async fn finish_upgrade(&self) -> Result<Upgraded, Problem> {
        self.ledger.read_barrier_of_leader().await?;
        // No node may join meanwhile, because it might run an older program.
        let _one_at_a_time = self.begin()?;
        match raise_level(&self.ledger.raft, &self.links).await {
            Ok(level) => Ok(Upgraded { level }),
            Err(NotRaised::NotCommitted(error)) => Err(self.ledger.problem(error)),
            Err(refusal) => Err(Problem::new(ProblemCode::Conflict, refusal.to_string())),
        }
    }

    /// The refusal if so many members have lost their data that there is no majority, and so no change can ever be committed.
    fn without_majority(&self) -> Option<Problem> {
        let lost = lost_majority(&self.links, &self.ledger.raft, &self.ledger.shared);
        (!lost.is_empty()).then(|| {
            Problem::new(
                ProblemCode::Conflict,
                image_cloud_base::protocol::membership::without_majority(&lost, self.ledger.shared.node()),
            )
        })
    }

    /// Locks the membership for one change. Refuses while another change is under way.
    fn begin(&self) -> Result<OwnedMutexGuard<()>, Problem> {
        self.changing.clone().try_lock_owned().map_err(|_| ChangeRefused::Unfinished.problem())
    }

    async fn remove(&self, node: NodeId) -> Result<String, Problem> {
        let membership = self.ledger.raft.group().membership();
        let plan = membership::plan_removal(self.situation(&membership, &self.live(&membership).await), node);
        match plan.map_err(|refused| refused.problem())? {
            Plan::Remove { leaves } => {
                self.ledger
                    .raft
                    .group()
                    .change_voters(&membership, None, &leaves)
                    .await
                    .map_err(|error| self.problem(error))?;
                Ok(format!("node {node} is removed"))
            }
            _ => Err(self.hand_over().await),
        }
    }

    async fn admit(&self, change: Change, node: NodeId, place: Place, wait: Duration) -> Result<String, Problem> {
        let raft = &self.ledger.raft;
        let membership = raft.group().membership();
        let live = self.live(&membership).await;
        membership::check(self.situation(&membership, &live), change, node, Some(&place))
            .map_err(|refused| refused.problem())?;
        let found = self.introduction(node, &place).await?;
        let plan = membership::plan_admission(self.situation(&membership, &live), change, node, place, &found);
        match plan.map_err(|refused| refused.problem())? {
            Plan::TakeIn { member, place, leaves } => {
                let place = membership.dated(member, place, raft.date().0);
                raft.group().take_in(&membership, member, place.clone()).await.map_err(|error| self.problem(error))?;
                log::info!("node {}: {member} at {} is a learner now", self.ledger.shared.node(), place.http);
                raft.group().wait_until_caught_up(member, wait).await.map_err(|error| self.problem(error))?;
                self.promote(change, node, place.clone(), &found, &leaves).await?;
                let verb = if change == Change::Add { "added" } else { "replaced" };
                Ok(format!("node {node} is {verb}: {member} at {} is a voter", place.http))
            }
            Plan::Move { member, place } => {
                raft.group().take_in(&membership, member, place.clone()).await.map_err(|error| self.problem(error))?;
                Ok(format!("node {node} ({member}) is found at {} from now on", place.http))
            }
            Plan::HandOverFirst | Plan::Remove { .. } => Err(self.hand_over().await),
        }
    }

    /// Makes the learner a voter. The membership may have changed while the learner caught up, so this first checks that the plan still
    /// holds.
    async fn promote(
        &self,
        change: Change,
        node: NodeId,
        place: Place,
        found: &Introduction,
        leaves: &BTreeSet<MemberId>,
    ) -> Result<(), Problem> {
        let membership = self.ledger.raft.group().membership();
        let live = self.live(&membership).await;
        let again = membership::plan_admission(self.situation(&membership, &live), change, node, place, found);
        match again.map_err(|refused| refused.problem())? {
            Plan::TakeIn { member, leaves: now, .. } if now == *leaves => {
                let changed = self.ledger.raft.group().change_voters(&membership, Some(member), leaves).await;
                changed.map_err(|error| self.problem(error))
            }
            _ => Err(self.problem(MembershipError::Changed)),
        }
    }

    /// Asks the node at `place` who it is.
    async fn introduction(&self, node: NodeId, place: &Place) -> Result<Introduction, Problem> {
        let me = self.ledger.shared.member;
        if self.ledger.shared.place.is_at(place) {
            let last_log = self.ledger.raft.views().borrow().last_log;
            return Ok(Introduction { member: me, place: place.clone(), last_log });
        }
        self.links.introduce(node, place.peer.clone(), self.ledger.raft.level(), CONNECT_TIMEOUT).await.map_err(|error| {
            let text = match error {
                DialError::Unwelcome { refusal: refusal @ frame::Refusal::OldCopy { .. }, .. } => refusal.to_string(),
                DialError::Wire { error: WireError::OtherLevel(error), .. } => format!("node {node} answers there, but {error}"),
                DialError::NoAddress(error) => format!("{error}, as node {me} sees it: correct its DNS or /etc/hosts"),
                error => {
                    let Place { http, peer, .. } = place;
                    let command = format!("cloud-node {node} --listen {http} --join");
                    let command = match http.is_loopback() {
                        true => format!("`{command}`"),
                        false => format!(
                            "`{command} --secrets node-{node}`, with the bundle that `cloud-node init --out secrets --add {node}={http}` makes"
                        ),
                    };
                    format!(
                        "no node {node} of this cluster answers there ({error}): start it first, with an empty directory and {command}; \
                         --peer names its address for other nodes, if that is another than {peer}"
                    )
                }
            };
            Problem::new(ProblemCode::Conflict, text)
        })
    }

    /// As a leader that is to leave: hands over. Returns the refusal that sends the caller to the next leader.
    async fn hand_over(&self) -> Problem {
        let me = self.ledger.shared.node();
        let mut views = self.ledger.raft.views();
        let give_up = election::Input::GiveUpLead { until: time::now() + ABSTENTION };
        if self.node.send(CoreInput::Election(give_up)).await.is_err() {
            return Problem::new(ProblemCode::Internal, "the node is stopping");
        }
        let other = |leader: &Option<NodeId>| leader.filter(|leader| *leader != me);
        let waiting = views.wait_for(|view| other(&view.leader).is_some());
        let leader = match tokio::time::timeout(HAND_OVER_LIMIT, waiting).await {
            Ok(Ok(view)) => other(&view.leader),
            _ => None,
        };
        let Some(leader) = leader else {
            let text = format!("node {me} leads and could hand over to nobody: nothing was done, try again");
            return Problem::new(ProblemCode::Conflict, text);
        };
        match self.ledger.raft.group().membership().member_named(leader) {
            Some(leader) => self.ledger.at(leader),
            None => self.ledger.problem(ProposeError::NotLeader { leader: None }),
        }
    }

    fn situation<'a>(&self, membership: &'a Membership, live: &'a BTreeSet<MemberId>) -> Situation<'a> {
        Situation { membership, me: self.ledger.shared.member, live }
    }

    /// How long ago each member was last heard.
    async fn silences(&self) -> Result<BTreeMap<MemberId, Duration>, Problem> {
        let stopping = |error| Problem::new(ProblemCode::Internal, format!("the node is stopping: {error}"));
        self.node.send(HeardAsked).await.map_err(stopping)
    }

    /// Voters that answer at this moment, this one included.
    async fn live(&self, membership: &Membership) -> BTreeSet<MemberId> {
        self.ledger.raft.group().answering(&membership.voters).await
    }

    /// Translates an error of Raft for the caller.
    fn problem(&self, error: MembershipError) -> Problem {
        match error {
            MembershipError::NotLeader { leader } => self.ledger.problem(ProposeError::NotLeader { leader }),
            MembershipError::Changed | MembershipError::Behind { .. } => {
                Problem::new(ProblemCode::Conflict, error.to_string())
            }
            MembershipError::Unknown(_) => Problem::new(ProblemCode::OutcomeUnknown, error.to_string()),
            MembershipError::Stopped(fault) => Problem::new(ProblemCode::Internal, fault.to_string()),
        }
    }
}

/// Why a change was not made, as one node tells it to another.
#[derive(Serialize, Deserialize)]
enum NotChanged {
    /// Another node leads, and answers at `base`.
    Leader {
        node: NodeId,
        base: String,
    },
    Refused(Problem),
}

impl From<Problem> for NotChanged {
    fn from(problem: Problem) -> Self {
        match (problem.leader_id, &problem.leader) {
            (Some(node), Some(base)) => NotChanged::Leader { node, base: base.clone() },
            _ => NotChanged::Refused(problem),
        }
    }
}

impl From<NotChanged> for Problem {
    fn from(not_changed: NotChanged) -> Self {
        match not_changed {
            NotChanged::Leader { node, base } => Problem::not_leader(node, base),
            NotChanged::Refused(problem) => problem,
        }
    }
}
