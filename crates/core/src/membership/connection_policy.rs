//! Admission control for the peer port: which nodes may connect, and on behalf of which member they may send Raft
//! requests.
//!
//! Raft has no authentication, and an append with a high enough term can truncate entries that a majority has stored.
//! The sender named in a request must therefore match the connection's certificate.
//!
//! A removed node shuts down only when it is explicitly notified of its removal. It does not infer removal from
//! timeouts, or from a lagging node that reports it as unknown.

use std::collections::BTreeMap;

use image_cloud_base::id::{LogPosition, MemberId, NodeId, Term};
use image_cloud_base::protocol::frame::{Hello, Purpose, Refusal};
use image_cloud_base::protocol::status::OldCopy;
use thiserror::Error;

use super::Membership;

/// The log positions that members have acknowledged to this leader. Acknowledged entries were durable on the member's
/// disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Confirmed {
    /// The term in which this node is leader.
    pub term: Term,
    /// The last entry acknowledged by each member. Empty if this node is not the leader.
    pub logs: BTreeMap<MemberId, LogPosition>,
}

impl Confirmed {
    /// Rejects a member whose log ends before an entry that it acknowledged. Its data is a stale copy that lacks
    /// entries and votes on which quorums relied.
    ///
    /// The order of reads rules out false positives. The leader reads the acknowledged positions *before* the TLS
    /// handshake, and the member reads its last log position *after* it. A healthy member therefore has everything it
    /// acknowledged, unless a leader of a later term has since truncated its log, in which case the member reports that
    /// later term.
    pub fn refusal(&self, member: MemberId, term: Term, has: LogPosition) -> Option<Refusal> {
        let had = *self.logs.get(&member)?;
        (term <= self.term && has < had).then_some(Refusal::OldCopy { caller: member, has, had })
    }
}

/// The local state used to admit or reject a connection to the peer port.
#[derive(Clone, Copy, Debug)]
pub struct Here<'a> {
    /// This node.
    pub me: MemberId,
    /// All configured nodes. Empty for a joining node.
    pub nodes: &'a [NodeId],
    /// The locally known membership.
    pub membership: &'a Membership,
    /// The positions acknowledged to this node before the caller's TLS handshake.
    pub confirmed: &'a Confirmed,
    /// Set if this node's own data is stale, in which case it rejects all callers.
    pub old_copy: Option<OldCopy>,
}

impl Here<'_> {
    /// Returns the reason to reject a caller whose certificate belongs to node `certified`, or `None` to admit it.
    pub fn refusal(&self, hello: &Hello, certified: NodeId) -> Option<Refusal> {
        let Here { me, nodes, membership, confirmed, old_copy } = *self;
        let caller = hello.member;
        let is_configured = nodes.is_empty() || nodes.contains(&caller.node);
        if caller.node != certified {
            return Some(Refusal::NotCertified { claimed: caller.node, certified });
        }
        // While this node is being replaced, its other incarnation is also a member and may connect.
        if caller == me || (membership.is_empty() && caller.node == me.node && !is_for_newcomers(hello.purpose)) {
            return Some(Refusal::SameNode { node: me.node });
        }
        if membership.removed.contains(&caller) {
            return Some(Refusal::Removed { caller });
        }
        if membership.is_empty() && !is_configured && !is_for_newcomers(hello.purpose) {
            return Some(Refusal::UnknownNode { here: me.node, caller: caller.node });
        }
        if hello.to != me.node {
            return Some(Refusal::WrongNode { asked: hello.to, here: me.node });
        }
        if let Some(incarnation) = hello.incarnation.filter(|incarnation| *incarnation != me.incarnation) {
            return Some(Refusal::AnotherIncarnation { asked: MemberId { node: me.node, incarnation }, here: me });
        }
        if let Some(OldCopy { has, had }) = old_copy {
            return Some(Refusal::OldCopy { caller: me, has, had });
        }
        let is_open =
            membership.is_empty() || membership.places.contains_key(&caller) || is_for_newcomers(hello.purpose);
        if !is_open {
            return Some(Refusal::NotAMember { caller });
        }
        confirmed.refusal(caller, hello.term, hello.last_log)
    }
}

/// Whether an admitted connection must be closed after a membership change.
pub fn is_shut_out(membership: &Membership, hello: &Hello) -> bool {
    let caller = hello.member;
    let is_unknown = !membership.is_empty() && !membership.places.contains_key(&caller);
    membership.removed.contains(&caller) || (is_unknown && !is_for_newcomers(hello.purpose))
}

/// Whether callers not known as members may connect for this purpose. A lagging or newly joined node learns the
/// membership through Raft, so it may not know the sender yet. The leader also requests a new node's introduction
/// before that node is a member.
const fn is_for_newcomers(purpose: Purpose) -> bool {
    matches!(purpose, Purpose::Raft(_) | Purpose::Admission)
}

/// A caller's membership status as known locally. A lagging node may not know the caller's current incarnation yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerStatus {
    /// An incarnation of the caller's node is a member, or there is no membership yet.
    Member,
    /// This incarnation was removed. Also used if an earlier one was removed and this node is in contact with a leader,
    /// which would have replicated any rejoin.
    Removed,
    /// The caller's node is unknown. Also used if an earlier incarnation was removed and this node has no contact with
    /// a leader.
    Unknown,
}

/// The type of a Raft request, which determines who may send it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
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
pub enum Inadmissible {
    #[error("the request is in the name of {from}, its connection in the name of {caller}")]
    NotTheCaller { from: MemberId, caller: MemberId },
    /// The request names a leader or candidate other than its sender.
    #[error("{from} sends the vote of {of}: each member sends its own")]
    NotItsVote { from: MemberId, of: MemberId },
    #[error("node {0} was removed from the cluster, or replaced in it: it stops")]
    Removed(NodeId),
    /// The sender is not known locally, and the request is not needed for a quorum.
    #[error("node {0} is no member of this cluster, as far as is known here")]
    Unknown(NodeId),
}

/// Checks whether a request may be passed to Raft. `from` is the sender named in the request, `caller` is the
/// connection's peer, and `status` is that peer's membership status.
///
/// An unknown node may still send any request that a quorum could depend on. It may have joined while this node was
/// down, in which case this node must accept its appends and vote for it, or there may be no quorum.
pub fn admit(caller: MemberId, from: MemberId, kind: Kind, status: CallerStatus) -> Result<(), Inadmissible> {
    if from != caller {
        return Err(Inadmissible::NotTheCaller { from, caller });
    }
    match (kind, status) {
        (Kind::By(of) | Kind::Transfer(of), _) if of != from => Err(Inadmissible::NotItsVote { from, of }),
        (Kind::By(_) | Kind::Transfer(_) | Kind::Write, CallerStatus::Removed) => Err(Inadmissible::Removed(from.node)),
        // A transfer target has almost the entire log, so its membership already includes the leader.
        (Kind::Transfer(_) | Kind::Write, CallerStatus::Unknown) => Err(Inadmissible::Unknown(from.node)),
        (Kind::By(_) | Kind::Transfer(_) | Kind::Write | Kind::Question, _) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::Incarnation;
    use image_cloud_base::protocol::frame::Lane;

    use super::*;

    fn member(node: u16, incarnation: u64) -> MemberId {
        MemberId { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    const fn log(term: u64, length: u64) -> LogPosition {
        LogPosition { term: Term(term), length }
    }

    /// Node 1 is leader in term 5. Member 2 has acknowledged ten entries, the last one from that term.
    fn confirmed() -> Confirmed {
        Confirmed { term: Term(5), logs: [(member(2, 1), log(5, 10))].into() }
    }

    #[test]
    fn a_member_with_less_than_it_has_confirmed_is_refused() {
        let refusal = |caller, term, has| confirmed().refusal(caller, Term(term), has);
        let old_copy = |has| Some(Refusal::OldCopy { caller: member(2, 1), has, had: log(5, 10) });
        assert_eq!(refusal(member(2, 1), 5, log(5, 9)), old_copy(log(5, 9)));
        assert_eq!(refusal(member(2, 1), 3, log(3, 7)), old_copy(log(3, 7)), "the copy knows an older term only");
        assert_eq!(refusal(member(2, 1), 4, log(4, 30)), old_copy(log(4, 30)), "entries that were cut off since");
        assert_eq!(refusal(member(2, 1), 0, log(0, 0)), old_copy(log(0, 0)));
    }

    /// A false positive would lock out a healthy member, which is worse than missing a stale copy.
    #[test]
    fn a_healthy_member_is_never_taken_for_an_older_copy() {
        let refusal = |caller, term, has| confirmed().refusal(caller, Term(term), has);
        assert_eq!(refusal(member(2, 1), 5, log(5, 10)), None, "it has exactly what it confirmed");
        assert_eq!(refusal(member(2, 1), 5, log(5, 14)), None, "it has got more since");
        assert_eq!(refusal(member(2, 1), 6, log(4, 8)), None, "the leader of a later term has cut off the rest");
        assert_eq!(refusal(member(2, 2), 0, log(0, 0)), None, "another incarnation of the node, with an empty disk");
        assert_eq!(refusal(member(3, 1), 5, log(5, 2)), None, "it has not confirmed anything yet");
        assert_eq!(
            Confirmed::default().refusal(member(2, 1), Term(0), log(0, 0)),
            None,
            "a node that does not lead has no confirmations"
        );
    }

    #[test]
    fn a_node_with_an_older_copy_is_refused_and_refuses_all_callers() {
        let (me, caller) = (member(1, 1), member(2, 1));
        let (membership, nobody) = (Membership::default(), Confirmed::default());
        let hello = |purpose| Hello {
            member: caller,
            to: me.node,
            incarnation: None,
            purpose,
            term: Term(5),
            last_log: log(5, 9),
        };
        for purpose in [Purpose::Heartbeat, Purpose::Control, Purpose::Raft(Lane::Vote), Purpose::Admission] {
            let here = Here { me, nodes: &[], membership: &membership, confirmed: &confirmed(), old_copy: None };
            let refused = Refusal::OldCopy { caller, has: log(5, 9), had: log(5, 10) };
            assert_eq!(here.refusal(&hello(purpose), caller.node), Some(refused), "{purpose}");

            let old_copy = Some(OldCopy { has: log(1, 2), had: log(1, 3) });
            let here = Here { confirmed: &nobody, old_copy, ..here };
            let refused = Refusal::OldCopy { caller: me, has: log(1, 2), had: log(1, 3) };
            assert_eq!(here.refusal(&hello(purpose), caller.node), Some(refused), "{purpose}");
        }
    }

    /// A leader trusts another node's signature verification only if that node is a member.
    #[test]
    fn only_members_may_forward_writes() {
        let caller = member(2, 1);
        assert_eq!(admit(caller, caller, Kind::Write, CallerStatus::Member), Ok(()));
        let refused = admit(caller, caller, Kind::Write, CallerStatus::Unknown);
        assert_eq!(refused, Err(Inadmissible::Unknown(NodeId(2))));
        assert_eq!(admit(caller, caller, Kind::Write, CallerStatus::Removed), Err(Inadmissible::Removed(NodeId(2))));
    }

    #[test]
    fn no_member_may_send_requests_of_another() {
        let (caller, other, later) = (member(2, 1), member(3, 1), member(2, 2));
        for status in [CallerStatus::Member, CallerStatus::Removed, CallerStatus::Unknown] {
            for from in [other, later] {
                for kind in [Kind::By(from), Kind::By(caller), Kind::Transfer(from), Kind::Question] {
                    let refused = Err(Inadmissible::NotTheCaller { from, caller });
                    assert_eq!(admit(caller, from, kind, status), refused, "{kind:?} {status:?}");
                }
            }
            for of in [other, later] {
                for kind in [Kind::By(of), Kind::Transfer(of)] {
                    let refused = Err(Inadmissible::NotItsVote { from: caller, of });
                    assert_eq!(admit(caller, caller, kind, status), refused, "{kind:?} {status:?}");
                }
            }
        }
    }

    #[test]
    fn unknown_and_removed_callers_may_send_only_some_requests() {
        let from = member(2, 1);
        let removed = Err(Inadmissible::Removed(from.node));
        let table = [
            (Kind::By(from), CallerStatus::Member, Ok(())),
            (Kind::By(from), CallerStatus::Unknown, Ok(())),
            (Kind::By(from), CallerStatus::Removed, removed),
            (Kind::Transfer(from), CallerStatus::Member, Ok(())),
            (Kind::Transfer(from), CallerStatus::Unknown, Err(Inadmissible::Unknown(from.node))),
            (Kind::Transfer(from), CallerStatus::Removed, removed),
            (Kind::Question, CallerStatus::Member, Ok(())),
            (Kind::Question, CallerStatus::Unknown, Ok(())),
            (Kind::Question, CallerStatus::Removed, Ok(())),
        ];
        for (kind, status, expected) in table {
            assert_eq!(admit(from, from, kind, status), expected, "{kind:?} {status:?}");
        }
    }
}
