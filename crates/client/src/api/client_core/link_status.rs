//! What a client has measured about its link to the nodes, for progress bars, batches and error messages.

use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::MonotonicTime;
use image_cloud_base::units::format::{format_duration, format_rate, format_size};

use super::ClientCore;
use super::messages::ExchangeId;
use super::transfers::Phase;
use crate::api::error::NodeRequestError;
use crate::api::http::POOL_IDLE_TIMEOUT;

/// The setting that an error names if a node has probably closed the connection for its age.
pub(crate) const CONNECTION_LIMIT: &str = "http.connection_s";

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
    /// Describes a congested link, as the likely cause of a timeout.
    pub fn describe_congestion(&self) -> Option<String> {
        let rates = [(self.upload_rate, "up"), (self.download_rate, "down")].into_iter();
        let rates: Vec<_> = rates.filter_map(|(rate, way)| Some(format!("{} {way}", format_rate(rate?)))).collect();
        (self.is_congested && !rates.is_empty()).then(|| format!("the network link carries {}", rates.join(" and ")))
    }
}

impl ClientCore {
    pub fn link_status(&self, now: MonotonicTime) -> LinkStatus {
        let carried = |direction: usize| self.nodes.all.iter().map(|node| node.link.carried[direction]).sum();
        LinkStatus {
            uploaded: carried(0),
            downloaded: carried(1),
            upload_rate: self.transfers.window.up.rate(),
            download_rate: self.transfers.window.down.rate(),
            is_congested: self.nodes.is_congested(now),
            has_room: self.transfers.has_room(),
        }
    }

    /// The number of workers that the Active nodes have reported.
    pub fn workers(&self) -> usize {
        self.nodes.active().map(|(_, node)| node.report.workers as usize).sum()
    }

    /// Adds the measured rate and the setting to an error that a node's time limit has caused.
    pub(super) fn explain(&self, now: MonotonicTime, id: ExchangeId, error: NodeRequestError) -> NodeRequestError {
        let Some(transfer) = self.transfers.get(id) else { return error };
        let link = self.link_status(now);
        let time = transfer.moved_at.since(transfer.phase_started_at);
        let own_rate = (transfer.arrived > 0).then(|| transfer.arrived as f64 / time.as_secs_f64().max(0.001));
        let rate = format_rate(own_rate.or(link.upload_rate).unwrap_or(0.0));
        let progress =
            format!("with {} of {} transferred at {rate}", format_size(transfer.arrived), format_size(transfer.total));
        // A connection from the pool may have been near its end.
        let max_age = now.since(transfer.started_at) + POOL_IDLE_TIMEOUT;
        let is_slow = link.is_congested && transfer.phase != Phase::AtNode;
        match (error, self.transfers.connection_limit.filter(|limit| is_slow && max_age >= *limit)) {
            (NodeRequestError::Refused(mut problem), _)
                if problem.code == ProblemCode::TooSlow && problem.detail.ends_with("(http.upload_s)") =>
            {
                problem.detail += &format!(", {progress}; hint: raise http.upload_s on the nodes");
                NodeRequestError::Refused(problem)
            }
            (NodeRequestError::Broken(_), Some(limit)) => NodeRequestError::Broken(format!(
                "the transfer probably exceeded {CONNECTION_LIMIT} ({}), {progress}; hint: raise it on the nodes",
                format_duration(limit)
            )),
            (error, _) => error,
        }
    }
}
