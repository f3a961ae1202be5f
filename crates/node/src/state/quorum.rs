//! Detects the loss of quorum from the time that this node has spent without a leader.

use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time;
use image_cloud_core::membership;

use super::shared::Shared;
use crate::raft::RaftNode;
use crate::transport::Links;

/// How long there must have been no leader before a caller is told "no quorum". Until then, or while a majority answers, it is told "no
/// leader".
pub const NO_QUORUM_AFTER: Duration = Duration::from_secs(1);

/// How long there must have been no leader before a majority counts as lost.
const LEADERLESS: Duration = Duration::from_secs(3);

/// The members whose data is lost, if no majority is left without them. After an absence, a node also meets new incarnations that it does
/// not know yet, until the leader tells it of them. So the result is empty unless there has been no leader for a while.
pub fn lost_majority(links: &Links, raft: &RaftNode, shared: &Shared) -> Vec<NodeId> {
    match without_quorum(shared) {
        Some(quiet) if quiet >= LEADERLESS => {
            membership::lost_majority(&raft.group().membership().voters, &links.lost().borrow())
        }
        _ => Vec::new(),
    }
}

/// How long this node has known no leader that a majority has confirmed. `None` if it knew one within the last second. A leader that hears
/// no majority does not count.
pub fn without_quorum(shared: &Shared) -> Option<Duration> {
    let quiet = time::now().since(shared.leaderless_since()?);
    (quiet >= NO_QUORUM_AFTER).then_some(quiet)
}
