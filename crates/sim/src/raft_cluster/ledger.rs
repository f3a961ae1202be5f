//! Reads and writes the ledger (the replicated state) on a simulated node, with the production code that forwards
//! requests to the leader and queues writes there.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_core::pause_detector::PauseDetector;
use image_cloud_node::raft::forward_to_leader::{self, ForwardingHost, has_other_leader};
use image_cloud_node::raft::proposals::{ProposalClocks, ProposalQueue};
use image_cloud_node::raft::types::log_position;
use image_cloud_node::raft::{ProposeError, RaftConfig};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::ledger::{LedgerCommandResult, LedgerWriteCommand};
use image_cloud_protocol::time::{ClockReading, MonotonicTime};
use image_cloud_protocol::user::UnixMillis;
use openraft::async_runtime::watch::WatchReceiver;
use rand::RngExt;

use super::{SimRaftGroup, SimWorld};
use crate::runtime::{SimRuntime, now};

/// One process's access to the ledger. Its futures are boxed, so that only this crate compiles them.
#[derive(Clone)]
pub struct SimLedger {
    world: SimWorld,
    group: SimRaftGroup,
    /// Started by the first write, so that other simulations do not pay for its timer.
    queue: Arc<OnceLock<ProposalQueue>>,
}

impl SimLedger {
    /// Commits a write, forwarding it to the leader if necessary.
    pub fn write(&self, write: LedgerWriteCommand) -> BoxFuture<'_, Result<LedgerCommandResult, ProposeError>> {
        Box::pin(async move { Ok(forward_to_leader::write(self, write).await?.result) })
    }

    /// Waits until this node has applied everything that was committed before the call. Returns the number of entries
    /// that a read then sees.
    pub fn read_barrier(&self) -> BoxFuture<'_, Result<u64, ProposeError>> {
        Box::pin(async move {
            forward_to_leader::read_barrier(self).await?;
            Ok(log_position(self.group.machine().applied().last).length)
        })
    }

    fn queue(&self) -> &ProposalQueue {
        self.queue.get_or_init(|| {
            // Only the default limits of the queue are needed from the configuration.
            let unused_directory = "";
            let config = RaftConfig::new(self.group.me(), unused_directory);
            ProposalQueue::start(self.group.clone(), self.world.clone(), config.waiting_writes, config.dedup_bytes)
        })
    }
}

impl ForwardingHost for SimLedger {
    type Runtime = SimRuntime;

    fn raft(&self) -> &SimRaftGroup {
        &self.group
    }

    fn commit(&self, write: LedgerWriteCommand) -> BoxFuture<'_, Result<LedgerCommandResult, ProposeError>> {
        // A client that retries early can send a duplicate, so one entry may contain the same request twice.
        let copies = if self.world.random(|rng| rng.random_bool(0.1)) { 2 } else { 1 };
        // The queue rejects writes that may have waited through a process pause. Mark this write as new.
        let arrival = self.world.observe_pauses().fresh_arrival();
        Box::pin(async move {
            self.group.ensure_leader()?;
            let mut results = self.queue().write(vec![write; copies], arrival).await?;
            Ok(results.pop().expect("every write has a result"))
        })
    }

    fn wait_for_other_leader(&self, leader: NodeId) -> BoxFuture<'_, bool> {
        let mut metrics = self.group.raft().server_metrics();
        Box::pin(async move {
            while !has_other_leader(&self.group.view(), leader) {
                if metrics.changed().await.is_err() {
                    return false;
                }
            }
            true
        })
    }
}

/// The clocks of all nodes agree.
impl ProposalClocks for SimWorld {
    fn monotonic_time(&self) -> MonotonicTime {
        now() + self.state().skipped_time
    }

    fn wall_time(&self) -> UnixMillis {
        UnixMillis(self.monotonic_time().0 / 1000)
    }

    fn quorum_time(&self, _: UnixMillis) -> Option<UnixMillis> {
        Some(self.wall_time())
    }

    /// Never reports a pause. Like Raft's timers, the write queue keeps running while its process is paused.
    fn observe_pauses(&self) -> PauseDetector {
        let time_zero = ClockReading::new(Duration::ZERO, 0);
        PauseDetector::new(time_zero)
    }
}

impl SimWorld {
    /// Returns the ledger of a running node.
    pub fn ledger(&self, index: usize) -> Option<SimLedger> {
        let slot = &self.state().slots[index];
        Some(SimLedger { world: self.clone(), group: slot.group.clone()?, queue: slot.write_queue.clone() })
    }

    /// Adds time that was not simulated to the clocks that timestamp entries.
    pub(crate) fn skip_ledger_time(&self, time: Duration) {
        self.state().skipped_time += time;
    }

    /// Commits a write through a node. If it is acknowledged, [`SimWorld::check_final_state`] looks for it in the log.
    pub(crate) async fn write_and_record(&self, index: usize, write: LedgerWriteCommand) {
        let Some(ledger) = self.ledger(index) else { return };
        let id = write.id;
        if let Ok(result) = ledger.write(write).await {
            self.state().acknowledged_writes.push((id, result.commit));
        }
    }
}
