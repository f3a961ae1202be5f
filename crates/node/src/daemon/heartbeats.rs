//! Sends heartbeats to peers from a dedicated task, so that a busy actor cannot delay them.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::time;
use image_cloud_base::timer::Ticker;
use image_cloud_core::heartbeat_filter::HeartbeatFilter;
use image_cloud_protocol::load::LoadReport;

use crate::actor::outgoing_heartbeat::{HeartbeatInputs, OutgoingHeartbeat, next_heartbeat};
use crate::jobs::JobQueue;
use crate::panic_injection::{panic_if_requested, take_failure_request};
use crate::raft::RaftNode;
use crate::state::SharedNodeState;
use crate::transport::PeerPool;

pub struct HeartbeatSettings {
    pub interval: Duration,
    /// Decides which peers need each heartbeat.
    pub filter: HeartbeatFilter,
    /// The number of image workers, which each heartbeat reports.
    pub workers: u32,
}

/// Sends a heartbeat once per interval to the peers that need one, until Raft stops.
pub async fn send_heartbeats(
    shared: Arc<SharedNodeState>,
    raft: RaftNode,
    peers: PeerPool,
    jobs: JobQueue,
    settings: HeartbeatSettings,
) {
    let HeartbeatSettings { interval, mut filter, workers } = settings;
    let raft_views = raft.views();
    let mut ticker = Ticker::new(interval);
    for sequence in 1.. {
        ticker.tick().await;
        // Tests can make this task panic or exit here.
        panic_if_requested("heartbeats");
        if take_failure_request("heartbeats-exit") {
            return;
        }
        // Raft stops if the local data is stale, for example. Peers must then no longer consider this node available.
        let has_raft_stopped = raft_views.has_changed().is_err();
        if has_raft_stopped {
            return;
        }

        let sample = jobs.sample_load();
        let node_view = shared.view();
        let last_log = raft_views.borrow().last_log;
        // The actor prepared the acknowledgments of the peers' heartbeats earlier, so adjust their times to now.
        let acks = shared.heartbeat_acks.lock().delayed_until(time::now());
        let agreeing_peers = shared.agreeing_peers.lock().clone();
        let inputs = HeartbeatInputs {
            member: shared.member,
            unix_ms: time::unix_millis(),
            sequence,
            view: node_view,
            workers,
            sample,
            disk_wait: raft.disk_wait_time(),
            last_log,
            acks,
            agreeing_peers,
        };
        let Some(OutgoingHeartbeat { heartbeat, report, acks, plan }) = next_heartbeat(&mut filter, inputs) else {
            continue;
        };

        let report = LoadReport { disk_headroom_bytes: Some(raft.disk_headroom()), ..report };
        peers.heartbeat(heartbeat, report, acks, &plan);
    }
}
