//! Cluster time, derived from the clocks of a majority of the members. The leader timestamps log entries with it, and
//! every node checks signatures against it.

use std::sync::Arc;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::status::WrongClock;
use image_cloud_base::protocol::user::Date;
use image_cloud_base::time::{self, Moment};
use image_cloud_core::ledger::MajorityClock;
use image_cloud_core::membership::Membership;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// The clock readings that this node has received from the members. Clones share the same state.
#[derive(Clone)]
pub(super) struct ClusterClock {
    me: MemberId,
    memberships: watch::Receiver<Membership>,
    clocks: Arc<Mutex<MajorityClock>>,
}

impl ClusterClock {
    pub fn new(me: MemberId, memberships: watch::Receiver<Membership>) -> ClusterClock {
        ClusterClock { me, memberships, clocks: Arc::default() }
    }

    /// Records that `member`'s wall clock read `shown` at local monotonic time `at`.
    pub fn hear(&self, member: MemberId, shown: Date, at: Moment) {
        self.clocks().hear(member, shown, at);
    }

    /// Returns the cluster time, or `None` until a majority has reported its clocks. `ledger` is the timestamp of the
    /// last applied entry. See [`MajorityClock::date`].
    pub fn date(&self, ledger: Date) -> Option<Date> {
        let (now, membership) = (time::now(), self.memberships.borrow());
        let mut clocks = self.clocks();
        clocks.hear(self.me, Date(time::unix_millis()), now);
        clocks.date(now, &membership.voters, ledger)
    }

    /// Returns the members whose clocks are persistently skewed. Empty while the cluster time is unknown.
    pub fn wrong(&self, ledger: Date) -> Vec<WrongClock> {
        let date = self.date(ledger);
        date.map_or_else(Vec::new, |date| self.clocks().wrong(time::now(), date))
    }

    fn clocks(&self) -> MutexGuard<'_, MajorityClock> {
        self.clocks.lock()
    }
}
