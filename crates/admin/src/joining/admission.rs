//! Makes a prepared node a voter, which is the second step of joining.
//!
//! The node's record, a [`JoinedNode`], holds the stage that its join has reached. The stage is `Create`, `Add` or
//! `Replace` until the node is a voter, and then `Done`.

use std::time::Duration;

use image_cloud_base::config::{ConfiguredNode, JoinStage, JoinedNode};
use image_cloud_client::selection::SelectedCluster;
use image_cloud_client::{Cluster, MEMBERSHIP_CHANGE_TIMEOUT};
use image_cloud_protocol::membership::{MembershipChangeKind, MembershipChangeRequest};
use tokio::time::sleep;

use super::existing_data::other_cluster_error;
use super::node::{accepts_connections, is_voter};
use super::{JoinError, connect};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Number of failed attempts after which [`finish_joining`] reports the error. The first few may precede the node's
/// start, or collide with another join.
const QUIET_ATTEMPTS: u32 = 15;

/// Asks the cluster to admit the node that is starting on this computer, until the node records that it is a voter.
/// Returns the number of members. Calls `on_error` whenever the reason for the delay changes.
///
/// # Errors
/// Fails if the node's record is unreadable, or another member is running with its ID.
pub async fn finish_joining(selected: &SelectedCluster, on_error: impl Fn(&str)) -> Result<usize, JoinError> {
    let mut failures = 0;
    let mut last_reported_error = String::new();
    loop {
        let Some(record) = JoinedNode::load(&selected.config)? else {
            return Err(other_cluster_error(&selected.config));
        };
        // A resumed node's record says `Done` before the node has started, so also wait until it listens.
        if is_voter(&record) && accepts_connections(&record.current().http).await {
            return Ok(record.nodes.len());
        }

        if let Some(change) = pending_change(record.stage)
            && let Err(error) = request_admission(selected, change, record.current()).await
        {
            if error.is_usage_error() {
                return Err(error);
            }
            failures += 1;
            if failures >= QUIET_ATTEMPTS && last_reported_error != error.to_string() {
                last_reported_error = error.to_string();
                on_error(&last_reported_error);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn pending_change(stage: JoinStage) -> Option<MembershipChangeKind> {
    match stage {
        JoinStage::Done | JoinStage::Create => None,
        JoinStage::Add => Some(MembershipChangeKind::Add),
        JoinStage::Replace => Some(MembershipChangeKind::Replace),
    }
}

/// Asks the other members to make `node` a voter, and waits for the change to complete.
async fn request_admission(
    selected: &SelectedCluster,
    change: MembershipChangeKind,
    node: &ConfiguredNode,
) -> Result<(), JoinError> {
    let request = MembershipChangeRequest {
        change,
        node: node.id,
        address: Some(node.http.clone()),
        peer_address: Some(node.peer_address()),
        wait_ms: None,
    };
    let own_url = selected.config.url(node);
    let mut settings = connect(selected)?.settings().clone();
    settings.request_deadline = request.catch_up_timeout() + MEMBERSHIP_CHANGE_TIMEOUT;
    settings.nodes.retain(|other| other.url != own_url);
    let cluster = Cluster::new(settings)?;

    // The node that is being replaced may have returned, or another computer may have joined with this ID first.
    for report in cluster.status().await {
        let Ok(status) = &report.result else { continue };
        let is_member_with_same_id = status.node == node.id && !status.is_outsider;
        if is_member_with_same_id && report.address != own_url {
            return Err(JoinError::Usage(format!(
                "node {} is already running at {}; hint: run `cloud-node join --start-over`",
                node.id, report.address
            )));
        }
    }
    cluster.change_members(&request).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stage_requests_its_own_change() {
        let changes = [JoinStage::Create, JoinStage::Add, JoinStage::Replace, JoinStage::Done].map(pending_change);
        assert_eq!(changes, [None, Some(MembershipChangeKind::Add), Some(MembershipChangeKind::Replace), None]);
    }
}
