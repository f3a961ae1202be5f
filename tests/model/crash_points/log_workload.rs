//! Crash workload for the log and snapshot stores: a random sequence of all the operations that Raft can issue.

use std::io::Write as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_node::raft::RaftCommand;
use image_cloud_node::raft::log_store::LogStore;
use image_cloud_node::raft::snapshot::{FileSnapshotStore, SnapshotStore};
use image_cloud_node::raft::types::{Entry, LogId, Payload, Vote};
use image_cloud_protocol::id::{Incarnation, MemberId, NodeId, RequestId};
use image_cloud_protocol::ledger::{KvOperation, LedgerTime, LedgerWriteCommand};
use image_cloud_protocol::user::UnixMillis;
use openraft::EntryPayload;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::expected_state::{LogEntryId, ModelRaftLog, RaftStorageOp, WorkloadProgressMarker};
use super::recording::MARKS_FILE;

/// Small, so that a short run fills many segments.
pub const SEGMENT_BYTES: usize = 16 << 10;

/// Directories that must exist before the workload starts.
pub const DIRECTORIES: [&str; 2] = ["log", "snapshot"];

fn log_id((term, index): LogEntryId) -> LogId {
    LogId::new_term_index(term, index)
}

/// Returns a deterministic payload for an entry. Sizes range from empty to larger than a log segment.
fn payload((term, index): LogEntryId) -> Payload {
    if index % 11 == 0 {
        return EntryPayload::Blank;
    }
    let size = if index % 37 == 0 { 20_000 } else { (index * 7919 + term * 104_729) % 3000 };
    let value = Bytes::from(vec![(term * 31 + index) as u8; size as usize]);
    let put = KvOperation::Put { key: Bytes::from(format!("{term}/{index}")), value, expires_in_ms: None };
    let id = RequestId((u128::from(term) << 64 | u128::from(index)).to_be_bytes());
    EntryPayload::Normal(RaftCommand::Ledger {
        stamp: LedgerTime(term),
        date: UnixMillis(term),
        writes: [LedgerWriteCommand::kv(id, vec![put])].into(),
    })
}

pub fn entry(id: LogEntryId) -> Entry {
    Entry { log_id: log_id(id), payload: payload(id) }
}

fn snapshot_data(index: u64) -> Vec<u8> {
    vec![index as u8; (index % 50 * 200) as usize]
}

/// Opens the log and snapshot stores under `root`, and returns them with their recovered contents.
pub async fn open(root: &Path) -> Result<(LogStore, FileSnapshotStore, ModelRaftLog, Option<u64>), String> {
    let mut store =
        LogStore::open(&root.join("log"), &root.join("begun"), SEGMENT_BYTES).map_err(|error| error.to_string())?;
    let snapshots = FileSnapshotStore::open(&root.join("snapshot")).map_err(|error| error.to_string())?;
    let log = read_log_state(&mut store).await?;
    let snapshot = match snapshots.load().map_err(|error| error.to_string())? {
        None => None,
        Some(stored) => {
            let index =
                u64::from_be_bytes(stored.description.try_into().map_err(|_| "invalid snapshot metadata".to_owned())?);
            if stored.state != snapshot_data(index) {
                return Err(format!("snapshot at index {index} has unexpected data"));
            }
            Some(index)
        }
    };
    Ok((store, snapshots, log, snapshot))
}

async fn read_log_state(store: &mut LogStore) -> Result<ModelRaftLog, String> {
    let vote = store.read_vote().await.map_err(|error| error.to_string())?;
    let id = |id: LogId| (id.committed_leader_id().term, id.index());
    let committed = store.read_committed().await.map_err(|error| error.to_string())?;
    let log_state = store.get_log_state().await.map_err(|error| error.to_string())?;
    let entries = store.try_get_log_entries(..).await.map_err(|error| error.to_string())?;
    if let Some(mismatch) = entries.iter().find(|entry| entry.payload != payload(id(entry.log_id))) {
        return Err(format!("entry {} has an unexpected payload", mismatch.log_id));
    }
    let log = ModelRaftLog {
        vote: vote.map(|vote| vote.leader_id().term),
        entries: entries.into_iter().map(|entry| id(entry.log_id)).collect(),
        purged: log_state.last_purged_log_id.map(id),
        committed: committed.map(id),
    };
    if log.last() != log_state.last_log_id.map(id) {
        return Err(format!("log ends at {:?}, but reports {:?} as its last entry", log.last(), log_state.last_log_id));
    }
    Ok(log)
}

/// Writes progress marks, which the recording orders with the other events.
#[derive(Clone)]
pub struct ProgressMarkerWriter(Arc<Mutex<std::fs::File>>);

impl ProgressMarkerWriter {
    pub fn new(root: &Path) -> ProgressMarkerWriter {
        let file = std::fs::File::options().create(true).append(true).open(root.join(MARKS_FILE)).unwrap();
        ProgressMarkerWriter(Arc::new(Mutex::new(file)))
    }

    pub fn write_line(&self, line: &str) {
        self.0.lock().unwrap().write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    fn write_mark(&self, mark: &WorkloadProgressMarker) {
        self.write_line(&serde_json::to_string(mark).unwrap());
    }
}

struct RaftLogWorkload {
    rng: SmallRng,
    marks: ProgressMarkerWriter,
    store: LogStore,
    snapshots: FileSnapshotStore,
    log: ModelRaftLog,
    snapshot: Option<u64>,
    term: u64,
    next_sequence: usize,
}

/// Recovers the state on disk and performs `operations` random operations.
pub async fn run(root: &Path, seed: u64, operations: usize) {
    let (store, snapshots, log, snapshot) = open(root).await.unwrap();
    let marks = ProgressMarkerWriter::new(root);
    marks.write_mark(&WorkloadProgressMarker::Recovered { log: log.clone(), snapshot });
    let term = log.vote.max(log.last().map(|id| id.0)).unwrap_or(0) + 1;
    let rng = SmallRng::seed_from_u64(seed);
    let mut workload = RaftLogWorkload { rng, marks, store, snapshots, log, snapshot, term, next_sequence: 0 };
    while workload.next_sequence < operations {
        workload.step().await;
    }
}

impl RaftLogWorkload {
    fn mark_started(&mut self, operation: RaftStorageOp) -> usize {
        self.marks.write_mark(&WorkloadProgressMarker::Started { sequence: self.next_sequence, operation });
        self.next_sequence += 1;
        self.next_sequence - 1
    }

    fn mark_acknowledged(&self, sequence: usize) {
        self.marks.write_mark(&WorkloadProgressMarker::Acknowledged { sequence });
    }

    async fn step(&mut self) {
        let (last, committed) = (self.log.last(), self.log.committed);
        match self.rng.random_range(0..100) {
            0..10 => {
                self.term += 1;
                let sequence = self.mark_started(RaftStorageOp::Vote(self.term));
                // A vote for another member takes a different write path.
                let leader = if self.rng.random() { member() } else { other_member() };
                self.store.save_vote(&Vote::new(self.term, leader)).await.unwrap();
                self.log.vote = Some(self.term);
                self.mark_acknowledged(sequence);
            }
            10..60 => self.append().await,
            60..75 => {
                // Commit any entry after the current commit position.
                let first_uncommitted = self.log.entries.iter().position(|id| Some(*id) > committed);
                if let Some(first_uncommitted) = first_uncommitted {
                    let id = self.log.entries[self.rng.random_range(first_uncommitted..self.log.entries.len())];
                    self.mark_started(RaftStorageOp::Commit(id));
                    self.store.save_committed(Some(log_id(id))).await.unwrap();
                    self.log.committed = Some(id);
                }
            }
            75..82 => {
                let uncommitted = self.log.entries.iter().filter(|id| Some(**id) > committed).count();
                if uncommitted > 0 {
                    let retained = self.log.entries.len() - self.rng.random_range(1..=uncommitted);
                    let last_retained =
                        retained.checked_sub(1).map(|position| self.log.entries[position]).or(self.log.purged);
                    let sequence = self.mark_started(RaftStorageOp::TruncateAfter(last_retained));
                    self.store.truncate_after(last_retained.map(log_id)).await.unwrap();
                    self.log.entries.truncate(retained);
                    self.term += 1;
                    self.mark_acknowledged(sequence);
                }
            }
            82..90 => {
                let up_to = committed.filter(|id| Some(id.1) > self.snapshot);
                if let Some(up_to) = up_to {
                    self.save_snapshot(up_to.1);
                }
            }
            90..98 => {
                let covered = self.log.entries.iter().filter(|id| Some(id.1) <= self.snapshot).count();
                if covered > 0 {
                    let up_to = self.log.entries[self.rng.random_range(0..covered)];
                    self.purge(up_to).await;
                }
            }
            _ => {
                // Install a snapshot from the leader, which replaces the whole log.
                let Some((_, index)) = last else { return };
                // A crash may have persisted the last snapshot but lost the purge that followed it.
                let up_to = (self.term, index.max(self.snapshot.unwrap_or(0)) + self.rng.random_range(1..50));
                self.save_snapshot(up_to.1);
                self.purge(up_to).await;
            }
        }
    }

    /// Issues several appends concurrently.
    async fn append(&mut self) {
        let mut appends = Vec::new();
        for _ in 0..self.rng.random_range(1..=3) {
            let next = self.log.last().map_or(0, |id| id.1 + 1);
            let ids: Vec<LogEntryId> =
                (next..next + self.rng.random_range(1..=5)).map(|index| (self.term, index)).collect();
            self.log.entries.extend(&ids);
            appends.push((self.next_sequence, ids));
            self.next_sequence += 1;
        }
        let append = async |sequence: usize, ids: Vec<LogEntryId>| {
            self.marks.write_mark(&WorkloadProgressMarker::Started {
                sequence,
                operation: RaftStorageOp::Append(ids.clone()),
            });
            self.store.clone().blocking_append(ids.into_iter().map(entry)).await.unwrap();
            self.mark_acknowledged(sequence);
        };
        join_all(appends.into_iter().map(|(sequence, ids)| append(sequence, ids))).await;
    }

    fn save_snapshot(&mut self, index: u64) {
        let sequence = self.mark_started(RaftStorageOp::Snapshot(index));
        self.snapshots.save(&index.to_be_bytes(), &snapshot_data(index)).unwrap();
        self.snapshot = Some(index);
        self.mark_acknowledged(sequence);
    }

    async fn purge(&mut self, up_to: LogEntryId) {
        self.mark_started(RaftStorageOp::Purge(up_to));
        self.store.purge(log_id(up_to)).await.unwrap();
        self.log.entries.retain(|id| id.1 > up_to.1);
        self.log.purged = Some(up_to);
    }
}

/// Returns the member that owns the log.
pub fn member() -> MemberId {
    MemberId { node: NodeId(1), incarnation: Incarnation(7) }
}

fn other_member() -> MemberId {
    MemberId { node: NodeId(2), incarnation: Incarnation(7) }
}
