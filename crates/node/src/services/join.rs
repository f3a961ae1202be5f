//! Join codes, and the checks before a new node receives the cluster's secrets. A join code is a secret with which
//! another computer asks to become a node. The node then joins like any other, by a membership change.
//!
//! At most one code is valid at a time, and only under the admin token that issued it.
//!
//! The state is a set of *facts*, such as "a code with this secret exists". They are stored in the ledger's table of
//! user invitations, which maps a hash to an expiry time: the `Invite` command records the hash of the fact's text.
//! A node can therefore check whether a given fact is recorded, but cannot read a secret from the table.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_base::config::secrets::{AdminToken, random_bytes};
use image_cloud_base::platform::net;
use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::invitation::{SECRET_BYTES, encode_secret};
use image_cloud_protocol::join::{JoiningNode, RELEASE};
use image_cloud_protocol::membership::{MAX_MEMBERS, format_node_ids};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::user::{InvitationId, UnixMillis, UserAccountCommand};

use super::ledger::LedgerService;
use super::new_request_id;
use crate::transport::{PeerPool, probe};

/// How long a node ID stays reserved for a node that has not finished joining, in milliseconds: one week.
const RESERVATION_TTL_MS: u64 = 7 * 24 * 3_600_000;

/// Timeout for connecting to a joining node's ports. It covers one lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A statement that the ledger can record, together with an expiry time.
#[derive(Clone, Copy)]
enum Fact<'a> {
    /// A code with this secret was created. The fact remains after the code is replaced or revoked.
    CodeExists { secret: &'a str },
    /// Only the code with this fact's expiry time is *current*. Overwriting that time replaces or revokes the code.
    CurrentCode,
    /// The ledger records which admin token issued the code. Releases before 0.5.0 record no issuer.
    IssuerKnown { secret: &'a str },
    /// `token` issued the code with this secret.
    IssuedWithSecret { token: &'a AdminToken, secret: &'a str },
    /// `token` issued the code that expires at `until`. A node can check this without the secret.
    IssuedWithExpiry { token: &'a AdminToken, until: UnixMillis },
    /// The ID is reserved for some joining node.
    IdReserved { id: NodeId },
    /// The node at `address` holds the reservation, and so gets the same ID if it asks again.
    IdHeldBy { id: NodeId, address: &'a HostAndPort },
}

impl Fact<'_> {
    /// Returns the fact's key in the invitation table.
    fn key(self) -> InvitationId {
        match self {
            Fact::CodeExists { secret } => hash_fact(&format!("code {secret}")),
            Fact::CurrentCode => hash_fact("current"),
            Fact::IssuerKnown { secret } => hash_fact(&format!("bound {secret}")),
            Fact::IssuedWithSecret { token, secret } => hash_fact(&format!("token {} for {secret}", token.secret())),
            Fact::IssuedWithExpiry { token, until } => {
                hash_fact(&format!("token {} until {}", token.secret(), until.0))
            }
            Fact::IdReserved { id } => hash_fact(&format!("node {id}")),
            Fact::IdHeldBy { id, address } => hash_fact(&format!("node {id} at {address}")),
        }
    }
}

fn hash_fact(text: &str) -> InvitationId {
    InvitationId(blake3::derive_key("image-cloud 2026 join v1", text.as_bytes()))
}

/// Issues join codes, and admits the computers that present one.
pub(crate) struct JoinService {
    ledger: LedgerService,
    peers: PeerPool,
}

impl JoinService {
    pub fn new(ledger: LedgerService, peers: PeerPool) -> JoinService {
        JoinService { ledger, peers }
    }

    /// Creates a join code, which replaces the previous one and is valid for `lifetime_ms`, or until `token` is
    /// replaced. Returns its secret and expiry time.
    pub(crate) async fn create_join_code(
        &self,
        token: &AdminToken,
        lifetime_ms: u64,
    ) -> Result<([u8; SECRET_BYTES], UnixMillis), ProblemDetails> {
        let secret = random_bytes().map_err(|error| ProblemDetails::new(ProblemCode::Internal, error.to_string()))?;
        let until = UnixMillis(self.ledger.raft().cluster_time().0.saturating_add(lifetime_ms));
        let encoded_secret = encode_secret(&secret);
        // The facts are committed one by one. Those about the token come first, so that a lagging replica never sees
        // the code without knowing which token issued it.
        let facts = [
            Fact::IssuedWithExpiry { token, until },
            Fact::IssuedWithSecret { token, secret: &encoded_secret },
            Fact::IssuerKnown { secret: &encoded_secret },
            Fact::CodeExists { secret: &encoded_secret },
            Fact::CurrentCode,
        ];
        for fact in facts {
            self.submit(UserAccountCommand::Invite { invitation: fact.key(), until }).await?;
        }
        self.ledger.read_barrier().await?;
        self.ledger.shared().reachability.join_code_created.notify_one();
        Ok((secret, until))
    }

    pub(crate) async fn revoke_join_code(&self) -> Result<(), ProblemDetails> {
        let already_expired = UnixMillis(0);
        self.submit(UserAccountCommand::Invite { invitation: Fact::CurrentCode.key(), until: already_expired }).await
    }

    /// Whether any join code is valid under `token`, according to the local state.
    pub(crate) fn has_join_code(&self, token: &AdminToken) -> bool {
        let Some(until) = self.expiry(Fact::CurrentCode) else { return false };
        if until <= self.ledger.raft().cluster_time() {
            return false;
        }
        // If the token has never been replaced, no other token can have issued the code. This also covers the codes of
        // releases before 0.5.0, which record no issuer.
        if !token.is_replacement() {
            return true;
        }
        self.is_recorded(Fact::IssuedWithExpiry { token, until })
    }

    /// Returns the other members whose recorded address does not belong to this computer.
    pub(crate) fn remote_members(&self) -> Vec<MemberId> {
        let mut addresses_by_member = self.ledger.raft().group().membership().addresses;
        addresses_by_member.remove(&self.ledger.shared().member);
        addresses_by_member.retain(|_, addresses| {
            let is_local = addresses.peer.to_socket_addr().is_some_and(|peer| net::is_local(peer.ip()));
            !is_local
        });
        addresses_by_member.into_keys().collect()
    }

    /// Records that a computer at `source` redeemed the code by contacting this node at `host`. If `host` is not the
    /// node's present address, the node moves there, unless another computer depends on the present address.
    pub(crate) fn record_join_address(&self, source: IpAddr, host: IpAddr) {
        if net::is_local(source) {
            return;
        }
        let reachability = &self.ledger.shared().reachability;
        if host == self.ledger.shared().address.ip() {
            reachability.is_confirmed.store(true, Ordering::Relaxed);
            return;
        }
        let was_code_redeemed_here = reachability.is_confirmed.load(Ordering::Relaxed);
        let is_present_address_in_use = was_code_redeemed_here || !self.remote_members().is_empty();
        if !is_present_address_in_use {
            // `daemon/discovery.rs` performs the move.
            reachability.reached_address.send_replace(Some(host));
        }
    }

    /// Whether this is the secret of the valid join code, according to the local state.
    pub(crate) fn is_join_secret(&self, secret: &str) -> bool {
        let Some(until) = self.expiry(Fact::CodeExists { secret }) else { return false };
        if until <= self.ledger.raft().cluster_time() {
            return false;
        }
        // A code that was replaced or revoked is no longer current.
        self.expiry(Fact::CurrentCode) == Some(until)
    }

    /// Whether the local state knows this code, and shows that it was not issued under `token`.
    pub(crate) fn is_code_of_other_token(&self, secret: &str, token: &AdminToken) -> bool {
        if !self.is_recorded(Fact::CodeExists { secret }) {
            return false;
        }
        if self.is_recorded(Fact::IssuedWithSecret { token, secret }) {
            return false;
        }
        let has_other_issuer = self.is_recorded(Fact::IssuerKnown { secret });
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
        let own_address = &self.ledger.shared().addresses.http;
        if own_address.is_loopback() != node.address.is_loopback() {
            let hint = if node.address.is_loopback() {
                "omit --address"
            } else {
                "run `cloud-node create` in a new directory for a cluster that other computers can join"
            };
            return Err(conflict(format!(
                "node {} is at {}, and a cluster cannot mix loopback and network addresses; hint: {hint}",
                self.ledger.shared().node(),
                own_address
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
            PortProbeOutcome::Refused | PortProbeOutcome::NoResponse => Err(conflict(format!(
                "node {} cannot connect to the joining computer at {target}; hint: allow incoming TCP ports {} and {} \
                 in that computer's firewall, or pass its address on the cluster's network with --address",
                self.ledger.shared().node(),
                node.address.port(),
                node.peer_address.port()
            ))),
        }
    }

    /// Checks that there is room for another member, or that the member to replace exists and is down.
    async fn check_room_or_replacement(&self, replaces: Option<NodeId>) -> Result<(), ProblemDetails> {
        let membership = self.ledger.raft().group().membership();
        let Some(node) = replaces else {
            let member_count = membership.addresses.len();
            if member_count < MAX_MEMBERS {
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
        let is_running = member == self.ledger.shared().member || self.peers.responds_at(member, &addresses.peer).await;
        if is_running {
            return Err(conflict(format!(
                "node {node} is still running at {}; hint: stop it first, or omit --replace to add a node",
                addresses.http
            )));
        }
        Ok(())
    }

    /// Reserves the lowest ID that no other node has had or reserved.
    async fn reserve_id(&self, address: &HostAndPort) -> Result<NodeId, ProblemDetails> {
        let membership = self.ledger.raft().group().membership();
        let current_members = membership.addresses.keys();
        let used: Vec<NodeId> = current_members.chain(&membership.removed).map(|member| member.node).collect();
        let until = UnixMillis(self.ledger.raft().cluster_time().0.saturating_add(RESERVATION_TTL_MS));
        for id in (1..=u16::MAX).map(NodeId).filter(|id| !used.contains(id)) {
            if !self.is_recorded(Fact::IdReserved { id }) {
                self.submit(reservation_command(id, address, until)).await?;
                self.ledger.read_barrier().await?;
            }
            // The joining node holds the ID if it has just won, or if it reserved the ID in an earlier attempt.
            if self.is_recorded(Fact::IdHeldBy { id, address }) {
                return Ok(id);
            }
        }
        Err(conflict("all node IDs are in use; hint: pass --replace".to_owned()))
    }

    fn expiry(&self, fact: Fact<'_>) -> Option<UnixMillis> {
        let key = fact.key();
        let (_, expiry) = self.ledger.raft().read(|ledger| ledger.invitation_expiry(key));
        expiry
    }

    fn is_recorded(&self, fact: Fact<'_>) -> bool {
        self.expiry(fact).is_some()
    }

    async fn submit(&self, command: UserAccountCommand) -> Result<(), ProblemDetails> {
        self.ledger.commit_as_administrator(new_request_id()?, command).await.map(drop)
    }
}

/// Returns the command that reserves `id` for the node at `address`, unless the ID is already reserved.
///
/// `InviteOnce` serves as an atomic "insert if absent": it records both `invitation` and `receipt`, unless `receipt`
/// already exists. Nodes that compete for an ID have the same receipt, so only the first becomes the holder.
fn reservation_command(id: NodeId, address: &HostAndPort, until: UnixMillis) -> UserAccountCommand {
    let invitation = Fact::IdHeldBy { id, address }.key();
    let receipt = Fact::IdReserved { id }.key();
    UserAccountCommand::InviteOnce { invitation, receipt, until }
}

fn conflict(detail: String) -> ProblemDetails {
    ProblemDetails::new(ProblemCode::Conflict, detail)
}
