//! Keeps the leader from filling its followers' disks.
//!
//! A follower must append whatever the leader sends, and stops if its disk is full. So each node reports its
//! *headroom*: its free space, less a reserve. The leader rejects a write that adds data unless a majority has room for
//! it. A single full disk therefore does not block writes, and a majority always has its reserve left for deletions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::time::MonotonicTime;

/// How long a report is valid. A member that stops reporting is down, and cannot store a write.
const REPORT_TTL: Duration = Duration::from_secs(2);

/// The headroom that the other members have reported.
#[derive(Clone, Debug, Default)]
pub struct PeerDiskHeadroom {
    reports: BTreeMap<MemberId, HeadroomReport>,
}

#[derive(Clone, Copy, Debug)]
struct HeadroomReport {
    /// The reported headroom, less the writes admitted since.
    headroom_bytes: u64,
    received_at: MonotonicTime,
}

impl PeerDiskHeadroom {
    /// Records a member's report.
    pub fn observe(&mut self, now: MonotonicTime, member: MemberId, bytes: u64) {
        self.reports.retain(|_, report| now.since(report.received_at) < REPORT_TTL);
        self.reports.insert(member, HeadroomReport { headroom_bytes: bytes, received_at: now });
    }

    /// Returns whether the leader may propose a write of `bytes`, and if so, deducts them from each member's headroom.
    /// The caller checks the leader's own disk.
    pub fn admit(&mut self, now: MonotonicTime, voters: &BTreeSet<MemberId>, bytes: u64) -> bool {
        let mut followers_with_room = 0;
        let mut is_any_follower_full = false;
        for report in voters.iter().filter_map(|voter| self.reports.get(voter)) {
            if now.since(report.received_at) >= REPORT_TTL {
                continue;
            }
            if report.headroom_bytes > bytes {
                followers_with_room += 1;
            } else {
                is_any_follower_full = true;
            }
        }

        let with_room_including_leader = followers_with_room + 1;
        let has_majority_with_room = with_room_including_leader >= majority(voters.len());
        // A follower whose first report has not arrived does not count as having room. To keep it from blocking
        // writes, a rejection also requires a follower that has reported too little space.
        let is_admitted = has_majority_with_room || !is_any_follower_full;
        if is_admitted {
            for report in self.reports.values_mut() {
                report.headroom_bytes = report.headroom_bytes.saturating_sub(bytes);
            }
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: MonotonicTime = MonotonicTime(0);

    /// Node 1 leads nodes 2 and 3.
    fn admit(headroom: &mut PeerDiskHeadroom, now: MonotonicTime, bytes: u64) -> bool {
        headroom.admit(now, &(1..=3).map(MemberId::from).collect(), bytes)
    }

    #[test]
    fn write_needs_room_on_a_majority() {
        let mut headroom = PeerDiskHeadroom::default();
        assert!(admit(&mut headroom, START, u64::MAX), "no node has reported");
        headroom.observe(START, MemberId::from(2), 0);
        headroom.observe(START, MemberId::from(3), 100);
        headroom.observe(START, MemberId::from(4), 1_000);
        assert!(admit(&mut headroom, START, 60), "nodes 1 and 3 have room");
        assert!(!admit(&mut headroom, START, 60), "the first write used node 3's room, and node 4 is not a voter");
        assert!(admit(&mut headroom, START, 30), "a rejected write uses no room");
        headroom.observe(START, MemberId::from(2), 100);
        assert!(admit(&mut headroom, START, 60), "space was freed on node 2");
    }

    #[test]
    fn stopped_follower_has_no_room() {
        let mut headroom = PeerDiskHeadroom::default();
        headroom.observe(START, MemberId::from(2), 1_000);
        headroom.observe(START + REPORT_TTL / 2, MemberId::from(3), 0);
        assert!(!admit(&mut headroom, START + REPORT_TTL, 1));
    }
}
