//! Recognizes a forwarded write that may have waited in a socket through a long pause, of the follower or of the
//! leader.
//!
//! When a follower is suspended, e.g. because its laptop's lid is closed, its kernel may still hold a write and send it
//! much later. The follower cannot prevent that, so the receiver must detect it. A running peer sends heartbeats, so a
//! long gap between its frames means that one of the two nodes was paused, or that the link was down.

use std::collections::BTreeMap;

use image_cloud_base::time::now_with_sleep;
use image_cloud_core::pause_detector::PauseDetector;
use image_cloud_protocol::id::NodeId;
use parking_lot::Mutex;

/// One detector per authenticated peer, which all of its connections feed.
#[derive(Default)]
pub(super) struct PeerPauses(Mutex<BTreeMap<NodeId, PauseDetector>>);

impl PeerPauses {
    /// Records that something has arrived from `peer`, and returns a copy of its detector.
    pub fn observe(&self, peer: NodeId) -> PauseDetector {
        let mut detectors = self.0.lock();
        let now = now_with_sleep();
        let detector = detectors.entry(peer).or_insert_with(|| PauseDetector::new(now));
        detector.observe(now);
        *detector
    }
}
