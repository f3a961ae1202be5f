//! Publishes Raft's state, its membership and its fatal error to the rest of the node.

use std::time::Duration;

use image_cloud_core::election::RaftView;
use image_cloud_core::membership::Membership;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use super::RaftError;
use super::forward_to_leader::connect_to_leader;
use super::handle::RaftGroup;
use super::server_changes::ServerChanges;
use super::types::Tokio;

/// Maximum delay before log progress appears in a view. Progress changes several times per write, and every new view
/// wakes a thread.
const PROGRESS_THROTTLE_INTERVAL: Duration = Duration::from_millis(10);

/// Publishes view and membership changes until Raft stops. Log progress is throttled to once per
/// [`PROGRESS_THROTTLE_INTERVAL`].
pub(super) async fn watch_metrics(
    group: RaftGroup<Tokio>,
    views: watch::Sender<RaftView>,
    memberships: watch::Sender<Membership>,
    fault: watch::Sender<Option<RaftError>>,
) {
    let mut metrics = group.raft().metrics();
    let mut server_changes = ServerChanges::new(&group);
    let (mut last_positions, mut last_leader) = (None, None);
    loop {
        let running_state = metrics.borrow_watched().running_state.clone();
        // Publish the membership before the view, so that a new voter is reachable by the time it appears. Rebuild it
        // only if it may have changed.
        let positions = group.membership_positions();
        if last_positions != Some(positions) {
            last_positions = Some(positions);
            let membership = group.membership();
            memberships.send_if_modified(|old| {
                let changed = *old != membership;
                *old = membership;
                changed
            });
        }
        let leader = group.raft().server_metrics().borrow_watched().current_leader;
        if std::mem::replace(&mut last_leader, leader) != leader
            && let Some(leader) = leader.filter(|leader| *leader != group.me())
        {
            connect_to_leader(group.clone(), leader);
        }
        let view = group.view();
        views.send_if_modified(|old| {
            let changed = *old != view;
            *old = view;
            changed
        });
        if let Err(fatal) = running_state {
            if !matches!(fatal, openraft::errors::Fatal::Stopped) {
                log::error!("{}", group.to_raft_error(&fatal));
                fault.send_replace(Some(group.to_raft_error(&fatal)));
            }
            return;
        }
        let progress = async {
            tokio::time::sleep(PROGRESS_THROTTLE_INTERVAL).await;
            metrics.changed().await.is_ok()
        };
        // Vote, leader and membership changes bypass the throttle.
        let is_alive = tokio::select! {
            is_alive = server_changes.next() => is_alive,
            is_alive = progress => is_alive,
        };
        // If Raft stopped, its final metrics hold the cause and the next iteration reports it. After a panic, they
        // still show it as running.
        if !is_alive && metrics.borrow_watched().running_state.is_ok() {
            log::error!("{}", group.to_raft_error(&openraft::errors::Fatal::Panicked));
            fault.send_replace(Some(group.to_raft_error(&openraft::errors::Fatal::Panicked)));
            return;
        }
    }
}
