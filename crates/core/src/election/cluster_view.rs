//! Collects the facts from which `transfer_policy.rs` decides whether this leader should transfer leadership.
//!
//! A disk is *slow* if its current fsync is taking long, and *stalled* at twice that time (`slow_disks.rs`). A peer is
//! *trusted* unless it is suspected of having failed, and *linked* if heartbeats pass in both directions (`peers.rs`).

use std::time::Duration;

use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::MAX_CATCH_UP_LAG;
use image_cloud_protocol::time::MonotonicTime;

use super::peers::PeerElectionStatus;
use super::transfer_policy::{ClusterView, LogProgress, PeerView};
use super::{Election, ElectionRule};

impl Election {
    pub(super) fn cluster_view(&self, now: MonotonicTime) -> ClusterView<'_> {
        let depends_on_stalled_disk = self.depends_on_stalled_disk();
        let peers = self.trusted_peers().map(|peer| PeerView {
            member: peer.member,
            state: peer.state,
            load: peer.load,
            disk: &peer.disk,
            was_latest_sync_slow: peer.slow_entry.was_latest_sync_slow(self.raft.matched.get(&peer.member)),
            log: self.log_progress(peer.member),
            reaches_majority: self.reaches_majority(peer.member.node),
            is_report_current: self.is_report_current(now, peer.member.node),
            bypasses_stalled_disks: depends_on_stalled_disk && self.reaches_fast_quorum(peer),
        });
        ClusterView {
            now,
            settings: &self.settings,
            state: self.state,
            load: self.load,
            disk: &self.disk,
            is_being_removed: now < self.step_down_until,
            quorum_wait: self.leader_state.as_ref().map_or(Duration::ZERO, |leader_state| leader_state.quorum_wait),
            slow_disk_delay: self.slow_disk_delay(),
            peers: peers.collect(),
        }
    }

    /// Returns how much of this leader's log `member` has.
    pub(super) fn log_progress(&self, member: MemberId) -> LogProgress {
        // Only mutation tests disable this rule.
        if !self.enforces(ElectionRule::TransferToCaughtUp) {
            return LogProgress::CaughtUp;
        }
        let Some(last_acked) = self.raft.matched.get(&member) else { return LogProgress::Behind };
        // Only an entry from this leader's term proves that all earlier entries match.
        if last_acked.term != self.raft.term {
            return LogProgress::Behind;
        }
        let committed_length = self.raft.commit;
        if last_acked.length >= committed_length {
            LogProgress::CaughtUp
        } else if last_acked.length + MAX_CATCH_UP_LAG >= committed_length {
            LogProgress::Trailing
        } else {
            LogProgress::Behind
        }
    }

    /// Whether this node reaches a quorum, but each such quorum includes a peer whose disk is stalled.
    fn depends_on_stalled_disk(&self) -> bool {
        let is_stalled = |peer: &PeerElectionStatus| peer.disk.is_stalled(&self.settings);
        // Usually no disk is stalled. Checking that first avoids counting quorums.
        self.trusted_peers().any(is_stalled)
            && self.is_quorum(|peer| self.is_linked(peer))
            && !self.is_quorum(|peer| self.is_linked(peer) && !is_stalled(peer))
    }

    /// Whether the peer is linked to this node, and could form a quorum without this node and without any node whose
    /// disk is slow.
    fn reaches_fast_quorum(&self, peer: &PeerElectionStatus) -> bool {
        self.is_linked(peer) && self.has_majority_without_this_node(peer, |node| !self.is_known_to_be_slow(node))
    }

    /// Whether the node's disk is slow. The last report of a suspected node is out of date, and does not count.
    fn is_known_to_be_slow(&self, node: NodeId) -> bool {
        !self.suspects(node) && self.peer_reports.get(&node).is_some_and(|peer| peer.disk.is_slow(&self.settings))
    }
}
