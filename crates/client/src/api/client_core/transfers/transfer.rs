//! The state of one transfer: an upload, its time at the node, and the download of the response.

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;

use crate::api::client_core::contact::Contact;
use crate::api::client_core::health::JITTER;
use crate::api::client_core::messages::CallId;
use crate::api::client_core::nodes::{NodeIndex, NodeTable};
use crate::api::client_core::window::{Demand, Mark, Running, Window};

/// The time of one TLS record if 200 uploads share 3 Mbit/s. A longer stall counts as a dead connection.
const MAX_RECORD_TIME: Duration = Duration::from_secs(9);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::api::client_core) enum Phase {
    #[default]
    Waiting,
    /// The upload has room in the window, but no node yet.
    Admitted,
    Uploading,
    AtNode,
    Downloading,
}

/// How a transfer counts for the window and for the measurements of the link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Continuity {
    #[default]
    Steady,
    /// The transfer has stalled, or its node is silent. It leaves its room to others.
    Interrupted,
    /// The transfer moves again, but its duration says nothing about the link.
    Resumed,
}

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::api::client_core) struct Transfer {
    pub phase: Phase,
    pub started_at: MonotonicTime,
    pub phase_started_at: MonotonicTime,
    pub moved_at: MonotonicTime,
    /// The age at which the upload was last seen unfinished.
    pub upload_time: Duration,
    pub time_at_node: Option<Duration>,
    /// The size of the current phase's body, and how much of it has arrived.
    pub total: u64,
    pub arrived: u64,
    pub(super) call: CallId,
    pub(super) node: NodeIndex,
    pub(super) demand: Demand,
    pub(super) processing_time: Duration,
    pub(super) link_wait: Duration,
    /// Whether the node's last report included the request.
    pub(super) is_known_to_node: bool,
    /// Whether the node no longer has the request, so that its response must be on the way.
    pub(super) has_left_node: bool,
    /// The time without reports before the last progress, which may thus be that much older than it seems.
    pub(super) outage: Duration,
    /// When the node's last answered probe was sent, and the last one that listed this transfer.
    pub(super) probed_at: MonotonicTime,
    pub(super) listed_at: MonotonicTime,
    pub(super) first_buffered_at: Option<MonotonicTime>,
    pub(super) continuity: Continuity,
    /// Whether it has left its room to a hedge. It still measures the link, since congestion may be why it is overdue.
    pub(super) has_yielded_room: bool,
    /// The start of the current link sample, and the link's byte count at that time.
    pub(super) sample_start: (MonotonicTime, u64),
    /// When the window last counted its bytes.
    pub(super) mark: Mark,
}

impl Transfer {
    pub(super) fn is_in_window(&self) -> bool {
        self.phase != Phase::Waiting && self.continuity != Continuity::Interrupted && !self.has_yielded_room
    }

    /// Adds the transfer to the window, or removes it if `sign` is -1.
    pub(super) fn count(&self, window: &mut Window, sign: i64) {
        if !self.is_in_window() {
            return;
        }
        let bytes = sign * (self.total - self.arrived) as i64;
        match self.phase {
            Phase::Admitted => {
                window.reserved_uploads += sign;
                window.reserved_bytes += bytes;
            }
            Phase::Uploading => window.up.add(sign, bytes),
            Phase::Downloading => window.down.add(sign, bytes),
            Phase::Waiting | Phase::AtNode => {}
        }
        if self.demand.has_download && self.phase != Phase::Downloading {
            window.awaited_jobs += sign;
            window.awaited_bytes += sign * self.demand.bytes as i64;
        }
    }

    pub(super) fn remaining(&self) -> Option<Running> {
        let bytes = self.total - self.arrived;
        let (upload, download) = if self.phase == Phase::Downloading { (0, Some(bytes)) } else { (bytes, None) };
        let running = Running { demand: self.demand, started_at: self.started_at, upload, download };
        self.is_in_window().then_some(running)
    }

    /// Whether a crowded link could explain why the receiver, which has seen the start of the body, still waits for the rest.
    pub fn is_trickling(&self, contact: &Contact) -> bool {
        let is_being_received =
            self.phase == Phase::Downloading || (self.phase == Phase::Uploading && self.is_known_to_node);
        is_being_received && self.stall(contact) < MAX_RECORD_TIME
    }

    /// The bytes that the link must still carry, if the response is as large as the upload.
    pub fn bytes_to_come(&self) -> u64 {
        let response = if self.phase == Phase::Uploading { self.total } else { 0 };
        self.total - self.arrived + response
    }

    /// 0 is up, and 1 is down.
    pub(super) fn direction(&self) -> usize {
        usize::from(self.phase == Phase::Downloading)
    }

    /// How long it has not moved, although its node responded. Only a probe can show that an upload has moved.
    pub fn stall(&self, contact: &Contact) -> Duration {
        let checked_at =
            if self.phase == Phase::Uploading { contact.last_probe.map(|(time, _)| time) } else { contact.heard_at };
        let stall = checked_at.unwrap_or_default().since(self.moved_at.max(self.phase_started_at));
        // If nothing follows the first progress after an outage, that progress dates from before the outage.
        if stall >= JITTER { stall + self.outage } else { stall }
    }

    pub(super) fn enter(&mut self, now: MonotonicTime, phase: Phase, mark: Mark, nodes: &NodeTable) {
        self.phase = phase;
        self.phase_started_at = now;
        self.mark = mark;
        self.outage = Duration::ZERO;
        self.sample_start = (now, nodes[self.node].link.carried[self.direction()]);
    }
}
