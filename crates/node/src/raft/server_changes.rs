//! Waits for changes of Raft's vote, role or membership.
//!
//! Watching openraft's server metrics directly would wake a follower on every append, because they contain the time of
//! the last leader contact.

use image_cloud_protocol::id::LogPosition;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{AsyncRuntime, ServerState};

use super::handle::RaftGroup;
use super::types::{TypeConfig, Vote, log_position};

pub(super) struct ServerChanges<R: AsyncRuntime> {
    metrics: WatchReceiverOf<TypeConfig<R>, RaftServerMetrics<TypeConfig<R>>>,
    last_seen: Summary,
}

impl<R: AsyncRuntime> ServerChanges<R> {
    pub fn new(group: &RaftGroup<R>) -> Self {
        let metrics = group.raft().server_metrics();
        let last_seen = summarize(&metrics.borrow_watched());
        ServerChanges { metrics, last_seen }
    }

    /// Waits for a change since the last call, and returns `false` if Raft stops instead. Cancel safe.
    pub async fn wait_for_change(&mut self) -> bool {
        let last_seen = self.last_seen;
        let Ok(metrics) = self.metrics.wait_until(|metrics| summarize(metrics) != last_seen).await else {
            return false;
        };
        self.last_seen = summarize(&metrics);
        true
    }
}

/// The server metrics whose changes matter.
#[derive(Clone, Copy, PartialEq)]
struct Summary {
    vote: Vote,
    role: ServerState,
    has_leader: bool,
    effective_membership: LogPosition,
    committed_membership: LogPosition,
}

fn summarize<R: AsyncRuntime>(metrics: &RaftServerMetrics<TypeConfig<R>>) -> Summary {
    Summary {
        vote: metrics.vote,
        role: metrics.state,
        has_leader: metrics.current_leader.is_some(),
        effective_membership: log_position(*metrics.membership_config.log_id()),
        committed_membership: log_position(*metrics.committed_membership_config.log_id()),
    }
}
