//! What a client has measured about its link to the nodes, for progress bars, batches and error messages.

use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::units::format::{format_duration, format_rate, format_size};

use super::ClientCore;
use super::messages::ExchangeId;
use super::transfers::{Phase, Transfer};
use crate::api::error::NodeRequestError;
use crate::api::http::POOL_IDLE_TIMEOUT;

/// The name of the node setting that limits a connection's lifetime, for error messages.
pub(crate) const CONNECTION_LIMIT: &str = "http.connection_s";

/// A rate is computed over at least this many seconds, to avoid dividing by zero.
const MIN_RATE_SECONDS: f64 = 0.001;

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
        if !self.is_congested {
            return None;
        }
        let mut rates = Vec::new();
        for (rate, direction) in [(self.upload_rate, "up"), (self.download_rate, "down")] {
            if let Some(rate) = rate {
                rates.push(format!("{} {direction}", format_rate(rate)));
            }
        }
        if rates.is_empty() {
            return None;
        }
        Some(format!("the network link carries {}", rates.join(" and ")))
    }
}

impl ClientCore {
    pub(crate) fn link_status(&self, now: MonotonicTime) -> LinkStatus {
        LinkStatus {
            uploaded: self.nodes.all.iter().map(|node| node.link.uploaded).sum(),
            downloaded: self.nodes.all.iter().map(|node| node.link.downloaded).sum(),
            upload_rate: self.transfers.window.up.rate(),
            download_rate: self.transfers.window.down.rate(),
            is_congested: self.nodes.is_congested(now),
            has_room: self.transfers.has_room(),
        }
    }

    /// The number of workers that the Active nodes have reported.
    pub(crate) fn workers(&self) -> usize {
        self.nodes.active().map(|(_, node)| node.report.workers as usize).sum()
    }

    /// If a node's time limit for uploads or connections has caused the error, adds the transfer's progress and the
    /// setting to raise. Returns any other error unchanged.
    pub(super) fn explain_time_limit(
        &self,
        now: MonotonicTime,
        id: ExchangeId,
        error: NodeRequestError,
    ) -> NodeRequestError {
        let Some(transfer) = self.transfers.get(id) else { return error };
        let status = self.link_status(now);
        let progress = describe_progress(transfer, &status);
        match error {
            NodeRequestError::Refused(mut problem)
                if problem.code == ProblemCode::TooSlow && problem.detail.ends_with("(http.upload_s)") =>
            {
                problem.detail += &format!(", {progress}; hint: raise http.upload_s on the nodes");
                NodeRequestError::Refused(problem)
            }
            // A node gives no reason when it closes an old connection, so infer that from a long, slow transfer.
            NodeRequestError::Broken(_) if status.is_congested && transfer.phase != Phase::AtNode => {
                let Some(limit) = self.transfers.connection_limit else { return error };
                // The connection may have been idle in the pool before the transfer started.
                let possible_connection_age = now.since(transfer.started_at) + POOL_IDLE_TIMEOUT;
                if possible_connection_age < limit {
                    return error;
                }
                NodeRequestError::Broken(format!(
                    "the transfer probably exceeded {CONNECTION_LIMIT} ({}), {progress}; hint: raise it on the nodes",
                    format_duration(limit)
                ))
            }
            _ => error,
        }
    }
}

fn describe_progress(transfer: &Transfer, status: &LinkStatus) -> String {
    let bytes_per_second = if transfer.arrived_bytes > 0 {
        let time = transfer.progressed_at.since(transfer.phase_started_at);
        transfer.arrived_bytes as f64 / time.as_secs_f64().max(MIN_RATE_SECONDS)
    } else {
        status.upload_rate.unwrap_or(0.0)
    };
    let rate = format_rate(bytes_per_second);
    format!(
        "with {} of {} transferred at {rate}",
        format_size(transfer.arrived_bytes),
        format_size(transfer.total_bytes)
    )
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::placement::NodeReport;
    use image_cloud_protocol::upload_progress::{UploadReport, UploadTimeLimits};

    use super::*;
    use crate::api::ClientSettings;
    use crate::api::client_core::Progress;
    use crate::test_fixtures::{connect, start_node};

    #[test]
    fn congestion_names_the_rate_of_each_direction() {
        let unmeasured = LinkStatus { is_congested: true, ..LinkStatus::default() };
        assert_eq!(unmeasured.describe_congestion(), None);
        let status = LinkStatus { upload_rate: Some(25_000.0), download_rate: Some(500_000.0), ..unmeasured };
        assert!(status.describe_congestion().unwrap().ends_with(" 200 kbit/s up and 4.0 Mbit/s down"));
        assert_eq!(LinkStatus { is_congested: false, ..status }.describe_congestion(), None);
    }

    /// Explains a download that breaks after 40 s, on a connection that may have been idle for 30 s before.
    fn explain_broken_download(connection_ms: u64, is_congested: bool) -> String {
        let start = MonotonicTime::from_millis(10_000);
        let end = MonotonicTime::from_millis(50_000);
        let mut core = ClientCore::new(ClientSettings::new(Vec::new(), 0).into(), 0);
        core.nodes.add("a", None);
        let report =
            UploadReport { received: Vec::new(), limits: Some(UploadTimeLimits { upload_ms: 5000, connection_ms }) };
        core.transfers.on_report(start, 0, Some(report), &mut core.nodes);
        core.transfers.add_download(start, 1, 0, 3 << 20, &core.nodes);
        core.transfers.on_progress(end, 1, Progress::Received(1000 << 10), &mut core.nodes);
        core.nodes.congested_at = is_congested.then_some(end);
        core.explain_time_limit(end, 1, NodeRequestError::Broken("reset".into())).to_string()
    }

    #[test]
    fn connection_limit_is_blamed_only_for_a_long_transfer_on_a_congested_link() {
        let error = explain_broken_download(70_000, true);
        assert!(error.contains("connection_s (70s), with 1000 KiB of 3.0 MiB transferred at 205 kbit/s;"), "{error}");
        assert_eq!(explain_broken_download(71_000, true), "connection lost: reset");
        assert_eq!(explain_broken_download(70_000, false), "connection lost: reset");
    }

    #[tokio::test]
    async fn batch_has_two_jobs_per_active_worker_within_its_bounds() {
        let cluster = connect(&[start_node(|_| Vec::new()).await]);
        for (url, is_active, workers, expected) in
            [("a", true, 1, 4), ("b", true, 4, 10), ("c", false, 2, 10), ("d", true, 5, 16)]
        {
            let mut core = cluster.shared.driver.core();
            core.nodes.add(url, None);
            core.nodes.all.last_mut().unwrap().report = NodeReport { is_active, workers, ..NodeReport::default() };
            drop(core);
            assert_eq!(cluster.batch_size(), expected);
        }
    }
}
