//! Waits for changes of Raft's vote, role or membership. openraft's server metrics also change with every append that a
//! follower receives, because they contain the time of the last leader contact.

use image_cloud_base::id::LogPosition;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{AsyncRuntime, ServerState};

use super::handle::RaftGroup;
use super::types::{TypeConfig, Vote, log_position};

type Summary = (Vote, ServerState, bool, [LogPosition; 2]);

pub(super) struct ServerChanges<R: AsyncRuntime> {
    metrics: WatchReceiverOf<TypeConfig<R>, RaftServerMetrics<TypeConfig<R>>>,
    seen: Summary,
}

impl<R: AsyncRuntime> ServerChanges<R> {
    pub fn new(group: &RaftGroup<R>) -> Self {
        let metrics = group.raft().server_metrics();
        let seen = summarize(&metrics.borrow_watched());
        ServerChanges { metrics, seen }
    }

    /// Waits for a change since the last call, and returns `false` if Raft stops instead. Cancel safe.
    pub async fn next(&mut self) -> bool {
        let seen = self.seen;
        let Ok(metrics) = self.metrics.wait_until(|metrics| summarize(metrics) != seen).await else { return false };
        self.seen = summarize(&metrics);
        true
    }
}

fn summarize<R: AsyncRuntime>(metrics: &RaftServerMetrics<TypeConfig<R>>) -> Summary {
    let memberships = [&metrics.membership_config, &metrics.committed_membership_config];
    let positions = memberships.map(|membership| log_position(*membership.log_id()));
    (metrics.vote, metrics.state, metrics.current_leader.is_some(), positions)
}
