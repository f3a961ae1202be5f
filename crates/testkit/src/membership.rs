//! Helpers for tests that add, replace and remove members.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::time;
use image_cloud_client::{ClientSettings, Cluster, Job, JobSpec, ReadConsistency};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::job::SealedImageEncoding;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation};
use image_cloud_protocol::membership::{MemberList, MemberRole};
use tokio::task::JoinHandle;

use crate::files::copy_dir;
use crate::{TestCluster, test_png, wait_for};

pub const WRITER_COUNT: u64 = 3;

/// Latency bound for a call, generous enough for a busy machine. A membership change that stalls writers for longer
/// counts as a failure.
pub const MAX_CALL_LATENCY: Duration = Duration::from_secs(10);

/// Background load for membership tests: several writers and one sealing client. No call may fail.
pub struct BackgroundLoad {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Result<LoadWorkerReport, String>>>,
    client: Cluster,
}

/// One worker's completed operations and maximum latency.
pub struct LoadWorkerReport {
    keys: Vec<String>,
    max_latency: Duration,
}

impl BackgroundLoad {
    /// Starts clients for these nodes. They keep using the same addresses even if the configuration changes.
    pub fn start(cluster: &TestCluster, nodes: &[u16], seed: u64) -> BackgroundLoad {
        println!("seed {seed}");
        let addresses: Vec<_> = nodes.iter().map(|node| cluster.url(*node).parse().unwrap()).collect();
        let new_client = |seed| Cluster::new(ClientSettings::new(addresses.clone(), seed)).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks: Vec<_> = (0..WRITER_COUNT)
            .map(|writer| tokio::spawn(run_writer(new_client(seed + writer), writer, stop.clone())))
            .collect();
        tasks.push(tokio::spawn(run_sealer(new_client(seed + WRITER_COUNT), stop.clone())));
        BackgroundLoad { stop, tasks, client: new_client(seed + 100) }
    }

    /// Stops the load, then asserts that every call succeeded and every acknowledged key is present.
    pub async fn finish(self) {
        self.stop.store(true, Ordering::Relaxed);
        let (mut calls, mut max_latency) = (0, Duration::ZERO);
        for task in self.tasks {
            let report = task.await.unwrap().unwrap();
            assert!(!report.keys.is_empty(), "a worker completed no calls");
            calls += report.keys.len();
            max_latency = max_latency.max(report.max_latency);
            for key in report.keys.iter().filter(|key| key.starts_with("w/")) {
                let stored = self.client.get_key(key, ReadConsistency::Linearizable).await.unwrap();
                assert_eq!(
                    stored.map(|value| value.bytes),
                    Some(Bytes::from(key.clone())),
                    "acknowledged key {key} must be present"
                );
            }
        }
        println!("{calls} calls, 0 failed, max latency {} ms", max_latency.as_millis());
        assert!(max_latency < MAX_CALL_LATENCY, "a call took {max_latency:?}");
    }
}

pub async fn run_writer(client: Cluster, writer: u64, stop: Arc<AtomicBool>) -> Result<LoadWorkerReport, String> {
    let mut report = LoadWorkerReport { keys: Vec::new(), max_latency: Duration::ZERO };
    while !stop.load(Ordering::Relaxed) {
        let key = format!("w/{writer}/{}", report.keys.len());
        let (value, value_base64, expires_in_ms) = (Some(key.clone()), None, None);
        let put = KvBatchOperation::Put { key: key.clone(), value, value_base64, expires_in_ms };
        let id = RequestId((u128::from(writer + 1) << 64 | report.keys.len() as u128).to_be_bytes());
        let start = time::now();
        let result = crate::write_with_retries(&client, id, &KvAtomicBatch { operations: vec![put] }).await;
        result.map_err(|error| format!("a write failed: {error}"))?;
        report.max_latency = report.max_latency.max(time::now().since(start));
        report.keys.push(key);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(report)
}

pub async fn run_sealer(client: Cluster, stop: Arc<AtomicBool>) -> Result<LoadWorkerReport, String> {
    let mut report = LoadWorkerReport { keys: Vec::new(), max_latency: Duration::ZERO };
    while !stop.load(Ordering::Relaxed) {
        let number = report.keys.len();
        let id = RequestId((1u128 << 100 | number as u128).to_be_bytes());
        let (image, work) = (Bytes::from(test_png(number as u8)), JobSpec::Seal(SealedImageEncoding::Compact));
        let start = time::now();
        let result = client.run(Job { id, image, name: "p.png".to_owned(), work }).await;
        result.map_err(|error| format!("a seal failed: {error}"))?;
        report.max_latency = report.max_latency.max(time::now().since(start));
        report.keys.push(format!("s/{number}"));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(report)
}

/// Returns the membership as reported by the leader.
pub async fn fetch_members(cluster: &TestCluster) -> MemberList {
    wait_for("the leader reports the membership", async || {
        let (code, stdout, _) = cluster.run_client("members -o json").await;
        let members: MemberList = serde_json::from_str(&stdout).ok().filter(|_| code == 0)?;
        members.leads.then_some(members)
    })
    .await
}

pub async fn voters(cluster: &TestCluster) -> Vec<(u16, String)> {
    let to_voters = |members: MemberList| {
        let voters = members.members.into_iter().filter(|member| member.role == MemberRole::Voter);
        voters.map(|member| (member.node.0, member.address)).collect()
    };
    to_voters(fetch_members(cluster).await)
}

/// Waits until a new process responds to status requests and is ready to be admitted.
pub async fn wait_until_responsive(cluster: &TestCluster, id: u16) {
    wait_for("the new node responds", async || cluster.status(id).await).await;
}

/// Phrases of the errors that guarantee that a membership change had no effect and can be retried.
const TRANSIENT_REJECTIONS: [&str; 4] =
    ["would break quorum", "nothing was done", "the request was not applied", "the membership is unchanged"];

/// Runs a membership command and returns its stderr. Retries if the change is rejected without effect because a voter
/// or a leadership transfer is briefly delayed.
pub async fn change_membership(cluster: &TestCluster, arguments: &str) -> String {
    wait_for(arguments, async || {
        let (code, _, stderr) = cluster.run_client(arguments).await;
        let is_transient = TRANSIENT_REJECTIONS.iter().any(|phrase| stderr.contains(phrase));
        assert!(code == 0 || is_transient, "client {arguments}: {stderr}");
        (code == 0).then_some(stderr)
    })
    .await
}

/// Asserts that a removed node exits with the dedicated exit code and logs the reason exactly once.
pub async fn assert_exited_as_removed(cluster: &mut TestCluster, id: u16) {
    assert_eq!(cluster.wait_for_exit(id).await.code(), Some(5), "{}", cluster.log(id));
    let log = cluster.log(id);
    let line = format!("error: node {} stopped because it was removed from the cluster", cluster.node_id(id));
    assert_eq!(log.matches(&line).count(), 1, "{log}");
}

/// Returns the harness ID of a follower. Requires at least three nodes.
pub async fn follower(cluster: &TestCluster) -> u16 {
    let leader = cluster.wait_until_stable().await.node.0;
    cluster.running().into_iter().find(|id| cluster.node_id(*id) != leader).unwrap()
}

pub async fn assert_removed_exit_code(cluster: &mut TestCluster, id: u16) {
    assert_eq!(cluster.wait_for_exit(id).await.code(), Some(5), "{}", cluster.log(id));
}

/// Returns the output of `client status`.
pub async fn status_output(cluster: &TestCluster) -> String {
    cluster.run_client("status").await.1
}

/// Restarts a node from a copy of its data that lacks the key `after`, which it acknowledged. Returns its directory.
pub async fn restart_from_stale_copy(cluster: &mut TestCluster, id: u16) -> PathBuf {
    let data = cluster.directory().join(format!("data/node-{id}"));
    let backup = cluster.directory().join("backup");
    cluster.stop(id).await;
    copy_dir(&data, &backup);
    cluster.spawn(id);
    cluster.wait_until_stable().await;
    cluster.run_client_ok("set after backup").await;
    cluster.assert_replicas_converge(&cluster.running()).await;
    cluster.kill(id);
    std::fs::remove_dir_all(&data).unwrap();
    copy_dir(&backup, &data);
    cluster.spawn(id);
    data
}
