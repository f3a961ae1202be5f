//! Join codes, and the checks before a new node receives the cluster's secrets. A join code is a secret with which
//! another computer asks to become a node. The node then joins like any other, by a membership change.
//!
//! At most one code is valid at a time, and only under the admin token that issued it.
//!
//! The state is kept in the ledger's invitation table, which maps a hash to an expiry time. Each fact is stored as one
//! *entry*: the hash of a text that states the fact. The `*_entry` functions at the end of this file define the facts.
//!
//! A code is *current* if its entry has the same expiry time as `current_code_entry`. Expiry times are in cluster time,
//! which `rights.date()` returns.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_base::config::secrets::{AdminToken, random_bytes};
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::platform::net;
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::invitation::{SECRET_BYTES, encode_secret};
use image_cloud_base::protocol::join::{JoiningNode, RELEASE};
use image_cloud_base::protocol::ledger::CommandCaller;
use image_cloud_base::protocol::membership::{MAX_MEMBERS, format_node_ids};
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_base::protocol::user::{InvitationId, UnixMillis, UserAccountCommand};
use image_cloud_core::failure_detector::PortProbeOutcome;

use super::node_handle::Node;
use crate::transport::probe;

/// How long a node ID stays reserved for a node that has not finished joining, in milliseconds: one week.
const RESERVATION_TTL_MS: u64 = 7 * 24 * 3_600_000;

/// Timeout for connecting to a joining node's ports. It covers one lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// `Retry-After` value while a new cluster raises its version, in milliseconds.
const VERSION_RETRY_AFTER_MS: u64 = 100;

impl Node {
    /// Creates a join code, which replaces the previous one and is valid for `lifetime_ms`, or until `token` is
    /// replaced. Returns its secret and expiry time.
    pub(crate) async fn create_join_code(
        &self,
        token: &AdminToken,
        lifetime_ms: u64,
    ) -> Result<([u8; SECRET_BYTES], UnixMillis), ProblemDetails> {
        if self.ledger.raft.cluster_version() < ClusterVersion::INVITATION_RECEIPTS {
            let detail = "the cluster does not support join codes yet; hint: run `client upgrade finish`";
            // A new cluster reaches this version shortly after it starts, so respond as if it were still starting.
            return Err(ProblemDetails::new(ProblemCode::NoClusterId, detail).retry_after(VERSION_RETRY_AFTER_MS));
        }
        let secret = random_bytes().map_err(|error| ProblemDetails::new(ProblemCode::Internal, error.to_string()))?;
        let until = UnixMillis(self.rights.date().0.saturating_add(lifetime_ms));
        let encoded_secret = encode_secret(&secret);
        // The entries are committed one by one. Those about the token come first, so that a lagging replica never sees
        // the code without knowing which token issued it.
        let entries = [
            issuer_by_expiry_entry(until, token),
            issuer_by_secret_entry(&encoded_secret, token),
            has_issuer_entry(&encoded_secret),
            code_exists_entry(&encoded_secret),
            current_code_entry(),
        ];
        for invitation in entries {
            self.submit(UserAccountCommand::Invite { invitation, until }).await?;
        }
        self.ledger.read_barrier().await?;
        self.shared.reachability.has_new_code.notify_one();
        Ok((secret, until))
    }

    pub(crate) async fn revoke_join_code(&self) -> Result<(), ProblemDetails> {
        let already_expired = UnixMillis(0);
        self.submit(UserAccountCommand::Invite { invitation: current_code_entry(), until: already_expired }).await
    }

    /// Whether any join code is valid under `token`, according to the local state.
    pub(crate) fn has_join_code(&self, token: &AdminToken) -> bool {
        let Some(until) = self.expiry(current_code_entry()) else { return false };
        if until <= self.rights.date() {
            return false;
        }
        // Earlier releases record no issuer. But if the token has never been replaced, it must have issued the code.
        if !token.is_replacement() {
            return true;
        }
        self.has_entry(issuer_by_expiry_entry(until, token))
    }

    /// Returns the other members whose recorded address does not belong to this computer.
    pub(crate) fn remote_members(&self) -> Vec<MemberId> {
        let mut members = self.ledger.raft.group().membership().places;
        members.remove(&self.shared.member);
        members.retain(|_, addresses| {
            let is_local = addresses.peer.to_socket_addr().is_some_and(|peer| net::is_local(peer.ip()));
            !is_local
        });
        members.into_keys().collect()
    }

    /// Records that a computer at `source` redeemed the code by contacting this node at `host`. If `host` is not the
    /// node's present address, the node moves there, unless another computer depends on the present address.
    pub(crate) fn record_join_address(&self, source: IpAddr, host: IpAddr) {
        if net::is_local(source) {
            return;
        }
        let reachability = &self.shared.reachability;
        if host == self.shared.address.ip() {
            reachability.is_confirmed.store(true, Ordering::Relaxed);
            return;
        }
        let is_confirmed = reachability.is_confirmed.load(Ordering::Relaxed);
        let is_present_address_in_use = is_confirmed || !self.remote_members().is_empty();
        if !is_present_address_in_use {
            // `daemon/discovery.rs` performs the move.
            reachability.reached_at.send_replace(Some(host));
        }
    }

    /// Whether this is the secret of the valid join code, according to the local state.
    pub(crate) fn is_join_secret(&self, secret: &str) -> bool {
        let Some(until) = self.expiry(code_exists_entry(secret)) else { return false };
        if until <= self.rights.date() {
            return false;
        }
        // A code that was replaced or revoked is no longer current.
        self.expiry(current_code_entry()) == Some(until)
    }

    /// Whether the local state knows this code, and shows that it was not issued under `token`.
    pub(crate) fn is_code_of_other_token(&self, secret: &str, token: &AdminToken) -> bool {
        if !self.has_entry(code_exists_entry(secret)) {
            return false;
        }
        if self.has_entry(issuer_by_secret_entry(secret, token)) {
            return false;
        }
        let has_other_issuer = self.has_entry(has_issuer_entry(secret));
        if has_other_issuer {
            return true;
        }
        // A code from an earlier release has no recorded issuer. It counts as issued under the cluster's first token,
        // so it belongs to another token if `token` is a later one.
        token.is_replacement()
    }

    /// Checks that a node can join, and returns its ID.
    pub(crate) async fn admit_joining_node(&self, node: &JoiningNode) -> Result<NodeId, ProblemDetails> {
        if node.release != RELEASE {
            return Err(conflict(format!(
                "the cluster runs release {RELEASE}, but the joining computer has {}; hint: install the same release \
                 on all servers",
                node.release.escape_debug()
            )));
        }
        if self.shared.place.http.is_loopback() != node.address.is_loopback() {
            let hint = if node.address.is_loopback() {
                "omit --address"
            } else {
                "run `cloud-node create` in a new directory for a cluster that other computers can join"
            };
            return Err(conflict(format!(
                "node {} is at {}, and a cluster cannot mix loopback and network addresses; hint: {hint}",
                self.shared.node(),
                self.shared.place.http
            )));
        }
        tokio::try_join!(self.check_ports(node), self.check_room_or_replacement(node.replaces))?;
        match node.replaces {
            Some(id) => Ok(id),
            None => self.reserve_id(&node.address).await,
        }
    }

    async fn check_ports(&self, node: &JoiningNode) -> Result<(), ProblemDetails> {
        tokio::try_join!(self.check_port(node, &node.address), self.check_port(node, &node.peer_address))?;
        Ok(())
    }

    async fn check_port(&self, node: &JoiningNode, target: &HostAndPort) -> Result<(), ProblemDetails> {
        match probe(target, PROBE_TIMEOUT).await {
            PortProbeOutcome::Connected => Ok(()),
            PortProbeOutcome::Refused | PortProbeOutcome::NoAnswer => Err(conflict(format!(
                "node {} cannot connect to the joining computer at {target}; hint: allow incoming TCP ports {} and {} \
                 in that computer's firewall, or pass its address on the cluster's network with --address",
                self.shared.node(),
                node.address.port(),
                node.peer_address.port()
            ))),
        }
    }

    /// Checks that there is room for another member, or that the member to replace exists and is down.
    async fn check_room_or_replacement(&self, replaces: Option<NodeId>) -> Result<(), ProblemDetails> {
        let membership = self.ledger.raft.group().membership();
        let Some(node) = replaces else {
            if membership.places.len() < MAX_MEMBERS {
                return Ok(());
            }
            let detail = format!("a cluster can have at most {MAX_MEMBERS} members; hint: remove a member first");
            return Err(conflict(detail));
        };
        let (Some(member), Some(addresses)) = (membership.resolve_member(node), membership.addresses_of(node)) else {
            return Err(conflict(format!(
                "there is no node {node} to replace (nodes: {}); hint: omit --replace to add a node",
                format_node_ids(membership.nodes())
            )));
        };
        if member == self.shared.member || self.membership.links.is_at(member, &addresses.peer).await {
            return Err(conflict(format!(
                "node {node} is still running at {}; hint: stop it first, or omit --replace to add a node",
                addresses.http
            )));
        }
        Ok(())
    }

    /// Reserves the lowest ID that no other node has had or reserved.
    async fn reserve_id(&self, address: &HostAndPort) -> Result<NodeId, ProblemDetails> {
        let membership = self.ledger.raft.group().membership();
        let used: Vec<NodeId> = membership.places.keys().chain(&membership.removed).map(|member| member.node).collect();
        let until = UnixMillis(self.rights.date().0.saturating_add(RESERVATION_TTL_MS));
        for id in (1..=u16::MAX).map(NodeId).filter(|id| !used.contains(id)) {
            let reserved = reserved_id_entry(id);
            let holder = id_holder_entry(id, address);
            if !self.has_entry(reserved) {
                // The command writes both entries unless `reserved` exists, so only one of two competing nodes wins.
                self.submit(UserAccountCommand::InviteOnce { invitation: holder, receipt: reserved, until }).await?;
                self.ledger.read_barrier().await?;
            }
            // The joining node holds the ID if it has just won, or if it reserved the ID in an earlier attempt.
            if self.has_entry(holder) {
                return Ok(id);
            }
        }
        Err(conflict("all node IDs are in use; hint: pass --replace".to_owned()))
    }

    fn expiry(&self, entry: InvitationId) -> Option<UnixMillis> {
        let (_, expiry) = self.ledger.raft.read(|ledger| ledger.invitation_expiry(entry));
        expiry
    }

    fn has_entry(&self, entry: InvitationId) -> bool {
        self.expiry(entry).is_some()
    }

    async fn submit(&self, command: UserAccountCommand) -> Result<(), ProblemDetails> {
        let id = self.new_request_id();
        let no_signature = None;
        self.rights.submit_user_command(CommandCaller::Administrator, id, no_signature, command).await.map(drop)
    }
}

/// Only the code with this entry's expiry time is valid. Overwriting the entry replaces or revokes the code.
fn current_code_entry() -> InvitationId {
    entry("current")
}

/// States that a code with this secret exists.
fn code_exists_entry(secret: &str) -> InvitationId {
    entry(&format!("code {secret}"))
}

/// States that the ledger records which admin token issued the code. Releases before 0.5.0 record no issuer.
fn has_issuer_entry(secret: &str) -> InvitationId {
    entry(&format!("bound {secret}"))
}

/// States that the code with this secret was issued under `token`.
fn issuer_by_secret_entry(secret: &str, token: &AdminToken) -> InvitationId {
    entry(&format!("token {} for {secret}", token.secret()))
}

/// States that the code that expires at `until` was issued under `token`. A node can check this without the secret.
fn issuer_by_expiry_entry(until: UnixMillis, token: &AdminToken) -> InvitationId {
    entry(&format!("token {} until {}", token.secret(), until.0))
}

/// States that the ID is reserved for a joining node.
fn reserved_id_entry(id: NodeId) -> InvitationId {
    entry(&format!("node {id}"))
}

/// States that the node at `address` holds the reservation, and so gets the same ID if it asks again.
fn id_holder_entry(id: NodeId, address: &HostAndPort) -> InvitationId {
    entry(&format!("node {id} at {address}"))
}

fn entry(key: &str) -> InvitationId {
    InvitationId(blake3::derive_key("image-cloud 2026 join v1", key.as_bytes()))
}

fn conflict(detail: String) -> ProblemDetails {
    ProblemDetails::new(ProblemCode::Conflict, detail)
}
