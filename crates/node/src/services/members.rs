//! Executes membership changes on the leader. `core::membership` decides which changes are allowed.
//!
//! # Replacing a node
//!
//! `client members replace 2 127.0.0.1:8012` replaces one incarnation of node 2 with another, without failing any
//! client request. Below, 2.a is the running incarnation, 2.b listens on port 8012 with an empty data directory, and
//! node 1 is the leader.
//!
//! ```text
//! client              node 1 (leader)                    2.b (empty)               2.a and node 3
//!   │ 1 POST ──────────▶│ 2 check quorum, validate         │                          │
//!   │                   │ 3 handshake ────────────────────▶│ "2.b, empty, at 8012"    │
//!   │                   │ 4 membership: {1, 2.a, 3} + learner 2.b ───────────────────▶│
//!   │                   │ 5 snapshot, entries ────────────▶│ connects to its peers    │
//!   │                   │ 6 joint {1, 2.a, 3} + {1, 2.b, 3}, then {1, 2.b, 3} ───────▶│
//!   │ ◀──── 7 done ─────│                                  │ votes, syncs, Active     │ 8 2.a is removed and exits
//! ```
//!
//! 1. Any node forwards the change to the leader, because only a leader with a quorum knows the current membership.
//! 2. `crates/core/src/membership.rs` validates the change against the membership, the reachable members and the node
//!    that responds at the new address. If the leader itself is leaving, it first transfers leadership, and the new
//!    leader makes the change.
//! 3. The leader handshakes with 2.b over TLS and accepts only this cluster's certificate for node 2. 2.b does not need
//!    to know the membership yet.
//! 4. 2.b becomes a learner. Its addresses are committed with the membership as Raft node data (`raft/types.rs`). Every
//!    node uses these addresses, rather than its configuration, for connections, failure detection, placement and
//!    redirects (`raft/members.rs` → `actor/mod.rs`).
//! 5. The leader replicates the log to the learner, which neither votes nor accepts jobs. The next step waits until the
//!    learner is at most 128 entries behind.
//! 6. 2.b replaces 2.a in a single joint consensus change, so consecutive quorums always overlap. If the leader fails
//!    midway, its successor completes the change after one second (`raft/mod.rs`, `finish_changes`).
//! 7. The client gets its response when the change is complete. The change continues if the client disconnects, and
//!    repeating the command reports what is already done.
//! 8. Each node that has applied the change closes its connections to 2.a and rejects further handshakes with
//!    `Removed`. 2.a finishes its jobs and exits with code 5. The replicated state records the last 1,024 removed
//!    incarnations, which can never rejoin.
//!
//! While node 2 has two incarnations, "node 2" refers to the voter, or to the incoming voter during joint consensus
//! (`Membership::member_named`).
//!
//! # Security
//!
//! Raft connections are accepted from any node with a valid certificate, unless it is known to be removed or to have
//! stale data. This is necessary because a member that was offline must be able to follow, and vote for, a leader that
//! is not yet in its log. The sender of a request must match the certificate and handshake of its connection
//! (`crates/core/src/membership/connection_policy.rs`).
//!
//! Beyond that, Raft trusts its members. Anyone with a node's secrets can depose the leader and truncate logs. This
//! also applies to a node that never joined, and to a removed node on members that have not applied the removal. Delete
//! the secrets of removed nodes, and do not issue certificates before they are needed.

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

/// Timeout for a departing leader's leadership transfer, which usually takes a few milliseconds.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(1);

/// Maximum number of successive leaders to which a change is forwarded.
const ATTEMPTS_AT_LEADERS: usize = 3;

/// Timeout for a forwarded change, in addition to the learner's catch-up time.
const FORWARDED_CHANGE_LIMIT: Duration = Duration::from_secs(10);

/// How long a departing leader abstains from leadership after the transfer, so that its successor can complete the
/// change.
const ABSTENTION: Duration = Duration::from_secs(5);

/// Lists and changes the cluster membership. Clones share the same state.
#[derive(Clone)]
pub struct MembershipService {
    /// The node actor, which tracks each member's last heartbeat.
    pub node: Addr<NodeActor>,
    /// Access to Raft and the current leader.
    pub ledger: LedgerAccess,
    /// Connections to the leader and to joining nodes.
    pub links: Links,
    /// Serializes membership changes.
    pub changing: Arc<Mutex<()>>,
}

impl MembershipService {
    /// Lists the members known to this node.
    ///
    /// # Errors
    /// Fails if the node is stopping.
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

    /// Executes a membership change, forwarding it to the leader if necessary. A departing leader first transfers
    /// leadership, and its successor executes the change.
    ///
    /// # Errors
    /// Fails if the change is rejected or its outcome is unknown.
    pub async fn change(&self, request: ChangeRequest) -> Result<Changed, Problem> {
        let mut outcome = self.clone().change_here(request.clone()).await;
        // A departing node stops before it could relay the leader's response, so it redirects the client instead.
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

    /// Handles a change forwarded by a peer. The request and response are JSON.
    pub async fn change_for_peer(self, request: &[u8]) -> Vec<u8> {
        let outcome = match serde_json::from_slice(request) {
            Ok(request) => self.change_here(request).await,
            Err(error) => Err(Problem::new(ProblemCode::BadRequest, error.to_string())),
        };
        serde_json::to_vec(&outcome.map_err(NotChanged::from)).unwrap_or_default()
    }

    /// Executes a change on the leader. It runs in its own task, so that a client disconnect cannot cancel it midway.
    async fn change_here(self, request: ChangeRequest) -> Result<Changed, Problem> {
        let request =
            ValidRequest::of(&request).map_err(|wrong| Problem::new(ProblemCode::BadRequest, wrong.to_string()))?;
        let lost = |error: tokio::task::JoinError| Problem::new(ProblemCode::Internal, error.to_string());
        tokio::spawn(async move { self.perform(request).await }).await.unwrap_or_else(|error| Err(lost(error)))
    }

    async fn perform(&self, request: ValidRequest) -> Result<Changed, Problem> {
        // Only a leader with a quorum knows the current membership.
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

    /// Finalizes an upgrade by raising the cluster version.
    ///
    /// # Errors
    /// Fails if this node is not the leader or a member runs an older binary.
    pub async fn finish_upgrade(&self) -> Result<Upgraded, Problem> {
        self.ledger.read_barrier_of_leader().await?;
        // Block membership changes, because a joining node might run an older binary.
        let _one_at_a_time = self.begin()?;
        match raise_level(&self.ledger.raft, &self.links).await {
            Ok(level) => Ok(Upgraded { level }),
            Err(NotRaised::NotCommitted(error)) => Err(self.ledger.problem(error)),
            Err(refusal) => Err(Problem::new(ProblemCode::Conflict, refusal.to_string())),
        }
    }

    /// Returns an error if too many members have lost their data to form a quorum, so that no change can ever commit.
    fn without_majority(&self) -> Option<Problem> {
        let lost = lost_majority(&self.links, &self.ledger.raft, &self.ledger.shared);
        (!lost.is_empty()).then(|| {
            Problem::new(
                ProblemCode::Conflict,
                image_cloud_base::protocol::membership::without_majority(&lost, self.ledger.shared.node()),
            )
        })
    }

    /// Takes the membership lock, or fails if another change is in progress.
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

    /// Promotes the learner to a voter. Revalidates the plan first, because the membership may have changed during
    /// catch-up.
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

    /// Handshakes with the node at `place` to learn its identity.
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

    /// Transfers leadership away from this departing leader. Returns the error that redirects the client to the new
    /// leader.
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

    /// Returns the time since each member's last heartbeat.
    async fn silences(&self) -> Result<BTreeMap<MemberId, Duration>, Problem> {
        let stopping = |error| Problem::new(ProblemCode::Internal, format!("the node is stopping: {error}"));
        self.node.send(HeardAsked).await.map_err(stopping)
    }

    /// Returns the currently reachable voters, including this node.
    async fn live(&self, membership: &Membership) -> BTreeSet<MemberId> {
        self.ledger.raft.group().answering(&membership.voters).await
    }

    /// Converts a Raft error to an API problem.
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

/// Wire format of the error for a forwarded change.
#[derive(Serialize, Deserialize)]
enum NotChanged {
    /// Another node is the leader, at URL `base`.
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
