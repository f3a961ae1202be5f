//! Shows the progress of batches and transfers in a terminal, and explains why a transfer is slow.

use std::convert::Infallible;
use std::time::Duration;

use image_cloud_base::units::format::{format_rate, format_size};
use image_cloud_client::observe::ClusterOverview;
use image_cloud_client::{Cluster, LinkStatus};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::{sleep, timeout};

use crate::support::exit_codes::{CommandError, insert_before_hints};
use crate::support::report::warn;

const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// After this long, a notice explains why the command is still waiting.
const SLOW_NOTICE_DELAY: Duration = Duration::from_secs(3);
/// The same after a slow transfer has last moved, because pauses are normal on a congested link.
const STALL_NOTICE_DELAY: Duration = Duration::from_secs(12);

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
            bar.set_message(describe(&cluster.link_status()));
        }
    };
    run_beside(work, refresh).await
}

/// Runs `work`. If no bytes move for a while, prints a one-time notice with the cluster's state.
pub async fn with_slow_notice<T>(bar: &ProgressBar, cluster: &Cluster, work: impl Future<Output = T>) -> T {
    run_beside(work, print_if_stalled(bar, cluster)).await
}

async fn run_beside<T>(work: impl Future<Output = T>, display: impl Future<Output = Infallible>) -> T {
    tokio::select! {
        biased;
        result = work => result,
        never = display => match never {},
    }
}

/// Adds the measured rate to a timeout that a slow link has caused.
pub fn explain_timeout(cluster: &Cluster, error: CommandError) -> CommandError {
    let Some(link) = cluster.link_status().describe_congestion().filter(|_| error.is_timeout) else { return error };
    let detail = format!("; {link}; hint: raise --timeout, or omit it to wait for as long as data moves");
    CommandError { message: error.message.map(|message| insert_before_hints(&message, &detail)), ..error }
}

fn describe(link: &LinkStatus) -> String {
    let amounts = [("sent", link.uploaded), ("received", link.downloaded)].into_iter().filter(|(_, bytes)| *bytes > 0);
    let amounts = amounts.map(|(verb, bytes)| format!("{verb} {}", format_size(bytes)));
    amounts.chain(link.upload_rate.or(link.download_rate).map(format_rate)).collect::<Vec<_>>().join(", ")
}

async fn print_if_stalled(bar: &ProgressBar, cluster: &Cluster) -> Infallible {
    // Counting intervals leaves out the time in which the command has blocked the thread, e.g. for a passphrase.
    let mut delay = SLOW_NOTICE_DELAY;
    while !delay.is_zero() {
        sleep(REFRESH_INTERVAL).await;
        delay = if cluster.link_status().is_congested { STALL_NOTICE_DELAY } else { delay - REFRESH_INTERVAL };
    }
    let reports = timeout(SLOW_NOTICE_DELAY, cluster.status()).await.unwrap_or_default();
    let unreachable_nodes = reports.iter().filter(|report| report.result.is_err());
    let unreachable_nodes: Vec<String> = unreachable_nodes
        .map(|report| report.node.map_or_else(|| report.address.clone(), |node| format!("node {node}")))
        .collect();
    let unreachable_note = if unreachable_nodes.is_empty() {
        String::new()
    } else {
        format!("; no response from {}", unreachable_nodes.join(", "))
    };
    let cluster_state = match reports.iter().any(|report| report.result.is_ok()) {
        true => format!(" ({}{unreachable_note})", ClusterOverview::from_reports(&reports).heading()),
        false => String::new(),
    };
    // On a slow link, the transfer may have started only during the status query.
    if !cluster.link_status().is_congested {
        bar.suspend(|| warn(format!("no response yet; waiting until the timeout expires{cluster_state}")));
    }
    std::future::pending().await
}
