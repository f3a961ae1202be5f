//! Pure membership change planning: turns the leader's view of the cluster and a change request into a plan or an
//! error.
//!
//! Operators refer to nodes, but Raft counts *members*. A member is one *incarnation* of a node: the node with one
//! particular data directory. A node that is being replaced has two members at the same time, so each rule states which
//! one it applies to. In field names, *leaves* are the members to remove.
//!
//! A new member first copies the log as a *learner*, which has no vote. If it does not catch up in time, it remains a
//! learner, so that the next attempt need not copy everything again.
//!
//! A replacement swaps the old and the new voter in one change (Raft's *joint consensus*). Adding the new voter and
//! then removing the old one would temporarily give a three-node cluster four voters, one of them dead.

pub mod connection_policy;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::{
    DEFAULT_CATCH_UP_TIMEOUT_MS, HandshakeNodeStatus, MAX_CATCH_UP_TIMEOUT_MS, MAX_MEMBERS, MemberAddresses,
    MemberRole, MembershipChangeKind, MembershipChangeRequest, format_node_ids, majority,
};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use thiserror::Error;

/// The latest membership in a node's log, which may not be committed yet. [`addresses`](Self::addresses) also includes
/// the members of the last committed membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The addresses of every member.
    pub addresses: BTreeMap<MemberId, MemberAddresses>,
    /// The voters. During joint consensus, the union of the old and new voters.
    pub voters: BTreeSet<MemberId>,
    /// The voters after the in-progress change. Equal to `voters` if there is none.
    pub next_voters: BTreeSet<MemberId>,
    /// Removed incarnations, which can never rejoin.
    pub removed: BTreeSet<MemberId>,
    /// Log length up to and including the latest membership entry, or 0 before bootstrap.
    pub log_length: u64,
}

impl Membership {
    /// Whether no membership is known, because the cluster is not bootstrapped or this node has not joined yet.
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Whether a joint consensus change is in progress.
    pub fn is_changing(&self) -> bool {
        self.voters != self.next_voters
    }

    /// Returns the member's role, or `None` for a non-member.
    pub fn role(&self, member: MemberId) -> Option<MemberRole> {
        if !self.addresses.contains_key(&member) {
            None
        } else if self.voters.contains(&member) {
            Some(MemberRole::Voter)
        } else {
            Some(MemberRole::Learner)
        }
    }

    /// Resolves a node ID to one of the node's members. Prefers a next voter, then a current voter, then a learner.
    /// If several of the node's members have the same role, the one with the highest ID is chosen.
    pub fn resolve_member(&self, node: NodeId) -> Option<MemberId> {
        if let Some(next_voter) = self.next_voters.iter().rfind(|member| member.node == node) {
            return Some(*next_voter);
        }
        if let Some(voter) = self.voters.iter().rfind(|member| member.node == node) {
            return Some(*voter);
        }
        self.addresses.keys().rfind(|member| member.node == node).copied()
    }

    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.addresses.keys().map(|member| member.node).collect()
    }

    /// Returns the addresses of the member that `node` [resolves to](Self::resolve_member).
    pub fn addresses_of(&self, node: NodeId) -> Option<&MemberAddresses> {
        self.addresses.get(&self.resolve_member(node)?)
    }

    /// Fills in `since_unix_ms`, the time at which the member was added. A member that is added again at the same
    /// addresses keeps its existing time. Any other gets `now_unix_ms`.
    pub fn with_timestamp(&self, member: MemberId, addresses: MemberAddresses, now_unix_ms: u64) -> MemberAddresses {
        let since_unix_ms = match self.addresses.get(&member) {
            Some(current) if current.has_same_addresses(&addresses) => current.since_unix_ms,
            _ => Some(now_unix_ms),
        };
        MemberAddresses { since_unix_ms, ..addresses }
    }

    fn members_of(&self, node: NodeId) -> BTreeSet<MemberId> {
        self.addresses.keys().filter(|member| member.node == node).copied().collect()
    }
}

/// A well-formed change request that has not yet been checked against the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValidatedMembershipChange {
    Remove {
        node: NodeId,
    },
    /// Adds a node, replaces its incarnation, or changes its addresses.
    Admit {
        /// Add or replace.
        change: MembershipChangeKind,
        node: NodeId,
        addresses: MemberAddresses,
        /// Timeout for the new member to catch up.
        wait: Duration,
    },
}

impl ValidatedMembershipChange {
    /// Validates the fields of a request.
    pub fn from_request(
        request: &MembershipChangeRequest,
    ) -> Result<ValidatedMembershipChange, InvalidMembershipChangeError> {
        let MembershipChangeRequest { change, node, address, peer_address, wait_ms } = request.clone();
        if node.0 == 0 {
            return Err(InvalidMembershipChangeError::NoNode);
        }
        let wait_ms = wait_ms.unwrap_or(DEFAULT_CATCH_UP_TIMEOUT_MS);
        if wait_ms > MAX_CATCH_UP_TIMEOUT_MS {
            return Err(InvalidMembershipChangeError::TooLong { wait_ms });
        }
        if change == MembershipChangeKind::Remove {
            if address.is_some() || peer_address.is_some() {
                return Err(InvalidMembershipChangeError::AddressToRemove);
            }
            return Ok(ValidatedMembershipChange::Remove { node });
        }

        let Some(http) = address else { return Err(InvalidMembershipChangeError::NoAddress { change }) };
        let addresses = match peer_address {
            Some(peer) => MemberAddresses::new(http, peer),
            None => MemberAddresses::from_http(&http)
                .ok_or_else(|| InvalidMembershipChangeError::NoNodePort { address: http.to_string() })?,
        };
        for address in [&addresses.http, &addresses.peer] {
            if address.is_unspecified() || address.port() == 0 {
                return Err(InvalidMembershipChangeError::Unreachable { address: address.to_string() });
            }
        }
        Ok(ValidatedMembershipChange::Admit { change, node, addresses, wait: Duration::from_millis(wait_ms) })
    }
}

/// A malformed change request.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidMembershipChangeError {
    #[error("node IDs start at 1")]
    NoNode,
    #[error("wait_ms is {wait_ms}, but the maximum is {MAX_CATCH_UP_TIMEOUT_MS} ms")]
    TooLong { wait_ms: u64 },
    #[error("an address is not allowed when removing a node")]
    AddressToRemove,
    #[error("an address is required to {change} a node")]
    NoAddress { change: MembershipChangeKind },
    #[error("the default peer port for {address} would exceed 65535; hint: set peer_address explicitly")]
    NoNodePort { address: String },
    #[error("{address} is not an address that other nodes can connect to")]
    Unreachable { address: String },
}

/// The leader's view of the cluster when a change is requested.
#[derive(Clone, Copy, Debug)]
pub struct MembershipContext<'a> {
    pub membership: &'a Membership,
    /// The leader itself.
    pub me: MemberId,
    /// Currently reachable voters, including the leader.
    pub live: &'a BTreeSet<MemberId>,
}

/// The steps that carry out a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChangePlan {
    /// The leader itself is leaving. It transfers leadership, and the next leader makes the change.
    TransferFirst,
    /// Add the member as a learner, wait for it to catch up, then promote it to voter in place of `leaves`.
    TakeIn {
        member: MemberId,
        addresses: MemberAddresses,
        leaves: BTreeSet<MemberId>,
    },
    /// Change the addresses of a member.
    Move {
        member: MemberId,
        addresses: MemberAddresses,
    },
    Remove {
        leaves: BTreeSet<MemberId>,
    },
}

/// The reason why a membership change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MembershipChangeRejectedError {
    #[error(
        "there is no node {node} in the cluster (nodes: {known}); hint: to add it as a new node, run `client members \
         add {node} ADDRESS`"
    )]
    UnknownNode { node: NodeId, known: String },
    #[error(
        "node {node} is already a member ({member}, at {}), so nothing was changed; hint: to replace its disk or \
         machine, start the new node with --join, an empty --data directory and its own address, then run `client \
         members replace {node} ADDRESS`",
        .addresses.http
    )]
    AlreadyMember { node: NodeId, member: MemberId, addresses: MemberAddresses },
    #[error("{address} conflicts with node {other}, which uses {} and {}; hint: give each node its own addresses", .addresses.http, .addresses.peer)]
    Overlap { address: String, other: NodeId, addresses: MemberAddresses },
    #[error("{address} cannot serve both clients and peers; hint: set a different peer address with --peer")]
    OneAddress { address: String },
    #[error("cannot remove node {node} because it is the last voter; hint: stop the node instead")]
    LastVoter { node: NodeId },
    #[error(
        "the change would break quorum: {live} of the {voters} resulting voters are reachable, but {needed} are \
         required; hint: start {missing} first, or remove a node that is permanently down"
    )]
    LosesQuorum { voters: usize, live: usize, needed: usize, missing: String },
    /// Only a node with an empty log can join. This one has a log from a different membership.
    #[error(
        "node {} at that address is not empty: its log has {entries} entries and its data directory ({member}) does \
         not belong to a member; hint: start the node with --join and a new, empty data directory, because the \
         current one may belong to another cluster", .member.node
    )]
    NotEmpty { member: MemberId, entries: u64 },
    /// A removed incarnation cannot rejoin, because its data may lack votes that it has cast.
    #[error("node {} ({member}) was removed from the cluster; hint: start the node with an empty data directory and --join", .member.node)]
    WasRemoved { member: MemberId },
    #[error("expected node {wanted} at that address, found node {found}")]
    WrongNode { wanted: NodeId, found: NodeId },
    #[error("a cluster can have at most {MAX_MEMBERS} members; hint: remove a member first")]
    TooMany,
    #[error(
        "another membership change is in progress, so the request was not applied; hint: try again when it has finished"
    )]
    Unfinished,
}

impl MembershipChangeRejectedError {
    pub fn problem(&self) -> ProblemDetails {
        let code = match self {
            MembershipChangeRejectedError::UnknownNode { .. } => ProblemCode::NotFound,
            MembershipChangeRejectedError::OneAddress { .. } => ProblemCode::BadRequest,
            MembershipChangeRejectedError::AlreadyMember { .. }
            | MembershipChangeRejectedError::Overlap { .. }
            | MembershipChangeRejectedError::LastVoter { .. }
            | MembershipChangeRejectedError::LosesQuorum { .. }
            | MembershipChangeRejectedError::NotEmpty { .. }
            | MembershipChangeRejectedError::WasRemoved { .. }
            | MembershipChangeRejectedError::WrongNode { .. }
            | MembershipChangeRejectedError::TooMany
            | MembershipChangeRejectedError::Unfinished => ProblemCode::Conflict,
        };
        ProblemDetails::new(code, self.to_string())
    }
}

/// Runs the checks that do not require contacting the node at the new address.
pub fn precheck(
    context: MembershipContext<'_>,
    change: MembershipChangeKind,
    node: NodeId,
    addresses: Option<&MemberAddresses>,
) -> Result<(), MembershipChangeRejectedError> {
    let membership = context.membership;
    if membership.is_changing() {
        return Err(MembershipChangeRejectedError::Unfinished);
    }
    let members = membership.members_of(node);
    match change {
        MembershipChangeKind::Add => {
            // Only a voter blocks the request. A learner is left over from an interrupted change, which may be resumed.
            if let Some(voter) = members.iter().find(|member| membership.voters.contains(member)) {
                let addresses = membership.addresses[voter].clone();
                return Err(MembershipChangeRejectedError::AlreadyMember { node, member: *voter, addresses });
            }
        }
        MembershipChangeKind::Replace | MembershipChangeKind::Remove => {
            if members.is_empty() {
                let known_nodes = format_node_ids(membership.nodes());
                return Err(MembershipChangeRejectedError::UnknownNode { node, known: known_nodes });
            }
        }
    }
    match addresses {
        Some(addresses) => check_addresses(membership, node, addresses),
        None => Ok(()),
    }
}

/// Checks that the node's two addresses differ from each other, and from those of every other node.
fn check_addresses(
    membership: &Membership,
    node: NodeId,
    addresses: &MemberAddresses,
) -> Result<(), MembershipChangeRejectedError> {
    if addresses.http == addresses.peer {
        return Err(MembershipChangeRejectedError::OneAddress { address: addresses.http.to_string() });
    }
    for (other, other_addresses) in &membership.addresses {
        if other.node == node || !other_addresses.overlaps(addresses) {
            continue;
        }
        let is_http_conflict = addresses.http == other_addresses.http || addresses.http == other_addresses.peer;
        let address = if is_http_conflict { &addresses.http } else { &addresses.peer };
        return Err(MembershipChangeRejectedError::Overlap {
            address: address.to_string(),
            other: other.node,
            addresses: other_addresses.clone(),
        });
    }
    Ok(())
}

/// Plans the removal of a node.
pub fn plan_removal(
    context: MembershipContext<'_>,
    node: NodeId,
) -> Result<MembershipChangePlan, MembershipChangeRejectedError> {
    let new_addresses = None;
    precheck(context, MembershipChangeKind::Remove, node, new_addresses)?;
    let outgoing = context.membership.members_of(node);
    let removes_all_voters = context.membership.voters.is_subset(&outgoing);
    if removes_all_voters {
        return Err(MembershipChangeRejectedError::LastVoter { node });
    }
    let joining = None;
    check_quorum(context, joining, &outgoing)?;
    Ok(if outgoing.contains(&context.me) {
        MembershipChangePlan::TransferFirst
    } else {
        MembershipChangePlan::Remove { leaves: outgoing }
    })
}

/// Plans adding the node at `addresses`, or moving its member there. `handshake` is what the node at that address
/// reported about itself.
pub fn plan_admission(
    context: MembershipContext<'_>,
    change: MembershipChangeKind,
    node: NodeId,
    addresses: MemberAddresses,
    handshake: &HandshakeNodeStatus,
) -> Result<MembershipChangePlan, MembershipChangeRejectedError> {
    precheck(context, change, node, Some(&addresses))?;
    let membership = context.membership;
    let member = handshake.member;
    if member.node != node {
        return Err(MembershipChangeRejectedError::WrongNode { wanted: node, found: member.node });
    }
    if membership.removed.contains(&member) {
        return Err(MembershipChangeRejectedError::WasRemoved { member });
    }

    match membership.role(member) {
        Some(MemberRole::Voter) => return plan_move(membership, member, addresses),
        // Resume an interrupted change that left this learner behind.
        Some(MemberRole::Learner) => {}
        None => {
            if handshake.last_log.length > 0 {
                return Err(MembershipChangeRejectedError::NotEmpty { member, entries: handshake.last_log.length });
            }
            if membership.addresses.len() >= MAX_MEMBERS {
                return Err(MembershipChangeRejectedError::TooMany);
            }
        }
    }

    // The new member replaces all other incarnations of its node.
    let outgoing: BTreeSet<MemberId> =
        membership.members_of(node).into_iter().filter(|other| *other != member).collect();
    check_quorum(context, Some(member), &outgoing)?;
    let replaces_leader = outgoing.contains(&context.me);
    Ok(if replaces_leader {
        MembershipChangePlan::TransferFirst
    } else {
        MembershipChangePlan::TakeIn { member, addresses, leaves: outgoing }
    })
}

/// Plans moving a voter to new addresses. The voter keeps the time at which it was added.
fn plan_move(
    membership: &Membership,
    member: MemberId,
    addresses: MemberAddresses,
) -> Result<MembershipChangePlan, MembershipChangeRejectedError> {
    let current = &membership.addresses[&member];
    if current.has_same_addresses(&addresses) {
        return Err(MembershipChangeRejectedError::AlreadyMember {
            node: member.node,
            member,
            addresses: current.clone(),
        });
    }
    let addresses = MemberAddresses { since_unix_ms: current.since_unix_ms, ..addresses };
    Ok(MembershipChangePlan::Move { member, addresses })
}

/// Checks that a quorum of the resulting voters is reachable. `joining` has just responded, so it counts as reachable.
fn check_quorum(
    context: MembershipContext<'_>,
    joining: Option<MemberId>,
    outgoing: &BTreeSet<MemberId>,
) -> Result<(), MembershipChangeRejectedError> {
    let new_voters: BTreeSet<MemberId> =
        context.membership.voters.difference(outgoing).copied().chain(joining).collect();
    let is_live = |member: &MemberId| context.live.contains(member) || joining == Some(*member);
    let live_count = new_voters.iter().filter(|member| is_live(member)).count();
    let quorum = majority(new_voters.len());
    if live_count >= quorum {
        return Ok(());
    }
    let missing = format_node_ids(new_voters.iter().filter(|member| !is_live(member)).map(|member| member.node));
    Err(MembershipChangeRejectedError::LosesQuorum {
        voters: new_voters.len(),
        live: live_count,
        needed: quorum,
        missing: format!("node {missing}"),
    })
}

/// Checks whether data loss has cost the cluster its quorum. `lost` holds the members that have lost their data.
/// Returns the voters among them, or an empty list if the other voters can still form a quorum.
pub fn lost_majority(voters: &BTreeSet<MemberId>, lost: &BTreeSet<MemberId>) -> Vec<NodeId> {
    let lost_voters: Vec<NodeId> = voters.intersection(lost).map(|member| member.node).collect();
    let has_quorum = voters.len() - lost_voters.len() >= majority(voters.len());
    if has_quorum { Vec::new() } else { lost_voters }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::address::HostAndPort;
    use image_cloud_protocol::id::{Incarnation, LogPosition, Term};
    use image_cloud_protocol::membership::format_quorum_loss;

    use super::*;

    fn member(node: u16, incarnation: u64) -> MemberId {
        MemberId { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    fn addresses_at(port: u16) -> MemberAddresses {
        let address = |port| core::net::SocketAddr::from(([127, 0, 0, 1], port));
        MemberAddresses::new(address(port), address(port + 1000))
    }

    /// Returns a membership of nodes 1 to `voters`, each in its first incarnation, on ports 8001, 8002 and so on.
    fn membership(voters: u16) -> Membership {
        let addresses: BTreeMap<_, _> = (1..=voters).map(|node| (member(node, 1), addresses_at(8000 + node))).collect();
        let members: BTreeSet<_> = addresses.keys().copied().collect();
        Membership { addresses, voters: members.clone(), next_voters: members, log_length: 1, ..Membership::default() }
    }

    fn live(nodes: &[u16]) -> BTreeSet<MemberId> {
        nodes.iter().map(|node| member(*node, 1)).collect()
    }

    fn empty_node(node: u16, incarnation: u64, port: u16) -> HandshakeNodeStatus {
        HandshakeNodeStatus {
            member: member(node, incarnation),
            addresses: addresses_at(port),
            last_log: LogPosition::default(),
        }
    }

    fn admit(
        membership: &Membership,
        reachable: &[u16],
        change: MembershipChangeKind,
        node: u16,
        port: u16,
        handshake: HandshakeNodeStatus,
    ) -> Result<MembershipChangePlan, MembershipChangeRejectedError> {
        let context = MembershipContext { membership, me: member(1, 1), live: &live(reachable) };
        plan_admission(context, change, NodeId(node), addresses_at(port), &handshake)
    }

    fn remove(
        membership: &Membership,
        reachable: &[u16],
        node: u16,
    ) -> Result<MembershipChangePlan, MembershipChangeRejectedError> {
        plan_removal(MembershipContext { membership, me: member(1, 1), live: &live(reachable) }, NodeId(node))
    }

    #[test]
    fn invalid_request_is_rejected() {
        let request = |change, node, address: Option<&str>, peer: Option<&str>, wait_ms| {
            let parse = |text: &str| text.parse().unwrap();
            let (address, peer_address) = (address.map(parse), peer.map(parse));
            ValidatedMembershipChange::from_request(&MembershipChangeRequest {
                change,
                node: NodeId(node),
                address,
                peer_address,
                wait_ms,
            })
        };
        let http = Some("127.0.0.1:8004");
        let wait = Duration::from_millis(DEFAULT_CATCH_UP_TIMEOUT_MS);
        let admit =
            |change, addresses| Ok(ValidatedMembershipChange::Admit { change, node: NodeId(4), addresses, wait });
        assert_eq!(
            request(MembershipChangeKind::Add, 4, http, None, None),
            admit(MembershipChangeKind::Add, addresses_at(8004))
        );
        let custom_peer = MemberAddresses::new(addresses_at(8004).http, "127.0.0.1:7".parse::<HostAndPort>().unwrap());
        assert_eq!(
            request(MembershipChangeKind::Replace, 4, http, Some("127.0.0.1:7"), None),
            admit(MembershipChangeKind::Replace, custom_peer)
        );
        assert_eq!(
            request(MembershipChangeKind::Remove, 4, None, None, None),
            Ok(ValidatedMembershipChange::Remove { node: NodeId(4) })
        );

        assert_eq!(request(MembershipChangeKind::Add, 0, http, None, None), Err(InvalidMembershipChangeError::NoNode));
        let wait_ms = MAX_CATCH_UP_TIMEOUT_MS + 1;
        assert_eq!(
            request(MembershipChangeKind::Add, 4, http, None, Some(wait_ms)),
            Err(InvalidMembershipChangeError::TooLong { wait_ms })
        );
        assert_eq!(
            request(MembershipChangeKind::Remove, 4, http, None, None),
            Err(InvalidMembershipChangeError::AddressToRemove)
        );
        assert_eq!(
            request(MembershipChangeKind::Remove, 4, None, http, None),
            Err(InvalidMembershipChangeError::AddressToRemove)
        );
        assert_eq!(
            request(MembershipChangeKind::Add, 4, None, http, None),
            Err(InvalidMembershipChangeError::NoAddress { change: MembershipChangeKind::Add })
        );
        let unreachable =
            |address: &str| Err(InvalidMembershipChangeError::Unreachable { address: address.to_owned() });
        assert_eq!(
            request(MembershipChangeKind::Add, 4, Some("0.0.0.0:8004"), None, None),
            unreachable("0.0.0.0:8004")
        );
        assert_eq!(request(MembershipChangeKind::Add, 4, http, Some("127.0.0.1:0"), None), unreachable("127.0.0.1:0"));
        let address = "127.0.0.1:65000".to_owned();
        assert_eq!(
            request(MembershipChangeKind::Add, 4, Some("127.0.0.1:65000"), None, None),
            Err(InvalidMembershipChangeError::NoNodePort { address })
        );
    }

    #[test]
    fn timestamp_changes_only_with_addresses() {
        let mut single_node = membership(1);
        let since =
            |membership: &Membership, addresses| membership.with_timestamp(member(1, 1), addresses, 7).since_unix_ms;
        assert_eq!(since(&single_node, addresses_at(8001)), None, "an initial member has no timestamp");
        assert_eq!(since(&single_node, addresses_at(8009)), Some(7));
        single_node.addresses.insert(member(1, 1), MemberAddresses { since_unix_ms: Some(5), ..addresses_at(8001) });
        assert_eq!(since(&single_node, addresses_at(8001)), Some(5));
    }

    /// A new incarnation replaces the old one whether or not the old one is reachable.
    #[test]
    fn new_node_joins_and_new_incarnation_replaces_old() {
        let cluster = membership(3);
        let admission_plan = |node, incarnation, outgoing: &[MemberId], port| {
            let outgoing = outgoing.iter().copied().collect();
            Ok(MembershipChangePlan::TakeIn {
                member: member(node, incarnation),
                addresses: addresses_at(port),
                leaves: outgoing,
            })
        };
        assert_eq!(
            admit(&cluster, &[1, 2, 3], MembershipChangeKind::Add, 4, 8004, empty_node(4, 9, 8004)),
            admission_plan(4, 9, &[], 8004)
        );
        let old = [member(2, 1)];
        for reachable in [&[1, 2, 3][..], &[1, 3][..]] {
            let plan = admit(&cluster, reachable, MembershipChangeKind::Replace, 2, 8012, empty_node(2, 9, 8012));
            assert_eq!(plan, admission_plan(2, 9, &old, 8012));
        }
        // A wiped disk at the old address.
        assert_eq!(
            admit(&cluster, &[1, 3], MembershipChangeKind::Replace, 2, 8002, empty_node(2, 9, 8002)),
            admission_plan(2, 9, &old, 8002)
        );
    }

    /// The error identifies the unknown node, the existing member or the conflicting address.
    #[test]
    fn errors_identify_node_or_address() {
        let cluster = membership(3);
        let all = &[1, 2, 3];
        let error_text =
            |result: Result<MembershipChangePlan, MembershipChangeRejectedError>| result.unwrap_err().to_string();
        let text = error_text(admit(&cluster, all, MembershipChangeKind::Replace, 7, 8007, empty_node(7, 9, 8007)));
        assert!(text.contains("no node 7") && text.contains("1, 2, 3"), "{text}");
        let text = error_text(remove(&cluster, all, 7));
        assert!(text.contains("no node 7"), "{text}");
        let text = error_text(admit(&cluster, all, MembershipChangeKind::Add, 2, 8012, empty_node(2, 9, 8012)));
        assert!(text.contains("is already a member") && text.contains("127.0.0.1:8002"), "{text}");
        let same_incarnation =
            HandshakeNodeStatus { last_log: LogPosition { term: Term(1), length: 5 }, ..empty_node(2, 1, 8002) };
        assert!(matches!(
            admit(&cluster, all, MembershipChangeKind::Replace, 2, 8002, same_incarnation),
            Err(MembershipChangeRejectedError::AlreadyMember { .. })
        ));
        for port in [8003, 9003, 7003] {
            let result = admit(&cluster, all, MembershipChangeKind::Add, 4, port, empty_node(4, 9, port));
            assert!(
                matches!(&result, Err(MembershipChangeRejectedError::Overlap { other: NodeId(3), .. })),
                "{port}: {result:?}"
            );
        }
        let text = error_text(admit(&cluster, all, MembershipChangeKind::Add, 4, 8004, empty_node(5, 9, 8004)));
        assert_eq!(text, "expected node 4 at that address, found node 5");
    }

    /// A node with a log can join only if it is the learner from an interrupted change.
    #[test]
    fn non_empty_or_removed_node_cannot_join() {
        let mut cluster = membership(3);
        let with_log = |node, incarnation| HandshakeNodeStatus {
            last_log: LogPosition { term: Term(4), length: 70 },
            ..empty_node(node, incarnation, 8004)
        };
        let result = admit(&cluster, &[1, 2, 3], MembershipChangeKind::Add, 4, 8004, with_log(4, 9));
        assert_eq!(result, Err(MembershipChangeRejectedError::NotEmpty { member: member(4, 9), entries: 70 }));
        cluster.removed.insert(member(4, 9));
        let result = admit(&cluster, &[1, 2, 3], MembershipChangeKind::Add, 4, 8004, empty_node(4, 9, 8004));
        assert_eq!(result, Err(MembershipChangeRejectedError::WasRemoved { member: member(4, 9) }));
        cluster.addresses.insert(member(4, 8), addresses_at(8004));
        let resumed = admit(&cluster, &[1, 2, 3], MembershipChangeKind::Add, 4, 8004, with_log(4, 8));
        let outgoing = BTreeSet::new();
        assert_eq!(
            resumed,
            Ok(MembershipChangePlan::TakeIn { member: member(4, 8), addresses: addresses_at(8004), leaves: outgoing })
        );
    }

    /// A member that moved with its disk keeps its vote and gets a new address.
    #[test]
    fn same_incarnation_at_new_address_is_moved() {
        let moved =
            HandshakeNodeStatus { last_log: LogPosition { term: Term(1), length: 5 }, ..empty_node(2, 1, 8012) };
        let plan = admit(&membership(3), &[1, 2, 3], MembershipChangeKind::Replace, 2, 8012, moved);
        assert_eq!(plan, Ok(MembershipChangePlan::Move { member: member(2, 1), addresses: addresses_at(8012) }));
    }

    /// Neither the last voter nor a voter currently needed for quorum can be removed. The leader transfers leadership
    /// before its own removal.
    #[test]
    fn changes_preserve_last_voter_and_quorum() {
        assert_eq!(remove(&membership(1), &[1], 1), Err(MembershipChangeRejectedError::LastVoter { node: NodeId(1) }));
        assert_eq!(
            remove(&membership(3), &[1, 2, 3], 2),
            Ok(MembershipChangePlan::Remove { leaves: [member(2, 1)].into() })
        );
        assert_eq!(remove(&membership(3), &[1, 2, 3], 1), Ok(MembershipChangePlan::TransferFirst));
        assert_eq!(
            remove(&membership(3), &[1, 3], 2),
            Ok(MembershipChangePlan::Remove { leaves: [member(2, 1)].into() }),
            "the unreachable node can be removed"
        );
        let text = remove(&membership(3), &[1, 3], 3).unwrap_err().to_string();
        assert!(
            text.contains("1 of the 2 resulting voters are reachable, but 2 are required; hint: start node 2 first"),
            "{text}"
        );
        let result = remove(&membership(5), &[1, 2, 3], 3);
        assert!(
            matches!(result, Err(MembershipChangeRejectedError::LosesQuorum { voters: 4, live: 2, needed: 3, .. })),
            "{result:?}"
        );
        let added = admit(&membership(2), &[1, 2], MembershipChangeKind::Add, 3, 8003, empty_node(3, 9, 8003));
        assert!(added.is_ok(), "{added:?}");
        let grown = admit(&membership(4), &[1, 2], MembershipChangeKind::Add, 5, 8005, empty_node(5, 9, 8005));
        assert!(grown.is_ok(), "three of five voters are reachable: {grown:?}");
        let replaced =
            admit(&membership(3), &[1, 2, 3], MembershipChangeKind::Replace, 1, 8011, empty_node(1, 9, 8011));
        assert_eq!(replaced, Ok(MembershipChangePlan::TransferFirst));
    }

    /// If two of three nodes have lost their data, the third cannot commit alone.
    #[test]
    fn quorum_is_lost_if_too_few_voters_have_data() {
        let (three_voters, five_voters) = (live(&[1, 2, 3]), live(&[1, 2, 3, 4, 5]));
        let nodes = |nodes: &[u16]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        assert_eq!(lost_majority(&three_voters, &live(&[2])), []);
        assert_eq!(lost_majority(&three_voters, &live(&[2, 3])), nodes(&[2, 3]));
        assert_eq!(lost_majority(&five_voters, &live(&[2, 3])), []);
        assert_eq!(
            lost_majority(&live(&[1, 2, 3, 4]), &live(&[2, 3])),
            nodes(&[2, 3]),
            "two of four is not a majority"
        );
        let earlier_incarnations = [member(2, 0), member(3, 0)].into();
        assert_eq!(lost_majority(&three_voters, &earlier_incarnations), [], "those incarnations were already replaced");
        assert_eq!(lost_majority(&BTreeSet::new(), &live(&[2])), [], "the cluster is not bootstrapped");
        let text = format_quorum_loss(&nodes(&[2, 3]), NodeId(1));
        assert!(text.starts_with("a majority of the members has lost its data (node 2, 3)"), "{text}");
    }

    #[test]
    fn concurrent_change_is_rejected() {
        let mut cluster = membership(3);
        cluster.next_voters = live(&[1, 2]);
        assert_eq!(remove(&cluster, &[1, 2, 3], 2), Err(MembershipChangeRejectedError::Unfinished));
    }

    /// During a replacement, the node ID resolves to the old incarnation until joint consensus starts, and to the new
    /// one afterward.
    #[test]
    fn node_id_resolves_to_voter_then_replacement() {
        let mut cluster = membership(3);
        let replacement = member(2, 9);
        cluster.addresses.insert(replacement, addresses_at(8012));
        assert_eq!(cluster.resolve_member(NodeId(2)), Some(member(2, 1)));
        assert_eq!(cluster.role(replacement), Some(MemberRole::Learner));
        cluster.voters.insert(replacement);
        cluster.next_voters = [member(1, 1), replacement, member(3, 1)].into();
        assert_eq!(cluster.resolve_member(NodeId(2)), Some(replacement));
        assert_eq!(cluster.addresses_of(NodeId(2)), Some(&addresses_at(8012)));
        assert_eq!((cluster.resolve_member(NodeId(9)), cluster.role(member(9, 1))), (None, None));
    }

    #[test]
    fn overlap_error_names_the_conflicting_address() {
        for (port, conflict) in [(8003, 8003), (9003, 9003), (7003, 8003)] {
            let text = check_addresses(&membership(3), NodeId(4), &addresses_at(port)).unwrap_err().to_string();
            assert!(text.starts_with(&format!("127.0.0.1:{conflict} conflicts with node 3,")), "{text}");
            assert!(text.contains("uses 127.0.0.1:8003 and 127.0.0.1:9003"), "{text}");
        }
    }

    #[test]
    fn quorum_error_counts_voters_and_lists_the_unreachable_ones() {
        let text = remove(&membership(5), &[1, 2, 3], 3).unwrap_err().to_string();
        assert!(text.contains("2 of the 4 resulting voters are reachable, but 3 are required"), "{text}");
        assert!(text.contains("start node 4, 5 first"), "{text}");
    }

    #[test]
    fn cluster_admits_at_most_31_members() {
        let all: Vec<u16> = (1..=31).collect();
        let add_to =
            |size| admit(&membership(size), &all, MembershipChangeKind::Add, 40, 8040, empty_node(40, 9, 8040));
        assert!(add_to(30).is_ok());
        assert_eq!(add_to(31), Err(MembershipChangeRejectedError::TooMany));
    }
}
