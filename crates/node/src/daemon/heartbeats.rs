//! Sends heartbeats to peers from a dedicated task, so that a busy actor cannot delay them.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::election::Heartbeat;
use image_cloud_base::protocol::load::LoadReport;
use image_cloud_base::time;
use image_cloud_base::timer::Ticker;
use image_cloud_core::heartbeat_filter::HeartbeatFilter;

use crate::jobs::LoadSample;
use crate::panic_injection::{panic_if_requested, take_failure_request};
use crate::services::Node;

/// Sends a heartbeat once per `period` to the peers that need one, until Raft stops.
pub async fn send_heartbeats(node: Arc<Node>, period: Duration, suspicion: Duration, workers: u32) {
    let raft = &node.ledger.raft;
    let views = raft.views();
    let mut interval = Ticker::new(period);
    let mut filter = HeartbeatFilter::new(period, suspicion);
    let mut version = ClusterVersion::OLDEST;
    for sequence in 1.. {
        interval.tick().await;
        panic_if_requested("heartbeats");
        if take_failure_request("heartbeats-exit") {
            return;
        }
        // Raft has stopped, e.g. because the local data is stale. Peers must not consider this node available.
        if views.has_changed().is_err() {
            return;
        }
        let LoadSample { load, pressure, counters, report, .. } = node.desk.sample_load();
        let view = node.shared.view();
        let last_log = views.borrow().last_log;
        let heartbeat = Heartbeat {
            member: node.shared.member,
            unix_ms: time::unix_millis(),
            sequence,
            state: view.state,
            load,
            pressure,
            workers,
            jobs_accepted: counters.accepted,
            disk_waits_ms: u32::try_from(raft.disk_wait_time().as_millis()).unwrap_or(u32::MAX),
            last_log,
            coordinator: view.coordinator,
        };
        // The cluster version never decreases, so the replicated state need not be locked again once it is reached.
        if version < ClusterVersion::SPARSE_HEARTBEATS {
            version = raft.cluster_version();
        }
        let acks = node.shared.heartbeat_acks.lock().delayed_until(time::now());
        let followers =
            (version >= ClusterVersion::SPARSE_HEARTBEATS).then(|| node.shared.agreeing_peers.lock().clone());
        let plan = filter.plan(&heartbeat, &acks, followers.unwrap_or_default());
        if plan.is_empty() {
            continue;
        }
        let (links, report) =
            (&node.membership.links, LoadReport { disk_headroom_bytes: Some(raft.disk_headroom()), ..report });
        if version >= ClusterVersion::HEARTBEAT_ACKS {
            links.heartbeat_with_acks(heartbeat, report, acks, &plan);
        } else if version >= ClusterVersion::LOAD_REPORTS {
            links.heartbeat_with_load(heartbeat, report);
        } else {
            links.heartbeat(heartbeat);
        }
    }
}
