//! Detects the loss of quorum from the time that this node has spent without a leader.

use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time;
use image_cloud_core::membership;

use super::shared::Shared;
use crate::raft::RaftNode;
use crate::transport::Links;

/// Time without a leader after which requests fail with "no quorum". Before that, or while a quorum is reachable, they
/// fail with "no leader".
pub const NO_QUORUM_AFTER: Duration = Duration::from_secs(1);

/// Time without a leader after which the quorum is considered lost.
const LEADERLESS: Duration = Duration::from_secs(3);

/// Returns the members that lost their data, if the rest cannot form a quorum.
///
/// A node that was offline also sees unknown incarnations until the leader updates its membership. The result is
/// therefore empty unless there has been no leader for `LEADERLESS`.
pub fn lost_majority(links: &Links, raft: &RaftNode, shared: &Shared) -> Vec<NodeId> {
    match without_quorum(shared) {
        Some(quiet) if quiet >= LEADERLESS => {
            membership::lost_majority(&raft.group().membership().voters, &links.lost().borrow())
        }
        _ => Vec::new(),
    }
}

/// Returns how long this node has had no quorum-confirmed leader, or `None` if it had one within the last second. A
/// leader without a quorum does not count.
pub fn without_quorum(shared: &Shared) -> Option<Duration> {
    let quiet = time::now().since(shared.leaderless_since()?);
    (quiet >= NO_QUORUM_AFTER).then_some(quiet)
}
