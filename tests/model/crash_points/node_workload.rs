//! Crash workload for a full Raft node: leads a single-node cluster, writes keys, takes snapshots and purges its log.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_node::raft::log_store::LogStore;
use image_cloud_node::raft::snapshot::FileSnapshotStore;
use image_cloud_node::raft::state_machine::StateMachine;
use image_cloud_node::raft::{RaftConfig, RaftNode};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::ledger::{KvOperation, LedgerWriteCommand};
use openraft::EntryPayload;
use openraft::storage::RaftLogReader;
use testkit::single_raft;

use super::log_workload::{ProgressMarkerWriter, SEGMENT_BYTES, member};

/// Directories that must exist before the workload starts.
pub const DIRECTORIES: [&str; 2] = ["raft/log", "raft/snapshot"];

/// Starts the node and waits until it is leader.
pub async fn start_leader(root: &Path) -> RaftNode {
    let mut settings = RaftConfig::new(member(), root.join("raft"));
    settings.snapshot_after = 40;
    settings.keep_after_snapshot = 5;
    settings.segment_bytes = SEGMENT_BYTES;
    single_raft::start_leader(settings).await
}

fn value_for(key: &str) -> Bytes {
    let len = key.bytes().fold(7, |sum: usize, byte| sum * 31 % 2000 + usize::from(byte));
    Bytes::from(key.as_bytes().repeat(len / key.len()))
}

/// Writes keys from several concurrent tasks, marking when each write starts and when it is acknowledged. `seed` keeps
/// the keys of different runs distinct.
pub async fn run(root: &Path, seed: u64, operations: usize) {
    let raft = start_leader(root).await;
    let marks = ProgressMarkerWriter::new(root);
    marks.write_line(&format!("term {}", raft.views().borrow().term));
    let run_writer = async |writer: usize| {
        for index in 0..operations / 4 {
            let key = format!("{seed}/{writer}/{index}");
            marks.write_line(&format!("begun {key}"));
            let operations =
                vec![KvOperation::Put { key: key.clone().into(), value: value_for(&key), expires_in_ms: None }];
            let id = RequestId((u128::from(seed) << 64 | (writer * 1_000_000 + index) as u128).to_be_bytes());
            single_raft::write(&raft, LedgerWriteCommand::kv(id, operations)).await;
            marks.write_line(&format!("acknowledged {key}"));
        }
    };
    join_all((0..4).map(run_writer)).await;
    raft.shutdown().await;
}

/// Checks the directory against the marks of all runs so far: every acknowledged key has its value, every stored key
/// was actually written, and no vote is lost.
pub async fn check(root: &Path, marks: &[String]) -> Result<(), String> {
    let stringify = |error: std::io::Error| error.to_string();
    let raft_dir = root.join("raft");
    let snapshots = FileSnapshotStore::open(&raft_dir.join("snapshot")).map_err(stringify)?;
    let state_machine = StateMachine::load(Arc::new(snapshots)).map_err(stringify)?;
    let mut log =
        LogStore::open(&raft_dir.join("log"), &raft_dir.with_extension("begun"), SEGMENT_BYTES).map_err(stringify)?;
    let (last, mut state) = {
        let applied = state_machine.applied();
        (applied.last, applied.state.clone())
    };
    let mut next_index = last.map_or(0, |id| id.index() + 1);
    for entry in log.try_get_log_entries(next_index..).await.map_err(stringify)? {
        if entry.log_id.index() != next_index {
            return Err(format!("snapshot covers {last:?}, but entry {next_index} is missing before {}", entry.log_id));
        }
        next_index += 1;
        if let EntryPayload::Normal(command) = entry.payload {
            state.apply(next_index, command, &mut Vec::new());
        }
    }
    let marks_with_prefix =
        |prefix: &str| marks.iter().filter_map(|mark| mark.strip_prefix(prefix)).map(str::to_owned).collect::<Vec<_>>();
    let term = marks_with_prefix("term ").last().map_or(0, |term| term.parse().unwrap());
    let vote = log.read_vote().await.map_err(stringify)?.map_or(0, |vote| vote.leader_id().term);
    if vote < term {
        return Err(format!("voted in term {term}, but recovered a vote for term {vote}"));
    }
    for key in marks_with_prefix("acknowledged ") {
        if state.ledger().get(key.as_bytes()).map(|item| item.value) != Some(value_for(&key)) {
            return Err(format!("acknowledged key {key} is missing"));
        }
    }
    let started: BTreeSet<String> = marks_with_prefix("begun ").into_iter().collect();
    let listing = state.ledger().list(b"", None, usize::MAX);
    let unexpected = listing.items.iter().find(|item| !started.contains(std::str::from_utf8(&item.key).unwrap()));
    unexpected.map_or(Ok(()), |item| Err(format!("found key {:?}, which was never written", item.key)))
}
