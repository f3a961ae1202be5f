//! Adds, replaces and removes simulated members, with the planner and the steps of a real leader.

use std::time::Duration;

use crate::runtime::SimRuntime;
use image_cloud_base::protocol::membership::{HandshakeNodeStatus, MembershipChangeKind};
use image_cloud_core::election::ElectionInput;
use image_cloud_core::membership::ValidatedMembershipChange;
use image_cloud_node::raft::proposals::ProposalClocks;
use image_cloud_node::services::member_changes::{self, ABSTAIN_WINDOW, ChangeError};
use openraft::AsyncRuntime;

use super::{SimCluster, now};
use crate::raft_cluster::{NODES, addresses_of};

/// Time for a departing leader's successor to be elected.
const STEP_DOWN_DELAY: Duration = Duration::from_millis(100);

const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

impl SimCluster {
    /// Whether the slot has held a node, and no node has applied the removal of its current incarnation.
    pub(crate) fn should_run(&self, index: usize) -> bool {
        let (world, member) = (&self.world, self.world.member(index));
        let mut groups = world.slots().filter_map(|other| world.running_group(other));
        let is_used = index < world.size || member != crate::raft_cluster::member(index);
        is_used && !groups.any(|(group, _)| group.machine().applied().state.removed().any(|removed| removed == member))
    }

    /// Kills the node and empties its disk.
    pub(crate) fn wipe(&self, index: usize) {
        self.kill(index);
        self.world.replace_disk(index);
        // With fewer configured nodes, the empty ones could bootstrap a second cluster.
        if self.world.size < NODES {
            self.nodes.lock().unwrap()[index].configured.clear();
        }
    }

    /// Makes the slot's node a voter, in the background. In a free slot, it first starts a new node with `--join`.
    pub(crate) async fn add(&self, index: usize) {
        if !self.should_run(index) {
            self.wipe(index);
            self.nodes.lock().unwrap()[index].configured.clear();
        }
        self.start(index).await;
        SimRuntime::spawn(self.clone().change_members(index, true));
    }

    /// Removes the slot's member, in the background.
    pub(crate) fn remove(&self, index: usize) {
        SimRuntime::spawn(self.clone().change_members(index, false));
    }

    /// Makes the leader remove several voters at once, in the background. This takes a joint configuration, as any
    /// change by a leader before release 0.6.0 does.
    pub(crate) fn remove_jointly(&self, indexes: &[usize]) {
        let leaves = indexes.iter().map(|index| self.world.member(*index)).collect();
        if let Some((group, _)) = self.world.leader().and_then(|(leader, _)| self.world.running_group(leader)) {
            SimRuntime::spawn(async move { group.change_voters(&group.membership(), None, &leaves).await });
        }
    }

    async fn change_members(self, index: usize, is_addition: bool) -> Option<()> {
        let (world, joining) = (&self.world, self.world.member(index));
        for _ in 0..2 {
            let (leader, _) = world.leader()?;
            let (group, _) = world.running_group(leader)?;
            let membership = group.membership();
            let node = joining.node;
            let request = if is_addition {
                let is_known = membership.nodes().contains(&node);
                let change = if is_known { MembershipChangeKind::Replace } else { MembershipChangeKind::Add };
                ValidatedMembershipChange::Admit { change, node, place: addresses_of(index), wait: CATCH_UP_TIMEOUT }
            } else {
                ValidatedMembershipChange::Remove { node }
            };
            let identify = |_, place| async move {
                Ok(HandshakeNodeStatus { member: joining, place, last_log: world.last_log(index) })
            };
            match member_changes::execute(&group, &membership, request, identify, || world.wall_time()).await {
                Ok(_) => return Some(()),
                Err(ChangeError::LeaderIsLeaving) => {
                    self.send_input(leader, ElectionInput::GiveUpLead { until: now() + ABSTAIN_WINDOW });
                    SimRuntime::sleep(STEP_DOWN_DELAY).await;
                }
                Err(_) => return None,
            }
        }
        None
    }
}
