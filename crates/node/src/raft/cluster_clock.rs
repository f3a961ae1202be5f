//! Cluster time, derived from the clocks of a majority of the members. The leader timestamps log entries with it, and
//! every node checks signatures against it. [`ProposalClocks`] calls it the *quorum time*.

use std::sync::Arc;

use image_cloud_base::time;
use image_cloud_core::ledger::MajorityClock;
use image_cloud_core::membership::Membership;
use image_cloud_core::pause_detector::PauseDetector;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::status::ClockSkew;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::UnixMillis;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::proposals::ProposalClocks;
use crate::pause;

/// The clock readings that this node has received from the members. Clones share the same state.
#[derive(Clone)]
pub(super) struct ClusterClock {
    local_member: MemberId,
    memberships: watch::Receiver<Membership>,
    clocks: Arc<Mutex<MajorityClock>>,
}

impl ClusterClock {
    pub fn new(local_member: MemberId, memberships: watch::Receiver<Membership>) -> ClusterClock {
        ClusterClock { local_member, memberships, clocks: Arc::default() }
    }

    /// Records that `member`'s wall clock read `reading` at local monotonic time `received_at`.
    pub fn record_reading(&self, member: MemberId, reading: UnixMillis, received_at: MonotonicTime) {
        self.lock_clocks().observe(member, reading, received_at);
    }

    /// Returns the cluster time, or `None` until a majority has reported its clocks. `last_applied_time` is the
    /// timestamp of the last applied entry. See [`MajorityClock::cluster_time`].
    pub fn now(&self, last_applied_time: UnixMillis) -> Option<UnixMillis> {
        let monotonic_now = time::now();
        let membership = self.memberships.borrow();
        let mut clocks = self.lock_clocks();
        // This node's own clock also counts toward the majority, so record a current reading of it first.
        clocks.observe(self.local_member, UnixMillis(time::unix_millis()), monotonic_now);
        clocks.cluster_time(monotonic_now, &membership.voters, last_applied_time)
    }

    /// Returns the members whose clocks are persistently skewed. Empty while the cluster time is unknown.
    pub fn skewed_clocks(&self, last_applied_time: UnixMillis) -> Vec<ClockSkew> {
        let Some(cluster_time) = self.now(last_applied_time) else { return Vec::new() };
        self.lock_clocks().skewed_clocks(time::now(), cluster_time)
    }

    fn lock_clocks(&self) -> MutexGuard<'_, MajorityClock> {
        self.clocks.lock()
    }
}

impl ProposalClocks for ClusterClock {
    fn monotonic_time(&self) -> MonotonicTime {
        time::now()
    }

    fn wall_time(&self) -> UnixMillis {
        UnixMillis(time::unix_millis())
    }

    fn quorum_time(&self, last_applied_time: UnixMillis) -> Option<UnixMillis> {
        self.now(last_applied_time)
    }

    fn observe_pauses(&self) -> PauseDetector {
        pause::observe()
    }
}
