//! Finds out whether another copy of this cluster uses the prefix, in which case nothing may be deleted.
//!
//! A restored cluster has the ID of the original, so `cluster.id` does not keep it out. But the two ledgers differ, and
//! each cluster would collect blobs that the other references. So every node records its cluster in `clusters.json`:
//!
//! ```text
//! members 1.a 2.b 3.c   seen at 10:40   the original
//! members 1.d           seen at 10:55   a trial restore
//! ```
//!
//! A restore gives its node a new incarnation, so two copies never have a member in common. Successive memberships of
//! one cluster do, which is how a cluster finds its own entry.
//!
//! The object is replaced without a lock. If two writes race, the loser repeats its write a minute later. That is in
//! time, because a blob spends at least five minutes in quarantine, and its deletion checks the entries again.
//!
//! The times come from the nodes' clocks. A store rejects requests from a clock that is over 15 minutes off.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use image_cloud_base::time::unix_millis;
use image_cloud_core::blob_lifecycle::COLLECTION_INTERVAL;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::BucketBackend;
use crate::services::blobs::backend::scaled;

pub(super) const PRESENCE_FILE: &str = "clusters.json";

/// How often a cluster updates the time in its entry.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

/// How long a cluster that came to the prefix earlier still counts as running. It may be the real one, and only be
/// switched off during a trial restore.
pub(super) const EARLIER_CLUSTER_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The same for a cluster that came later. That is usually a trial, which should not delay deletions for long.
const LATER_CLUSTER_TTL: Duration = Duration::from_secs(24 * 3600);

/// The content of `clusters.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Presence {
    /// In the order of their arrival.
    clusters: Vec<ClusterEntry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ClusterEntry {
    members: BTreeSet<MemberId>,
    seen: UnixMillis,
}

impl BucketBackend {
    /// Keeps this cluster's entry current. Followers do this too, because the leader may store blobs in a directory.
    pub(super) async fn announce_presence_forever(&self) {
        loop {
            // The survey reports an unusable bucket, and the collector a failure to write the entry.
            if self.claim_cached().await.is_ok() {
                let _ = self.announce_presence().await;
            }
            sleep(scaled(COLLECTION_INTERVAL)).await;
        }
    }

    /// Records that this cluster uses the prefix. Returns until when another cluster counts as running, if one does.
    pub(super) async fn announce_presence(&self) -> io::Result<Option<UnixMillis>> {
        let json = self.bucket.read(PRESENCE_FILE).await?.unwrap_or_default();
        // An invalid object is replaced. Every running cluster then adds its entry again.
        let stored: Presence = serde_json::from_slice(&json).unwrap_or_default();
        let members = self.ledger.raft().group().membership().addresses.into_keys().collect();
        let now = UnixMillis(unix_millis());

        let mut presence = stored.clone();
        presence.record(&members, now);
        if presence != stored {
            self.bucket.write(PRESENCE_FILE, serde_json::to_vec(&presence)?.into()).await?;
        }
        Ok(presence.shared_until(&members, now))
    }
}

impl Presence {
    /// Adds or renews the entry of the cluster with these members, and drops entries that no cluster counts anymore.
    fn record(&mut self, members: &BTreeSet<MemberId>, now: UnixMillis) {
        let current = ClusterEntry { members: members.clone(), seen: now };
        match self.clusters.iter_mut().find(|entry| entry.is_of(members)) {
            Some(own) => {
                let is_due = expiry(own.seen, RENEWAL_INTERVAL) <= now;
                if is_due || own.members != *members {
                    *own = current;
                }
            }
            None => self.clusters.push(current),
        }
        self.clusters.retain(|entry| expiry(entry.seen, EARLIER_CLUSTER_TTL) > now);
    }

    /// Returns until when the cluster with these members shares the prefix, or `None` if it is alone there.
    fn shared_until(&self, members: &BTreeSet<MemberId>, now: UnixMillis) -> Option<UnixMillis> {
        let mut ttl = EARLIER_CLUSTER_TTL;
        let mut last_expiry = now;
        for entry in &self.clusters {
            if entry.is_of(members) {
                ttl = LATER_CLUSTER_TTL;
            } else {
                last_expiry = last_expiry.max(expiry(entry.seen, ttl));
            }
        }
        (last_expiry > now).then_some(last_expiry)
    }
}

impl ClusterEntry {
    fn is_of(&self, members: &BTreeSet<MemberId>) -> bool {
        !self.members.is_disjoint(members)
    }
}

pub(super) fn expiry(seen: UnixMillis, ttl: Duration) -> UnixMillis {
    UnixMillis(seen.0.saturating_add(scaled(ttl).as_millis() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGINAL: &[u64] = &[1, 2, 3];
    const RESTORED: &[u64] = &[4];

    fn at(hour: u64) -> UnixMillis {
        UnixMillis(hour * 3_600_000)
    }

    fn announce(presence: &mut Presence, members: &[u64], now: UnixMillis) -> Option<UnixMillis> {
        let members = members.iter().copied().map(MemberId::from).collect();
        presence.record(&members, now);
        presence.shared_until(&members, now)
    }

    #[test]
    fn neither_of_two_running_copies_is_alone() {
        let mut presence = Presence::default();
        assert_eq!(announce(&mut presence, ORIGINAL, at(0)), None);
        for hour in 1..400 {
            assert!(announce(&mut presence, RESTORED, at(hour)).is_some());
            assert!(announce(&mut presence, ORIGINAL, at(hour)).is_some());
        }
        assert_eq!(announce(&mut presence, ORIGINAL, at(422)), Some(at(423)));
        assert_eq!(announce(&mut presence, ORIGINAL, at(423)), None, "a day after the trial");
    }

    #[test]
    fn restored_cluster_is_alone_after_a_week_unless_the_original_returns() {
        let mut presence = Presence::default();
        announce(&mut presence, ORIGINAL, at(0));
        assert_eq!(announce(&mut presence, RESTORED, at(167)), Some(at(168)));
        assert_eq!(announce(&mut presence, RESTORED, at(168)), None);
        assert_eq!(presence.clusters.len(), 1);
        assert!(announce(&mut presence, ORIGINAL, at(170)).is_some());
        assert!(announce(&mut presence, RESTORED, at(170)).is_some());
    }

    #[test]
    fn cluster_keeps_its_entry_while_every_member_is_replaced() {
        let mut presence = Presence::default();
        for members in [[1, 2, 3], [2, 3, 4], [3, 4, 5], [4, 5, 6]] {
            assert_eq!(announce(&mut presence, &members, at(0)), None);
        }
    }

    #[test]
    fn entry_is_written_only_once_an_hour() {
        let mut presence = Presence::default();
        announce(&mut presence, ORIGINAL, at(0));
        let stored = presence.clone();
        announce(&mut presence, ORIGINAL, UnixMillis(at(1).0 - 1));
        assert_eq!(presence, stored);
    }
}
