//! Measures the cost of a larger store: memory, write throughput, backup time, restart time and the write gap after the
//! leader is killed. For each store size, a fresh three-node cluster is preloaded in batches. Then 64 clients write
//! randomly to 10,000 other keys.

use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::kv::{Batch, BatchOperation, OPERATIONS_LIMIT, route};
use image_cloud_base::time::now;
use image_cloud_client::{ClientSettings, Cluster};
use testkit::wait_for;
use tokio::task::LocalSet;

use crate::leader_change::{self, Change};
use crate::load::{Load, Operation, VALUE_BYTES};
use crate::servers::{Servers, System};
use crate::session::CLIENTS_A_CONNECTION;
use crate::support::{argument, machine};

const AT_ONCE: usize = 8;

const LOAD: Duration = Duration::from_secs(10);

/// Prints the results for each store size.
pub fn run(system: &System) {
    let most: usize = argument("--keys", 1_000_000);
    println!("{}; 3 nodes, values of {VALUE_BYTES} bytes", machine());
    println!("    keys   MiB a node   bytes a key   puts/s, p99    backup   start of a node   no write after kill -9");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        for keys in [10_000, 100_000, 1_000_000].into_iter().filter(|keys| *keys <= most) {
            let mut servers = Servers::start(system).await;
            let empty = servers.memory_mib();
            fill(&servers, keys).await;
            let memory = servers.memory_mib();
            let a_key = (memory - empty) * f64::from(1 << 20) / keys as f64;
            let load =
                Load::connect(&servers, Operation::Put(VALUE_BYTES), 64, CLIENTS_A_CONNECTION).await.run(LOAD).await;
            servers.follow().await;
            let Servers::Ours { cluster, leader } = &mut servers else { return };
            let begun = now();
            cluster.done(&format!("backup {} --force", cluster.directory().join("copy.icb").display())).await;
            let backup = now().since(begun).as_secs_f64();
            let follower = *leader % 3 + 1;
            cluster.kill(follower);
            let begun = now();
            cluster.spawn(follower);
            let url = format!("{}{}/g{}", cluster.url(follower), route::KV, keys - 1);
            wait_for("the node reads", async || reqwest::get(&url).await.ok().filter(|it| it.status().is_success()))
                .await;
            let start = now().since(begun);
            let gap = leader_change::gap_ms(&*leader_change::observed(cluster, Change::Kill, 1).await);
            println!(
                "{keys:>8} {memory:>12.0} {a_key:>13.0} {:>8.0}, {:>3.0} ms {backup:>7.2} s {:>13.2} s {gap:>21.0} ms",
                load.per_second,
                load.p99_ms,
                start.as_secs_f64()
            );
        }
    });
}

/// Preloads the store with `keys` keys.
async fn fill(servers: &Servers, keys: usize) {
    let Servers::Ours { cluster, .. } = servers else { return };
    let addresses = (1..=3).map(|node| cluster.url(node).parse().unwrap()).collect();
    let client = Cluster::new(ClientSettings::new(addresses, 1)).unwrap();
    let write = async |first: usize| {
        let put = |key| {
            let (key, value) = (format!("g{key}"), Some("v".repeat(VALUE_BYTES)));
            BatchOperation::Put { key, value, value_base64: None, expires_in_ms: None }
        };
        let operations = (first..keys.min(first + OPERATIONS_LIMIT)).map(put).collect();
        let id = RequestId((1 << 100 | first as u128).to_be_bytes());
        client.write(id, &Batch { operations }).await.unwrap();
    };
    let firsts: Vec<usize> = (0..keys).step_by(OPERATIONS_LIMIT).collect();
    for some in firsts.chunks(AT_ONCE) {
        join_all(some.iter().map(|first| write(*first))).await;
    }
}
