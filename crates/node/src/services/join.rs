//! Join codes, and the checks before a new node receives the cluster's secrets. The node then joins as any other, by a
//! membership change.
//!
//! The state is kept in the ledger's invitation table, whose entries are a hash and an expiry time:
//!
//! | Hash of | Meaning |
//! |---|---|
//! | a constant | Only the code with this expiry time is valid. Overwriting the entry replaces or revokes the code. |
//! | a code's secret | The code exists. |
//! | a code's secret and a constant | The code is bound to an admin token. Codes from releases before 0.5.0 are not. |
//! | a code's secret and an admin token | The code was issued under this token. |
//! | a code's expiry time and an admin token | The same, for a node that does not know the secret. |
//! | a node ID | The ID is reserved for a joining node. |
//! | a node ID and an address | That node has the reservation, and gets the same ID if it asks again. |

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

/// The entry that selects the valid code.
const CURRENT_CODE: &str = "current";

fn entry(key: &str) -> InvitationId {
    InvitationId(blake3::derive_key("image-cloud 2026 join v1", key.as_bytes()))
}

fn code_entry(secret: &str) -> InvitationId {
    entry(&format!("code {secret}"))
}

fn bound_entry(secret: &str) -> InvitationId {
    entry(&format!("bound {secret}"))
}

fn token_entry(secret: &str, token: &AdminToken) -> InvitationId {
    entry(&format!("token {} for {secret}", token.secret()))
}

fn issuer_entry(until: UnixMillis, token: &AdminToken) -> InvitationId {
    entry(&format!("token {} until {}", token.secret(), until.0))
}

fn conflict(detail: String) -> ProblemDetails {
    ProblemDetails::new(ProblemCode::Conflict, detail)
}

impl Node {
    /// Creates a join code, which replaces the previous one and ends with `token`. Returns its secret and expiry time.
    pub(crate) async fn create_join_code(
        &self,
        token: &AdminToken,
        for_ms: u64,
    ) -> Result<([u8; SECRET_BYTES], UnixMillis), ProblemDetails> {
        if self.ledger.raft.cluster_version() < ClusterVersion::INVITATION_RECEIPTS {
            let detail = "the cluster does not support join codes yet; hint: run `client upgrade finish`";
            return Err(ProblemDetails::new(ProblemCode::NoClusterId, detail).retry_after(VERSION_RETRY_AFTER_MS));
        }
        let secret = random_bytes().map_err(|error| ProblemDetails::new(ProblemCode::Internal, error.to_string()))?;
        let until = UnixMillis(self.rights.date().0.saturating_add(for_ms));
        let text = encode_secret(&secret);
        // In this order, a lagging replica that knows the code also knows its token.
        let issuer = issuer_entry(until, token);
        for invitation in
            [issuer, token_entry(&text, token), bound_entry(&text), code_entry(&text), entry(CURRENT_CODE)]
        {
            self.submit(UserAccountCommand::Invite { invitation, until }).await?;
        }
        self.ledger.read_barrier().await?;
        self.shared.reachability.has_new_code.notify_one();
        Ok((secret, until))
    }

    pub(crate) async fn revoke_join_code(&self) -> Result<(), ProblemDetails> {
        self.submit(UserAccountCommand::Invite { invitation: entry(CURRENT_CODE), until: UnixMillis(0) }).await
    }

    /// Whether any join code is valid under `token`, according to the local state.
    pub(crate) fn has_join_code(&self, token: &AdminToken) -> bool {
        // Earlier releases record no issuer, but the cluster's first token cannot have ended a code.
        let is_current = |until| !token.is_replacement() || self.expiry(issuer_entry(until, token)).is_some();
        self.expiry(entry(CURRENT_CODE)).is_some_and(|until| until > self.rights.date() && is_current(until))
    }

    /// Returns the other members whose recorded address does not belong to this computer.
    pub(crate) fn remote_members(&self) -> Vec<MemberId> {
        let mut members = self.ledger.raft.group().membership().places;
        members.remove(&self.shared.member);
        members.retain(|_, recorded| !recorded.peer.to_socket_addr().is_some_and(|peer| net::is_local(peer.ip())));
        members.into_keys().collect()
    }

    /// Records that a computer at `source` has redeemed the code at `host`. The node moves there, unless another
    /// computer depends on its present address.
    pub(crate) fn record_join_address(&self, source: IpAddr, host: IpAddr) {
        let (reachability, is_own) = (&self.shared.reachability, host == self.shared.address.ip());
        if net::is_local(source) {
            return;
        }
        let was_confirmed = reachability.is_confirmed.fetch_or(is_own, Ordering::Relaxed);
        if !is_own && !was_confirmed && self.remote_members().is_empty() {
            reachability.reached_at.send_replace(Some(host));
        }
    }

    /// Whether this is the secret of the valid join code, according to the local state.
    pub(crate) fn is_join_secret(&self, secret: &str) -> bool {
        let until = self.expiry(code_entry(secret));
        until.is_some_and(|until| until > self.rights.date()) && until == self.expiry(entry(CURRENT_CODE))
    }

    /// Whether the local state knows this code, and shows that it was not issued under `token`.
    pub(crate) fn is_code_of_other_token(&self, secret: &str, token: &AdminToken) -> bool {
        let exists = |entry| self.expiry(entry).is_some();
        exists(code_entry(secret))
            && !exists(token_entry(secret, token))
            && (exists(bound_entry(secret)) || token.is_replacement())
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
            let hint = match node.address.is_loopback() {
                true => "omit --address",
                false => "run `cloud-node create` in a new directory for a cluster that other computers can join",
            };
            return Err(conflict(format!(
                "node {} is at {}, and a cluster cannot mix loopback and network addresses; hint: {hint}",
                self.shared.node(),
                self.shared.place.http
            )));
        }
        tokio::try_join!(self.check_ports(node), self.check_vacancy(node.replaces))?;
        match node.replaces {
            Some(id) => Ok(id),
            None => self.reserve_id(&node.address).await,
        }
    }

    async fn check_ports(&self, JoiningNode { address, peer_address, .. }: &JoiningNode) -> Result<(), ProblemDetails> {
        let check = async |blocked: &HostAndPort| match probe(blocked, PROBE_TIMEOUT).await {
            PortProbeOutcome::Connected => Ok(()),
            PortProbeOutcome::Refused | PortProbeOutcome::NoAnswer => Err(conflict(format!(
                "node {} cannot connect to the joining computer at {blocked}; hint: allow incoming TCP ports {} and {} \
                 in that computer's firewall, or pass its address on the cluster's network with --address",
                self.shared.node(),
                address.port(),
                peer_address.port()
            ))),
        };
        tokio::try_join!(check(address), check(peer_address)).map(drop)
    }

    /// Checks that there is room for another member, or that the member to replace exists and is down.
    async fn check_vacancy(&self, replaces: Option<NodeId>) -> Result<(), ProblemDetails> {
        let membership = self.ledger.raft.group().membership();
        let Some(node) = replaces else {
            let detail = format!("a cluster can have at most {MAX_MEMBERS} members; hint: remove a member first");
            return if membership.places.len() < MAX_MEMBERS { Ok(()) } else { Err(conflict(detail)) };
        };
        let Some((member, addresses)) = membership.resolve_member(node).zip(membership.addresses_of(node)) else {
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
        let is_unused = |id: &NodeId| !membership.places.keys().chain(&membership.removed).any(|used| used.node == *id);
        let until = UnixMillis(self.rights.date().0.saturating_add(RESERVATION_TTL_MS));
        for id in (1..=u16::MAX).map(NodeId).filter(is_unused) {
            let (receipt, invitation) = (entry(&format!("node {id}")), entry(&format!("node {id} at {address}")));
            if self.expiry(receipt).is_none() {
                self.submit(UserAccountCommand::InviteOnce { invitation, receipt, until }).await?;
                self.ledger.read_barrier().await?;
            }
            if self.expiry(invitation).is_some() {
                return Ok(id);
            }
        }
        Err(conflict("all node IDs are in use; hint: pass --replace".to_owned()))
    }

    fn expiry(&self, entry: InvitationId) -> Option<UnixMillis> {
        self.ledger.raft.read(|ledger| ledger.invitation_expiry(entry)).1
    }

    async fn submit(&self, command: UserAccountCommand) -> Result<(), ProblemDetails> {
        let id = self.new_request_id();
        self.rights.submit_user_command(CommandCaller::Administrator, id, None, command).await.map(drop)
    }
}
