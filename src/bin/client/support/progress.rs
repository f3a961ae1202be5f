//! Shows the progress of batches and transfers in a terminal, and explains why a transfer is slow.

use std::convert::Infallible;
use std::time::Duration;

use image_cloud_client::observe::ClusterOverview;
use image_cloud_client::{Cluster, LinkStatus, NodeStatusResult};
use image_cloud_protocol::units::format::{format_rate, format_size};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::{sleep, timeout};

use crate::support::exit_codes::{CommandError, insert_before_hints};
use crate::support::report::warn;

const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// After this long, a notice explains why the command is still waiting.
const SLOW_NOTICE_DELAY: Duration = Duration::from_secs(3);
/// The longer delay that applies once the network link has been congested, because pauses are normal on such a link.
const CONGESTED_NOTICE_DELAY: Duration = Duration::from_secs(12);

/// How long the notice waits for the cluster's state.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a progress line, which is empty until it has a count or a message, and hidden without a terminal.
pub fn progress_line() -> ProgressBar {
    ProgressBar::no_length().with_style(style("{msg}")).with_finish(ProgressFinish::AndClear)
}

/// Shows the number of finished items, if there are several.
pub fn show_count(bar: &ProgressBar, done: usize, total: usize) {
    if total > 1 {
        bar.set_style(style("{bar:16} {pos} of {len}  {elapsed}  {wide_msg}"));
        bar.set_length(total as u64);
        bar.set_position(done as u64);
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or(ProgressStyle::default_bar())
}

/// Runs `work`, and shows the bytes that it transfers.
pub async fn with_transfers<T>(bar: &ProgressBar, cluster: &Cluster, work: impl Future<Output = T>) -> T {
    let refresh = async {
        loop {
            sleep(REFRESH_INTERVAL).await;
            bar.set_message(describe_transfers(&cluster.link_status()));
        }
    };
    run_beside(work, refresh).await
}

/// Runs `work`. If no bytes move for a while, prints a one-time notice with the cluster's state.
pub async fn with_slow_notice<T>(bar: &ProgressBar, cluster: &Cluster, work: impl Future<Output = T>) -> T {
    run_beside(work, print_if_stalled(bar, cluster)).await
}

/// Runs both futures until `work` completes. `background` never completes.
async fn run_beside<T>(work: impl Future<Output = T>, background: impl Future<Output = Infallible>) -> T {
    tokio::select! {
        biased;
        result = work => result,
        never = background => match never {},
    }
}

/// Adds the measured rate to a timeout that a slow link has caused.
pub fn explain_timeout(cluster: &Cluster, error: CommandError) -> CommandError {
    let Some(congestion) = cluster.link_status().describe_congestion() else { return error };
    if !error.is_timeout {
        return error;
    }
    let detail = format!("; {congestion}; hint: raise --timeout, or omit it to wait for as long as data moves");
    CommandError { message: error.message.map(|message| insert_before_hints(&message, &detail)), ..error }
}

fn describe_transfers(link: &LinkStatus) -> String {
    let mut parts = Vec::new();
    if link.uploaded > 0 {
        parts.push(format!("sent {}", format_size(link.uploaded)));
    }
    if link.downloaded > 0 {
        parts.push(format!("received {}", format_size(link.downloaded)));
    }
    if let Some(rate) = link.upload_rate.or(link.download_rate) {
        parts.push(format_rate(rate));
    }
    parts.join(", ")
}

async fn print_if_stalled(bar: &ProgressBar, cluster: &Cluster) -> Infallible {
    // Count down in steps instead of setting a deadline. That excludes time in which the command blocks the thread,
    // e.g. at a passphrase prompt.
    let mut remaining = SLOW_NOTICE_DELAY;
    while !remaining.is_zero() {
        sleep(REFRESH_INTERVAL).await;
        if cluster.link_status().is_congested {
            // A slow transfer is the reason for the wait, not the cluster, so start the countdown again.
            remaining = CONGESTED_NOTICE_DELAY;
        } else {
            remaining -= REFRESH_INTERVAL;
        }
    }

    let reports = timeout(STATUS_TIMEOUT, cluster.status()).await.unwrap_or_default();
    let cluster_state = describe_cluster(&reports);
    // Check again, because a slow transfer may have started during the status query. It would explain the wait.
    if !cluster.link_status().is_congested {
        bar.suspend(|| warn(format!("no response yet; waiting until the timeout expires{cluster_state}")));
    }
    std::future::pending().await
}

/// Returns the cluster's state in parentheses, or an empty string if no node has responded.
fn describe_cluster(reports: &[NodeStatusResult]) -> String {
    if reports.iter().all(|report| report.result.is_err()) {
        return String::new();
    }
    let unreachable_nodes: Vec<String> = reports
        .iter()
        .filter(|report| report.result.is_err())
        .map(|report| match report.node {
            Some(node) => format!("node {node}"),
            None => report.address.clone(),
        })
        .collect();
    let unreachable_note = if unreachable_nodes.is_empty() {
        String::new()
    } else {
        format!("; no response from {}", unreachable_nodes.join(", "))
    };
    format!(" ({}{unreachable_note})", ClusterOverview::from_reports(reports).heading())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::test_fixtures::{reachable_report, unreachable_report};

    #[test]
    fn transfers_show_both_directions_and_prefer_the_upload_rate() {
        let mut link = LinkStatus::default();
        assert_eq!(describe_transfers(&link), "");
        link.downloaded = 700;
        link.download_rate = Some(1000.0);
        assert_eq!(describe_transfers(&link), "received 700 B, 8 kbit/s");
        link.uploaded = 300;
        link.upload_rate = Some(2000.0);
        assert_eq!(describe_transfers(&link), "sent 300 B, received 700 B, 16 kbit/s");
    }

    #[test]
    fn stall_notice_names_the_coordinator_and_the_unreachable_nodes() {
        let reports =
            [reachable_report(1, 40, (4, 1), Vec::new()), unreachable_report(Some(2)), unreachable_report(None)];
        let notice = describe_cluster(&reports);
        assert!(notice.starts_with(" (coordinator: node 1 since term 4"), "{notice}");
        assert!(notice.ends_with("; no response from node 2, http://127.0.0.1:9)"), "{notice}");
        assert!(!describe_cluster(&reports[..1]).contains("no response"));
        assert_eq!(describe_cluster(&reports[1..]), "");
    }
}
