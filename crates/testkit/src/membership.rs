//! Helpers for tests that add, replace and remove members.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::job::SealForm;
use image_cloud_base::protocol::kv::{Batch, BatchOperation};
use image_cloud_base::protocol::membership::{MemberRole, Members};
use image_cloud_base::time;
use image_cloud_client::{ClientSettings, Cluster, Consistency, Job, Work};
use tokio::task::JoinHandle;

use crate::{TestCluster, picture, wait_for};

pub const WRITERS: u64 = 3;

/// Latency bound for a call, generous enough for a busy machine. A membership change that stalls writers for longer
/// counts as a failure.
pub const LONGEST_CALL: Duration = Duration::from_secs(10);

/// Background load for membership tests: several writers and one sealing client. No call may fail.
pub struct Load {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Result<Done, String>>>,
    users: Cluster,
}

/// One worker's completed operations and maximum latency.
pub struct Done {
    keys: Vec<String>,
    longest: Duration,
}

impl Load {
    /// Starts clients for these nodes. They keep using the same addresses even if the configuration changes.
    pub fn start(cluster: &TestCluster, nodes: &[u16], seed: u64) -> Load {
        println!("seed {seed}");
        let addresses: Vec<_> = nodes.iter().map(|node| cluster.url(*node).parse().unwrap()).collect();
        let users = |seed| Cluster::new(ClientSettings::new(addresses.clone(), seed)).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks: Vec<_> =
            (0..WRITERS).map(|writer| tokio::spawn(write(users(seed + writer), writer, stop.clone()))).collect();
        tasks.push(tokio::spawn(seal(users(seed + WRITERS), stop.clone())));
        Load { stop, tasks, users: users(seed + 100) }
    }

    /// Stops the load, then asserts that every call succeeded and every acknowledged key is present.
    pub async fn end(self) {
        self.stop.store(true, Ordering::Relaxed);
        let (mut calls, mut longest) = (0, Duration::ZERO);
        for task in self.tasks {
            let done = task.await.unwrap().unwrap();
            assert!(!done.keys.is_empty(), "a caller had hardly anything done");
            calls += done.keys.len();
            longest = longest.max(done.longest);
            for key in done.keys.iter().filter(|key| key.starts_with("w/")) {
                let found = self.users.get_key(key, Consistency::Linearizable).await.unwrap();
                assert_eq!(found.map(|value| value.bytes), Some(Bytes::from(key.clone())), "{key} was acknowledged");
            }
        }
        println!("{calls} calls, none failed, the longest took {} ms", longest.as_millis());
        assert!(longest < LONGEST_CALL, "a call took {longest:?}");
    }
}

pub async fn write(users: Cluster, writer: u64, stop: Arc<AtomicBool>) -> Result<Done, String> {
    let mut done = Done { keys: Vec::new(), longest: Duration::ZERO };
    while !stop.load(Ordering::Relaxed) {
        let key = format!("w/{writer}/{}", done.keys.len());
        let (value, value_base64, expires_in_ms) = (Some(key.clone()), None, None);
        let put = BatchOperation::Put { key: key.clone(), value, value_base64, expires_in_ms };
        let id = RequestId((u128::from(writer + 1) << 64 | done.keys.len() as u128).to_be_bytes());
        let began = time::now();
        let written = crate::write(&users, id, &Batch { operations: vec![put] }).await;
        written.map_err(|error| format!("a write failed: {error}"))?;
        done.longest = done.longest.max(time::now().since(began));
        done.keys.push(key);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(done)
}

pub async fn seal(users: Cluster, stop: Arc<AtomicBool>) -> Result<Done, String> {
    let mut done = Done { keys: Vec::new(), longest: Duration::ZERO };
    while !stop.load(Ordering::Relaxed) {
        let number = done.keys.len();
        let id = RequestId((1u128 << 100 | number as u128).to_be_bytes());
        let (image, work) = (Bytes::from(picture(number as u8)), Work::Seal(SealForm::Compact));
        let began = time::now();
        let sealed = users.run(Job { id, image, name: "p.png".to_owned(), work }).await;
        sealed.map_err(|error| format!("a seal failed: {error}"))?;
        done.longest = done.longest.max(time::now().since(began));
        done.keys.push(format!("s/{number}"));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(done)
}

/// Returns the membership as reported by the leader.
pub async fn members(cluster: &TestCluster) -> Members {
    wait_for("the leader shows the members", async || {
        let (code, stdout, _) = cluster.client("members -o json").await;
        let members: Members = serde_json::from_str(&stdout).ok().filter(|_| code == 0)?;
        members.leads.then_some(members)
    })
    .await
}

pub async fn voters(cluster: &TestCluster) -> Vec<(u16, String)> {
    let of = |members: Members| {
        let voters = members.members.into_iter().filter(|member| member.role == MemberRole::Voter);
        voters.map(|member| (member.node.0, member.address)).collect()
    };
    of(members(cluster).await)
}

/// Waits until a new process responds to status requests and is ready to be admitted.
pub async fn waits(cluster: &TestCluster, id: u16) {
    wait_for("the new node answers", async || cluster.status(id).await).await;
}

/// Runs a membership command and returns its stderr. Retries if the change is rejected without effect because a voter
/// or a leadership transfer is briefly delayed.
pub async fn make(cluster: &TestCluster, arguments: &str) -> String {
    wait_for(arguments, async || {
        let (code, _, stderr) = cluster.client(arguments).await;
        let is_put_off = ["would lose the quorum", "nothing was done"].iter().any(|words| stderr.contains(words));
        assert!(code == 0 || is_put_off, "client {arguments}: {stderr}");
        (code == 0).then_some(stderr)
    })
    .await
}

/// Asserts that a removed node exits with the dedicated exit code and logs the reason exactly once.
pub async fn has_stopped_as_removed(cluster: &mut TestCluster, id: u16) {
    assert_eq!(cluster.ended(id).await.code(), Some(5), "{}", cluster.log(id));
    let lines = cluster.log(id);
    let line = format!("cloud-node: node {} was removed from the cluster", cluster.node(id));
    assert_eq!(lines.matches(&line).count(), 1, "{lines}");
}

/// Returns the harness ID of a follower. Requires at least three nodes.
pub async fn follower(cluster: &TestCluster) -> u16 {
    let leader = cluster.settled().await.node.0;
    cluster.running().into_iter().find(|id| cluster.node(*id) != leader).unwrap()
}

pub async fn has_stopped_as_removed_again(cluster: &mut TestCluster, id: u16) {
    assert_eq!(cluster.ended(id).await.code(), Some(5), "{}", cluster.log(id));
}

/// Returns the output of `client status`.
pub async fn shown(cluster: &TestCluster) -> String {
    cluster.client("status").await.1
}

pub fn copy(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(copied.success());
}
