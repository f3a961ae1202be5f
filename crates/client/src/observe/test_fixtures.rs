//! Status reports for unit tests.

use image_cloud_protocol::id::{Incarnation, LogPosition, NodeId};
use image_cloud_protocol::status::{NodeState, NodeStatus, PeerStatus};
use serde_json::json;

use super::ClusterOverview;
use crate::api::NodeStatusResult;

/// An idle node without peers. Its coordinator is node 1, in term 9.
pub(crate) fn status(node: u16) -> NodeStatus {
    let json = json!({
        "node": node, "incarnation": Incarnation(7), "address": format!("node-{node}:8001"), "version": "0",
        "state": "active", "role": "follower", "term": 9, "coordinator": {"term": 9, "node": 1}, "load": 0.0,
        "workers": 1, "queued": 0, "running": 0, "jobs_done": 0, "jobs_refused": 0, "repeats_answered": 0,
        "placements": 0, "commit": 40, "applied": 40, "last_log": LogPosition::default(), "uptime_ms": 0,
        "cpu_ms": 0, "memory_bytes": 0, "peers": [],
    });
    serde_json::from_str(&json.to_string()).unwrap()
}

pub(crate) fn peer(node: u16, last_seen_ms: u64) -> PeerStatus {
    PeerStatus {
        node: NodeId(node),
        address: None,
        state: NodeState::Active,
        load: 0.5.into(),
        last_seen_ms: Some(last_seen_ms),
        problem: None,
    }
}

pub(crate) fn overview_of<const N: usize>(statuses: [NodeStatus; N]) -> ClusterOverview {
    let reports = statuses.map(|status| NodeStatusResult {
        address: format!("http://{}", status.address),
        node: Some(status.node),
        result: Ok(status),
    });
    ClusterOverview::from_reports(&reports)
}
