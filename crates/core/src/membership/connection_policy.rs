//! Admission control for the peer port: which nodes may connect, and on behalf of which member they may send Raft
//! requests.
//!
//! The *caller* is the node that connects. A *member* is one incarnation of a node, i.e. the node with one particular
//! data directory. An *old copy* is a stale data directory, e.g. one that was restored from a backup. Its log
//! ends at the position `has`, although the member once acknowledged the later position `had`.
//!
//! Raft has no authentication, and an append with a high enough term can truncate entries that a majority has stored.
//! The sender named in a request must therefore match the connection's certificate.
//!
//! A removed node shuts down only when it is explicitly notified of its removal. It does not infer removal from
//! timeouts, or from a lagging node that reports it as unknown.

use std::collections::BTreeMap;

use image_cloud_protocol::id::{LogPosition, MemberId, NodeId, Term};
use image_cloud_protocol::peer_frame::{HandshakeRejection, PeerHandshakeRequest, PeerTrafficClass};
use image_cloud_protocol::status::StaleData;
use thiserror::Error;

use super::Membership;

/// The log positions that members have acknowledged to this leader. Acknowledged entries were durable on the member's
/// disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AckedLogPositions {
    /// The term in which this node is leader.
    pub term: Term,
    /// The last entry acknowledged by each member. Empty if this node is not the leader.
    pub logs: BTreeMap<MemberId, LogPosition>,
}

impl AckedLogPositions {
    /// Rejects a member whose log ends before an entry that it acknowledged. Its data is a stale copy that lacks
    /// entries and votes on which quorums relied.
    ///
    /// The order of reads rules out false positives. The leader reads the acknowledged positions *before* the TLS
    /// handshake, and the member reads its last log position *after* it. A healthy member therefore has everything it
    /// acknowledged, unless a leader of a later term has since truncated its log, in which case the member reports that
    /// later term.
    pub fn check_stale_data(&self, member: MemberId, term: Term, actual: LogPosition) -> Option<HandshakeRejection> {
        let acked = *self.logs.get(&member)?;
        let may_be_truncated = term > self.term;
        if may_be_truncated || actual >= acked {
            return None;
        }
        Some(HandshakeRejection::StaleData { caller: member, has: actual, had: acked })
    }
}

/// The local state used to admit or reject a connection to the peer port.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionContext<'a> {
    /// This node.
    pub me: MemberId,
    /// All configured nodes. Empty for a joining node.
    pub nodes: &'a [NodeId],
    /// The locally known membership.
    pub membership: &'a Membership,
    /// The positions acknowledged to this node before the caller's TLS handshake.
    pub confirmed: &'a AckedLogPositions,
    /// Set if this node's own data is stale, in which case it rejects all callers.
    pub stale_data: Option<StaleData>,
}

impl AdmissionContext<'_> {
    /// Returns the reason to reject a caller whose certificate belongs to node `certified_node`, or `None` to admit it.
    pub fn check_handshake(&self, hello: &PeerHandshakeRequest, certified_node: NodeId) -> Option<HandshakeRejection> {
        if let Some(rejection) = self.check_caller_identity(hello, certified_node) {
            return Some(rejection);
        }
        if let Some(rejection) = self.check_receiver(hello) {
            return Some(rejection);
        }
        if lacks_required_membership(self.membership, hello) {
            return Some(HandshakeRejection::NotAMember { caller: hello.member });
        }
        let acked_positions = self.confirmed;
        acked_positions.check_stale_data(hello.member, hello.term, hello.last_log)
    }

    /// Returns the reason, if any, to reject the identity that the caller claims.
    fn check_caller_identity(
        &self,
        hello: &PeerHandshakeRequest,
        certified_node: NodeId,
    ) -> Option<HandshakeRejection> {
        let AdmissionContext { me, nodes: configured_nodes, membership, .. } = *self;
        let caller = hello.member;
        if caller.node != certified_node {
            return Some(HandshakeRejection::NotCertified { claimed: caller.node, certified: certified_node });
        }
        // A member must not connect to itself. Another incarnation of this node passes this check, because both are
        // members during a replacement.
        if caller == me {
            return Some(HandshakeRejection::SameNode { node: me.node });
        }

        // Until this node knows a membership, the configured nodes stand in for the members. The configuration has no
        // incarnations, so the caller then needs a different node ID.
        let must_be_configured_peer = requires_membership(hello.purpose) && membership.is_empty();
        if must_be_configured_peer && caller.node == me.node {
            return Some(HandshakeRejection::SameNode { node: me.node });
        }
        if membership.removed.contains(&caller) {
            return Some(HandshakeRejection::Removed { caller });
        }
        // A joining node has no configured nodes to compare with, so any caller passes.
        let is_configured = configured_nodes.is_empty() || configured_nodes.contains(&caller.node);
        if must_be_configured_peer && !is_configured {
            return Some(HandshakeRejection::UnknownNode { here: me.node, caller: caller.node });
        }
        None
    }

    /// Returns a rejection if this node is not the member that the caller wanted, or if this node's data is stale.
    fn check_receiver(&self, hello: &PeerHandshakeRequest) -> Option<HandshakeRejection> {
        let me = self.me;
        if hello.to != me.node {
            return Some(HandshakeRejection::WrongNode { asked: hello.to, here: me.node });
        }
        if let Some(incarnation) = hello.incarnation
            && incarnation != me.incarnation
        {
            return Some(HandshakeRejection::AnotherIncarnation {
                asked: MemberId { node: me.node, incarnation },
                here: me,
            });
        }
        if let Some(StaleData { has, had }) = self.stale_data {
            // In this rejection, `caller` names the member with the stale data, which here is this node.
            return Some(HandshakeRejection::StaleData { caller: me, has, had });
        }
        None
    }
}

/// Whether an admitted connection must be closed after a membership change.
pub fn should_disconnect(membership: &Membership, hello: &PeerHandshakeRequest) -> bool {
    membership.removed.contains(&hello.member) || lacks_required_membership(membership, hello)
}

/// Whether the connection is only for members, and the caller is missing from the known membership.
fn lacks_required_membership(membership: &Membership, hello: &PeerHandshakeRequest) -> bool {
    if membership.is_empty() {
        // This node does not know the members yet.
        return false;
    }
    requires_membership(hello.purpose) && !membership.addresses.contains_key(&hello.member)
}

/// Whether only members may connect for this purpose. There are two exceptions:
///
/// - `Raft`: a lagging or newly joined node learns the membership through Raft, so it may not know the sender yet.
/// - `Admission`: the leader asks a new node to identify itself before that node knows any members.
const fn requires_membership(purpose: PeerTrafficClass) -> bool {
    !matches!(purpose, PeerTrafficClass::Raft(_) | PeerTrafficClass::Admission)
}

/// A caller's membership status as known locally. A lagging node may not know the caller's current incarnation yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerMembership {
    /// An incarnation of the caller's node is a member, or there is no membership yet.
    Member,
    /// This incarnation was removed. Also used if an earlier one was removed and this node is in contact with a leader:
    /// if the caller had joined again, this node would have learned of that from the leader.
    Removed,
    /// The caller's node is unknown. Also used if an earlier incarnation was removed and this node has no contact with
    /// a leader.
    Unknown,
}

/// The type of a Raft request, which determines who may send it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftRequestKind {
    /// An append, snapshot chunk, vote or pre-vote from the given leader or candidate.
    By(MemberId),
    /// A leadership transfer from the given leader to the receiver.
    Transfer(MemberId),
    /// A read-only query.
    Question,
    /// A forwarded ledger write. The sender claims to have verified its signature.
    Write,
}

/// The reason why a Raft request was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RaftRequestRejection {
    #[error("request sender {from} does not match connection peer {caller}")]
    NotTheCaller { from: MemberId, caller: MemberId },
    /// The request names a leader or candidate other than its sender.
    #[error("{from} sent a vote on behalf of {of}, but members can only cast their own votes")]
    NotItsVote { from: MemberId, of: MemberId },
    #[error("node {0} was removed from the cluster or replaced, and must shut down")]
    Removed(NodeId),
    /// The sender is not known locally, and the request is not needed for a quorum.
    #[error("node {0} is not a known member of this cluster")]
    Unknown(NodeId),
}

/// Checks whether a request may be passed to Raft. `from` is the sender named in the request, `caller` is the
/// connection's peer, and `status` is that peer's membership status.
///
/// An unknown node may still send any request that a quorum could depend on. It may have joined while this node was
/// down, in which case this node must accept its appends and vote for it, or there may be no quorum.
pub fn admit(
    caller: MemberId,
    from: MemberId,
    kind: RaftRequestKind,
    status: PeerMembership,
) -> Result<(), RaftRequestRejection> {
    if from != caller {
        return Err(RaftRequestRejection::NotTheCaller { from, caller });
    }
    if let RaftRequestKind::By(author) | RaftRequestKind::Transfer(author) = kind
        && author != from
    {
        return Err(RaftRequestRejection::NotItsVote { from, of: author });
    }
    match status {
        PeerMembership::Member => Ok(()),
        PeerMembership::Removed => match kind {
            RaftRequestKind::Question => Ok(()),
            RaftRequestKind::By(_) | RaftRequestKind::Transfer(_) | RaftRequestKind::Write => {
                Err(RaftRequestRejection::Removed(from.node))
            }
        },
        PeerMembership::Unknown => match kind {
            RaftRequestKind::By(_) | RaftRequestKind::Question => Ok(()),
            // No quorum depends on a forwarded write. A genuine transfer never comes from an unknown leader, because
            // its target has almost the entire log, and so knows the membership.
            RaftRequestKind::Transfer(_) | RaftRequestKind::Write => Err(RaftRequestRejection::Unknown(from.node)),
        },
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::Incarnation;
    use image_cloud_protocol::peer_frame::RaftConnectionKind;

    use super::*;

    fn member(node: u16, incarnation: u64) -> MemberId {
        MemberId { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    const fn log(term: u64, length: u64) -> LogPosition {
        LogPosition { term: Term(term), length }
    }

    /// Node 1 is leader in term 5. Member 2 has acknowledged ten entries, the last one from that term.
    fn acked_positions() -> AckedLogPositions {
        AckedLogPositions { term: Term(5), logs: [(member(2, 1), log(5, 10))].into() }
    }

    #[test]
    fn member_missing_acked_entries_is_rejected() {
        let check = |caller, term, actual| acked_positions().check_stale_data(caller, Term(term), actual);
        let stale_error =
            |actual| Some(HandshakeRejection::StaleData { caller: member(2, 1), has: actual, had: log(5, 10) });
        assert_eq!(check(member(2, 1), 5, log(5, 9)), stale_error(log(5, 9)));
        assert_eq!(check(member(2, 1), 3, log(3, 7)), stale_error(log(3, 7)), "the stale copy is from an older term");
        assert_eq!(
            check(member(2, 1), 4, log(4, 30)),
            stale_error(log(4, 30)),
            "the stale copy has entries that were later truncated"
        );
        assert_eq!(check(member(2, 1), 0, log(0, 0)), stale_error(log(0, 0)));
    }

    /// A false positive would lock out a healthy member, which is worse than missing a stale copy.
    #[test]
    fn healthy_member_is_never_flagged_as_stale() {
        let check = |caller, term, actual| acked_positions().check_stale_data(caller, Term(term), actual);
        assert_eq!(check(member(2, 1), 5, log(5, 10)), None, "the log matches the acknowledged position");
        assert_eq!(check(member(2, 1), 5, log(5, 14)), None, "the log has grown since");
        assert_eq!(check(member(2, 1), 6, log(4, 8)), None, "a later leader truncated the log");
        assert_eq!(check(member(2, 2), 0, log(0, 0)), None, "a new incarnation with an empty disk");
        assert_eq!(check(member(3, 1), 5, log(5, 2)), None, "the member has not acknowledged anything yet");
        assert_eq!(
            AckedLogPositions::default().check_stale_data(member(2, 1), Term(0), log(0, 0)),
            None,
            "a non-leader has no acknowledgments"
        );
    }

    #[test]
    fn stale_node_is_rejected_and_rejects_all_callers() {
        let (me, caller) = (member(1, 1), member(2, 1));
        let (membership, no_acks) = (Membership::default(), AckedLogPositions::default());
        let hello = |purpose| PeerHandshakeRequest {
            member: caller,
            to: me.node,
            incarnation: None,
            purpose,
            term: Term(5),
            last_log: log(5, 9),
        };
        for purpose in [
            PeerTrafficClass::Heartbeat,
            PeerTrafficClass::Control,
            PeerTrafficClass::Raft(RaftConnectionKind::Vote),
            PeerTrafficClass::Admission,
        ] {
            let context = AdmissionContext {
                me,
                nodes: &[],
                membership: &membership,
                confirmed: &acked_positions(),
                stale_data: None,
            };
            let expected = HandshakeRejection::StaleData { caller, has: log(5, 9), had: log(5, 10) };
            assert_eq!(context.check_handshake(&hello(purpose), caller.node), Some(expected), "{purpose}");

            let stale_data = Some(StaleData { has: log(1, 2), had: log(1, 3) });
            let context = AdmissionContext { confirmed: &no_acks, stale_data, ..context };
            let expected = HandshakeRejection::StaleData { caller: me, has: log(1, 2), had: log(1, 3) };
            assert_eq!(context.check_handshake(&hello(purpose), caller.node), Some(expected), "{purpose}");
        }
    }

    /// A leader trusts another node's signature verification only if that node is a member.
    #[test]
    fn only_members_may_forward_writes() {
        let caller = member(2, 1);
        assert_eq!(admit(caller, caller, RaftRequestKind::Write, PeerMembership::Member), Ok(()));
        let expected = admit(caller, caller, RaftRequestKind::Write, PeerMembership::Unknown);
        assert_eq!(expected, Err(RaftRequestRejection::Unknown(NodeId(2))));
        assert_eq!(
            admit(caller, caller, RaftRequestKind::Write, PeerMembership::Removed),
            Err(RaftRequestRejection::Removed(NodeId(2)))
        );
    }

    #[test]
    fn member_cannot_impersonate_another() {
        let (caller, other, later_incarnation) = (member(2, 1), member(3, 1), member(2, 2));
        for status in [PeerMembership::Member, PeerMembership::Removed, PeerMembership::Unknown] {
            for from in [other, later_incarnation] {
                for kind in [
                    RaftRequestKind::By(from),
                    RaftRequestKind::By(caller),
                    RaftRequestKind::Transfer(from),
                    RaftRequestKind::Question,
                ] {
                    let expected = Err(RaftRequestRejection::NotTheCaller { from, caller });
                    assert_eq!(admit(caller, from, kind, status), expected, "{kind:?} {status:?}");
                }
            }
            for author in [other, later_incarnation] {
                for kind in [RaftRequestKind::By(author), RaftRequestKind::Transfer(author)] {
                    let expected = Err(RaftRequestRejection::NotItsVote { from: caller, of: author });
                    assert_eq!(admit(caller, caller, kind, status), expected, "{kind:?} {status:?}");
                }
            }
        }
    }

    #[test]
    fn unknown_and_removed_callers_are_restricted() {
        let from = member(2, 1);
        let removed = Err(RaftRequestRejection::Removed(from.node));
        let cases = [
            (RaftRequestKind::By(from), PeerMembership::Member, Ok(())),
            (RaftRequestKind::By(from), PeerMembership::Unknown, Ok(())),
            (RaftRequestKind::By(from), PeerMembership::Removed, removed),
            (RaftRequestKind::Transfer(from), PeerMembership::Member, Ok(())),
            (RaftRequestKind::Transfer(from), PeerMembership::Unknown, Err(RaftRequestRejection::Unknown(from.node))),
            (RaftRequestKind::Transfer(from), PeerMembership::Removed, removed),
            (RaftRequestKind::Question, PeerMembership::Member, Ok(())),
            (RaftRequestKind::Question, PeerMembership::Unknown, Ok(())),
            (RaftRequestKind::Question, PeerMembership::Removed, Ok(())),
        ];
        for (kind, status, expected) in cases {
            assert_eq!(admit(from, from, kind, status), expected, "{kind:?} {status:?}");
        }
    }

    #[test]
    fn rejection_tells_the_expected_node_from_the_actual_one() {
        let me = member(1, 7);
        let context = AdmissionContext {
            me,
            nodes: &[NodeId(1), NodeId(2)],
            membership: &Membership::default(),
            confirmed: &AckedLogPositions::default(),
            stale_data: None,
        };
        for (caller, certified, to, expected) in [
            (2, 3, me, HandshakeRejection::NotCertified { claimed: NodeId(2), certified: NodeId(3) }),
            (1, 1, me, HandshakeRejection::SameNode { node: NodeId(1) }),
            (4, 4, me, HandshakeRejection::UnknownNode { here: NodeId(1), caller: NodeId(4) }),
            (2, 2, member(3, 7), HandshakeRejection::WrongNode { asked: NodeId(3), here: NodeId(1) }),
            (2, 2, member(1, 8), HandshakeRejection::AnotherIncarnation { asked: member(1, 8), here: me }),
        ] {
            let hello = PeerHandshakeRequest {
                member: member(caller, 9),
                to: to.node,
                incarnation: Some(to.incarnation),
                purpose: PeerTrafficClass::Control,
                term: Term(5),
                last_log: log(5, 9),
            };
            assert_eq!(context.check_handshake(&hello, NodeId(certified)), Some(expected));
        }
    }
}
