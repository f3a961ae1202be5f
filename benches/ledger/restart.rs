//! Measures restart time, from process start to the first linearizable read. The single node's directory holds a
//! snapshot of 100,000 keys followed by 100,000 log entries. The directory is written by Raft itself with one write per
//! entry, which is the worst case.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_base::time;
use image_cloud_node::data_dir::DataDir;
use image_cloud_node::raft::{RaftCommand, RaftConfig, RaftNode};
use image_cloud_protocol::id::{NodeId, RequestId};
use image_cloud_protocol::kv::route;
use image_cloud_protocol::ledger::{KvOperation, LedgerTime, LedgerWriteCommand};
use image_cloud_protocol::user::UnixMillis;
use testkit::files::copy_dir;
use testkit::single_raft::{NullTransport, unused_addresses};
use testkit::{TestCluster, wait_for};

use crate::load_generator::VALUE_BYTES;
use crate::support::{describe_machine, format_verdict};

const ENTRIES: u64 = 100_000;
const ROUNDS: usize = 5;
const TARGET_RESTART_TIME: Duration = Duration::from_secs(2);

/// Prepares the data directory, restarts a node from it several times and prints the timings.
pub fn run() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut cluster = TestCluster::configure(1, "");
        let (data, template) = (cluster.directory().join("data/node-1"), cluster.directory().join("template"));
        prepare_data_dir(&template).await;
        let size_kib = |path: &str| fs::metadata(template.join(path)).map_or(0, |file| file.len() >> 10);
        let log_bytes: u64 =
            fs::read_dir(template.join("raft/log")).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum();
        println!(
            "{}; {} KiB snapshot, followed by a {} KiB log with {ENTRIES} entries",
            describe_machine(),
            size_kib("raft/snapshot/snapshot"),
            log_bytes >> 10
        );
        let mut times = Vec::new();
        for _ in 0..ROUNDS {
            copy_dir(&template, &data);
            let start = time::now();
            cluster.spawn(1);
            let url = format!("{}{}/{}", cluster.url(1), route::KV, ENTRIES - 1);
            let first_read = wait_for("the first read succeeds", async || {
                let response = reqwest::get(&url).await.ok()?;
                if response.status().is_success() { response.bytes().await.ok() } else { None }
            });
            assert_eq!(first_read.await, value(1), "the last entry must be applied");
            let elapsed = time::now().since(start);
            println!("first response after {} ms", elapsed.as_millis());
            times.push(elapsed);
            cluster.kill(1);
            fs::remove_dir_all(&data).unwrap();
        }
        times.sort();
        let (median, worst) = (times[ROUNDS / 2], times[ROUNDS - 1]);
        let verdict = format_verdict("<= 2000 ms", || worst <= TARGET_RESTART_TIME);
        println!("median {} ms, max {} ms; {verdict}", median.as_millis(), worst.as_millis());
    });
}

fn value(round: u8) -> Bytes {
    Bytes::from(vec![b'a' + round; VALUE_BYTES])
}

/// Writes all keys, waits for the snapshot, and writes all keys again.
async fn prepare_data_dir(path: &Path) {
    let data = DataDir::open(path, NodeId(1)).unwrap();
    for round in 0..2 {
        let mut settings = RaftConfig::new(data.member(), data.raft());
        settings.native_elections = true;
        settings.snapshot_after = u64::MAX;
        settings.snapshot_after_bytes = u64::MAX;
        settings.keep_after_snapshot = 0;
        let raft = RaftNode::open(settings, Arc::new(NullTransport)).await.unwrap();
        if round == 0 {
            raft.group().initialize([(data.member(), unused_addresses())].into()).await.unwrap();
        }
        wait_for("the node is the leader", async || raft.views().borrow().leader.map(|_| ())).await;
        for first in (0..ENTRIES).step_by(500) {
            join_all((first..first + 500).map(|key| write(&raft, round, key))).await;
        }
        if round == 0 {
            raft.group().raft().trigger().snapshot().await.unwrap();
        }
        wait_for("the snapshot is written", async || data.raft().join("snapshot/snapshot").exists().then_some(()))
            .await;
        raft.shutdown().await;
    }
}

async fn write(raft: &RaftNode, round: u8, key: u64) {
    let operations =
        vec![KvOperation::Put { key: Bytes::from(key.to_string()), value: value(round), expires_in_ms: None }];
    let id = RequestId((u128::from(round) << 64 | u128::from(key)).to_be_bytes());
    let writes = [LedgerWriteCommand::kv(id, operations)].into();
    raft.group()
        .propose(RaftCommand::Ledger {
            stamp: LedgerTime(time::unix_millis()),
            date: UnixMillis(time::unix_millis()),
            writes,
        })
        .await
        .unwrap();
}
