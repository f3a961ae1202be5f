//! Adds, replaces and removes simulated members, with the planner and the steps of a real leader.
//!
//! A node is identified by the `index` of its slot, which stands for one computer. Spare slots hold the nodes that are
//! added later. A node gets a new incarnation, and so becomes a different member, whenever its disk is replaced.

use std::time::Duration;

use crate::runtime::SimRuntime;
use image_cloud_core::election::ElectionInput;
use image_cloud_core::membership::ValidatedMembershipChange;
use image_cloud_node::raft::proposals::ProposalClocks;
use image_cloud_node::services::members::changes;
use image_cloud_node::services::members::changes::{ABSTAIN_WINDOW, ChangeError};
use image_cloud_protocol::membership::{HandshakeNodeStatus, MembershipChangeKind};
use openraft::AsyncRuntime;

use super::{SimCluster, now};
use crate::raft_cluster::{NODES, addresses_of};

/// Time for a departing leader's successor to be elected.
const STEP_DOWN_DELAY: Duration = Duration::from_millis(100);

const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// A leader that would remove itself steps down instead, so a change can need a second attempt on its successor.
const CHANGE_ATTEMPTS: usize = 2;

#[derive(Clone, Copy)]
enum SlotChange {
    Add,
    Remove,
}

impl SimCluster {
    /// Whether the slot should have a running node. Unused spare slots and removed members should not. A member counts
    /// as removed once any running node has applied its removal.
    pub(crate) fn should_run(&self, index: usize) -> bool {
        let member = self.world.member(index);
        // A spare slot keeps its initial incarnation until a node is added there.
        let initial_member = crate::raft_cluster::member(index);
        let is_unused_spare = index >= self.world.size && member == initial_member;
        if is_unused_spare {
            return false;
        }
        let mut groups = self.world.slots().filter_map(|other| self.world.running_group(other));
        let is_removed =
            groups.any(|(group, _)| group.machine().applied().state.removed().any(|removed| removed == member));
        !is_removed
    }

    /// Kills the node and empties its disk.
    pub(crate) fn wipe(&self, index: usize) {
        self.kill(index);
        self.world.replace_disk(index);
        // In a cluster of one or two, nodes with empty disks could bootstrap a second cluster, so they use `--join`.
        if self.world.size < NODES {
            self.use_join_flag(index);
        }
    }

    /// Makes the node start as with `--join`: it has no configured peers, and waits to be added to the cluster.
    fn use_join_flag(&self, index: usize) {
        self.nodes.lock().unwrap()[index].configured_nodes.clear();
    }

    /// Makes the slot's node a voter, in the background. In a free slot, it first starts a new node with `--join`.
    pub(crate) async fn add(&self, index: usize) {
        if !self.should_run(index) {
            self.wipe(index);
            self.use_join_flag(index);
        }
        self.start(index).await;
        SimRuntime::spawn(self.clone().change_members(index, SlotChange::Add));
    }

    /// Removes the slot's member, in the background.
    pub(crate) fn remove(&self, index: usize) {
        SimRuntime::spawn(self.clone().change_members(index, SlotChange::Remove));
    }

    /// Makes the leader remove several voters at once, in the background. This exercises Raft's joint
    /// configuration, which the logs of releases before 0.6.0 contain for every change.
    pub(crate) fn remove_jointly(&self, indexes: &[usize]) {
        let leaving = indexes.iter().map(|index| self.world.member(*index)).collect();
        if let Some((group, _)) = self.world.leader().and_then(|(leader, _)| self.world.running_group(leader)) {
            let promoted = None;
            SimRuntime::spawn(async move { group.change_voters(&group.membership(), promoted, &leaving).await });
        }
    }

    /// Asks the leader to add or remove the slot's member. Gives up silently if the change fails.
    async fn change_members(self, index: usize, slot_change: SlotChange) {
        let world = &self.world;
        let member = world.member(index);
        for _ in 0..CHANGE_ATTEMPTS {
            let Some((leader, _)) = world.leader() else { return };
            let Some((group, _)) = world.running_group(leader) else { return };
            let membership = group.membership();
            let node = member.node;
            let request = match slot_change {
                SlotChange::Add => {
                    let is_known = membership.nodes().contains(&node);
                    let change = if is_known { MembershipChangeKind::Replace } else { MembershipChangeKind::Add };
                    ValidatedMembershipChange::Admit {
                        change,
                        node,
                        addresses: addresses_of(index),
                        wait: CATCH_UP_TIMEOUT,
                    }
                }
                SlotChange::Remove => ValidatedMembershipChange::Remove { node },
            };
            // A real leader connects to the new node's addresses to ask for its identity and log.
            let identify = |_, addresses| async move {
                Ok(HandshakeNodeStatus { member, addresses, last_log: world.last_log(index) })
            };
            match changes::execute(&group, &membership, request, identify, || world.wall_time()).await {
                Err(ChangeError::LeaderIsLeaving) => {
                    self.step(leader, ElectionInput::GiveUpLead { until: now() + ABSTAIN_WINDOW });
                    SimRuntime::sleep(STEP_DOWN_DELAY).await;
                }
                Ok(_) | Err(_) => return,
            }
        }
    }
}
