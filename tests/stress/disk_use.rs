//! A node's disk usage stays bounded, even while a follower that will need the log is down.

use std::fs;
use std::path::Path;

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::kv::{Batch, BatchOperation};
use image_cloud_client::{ClientSettings, Cluster};
use testkit::{TestCluster, wait_for};

const MIB: usize = 1 << 20;

/// Returns the total size in bytes of the files under `directory`, tolerating concurrent deletions.
fn size_of(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).unwrap().filter_map(Result::ok);
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size_of(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(size).sum()
}

/// Allows for two 4 MiB snapshots, up to 4 MiB of log, writes during a snapshot, and 8 MiB log segments.
const LIMIT: u64 = 64 * MIB as u64;

/// Writes 100 MiB to four keys, first with three nodes and then with two. The third node restarts and receives a
/// snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn disk_use_stays_bounded_while_a_follower_is_down() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, "[log]\nsnapshot_mib = 4\nkeep_mib = 1\n").await;
    let leader = cluster.settled().await.node.0;
    let down = leader % 3 + 1;
    let addresses = (1..=3).map(|node| cluster.url(node).parse().unwrap()).collect();
    let users = Cluster::new(ClientSettings::new(addresses, 7)).unwrap();
    let (mut most, mut times_late) = (0, 0);
    for number in 0..100u128 {
        if number == 20 {
            cluster.kill(down);
        }
        let (key, value) = ((number % 4).to_string(), Some("v".repeat(MIB)));
        let put = BatchOperation::Put { key, value, value_base64: None, expires_in_ms: None };
        testkit::write(&users, RequestId(number.to_be_bytes()), &Batch { operations: vec![put] }).await.unwrap();
        let largest = || {
            let running = (1..=3).filter(|node| number < 20 || *node != down);
            let sizes = running.map(|node| size_of(&cluster.directory().join(format!("data/node-{node}/raft"))));
            sizes.max().unwrap()
        };
        let now = largest();
        (most, times_late) = (most.max(now), times_late + usize::from(now >= LIMIT));
        // Usage may exceed the limit temporarily during a slow snapshot.
        wait_for("less than 64 MiB are on disk", async || (largest() < LIMIT).then_some(())).await;
    }
    assert!(times_late <= 3, "snapshots are made only while nobody writes: {times_late} times too much was on disk");
    println!("the most on disk: {} MiB", most as usize / MIB);
    cluster.spawn(down);
    cluster.settled().await;
    cluster.replicas_are_equal(&[1, 2, 3]).await;
}
