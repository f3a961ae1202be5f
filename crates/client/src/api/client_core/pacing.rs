//! Lets a client's jobs take turns on each node's uplink.
//!
//! Jobs that start together share the uplink, finish their uploads together, and then share the downlink. Each direction
//! is then idle for part of the time. If they upload one after another, both stay busy:
//!
//! ```text
//!            together           in turn
//! uplink     abab....abab       aabbaabbaabb
//! downlink   ....abab....       ..aabbaabbaa
//! ```
//!
//! An upload on a fast link ends between two probes, so its end is predicted from the link's rate. A waiting job is not
//! bound to its node: it is placed again when its wait ends.

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;

use super::ClientCore;
use super::call::Call;
use super::estimates::seconds;
use super::health::TICK_INTERVAL;
use super::nodes::NodeIndex;

/// Timers have a resolution of 1 ms, so taking turns would waste over a fifth of a shorter upload.
const MIN_UPLOAD_TIME: Duration = Duration::from_millis(5);

/// Beyond a local network, a single connection may not fill the link. The value is an estimate.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(25);

impl ClientCore {
    /// Returns when to place a job again, if it must wait for an earlier upload to `node`.
    pub(super) fn uplink_turn(&self, now: MonotonicTime, call: &Call, node: NodeIndex) -> Option<MonotonicTime> {
        let is_hedge = !call.open.is_empty();
        let upload_ends_at = self.nodes[node].link.upload_ends_at;
        let is_busy = now < upload_ends_at && !self.nodes[node].open_jobs.is_empty();
        if call.balanced_job().is_none() || is_hedge || !is_busy {
            return None;
        }
        // The prediction may be far too long, e.g. after this computer has slept during a job.
        Some(upload_ends_at.min(now + TICK_INTERVAL))
    }

    /// Makes later jobs wait for the upload that starts now, if this link gains from that.
    pub(super) fn reserve_uplink(&mut self, now: MonotonicTime, call: &Call, node: NodeIndex) {
        let Some((_, size)) = call.balanced_job() else { return };
        let link = &self.nodes[node].link;
        let estimate = link.measured(now);
        let upload_time = seconds(estimate.transfer_time(size.bytes));
        let is_slowest_stage =
            upload_time >= MIN_UPLOAD_TIME && self.transfers.window.is_upload_longer_than_time_at_node(estimate);
        // On a congested link, the window follows each upload, and decides how many run.
        let is_filled_by_one =
            link.shortest_round_trip < MAX_ROUND_TRIP && !link.has_loss(now) && !self.nodes.is_congested(now);
        self.nodes[node].link.upload_ends_at =
            if is_slowest_stage && is_filled_by_one { now + upload_time } else { now };
    }
}
