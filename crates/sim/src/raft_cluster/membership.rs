//! Adds, replaces and removes simulated members.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_base::id::{Incarnation, LogPosition, MemberId};
use image_cloud_base::protocol::membership::{HandshakeNodeStatus, MemberAddresses, MembershipChangeKind};
use image_cloud_core::membership::{MembershipChangePlan, MembershipContext, plan_admission, plan_removal};
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;
use rand::RngExt;

use super::{NODES, SLOTS, SimWorld, addresses_of, member};
use crate::disk::SharedSimDisk;

impl SimWorld {
    /// Returns `true` if any running node knows that the slot's member was removed and can never vote again.
    pub fn is_removed(&self, index: usize) -> bool {
        let member = self.member(index);
        (0..SLOTS)
            .filter_map(|other| self.running_group(other))
            .any(|(group, _)| group.membership().removed.contains(&member))
    }

    /// Returns `true` if the slot belongs to an initial node or one added later.
    fn is_used(&self, index: usize) -> bool {
        index < NODES || self.member(index) != member(index)
    }

    /// Returns `true` if the slot's node should be running once the cluster is healed.
    pub fn should_run(&self, index: usize) -> bool {
        self.is_used(index) && !self.is_removed(index)
    }

    /// Starts a node with an empty disk, permanently replacing the slot's previous member.
    async fn start_empty(&self, index: usize) -> MemberId {
        self.crash(index);
        let member = {
            let mut state = self.state();
            state.disks_created += 1;
            let seed = state.rng.random();
            let incarnation = Incarnation(100 + state.disks_created);
            state.disks[index] = SharedSimDisk::new(seed, self.fsync_mode);
            state.slots[index].member.incarnation = incarnation;
            state.slots[index].member
        };
        self.start(index).await;
        member
    }

    /// Returns `true` if a disk can be permanently lost. Across all memberships known to any node, at most one disk may
    /// be lost at a time.
    fn can_lose_disk(&self) -> bool {
        let memberships: Vec<_> =
            (0..SLOTS).filter_map(|index| self.running_group(index)).map(|(group, _)| group.membership()).collect();
        // All nodes must be running, because a stopped node may hold a membership that no other node has.
        let all_running = (0..SLOTS).all(|index| !self.should_run(index) || self.running_group(index).is_some());
        let state = self.state();
        let is_lost = |member: &MemberId| state.lost_members.contains(member);
        all_running && !memberships.iter().any(|membership| membership.places.keys().any(is_lost))
    }

    /// Performs one membership change of `kind` on slot `index`, using the core's planner as a real leader would.
    pub async fn change_members(&self, kind: MembershipChangeKind, index: usize) -> Option<()> {
        let (leader, _) = self.leader()?;
        let (group, _) = self.running_group(leader)?;
        let live: BTreeSet<MemberId> =
            (0..SLOTS).filter_map(|other| self.running_group(other)).map(|(group, _)| group.me()).collect();
        let old = self.member(index);
        if kind == MembershipChangeKind::Remove {
            let membership = group.membership();
            if membership.voters.len() <= NODES {
                return None;
            }
            let context = MembershipContext { membership: &membership, me: group.me(), live: &live };
            return match plan_removal(context, old.node).ok()? {
                MembershipChangePlan::Remove { leaves } => {
                    self.count_change(group.change_voters(&membership, None, &leaves).await.is_ok())
                }
                _ => None,
            };
        }
        // A slot is free if it was never used or its member was removed. Otherwise the member's disk must be lost
        // first.
        let is_free = !self.is_used(index) || self.is_removed(index);
        if !is_free {
            if kind == MembershipChangeKind::Add || !self.can_lose_disk() || index == leader {
                return None;
            }
            self.state().lost_members.insert(old);
        }
        let new = self.start_empty(index).await;
        let membership = group.membership();
        let introduction =
            HandshakeNodeStatus { member: new, place: addresses_of(index), last_log: LogPosition::default() };
        let context = MembershipContext { membership: &membership, me: group.me(), live: &live };
        let kind = if membership.resolve_member(new.node).is_some() {
            MembershipChangeKind::Replace
        } else {
            MembershipChangeKind::Add
        };
        let addresses = MemberAddresses { since_unix_ms: Some(new.incarnation.0), ..addresses_of(index) };
        let MembershipChangePlan::TakeIn { member, place: addresses, leaves } =
            plan_admission(context, kind, new.node, addresses, &introduction).ok()?
        else {
            return None;
        };
        group.add_learner(&membership, member, addresses).await.ok()?;
        group.wait_until_caught_up(member, Duration::from_millis(500)).await.ok()?;
        let membership = group.membership();
        self.count_change(group.change_voters(&membership, Some(member), &leaves).await.is_ok())
    }

    fn count_change(&self, succeeded: bool) -> Option<()> {
        self.state().membership_changes += usize::from(succeeded);
        succeeded.then_some(())
    }

    /// Returns the number of completed membership changes.
    pub fn membership_changes(&self) -> usize {
        self.state().membership_changes
    }

    /// Makes the leader finish a membership change that a previous leader left incomplete.
    pub fn finish_pending_change(&self) {
        if let Some((leader, _)) = self.leader()
            && let Some((group, _)) = self.running_group(leader)
        {
            let membership = group.membership();
            if membership.is_changing() {
                SimRuntime::spawn(async move { group.finish_change(&membership).await });
            }
        }
    }
}
