//! Records an event when a member becomes unreachable, recovers, joins or is removed. Only the coordinator records
//! them, to avoid duplicates.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use image_cloud_core::member_presence::{MemberPresenceView, NodeAbsenceTracker, PRESENCE_WINDOW};

use crate::services::Node;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Reports presence changes while the node is active.
pub async fn report_presence(node: Arc<Node>) {
    let shared = &node.shared;
    let mut interval = Ticker::new(POLL_INTERVAL);
    let mut presence = NodeAbsenceTracker::default();
    loop {
        interval.tick().await;
        let membership = node.ledger.raft.memberships().borrow().clone();
        let observation = MemberPresenceView {
            members: membership.places.keys().copied().collect(),
            voters: membership.next_voters,
            present: shared.reachable_members(PRESENCE_WINDOW),
        };
        // Every node tracks the changes, so that a new coordinator resumes where the previous one stopped.
        let events = presence.step(now(), &observation);
        if shared.view().coordinator.is_none_or(|coordinator| coordinator.node != shared.node()) {
            continue;
        }
        for event in events {
            let is_warning = matches!(event, NodeEventKind::PeerSilent { .. });
            shared.record(if is_warning { log::Level::Warn } else { log::Level::Info }, event);
        }
    }
}
