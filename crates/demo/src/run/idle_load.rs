//! The load on the demo's own nodes after the report. Without it, every election that the user causes would be a tie.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::{NodeId, NodeLoad, RequestId};
use image_cloud_base::protocol::job::SealedImageEncoding;
use image_cloud_base::protocol::load::AddLoadRequest;
use image_cloud_base::time::now;
use image_cloud_client::web::dashboard::request_stats::record_warm_up;
use image_cloud_client::{Job, JobSpec, SimulatedFailureTarget};
use tokio::time::sleep;

use super::scenario_driver::POLL_INTERVAL;
use super::setup::PreparedLoadTest;

/// The lowest and the highest added load. A gap of 1 would cause leadership transfers.
const LOAD_RANGE: (f64, f64) = (0.2, 0.8);
/// With a job of up to 100 ms, each second of the dashboard's charts still gets two samples.
const MIN_JOB_INTERVAL: Duration = Duration::from_millis(400);
/// A job's pause is this many times its time on the node, so that even large images take about 3% of a core.
const PAUSE_FACTOR: u32 = 30;

/// Returns a distinct load for each node. Node 2 has the lowest and node 1 the highest, so the IDs do not explain who wins.
fn planned_load(node: NodeId, nodes: usize) -> NodeLoad {
    let rank = (usize::from(node.0) + 2 * nodes - 2) % nodes;
    (LOAD_RANGE.0 + (LOAD_RANGE.1 - LOAD_RANGE.0) * rank as f64 / (nodes - 1).max(1) as f64).into()
}

/// Returns the simulated and added load of each reachable node that has some.
pub(super) fn simulated_loads(prepared: &PreparedLoadTest) -> BTreeMap<NodeId, NodeLoad> {
    let statuses = prepared.observer.statuses().into_iter();
    let parts = statuses.filter_map(|status| Some((status.node, status.load_parts?)));
    let loads =
        parts.map(|(node, parts)| (node, parts.simulated.hundredths().saturating_add(parts.added.hundredths())));
    loads.filter(|(_, load)| *load > 0).map(|(node, load)| (node, NodeLoad::from_hundredths(load))).collect()
}

/// Gives each node its load whenever it has no added load: at first, after a restart, and after an expiry.
pub(super) async fn renew_loads(PreparedLoadTest { cluster, observer, run, .. }: &PreparedLoadTest) {
    let configured =
        Vec::from_iter(observer.statuses().iter().map(|status| status.load_parts.map(|parts| parts.simulated)));
    // With --simulated-load, the user has already ranked the nodes.
    if configured.len() > 1 && configured.iter().enumerate().all(|(index, load)| !configured[..index].contains(load)) {
        return;
    }
    loop {
        for status in observer.statuses().into_iter().filter(|status| status.added_load.is_none()) {
            let (target, load) = (SimulatedFailureTarget::Node(status.node), planned_load(status.node, run.nodes));
            // A node that has just failed gets it when it returns.
            let _ =
                tokio::time::timeout(POLL_INTERVAL, cluster.add_load(target, load, AddLoadRequest::MAX_DURATION)).await;
        }
        // The next status must be from after these commands.
        sleep(2 * POLL_INTERVAL).await;
    }
}

/// Sends the smallest image now and then. Like a warm-up, that shows only in the dashboard's charts.
pub(super) async fn send_light_traffic(PreparedLoadTest { cluster, pictures, answers, .. }: &PreparedLoadTest) {
    let Some(image) = pictures.iter().min_by_key(|image| image.bytes.len()) else { return };
    loop {
        let (id, work, start) = (RequestId(rand::random()), JobSpec::Seal(SealedImageEncoding::Compact), now());
        let result = cluster.run(Job { id, image: image.bytes.clone(), name: image.name.clone(), work }).await;
        record_warm_up(answers, result.is_ok().then(|| now().since(start)), None);
        sleep(MIN_JOB_INTERVAL.max(PAUSE_FACTOR * result.map_or(Duration::ZERO, |output| output.job_time))).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use image_cloud_base::protocol::membership::MAX_MEMBERS;

    use super::*;

    #[test]
    fn loads_are_distinct_and_too_close_for_a_transfer() {
        for nodes in 1..=MAX_MEMBERS {
            let loads: BTreeSet<u32> =
                (1..=nodes as u16).map(|node| planned_load(NodeId(node), nodes).hundredths()).collect();
            assert!(loads.len() == nodes && loads.iter().all(|load| (1..100).contains(load)), "{loads:?}");
        }
    }
}
