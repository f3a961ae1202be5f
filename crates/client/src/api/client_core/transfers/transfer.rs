//! The state of one transfer: an upload, its time at the node, and the download of the response.
//!
//! The [`Window`] limits how many transfers share the link. A transfer that counts toward that limit has *room* in it.
//!
//! The client cannot see an upload arrive. It sends *probes* (small requests), to which the node responds with a
//! *report* of the bytes that it has received. An *outage* is an unusually long gap between two reports.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

use crate::api::client_core::contact::Contact;
use crate::api::client_core::health::JITTER;
use crate::api::client_core::messages::CallId;
use crate::api::client_core::nodes::{NodeIndex, NodeTable};
use crate::api::client_core::window::{Demand, Mark, Running, Window};

/// Progress shows only in whole TLS records of 16 KiB, and one takes this long if 200 uploads share 3 Mbit/s. A longer
/// stall counts as a dead connection.
const MAX_RECORD_TIME: Duration = Duration::from_secs(9);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::api::client_core) enum Phase {
    /// The upload is waiting for room in the window.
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
    /// When bytes last arrived.
    pub progressed_at: MonotonicTime,
    /// A lower bound on the upload's duration: its age when it last made progress without finishing.
    pub upload_time: Duration,
    /// The time in the node's queue and on its worker, as reported in the response.
    pub time_at_node: Option<Duration>,
    /// The size of the current phase's body, and how much of it has arrived.
    pub total_bytes: u64,
    pub arrived_bytes: u64,
    pub(super) call: CallId,
    pub(super) node: NodeIndex,
    /// The size of the upload, and whether a download follows it.
    pub(super) demand: Demand,
    /// How long the node may take after the upload before that counts as a stall.
    pub(super) processing_time: Duration,
    /// How long the upload waited for room.
    pub(super) link_wait: Duration,
    /// Whether the node's last report included the request.
    pub(super) is_known_to_node: bool,
    /// Whether the node no longer has the request, so that its response must be on the way.
    pub(super) has_left_node: bool,
    /// The length of the outage that ended with the last progress, or zero if there was none.
    pub(super) outage: Duration,
    /// The send time of the last probe that the node responded to.
    pub(super) probed_at: MonotonicTime,
    /// Like `probed_at`, but counts only probes that asked about this transfer. A probe may omit some transfers.
    pub(super) queried_at: MonotonicTime,
    /// When the connection first accepted bytes of the upload.
    pub(super) first_buffered_at: Option<MonotonicTime>,
    pub(super) continuity: Continuity,
    /// Whether the transfer is overdue, and has left its room to another attempt of its call. Unlike an interrupted
    /// transfer, it still measures the link, because congestion may be the cause.
    pub(super) has_yielded_room: bool,
    /// When the current measurement of the link started.
    pub(super) sample_started_at: MonotonicTime,
    /// The link's byte count at `sample_started_at`.
    pub(super) carried_before_sample: u64,
    /// When the window last counted this transfer's bytes.
    pub(super) mark: Mark,
}

impl Transfer {
    pub(super) fn is_in_window(&self) -> bool {
        self.phase != Phase::Waiting && self.continuity != Continuity::Interrupted && !self.has_yielded_room
    }

    /// The bytes of the current phase's body that have not arrived yet.
    fn bytes_left(&self) -> u64 {
        self.total_bytes - self.arrived_bytes
    }

    pub(super) fn add_to(&self, window: &mut Window) {
        self.adjust_totals(window, 1);
    }

    pub(super) fn remove_from(&self, window: &mut Window) {
        self.adjust_totals(window, -1);
    }

    /// Adds the transfer to the window's totals if `sign` is 1, and subtracts it if `sign` is -1.
    fn adjust_totals(&self, window: &mut Window, sign: i64) {
        if !self.is_in_window() {
            return;
        }
        let bytes = sign * self.bytes_left() as i64;
        match self.phase {
            Phase::Admitted => {
                window.reserved_uploads += sign;
                window.reserved_bytes += bytes;
            }
            Phase::Uploading => window.up.add(sign, bytes),
            Phase::Downloading => window.down.add(sign, bytes),
            Phase::Waiting | Phase::AtNode => {}
        }
        let awaits_download = self.demand.has_download && self.phase != Phase::Downloading;
        if awaits_download {
            window.awaited_jobs += sign;
            window.awaited_bytes += sign * self.demand.bytes as i64;
        }
    }

    /// What is left of the transfer, or `None` if it does not occupy the window.
    pub(super) fn remaining(&self) -> Option<Running> {
        if !self.is_in_window() {
            return None;
        }
        let bytes_left = self.bytes_left();
        let is_downloading = self.phase == Phase::Downloading;
        Some(Running {
            demand: self.demand,
            started_at: self.started_at,
            upload_bytes_left: if is_downloading { 0 } else { bytes_left },
            download_bytes_left: if is_downloading { Some(bytes_left) } else { None },
        })
    }

    /// Whether the body has started to arrive, and any stall since is short enough for a crowded link to explain.
    pub fn is_trickling(&self, contact: &Contact) -> bool {
        let is_being_received =
            self.phase == Phase::Downloading || (self.phase == Phase::Uploading && self.is_known_to_node);
        is_being_received && self.stall(contact) < MAX_RECORD_TIME
    }

    /// The bytes that the link must still carry, if the response is as large as the upload.
    pub fn bytes_to_come(&self) -> u64 {
        let response_bytes = if self.phase == Phase::Uploading { self.total_bytes } else { 0 };
        self.bytes_left() + response_bytes
    }

    /// The time for the [`bytes_to_come`](Self::bytes_to_come), at the mean rate of the current phase.
    pub fn seconds_left_at_own_rate(&self, now: MonotonicTime) -> f64 {
        let seconds_per_byte = now.since(self.phase_started_at).as_secs_f64() / self.arrived_bytes.max(1) as f64;
        self.bytes_to_come() as f64 * seconds_per_byte
    }

    /// All bytes that the node's link has carried in this transfer's current direction, including other transfers.
    pub(super) fn bytes_carried_by_link(&self, nodes: &NodeTable) -> u64 {
        let link = &nodes[self.node].link;
        if self.phase == Phase::Downloading { link.downloaded } else { link.uploaded }
    }

    /// How long the transfer has not moved, although its node responded.
    pub fn stall(&self, contact: &Contact) -> Duration {
        let checked_at = if self.phase == Phase::Uploading {
            // Only a probe can show that an upload has moved.
            contact.last_probe.map(|probe| probe.sent_at)
        } else {
            contact.last_contact_at
        };
        let stalled_since = self.progressed_at.max(self.phase_started_at);
        let Some(checked_at) = checked_at else { return Duration::ZERO };
        let stall = checked_at.since(stalled_since);
        let is_normal_delay = stall < JITTER;
        if is_normal_delay {
            return stall;
        }
        // If the last progress was reported after an outage, those bytes may have arrived when the outage began. None
        // have followed, so the transfer was probably stalled during the outage too.
        stall + self.outage
    }

    /// Records that `bytes` more have arrived, which gives a stalled transfer its room back.
    pub(super) fn record_progress(&mut self, now: MonotonicTime, bytes: u64) {
        if self.continuity == Continuity::Interrupted {
            self.continuity = Continuity::Resumed;
        }
        self.has_yielded_room = false;
        self.arrived_bytes += bytes;
        self.progressed_at = now;
    }

    /// Records that the node's latest report does not include the request. After a complete upload, that means that
    /// the node has sent its response since the previous probe, so the download is timed from that probe.
    pub(super) fn record_absence_from_node(&mut self) {
        if self.phase == Phase::AtNode && !self.has_left_node {
            self.has_left_node = true;
            self.phase_started_at = self.probed_at;
        }
    }

    /// Starts an upload or a download phase, and restarts the measurements.
    pub(super) fn enter(&mut self, now: MonotonicTime, phase: Phase, mark: Mark, nodes: &NodeTable) {
        self.phase = phase;
        self.phase_started_at = now;
        self.mark = mark;
        self.outage = Duration::ZERO;
        self.sample_started_at = now;
        self.carried_before_sample = self.bytes_carried_by_link(nodes);
    }
}
