//! Measures the cost of a larger store: memory, write throughput, backup time, restart time and the write gap after the
//! leader is killed. For each store size, a fresh three-node cluster is preloaded in batches. Then 64 clients write
//! randomly to 10,000 other keys.

use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::time::now;
use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation, MAX_OPERATIONS, route};
use testkit::program::quote;
use testkit::wait_for;
use tokio::task::LocalSet;

use crate::clusters::{BenchmarkedCluster, BenchmarkedSystem};
use crate::kv_client::CLIENTS_PER_CONNECTION;
use crate::leader_change::{self, LeaderChangeCause};
use crate::load_generator::{KvBenchOperation, KvLoadGenerator, VALUE_BYTES};
use crate::support::{arg_or, describe_machine};

const MAX_CONCURRENT_BATCHES: usize = 8;

const LOAD_DURATION: Duration = Duration::from_secs(10);

/// Prints the results for each store size.
pub fn run(system: &BenchmarkedSystem) {
    let max_keys: usize = arg_or("--keys", 1_000_000);
    println!("{}; 3 nodes, {VALUE_BYTES}-byte values", describe_machine());
    println!("    keys     MiB/node     bytes/key   puts/s, p99    backup      node restart  write gap after kill -9");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        for keys in [10_000, 100_000, 1_000_000].into_iter().filter(|keys| *keys <= max_keys) {
            let mut servers = BenchmarkedCluster::start(system).await;
            let empty_memory = servers.memory_mib();
            preload(&servers, keys).await;
            let memory = servers.memory_mib();
            let bytes_per_key = (memory - empty_memory) * f64::from(1 << 20) / keys as f64;
            let measurement =
                KvLoadGenerator::connect(&servers, KvBenchOperation::Put(VALUE_BYTES), 64, CLIENTS_PER_CONNECTION)
                    .await
                    .run(LOAD_DURATION)
                    .await;
            servers.refresh_leader().await;
            let BenchmarkedCluster::Ours { cluster, leader } = &mut servers else { return };
            let started_at = now();
            cluster.run_client_ok(&format!("backup {} --force", quote(cluster.directory().join("copy.icb")))).await;
            let backup = now().since(started_at).as_secs_f64();
            let follower = *leader % 3 + 1;
            cluster.kill(follower);
            let started_at = now();
            cluster.spawn(follower);
            let url = format!("{}{}/g{}", cluster.url(follower), route::KV, keys - 1);
            wait_for("the node serves reads", async || {
                reqwest::get(&url).await.ok().filter(|response| response.status().is_success())
            })
            .await;
            let restart_time = now().since(started_at);
            let gap = leader_change::max_gap_ms(&*leader_change::run_trial(cluster, LeaderChangeCause::Kill, 1).await);
            println!(
                "{keys:>8} {memory:>12.0} {bytes_per_key:>13.0} {:>8.0}, {:>3.0} ms {backup:>7.2} s {:>13.2} s \
                 {gap:>21.0} ms",
                measurement.throughput,
                measurement.p99_ms,
                restart_time.as_secs_f64()
            );
        }
    });
}

/// Preloads the store with `keys` keys.
async fn preload(servers: &BenchmarkedCluster, keys: usize) {
    let BenchmarkedCluster::Ours { cluster, .. } = servers else { return };
    let addresses = (1..=3).map(|node| cluster.url(node).parse().unwrap()).collect();
    let client = Cluster::new(ClientSettings::new(addresses, 1)).unwrap();
    let write = async |first: usize| {
        let put = |key| {
            let (key, value) = (format!("g{key}"), Some("v".repeat(VALUE_BYTES)));
            KvBatchOperation::Put { key, value, value_base64: None, expires_in_ms: None }
        };
        let operations = (first..keys.min(first + MAX_OPERATIONS)).map(put).collect();
        let id = RequestId((1 << 100 | first as u128).to_be_bytes());
        client.write(id, &KvAtomicBatch { operations }).await.unwrap();
    };
    let batch_starts: Vec<usize> = (0..keys).step_by(MAX_OPERATIONS).collect();
    for chunk in batch_starts.chunks(MAX_CONCURRENT_BATCHES) {
        join_all(chunk.iter().map(|first| write(*first))).await;
    }
}
