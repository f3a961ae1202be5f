//! Judges whether a transfer moves, and how much longer it will take.

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;

use super::{ExchangeId, NodeTable, Phase, SLOW_TRANSFER, STALL_TIMEOUT, Transfer, Transfers, seconds};

/// The time of one TLS record if 200 uploads share 3 Mbit/s. A longer stall counts as a dead connection.
const MAX_RECORD_TIME: Duration = Duration::from_secs(9);

/// A moving transfer may pause for this long, in which TCP retransmits twice.
const MAX_PAUSE: Duration = Duration::from_secs(1);

impl Transfers {
    pub fn has_just_moved(&self, now: MonotonicTime, id: ExchangeId) -> bool {
        self.get(id).is_some_and(|transfer| {
            transfer.arrived > 0 && transfer.phase != Phase::AtNode && now < transfer.moved_at + MAX_PAUSE
        })
    }

    /// The last time at which a transfer was not stalled. One that waits for the window is stalled only if all are.
    pub fn active_at(&self, now: MonotonicTime, id: ExchangeId) -> MonotonicTime {
        self.get(id).map_or(MonotonicTime::default(), |transfer| match transfer.phase {
            Phase::Waiting => self.moved_at,
            Phase::AtNode => now.min(transfer.moved_at + transfer.processing_time),
            Phase::Uploading if self.has_older_node => {
                now.min(transfer.moved_at.max(transfer.started_at) + transfer.processing_time)
            }
            _ => transfer.moved_at,
        })
    }

    /// A transfer may be moving without a recent sign of it: on a congested link, and while it may be causing the
    /// congestion that delays its first report.
    pub fn may_be_moving(&self, now: MonotonicTime, id: ExchangeId, nodes: &NodeTable) -> bool {
        self.get(id).is_some_and(|transfer| {
            transfer.phase != Phase::AtNode
                && (nodes.is_congested(now)
                    || now < transfer.started_at + self.last_upload_time.min(STALL_TIMEOUT)
                    || now < transfer.moved_at + nodes.probe_interval + transfer.upload_time.min(SLOW_TRANSFER))
        })
    }

    /// Whether a new connection to the same node could help: the node responds, but this transfer does not move.
    pub fn is_stuck(&self, now: MonotonicTime, id: ExchangeId, nodes: &NodeTable) -> bool {
        self.get(id).is_some_and(|transfer| {
            let (contact, limit) =
                (&nodes[transfer.node].contact, if nodes.is_congested(now) { STALL_TIMEOUT } else { MAX_PAUSE });
            self.is_on_link(transfer) && !contact.is_silent() && transfer.stall(contact) >= limit
        })
    }

    /// Whether the transfer is known to wait for the network, and not for its node.
    pub fn is_on_link(&self, transfer: &Transfer) -> bool {
        match transfer.phase {
            Phase::Uploading => !self.has_older_node,
            phase => phase == Phase::Downloading || transfer.has_left_node,
        }
    }

    /// Whether the node is receiving this upload, however slowly.
    pub fn is_arriving(&self, id: ExchangeId, nodes: &NodeTable) -> bool {
        self.get(id).is_some_and(|transfer| {
            transfer.phase == Phase::Uploading
                && transfer.is_known_to_node
                && transfer.stall(&nodes[transfer.node].contact) < MAX_RECORD_TIME
        })
    }

    /// Estimates from its past how much longer a job takes. It last advanced in the node's queue at `advanced_at`.
    pub fn expected_delay(
        &self,
        now: MonotonicTime,
        id: ExchangeId,
        advanced_at: MonotonicTime,
        nodes: &NodeTable,
    ) -> Duration {
        let is_visible = |transfer: &&Transfer| transfer.phase != Phase::Uploading || !self.has_older_node;
        let Some(transfer) = self.get(id).filter(is_visible) else { return Duration::ZERO };
        let is_doubtful = self.may_be_moving(now, id, nodes) || (transfer.has_left_node && nodes.is_congested(now));
        let stall = transfer.stall(&nodes[transfer.node].contact);
        let stall = if is_doubtful && stall < STALL_TIMEOUT { Duration::ZERO } else { stall };
        if !self.is_on_link(transfer) {
            // Job times vary, so only half of the wait counts.
            return stall.min(now.since(advanced_at)) / 2;
        }
        // So do rates. TCP's pauses double, so a stall counts fully.
        let left =
            transfer.total - transfer.arrived + if transfer.phase == Phase::Uploading { transfer.total } else { 0 };
        let time = nodes[transfer.node].link.measured(now).transfer_time(left);
        let is_measured =
            transfer.arrived > 0 && now.since(transfer.started_at) >= STALL_TIMEOUT && !self.window.has_queue;
        stall.max(if is_measured { seconds(time / 2.0) } else { Duration::ZERO })
    }
}
