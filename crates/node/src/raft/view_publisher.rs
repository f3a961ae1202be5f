//! Publishes Raft's state, its membership and its fatal error to the rest of the node. A *view* is the part of
//! Raft's state that the election uses.

use std::time::Duration;

use image_cloud_core::election::RaftView;
use image_cloud_core::membership::Membership;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tokio::sync::watch;

use super::RaftError;
use super::forward_to_leader::connect_to_leader;
use super::handle::RaftGroup;
use super::server_changes::ServerChanges;
use super::types::{Tokio, TypeConfig};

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
    let mut last_membership_positions = None;
    let mut last_leader = None;
    loop {
        let running_state = metrics.borrow_watched().running_state.clone();
        // Publish the membership before the view, so that a new voter is reachable by the time it appears. The
        // membership changes only when its log positions do, so it is rebuilt only then.
        let membership_positions = group.membership_positions();
        if last_membership_positions != Some(membership_positions) {
            last_membership_positions = Some(membership_positions);
            publish_if_changed(&memberships, group.membership());
        }
        let leader = group.raft().server_metrics().borrow_watched().current_leader;
        if leader != last_leader {
            last_leader = leader;
            if let Some(leader) = leader
                && leader != group.me()
            {
                // Connect in advance, so that the first forwarded request does not wait for a handshake.
                connect_to_leader(group.clone(), leader);
            }
        }
        publish_if_changed(&views, group.view());

        match running_state {
            Ok(()) => {}
            Err(Fatal::Stopped) => return,
            Err(fatal) => {
                report_fault(&group, &fault, &fatal);
                return;
            }
        }

        let progress = async {
            tokio::time::sleep(PROGRESS_THROTTLE_INTERVAL).await;
            metrics.changed().await.is_ok()
        };
        // Vote, leader and membership changes bypass the throttle.
        let is_alive = tokio::select! {
            is_alive = server_changes.wait_for_change() => is_alive,
            is_alive = progress => is_alive,
        };
        // Raft normally records why it stopped in its final metrics, which the next iteration handles. If Raft is gone
        // but its metrics still show it as running, it has panicked.
        if !is_alive && metrics.borrow_watched().running_state.is_ok() {
            report_fault(&group, &fault, &Fatal::Panicked);
            return;
        }
    }
}

/// Stores `value`, and wakes the subscribers only if it differs from the previous one.
fn publish_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let has_changed = *current != value;
        *current = value;
        has_changed
    });
}

fn report_fault(group: &RaftGroup<Tokio>, fault: &watch::Sender<Option<RaftError>>, fatal: &Fatal<TypeConfig<Tokio>>) {
    log::error!("{}", group.to_raft_error(fatal));
    fault.send_replace(Some(group.to_raft_error(fatal)));
}
