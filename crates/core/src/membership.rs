//! Pure membership change planning: turns the leader's view of the cluster and a change request into a plan or an
//! error.
//!
//! Operators refer to nodes, but Raft counts members, i.e. node incarnations. A node that is being replaced has two
//! members at the same time, so each rule states which one it applies to.
//!
//! A replacement is a single joint consensus change. Adding the new member and then removing the old one would
//! temporarily give a three-node cluster four voters, one of them dead. A new member that does not catch up in time
//! remains a learner, so that the next attempt need not copy everything again.

pub mod connection_policy;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::membership::{
    Change, ChangeRequest, Introduction, LONGEST_WAIT_MS, MEMBERS_LIMIT, MemberRole, Place, WAIT_MS, majority, names,
};
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use thiserror::Error;

/// The latest membership in a node's log, which may not be committed yet. [`places`](Self::places) also includes the
/// members of the last committed membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The addresses of every member.
    pub places: BTreeMap<MemberId, Place>,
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
        self.places.is_empty()
    }

    /// Whether a joint consensus change is in progress.
    pub fn is_changing(&self) -> bool {
        self.voters != self.next_voters
    }

    /// Returns the member's role, or `None` for a non-member.
    pub fn role(&self, member: MemberId) -> Option<MemberRole> {
        self.places
            .contains_key(&member)
            .then(|| if self.voters.contains(&member) { MemberRole::Voter } else { MemberRole::Learner })
    }

    /// Resolves a node ID to a member: the node's voter (the incoming one during joint consensus), or else its learner.
    pub fn member_named(&self, node: NodeId) -> Option<MemberId> {
        let of_node = |member: &&MemberId| member.node == node;
        let last = |members: &BTreeSet<MemberId>| members.iter().rfind(of_node).copied();
        let learner = || self.places.keys().rfind(of_node).copied();
        last(&self.next_voters).or_else(|| last(&self.voters)).or_else(learner)
    }

    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.places.keys().map(|member| member.node).collect()
    }

    /// Returns the addresses of the member that `node` [resolves to](Self::member_named).
    pub fn place_of(&self, node: NodeId) -> Option<&Place> {
        self.places.get(&self.member_named(node)?)
    }

    /// Returns the addresses with the time at which the member started using them: the existing timestamp if they are
    /// unchanged, otherwise `now_unix_ms`.
    pub fn dated(&self, member: MemberId, place: Place, now_unix_ms: u64) -> Place {
        let known = self.places.get(&member).filter(|known| known.is_at(&place));
        Place { since_unix_ms: known.map_or(Some(now_unix_ms), |known| known.since_unix_ms), ..place }
    }

    fn members_of(&self, node: NodeId) -> BTreeSet<MemberId> {
        self.places.keys().filter(|member| member.node == node).copied().collect()
    }
}

/// A well-formed change request that has not yet been checked against the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValidRequest {
    Remove {
        node: NodeId,
    },
    /// Adds a node, replaces its incarnation, or changes its addresses.
    Admit {
        /// Add or replace.
        change: Change,
        node: NodeId,
        place: Place,
        /// Timeout for the new member to catch up.
        wait: Duration,
    },
}

impl ValidRequest {
    /// Validates the fields of a request.
    pub fn of(request: &ChangeRequest) -> Result<ValidRequest, InvalidRequest> {
        let ChangeRequest { change, node, address, peer_address, wait_ms } = request.clone();
        if node.0 == 0 {
            return Err(InvalidRequest::NoNode);
        }
        let wait_ms = wait_ms.unwrap_or(WAIT_MS);
        if wait_ms > LONGEST_WAIT_MS {
            return Err(InvalidRequest::TooLong { wait_ms });
        }
        let http = match (change, address) {
            (Change::Remove, None) if peer_address.is_none() => return Ok(ValidRequest::Remove { node }),
            (Change::Remove, _) => return Err(InvalidRequest::AddressToRemove),
            (_, None) => return Err(InvalidRequest::NoAddress { change }),
            (_, Some(http)) => http,
        };
        let place = match peer_address {
            Some(peer) => Place::new(http, peer),
            None => Place::beside(&http).ok_or_else(|| InvalidRequest::NoNodePort { address: http.to_string() })?,
        };
        for address in [&place.http, &place.peer] {
            if address.is_unspecified() || address.port() == 0 {
                return Err(InvalidRequest::Unreachable { address: address.to_string() });
            }
        }
        Ok(ValidRequest::Admit { change, node, place, wait: Duration::from_millis(wait_ms) })
    }
}

/// A malformed change request.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidRequest {
    #[error("nodes have numbers from 1")]
    NoNode,
    #[error("wait_ms is {wait_ms}; a change waits for at most {LONGEST_WAIT_MS} ms")]
    TooLong { wait_ms: u64 },
    #[error("to remove a node, name no address")]
    AddressToRemove,
    #[error("to {change} a node, name the address where it answers")]
    NoAddress { change: Change },
    #[error("the node port of {address} would be over 65535: name one as peer_address")]
    NoNodePort { address: String },
    #[error("{address} is no address at which others can reach the node")]
    Unreachable { address: String },
}

/// The leader's view of the cluster when a change is requested.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    pub membership: &'a Membership,
    /// The leader itself.
    pub me: MemberId,
    /// Currently reachable voters, including the leader.
    pub live: &'a BTreeSet<MemberId>,
}

/// The steps that carry out a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// The leader itself is leaving. It transfers leadership, and the next leader makes the change.
    HandOverFirst,
    /// Add the member as a learner, wait for it to catch up, then promote it to voter in place of `leaves`.
    TakeIn {
        member: MemberId,
        place: Place,
        leaves: BTreeSet<MemberId>,
    },
    /// Change the addresses of a member.
    Move {
        member: MemberId,
        place: Place,
    },
    Remove {
        leaves: BTreeSet<MemberId>,
    },
}

/// The reason why a membership change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ChangeRefused {
    #[error("there is no node {node} in the cluster, its nodes are {known}; `client members add` takes a new one in")]
    UnknownNode { node: NodeId, known: String },
    #[error(
        "node {node} is a member already ({member}, at {}), and nothing was changed: to put another disk or machine in its place, start \
         that with --join, an empty --data directory and an address of its own, and use `client members replace {node} ADDRESS` with that",
        .place.http
    )]
    AlreadyMember { node: NodeId, member: MemberId, place: Place },
    #[error("{address} overlaps with node {other}, which is at {} and {}: give each node addresses of its own", .place.http, .place.peer)]
    Overlap { address: String, other: NodeId, place: Place },
    #[error(
        "{address} cannot be for clients and for other nodes at the same time: name another one for the nodes with --peer"
    )]
    OneAddress { address: String },
    #[error("node {node} is the last voter: without it there is no cluster; stop it instead")]
    LastVoter { node: NodeId },
    #[error(
        "the change would lose the quorum: of the {voters} voters that there would be {live} answer now, {needed} must; start {missing} \
         first, or remove one that is gone"
    )]
    LosesQuorum { voters: usize, live: usize, needed: usize, missing: String },
    /// Only a node with an empty log can join. This one has a log from a different membership.
    #[error(
        "node {} at that address is not empty: its log has {entries} entries and its data directory ({member}) is no member; \
         start it with an empty directory and --join", .member.node
    )]
    NotEmpty { member: MemberId, entries: u64 },
    /// A removed incarnation cannot rejoin, because its data may lack votes that it has cast.
    #[error("node {} ({member}) was removed from the cluster: start it with an empty directory and --join", .member.node)]
    WasRemoved { member: MemberId },
    #[error("at that address answers node {found}, not node {wanted}")]
    WrongNode { wanted: NodeId, found: NodeId },
    #[error("a cluster has at most {MEMBERS_LIMIT} members: remove one first")]
    TooMany,
    #[error("another change of the members is not finished yet: nothing was done, try again")]
    Unfinished,
}

impl ChangeRefused {
    pub fn problem(&self) -> Problem {
        let code = match self {
            ChangeRefused::UnknownNode { .. } => ProblemCode::NotFound,
            ChangeRefused::OneAddress { .. } => ProblemCode::BadRequest,
            ChangeRefused::AlreadyMember { .. }
            | ChangeRefused::Overlap { .. }
            | ChangeRefused::LastVoter { .. }
            | ChangeRefused::LosesQuorum { .. }
            | ChangeRefused::NotEmpty { .. }
            | ChangeRefused::WasRemoved { .. }
            | ChangeRefused::WrongNode { .. }
            | ChangeRefused::TooMany
            | ChangeRefused::Unfinished => ProblemCode::Conflict,
        };
        Problem::new(code, self.to_string())
    }
}

/// Runs the checks that do not require contacting the node at the new address.
pub fn check(
    situation: Situation<'_>,
    change: Change,
    node: NodeId,
    place: Option<&Place>,
) -> Result<(), ChangeRefused> {
    let membership = situation.membership;
    if membership.is_changing() {
        return Err(ChangeRefused::Unfinished);
    }
    let members = membership.members_of(node);
    let voter = members.iter().find(|member| membership.voters.contains(member));
    match (change, voter) {
        (Change::Add, Some(member)) => {
            return Err(ChangeRefused::AlreadyMember {
                node,
                member: *member,
                place: membership.places[member].clone(),
            });
        }
        (Change::Replace | Change::Remove, _) if members.is_empty() => {
            let known = names(membership.nodes());
            return Err(ChangeRefused::UnknownNode { node, known });
        }
        _ => {}
    }
    let Some(place) = place else { return Ok(()) };
    if place.http == place.peer {
        return Err(ChangeRefused::OneAddress { address: place.http.to_string() });
    }
    let others = membership.places.iter().filter(|(member, _)| member.node != node);
    if let Some((other, theirs)) = others.into_iter().find(|(_, theirs)| theirs.overlaps(place)) {
        let clashes = [&theirs.http, &theirs.peer].contains(&&place.http);
        let address = if clashes { &place.http } else { &place.peer };
        return Err(ChangeRefused::Overlap { address: address.to_string(), other: other.node, place: theirs.clone() });
    }
    Ok(())
}

/// Plans the removal of a node.
pub fn plan_removal(situation: Situation<'_>, node: NodeId) -> Result<Plan, ChangeRefused> {
    check(situation, Change::Remove, node, None)?;
    let leaves = situation.membership.members_of(node);
    if situation.membership.voters.is_subset(&leaves) {
        return Err(ChangeRefused::LastVoter { node });
    }
    keeps_quorum(situation, None, &leaves)?;
    Ok(if leaves.contains(&situation.me) { Plan::HandOverFirst } else { Plan::Remove { leaves } })
}

/// Plans adding the node at `place`, or moving its member there. `found` is the introduction received from that
/// address.
pub fn plan_admission(
    situation: Situation<'_>,
    change: Change,
    node: NodeId,
    place: Place,
    found: &Introduction,
) -> Result<Plan, ChangeRefused> {
    check(situation, change, node, Some(&place))?;
    let (membership, member) = (situation.membership, found.member);
    if member.node != node {
        return Err(ChangeRefused::WrongNode { wanted: node, found: member.node });
    }
    if membership.removed.contains(&member) {
        return Err(ChangeRefused::WasRemoved { member });
    }
    match (membership.role(member), membership.places.get(&member)) {
        (Some(MemberRole::Voter), Some(known)) if known.is_at(&place) => {
            return Err(ChangeRefused::AlreadyMember { node, member, place: known.clone() });
        }
        (Some(MemberRole::Voter), Some(known)) => {
            return Ok(Plan::Move { member, place: Place { since_unix_ms: known.since_unix_ms, ..place } });
        }
        // Resume an interrupted change that left this learner behind.
        (Some(MemberRole::Learner), _) => {}
        _ if found.last_log.length > 0 => {
            return Err(ChangeRefused::NotEmpty { member, entries: found.last_log.length });
        }
        _ if membership.places.len() >= MEMBERS_LIMIT => return Err(ChangeRefused::TooMany),
        _ => {}
    }
    let leaves: BTreeSet<MemberId> = membership.members_of(node).into_iter().filter(|other| *other != member).collect();
    keeps_quorum(situation, Some(member), &leaves)?;
    let gives_way = leaves.contains(&situation.me);
    Ok(if gives_way { Plan::HandOverFirst } else { Plan::TakeIn { member, place, leaves } })
}

/// Checks that a quorum of the resulting voters is reachable. `joining` has just responded, so it counts as reachable.
fn keeps_quorum(
    situation: Situation<'_>,
    joining: Option<MemberId>,
    leaves: &BTreeSet<MemberId>,
) -> Result<(), ChangeRefused> {
    let after: BTreeSet<MemberId> = situation.membership.voters.difference(leaves).copied().chain(joining).collect();
    let is_live = |member: &&MemberId| situation.live.contains(member) || joining == Some(**member);
    let live = after.iter().filter(is_live).count();
    let needed = majority(after.len());
    if live >= needed {
        return Ok(());
    }
    let missing = names(after.iter().filter(|member| !is_live(member)).map(|member| member.node));
    Err(ChangeRefused::LosesQuorum { voters: after.len(), live, needed, missing: format!("node {missing}") })
}

/// Returns the voters that lost their data if the remaining voters cannot form a quorum, and an empty list otherwise.
pub fn lost_majority(voters: &BTreeSet<MemberId>, lost: &BTreeSet<MemberId>) -> Vec<NodeId> {
    let lost: Vec<NodeId> = voters.intersection(lost).map(|member| member.node).collect();
    let is_majority_left = voters.len() - lost.len() >= majority(voters.len());
    if is_majority_left { Vec::new() } else { lost }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::{Incarnation, LogPosition, Term};
    use image_cloud_base::protocol::address::Address;
    use image_cloud_base::protocol::membership::without_majority;

    use super::*;

    fn member(node: u16, incarnation: u64) -> MemberId {
        MemberId { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    fn place(port: u16) -> Place {
        let address = |port| core::net::SocketAddr::from(([127, 0, 0, 1], port));
        Place::new(address(port), address(port + 1000))
    }

    /// Returns a membership of nodes 1 to `voters`, each in its first incarnation, on ports 8001, 8002 and so on.
    fn membership(voters: u16) -> Membership {
        let places: BTreeMap<_, _> = (1..=voters).map(|node| (member(node, 1), place(8000 + node))).collect();
        let members: BTreeSet<_> = places.keys().copied().collect();
        Membership { places, voters: members.clone(), next_voters: members, log_length: 1, ..Membership::default() }
    }

    fn live(nodes: &[u16]) -> BTreeSet<MemberId> {
        nodes.iter().map(|node| member(*node, 1)).collect()
    }

    fn empty(node: u16, incarnation: u64, port: u16) -> Introduction {
        Introduction { member: member(node, incarnation), place: place(port), last_log: LogPosition::default() }
    }

    fn admit(
        membership: &Membership,
        answering: &[u16],
        change: Change,
        node: u16,
        port: u16,
        found: Introduction,
    ) -> Result<Plan, ChangeRefused> {
        let situation = Situation { membership, me: member(1, 1), live: &live(answering) };
        plan_admission(situation, change, NodeId(node), place(port), &found)
    }

    fn remove(membership: &Membership, answering: &[u16], node: u16) -> Result<Plan, ChangeRefused> {
        plan_removal(Situation { membership, me: member(1, 1), live: &live(answering) }, NodeId(node))
    }

    #[test]
    fn a_request_with_invalid_fields_is_refused() {
        let request = |change, node, address: Option<&str>, peer: Option<&str>, wait_ms| {
            let parse = |text: &str| text.parse().unwrap();
            let (address, peer_address) = (address.map(parse), peer.map(parse));
            ValidRequest::of(&ChangeRequest { change, node: NodeId(node), address, peer_address, wait_ms })
        };
        let http = Some("127.0.0.1:8004");
        let wait = Duration::from_millis(WAIT_MS);
        let admit = |change, place| Ok(ValidRequest::Admit { change, node: NodeId(4), place, wait });
        assert_eq!(request(Change::Add, 4, http, None, None), admit(Change::Add, place(8004)));
        let elsewhere = Place::new(place(8004).http, "127.0.0.1:7".parse::<Address>().unwrap());
        assert_eq!(request(Change::Replace, 4, http, Some("127.0.0.1:7"), None), admit(Change::Replace, elsewhere));
        assert_eq!(request(Change::Remove, 4, None, None, None), Ok(ValidRequest::Remove { node: NodeId(4) }));

        assert_eq!(request(Change::Add, 0, http, None, None), Err(InvalidRequest::NoNode));
        let wait_ms = LONGEST_WAIT_MS + 1;
        assert_eq!(request(Change::Add, 4, http, None, Some(wait_ms)), Err(InvalidRequest::TooLong { wait_ms }));
        assert_eq!(request(Change::Remove, 4, http, None, None), Err(InvalidRequest::AddressToRemove));
        assert_eq!(request(Change::Remove, 4, None, http, None), Err(InvalidRequest::AddressToRemove));
        assert_eq!(request(Change::Add, 4, None, http, None), Err(InvalidRequest::NoAddress { change: Change::Add }));
        let unreachable = |address: &str| Err(InvalidRequest::Unreachable { address: address.to_owned() });
        assert_eq!(request(Change::Add, 4, Some("0.0.0.0:8004"), None, None), unreachable("0.0.0.0:8004"));
        assert_eq!(request(Change::Add, 4, http, Some("127.0.0.1:0"), None), unreachable("127.0.0.1:0"));
        let address = "127.0.0.1:65000".to_owned();
        assert_eq!(
            request(Change::Add, 4, Some("127.0.0.1:65000"), None, None),
            Err(InvalidRequest::NoNodePort { address })
        );
    }

    #[test]
    fn a_member_keeps_its_date_while_it_keeps_its_addresses() {
        let mut one = membership(1);
        let since = |membership: &Membership, place| membership.dated(member(1, 1), place, 7).since_unix_ms;
        assert_eq!(since(&one, place(8001)), None, "it has been there from the beginning");
        assert_eq!(since(&one, place(8009)), Some(7));
        one.places.insert(member(1, 1), Place { since_unix_ms: Some(5), ..place(8001) });
        assert_eq!(since(&one, place(8001)), Some(5));
    }

    /// A new incarnation replaces the old one whether or not the old one is reachable.
    #[test]
    fn a_new_node_joins_and_a_new_incarnation_replaces_the_old_one() {
        let three = membership(3);
        let taken = |node, incarnation, leaves: &[MemberId], port| {
            let leaves = leaves.iter().copied().collect();
            Ok(Plan::TakeIn { member: member(node, incarnation), place: place(port), leaves })
        };
        assert_eq!(admit(&three, &[1, 2, 3], Change::Add, 4, 8004, empty(4, 9, 8004)), taken(4, 9, &[], 8004));
        let old = [member(2, 1)];
        for answering in [&[1, 2, 3][..], &[1, 3][..]] {
            let plan = admit(&three, answering, Change::Replace, 2, 8012, empty(2, 9, 8012));
            assert_eq!(plan, taken(2, 9, &old, 8012));
        }
        // A wiped disk at the old address.
        assert_eq!(admit(&three, &[1, 3], Change::Replace, 2, 8002, empty(2, 9, 8002)), taken(2, 9, &old, 8002));
    }

    /// The error identifies the unknown node, the existing member or the conflicting address.
    #[test]
    fn a_refusal_names_the_node_or_the_address() {
        let three = membership(3);
        let all = &[1, 2, 3];
        let words = |result: Result<Plan, ChangeRefused>| result.unwrap_err().to_string();
        let text = words(admit(&three, all, Change::Replace, 7, 8007, empty(7, 9, 8007)));
        assert!(text.contains("no node 7") && text.contains("1, 2, 3"), "{text}");
        let text = words(remove(&three, all, 7));
        assert!(text.contains("no node 7"), "{text}");
        let text = words(admit(&three, all, Change::Add, 2, 8012, empty(2, 9, 8012)));
        assert!(text.contains("is a member already") && text.contains("127.0.0.1:8002"), "{text}");
        let same = Introduction { last_log: LogPosition { term: Term(1), length: 5 }, ..empty(2, 1, 8002) };
        assert!(matches!(admit(&three, all, Change::Replace, 2, 8002, same), Err(ChangeRefused::AlreadyMember { .. })));
        for port in [8003, 9003, 7003] {
            let result = admit(&three, all, Change::Add, 4, port, empty(4, 9, port));
            assert!(matches!(&result, Err(ChangeRefused::Overlap { other: NodeId(3), .. })), "{port}: {result:?}");
        }
        let text = words(admit(&three, all, Change::Add, 4, 8004, empty(5, 9, 8004)));
        assert_eq!(text, "at that address answers node 5, not node 4");
    }

    /// A node with a log can join only if it is the learner from an interrupted change.
    #[test]
    fn a_node_with_a_log_or_a_removed_incarnation_cannot_join() {
        let mut three = membership(3);
        let with_log = |node, incarnation| Introduction {
            last_log: LogPosition { term: Term(4), length: 70 },
            ..empty(node, incarnation, 8004)
        };
        let refused = admit(&three, &[1, 2, 3], Change::Add, 4, 8004, with_log(4, 9));
        assert_eq!(refused, Err(ChangeRefused::NotEmpty { member: member(4, 9), entries: 70 }));
        three.removed.insert(member(4, 9));
        let refused = admit(&three, &[1, 2, 3], Change::Add, 4, 8004, empty(4, 9, 8004));
        assert_eq!(refused, Err(ChangeRefused::WasRemoved { member: member(4, 9) }));
        three.places.insert(member(4, 8), place(8004));
        let resumed = admit(&three, &[1, 2, 3], Change::Add, 4, 8004, with_log(4, 8));
        let leaves = BTreeSet::new();
        assert_eq!(resumed, Ok(Plan::TakeIn { member: member(4, 8), place: place(8004), leaves }));
    }

    /// A member that moved with its disk keeps its vote and gets a new address.
    #[test]
    fn the_same_incarnation_at_another_address_is_moved() {
        let moved = Introduction { last_log: LogPosition { term: Term(1), length: 5 }, ..empty(2, 1, 8012) };
        let plan = admit(&membership(3), &[1, 2, 3], Change::Replace, 2, 8012, moved);
        assert_eq!(plan, Ok(Plan::Move { member: member(2, 1), place: place(8012) }));
    }

    /// Neither the last voter nor a voter currently needed for quorum can be removed. The leader transfers leadership
    /// before its own removal.
    #[test]
    fn no_change_loses_the_last_voter_or_the_quorum() {
        assert_eq!(remove(&membership(1), &[1], 1), Err(ChangeRefused::LastVoter { node: NodeId(1) }));
        assert_eq!(remove(&membership(3), &[1, 2, 3], 2), Ok(Plan::Remove { leaves: [member(2, 1)].into() }));
        assert_eq!(remove(&membership(3), &[1, 2, 3], 1), Ok(Plan::HandOverFirst));
        assert_eq!(
            remove(&membership(3), &[1, 3], 2),
            Ok(Plan::Remove { leaves: [member(2, 1)].into() }),
            "the dead one"
        );
        let text = remove(&membership(3), &[1, 3], 3).unwrap_err().to_string();
        assert!(
            text.contains("of the 2 voters that there would be 1 answer now, 2 must; start node 2 first"),
            "{text}"
        );
        let refused = remove(&membership(5), &[1, 2, 3], 3);
        assert!(
            matches!(refused, Err(ChangeRefused::LosesQuorum { voters: 4, live: 2, needed: 3, .. })),
            "{refused:?}"
        );
        let added = admit(&membership(2), &[1, 2], Change::Add, 3, 8003, empty(3, 9, 8003));
        assert!(added.is_ok(), "{added:?}");
        let five = admit(&membership(4), &[1, 2], Change::Add, 5, 8005, empty(5, 9, 8005));
        assert!(five.is_ok(), "three of five answer: {five:?}");
        let replaced = admit(&membership(3), &[1, 2, 3], Change::Replace, 1, 8011, empty(1, 9, 8011));
        assert_eq!(replaced, Ok(Plan::HandOverFirst));
    }

    /// If two of three nodes have lost their data, the third cannot commit alone.
    #[test]
    fn a_majority_is_lost_if_too_few_voters_have_their_data() {
        let (three, five) = (live(&[1, 2, 3]), live(&[1, 2, 3, 4, 5]));
        let nodes = |nodes: &[u16]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        assert_eq!(lost_majority(&three, &live(&[2])), []);
        assert_eq!(lost_majority(&three, &live(&[2, 3])), nodes(&[2, 3]));
        assert_eq!(lost_majority(&five, &live(&[2, 3])), []);
        assert_eq!(lost_majority(&live(&[1, 2, 3, 4]), &live(&[2, 3])), nodes(&[2, 3]), "two of four are no majority");
        let earlier_incarnations = [member(2, 0), member(3, 0)].into();
        assert_eq!(lost_majority(&three, &earlier_incarnations), [], "they were replaced");
        assert_eq!(lost_majority(&BTreeSet::new(), &live(&[2])), [], "the cluster has not begun");
        let text = without_majority(&nodes(&[2, 3]), NodeId(1));
        assert!(text.starts_with("a majority of the members has lost its data (node 2, 3)"), "{text}");
    }

    #[test]
    fn only_one_change_of_members_at_a_time() {
        let mut three = membership(3);
        three.next_voters = live(&[1, 2]);
        assert_eq!(remove(&three, &[1, 2, 3], 2), Err(ChangeRefused::Unfinished));
    }

    /// During a replacement, the node ID resolves to the old incarnation until joint consensus starts, and to the new
    /// one afterward.
    #[test]
    fn a_node_id_means_the_voter_and_then_its_replacement() {
        let mut three = membership(3);
        let new = member(2, 9);
        three.places.insert(new, place(8012));
        assert_eq!(three.member_named(NodeId(2)), Some(member(2, 1)));
        assert_eq!(three.role(new), Some(MemberRole::Learner));
        three.voters.insert(new);
        three.next_voters = [member(1, 1), new, member(3, 1)].into();
        assert_eq!(three.member_named(NodeId(2)), Some(new));
        assert_eq!(three.place_of(NodeId(2)), Some(&place(8012)));
        assert_eq!((three.member_named(NodeId(9)), three.role(member(9, 1))), (None, None));
    }
}
