//! What a client has measured about its link to the nodes, for progress bars, batches and error messages.

use image_cloud_base::time::MonotonicTime;
use image_cloud_base::units::format::format_rate;

use super::transfers::TransferTracker;
use super::window::Room;

/// A snapshot of a client's transfers.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct LinkStatus {
    /// The bytes of images that the nodes have received from this client.
    pub uploaded: u64,
    /// The bytes of images that this client has received.
    pub downloaded: u64,
    /// Bytes per second during recent uploads.
    pub upload_rate: Option<f64>,
    /// Bytes per second during recent downloads.
    pub download_rate: Option<f64>,
    /// Whether a transfer has recently taken longer than half a second, while few others finished.
    pub is_congested: bool,
    /// Whether another upload would probably start without waiting.
    pub has_room: bool,
}

impl LinkStatus {
    /// Trying another lane often means waiting, so that counts as room only for uploads that `can_wait`.
    pub(super) fn new(now: MonotonicTime, tracker: &TransferTracker, can_wait: bool) -> LinkStatus {
        LinkStatus {
            uploaded: tracker.nodes.iter().map(|node| node.uploaded).sum(),
            downloaded: tracker.nodes.iter().map(|node| node.downloaded).sum(),
            upload_rate: tracker.window.up.rate(),
            download_rate: tracker.window.down.rate(),
            is_congested: tracker.detector.is_congested(now),
            has_room: tracker.has_room() && (can_wait || tracker.window.room() != Some(Room::UntriedLane)),
        }
    }

    /// Describes a congested link, as the likely cause of a timeout.
    pub fn describe_congestion(&self) -> Option<String> {
        let rates = [(self.upload_rate, "up"), (self.download_rate, "down")].into_iter();
        let rates: Vec<_> = rates.filter_map(|(rate, way)| Some(format!("{} {way}", format_rate(rate?)))).collect();
        (self.is_congested && !rates.is_empty()).then(|| format!("the network link carries {}", rates.join(" and ")))
    }
}
