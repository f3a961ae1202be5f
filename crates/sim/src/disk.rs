//! A simulated disk. Writes are visible immediately and synced later, in order. A crash can lose unsynced writes.
//!
//! The *checker* is the `InvariantChecker`, which inspects the disks to verify Raft's safety properties.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io;
use std::ops::{Range, RangeBounds, RangeInclusive};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::runtime::SimRuntime;
use image_cloud_node::raft::snapshot::{SnapshotStore, StoredSnapshot};
use image_cloud_node::raft::types::{Entry, LogId, TypeConfig, Vote};
use image_cloud_protocol::time::MonotonicTime;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{AsyncRuntime, OptionalSend};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::runtime::now;

/// How often a sync checks whether its disk is still stalled.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A healthy disk syncs within this range, apart from rare outliers.
const SYNC_MICROS: Range<u64> = 50..2_000;
const OUTLIER_SYNC_MICROS: u64 = 20_000;
const OUTLIER_PROBABILITY: f64 = 0.02;

/// The persistent state of a Raft log.
#[derive(Clone, Default)]
pub struct PersistedRaftLog {
    pub vote: Option<Vote>,
    pub entries: BTreeMap<u64, Entry>,
    /// The last entry that was removed because a snapshot covers it.
    pub purged: Option<LogId>,
    pub committed: Option<LogId>,
}

impl PersistedRaftLog {
    fn last(&self) -> Option<LogId> {
        self.entries.last_key_value().map(|(_, entry)| entry.log_id).or(self.purged)
    }

    /// Returns `true` if the log contains an entry with this index and term.
    pub fn contains(&self, id: LogId) -> bool {
        self.entries.get(&id.index()).is_some_and(|entry| entry.log_id == id)
    }

    fn apply(&mut self, write: RaftLogWrite) {
        match write {
            RaftLogWrite::Vote(vote) => self.vote = Some(vote),
            RaftLogWrite::Append(entries) => {
                self.entries.extend(entries.into_iter().map(|entry| (entry.log_id.index(), entry)));
            }
            RaftLogWrite::TruncateFrom(index) => {
                self.entries.split_off(&index);
            }
            RaftLogWrite::Purge(up_to) => {
                self.entries = self.entries.split_off(&(up_to.index() + 1));
                self.purged = self.purged.max(Some(up_to));
            }
            RaftLogWrite::Committed(committed) => self.committed = self.committed.max(committed),
        }
    }
}

#[derive(Clone)]
enum RaftLogWrite {
    Vote(Vote),
    Append(Vec<Entry>),
    TruncateFrom(u64),
    Purge(LogId),
    Committed(Option<LogId>),
}

/// Whether fsync actually makes writes durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FsyncMode {
    /// Synced writes survive a crash.
    Durable,
    /// The disk reports a successful sync but still loses the writes. The checker must detect this.
    Lossy,
}

pub struct SimDisk {
    /// The log as its node reads it: `synced` with the `pending` writes applied.
    pub visible: PersistedRaftLog,
    /// The log that is certain to survive a crash.
    synced: PersistedRaftLog,
    pending: VecDeque<RaftLogWrite>,
    /// The number of writes so far, which is also the sequence number of the latest one.
    pub write_count: u64,
    /// Incremented on each crash. Writes through handles from earlier epochs are ignored.
    epoch: u64,
    /// While set, no sync completes. The time is that of the stall's start, or of the first write that waits for it.
    stalled_since: Option<MonotonicTime>,
    /// While set, syncs run one at a time and each takes a random time in this range.
    slow_latency: Option<RangeInclusive<Duration>>,
    /// The slow sync in progress and the one queued behind it.
    slow_syncs: VecDeque<Range<MonotonicTime>>,
    fsync_mode: FsyncMode,
    rng: SmallRng,
    snapshot: Option<StoredSnapshot>,
    /// Entries purged since the checker's last observation. They are covered by a snapshot and therefore committed.
    pub purged: Vec<Entry>,
}

impl SimDisk {
    /// Whether a write is waiting for its sync. Purges and commit positions do not start a sync.
    fn is_syncing(&self) -> bool {
        self.pending.iter().any(|write| !matches!(write, RaftLogWrite::Purge(_) | RaftLogWrite::Committed(_)))
    }

    /// Returns the sequence number of the last write that is no longer pending.
    fn synced_sequence(&self) -> u64 {
        self.write_count - self.pending.len() as u64
    }

    fn persist_oldest_write(&mut self) {
        let write = self.pending.pop_front().unwrap();
        self.synced.apply(write);
    }

    /// Saves the entries that a purge is about to remove, provided that they are known to be committed.
    fn save_purged_for_checker(&mut self, up_to: LogId) {
        // If the log lacks `up_to`, a snapshot replaces the entire log, including entries that were never committed.
        if !self.visible.contains(up_to) {
            return;
        }
        for (_, entry) in self.visible.entries.range(..=up_to.index()) {
            self.purged.push(entry.clone());
        }
    }

    /// Schedules a slow sync and returns the time until it completes, or `None` if the disk is not slow. As in the real
    /// log, all writes that arrive during one sync share the next.
    fn schedule_slow_sync(&mut self) -> Option<Duration> {
        let latency = self.slow_latency.clone()?;
        let now = now();
        self.slow_syncs.retain(|sync| sync.end > now);
        let has_queued_sync = self.slow_syncs.len() >= 2;
        if !has_queued_sync {
            let start = self.slow_syncs.back().map_or(now, |sync| sync.end);
            let end = start + self.rng.random_range(latency);
            self.slow_syncs.push_back(start..end);
        }
        self.slow_syncs.back().map(|sync| sync.end.since(now))
    }
}

/// A shared handle to a simulated disk.
#[derive(Clone)]
pub struct SharedSimDisk(Arc<Mutex<SimDisk>>);

impl SharedSimDisk {
    pub fn new(seed: u64, fsync_mode: FsyncMode) -> Self {
        SharedSimDisk(Arc::new(Mutex::new(SimDisk {
            visible: PersistedRaftLog::default(),
            synced: PersistedRaftLog::default(),
            pending: VecDeque::new(),
            write_count: 0,
            epoch: 0,
            stalled_since: None,
            slow_latency: None,
            slow_syncs: VecDeque::new(),
            fsync_mode,
            rng: SmallRng::seed_from_u64(seed),
            snapshot: None,
            purged: Vec::new(),
        })))
    }

    pub fn lock(&self) -> std::sync::MutexGuard<'_, SimDisk> {
        self.0.lock().unwrap()
    }

    /// Simulates a crash. A random prefix of the unsynced writes survives.
    pub fn crash(&self) {
        let mut disk = self.lock();
        disk.epoch += 1;
        let unsynced = disk.pending.len();
        let surviving = disk.rng.random_range(0..=unsynced);
        for _ in 0..surviving {
            disk.persist_oldest_write();
        }
        disk.pending.clear();
        disk.slow_syncs.clear();
        disk.visible = disk.synced.clone();
    }

    /// Stalls the disk, or resumes it so that pending syncs complete.
    pub fn set_stalled(&self, is_stalled: bool) {
        let mut disk = self.lock();
        if is_stalled {
            disk.stalled_since.get_or_insert(now());
        } else {
            disk.stalled_since = None;
        }
    }

    /// Makes every later sync take a random time within `latency`. `None` restores the normal speed.
    pub fn set_sync_latency(&self, latency: Option<RangeInclusive<Duration>>) {
        self.lock().slow_latency = latency;
    }

    /// Whether the disk is slow or stalled.
    pub fn is_faulty(&self) -> bool {
        let disk = self.lock();
        disk.stalled_since.is_some() || disk.slow_latency.is_some()
    }

    /// Returns how long the current sync has been running. Zero unless the disk is slow or stalled.
    pub fn pending_sync_time(&self) -> Duration {
        let disk = self.lock();
        let now = now();
        if let Some(stalled_since) = disk.stalled_since
            && disk.is_syncing()
        {
            return now.since(stalled_since);
        }
        match disk.slow_syncs.iter().find(|sync| sync.contains(&now)) {
            Some(sync) => now.since(sync.start),
            None => Duration::ZERO,
        }
    }

    /// Opens the log for the current epoch.
    pub fn open(&self) -> SimRaftLog {
        SimRaftLog { epoch: self.lock().epoch, disk: self.clone() }
    }
}

impl SnapshotStore for SharedSimDisk {
    fn save(&self, meta: &[u8], state: &[u8]) -> io::Result<()> {
        self.lock().snapshot = Some(StoredSnapshot { description: meta.to_vec(), state: state.to_vec() });
        Ok(())
    }

    fn load(&self) -> io::Result<Option<StoredSnapshot>> {
        Ok(self.lock().snapshot.clone())
    }
}

/// A log handle that is valid until the next crash.
#[derive(Clone)]
pub struct SimRaftLog {
    epoch: u64,
    disk: SharedSimDisk,
}

/// A write that is visible, but not yet synced.
struct BufferedWrite {
    sequence: u64,
    /// The time that the sync takes on a healthy disk.
    latency: Duration,
}

#[derive(PartialEq, Eq)]
enum SyncOutcome {
    Completed,
    Crashed,
}

impl SimRaftLog {
    /// Buffers a write. Returns `None` if the node has crashed.
    fn buffer(&self, write: RaftLogWrite) -> Option<BufferedWrite> {
        let mut disk = self.disk.lock();
        if disk.epoch != self.epoch {
            return None;
        }
        if let RaftLogWrite::Purge(up_to) = &write {
            disk.save_purged_for_checker(*up_to);
        }
        // A stall is measured from the first write that has to wait for it.
        if disk.stalled_since.is_some() && !disk.is_syncing() {
            disk.stalled_since = Some(now());
        }
        disk.visible.apply(write.clone());
        disk.pending.push_back(write);
        disk.write_count += 1;
        let is_outlier = disk.rng.random_bool(OUTLIER_PROBABILITY);
        let micros = if is_outlier { OUTLIER_SYNC_MICROS } else { disk.rng.random_range(SYNC_MICROS) };
        Some(BufferedWrite { sequence: disk.write_count, latency: Duration::from_micros(micros) })
    }

    /// Writes and syncs. Never completes if the node has crashed.
    async fn write_synced(&self, write: RaftLogWrite) -> Result<(), io::Error> {
        let Some(buffered) = self.buffer(write) else { return std::future::pending().await };
        let outcome = self.sync(buffered).await;
        match outcome {
            SyncOutcome::Completed => Ok(()),
            SyncOutcome::Crashed => std::future::pending().await,
        }
    }

    /// Syncs all writes up to and including this one.
    async fn sync(&self, buffered: BufferedWrite) -> SyncOutcome {
        let slow_latency = self.disk.lock().schedule_slow_sync();
        SimRuntime::sleep(slow_latency.unwrap_or(buffered.latency)).await;
        while self.disk.lock().stalled_since.is_some() {
            SimRuntime::sleep(STALL_POLL_INTERVAL).await;
        }
        let mut disk = self.disk.lock();
        if disk.epoch != self.epoch {
            return SyncOutcome::Crashed;
        }
        // A lossy disk reports success too, but leaves the writes pending.
        if disk.fsync_mode == FsyncMode::Lossy {
            return SyncOutcome::Completed;
        }
        while disk.synced_sequence() < buffered.sequence {
            disk.persist_oldest_write();
        }
        SyncOutcome::Completed
    }
}

impl RaftLogReader<TypeConfig<SimRuntime>> for SimRaftLog {
    async fn try_get_log_entries<B>(&mut self, range: B) -> Result<Vec<Entry>, io::Error>
    where
        B: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        Ok(self.disk.lock().visible.entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.disk.lock().visible.vote)
    }
}

impl RaftLogStorage<TypeConfig<SimRuntime>> for SimRaftLog {
    type LogReader = SimRaftLog;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig<SimRuntime>>, io::Error> {
        let disk = self.disk.lock();
        Ok(LogState { last_purged_log_id: disk.visible.purged, last_log_id: disk.visible.last() })
    }

    async fn get_log_reader(&mut self) -> SimRaftLog {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.write_synced(RaftLogWrite::Vote(*vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.buffer(RaftLogWrite::Committed(committed));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let disk = self.disk.lock();
        // Limit the commit position to the end of the log. The result is `None` if either is `None`.
        Ok(disk.visible.committed.min(disk.visible.last()))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig<SimRuntime>>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        if let Some(write) = self.buffer(RaftLogWrite::Append(entries.into_iter().collect())) {
            let log = self.clone();
            SimRuntime::spawn(async move {
                if log.sync(write).await == SyncOutcome::Completed {
                    callback.io_completed(Ok(()));
                }
            });
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let first_removed = last.map_or(0, |id| id.index() + 1);
        // As in the real log, a truncation is synced, so that the log cannot contradict a later snapshot after a crash.
        self.write_synced(RaftLogWrite::TruncateFrom(first_removed)).await
    }

    async fn purge(&mut self, up_to: LogId) -> Result<(), io::Error> {
        self.buffer(RaftLogWrite::Purge(up_to));
        Ok(())
    }
}
