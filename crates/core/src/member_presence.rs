//! Emits events when members become unreachable, recover, or are added or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::time::MonotonicTime;

/// A member is present if its last heartbeat arrived within this window.
pub const PRESENCE_WINDOW: Duration = Duration::from_secs(1);

/// How long a member must be absent before it is reported as unreachable.
const UNREACHABLE_DELAY: Duration = Duration::from_secs(2);

/// One node's current view of the cluster.
#[derive(Clone, Debug)]
pub struct MemberPresenceView {
    /// All members, both voters and learners.
    pub members: BTreeSet<MemberId>,
    pub voters: BTreeSet<MemberId>,
    /// This node and the members with a heartbeat within [`PRESENCE_WINDOW`].
    pub present: BTreeSet<MemberId>,
}

/// Compares successive views of the cluster, and reports each change once.
#[derive(Debug, Default)]
pub struct NodeAbsenceTracker {
    absences: BTreeMap<MemberId, NodeAbsence>,
    /// The voters at the previous step.
    last_voters: Vec<NodeId>,
    /// The learners at the previous step.
    last_learners: Vec<NodeId>,
}

#[derive(Debug)]
struct NodeAbsence {
    since: MonotonicTime,
    is_reported: bool,
}

impl NodeAbsenceTracker {
    /// Returns events for the changes since the previous step.
    pub fn step(&mut self, now: MonotonicTime, view: &MemberPresenceView) -> Vec<NodeEventKind> {
        let mut events = Vec::new();
        self.track_absences(now, view, &mut events);
        self.track_membership(view, &mut events);
        events
    }

    fn track_absences(&mut self, now: MonotonicTime, view: &MemberPresenceView, events: &mut Vec<NodeEventKind>) {
        let MemberPresenceView { members, present, .. } = view;
        self.absences.retain(|member, _| members.contains(member));
        for member in members {
            let peer = member.node;
            if present.contains(member) {
                let ended_absence = self.absences.remove(member);
                if ended_absence.is_some_and(|absence| absence.is_reported) {
                    events.push(NodeEventKind::PeerBack { peer });
                }
                continue;
            }
            let absence = self.absences.entry(*member).or_insert(NodeAbsence { since: now, is_reported: false });
            let absent_for = now.since(absence.since);
            if absent_for >= UNREACHABLE_DELAY && !absence.is_reported {
                absence.is_reported = true;
                // The member still counted as present for one window after its last heartbeat.
                let since_last_heartbeat = absent_for + PRESENCE_WINDOW;
                events.push(NodeEventKind::PeerSilent { peer, for_ms: since_last_heartbeat.as_millis() as u64 });
            }
        }
    }

    fn track_membership(&mut self, view: &MemberPresenceView, events: &mut Vec<NodeEventKind>) {
        let voters = node_ids(view.voters.iter());
        let learners = node_ids(view.members.difference(&view.voters));
        // A freshly started node has no previous membership to compare with.
        let has_previous = !self.last_voters.is_empty();
        let has_changed = voters != self.last_voters || learners != self.last_learners;
        if has_previous && has_changed {
            events.push(NodeEventKind::MembersChanged { voters: voters.clone(), learners: learners.clone() });
        }
        self.last_voters = voters;
        self.last_learners = learners;
    }
}

fn node_ids<'a>(members: impl Iterator<Item = &'a MemberId>) -> Vec<NodeId> {
    members.map(|member| member.node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(nodes: &[u64]) -> BTreeSet<MemberId> {
        nodes.iter().copied().map(MemberId::from).collect()
    }

    #[test]
    fn each_change_is_reported_once() {
        let mut tracker = NodeAbsenceTracker::default();
        let mut step = |now_ms: u64, member_ids: &[u64], present: &[u64]| {
            let view = MemberPresenceView {
                members: members(member_ids),
                voters: members(&[1, 2]),
                present: members(present),
            };
            tracker.step(MonotonicTime::from_millis(now_ms), &view)
        };
        assert_eq!(step(0, &[1, 2], &[1, 2]), []);
        assert_eq!(step(500, &[1, 2], &[1]), []);
        assert_eq!(step(1_000, &[1, 2], &[1, 2]), [], "a short absence is not reported");
        assert_eq!(step(1_500, &[1, 2], &[1]), []);
        // The next step is delayed, e.g. on a busy machine.
        assert_eq!(step(5_500, &[1, 2], &[1]), [NodeEventKind::PeerSilent { peer: NodeId(2), for_ms: 5_000 }]);
        assert_eq!(step(6_000, &[1, 2], &[1]), []);
        assert_eq!(step(6_500, &[1, 2], &[1, 2]), [NodeEventKind::PeerBack { peer: NodeId(2) }]);
        let joined = NodeEventKind::MembersChanged { voters: vec![NodeId(1), NodeId(2)], learners: vec![NodeId(3)] };
        assert_eq!(step(7_000, &[1, 2, 3], &[1, 2, 3]), [joined]);
        assert_eq!(step(7_500, &[1, 2, 3], &[1, 2, 3]), []);
    }
}
