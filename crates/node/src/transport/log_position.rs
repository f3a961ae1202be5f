//! Tells greetings about Raft's logs. Each side says where its own log ends, and a leader compares that with what the peer had
//! confirmed.

use std::fmt::Debug;

use futures::future::BoxFuture;
use image_cloud_base::id::{LogPosition, Term};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_core::membership::connection_policy::Confirmed;

/// The logs as this node's Raft knows them. [`confirmed`](Logs::confirmed) and [`end`](Logs::end) wait until Raft is open, so no node is
/// greeted before that.
pub trait Logs: Debug + Send + Sync + 'static {
    /// What the members have confirmed to this node; empty unless this node leads.
    fn confirmed(&self) -> BoxFuture<'_, Confirmed>;

    /// The latest term that this node knows, and where its log ends. Both must be read at this very moment: in an older value, a leader
    /// would miss entries that this node has just confirmed to it.
    fn end(&self) -> BoxFuture<'_, (Term, LogPosition)>;

    /// The cluster's level, as far as this node knows.
    fn level(&self) -> Level;
}

/// A node with an empty log, which does not lead.
#[cfg(test)]
#[derive(Debug)]
pub(crate) struct NoLogs;

#[cfg(test)]
impl Logs for NoLogs {
    fn confirmed(&self) -> BoxFuture<'_, Confirmed> {
        Box::pin(async { Confirmed::default() })
    }

    fn end(&self) -> BoxFuture<'_, (Term, LogPosition)> {
        Box::pin(async { Default::default() })
    }

    fn level(&self) -> Level {
        Level::OLDEST
    }
}
