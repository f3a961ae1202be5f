//! Durability under random crashes. While clients write to clusters of three and five nodes, one, two or all nodes are
//! killed with `kill -9` at random times. Every acknowledged write must be present and applied exactly once.
//!
//! For a full run, use `KILLS=300 cargo test --release --test stress kills -- --nocapture`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::kv::{Batch, BatchOperation};
use image_cloud_base::time;
use image_cloud_client::{ClientSettings, Cluster, Consistency};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use testkit::TestCluster;
use testkit::nemesis::Nemesis;

const WRITERS: u64 = 8;
const COUNTER: &str = "counter";

/// The outcomes of one writer's requests.
#[derive(Default)]
struct Told {
    acknowledged: Vec<String>,
    unknown: usize,
}

/// Writes sequential keys until `stop` is set. Each write also increments the counter.
async fn write(users: Cluster, writer: u64, stop: Arc<AtomicBool>) -> Told {
    let mut told = Told::default();
    let mut number = 0u64;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let key = format!("{writer}/{number}");
        let (value, value_base64, expires_in_ms) = (Some(key.clone()), None, None);
        let put = BatchOperation::Put { key: key.clone(), value, value_base64, expires_in_ms };
        let add = BatchOperation::Add { key: COUNTER.to_owned(), by: 1, floor: None };
        let id = RequestId((u128::from(writer + 1) << 64 | u128::from(number)).to_be_bytes());
        match users.write(id, &Batch { operations: vec![put, add] }).await {
            Ok(_) => told.acknowledged.push(key),
            Err(_) => told.unknown += 1,
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    told
}

async fn everything(users: &Cluster) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let mut after = None;
    loop {
        let page = testkit::wait_for("a page of the list", async || {
            users.list_keys("", after.as_deref(), 1000, Consistency::Linearizable).await.ok()
        });
        let page = page.await;
        after = page.items.last().map(|item| item.key.clone());
        found.extend(page.items.into_iter().map(|item| (item.key, item.value.unwrap_or_default())));
        if !page.more {
            return found;
        }
    }
}

async fn survive(nodes: u16, kills: u64, seed: u64) {
    println!("SEED={seed}: {kills} kills among {nodes} nodes");
    let start = time::now();
    let mut cluster = TestCluster::start(nodes, "").await;
    let mut nemesis = Nemesis::new(seed, &cluster).await;
    let mut rng = SmallRng::seed_from_u64(seed + 1);
    let addresses: Vec<_> = (1..=nodes).map(|node| cluster.url(node).parse().unwrap()).collect();
    let users = |seed| Cluster::new(ClientSettings::new(addresses.clone(), seed)).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> =
        (0..WRITERS).map(|writer| tokio::spawn(write(users(seed + writer), writer, stop.clone()))).collect();
    let mut killed = 0;
    while killed < kills {
        nemesis.rest().await;
        let mut victims = vec![nemesis.victim(&cluster).await];
        match rng.random_range(0..10) {
            0 => victims = (1..=nodes).collect(),
            1..3 => victims.push(victims[0] % nodes + 1),
            _ => {}
        }
        killed += victims.len() as u64;
        nemesis.kill(&mut cluster, &victims).await;
    }
    cluster.settled().await;
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = 0;
    let mut unknown = 0;
    let mut keys = Vec::new();
    for writer in writers {
        let told = writer.await.unwrap();
        acknowledged += told.acknowledged.len();
        unknown += told.unknown;
        keys.extend(told.acknowledged);
    }
    let found = everything(&users(seed + 100)).await;
    for key in &keys {
        assert_eq!(found.get(key), Some(key), "SEED={seed}: {key} was acknowledged");
    }
    let counter: usize = found[COUNTER].parse().unwrap();
    assert_eq!(counter, found.len() - 1, "SEED={seed}: each key was written together with one more on the counter");
    assert!(
        (acknowledged..=acknowledged + unknown).contains(&counter),
        "SEED={seed}: {acknowledged} {unknown} {counter}"
    );
    cluster.replicas_are_equal(&(1..=nodes).collect::<Vec<_>>()).await;
    let took = time::now().since(start);
    println!("{killed} kills in {took:.1?}: {acknowledged} writes acknowledged, {unknown} unknown, {counter} there");
    assert!(acknowledged as u64 > kills, "hardly anything was acknowledged: {acknowledged}");
}

/// An acknowledged write is durable and applied exactly once, regardless of which nodes are killed and when.
#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost() {
    let _shared = testkit::MACHINE.read().await;
    let kills = testkit::from_environment("KILLS", 10);
    let seed = testkit::from_environment("SEED", time::unix_millis());
    survive(3, kills.div_ceil(2), seed).await;
    survive(5, kills / 2, seed + 1).await;
}
