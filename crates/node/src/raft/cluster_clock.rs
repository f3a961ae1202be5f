//! The date, by the clocks of a majority of the members. A leader writes it into log entries; every node checks signatures against it.

use std::sync::Arc;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::status::WrongClock;
use image_cloud_base::protocol::user::Date;
use image_cloud_base::time::{self, Moment};
use image_cloud_core::ledger::MajorityClock;
use image_cloud_core::membership::Membership;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// The readings of the members' clocks that this node has heard. Clones share them.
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

    /// Takes note that the clock of `member` showed the date `shown`, at the moment `at` of this node's monotonic clock.
    pub fn hear(&self, member: MemberId, shown: Date, at: Moment) {
        self.clocks().hear(member, shown, at);
    }

    /// The present date, or `None` until a majority's clocks were heard. `ledger` is the date of the last entry applied. See
    /// [`MajorityClock::date`].
    pub fn date(&self, ledger: Date) -> Option<Date> {
        let (now, membership) = (time::now(), self.memberships.borrow());
        let mut clocks = self.clocks();
        clocks.hear(self.me, Date(time::unix_millis()), now);
        clocks.date(now, &membership.voters, ledger)
    }

    /// The members whose clocks have been far from the date for a while. Empty while the date is unknown.
    pub fn wrong(&self, ledger: Date) -> Vec<WrongClock> {
        let date = self.date(ledger);
        date.map_or_else(Vec::new, |date| self.clocks().wrong(time::now(), date))
    }

    fn clocks(&self) -> MutexGuard<'_, MajorityClock> {
        self.clocks.lock()
    }
}
