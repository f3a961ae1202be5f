//! The values in ticks and heartbeats. Most only tune a timeout or an estimate, so the checks match their `Debug` text
//! in the trace log. That shows what reaches the core, but not how the core uses it.

use image_cloud_protocol::id::NodeLoad;
use image_cloud_protocol::job::{EncryptionResponse, route};
use image_cloud_protocol::status::RaftRole;
use serde_json::json;
use testkit::nemesis::clock_skew::ClockSkewInjector;
use testkit::users::unique_request_id;
use testkit::{TestCluster, test_png, wait_for};
use tokio::task::JoinSet;

use super::{NODES, field_values, followers, has_line, repeat_until, spawn, wait_for_line};

const TICK: &str = "tick with";

fn heartbeat_from(id: u16) -> String {
    format!("heartbeat from node {id}:")
}

/// Returns the last line with `text` in a node's log.
fn last_line(cluster: &TestCluster, id: u16, text: &str) -> Option<String> {
    cluster.log(id).lines().rfind(|line| line.contains(text)).map(str::to_owned)
}

pub async fn idle_nodes(cluster: &TestCluster) {
    wait_for("a follower's heartbeats describe it, at the full and the sparse rate", async || {
        let coordinator = cluster.wait_until_stable().await;
        let [sender, other] = followers(coordinator);
        let status = cluster.status(sender).await?;
        let contents: [&str; _] = [
            &format!("{:?}", status.incarnation),
            &format!("last_log: {:?}", status.last_log),
            &format!("coordinator: Some({coordinator:?})"),
            "state: Active",
            "disk_waits_ms: 0",
            "disk_headroom_bytes: Some(",
            "echo: Some(",
            "is_reachable: true",
        ];
        let full = last_line(cluster, coordinator.node.0, &heartbeat_from(sender))?;
        let sparse = last_line(cluster, other, &heartbeat_from(sender))?;
        let has_contents = has_line(&full, &contents) && has_line(&sparse, &contents);
        let has_rates = full.contains("sparse_interval: None") && sparse.contains("sparse_interval: Some(250ms)");
        (has_contents && has_rates && status.role == RaftRole::Follower).then_some(())
    })
    .await;

    wait_for("ticks carry Raft's timings", async || {
        let coordinator = cluster.wait_until_stable().await;
        let [follower, _] = followers(coordinator);
        let leader_tick = last_line(cluster, coordinator.node.0, TICK)?;
        let is_idle = has_line(&leader_tick, &["disk_wait: 0ns", "quorum_wait: 0ns", "quorum_ack_age: Some("]);
        let has_round_trip = !leader_tick.contains("round_trip: 0ns");
        let has_append = last_line(cluster, follower, TICK)?.contains("last_append: Some(");
        (is_idle && has_round_trip && has_append).then_some(())
    })
    .await;
}

/// Heartbeats are 125 ms apart. If their acknowledgments kept the time of the last tick, they would seem to be 100 and
/// 150 ms apart. A busy machine only delays this check, because any three punctual heartbeats satisfy it.
pub async fn heartbeat_times(cluster: &TestCluster) {
    wait_for("heartbeats are sent and stamped at the configured interval", async || {
        let coordinator = cluster.wait_until_stable().await;
        let [receiver, _] = followers(coordinator);
        let times = heartbeat_numbers(&cluster.log(receiver), coordinator.node.0, "sent_at");
        let gaps_micros: Vec<u64> = times.windows(2).map(|pair| pair[1].abs_diff(pair[0])).collect();
        let is_punctual = |gap: &u64| (115_000..135_000).contains(gap);
        gaps_micros.windows(2).any(|gaps| gaps.iter().all(is_punctual)).then_some(())
    })
    .await;
}

/// Of ten jobs, three run, six wait and one is rejected, so no two counts can be swapped.
pub async fn jobs(cluster: &mut TestCluster) {
    let coordinator = cluster.wait_until_stable().await;
    let [busy, other] = followers(coordinator);
    let mut requests = JoinSet::new();
    for seed in 0..10 {
        let request = testkit::http::client().post(cluster.url(busy) + route::SEAL);
        requests.spawn(request.body(test_png(seed)).send());
    }
    wait_for("the status counts the jobs", async || {
        let status = cluster.status(busy).await?;
        assert_eq!(status.workers, 3);
        assert_eq!(status.jobs_done, 0);
        assert_eq!(status.repeats_answered, 0);
        (status.running == 3 && status.queued == 6 && status.jobs_refused == 1).then_some(())
    })
    .await;

    // The smoothed load needs seconds to reach three jobs per worker.
    let announcement = json!({"requests": [{"request_id": unique_request_id(), "operation": "seal", "size_bytes": 5}]});
    let response = cluster.post_json(busy, route::ANNOUNCEMENTS, &announcement.to_string()).await;
    let responses: Vec<EncryptionResponse> = response.json().await.unwrap();
    assert!(responses[0].load >= NodeLoad::from(3.0), "expected the instantaneous load: {responses:?}");

    let backlog = "WorkReport { jobs: 9,";
    wait_for_line(cluster, busy, &[TICK, "workers: 3,", "jobs_accepted: 9,", backlog]).await;
    for receiver in [coordinator.node.0, other] {
        wait_for_line(cluster, receiver, &[&heartbeat_from(busy), "workers: 3,", "jobs_accepted: 9,", backlog]).await;
    }

    // Only a restart ends the jobs.
    cluster.kill(busy);
    spawn(cluster, busy);
}

pub async fn skewed_clock(cluster: &TestCluster) {
    let coordinator = cluster.wait_until_stable().await;
    let [skewed, _] = followers(coordinator);
    let clocks = ClockSkewInjector::new(cluster);
    clocks.set_offset(skewed, 3 * 3600);
    let expected = format!("node {skewed}'s clock is 3 hours ahead");
    let reporter = wait_for("the coordinator reports the clock", async || {
        let id = cluster.wait_until_stable().await.node.0;
        let reported = cluster.status(id).await?.wrong_clocks;
        reported.iter().any(|clock| clock.to_string() == expected).then_some(id)
    })
    .await;
    wait_for_line(cluster, reporter, &["ALARM", &expected]).await;
    clocks.set_offset(skewed, 0);
}

/// A coordinator that receives nothing sends only one heartbeat per second, which leaves gaps in the sequence numbers.
pub async fn muted_coordinator(cluster: &TestCluster) {
    repeat_until("a leader without a quorum is muted", async || {
        let coordinator = cluster.wait_until_stable().await;
        let id = coordinator.node.0;
        let [receiver, other] = followers(coordinator);
        let log_start = cluster.log(receiver).len();
        cluster.run_client_ok(&format!("partition --one-way {receiver},{other}/{id}")).await;
        let is_muted = wait_for("the coordinator skips heartbeats", async || {
            // On a busy machine, an election can precede the partition.
            if cluster.status(id).await?.role != RaftRole::Leader {
                return Some(false);
            }
            has_sequence_gap(&cluster.log(receiver)[log_start..], id).then_some(true)
        })
        .await;
        cluster.run_client_ok("heal").await;
        is_muted
    })
    .await;
}

/// Whether `sender` has skipped more heartbeats than the one that any follower may omit.
fn has_sequence_gap(log: &str, sender: u16) -> bool {
    heartbeat_numbers(log, sender, "sequence").windows(2).any(|pair| pair[1] > pair[0] + 2)
}

/// Returns the number in a field of each heartbeat from `sender`.
fn heartbeat_numbers(log: &str, sender: u16, field: &str) -> Vec<u64> {
    let label = heartbeat_from(sender);
    let heartbeats = log.lines().filter(|line| line.contains(&label));
    let values = heartbeats.flat_map(|line| field_values(line, field));
    let numbers = values.map(|value| value.trim_matches(|character: char| !character.is_ascii_digit()));
    numbers.filter_map(|number| number.parse().ok()).collect()
}

/// Must run before any restart, which resets the metrics.
pub async fn sent_messages(cluster: &TestCluster) {
    let labels = [
        ("LoadQuery", "load_query"),
        ("LoadResponse", "load_response"),
        ("Election", "election"),
        ("Ok", "ok"),
        ("Coordinator", "coordinator"),
        ("HandingOver", "handing_over"),
    ];
    for id in NODES {
        wait_for("the metrics count each election message under its own type", async || {
            let response = testkit::http::get(cluster.url(id) + route::METRICS).await.ok()?;
            let metrics = response.text().await.ok()?;
            let log = cluster.log(id);
            let sender = format!(" n{id} -> ");
            let sent: Vec<&str> = log.lines().filter(|line| line.contains(&sender)).collect();
            for (variant, label) in labels {
                let count = sent.iter().filter(|line| line.contains(&format!(" {variant}"))).count();
                let metric = metrics.lines().find(|line| line.contains(&format!("type=\"{label}\"")))?;
                if !metric.ends_with(&format!(" {count}")) {
                    return None;
                }
            }
            Some(())
        })
        .await;
    }
}
