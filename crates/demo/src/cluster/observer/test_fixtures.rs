//! An observer that queries no node. The test supplies the responses.

use image_cloud_client::api::node_poll::ClockedStatus;
use image_cloud_protocol::id::{Incarnation, LogPosition};
use serde_json::json;

use super::*;
use crate::cluster::clock_offset::Exchange;
use crate::cluster::node_poller::PollState;

impl DemoClusterObserver {
    pub(crate) fn offline(settings: ClientSettings) -> DemoClusterObserver {
        let observer = DemoClusterObserver::new(settings).unwrap();
        *observer.poller.state.lock() = PollState::default();
        observer
    }

    /// Records a node's status. The response is dated an hour ahead, so that it follows whatever the test does.
    pub(crate) fn respond(&self, node: u16, state: NodeState, coordinator: Option<u16>) {
        let role = if coordinator == Some(node) { "leader" } else { "follower" };
        let coordinator = coordinator.map(|id| json!({"term": 1, "node": id}));
        let status = json!({
            "node": node, "incarnation": Incarnation(1), "address": "", "version": "", "role": role, "term": 1,
            "state": state, "load": 0, "workers": 1, "queued": 0, "running": 0, "commit": 0, "applied": 0,
            "last_log": LogPosition::default(), "memory_bytes": 0, "peers": [], "uptime_ms": 0, "jobs_done": 0,
            "jobs_refused": 0, "repeats_answered": 0, "placements": 0, "cpu_ms": 0, "coordinator": coordinator,
        });
        let status = serde_json::from_value(status).unwrap();
        let at_ms = self.now_ms() + 3_600_000;
        let exchange = Exchange { sent_ms: at_ms, received_ms: at_ms };
        let mut history = self.history();
        history.record_status("", ClockedStatus { status, clock: None, counters: None, settings: None }, exchange);
        history.record_events(NodeId(node), &mut [], exchange);
    }
}
