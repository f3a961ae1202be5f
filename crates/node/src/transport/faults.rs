//! Fault injection for a running node's network links.
//!
//! # Anatomy of a partition
//!
//! This example shows `client partition 3/1,2` while node 3 is the coordinator in term 4. E3 and E8 are election rules,
//! which `crates/core/src/election/mod.rs` defines.
//!
//! ```text
//! client          node 3 (coordinator)              nodes 1 and 2
//!   │ 1 status ─────▶│─────────────────────────────────▶│      current faults of each node
//!   │ 2 POST faults ▶│ cut_in, cut_out: 1, 2            │ cut_in, cut_out: 3
//!                    │ 3 outbound frames are dropped    │ no heartbeats: suspected after 150 ms
//!                    │                                  │ 4 probes time out → dead, by 2 of 3
//!                    │ 5 no quorum: muted, commits      │ 6 normal election: term 5
//!                    │   nothing, keeps sealing images
//!   │ 7 heal ───────▶│─────────────────────────────────▶│
//!                    │ 8 receives a term 5 append, becomes follower
//! ```
//!
//! 1. The client reads the current faults first, so that a new cut does not undo an earlier one.
//! 2. A cut is set at **both** ends: one drops outbound frames and the other drops inbound frames. Delay and loss are
//!    set only at the sender, so that they apply once per message.
//! 3. This module applies the faults to each message. Delayed messages wait in a bounded FIFO queue. No connection can
//!    be opened over a cut link, and neither end detects that an existing one has closed.
//! 4. Probes time out, even though the OS still accepts connections on the port.
//! 5. The leader is not notified that it has lost its quorum. It detects this after 300 ms without quorum contact (E8),
//!    and then stops reporting a coordinator. It also *mutes* itself: it sends only one heartbeat per second.
//! 6. Nodes 1 and 2 form a majority, agree that node 3 is dead, and hold an election as they would after a crash (E3).
//! 7. `client heal` clears the faults. Every connection that lost a request or response is then closed, and the request
//!    is retried.
//! 8. When the new leader's first append arrives, node 3 sees the higher term and becomes a follower.
//!
//! A slow link alone does not trigger an election, because uniformly delayed heartbeats leave no gap.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use image_cloud_base::time;
use image_cloud_core::network_faults::{LinkFaultTable, MessageDirection, MessageFaultVerdict};
use image_cloud_protocol::codec::MAX_MESSAGE_BYTES;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::network_faults::{InvalidLinkFaultError, NetworkLinkFault};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::{Mutex, MutexGuard};

use crate::transport::failure_gate::FailureGate;

/// Maximum number of delayed frames per connection. Further frames are dropped, as in a router queue. Heartbeats at 20
/// ms intervals fill it in 20 s, which is the maximum delay plus jitter.
const MAX_DELAYED_FRAMES: usize = 1024;

/// Maximum total size of the delayed frames per connection: two maximum-size frames.
const MAX_DELAYED_BYTES: usize = 2 * MAX_MESSAGE_BYTES;

/// Delay before a lost message is resent, simulating TCP retransmission.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);

/// Maximum number of times a message is sent before it is dropped permanently.
const MAX_TRANSMISSIONS: u32 = 10;

/// Interval between checks for whether a link has healed.
const HEAL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The faults injected into a node's network links. Clones share the same state. With no active faults, a check costs
/// one atomic load. Delay and loss affect only messages, while a cut also blocks new connections.
#[derive(Clone, Debug)]
pub struct NetworkFaults {
    shared: Arc<NetworkFaultState>,
}

#[derive(Debug)]
struct NetworkFaultState {
    has_faults: AtomicBool,
    table: Mutex<LinkFaultTable>,
}

impl NetworkFaults {
    /// Creates a fault-free set of links to `peers`. `seed` determines message loss and jitter.
    pub fn new(peers: impl IntoIterator<Item = NodeId>, seed: u64) -> Self {
        let table = Mutex::new(LinkFaultTable::new(peers, seed));
        NetworkFaults { shared: Arc::new(NetworkFaultState { has_faults: AtomicBool::new(false), table }) }
    }

    /// Replaces the set of peers after a membership change. Remaining peers keep their faults.
    pub(crate) fn set_peers(&self, peers: impl IntoIterator<Item = NodeId>) {
        let mut table = self.lock_table();
        table.set_peers(peers);
        self.shared.has_faults.store(!table.active_faults().is_empty(), Ordering::Release);
    }

    /// Replaces all faults. An empty list heals every link.
    ///
    /// # Errors
    /// Returns [`InvalidLinkFaultError`] without changing anything if a fault is invalid.
    pub(crate) fn replace(&self, faults: &[NetworkLinkFault]) -> Result<(), InvalidLinkFaultError> {
        let mut table = self.lock_table();
        table.replace(faults)?;
        self.shared.has_faults.store(!table.active_faults().is_empty(), Ordering::Release);
        Ok(())
    }

    /// Returns the active faults.
    pub(crate) fn active_faults(&self) -> Vec<NetworkLinkFault> {
        self.lock_table().active_faults()
    }

    /// Returns whether messages from `peer` must be dropped.
    pub(crate) fn is_inbound_cut(&self, peer: NodeId) -> bool {
        self.has_faults() && self.lock_table().is_cut(peer, MessageDirection::In)
    }

    /// Returns whether messages to `peer` must be dropped.
    pub(crate) fn is_outbound_cut(&self, peer: NodeId) -> bool {
        self.has_faults() && self.lock_table().is_cut(peer, MessageDirection::Out)
    }

    /// Returns whether the link is cut in either direction, which blocks both new connections and request/response
    /// exchanges.
    pub(crate) fn is_cut(&self, peer: NodeId) -> bool {
        self.is_inbound_cut(peer) || self.is_outbound_cut(peer)
    }

    /// Waits until this node simulates no failure (`gate` is open) and the link to `peer` is not cut.
    pub(crate) async fn wait_until_healed(&self, gate: &FailureGate, peer: NodeId) {
        while gate.is_closed() || self.is_cut(peer) {
            tokio::time::sleep(HEAL_POLL_INTERVAL).await;
        }
    }

    /// Decides whether a message sent to `peer` at `now` is delivered, delayed or dropped.
    pub(crate) fn verdict(&self, now: MonotonicTime, peer: NodeId) -> MessageFaultVerdict {
        if self.has_faults() {
            self.lock_table().verdict(now, peer, MessageDirection::Out)
        } else {
            MessageFaultVerdict::Pass
        }
    }

    fn has_faults(&self) -> bool {
        self.shared.has_faults.load(Ordering::Acquire)
    }

    fn lock_table(&self) -> MutexGuard<'_, LinkFaultTable> {
        self.shared.table.lock()
    }
}

/// Applies link faults to a connection's outbound frames by passing, delaying or dropping each one. Preserves order, as
/// TCP does.
#[derive(Debug)]
pub(crate) struct FaultInjector {
    faults: NetworkFaults,
    peer: NodeId,
    /// The delayed frames in sending order, each with the time at which it is due.
    delayed: VecDeque<(MonotonicTime, Vec<u8>)>,
    delayed_bytes: usize,
}

impl FaultInjector {
    pub fn new(faults: NetworkFaults, peer: NodeId) -> Self {
        FaultInjector { faults, peer, delayed: VecDeque::new(), delayed_bytes: 0 }
    }

    /// Returns the frame if it should be written now. A delayed frame is returned later by
    /// [`next_delayed`](Self::next_delayed). A lost frame is retransmitted and therefore arrives late.
    pub fn submit(&mut self, frame: Vec<u8>) -> Option<Vec<u8>> {
        self.submit_with_attempts(MAX_TRANSMISSIONS, frame)
    }

    /// Like [`submit`](Self::submit), but without retransmission. For frames that the next one supersedes, such as
    /// heartbeats.
    pub fn submit_once(&mut self, frame: Vec<u8>) -> Option<Vec<u8>> {
        self.submit_with_attempts(1, frame)
    }

    fn submit_with_attempts(&mut self, max_attempts: u32, frame: Vec<u8>) -> Option<Vec<u8>> {
        if self.delayed.is_empty() && !self.faults.has_faults() {
            return Some(frame);
        }
        let now = time::now();
        for attempt in 0..max_attempts {
            let sent_at = now + RETRANSMISSION_DELAY * attempt;
            let due = match self.faults.verdict(sent_at, self.peer) {
                MessageFaultVerdict::Drop => continue,
                MessageFaultVerdict::Late { due } => due,
                MessageFaultVerdict::Pass => {
                    let is_retransmission = attempt > 0;
                    let would_overtake = !self.delayed.is_empty();
                    let must_wait = is_retransmission || would_overtake;
                    if !must_wait {
                        return Some(frame);
                    }
                    sent_at
                }
            };
            self.delay(frame, due);
            return None;
        }
        // Every transmission was lost.
        None
    }

    /// Queues a frame until it is due, or drops it if the queue is full.
    fn delay(&mut self, frame: Vec<u8>, due: MonotonicTime) {
        if self.delayed.len() < MAX_DELAYED_FRAMES && self.delayed_bytes + frame.len() <= MAX_DELAYED_BYTES {
            self.delayed_bytes += frame.len();
            self.delayed.push_back((due, frame));
        }
    }

    /// Waits until the next delayed frame is due and returns it. Never resolves while the queue is empty. Cancel safe.
    pub async fn next_delayed(&mut self) -> Vec<u8> {
        loop {
            let Some(&(due, _)) = self.delayed.front() else { return std::future::pending().await };
            tokio::time::sleep(due.since(time::now())).await;
            if let Some((_, frame)) = self.delayed.pop_front() {
                self.delayed_bytes -= frame.len();
                // Frames that are in flight when the link is cut are lost.
                if !self.faults.is_outbound_cut(self.peer) {
                    return frame;
                }
            }
        }
    }

    /// Drops all delayed frames. Called when the connection closes.
    pub fn clear(&mut self) {
        self.delayed.clear();
        self.delayed_bytes = 0;
    }
}
