//! The liveness checks, after TigerBeetle's "Simulation Testing For Liveness": one majority is healed, and all other
//! faults stay. Healing everything would also end the faults that keep a cluster stuck.

use std::time::Duration;

use crate::runtime::SimRuntime;
use futures::FutureExt;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::membership::majority as quorum_size;
use image_cloud_protocol::status::NodeState;
use openraft::AsyncRuntime;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::faults::names;
use super::{Checked, Run};
use crate::invariants::{InvariantViolation, RaftInvariant};
use crate::raft_cluster::index_of;
use crate::runtime::now;

/// Time within which a client of the majority must complete a write and a read.
pub(super) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The term has settled after this long without a change. The window is longer than both waits that can end in a new
/// term:
/// - If no leader emerges, the nodes fall back to Raft's own elections, and then wait for Raft's election timeout.
/// - A leader waits for a cooldown before the next transfer. This counts only in scenarios with `transfers_quickly`.
const QUIET_WINDOW: Duration = Duration::from_secs(6);

const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for the nodes to notice the last fault, before their transfers are judged.
const DETECTION_DELAY: Duration = Duration::from_secs(2);

/// The default `raft_heartbeat_ms`. A node needs a quorum with shorter round trips to be chosen as leader.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(400);

/// Time for the remaining calls to end and the replicas to become equal.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);

impl Run {
    /// Heals one majority, and checks that it makes progress. Returns `false` if there is none.
    pub(super) async fn check_one_majority(&mut self) -> Checked<bool> {
        while let Some(majority) = self.choose_majority() {
            self.add_to_transcript(&format!("# Only {} are healed.", names(&majority)));
            self.heal_nodes(&majority).await?;
            // Jobs need only one usable node.
            let job_node = majority[0];
            self.heal_jobs(&[job_node]);
            if let Err(violation) = self.check_progress_and_stability(&majority).await {
                let needs_majority = matches!(violation.invariant, RaftInvariant::Progress | RaftInvariant::Stability);
                if needs_majority && !self.is_majority(&majority) {
                    // A membership change has left the healed nodes without a majority, so choose again.
                    continue;
                }
                return Err(violation);
            }
            self.check_job_completion(job_node)?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Whether the nodes are a majority of every membership that may be in effect.
    fn is_majority(&self, nodes: &[usize]) -> bool {
        self.world.voter_sets().iter().all(|voters| {
            let included = nodes.iter().filter(|index| voters.contains(&self.world.member(**index))).count();
            included >= quorum_size(voters.len())
        })
    }

    /// Returns a random set of voters with intact disks that is a majority of every membership, and usually no larger.
    pub(super) fn choose_majority(&mut self) -> Option<Vec<usize>> {
        let voter_sets = self.world.voter_sets();
        let is_voter = |index: &usize| voter_sets.iter().any(|voters| voters.contains(&self.world.member(*index)));
        let mut voters: Vec<usize> = self.world.slots().filter(is_voter).collect();
        voters.shuffle(&mut self.rng);
        // Half of the time the leader is sorted last, so that it tends to stay outside the majority and keep its
        // faults.
        if let Some((leader, _)) = self.world.leader()
            && self.rng.random()
        {
            voters.sort_by_key(|index| *index == leader);
        }
        let majority_size = (1..=voters.len()).find(|count| self.is_majority(&voters[..*count]))?;
        let has_extra_voter = self.rng.random_bool(0.1);
        voters.truncate(if has_extra_voter { majority_size + 1 } else { majority_size });
        voters.sort_unstable();
        Some(voters)
    }

    /// Heals the processes, disks and mutual links of these nodes, and waits for their pending syncs.
    async fn heal_nodes(&mut self, nodes: &[usize]) -> Checked {
        self.execute(&format!("heal {}", names(nodes))).await;
        for index in nodes.iter().copied() {
            let node = names(&[index]);
            if self.world.disk(index).is_faulty() {
                self.execute(&format!("disk {node} fast")).await;
            }
            if self.world.is_paused(index) {
                self.execute(&format!("resume {node}")).await;
            }
            match self.nodes.cluster.inspect(index, |core| core.lifecycle.state()) {
                Some(NodeState::Failed) => self.execute(&format!("recover {node}")).await,
                Some(NodeState::Stopping) => self.execute(&format!("kill {node}")).await,
                _ => {}
            }
            if self.world.running_group(index).is_none() {
                self.execute(&format!("start {node}")).await;
            }
        }
        let have_synced = |run: &Run| nodes.iter().all(|index| run.world.disk(*index).pending_sync_time().is_zero());
        self.expect_within(PROGRESS_TIMEOUT, RaftInvariant::Progress, "the syncs did not end", have_synced).await
    }

    async fn check_progress_and_stability(&mut self, majority: &[usize]) -> Checked {
        let healed_at = now();
        // A write can help the nodes notice a fault. Half of the runs delay the write, to test detection without that
        // help.
        let idle_time = if self.rng.random() { Duration::ZERO } else { DETECTION_DELAY };
        self.wait(idle_time).await?;
        self.write_and_read(majority, PROGRESS_TIMEOUT - idle_time).await?;
        self.stats.recovery_time = now().since(healed_at);

        // Judge only the leadership transfers that start after the nodes have had time to notice the faults.
        let remaining_delay = DETECTION_DELAY.saturating_sub(now().since(healed_at));
        self.wait(remaining_delay).await?;
        self.transfers.lock().unwrap().clear();
        let settled = self.wait_for_stable_term(majority).await;
        // A bad transfer is reported first, because it can be the reason why the term did not settle.
        self.check_transfer_targets()?;
        settled?;
        self.write_and_read(majority, PROGRESS_TIMEOUT).await
    }

    /// Waits until the highest term among these nodes has not changed for [`QUIET_WINDOW`].
    async fn wait_for_stable_term(&mut self, nodes: &[usize]) -> Checked {
        let mut term = None;
        let mut changed_at = now();
        self.expect_within(SETTLE_TIMEOUT, RaftInvariant::Stability, "the term did not settle", |run| {
            let latest = nodes.iter().map(|index| run.nodes.cluster.inspect(*index, |core| core.raft.term)).max();
            if latest != term {
                term = latest;
                changed_at = now();
            }
            now().since(changed_at) >= QUIET_WINDOW
        })
        .await
    }

    fn check_transfer_targets(&self) -> Checked {
        let transfers = self.transfers.lock().unwrap().clone();
        if let Some((from, to)) = transfers.into_iter().find(|(_, to)| !self.can_lead(*to)) {
            let details = format!("n{} transferred leadership to n{}, which reaches no majority", from + 1, to + 1);
            return Err(InvariantViolation::new(RaftInvariant::Stability, details));
        }
        Ok(())
    }

    pub(super) async fn write_and_read(&mut self, nodes: &[usize], timeout: Duration) -> Checked {
        self.add_to_transcript(&format!("# A client of {} writes and reads.", names(nodes)));
        let mut client = SimRuntime::spawn(self.clients.clone().write_and_read(nodes.to_vec()));
        let is_done = |_: &Run| (&mut client).now_or_never().is_some();
        self.expect_within(timeout, RaftInvariant::Progress, "the client did not finish", is_done).await
    }

    /// Whether the node has working links to a majority of some membership.
    fn can_lead(&self, index: usize) -> bool {
        self.world.voter_sets().iter().any(|voters| {
            let reachable = voters.iter().filter(|voter| self.can_reach(index, **voter));
            reachable.count() >= quorum_size(voters.len())
        })
    }

    /// Whether the voter is responsive, and the node has a fast enough link to it.
    fn can_reach(&self, index: usize, voter: MemberId) -> bool {
        let world = &self.world;
        let peer = index_of(voter.node);
        let has_its_disk = world.member(peer) == voter;
        let is_responsive = self.node_satisfies(peer, |core| !core.has_failed()) && !world.is_paused(peer);
        let has_fast_link =
            world.is_host_reachable(index, peer) && world.round_trip_delay(index, peer) < MAX_ROUND_TRIP;
        has_its_disk && is_responsive && has_fast_link
    }

    /// Heals everything, and checks that the nodes come to agree.
    pub(super) async fn check_convergence(&mut self) -> Checked {
        self.add_to_transcript("# Everything is healed.");
        let nodes: Vec<usize> = self.world.slots().filter(|index| self.nodes.cluster.should_run(*index)).collect();
        // Without arguments, the command heals the links of all slots, including those outside `nodes`.
        self.execute("heal").await;
        self.heal_nodes(&nodes).await?;
        *self.keep_writing.lock().unwrap() = false;
        self.wait_until(CONVERGENCE_TIMEOUT, |run| run.clients.is_finished()).await?;
        self.write_and_read(&nodes, PROGRESS_TIMEOUT).await?;
        // If the wait times out, the repeated check reports what is still wrong.
        self.wait_until(CONVERGENCE_TIMEOUT, |run| run.check_healed_cluster().is_ok()).await?;
        self.check_healed_cluster()
    }

    /// Whether the node is running and does not suspect the peer.
    fn trusts(&self, index: usize, peer: usize) -> bool {
        self.node_satisfies(index, |core| !core.election.suspects(self.world.member(peer).node))
    }

    /// Checks that the replicas are equal, and that all voters trust each other and follow the leader.
    pub(super) fn check_healed_cluster(&self) -> Checked {
        self.world.check_final_state()?;
        let leadership = self.world.leader().map(|(_, leadership)| leadership);
        let voters: Vec<usize> = self
            .world
            .slots()
            .filter(|index| self.world.is_voter(*index) && self.nodes.cluster.should_run(*index))
            .collect();
        for index in voters.iter().copied() {
            let node = names(&[index]);
            if let Some(peer) = voters.iter().find(|peer| !self.trusts(index, **peer)) {
                return Err(InvariantViolation::new(
                    RaftInvariant::Accuracy,
                    format!("{node} still suspects n{}", peer + 1),
                ));
            }
            let is_in_sync = self.node_satisfies(index, |core| {
                core.election.coordinator() == leadership && core.lifecycle.state_for_elections() == NodeState::Active
            });
            if !is_in_sync {
                let details = format!("{node} is not in sync with the coordinator, {leadership:?}");
                return Err(InvariantViolation::new(RaftInvariant::Progress, details));
            }
        }
        Ok(())
    }
}
