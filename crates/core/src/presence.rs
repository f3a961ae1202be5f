//! Emits events when members become unreachable, recover, or are added or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::time::Moment;

/// A member is present if its last heartbeat arrived within this window.
pub const PRESENT: Duration = Duration::from_secs(1);

/// How long a member must be absent before it is reported as unreachable.
const SILENT: Duration = Duration::from_secs(2);

/// One node's current view of the cluster.
#[derive(Clone, Debug)]
pub struct Seen {
    /// All members, both voters and learners.
    pub members: BTreeSet<MemberId>,
    pub voters: BTreeSet<MemberId>,
    /// This node and the members with a heartbeat within [`PRESENT`].
    pub present: BTreeSet<MemberId>,
}

#[derive(Debug, Default)]
pub struct Presence {
    away: BTreeMap<MemberId, Away>,
    /// The voters and learners at the previous step.
    known: (Vec<NodeId>, Vec<NodeId>),
}

#[derive(Debug)]
struct Away {
    since: Moment,
    is_silent: bool,
}

impl Presence {
    /// Returns events for the changes since the previous step.
    pub fn step(&mut self, now: Moment, seen: &Seen) -> Vec<EventKind> {
        let Seen { members, voters, present } = seen;
        let mut events = Vec::new();
        self.away.retain(|member, _| members.contains(member));
        for member in members {
            let peer = member.node;
            if present.contains(member) {
                if self.away.remove(member).is_some_and(|away| away.is_silent) {
                    events.push(EventKind::PeerBack { peer });
                }
                continue;
            }
            let away = self.away.entry(*member).or_insert(Away { since: now, is_silent: false });
            let time = now.since(away.since);
            if time >= SILENT && !away.is_silent {
                away.is_silent = true;
                events.push(EventKind::PeerSilent { peer, for_ms: (time + PRESENT).as_millis() as u64 });
            }
        }
        let known = (nodes(voters.iter()), nodes(members.difference(voters)));
        // A freshly started node has no previous membership to compare with.
        if !self.known.0.is_empty() && self.known != known {
            let (voters, learners) = known.clone();
            events.push(EventKind::MembersChanged { voters, learners });
        }
        self.known = known;
        events
    }
}

fn nodes<'a>(members: impl Iterator<Item = &'a MemberId>) -> Vec<NodeId> {
    members.map(|member| member.node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(nodes: &[u64]) -> BTreeSet<MemberId> {
        nodes.iter().copied().map(MemberId::from).collect()
    }

    #[test]
    fn each_change_is_told_once() {
        let mut presence = Presence::default();
        let mut step = |at: u64, all: &[u64], present: &[u64]| {
            let seen = Seen { members: members(all), voters: members(&[1, 2]), present: members(present) };
            presence.step(Moment::from_millis(at), &seen)
        };
        assert_eq!(step(0, &[1, 2], &[1, 2]), []);
        assert_eq!(step(500, &[1, 2], &[1]), []);
        assert_eq!(step(1_000, &[1, 2], &[1, 2]), [], "a short absence is not told");
        assert_eq!(step(1_500, &[1, 2], &[1]), []);
        // The next step is delayed, e.g. on a busy machine.
        assert_eq!(step(5_500, &[1, 2], &[1]), [EventKind::PeerSilent { peer: NodeId(2), for_ms: 5_000 }]);
        assert_eq!(step(6_000, &[1, 2], &[1]), []);
        assert_eq!(step(6_500, &[1, 2], &[1, 2]), [EventKind::PeerBack { peer: NodeId(2) }]);
        let joined = EventKind::MembersChanged { voters: vec![NodeId(1), NodeId(2)], learners: vec![NodeId(3)] };
        assert_eq!(step(7_000, &[1, 2, 3], &[1, 2, 3]), [joined]);
        assert_eq!(step(7_500, &[1, 2, 3], &[1, 2, 3]), []);
    }
}
