//! Follows inputs to the `NodeCore` of a real node. The simulator cannot do that, because it replaces the daemon.
//!
//! `causes.rs` injects faults and asserts the cause that the nodes record.
//! `measurements.rs` looks for values, such as the fields of a heartbeat, in the actor's trace log.

mod causes;
mod measurements;

use std::time::Duration;

use image_cloud_protocol::kv::route;
use image_cloud_protocol::status::ElectedCoordinator;
use testkit::nemesis::clock_skew::ClockSkewInjector;
use testkit::{TestCluster, wait_for};

/// Like `RELAXED_TIMINGS`, but heartbeats are frequent enough to have a sparse rate, and a disk can stall. Jobs never
/// end, and their load does not move the leadership.
///
/// A transfer times out after half of `raft_election_min_ms`. With a sixth of a processor, it takes about 0.8 s.
const CONFIG: &str = "
[election]
tick_ms = 50
heartbeat_ms = 125
suspicion_ms = 1500
raft_election_min_ms = 4000
raft_election_max_ms = 5000
dead_man_ms = 6000
round_timeout_ms = 600
nominee_timeout_ms = 1500
hand_over_hold_s = 600
[jobs]
workers = 3
waiting_per_worker = 2
simulated_delay_ms = 600000
";

const NODES: [u16; 3] = [1, 2, 3];

/// On a busy machine, a timeout can overtake the input under test. A missing input fails every attempt.
const MAX_ATTEMPTS: usize = 5;

/// The scenarios share one cluster to save CPU time, so the first failure hides the later ones.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn nodes_report_their_measurements_and_the_causes_of_faults() {
    let mut cluster = TestCluster::configure(3, CONFIG);
    for id in NODES {
        spawn(&mut cluster, id);
    }

    measurements::idle_nodes(&cluster).await;
    measurements::skewed_clock(&cluster).await;
    measurements::heartbeat_times(&cluster).await;
    causes::stalled_replication(&cluster).await;
    measurements::muted_coordinator(&cluster).await;
    measurements::sent_messages(&cluster).await;
    causes::stopped_coordinator(&mut cluster).await;
    measurements::jobs(&mut cluster).await;
    causes::killed_follower(&mut cluster).await;
    causes::stalled_disk(&cluster).await;
    causes::removed_coordinator(&cluster).await;
}

/// Starts a node whose clock, disk and packets the test controls.
fn spawn(cluster: &mut TestCluster, id: u16) {
    let command = ClockSkewInjector::new(cluster).node_command(cluster, id);
    // A stall of the real disk would move the leadership, and be recorded instead of the cause under test.
    let command = command.env("SYNC_SKIP_DISK", "1");
    cluster.spawn_with_command(id, command.env("RUST_LOG", "trace"));
}

/// Repeats a fault until `attempt` reports the expected outcome.
async fn repeat_until(description: &str, mut attempt: impl AsyncFnMut() -> bool) {
    for _ in 0..MAX_ATTEMPTS {
        if attempt().await {
            return;
        }
    }
    panic!("none of {MAX_ATTEMPTS} attempts showed that {description}");
}

fn followers(coordinator: ElectedCoordinator) -> [u16; 2] {
    let others: Vec<u16> = NODES.into_iter().filter(|id| *id != coordinator.node.0).collect();
    others.try_into().unwrap()
}

/// Sends a write that needs a large packet, and does not wait long for it, because a fault may block it.
async fn start_write(cluster: &TestCluster, id: u16) {
    let request = testkit::http::client().put(format!("{}{}/key", cluster.url(id), route::KV));
    let request = request.bearer_auth(cluster.admin_token().secret()).body("x".repeat(4000));
    if let Ok(response) = request.timeout(Duration::from_secs(1)).send().await {
        assert!(!response.status().is_client_error(), "{response:?}");
    }
}

/// Waits until a node has logged a line with all `parts`.
async fn wait_for_line(cluster: &TestCluster, id: u16, parts: &[&str]) {
    let description = format!("node {id} logs {parts:?}");
    wait_for(&description, async || has_line(&cluster.log(id), parts).then_some(())).await;
}

fn has_line(log: &str, parts: &[&str]) -> bool {
    log.lines().any(|line| parts.iter().all(|part| line.contains(part)))
}

/// Returns each value that the log shows for a field, in order.
fn field_values<'a>(log: &'a str, field: &str) -> Vec<&'a str> {
    let label = format!(" {field}: ");
    log.split(&label).skip(1).filter_map(|rest| rest.split([',', ' ', '\n']).next()).collect()
}
