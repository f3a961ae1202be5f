//! The simulated faults of a running node's links, and what they do to the frames of a connection.
//!
//! # The journey of a partition
//!
//! How links are cut on purpose, and how the cluster reacts. The example is `client partition 3/1,2` while node 3 is coordinator in term 4.
//!
//! ```text
//! client          node 3 (coordinator)              nodes 1 and 2
//!   │ 1 status ─────▶│─────────────────────────────────▶│      every node's present faults
//!   │ 2 POST faults ▶│ cut_in, cut_out: 1, 2            │ cut_in, cut_out: 3
//!                    │ 3 sends, and nothing leaves      │ hear nothing: 150 ms later they suspect it
//!                    │                                  │ 4 each probe finds silence → gone, by 2 of 3
//!                    │ 5 hears no majority: silent,     │ 6 elect as ever: term 5
//!                    │   commits nothing, goes on sealing
//!   │ 7 heal ───────▶│─────────────────────────────────▶│
//!                    │ 8 an append of term 5 arrives: it follows
//! ```
//!
//! 1. The client reads the present faults first, so that a new cut does not undo an earlier one.
//! 2. A cut is set at **both** ends: one end drops what it would send, the other what arrives. Delay and loss are set at the sender alone,
//!    so that each message suffers them once.
//! 3. This file decides for each message. A delayed one waits in a bounded queue and keeps its order. Over a cut link no connection can be
//!    opened, and neither end notices that an old one has ended.
//! 4. A probe finds silence, although the system still answers at the port.
//! 5. Nobody tells a leader that it has no majority. It notices when it has heard none for 300 ms (E8), and then names no coordinator any
//!    more.
//! 6. Nodes 1 and 2 are a majority and agree that node 3 is gone: they elect as after a death (E3).
//! 7. `client heal` removes the faults. Then each connection on which a request or an answer was lost ends, and the request is sent again.
//! 8. When the first append of the new leader arrives, node 3 sees the later term and follows.
//!
//! A slow link alone causes no election: heartbeats that are all equally late leave no gap.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::codec::LIMIT_BYTES;
use image_cloud_base::protocol::network_faults::{FaultError, LinkFault};
use image_cloud_base::time::{self, Moment};
use image_cloud_core::network_faults::{self as core, Direction, Verdict};
use parking_lot::{Mutex, MutexGuard};

use crate::transport::failure_gate::Gate;

/// How many delayed frames one connection holds. A further one is dropped, as in the queue of a router. Heartbeats every 20 ms fill it in
/// 20 s: the longest delay plus its jitter.
const DELAYED_FRAMES: usize = 1024;

/// How many bytes of delayed frames a connection holds: two of the largest frames.
const DELAYED_BYTES: usize = 2 * LIMIT_BYTES;

/// How long after a loss a message is sent again. This imitates the retransmission of TCP.
const RETRANSMISSION_PAUSE: Duration = Duration::from_millis(200);

/// How often a message is sent at most. If every attempt is lost, it never arrives.
const SENDINGS_LIMIT: u32 = 10;

/// How often to check whether a link is healed.
const HEAL_CHECK_PAUSE: Duration = Duration::from_millis(20);

/// The simulated faults of a node's links. Clones share one state. While there is no fault, a check costs one atomic load. Delay and loss
/// affect messages only. A cut also prevents new connections.
#[derive(Clone, Debug)]
pub struct Faults {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    any: AtomicBool,
    core: Mutex<core::Faults>,
}

impl Faults {
    /// Links to `peers`, without a fault. `seed` decides which messages are lost, and the jitter.
    pub fn new(peers: impl IntoIterator<Item = NodeId>, seed: u64) -> Self {
        let core = Mutex::new(core::Faults::new(peers, seed));
        Faults { shared: Arc::new(Shared { any: AtomicBool::new(false), core }) }
    }

    /// Replaces the set of peers, because the membership has changed. Peers that stay keep their faults.
    pub fn know(&self, peers: impl IntoIterator<Item = NodeId>) {
        let mut core = self.core();
        core.know(peers);
        self.shared.any.store(!core.standing().is_empty(), Ordering::Release);
    }

    /// Replaces all faults; an empty list heals all links. After an error nothing has changed.
    ///
    /// # Errors
    /// [`FaultError`].
    pub fn replace(&self, faults: &[LinkFault]) -> Result<(), FaultError> {
        let mut core = self.core();
        core.replace(faults)?;
        self.shared.any.store(!core.standing().is_empty(), Ordering::Release);
        Ok(())
    }

    /// The faults that are set at the moment.
    pub fn standing(&self) -> Vec<LinkFault> {
        self.core().standing()
    }

    /// Whether everything that `peer` sends must be ignored.
    pub fn cut_in(&self, peer: NodeId) -> bool {
        self.any() && self.core().cuts(peer, Direction::In)
    }

    /// Whether nothing may be sent to `peer`.
    pub fn cut_out(&self, peer: NodeId) -> bool {
        self.any() && self.core().cuts(peer, Direction::Out)
    }

    /// Whether the link is cut in at least one direction. Then no connection can be opened, and no request gets an answer.
    pub fn is_cut(&self, peer: NodeId) -> bool {
        self.cut_in(peer) || self.cut_out(peer)
    }

    /// Waits until this node simulates no failure and its link to `peer` is not cut.
    pub async fn healed(&self, gate: &Gate, peer: NodeId) {
        while gate.is_shut() || self.is_cut(peer) {
            tokio::time::sleep(HEAL_CHECK_PAUSE).await;
        }
    }

    /// Whether a message that is sent to `peer` at `now` passes, arrives late or is lost.
    pub(crate) fn verdict(&self, now: Moment, peer: NodeId) -> Verdict {
        if self.any() { self.core().verdict(now, peer, Direction::Out) } else { Verdict::Pass }
    }

    fn any(&self) -> bool {
        self.shared.any.load(Ordering::Acquire)
    }

    fn core(&self) -> MutexGuard<'_, core::Faults> {
        self.shared.core.lock()
    }
}

/// Passes on the frames that one connection sends to a peer: each at once, later or never. They keep their order, as on a TCP connection.
#[derive(Debug)]
pub struct Outlet {
    faults: Faults,
    peer: NodeId,
    delayed: VecDeque<(Moment, Vec<u8>)>,
    bytes: usize,
}

impl Outlet {
    pub fn new(faults: Faults, peer: NodeId) -> Self {
        Outlet { faults, peer, delayed: VecDeque::new(), bytes: 0 }
    }

    /// Returns the frame if it is to be written now. A delayed frame comes out of [`due`](Self::due) later. A lost one is sent again, so it
    /// arrives late.
    pub fn take(&mut self, frame: Vec<u8>) -> Option<Vec<u8>> {
        self.take_within(SENDINGS_LIMIT, frame)
    }

    /// Like [`take`](Self::take), for a frame that the next one replaces, such as a heartbeat: if it is lost, it is not sent again.
    pub fn take_once(&mut self, frame: Vec<u8>) -> Option<Vec<u8>> {
        self.take_within(1, frame)
    }

    fn take_within(&mut self, sendings: u32, frame: Vec<u8>) -> Option<Vec<u8>> {
        if self.delayed.is_empty() && !self.faults.any() {
            return Some(frame);
        }
        let now = time::now();
        let sent = (0..sendings).map(|before| now + RETRANSMISSION_PAUSE * before);
        let mut verdicts = sent.map(|at| (at, self.faults.verdict(at, self.peer)));
        let due = match verdicts.find(|(_, verdict)| *verdict != Verdict::Drop)? {
            (at, Verdict::Pass) if at == now && self.delayed.is_empty() => return Some(frame),
            (_, Verdict::Late { due }) => due,
            (at, _) => at,
        };
        if self.delayed.len() < DELAYED_FRAMES && self.bytes + frame.len() <= DELAYED_BYTES {
            self.bytes += frame.len();
            self.delayed.push_back((due, frame));
        }
        None
    }

    /// Returns the next delayed frame when its time has come. Waits for ever while there is none. Cancel safe.
    pub async fn due(&mut self) -> Vec<u8> {
        loop {
            let Some(due) = self.delayed.front().map(|(due, _)| *due) else { return std::future::pending().await };
            tokio::time::sleep(due.since(time::now())).await;
            if let Some((_, frame)) = self.delayed.pop_front() {
                self.bytes -= frame.len();
                // A frame that is under way when the link is cut never arrives.
                if !self.faults.cut_out(self.peer) {
                    return frame;
                }
            }
        }
    }

    /// Drops all delayed frames, because the connection is gone.
    pub fn clear(&mut self) {
        self.delayed.clear();
        self.bytes = 0;
    }
}
