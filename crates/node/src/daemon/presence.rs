//! Records which members fall silent, come back, are added and removed. Only the coordinator does, so that each change is told once.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::time::now;
use image_cloud_core::presence::{PRESENT, Presence, Seen};

use crate::services::Node;

const EVERY: Duration = Duration::from_millis(500);

/// Runs for as long as the node takes part.
pub async fn tell(node: Arc<Node>) {
    let shared = &node.shared;
    let mut interval = tokio::time::interval(EVERY);
    let mut presence = Presence::default();
    loop {
        interval.tick().await;
        let membership = node.ledger.raft.memberships().borrow().clone();
        let seen = Seen {
            members: membership.places.keys().copied().collect(),
            voters: membership.next_voters,
            present: shared.present(PRESENT),
        };
        // The others follow the changes too, so that a new coordinator goes on where the last one stopped.
        let events = presence.step(now(), &seen);
        if shared.view().coordinator.is_none_or(|coordinator| coordinator.node != shared.node()) {
            continue;
        }
        for what in events {
            let is_warning = matches!(what, EventKind::PeerSilent { .. });
            shared.record(if is_warning { log::Level::Warn } else { log::Level::Info }, what);
        }
    }
}
