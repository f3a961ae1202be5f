//! Crash workload for a full Raft node: leads a single-node cluster, writes keys, takes snapshots and purges its log.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::ledger::{KvOperation, Write};
use image_cloud_node::raft::log_store::LogStore;
use image_cloud_node::raft::snapshot::FileSnapshots;
use image_cloud_node::raft::state_machine::Machine;
use image_cloud_node::raft::{RaftNode, RaftSettings};
use openraft::EntryPayload;
use openraft::storage::RaftLogReader;
use testkit::single_raft;

use super::script::{Marks, SEGMENT_BYTES, member};

/// Directories that must exist before the workload starts.
pub const DIRECTORIES: [&str; 2] = ["raft/log", "raft/snapshot"];

/// Starts the node and waits until it is leader.
pub async fn lead(root: &Path) -> RaftNode {
    let mut settings = RaftSettings::new(member(), root.join("raft"));
    settings.snapshot_after = 40;
    settings.keep_after_snapshot = 5;
    settings.segment_bytes = SEGMENT_BYTES;
    single_raft::lead(settings).await
}

fn value(key: &str) -> Bytes {
    let bytes = key.bytes().fold(7, |sum: usize, byte| sum * 31 % 2000 + usize::from(byte));
    Bytes::from(key.as_bytes().repeat(bytes / key.len()))
}

/// Writes keys from several concurrent tasks, marking when each write starts and when it is acknowledged. `seed` keeps
/// the keys of different runs distinct.
pub async fn run(root: &Path, seed: u64, operations: usize) {
    let raft = lead(root).await;
    let marks = Marks::new(root);
    marks.put(&format!("term {}", raft.views().borrow().term));
    let write = async |writer: usize| {
        for number in 0..operations / 4 {
            let key = format!("{seed}/{writer}/{number}");
            marks.put(&format!("begun {key}"));
            let operations =
                vec![KvOperation::Put { key: key.clone().into(), value: value(&key), expires_in_ms: None }];
            let id = RequestId((u128::from(seed) << 64 | (writer * 1_000_000 + number) as u128).to_be_bytes());
            single_raft::write(&raft, Write::kv(id, operations)).await;
            marks.put(&format!("acknowledged {key}"));
        }
    };
    join_all((0..4).map(write)).await;
    raft.shutdown().await;
}

/// Checks the directory against the marks of all runs so far: every acknowledged key has its value, every stored key
/// was actually written, and no vote is lost.
pub async fn check(root: &Path, marks: &[String]) -> Result<(), String> {
    let text = |error: std::io::Error| error.to_string();
    let raft = root.join("raft");
    let snapshots = FileSnapshots::open(&raft.join("snapshot")).map_err(text)?;
    let machine = Machine::load(Arc::new(snapshots)).map_err(text)?;
    let mut log = LogStore::open(&raft.join("log"), &raft.with_extension("begun"), SEGMENT_BYTES).map_err(text)?;
    let (last, mut state) = {
        let applied = machine.applied();
        (applied.last, applied.state.clone())
    };
    let mut next = last.map_or(0, |id| id.index() + 1);
    for entry in log.try_get_log_entries(next..).await.map_err(text)? {
        if entry.log_id.index() != next {
            return Err(format!("the snapshot covers {last:?}, entry {next} is missing before {}", entry.log_id));
        }
        next += 1;
        if let EntryPayload::Normal(command) = entry.payload {
            state.apply(next, command, &mut Vec::new());
        }
    }
    let of =
        |word: &str| marks.iter().filter_map(|mark| mark.strip_prefix(word)).map(str::to_owned).collect::<Vec<_>>();
    let term = of("term ").last().map_or(0, |term| term.parse().unwrap());
    let vote = log.read_vote().await.map_err(text)?.map_or(0, |vote| vote.leader_id().term);
    if vote < term {
        return Err(format!("it voted in term {term}, and knows of {vote}"));
    }
    for key in of("acknowledged ") {
        if state.ledger().get(key.as_bytes()).map(|found| found.value) != Some(value(&key)) {
            return Err(format!("{key} was acknowledged and is not there"));
        }
    }
    let begun: BTreeSet<String> = of("begun ").into_iter().collect();
    let found = state.ledger().list(b"", None, usize::MAX);
    let strange = found.items.iter().find(|item| !begun.contains(std::str::from_utf8(&item.key).unwrap()));
    strange.map_or(Ok(()), |item| Err(format!("nobody wrote {:?}", item.key)))
}
