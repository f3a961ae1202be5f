//! Lists the members, and forwards membership changes to the leader. `core::membership` decides which changes are
//! allowed, and `changes.rs` executes them. `images.rs` first checks that no image is lost.
//!
//! # Replacing a node
//!
//! An *incarnation* is a node with one particular data directory. A member is a node ID and an incarnation.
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
//!    redirects (`raft/membership_changes.rs` → `actor/mod.rs`).
//! 5. The leader replicates the log to the learner, which neither votes nor accepts jobs. The next step waits until the
//!    learner is at most 128 entries behind.
//! 6. 2.b replaces 2.a in a single joint consensus change, so consecutive quorums always overlap. If the leader fails
//!    midway, its successor completes the change after one second (`raft/membership_changes.rs`).
//! 7. The client gets its response when the change is complete. The change continues if the client disconnects, and
//!    repeating the command reports what is already done.
//! 8. Each node that has applied the change closes its connections to 2.a and rejects further handshakes with
//!    `Removed`. 2.a finishes its jobs and exits with code 5. The replicated state records the last 1,024 removed
//!    incarnations, which can never rejoin.
//!
//! While node 2 has two incarnations, "node 2" refers to the voter, or to the incoming voter during joint consensus
//! (`Membership::resolve_member`).
//!
//! # Delayed requests
//!
//! A request can wait in a paused node while the client completes the change elsewhere. So a change can name the
//! membership that it is meant for, by its position in the log. The leader compares it with the membership from which
//! it plans the change, and Raft appends the change only if that membership is still current.
//!
//! With or without that precondition, a node neither starts, forwards nor redirects a request that may have waited
//! through a pause (`pause.rs`).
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

pub mod changes;
mod forwarding;
mod images;
mod moves;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use image_cloud_base::time;
use image_cloud_core::election;
use image_cloud_core::membership::{Membership, MembershipChangeRejectedError, ValidatedMembershipChange};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::{
    HandshakeNodeStatus, MemberAddresses, MemberList, MemberRole, MemberStatus, MembershipChangeRequest,
    MembershipChangeResponse, cluster_size_warning, format_quorum_loss,
};
use image_cloud_protocol::peer_frame::HandshakeRejection;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::status::ClusterUpgradeResponse;
use tokio::sync::{Mutex, OwnedMutexGuard};

use self::changes::{ABSTAIN_WINDOW, ChangeError};
use self::forwarding::ConditionalChange;
use super::ledger::LedgerService;
use crate::actor::node_core::NodeCoreEvent;
use crate::actor::{GetLastContact, NodeActor};
use crate::cluster_upgrade::{UpgradeError, handshake_timeout, raise_cluster_version};
use crate::console::detail;
use crate::pause;
use crate::raft::{MembershipError, ProposeError};
use crate::state::quorum::lost_majority;
use crate::transport::framing::PeerProtocolError;
use crate::transport::{DialError, PeerPool};

/// Timeout for a departing leader's leadership transfer, which usually takes a few milliseconds.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of successive leaders to which a change is forwarded.
const MAX_FORWARD_ATTEMPTS: usize = 3;

/// The HTTP status for a failed precondition, as in the key-value store.
const PRECONDITION_FAILED: u16 = 412;

/// Lists and changes the cluster membership. Clones share the same state.
#[derive(Clone)]
pub(crate) struct MembershipService {
    /// Tracks each member's last heartbeat.
    actor: Addr<NodeActor>,
    ledger: LedgerService,
    peers: PeerPool,
    /// Serializes membership changes.
    changing: Arc<Mutex<()>>,
}

impl MembershipService {
    pub(crate) fn new(actor: Addr<NodeActor>, ledger: LedgerService, peers: PeerPool) -> MembershipService {
        MembershipService { actor, ledger, peers, changing: Arc::default() }
    }

    /// Lists the members known to this node.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn list(&self) -> Result<MemberList, ProblemDetails> {
        let raft = self.ledger.raft();
        let ages = self.heartbeat_ages().await?;
        let membership = raft.memberships().borrow().clone();
        let local_member = self.ledger.shared().member;
        let view = raft.views().borrow().clone();
        let is_leader = view.leader == Some(local_member.node);
        let log_length = view.last_log.length;

        let mut members = Vec::new();
        for (&member, addresses) in &membership.addresses {
            // Only the leader reports how many log entries each member has.
            let member_entries = if member == local_member {
                is_leader.then_some(log_length)
            } else {
                raft.group().progress(member).map(|(matched, _)| matched)
            };
            members.push(MemberStatus {
                node: member.node,
                incarnation: member.incarnation,
                role: membership.role(member).unwrap_or(MemberRole::Learner),
                address: addresses.http.to_string(),
                peer_address: addresses.peer.to_string(),
                since_unix_ms: addresses.since_unix_ms,
                last_seen_ms: ages.get(&member).map(|age| age.as_millis() as u64),
                entries: member_entries,
            });
        }
        Ok(MemberList {
            node: local_member.node,
            leads: is_leader,
            commit: membership.log_length,
            entries: log_length,
            is_changing: membership.is_changing(),
            members,
            warnings: cluster_size_warning(membership.next_voters.len()).into_iter().collect(),
        })
    }

    /// Executes a membership change, forwarding it to the leader if necessary. A departing leader first transfers
    /// leadership, and its successor executes the change. With `if_membership`, the change applies only to the
    /// membership at that log position.
    ///
    /// # Errors
    /// Fails if the change is rejected or its outcome is unknown.
    pub(crate) async fn change(
        &self,
        request: MembershipChangeRequest,
        if_membership: Option<u64>,
    ) -> Result<MembershipChangeResponse, ProblemDetails> {
        let change = ConditionalChange { request, if_membership };
        // On a follower, this attempt fails with a redirect: an error whose `leader_id` names the leader.
        let mut outcome = self.clone().change_as_leader(change.clone()).await;
        // A departing node stops before it could relay the leader's response, so it redirects the client instead.
        if change.request.node == self.ledger.shared().node() {
            return outcome;
        }
        // Follow the redirects. One may lead back to this node, if it has become the leader in the meantime.
        for _ in 0..MAX_FORWARD_ATTEMPTS {
            let Err(ProblemDetails { leader_id: Some(leader), .. }) = outcome else { break };
            outcome = if leader == self.ledger.shared().node() {
                self.clone().change_as_leader(change.clone()).await
            } else {
                unless_stale(self.forward_change(leader, &change)).await
            };
        }
        outcome
    }

    /// Executes a change on the leader. It runs in its own task, so that a client disconnect cannot cancel it midway.
    async fn change_as_leader(self, change: ConditionalChange) -> Result<MembershipChangeResponse, ProblemDetails> {
        let request = ValidatedMembershipChange::from_request(&change.request)
            .map_err(|error| ProblemDetails::new(ProblemCode::BadRequest, error.to_string()))?;
        let execution = async move { unless_stale(self.execute(request, change.if_membership)).await };
        let task = tokio::spawn(pause::serve_request(pause::request_arrival(), execution));
        match task.await {
            Ok(outcome) => outcome,
            Err(error) => Err(ProblemDetails::new(ProblemCode::Internal, error.to_string())),
        }
    }

    async fn execute(
        &self,
        request: ValidatedMembershipChange,
        if_membership: Option<u64>,
    ) -> Result<MembershipChangeResponse, ProblemDetails> {
        // Only a leader with a quorum knows the current membership.
        if let Err(problem) = self.ledger.leader_read_barrier().await {
            // A permanent loss of quorum is the more useful explanation.
            return Err(self.quorum_loss_error().unwrap_or(problem));
        }
        let _guard = self.try_lock()?;
        let membership = self.ledger.raft().group().membership();
        // After a later pause, Raft appends the change only if `membership` is still current.
        reject_if_stale()?;
        check_precondition(if_membership, &membership)?;
        let raft = self.ledger.raft();
        let identify = |node, addresses| async move { self.identify_peer(node, &addresses).await };
        let result = changes::execute(raft.group(), &membership, request, identify, || raft.cluster_time()).await;
        let summary = match result {
            Ok(summary) => summary,
            Err(ChangeError::LeaderIsLeaving) => {
                let redirect = self.step_down_and_redirect().await;
                return Err(redirect);
            }
            Err(ChangeError::Rejected(problem)) => return Err(problem),
            Err(ChangeError::Raft(error)) => return Err(self.problem(error)),
        };
        self.log_change(&summary);
        let members = self.list().await?;
        Ok(MembershipChangeResponse { done: summary, members })
    }

    fn log_change(&self, summary: &str) {
        let term = self.ledger.raft().views().borrow().term;
        detail!(Info, "node {} term {term}: membership changed: {summary}", self.ledger.shared().node());
    }

    /// Finalizes an upgrade by raising the cluster version.
    ///
    /// # Errors
    /// Fails if this node is not the leader or a member runs an older binary.
    pub async fn finish_upgrade(&self) -> Result<ClusterUpgradeResponse, ProblemDetails> {
        unless_stale(self.upgrade_as_leader()).await
    }

    async fn upgrade_as_leader(&self) -> Result<ClusterUpgradeResponse, ProblemDetails> {
        self.ledger.leader_read_barrier().await?;
        // Block membership changes, because a joining node might run an older binary.
        let _guard = self.try_lock()?;
        match raise_cluster_version(self.ledger.raft(), &self.peers).await {
            Ok(version) => Ok(ClusterUpgradeResponse { version }),
            Err(UpgradeError::NotCommitted(error)) => Err(self.ledger.problem(error)),
            Err(error) => Err(ProblemDetails::new(ProblemCode::Conflict, error.to_string())),
        }
    }

    /// Returns an error if too many members have lost their data to form a quorum, so that no change can ever commit.
    fn quorum_loss_error(&self) -> Option<ProblemDetails> {
        let lost = lost_majority(&self.peers, self.ledger.raft(), self.ledger.shared());
        if lost.is_empty() {
            return None;
        }
        let detail = format_quorum_loss(&lost, self.ledger.shared().node());
        Some(ProblemDetails::new(ProblemCode::Conflict, detail))
    }

    /// Takes the membership lock, or fails if another change is in progress.
    fn try_lock(&self) -> Result<OwnedMutexGuard<()>, ProblemDetails> {
        self.changing.clone().try_lock_owned().map_err(|_| MembershipChangeRejectedError::Unfinished.problem())
    }

    /// Handshakes with the node at `addresses` to learn its identity.
    async fn identify_peer(
        &self,
        node: NodeId,
        addresses: &MemberAddresses,
    ) -> Result<HandshakeNodeStatus, ProblemDetails> {
        let local_member = self.ledger.shared().member;
        // If the addresses are this node's own, it knows the answer without a handshake.
        if self.ledger.shared().addresses.has_same_addresses(addresses) {
            let last_log = self.ledger.raft().views().borrow().last_log;
            return Ok(HandshakeNodeStatus { member: local_member, addresses: addresses.clone(), last_log });
        }
        let timeout = handshake_timeout(self.ledger.raft());
        let version = self.ledger.raft().cluster_version().max(ClusterVersion::OLDEST);
        let handshake = self.peers.identify(node, addresses.peer.clone(), version, timeout).await;
        handshake.map_err(|error| {
            let detail = describe_failed_handshake(error, local_member, node, addresses);
            ProblemDetails::new(ProblemCode::Conflict, detail)
        })
    }

    /// Transfers leadership away from this departing leader. Returns the error that redirects the client to the new
    /// leader.
    async fn step_down_and_redirect(&self) -> ProblemDetails {
        let node_id = self.ledger.shared().node();
        let mut views = self.ledger.raft().views();
        let step_down = election::ElectionInput::GiveUpLead { until: time::now() + ABSTAIN_WINDOW };
        if self.actor.send(NodeCoreEvent::from(step_down)).await.is_err() {
            return ProblemDetails::new(ProblemCode::Internal, "the node is stopping");
        }
        let leader_changed = views.wait_for(|view| view.leader.is_some_and(|leader| leader != node_id));
        let leader = match tokio::time::timeout(LEADERSHIP_TRANSFER_TIMEOUT, leader_changed).await {
            Ok(Ok(view)) => view.leader,
            Ok(Err(_raft_stopped)) => None,
            Err(_timed_out) => None,
        };
        let Some(leader) = leader else {
            let detail = format!(
                "node {node_id} could not transfer leadership, so the membership is unchanged; hint: retry the command"
            );
            return ProblemDetails::new(ProblemCode::Conflict, detail);
        };
        match self.ledger.raft().group().membership().resolve_member(leader) {
            Some(member) => self.ledger.redirect_to(member),
            None => self.ledger.problem(ProposeError::NotLeader { leader: None }),
        }
    }

    /// Returns the time since each member's last heartbeat.
    async fn heartbeat_ages(&self) -> Result<BTreeMap<MemberId, Duration>, ProblemDetails> {
        let stopping_error =
            |error| ProblemDetails::new(ProblemCode::Internal, format!("the node is stopping: {error}"));
        self.actor.send(GetLastContact).await.map_err(stopping_error)
    }

    fn problem(&self, error: MembershipError) -> ProblemDetails {
        membership_problem(error, |error| self.ledger.problem(error))
    }
}

/// Converts a Raft error to an API problem. `ledger_problem` builds the redirect to the leader.
fn membership_problem(
    error: MembershipError,
    ledger_problem: impl FnOnce(ProposeError) -> ProblemDetails,
) -> ProblemDetails {
    match error {
        MembershipError::NotLeader { leader } => ledger_problem(ProposeError::NotLeader { leader }),
        MembershipError::Changed | MembershipError::Behind { .. } => {
            ProblemDetails::new(ProblemCode::Conflict, error.to_string())
        }
        MembershipError::Unknown(_) => ProblemDetails::new(ProblemCode::OutcomeUnknown, error.to_string()),
        MembershipError::Stopped(fault) => ProblemDetails::new(ProblemCode::Internal, fault.to_string()),
    }
}

/// Runs a step of the current request, unless the request may have waited through a pause.
async fn unless_stale<T>(step: impl Future<Output = Result<T, ProblemDetails>>) -> Result<T, ProblemDetails> {
    reject_if_stale()?;
    let outcome = step.await;
    if outcome.is_err() {
        // The error may be a redirect, which would take the request to a node that cannot see the pause.
        reject_if_stale()?;
    }
    outcome
}

/// The outcome of a stale request is unknown, because its client may have repeated it on another node.
fn reject_if_stale() -> Result<(), ProblemDetails> {
    if !pause::is_request_stale() {
        return Ok(());
    }
    let detail = "the outcome is unknown, because the node was paused and the request may be out of date; hint: check \
                  whether it is still needed before you send it again";
    Err(ProblemDetails::new(ProblemCode::OutcomeUnknown, detail))
}

/// Rejects a change that is meant for another membership.
fn check_precondition(if_membership: Option<u64>, membership: &Membership) -> Result<(), ProblemDetails> {
    if if_membership.is_none_or(|commit| commit == membership.log_length) {
        return Ok(());
    }
    let detail = "the membership has changed since it was read; hint: check `client members`, and repeat the command if \
                  it is still needed";
    let mut problem = ProblemDetails::new(ProblemCode::Conflict, detail);
    problem.status = PRECONDITION_FAILED;
    Err(problem)
}

/// Explains why `local_member` could not identify the joining `node` at `addresses`.
fn describe_failed_handshake(
    error: DialError,
    local_member: MemberId,
    node: NodeId,
    addresses: &MemberAddresses,
) -> String {
    match error {
        DialError::Unwelcome { rejection: rejection @ HandshakeRejection::StaleData { .. }, .. } => {
            rejection.to_string()
        }
        DialError::Wire { error: PeerProtocolError::OtherVersion(error), .. } => {
            format!("node {node} is reachable at that address, but {error}")
        }
        DialError::NoAddress(error) => {
            format!("{error} on node {local_member}; hint: fix DNS or /etc/hosts on that node")
        }
        error => {
            let MemberAddresses { http, peer, .. } = addresses;
            let command = format!("cloud-node {node} --listen {http} --join");
            let instructions = if http.is_loopback() {
                format!("`{command}`")
            } else {
                format!(
                    "`{command} --secrets node-{node}` (create the bundle with `cloud-node init --out secrets --add \
                     {node}={http}`)"
                )
            };
            format!(
                "cannot reach node {node} of this cluster at that address ({error}); hint: start it with an empty \
                 data directory using {instructions}, and pass --peer if its peer address is not {peer}"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_errors_distinguish_conflicts_from_unknown_outcomes() {
        let behind = MembershipError::Behind { member: MemberId::from(4_u64), has: 1, of: 9, limit: Duration::ZERO };
        for (error, code) in [
            (behind, ProblemCode::Conflict),
            (MembershipError::Changed, ProblemCode::Conflict),
            (MembershipError::Unknown("timed out".to_owned()), ProblemCode::OutcomeUnknown),
        ] {
            let expected = ProblemDetails::new(code, error.to_string());
            assert_eq!(membership_problem(error, |_| panic!("unexpected redirect")), expected);
        }
    }

    #[test]
    fn failed_handshake_names_the_joining_node_and_each_of_its_addresses() {
        let bundle =
            " --secrets node-4` (create the bundle with `cloud-node init --out secrets --add 4=192.0.2.4:8004`)";
        for (host, ending) in [("127.0.0.1", "`"), ("192.0.2.4", bundle)] {
            let addresses = MemberAddresses::from_http(&format!("{host}:8004").parse().unwrap()).unwrap();
            let error = DialError::Refused { address: addresses.peer.clone() };
            let text = describe_failed_handshake(error, MemberId::from(1), NodeId(4), &addresses);
            assert!(text.starts_with("cannot reach node 4 "), "{text}");
            assert!(text.contains(&format!("`cloud-node 4 --listen {host}:8004 --join{ending},")), "{text}");
            assert!(text.ends_with(&format!("its peer address is not {host}:9004")), "{text}");
        }
    }
}
