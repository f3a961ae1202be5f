//! Durability under random crashes. While clients write to clusters of three and five nodes, one, two or all nodes are
//! killed with `kill -9` at random times. Every acknowledged write must be present and applied exactly once.
//!
//! For a full run, use `KILLS=300 cargo test --profile optimized --test stress kills -- --nocapture`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use image_cloud_base::time;
use image_cloud_client::{ClientSettings, Cluster, ReadConsistency};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use testkit::TestCluster;
use testkit::nemesis::Nemesis;

const WRITERS: u64 = 8;
const COUNTER_KEY: &str = "counter";

/// The outcomes of one writer's requests.
#[derive(Default)]
struct KvWriterOutcomes {
    acknowledged: Vec<String>,
    unknown: usize,
}

/// Writes sequential keys until `stop` is set. Each write also increments the counter.
async fn run_writer(client: Cluster, writer: u64, stop: Arc<AtomicBool>) -> KvWriterOutcomes {
    let mut outcomes = KvWriterOutcomes::default();
    let mut sequence = 0u64;
    while !stop.load(Ordering::Relaxed) {
        sequence += 1;
        let key = format!("{writer}/{sequence}");
        let (value, value_base64, expires_in_ms) = (Some(key.clone()), None, None);
        let put = KvBatchOperation::Put { key: key.clone(), value, value_base64, expires_in_ms };
        let add = KvBatchOperation::Add { key: COUNTER_KEY.to_owned(), by: 1, floor: None };
        let id = RequestId((u128::from(writer + 1) << 64 | u128::from(sequence)).to_be_bytes());
        match client.write(id, &KvAtomicBatch { operations: vec![put, add] }).await {
            Ok(_) => outcomes.acknowledged.push(key),
            Err(_) => outcomes.unknown += 1,
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    outcomes
}

async fn read_all(client: &Cluster) -> BTreeMap<String, String> {
    let mut stored = BTreeMap::new();
    let mut after = None;
    loop {
        let page = testkit::wait_for("a page of keys is listed", async || {
            client.list_keys("", after.as_deref(), 1000, ReadConsistency::Linearizable).await.ok()
        });
        let page = page.await;
        after = page.items.last().map(|item| item.key.clone());
        stored.extend(page.items.into_iter().map(|item| (item.key, item.value.unwrap_or_default())));
        if !page.more {
            return stored;
        }
    }
}

async fn run_with_kills(nodes: u16, kills: u64, seed: u64) {
    println!("SEED={seed}: {kills} kills among {nodes} nodes");
    let start = time::now();
    let mut cluster = TestCluster::start(nodes, "").await;
    let mut nemesis = Nemesis::new(seed, &cluster).await;
    let mut rng = SmallRng::seed_from_u64(seed + 1);
    let addresses: Vec<_> = (1..=nodes).map(|node| cluster.url(node).parse().unwrap()).collect();
    let new_client = |seed| Cluster::new(ClientSettings::new(addresses.clone(), seed)).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> =
        (0..WRITERS).map(|writer| tokio::spawn(run_writer(new_client(seed + writer), writer, stop.clone()))).collect();
    let mut killed = 0;
    while killed < kills {
        nemesis.wait_between_faults().await;
        let mut victims = vec![nemesis.choose_victim(&cluster).await];
        match rng.random_range(0..10) {
            0 => victims = (1..=nodes).collect(),
            1..3 => victims.push(victims[0] % nodes + 1),
            _ => {}
        }
        killed += victims.len() as u64;
        nemesis.kill(&mut cluster, &victims).await;
    }
    cluster.wait_until_stable().await;
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = 0;
    let mut unknown = 0;
    let mut keys = Vec::new();
    for writer in writers {
        let outcomes = writer.await.unwrap();
        acknowledged += outcomes.acknowledged.len();
        unknown += outcomes.unknown;
        keys.extend(outcomes.acknowledged);
    }
    let stored = read_all(&new_client(seed + 100)).await;
    for key in &keys {
        assert_eq!(stored.get(key), Some(key), "SEED={seed}: acknowledged key {key} is missing");
    }
    let counter: usize = stored[COUNTER_KEY].parse().unwrap();
    assert_eq!(counter, stored.len() - 1, "SEED={seed}: the counter should equal the number of keys");
    assert!(
        (acknowledged..=acknowledged + unknown).contains(&counter),
        "SEED={seed}: {acknowledged} acknowledged, {unknown} unknown, counter {counter}"
    );
    cluster.assert_replicas_converge(&(1..=nodes).collect::<Vec<_>>()).await;
    let elapsed = time::now().since(start);
    println!(
        "{killed} kills in {elapsed:.1?}: {acknowledged} writes acknowledged, {unknown} unknown, {counter} stored"
    );
    assert!(acknowledged as u64 > kills, "too few acknowledged writes: {acknowledged}");
}

/// An acknowledged write is durable and applied exactly once, regardless of which nodes are killed and when.
#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost() {
    let _shared = testkit::HOST_LOCK.read().await;
    let kills = testkit::env_or("KILLS", 10);
    let seed = testkit::env_or("SEED", time::unix_millis());
    run_with_kills(3, kills.div_ceil(2), seed).await;
    run_with_kills(5, kills / 2, seed + 1).await;
}
