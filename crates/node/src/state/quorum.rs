//! Detects the loss of quorum from the time that this node has spent without a leader.

use std::time::Duration;

use image_cloud_base::time;
use image_cloud_core::membership;
use image_cloud_protocol::id::NodeId;

use super::shared::SharedNodeState;
use crate::raft::RaftNode;
use crate::transport::PeerPool;

/// Time without a leader after which a request's error changes from "no leader" to "no quorum", unless a quorum is
/// reachable.
pub(crate) const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// Time without a leader after which [`lost_majority`] trusts the reports of lost data.
const DATA_LOSS_REPORT_DELAY: Duration = Duration::from_secs(3);

/// Returns the members that lost their data, if the rest cannot form a quorum.
///
/// A member appears to have lost its data when its node responds with a new data directory. But the member may also
/// have been replaced properly while this node was offline, in which case a leader will soon send the new membership.
/// The result is therefore empty unless there has been no leader for `DATA_LOSS_REPORT_DELAY`.
pub(crate) fn lost_majority(peers: &PeerPool, raft: &RaftNode, shared: &SharedNodeState) -> Vec<NodeId> {
    match time_without_quorum(shared) {
        Some(leaderless) if leaderless >= DATA_LOSS_REPORT_DELAY => {
            membership::lost_majority(&raft.group().membership().voters, &peers.lost_members().borrow())
        }
        _ => Vec::new(),
    }
}

/// Returns how long this node has had no quorum-confirmed leader, or `None` if it had one within the last second. A
/// leader without a quorum does not count.
pub(crate) fn time_without_quorum(shared: &SharedNodeState) -> Option<Duration> {
    let leaderless = time::now().since(shared.leaderless_since()?);
    (leaderless >= NO_QUORUM_TIMEOUT).then_some(leaderless)
}
