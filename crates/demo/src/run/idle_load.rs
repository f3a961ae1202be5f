//! Keeps some load on the demo's own nodes after the report.
//!
//! The least-loaded node wins an election, so every election among idle nodes would be a tie. Each node therefore gets
//! a different *added load*, an artificial amount on top of its measured load. A trickle of real jobs feeds the
//! dashboard's charts.

use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_client::{Job, JobSpec, SimulatedFailureTarget};
use image_cloud_protocol::id::{NodeId, NodeLoad, RequestId};
use image_cloud_protocol::job::SealedImageEncoding;
use image_cloud_protocol::load::AddLoadRequest;
use image_cloud_web::dashboard::request_stats::record_warm_up;
use tokio::time::sleep;

use super::scenario_driver::POLL_INTERVAL;
use super::setup::PreparedLoadTest;

// The added loads differ by less than 1, because a gap of 1 would make the coordinator transfer its leadership.
const MIN_ADDED_LOAD: f64 = 0.2;
const MAX_ADDED_LOAD: f64 = 0.8;
/// The shortest pause between jobs. If a job takes up to 100 ms, the dashboard's charts get two samples per second.
const MIN_JOB_INTERVAL: Duration = Duration::from_millis(400);
/// The pause after a job is this many times its processing time, so that even large images use about 3% of a core.
const PAUSE_FACTOR: u32 = 30;

/// Returns a distinct load for each node. Node 2 has the lowest and node 1 the highest, which shows that elections are
/// decided by load and not by ID.
fn planned_load(node: NodeId, nodes: usize) -> NodeLoad {
    // From the lowest load to the highest, the order is 2, 3, …, 1.
    let least_loaded_id: i64 = 2;
    let rank = (i64::from(node.0) - least_loaded_id).rem_euclid(nodes as i64);
    let highest_rank = (nodes - 1).max(1);
    let above_minimum = (MAX_ADDED_LOAD - MIN_ADDED_LOAD) * rank as f64 / highest_rank as f64;
    NodeLoad::from(MIN_ADDED_LOAD + above_minimum)
}

/// Gives each node its planned load whenever it has no added load: at first, after a restart, and after an expiry.
pub(super) async fn renew_loads(prepared: &PreparedLoadTest) {
    let PreparedLoadTest { cluster, observer, run, .. } = prepared;
    if has_distinct_configured_loads(prepared) {
        return;
    }
    loop {
        for status in observer.statuses().into_iter().filter(|status| status.added_load.is_none()) {
            // Despite its name, this type also selects the node that gets an added load.
            let target = SimulatedFailureTarget::Node(status.node);
            let load = planned_load(status.node, run.nodes);
            let add_load = cluster.add_load(target, load, AddLoadRequest::MAX_DURATION);
            // Errors are ignored: a node that has just failed gets its load in a later round.
            let _ = tokio::time::timeout(POLL_INTERVAL, add_load).await;
        }
        // Wait for two polls, so that the next statuses reflect the loads that were just added.
        sleep(2 * POLL_INTERVAL).await;
    }
}

/// Returns whether the user has already given each of several nodes a different load, with `--simulated-load`.
fn has_distinct_configured_loads(prepared: &PreparedLoadTest) -> bool {
    let mut seen = Vec::new();
    for status in prepared.observer.statuses() {
        let load = status.load_parts.map(|parts| parts.simulated);
        if seen.contains(&load) {
            return false;
        }
        seen.push(load);
    }
    seen.len() > 1
}

/// Sends the smallest image now and then. The jobs are recorded as warm-up requests, so they appear in the dashboard's
/// charts but not in the run's totals.
pub(super) async fn send_light_traffic(prepared: &PreparedLoadTest) {
    let PreparedLoadTest { cluster, images, live_stats, .. } = prepared;
    let Some(image) = images.iter().min_by_key(|image| image.bytes.len()) else { return };
    loop {
        let id = RequestId(rand::random());
        let work = JobSpec::Seal(SealedImageEncoding::Compact);
        let start = now();
        let result = cluster.run(Job { id, image: image.bytes.clone(), name: image.name.clone(), work }).await;
        let latency = if result.is_ok() { Some(now().since(start)) } else { None };
        let late_response = None;
        record_warm_up(live_stats, latency, late_response);

        let job_time = result.map_or(Duration::ZERO, |output| output.job_time);
        sleep(MIN_JOB_INTERVAL.max(PAUSE_FACTOR * job_time)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use image_cloud_protocol::membership::MAX_MEMBERS;

    use super::*;

    #[test]
    fn loads_are_distinct_and_too_close_for_a_transfer() {
        for nodes in 1..=MAX_MEMBERS {
            let loads: BTreeSet<u32> =
                (1..=nodes as u16).map(|node| planned_load(NodeId(node), nodes).hundredths()).collect();
            assert!(loads.len() == nodes && loads.iter().all(|load| (1..100).contains(load)), "{loads:?}");
        }
    }

    #[test]
    fn node_2_gets_the_lowest_load_and_node_1_the_highest() {
        assert_eq!([1, 2, 3].map(|node| planned_load(NodeId(node), 3).hundredths()), [80, 20, 50]);
    }
}
