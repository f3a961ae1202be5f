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

use image_cloud_protocol::time::MonotonicTime;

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

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::RequestId;
    use image_cloud_protocol::job::{EncryptionRequest, ImageJobKind};

    use super::*;
    use crate::api::client_core::{AnnouncedJob, CallKind, CallSpec, Health, RetryRules};
    use crate::api::placement_policy::PlacementPolicy;
    use crate::api::settings::{ClientSettings, NodeAddress};

    const NOW: MonotonicTime = MonotonicTime::from_millis(10_000);
    const BYTES: u64 = 1_000_000;

    /// Returns the milliseconds that a second job waits for an upload of `upload_ms`.
    fn wait_of_second_job(upload_ms: u64, health: Health) -> u128 {
        let address = NodeAddress { node: None, url: "a".into() };
        let mut core = ClientCore::new(ClientSettings::new(vec![address], 0).into(), 0);
        core.nodes[0].link.record_progress(NOW, BYTES, Duration::from_millis(upload_ms));
        core.nodes[0].contact.verdict = health;
        core.transfers.window.record_job(BYTES, BYTES, Duration::ZERO, Duration::ZERO);

        let request =
            EncryptionRequest { request_id: RequestId([0; 16]), operation: ImageJobKind::Seal, size_bytes: BYTES };
        let kind = CallKind::Job(AnnouncedJob { request, signer: None }, PlacementPolicy::Load);
        let spec = CallSpec { kind, rules: RetryRules::for_job(&core.settings), started_at: NOW, preferred: None };
        let call = Call::new(0, spec, None);
        assert_eq!(core.take_turn(NOW, &call, 0), NOW);
        let size = call.job_size().unwrap();
        core.nodes.open_job(NOW, 0, 1, size.work);
        let wait = core.take_turn(NOW, &call, 0).since(NOW);
        (wait.as_micros() + 500) / 1000
    }

    #[test]
    fn job_waits_for_a_medium_upload_unless_the_node_is_silent() {
        for (upload_ms, wait_ms) in [(1, 0), (4, 0), (6, 6), (40, 40), (249, 249), (251, 0), (5000, 0)] {
            for health in [Health::Live, Health::Late, Health::Failing] {
                assert_eq!(wait_of_second_job(upload_ms, health), wait_ms, "{upload_ms} ms, {health:?}");
            }
            for health in [Health::Silent, Health::Lost] {
                assert_eq!(wait_of_second_job(upload_ms, health), 0, "{upload_ms} ms, {health:?}");
            }
        }
    }
}
