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
//! An upload on a fast link ends between two probes, so the length of a turn is predicted from the link's rate. A job
//! that waits for its turn counts toward its node's backlog.

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;

use super::ClientCore;
use super::call::Call;
use super::estimates::seconds;
use super::nodes::NodeIndex;

/// Timers have a resolution of 1 ms, so taking turns would waste over a fifth of a shorter upload.
const MIN_TURN: Duration = Duration::from_millis(5);

/// Bounds what a wrong prediction costs. Probes follow a longer upload, and the window then decides how many run.
const MAX_TURN: Duration = Duration::from_millis(250);

/// Beyond a local network, a single connection may not fill the link. The value is an estimate.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(25);

impl ClientCore {
    /// Reserves the next turn on the uplink to `node`, and returns when it starts. That is `now` if the job needs none.
    pub(super) fn take_turn(&mut self, now: MonotonicTime, call: &Call, node: NodeIndex) -> MonotonicTime {
        let is_hedge = !call.open.is_empty();
        let Some((_, size)) = call.balanced_job().filter(|_| !is_hedge) else { return now };
        // After its wait, a job leaves a silent node. If that node is its last resort, it would wait again and again.
        if self.nodes[node].contact.is_silent() {
            return now;
        }
        let link = &self.nodes[node].link;
        let estimate = link.measured(now);
        let length = seconds(estimate.transfer_time(size.bytes));
        let is_slowest_stage = self.transfers.window.is_upload_longer_than_time_at_node(estimate);
        let is_filled_by_one_upload =
            link.shortest_round_trip < MAX_ROUND_TRIP && !link.has_loss(now) && !self.nodes.is_congested(now);
        if !(MIN_TURN..=MAX_TURN).contains(&length) || !is_slowest_stage || !is_filled_by_one_upload {
            return now;
        }
        let is_idle = self.nodes[node].open_jobs.is_empty();
        self.nodes[node].link.turns.reserve(now, length, size.work, is_idle)
    }
}
