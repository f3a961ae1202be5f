//! Records the new address of a member that has moved with its data. The node that finds the member at the new address
//! reports the move to the leader, which verifies it and updates the membership.

use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::membership::MemberAddresses;
use serde::{Deserialize, Serialize};

use super::MembershipService;
use super::forwarding::FORWARD_TIMEOUT;

/// A member's claim to a new address. Forwarded to the leader as JSON, like a membership change.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MemberMove {
    moved: MemberId,
    to: MemberAddresses,
}

impl MembershipService {
    /// Has the leader verify and record the move. Returns whether the membership now has these addresses.
    ///
    /// # Errors
    /// Fails if the membership cannot be changed at the moment.
    pub(crate) async fn report_move(&self, moved: MemberId, to: MemberAddresses) -> Result<bool, String> {
        let raft = self.ledger.raft();
        let report = MemberMove { moved, to };
        let leader = raft.views().borrow().leader.ok_or("there is no coordinator")?;
        if leader == self.ledger.shared().node() {
            return self.record_move(report).await;
        }
        let request = serde_json::to_vec(&report).map_err(|error| error.to_string())?;
        let response = self.send_to_leader(leader, request, FORWARD_TIMEOUT).await;
        let json = response.map_err(|error| error.to_string())?;
        let leader_result: Result<bool, String> = serde_json::from_slice(&json).map_err(|error| error.to_string())?;
        leader_result
    }

    /// Verifies and records a move on the leader. Returns whether the membership now has the new addresses.
    ///
    /// Unlike `members replace`, this accepts an address that is still recorded for another member, e.g. after two
    /// computers have swapped addresses.
    pub(super) async fn record_move(&self, report: MemberMove) -> Result<bool, String> {
        let MemberMove { moved: member, to: new_addresses } = report;
        let group = self.ledger.raft().group();
        let Some(old_addresses) = group.membership().addresses.get(&member).cloned() else { return Ok(false) };
        if old_addresses.has_same_addresses(&new_addresses) {
            return Ok(true);
        }

        // A member that responds at both addresses has not moved: it either has two addresses, or a second process is
        // running on a copy of its data directory.
        let (is_at_old_address, is_at_new_address) = tokio::join!(
            self.peers.eventually_responds_at(member, &old_addresses.peer),
            self.peers.eventually_responds_at(member, &new_addresses.peer)
        );
        let has_moved = is_at_new_address && !is_at_old_address;
        if !has_moved {
            return Ok(false);
        }

        // The membership may have changed during the probes, so check it again under the lock.
        self.ledger.leader_read_barrier().await.map_err(|problem| problem.detail)?;
        let _guard = self.try_lock().map_err(|problem| problem.detail)?;
        let membership = group.membership();
        let current = membership.addresses.get(&member);
        if current.is_some_and(|current| current.has_same_addresses(&new_addresses)) {
            return Ok(true);
        }
        if current != Some(&old_addresses) || membership.is_changing() {
            return Err("the membership is changing".to_owned());
        }

        let addresses = MemberAddresses { since_unix_ms: old_addresses.since_unix_ms, ..new_addresses };
        let summary = format!("node {} ({member}) moved to {}", member.node, addresses.http);
        // For an existing member, `add_learner` only updates the addresses.
        group.add_learner(&membership, member, addresses).await.map_err(|error| error.to_string())?;
        self.log_change(&summary);
        Ok(true)
    }
}
