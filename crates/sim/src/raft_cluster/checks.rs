//! Observes the simulated nodes and checks Raft's invariants.
//!
//! A node is identified by the `index` of its slot, which stands for one computer. The slot's `epoch` changes whenever
//! its process exits, so an epoch identifies one process. In openraft, a vote is *committed* once a majority has
//! granted it.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::runtime::SimRuntime;
use image_cloud_node::raft::state_machine::AppliedState;
use image_cloud_node::raft::types::{Entry, Payload, RaftCommand, log_position};
use image_cloud_protocol::id::{MemberId, RequestId};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, ServerState};

use super::{NodeProgress, SimRaftGroup, SimWorld, index_of, test_command};
use crate::invariants::{InvariantViolation, RaftInvariant, RaftNodeObservation};

/// The runtime's timers can fire up to one tick late.
const TIMER_SLACK: Duration = Duration::from_millis(5);

impl SimWorld {
    /// Checks election safety whenever the node becomes the leader.
    pub(super) async fn monitor_leadership(self, index: usize, epoch: u64, group: SimRaftGroup) {
        let mut metrics = group.raft().server_metrics();
        loop {
            let status = metrics.borrow_watched().clone();
            if self.epoch(index) != epoch {
                return;
            }
            if status.state == ServerState::Leader && status.vote.is_committed() {
                let term = status.vote.leader_id().term;
                let result = self.invariants.lock().unwrap().check_election_safety(term, status.id);
                if let Err(violation) = result {
                    self.record_violation(violation);
                }
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    pub(crate) fn record_violation(&self, violation: InvariantViolation) {
        self.state().violation.get_or_insert(violation);
    }

    /// Awaits an election step. On timeout, records a violation and returns `None`.
    pub async fn await_bounded<T: Send>(&self, timeout: Duration, future: impl Future<Output = T> + Send) -> Option<T> {
        let timeout = timeout + TIMER_SLACK;
        let result = SimRuntime::timeout(timeout, future).await.ok();
        if result.is_none() {
            self.record_violation(InvariantViolation::new(
                RaftInvariant::BoundedWaits,
                format!("an election step took longer than {timeout:?}"),
            ));
        }
        result
    }

    /// Checks the invariants that must hold at all times.
    pub fn check(&self) -> Result<(), InvariantViolation> {
        if let Some(violation) = self.state().violation.clone() {
            return Err(violation);
        }
        // Observations are expensive, so skip the check if no node has changed since the last one.
        let progress: Vec<NodeProgress> = self.slots().map(|index| self.progress(index)).collect();
        if self.state().progress_at_last_check == progress {
            return Ok(());
        }
        self.state().progress_at_last_check = progress;
        let nodes: Vec<_> = self.slots().map(|index| (self.member(index), self.take_observation(index))).collect();
        self.invariants.lock().unwrap().check(&nodes)
    }

    fn progress(&self, index: usize) -> NodeProgress {
        let applied = self.running_group(index).and_then(|(group, _)| group.machine().applied().last);
        NodeProgress {
            epoch: self.epoch(index),
            disk_writes: self.disk(index).lock().write_count,
            applied_entries: log_position(applied).length,
        }
    }

    /// Returns the voters of the last committed membership, and of each later one in any log. A joint membership
    /// yields two sets: the old and the new voters. Call [`SimWorld::check`] first, because it collects the committed
    /// entries.
    pub(crate) fn voter_sets(&self) -> BTreeSet<BTreeSet<MemberId>> {
        let invariants = self.invariants.lock().unwrap();
        let mut sets = BTreeSet::new();
        let mut first_later_log_index = 0;
        let last_committed_membership = invariants.committed_entries().rfind(|entry| !voter_sets_in(entry).is_empty());
        if let Some(committed) = last_committed_membership {
            sets.extend(voter_sets_in(committed));
            first_later_log_index = committed.log_id.index() + 1;
        }
        for index in self.slots() {
            let disk = self.disk(index);
            for (_, entry) in disk.lock().visible.entries.range(first_later_log_index..) {
                sets.extend(voter_sets_in(entry));
            }
        }
        sets
    }

    /// Captures the node's disk and Raft state. Each purged entry is reported only once.
    fn take_observation(&self, index: usize) -> RaftNodeObservation {
        let running_group = self.running_group(index);
        let epoch = self.epoch(index);
        let disk = self.disk(index);
        let mut disk = disk.lock();
        let newly_purged = std::mem::take(&mut disk.purged);
        let vote_term = disk.visible.vote.map_or(0, |vote| vote.leader_id().term);
        let mut observed = RaftNodeObservation {
            epoch,
            log: disk.visible.entries.clone(),
            purged: disk.visible.purged,
            newly_purged,
            ..RaftNodeObservation::default()
        };
        if let Some((group, _)) = running_group {
            // The status lags behind the disk, so it can still show a leader that has since voted in a later term.
            // Count the node as a leader only if the two terms agree.
            let status = group.raft().server_metrics().borrow_watched().clone();
            let is_leader = status.state == ServerState::Leader && status.vote.is_committed();
            if is_leader && status.vote.leader_id().term == vote_term {
                observed.leader_term = Some(vote_term);
            }
            let committed = group.raft().data_metrics().borrow_watched().local_committed;
            observed.committed = committed.map(|id| (id, vote_term));
            observed.applied = Some(group.machine().applied().clone());
        }
        observed
    }

    /// Checks the final state, once all nodes have applied the same entries: every acknowledged command is present and
    /// all replicas are equal.
    pub fn check_final_state(&self) -> Result<(), InvariantViolation> {
        self.check_durability()?;
        self.check_replicas_agree()
    }

    /// Checks that every acknowledged test command and ledger write is in the committed log. Acknowledgments count
    /// entries from 1, but log indexes start at 0.
    fn check_durability(&self) -> Result<(), InvariantViolation> {
        let invariants = self.invariants.lock().unwrap();
        for (number, acked_position) in self.acknowledged_commands.lock().unwrap().iter() {
            let committed = invariants.committed(acked_position.length - 1);
            let is_intact = committed.is_some_and(|entry| {
                entry.payload == openraft::EntryPayload::Normal(test_command(*number))
                    && log_position(Some(entry.log_id)) == *acked_position
            });
            if !is_intact {
                let details =
                    format!("command {number} was acknowledged at {acked_position}, but the log has {committed:?}");
                return Err(InvariantViolation::new(RaftInvariant::Durability, details));
            }
        }
        for (id, commit) in self.acknowledged_writes() {
            let committed = invariants.committed(commit - 1);
            if !committed.is_some_and(|entry| contains_write(entry, id)) {
                let details = format!("write {id} was acknowledged as commit {commit}, but the log has {committed:?}");
                return Err(InvariantViolation::new(RaftInvariant::Durability, details));
            }
        }
        Ok(())
    }

    fn check_replicas_agree(&self) -> Result<(), InvariantViolation> {
        let no_progress = |message: &str| InvariantViolation::new(RaftInvariant::Progress, message.to_owned());
        let (leader, _) = self.leader().ok_or_else(|| no_progress("no leader"))?;
        let membership = self.running_group(leader).map(|(group, _)| group.membership()).unwrap_or_default();
        if membership.is_changing() {
            return Err(no_progress("a membership change is incomplete"));
        }
        // Skip members whose disks were lost and not replaced, which Raft cannot repair.
        let has_its_disk = |member: &MemberId| self.member(index_of(member.node)) == *member;
        let members = membership.addresses.keys().copied().filter(has_its_disk);
        let states: Vec<_> = members.map(|member| self.state_of(member)).collect();
        if states.windows(2).any(|pair| pair[0] != pair[1]) {
            return Err(no_progress("the replicas differ"));
        }
        let is_member_missing = states.iter().any(Option::is_none);
        let has_cluster_id = states[0].as_ref().is_some_and(|applied| applied.state.cluster_id().is_some());
        if is_member_missing || !has_cluster_id {
            return Err(no_progress("a voter is missing, or the cluster has no ID"));
        }
        Ok(())
    }

    fn state_of(&self, member: MemberId) -> Option<AppliedState> {
        let (group, _) = self.running_group(index_of(member.node))?;
        (group.me() == member).then(|| group.machine().applied().clone())
    }

    /// Formats every node's Raft metrics, for violation reports.
    pub fn describe(&self) -> String {
        let nodes = self.slots().map(|index| match self.running_group(index) {
            Some((group, _)) => group.raft().metrics().borrow_watched().to_string(),
            None => format!("node {} is down", index + 1),
        });
        nodes.collect::<Vec<_>>().join("\n")
    }
}

fn contains_write(entry: &Entry, id: RequestId) -> bool {
    let Payload::Normal(RaftCommand::Ledger { writes, .. }) = &entry.payload else { return false };
    writes.iter().any(|write| write.id == id)
}

/// Returns the voter sets of a membership entry. Other entries have none.
fn voter_sets_in(entry: &Entry) -> Vec<BTreeSet<MemberId>> {
    match &entry.payload {
        Payload::Membership(membership) => membership.get_joint_config().clone(),
        _ => Vec::new(),
    }
}
