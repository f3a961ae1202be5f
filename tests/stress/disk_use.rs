//! A node's disk usage stays bounded, even while a follower that will need the log is down.

use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation};
use testkit::files::directory_size;
use testkit::{TestCluster, wait_for};

const MIB: usize = 1 << 20;

/// Allows for two 4 MiB snapshots, up to 4 MiB of log, writes during a snapshot, and 8 MiB log segments.
const MAX_DISK_BYTES: u64 = 64 * MIB as u64;

/// Writes 100 MiB to four keys, first with three nodes and then with two. The third node restarts and receives a
/// snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn disk_usage_stays_bounded_while_follower_is_down() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, "[log]\nsnapshot_mib = 4\nkeep_mib = 1\n").await;
    let leader = cluster.wait_until_stable().await.node.0;
    let follower = leader % 3 + 1;
    let addresses = (1..=3).map(|node| cluster.url(node).parse().unwrap()).collect();
    let client = Cluster::new(ClientSettings::new(addresses, 7)).unwrap();
    let (mut peak_size, mut overruns) = (0, 0);
    for index in 0..100u128 {
        if index == 20 {
            cluster.kill(follower);
        }
        let (key, value) = ((index % 4).to_string(), Some("v".repeat(MIB)));
        let put = KvBatchOperation::Put { key, value, value_base64: None, expires_in_ms: None };
        testkit::write_with_retries(&client, RequestId(index.to_be_bytes()), &KvAtomicBatch { operations: vec![put] })
            .await
            .unwrap();
        let max_node_size = || {
            let running = (1..=3).filter(|node| index < 20 || *node != follower);
            let sizes = running.map(|node| directory_size(&cluster.directory().join(format!("data/node-{node}/raft"))));
            sizes.max().unwrap()
        };
        let current_size = max_node_size();
        (peak_size, overruns) = (peak_size.max(current_size), overruns + usize::from(current_size >= MAX_DISK_BYTES));
        // Usage may exceed the limit temporarily during a slow snapshot.
        wait_for("disk usage is below 64 MiB", async || (max_node_size() < MAX_DISK_BYTES).then_some(())).await;
    }
    assert!(overruns <= 3, "disk usage exceeded the limit {overruns} times; snapshots should keep up with writes");
    println!("peak disk usage: {} MiB", peak_size as usize / MIB);
    cluster.spawn(follower);
    cluster.wait_until_stable().await;
    cluster.assert_replicas_converge(&[1, 2, 3]).await;
}
