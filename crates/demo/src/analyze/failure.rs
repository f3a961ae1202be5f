//! A node's failure, as the report describes it.

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::ElectedCoordinator;
use serde::{Deserialize, Serialize};

/// One failure of one node. Times are seconds since the load started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeFailureReport {
    /// The node that failed.
    pub(crate) node: NodeId,
    /// The kind of failure.
    pub(crate) loss: NodeUnavailabilityKind,
    /// Whether the node was the coordinator when it failed.
    pub(crate) was_coordinator: bool,
    /// The node's role when it failed. Unlike `was_coordinator`, it can be unknown.
    pub(crate) role: NodeRole,
    /// The election that replaced the node as coordinator, if any.
    pub(crate) failover: Option<Failover>,
    /// The reason reported by the node. It includes the requested duration, although the failure may have ended sooner.
    pub(crate) why: String,
    pub(crate) from_s: f64,
    /// Whether nobody observed the start of the failure. `from_s` is then the latest possible time.
    pub(crate) has_unknown_start: bool,
    /// When the node started recovering. `None` if the run ended first.
    pub(crate) until_s: Option<f64>,
    /// When the node became Active again.
    pub(crate) active_again_s: Option<f64>,
    /// The longest time without any successful response before the node was Active again. `None` if the node failed
    /// after the load ended.
    pub(crate) cluster_window_ms: Option<f64>,
    /// Number of affected requests: those with an attempt that failed on the node while it was down.
    pub(crate) touched: u64,
    /// Number of affected requests that ultimately failed.
    pub(crate) touched_and_failed: u64,
    /// The longest time until an affected request succeeded, from the failure or the send time, whichever is later.
    pub(crate) longest_wait_ms: Option<f64>,
    /// How the node caught up.
    pub(crate) recovery: Option<NodeCatchUpStats>,
}

/// The `why` of a failure that the node did not report.
pub(super) const NO_REASON: &str = "stopped responding";

impl NodeFailureReport {
    /// Returns the failover if its time is known, and if it completed while the node was still down.
    pub(crate) fn timed_failover(&self) -> Option<Failover> {
        let failover = self.failover?;
        if self.has_unknown_start || !failover.is_known() {
            return None;
        }
        let elected_s = self.from_s + failover.took_ms / 1000.0;
        let was_still_down = self.until_s.is_none_or(|until_s| elected_s < until_s);
        was_still_down.then_some(failover)
    }

    /// Whether the demo, an operator or the node's own settings caused the failure on purpose.
    pub(crate) fn is_injected(&self) -> bool {
        self.loss == NodeUnavailabilityKind::Failed
    }

    /// Whether the node was cut off only from its peers, and could still run jobs.
    pub(super) fn is_partition(&self) -> bool {
        self.loss == NodeUnavailabilityKind::CutOff
    }

    /// Returns the verb phrase for a sentence such as "node 1 failed".
    pub(crate) fn verb(&self) -> &'static str {
        // A silent node that reported a reason was stopped in an orderly way.
        let was_stopped = self.loss == NodeUnavailabilityKind::Silent && self.why != NO_REASON;
        if was_stopped { "was shut down" } else { self.loss.verb() }
    }
}

/// How a node became unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NodeUnavailabilityKind {
    /// The demo or an operator killed the node or injected a simulated failure.
    #[default]
    Failed,
    /// The node was partitioned from all its peers.
    CutOff,
    /// The node was stopped, killed or disconnected by someone else.
    Silent,
}

impl NodeUnavailabilityKind {
    /// Returns the verb phrase for a sentence such as "node 1 failed".
    pub const fn verb(self) -> &'static str {
        match self {
            NodeUnavailabilityKind::Failed => "failed",
            NodeUnavailabilityKind::CutOff => "was partitioned",
            NodeUnavailabilityKind::Silent => "stopped responding",
        }
    }
}

/// A failed node's role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub(crate) enum NodeRole {
    Coordinator,
    Follower,
    #[default]
    Unknown,
}

/// The replacement of a failed coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub(crate) struct Failover {
    /// The new coordinator and its term.
    pub coordinator: ElectedCoordinator,
    /// Time from the failure to the confirmed election.
    pub took_ms: f64,
    /// The largest possible error of `took_ms`.
    pub error_ms: f64,
}

/// A failover time counts as unknown if its error exceeds both this limit and the time itself.
const MAX_FAILOVER_ERROR_MS: f64 = 300.0;

impl Failover {
    pub(super) fn is_known(self) -> bool {
        self.error_ms <= self.took_ms.max(MAX_FAILOVER_ERROR_MS)
    }
}

/// How a node caught up after a failure.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct NodeCatchUpStats {
    /// The node that served the `StateSync`.
    pub from: Option<NodeId>,
    /// Number of log entries the node had missed.
    pub entries: u64,
    /// Time from the end of the failure until the node was Active.
    pub took_ms: u64,
}
