//! Records an event when a member becomes unreachable, recovers, joins or is removed. Only the coordinator records
//! them, to avoid duplicates.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use image_cloud_core::member_presence::{MemberPresenceView, NodeAbsenceTracker, PRESENCE_WINDOW};
use image_cloud_protocol::event::NodeEventKind;

use crate::raft::RaftNode;
use crate::state::SharedNodeState;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Reports presence changes while the node is active.
pub async fn report_presence(shared: Arc<SharedNodeState>, raft: RaftNode) {
    let mut ticker = Ticker::new(POLL_INTERVAL);
    let mut tracker = NodeAbsenceTracker::default();
    loop {
        ticker.tick().await;
        let membership = raft.memberships().borrow().clone();
        let observation = MemberPresenceView {
            members: membership.addresses.keys().copied().collect(),
            // These are the current voters, or the new ones while a membership change is in progress.
            voters: membership.next_voters,
            present: shared.reachable_members(PRESENCE_WINDOW),
        };
        // Every node tracks the changes, so that a new coordinator resumes where the previous one stopped.
        let events = tracker.step(now(), &observation);
        let is_coordinator = shared.view().coordinator.is_some_and(|coordinator| coordinator.node == shared.node());
        if !is_coordinator {
            continue;
        }
        for event in events {
            let level = match event {
                NodeEventKind::PeerSilent { .. } => log::Level::Warn,
                _ => log::Level::Info,
            };
            shared.record(level, event);
        }
    }
}
