//! Raft: confirms the coordinator and orders the log. The only folder that names the Raft library.
//!
//! ```text
//! RaftNode ──── Group ──┬── Network ── RaftTransport (the node's connections)
//!   tokio  │    any     ├── LogStore   raft/log/        (a thread writes and syncs; Compaction keeps it short)
//!          │    runtime └── Machine    raft/snapshot/   (pure State, snapshot file; Feed: the last changes)
//!          └─ Proposals (writes that wait share an entry)
//! ```
//!
//! `view` translates the library's metrics for the election. `ballot` remembers who voted for this node. `members` changes the membership.
//! `replica` copies the state for a backup, and lets a cluster go on from such a copy. `compaction` keeps the log short. `wait_clock`
//! measures how long a disk or a majority has been silent. `cluster_clock` knows the date.
//!
//! `group`, `network` and `machine` run on any async runtime. The simulation runs them with stores in memory.
//!
//! # The journey of one write
//!
//! How a change of the key-value store comes to the disks of a majority.
//!
//! ```text
//! client            node 2 (follower)      node 1 (leader)                          node 3 (follower)
//!   │ 1 PUT ─────────▶│ 2 hands it on ──────▶│ 4 gathers what waits into one entry    │
//!   │                 │                      │ 5 log, sync ────── 5 append ──────────▶│ log, sync
//!   │                 │                      │ 6 a majority has it: apply             │
//!   │ ◀───────────────│◀─ 7 commit, revision │                                        │
//!   │ 3 the next PUT ───────────────────────▶│                                        │
//! ```
//!
//! 1. Any node accepts the call. The client chooses the request id, so that it can repeat an attempt that got no answer.
//! 2. A node that does not lead forwards the write to the leader (`raft/forward.rs`, `node/ledger.rs`), and its answer names the leader.
//!    While no leader is confirmed, the node holds the call for 200 ms at most, and then answers "no leader" (try again). Once a leader and
//!    a majority have been missing for a second, it answers "no quorum" at once.
//! 3. From then on the client asks the leader first (`client/calls/leader.rs`).
//! 4. Writes that wait while an entry is committed go into the next one (`raft/proposals.rs`). That entry also waits a moment for the
//!    clients that were just answered, because most of them write again (`core/group_commit.rs`). So hundreds of writes share one entry,
//!    its messages and its syncs, and a single writer waits for nobody.
//! 5. The disk works in the same way: what arrives during one sync shares the next (`raft/log_store/writer.rs`).
//! 6. `core/ledger` applies all operations of a write or none, and keeps the answer under the request id for at least a minute, whatever
//!    the clocks say. A repeated id gets that answer again, also after a change of the leader and from a snapshot. While the kept answers
//!    take more than 256 MiB, new requests are refused as overload.
//! 7. The answer has the number of the entry (`commit`) and the ledger's revision.
//!
//! **Reads.** For a linearizable read the leader asks a majority whether it still leads (ReadIndex), and then reads what it has applied.
//! Any other node asks the leader how many entries that is, and reads once it has applied as many itself. Reads that arrive while such a
//! question is under way share the next one. No lease is trusted: a leader that a majority found gone is replaced before its lease is over.
//!
//! **Time.** The ledger knows no clock, only the two times that the leader writes into each entry. The date is for signatures and rights
//! (`core/ledger/majority_clock.rs`). The stamp is for spans, such as the life of a key (`core/ledger/clock.rs`). It advances with the
//! leader's monotonic clock, and a new leader continues from the last stamp. The wall clock corrects it by at most 1 %. So no wall clock,
//! however wrong, lets a key expire more than 1 % early, or an answer be forgotten within its minute. While nobody leads, the stamp stands
//! still, and keys live that much longer.

mod disk_space;
pub mod error;
pub mod group;
pub mod log_store;
pub mod log_tail;
pub mod snapshot;
pub mod stall_timer;
pub mod state;
pub mod state_machine;
pub mod types;

mod change_feed;
mod cluster_clock;
mod compaction;
mod entry_display;
pub mod forward;
mod members;
pub mod messages;
mod network;
mod proposals;
mod read_index;
mod replica;
#[cfg(test)]
mod tests;
mod vote_tracker;

mod election_view;
mod forward_response;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::watch;

pub use self::change_feed::Forgotten;
use self::disk_space::DiskRoom;
pub use self::disk_space::reserved;
pub use self::error::{CampaignError, HandOverError, HashError, ProposeError, RaftError};
pub use self::forward_response::Written;
pub use self::members::MembershipError;
pub use self::network::{RaftTransport, TransportError};
pub use self::replica::Replica;
pub use self::types::{Command, Outcome};

use image_cloud_base::fs::create_private_directory;
use image_cloud_base::id::{ClusterId, LogPosition, MemberId, Term};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::election::{Cause, ElectionResult};
use image_cloud_base::protocol::ledger::{Answer, Change, Request, Write};
use image_cloud_base::protocol::log_tail::LogEnd;
use image_cloud_base::protocol::status::{Leadership, WrongClock};
use image_cloud_base::protocol::user::Date;
use image_cloud_base::time::{self, Moment};
use image_cloud_core::election::RaftView;
use image_cloud_core::ledger::Ledger;
use image_cloud_core::membership::Membership;
use image_cloud_core::membership::connection_policy::Confirmed;

use self::cluster_clock::ClusterClock;
use self::group::Group;
use self::log_store::{LogDisk, LogStore, SEGMENT_BYTES};
use self::proposals::Proposals;
use self::snapshot::FileSnapshots;
use self::stall_timer::WaitClock;
use self::state_machine::Machine;
use self::types::{Tokio, position};

/// How Raft runs on this node.
#[derive(Clone, Debug)]
pub struct RaftSettings {
    /// This node, in this incarnation.
    pub member: MemberId,
    /// The directory of the log and the snapshot, created if it is missing. The lock of the data directory protects it. The file
    /// `<directory>.begun` beside it says that this node has voted, so that a lost log is not taken for a first start.
    pub directory: PathBuf,
    /// Pause between the leader's heartbeats (400 ms). Each must be answered within this time, so it must be longer than a round trip.
    pub heartbeat: Duration,
    /// The shortest time in which a native election finds a leader (1.6 s).
    pub election_min: Duration,
    /// The longest time in which a native election finds a leader (2.4 s). Half of it is the [lease](RaftSettings::lease).
    pub election_max: Duration,
    /// Whether Raft starts elections by itself from the beginning, as the strategy `raft` wants.
    pub native_elections: bool,
    /// Entries after which a snapshot is made (7,000). But the log must first grow as large as the ledger.
    pub snapshot_after: u64,
    /// Bytes of the log after which a snapshot is made (64 MiB). Here, too, the log must first grow as large as the ledger.
    pub snapshot_after_bytes: u64,
    /// Time after which a snapshot is made if anything was committed since the last one (1 h).
    pub snapshot_after_time: Duration,
    /// Entries that stay in the log although a snapshot covers them (1,000), so that a node that was away briefly needs no snapshot.
    pub keep_after_snapshot: u64,
    /// Bytes that these entries may take (16 MiB). The last file of the log always stays.
    pub keep_bytes: u64,
    /// Bytes that the ledger may hold, as [`Ledger::footprint_bytes`] counts them (512 MiB). All of it is in memory, and in each snapshot.
    pub ledger_bytes: u64,
    /// Bytes of kept answers above which new requests are refused (256 MiB). Answers are kept for a minute, so this is enough for 46,000
    /// writes a second, more than the fastest writers that were measured. Together with the largest ledger, the answers still fit a
    /// snapshot.
    pub answers_bytes: u64,
    /// The size of each file of the log (8 MiB). Files are deleted whole.
    pub segment_bytes: usize,
    /// Writes that may wait for the next entry (256). One more is refused at once.
    pub waiting_writes: usize,
}

impl RaftSettings {
    /// The defaults.
    pub fn new(member: MemberId, directory: impl Into<PathBuf>) -> Self {
        RaftSettings {
            member,
            directory: directory.into(),
            heartbeat: Duration::from_millis(400),
            election_min: Duration::from_millis(1_600),
            election_max: Duration::from_millis(2_400),
            native_elections: false,
            snapshot_after: 7_000,
            snapshot_after_bytes: 64 << 20,
            snapshot_after_time: Duration::from_secs(3600),
            keep_after_snapshot: 1_000,
            keep_bytes: 16 << 20,
            ledger_bytes: 512 << 20,
            answers_bytes: 256 << 20,
            segment_bytes: SEGMENT_BYTES,
            waiting_writes: 256,
        }
    }

    /// How long after hearing a leader its voters vote for nobody else, unless a majority found it gone.
    pub fn lease(&self) -> Duration {
        self.election_max / 2
    }
}

/// A command that is committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The command's position in the log.
    pub position: LogPosition,
    pub outcome: Outcome,
}

/// Raft on this node, with its log and snapshot on disk. Runs on the tokio runtime in which [`open`](RaftNode::open) was called. Clones
/// share it.
#[derive(Clone)]
pub struct RaftNode {
    group: Group<Tokio>,
    log: Arc<LogDisk>,
    proposals: Proposals,
    cluster_clock: ClusterClock,
    views: watch::Receiver<RaftView>,
    memberships: watch::Receiver<Membership>,
    fault: watch::Receiver<Option<RaftError>>,
    syncs: Arc<WaitClock>,
    ledger_bytes: u64,
    room: Arc<DiskRoom>,
    /// Locked while the state is hashed.
    hashing: Arc<Mutex<()>>,
    /// How many calls this node has forwarded to a leader.
    forwarded_calls: Arc<AtomicU64>,
}

impl RaftNode {
    /// Opens log and snapshot and takes part from now on. Nothing that computes for long may share the runtime's thread.
    ///
    /// # Errors
    /// [`RaftError::Directory`], [`RaftError::Corrupt`], [`RaftError::Settings`], [`RaftError::Stopped`].
    pub async fn open(settings: RaftSettings, transport: Arc<dyn RaftTransport>) -> Result<RaftNode, RaftError> {
        let (log_store, machine) = open_stores(settings.member, &settings.directory, settings.segment_bytes)?;
        let (syncs, disk, log) = (log_store.syncs(), log_store.disk(), Arc::new(log_store.disk()));
        let group = Group::start(&settings, SnapshotPolicy::Never, transport, log_store, machine).await?;

        // The library has published what it read from disk when it answers this. An empty view would be taken for a first start.
        let answer = group.raft().with_raft_state(|_| ()).await;
        answer.map_err(|fatal| group.stopped(&fatal))?;
        let (view_sender, views) = watch::channel(group.view());
        let (membership_sender, memberships) = watch::channel(group.membership());
        let (fault_sender, fault) = watch::channel(None);
        tokio::spawn(watch_metrics(group.clone(), view_sender, membership_sender, fault_sender));
        tokio::spawn(finish_changes(group.clone(), memberships.clone()));
        tokio::spawn(compaction::compact(
            group.clone(),
            disk,
            compaction::Limits::from(&settings),
            settings.keep_bytes,
        ));
        let cluster_clock = ClusterClock::new(settings.member, memberships.clone());
        let room = Arc::new(DiskRoom::new(settings.directory.clone()));
        let (waiting, answers_bytes) = (settings.waiting_writes, settings.answers_bytes);
        let proposals = Proposals::start(group.clone(), cluster_clock.clone(), waiting, answers_bytes);
        let (ledger_bytes, hashing, forwarded_calls) = (settings.ledger_bytes, Arc::default(), Arc::default());
        Ok(RaftNode {
            group,
            log,
            proposals,
            cluster_clock,
            views,
            memberships,
            fault,
            syncs,
            ledger_bytes,
            room,
            hashing,
            forwarded_calls,
        })
    }

    /// Receives Raft's state, as the election sees it, whenever it changes.
    pub fn views(&self) -> watch::Receiver<RaftView> {
        self.views.clone()
    }

    /// This node's part in the Raft group, for campaigns, hand-overs, changes of the members, and reads.
    pub fn group(&self) -> &Group<Tokio> {
        &self.group
    }

    /// Receives the membership, as this node knows it, whenever it changes.
    pub fn memberships(&self) -> watch::Receiver<Membership> {
        self.memberships.clone()
    }

    /// Becomes `Some` when Raft stops by itself, for example because a sync of the disk failed. The node must end then.
    pub fn fault(&self) -> watch::Receiver<Option<RaftError>> {
        self.fault.clone()
    }

    /// The latest term that this node knows, and where its log ends. Asks Raft itself, because views lag behind. `None` when Raft has
    /// ended.
    pub async fn log_end(&self) -> Option<(Term, LogPosition)> {
        self.group.log_end().await.ok()
    }

    /// As leader: how much of the log each member has confirmed. Empty if this node does not lead.
    pub fn confirmed(&self) -> Confirmed {
        let metrics = self.group.raft().metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return Confirmed::default();
        }
        let logs = metrics.replication.iter().flatten().map(|(member, matched)| (*member, position(*matched)));
        Confirmed { term: Term(metrics.current_term), logs: logs.collect() }
    }

    /// How many calls this node has forwarded to a leader since it was started.
    pub fn forwarded_calls(&self) -> u64 {
        self.forwarded_calls.load(Ordering::Relaxed)
    }

    /// Whether this node leads, according to Raft's latest metrics.
    pub fn leads(&self) -> bool {
        self.group.must_lead().is_ok()
    }

    /// Whether the queue of writes that wait for a log entry is full. Then the next write is refused.
    pub fn is_full_of_writes(&self) -> bool {
        self.proposals.is_full()
    }

    /// Resolves when every write that this node has taken is answered. That works after a hand-over, too: the next leader commits the
    /// entries that were under way, and this node learns of it.
    pub async fn writes_answered(&self) {
        self.proposals.all_answered().await;
    }

    /// As leader: commits and applies a write of the ledger, together with others that wait.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn write(&self, write: Write) -> Result<Answer, ProposeError> {
        let mut answers = self.write_bulk(vec![write]).await?;
        answers.pop().ok_or_else(|| ProposeError::Unknown("the entry has no answer".to_owned()))
    }

    /// As leader: commits and applies the writes of one message. Each is done for itself, and they are answered together.
    ///
    /// # Errors
    /// [`ProposeError`], for all of them.
    pub async fn write_bulk(&self, writes: Vec<Write>) -> Result<Vec<Answer>, ProposeError> {
        writes.iter().try_for_each(|write| self.admit(write))?;
        self.proposals.write(writes).await
    }

    /// Refuses a write at once, before it takes a place in the queue.
    fn admit(&self, write: &Write) -> Result<(), ProposeError> {
        self.group.must_lead()?;
        self.has_room(write)?;
        // Signatures are checked against the date, which a new leader knows only when it has heard the clocks of a majority.
        if !matches!(write.request, Request::Kv(_)) && self.known_date().is_none() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        Ok(())
    }

    /// Commits and applies a write. If another node leads, forwards the write to it. The caller must have checked the signature.
    ///
    /// # Errors
    /// [`ProposeError`]; `NotLeader` only if this node knows no leader, or the one that it knows has lost the lead.
    pub async fn write_anywhere(&self, write: Write) -> Result<Written, ProposeError> {
        forward::write(self, write).await
    }

    /// The date, by the clocks of a majority of the voters. A node that has heard no majority since it started has only its own clock.
    pub fn date(&self) -> Date {
        self.known_date().unwrap_or_else(|| Date(time::unix_millis()))
    }

    fn known_date(&self) -> Option<Date> {
        self.cluster_clock.date(self.last_date())
    }

    /// The date of the last entry that was applied here.
    fn last_date(&self) -> Date {
        self.read(Ledger::date).1
    }

    /// Takes note of what another member's clock showed, according to its heartbeat.
    pub fn hear_clock(&self, member: MemberId, shown: Date, at: Moment) {
        self.cluster_clock.hear(member, shown, at);
    }

    /// The members whose clocks are far from the date.
    pub fn wrong_clocks(&self) -> Vec<WrongClock> {
        self.cluster_clock.wrong(self.last_date())
    }

    /// As leader: refuses a write that would let the ledger grow over its limit, or fill the disk. Writes that only delete, and repeated
    /// writes, always pass. Views have room of their own: a full store must not keep people from their pictures.
    fn has_room(&self, write: &Write) -> Result<(), ProposeError> {
        let (applied, is_view) = (self.group.machine().applied(), write.is_view());
        let ledger = applied.state.ledger();
        if !is_view && self.room.is_short(write.size_bytes() as u64) && !ledger.has_room(write, 0) {
            return Err(ProposeError::Full { limit: 0 });
        }
        let limit = if is_view { self.ledger_bytes + self.ledger_bytes / 16 } else { self.ledger_bytes };
        if ledger.has_room(write, limit) { Ok(()) } else { Err(ProposeError::Full { limit: self.ledger_bytes }) }
    }

    /// How many syncs the log has made, and how long they took together.
    pub fn syncs(&self) -> (u64, Duration) {
        self.syncs.counted()
    }

    /// Waits until this node has applied everything that was committed before the call, whichever node leads.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn read_barrier_anywhere(&self) -> Result<(), ProposeError> {
        forward::read_barrier(self).await
    }

    /// The last entries of this node's log, at most `last`, in words for people. Those that only let the time go on are left out, unless
    /// `all` are asked for.
    ///
    /// # Errors
    /// I/O errors of the log's disk.
    pub async fn last_entries(&self, last: usize, all: bool) -> io::Result<LogEnd> {
        log_tail::of_running(&self.log, self.group.me().node, &self.group.view(), last, all).await
    }

    /// Reads the ledger as applied here, and returns the number of applied entries with the result. `read` must be quick, because no entry
    /// is applied meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&Ledger) -> T) -> (u64, T) {
        let applied = self.group.machine().applied();
        (position(applied.last).length, read(applied.state.ledger()))
    }

    /// A copy of the ledger as applied here, for longer reads, and the number of applied entries. Only a few pointers are copied.
    pub fn ledger(&self) -> (u64, Ledger) {
        self.read(Ledger::clone)
    }

    /// Up to `limit` changes of the ledger after a revision, of keys that begin with `prefix`, and the revision up to which they are
    /// complete.
    ///
    /// # Errors
    /// [`Forgotten`] if older changes would be needed.
    pub fn changes_after(&self, revision: u64, prefix: &[u8], limit: usize) -> Result<(Vec<Change>, u64), Forgotten> {
        self.group.machine().feed().after(revision, prefix, limit)
    }

    /// Receives the revision of the latest change of the ledger.
    pub fn ledger_revision(&self) -> watch::Receiver<u64> {
        self.group.machine().feed().revision()
    }

    /// The number of applied entries, and the BLAKE3-256 hash of the resulting state. The hash is equal on all nodes that have applied the
    /// same entries. It takes a while for a large ledger, so call this where blocking is allowed.
    ///
    /// # Errors
    /// [`HashError::Busy`] while another hash is computed. Each keeps a core busy, and a copy of the state in memory.
    pub fn state_hash(&self) -> Result<(u64, [u8; 32]), HashError> {
        let _one_at_a_time = self.hashing.try_lock().ok_or(HashError::Busy)?;
        let (length, state) = {
            let applied = self.group.machine().applied();
            (position(applied.last).length, applied.state.clone())
        };
        Ok((length, codec::hash(&state)?))
    }

    /// Answers a request that `caller` has sent through its [`RaftTransport`].
    pub async fn receive(&self, caller: MemberId, request: Vec<u8>) -> Vec<u8> {
        self.group.receive(caller, request, |write| forward::take(self, write)).await
    }

    /// The level of the cluster, as far as this node knows.
    pub fn level(&self) -> Level {
        self.group.machine().applied().state.level()
    }

    /// The cluster id, once this node has applied the first membership.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.group.machine().applied().state.cluster_id()
    }

    /// The last elections that were recorded, the oldest first.
    pub fn elections(&self) -> Vec<ElectionResult> {
        self.group.machine().applied().state.elections().cloned().collect()
    }

    /// Why that coordinator was elected, if the log has brought its record here.
    pub fn cause_of(&self, coordinator: Leadership) -> Option<Cause> {
        let machine = self.group.machine().applied();
        machine.state.elections().find(|result| result.coordinator == coordinator).map(|result| result.cause)
    }

    /// As leader: for how long no majority has confirmed an entry, not counting the time that its bytes may take. Zero while no entry is
    /// under way.
    pub fn unconfirmed(&self) -> Duration {
        self.proposals.unconfirmed()
    }

    /// For how long the log's disk has been working on a sync without finishing any; zero while nothing waits for it.
    pub fn disk_waits(&self) -> Duration {
        self.syncs.waits(time::now())
    }

    /// Stops Raft on this node.
    pub async fn shutdown(&self) {
        self.group.shutdown().await;
    }
}

/// Opens the log and the snapshot of a node, or creates them.
fn open_stores(node: MemberId, directory: &Path, segment_bytes: usize) -> Result<(LogStore, Machine), RaftError> {
    let (log_directory, snapshot_directory) = (directory.join("log"), directory.join("snapshot"));
    for directory in [&log_directory, &snapshot_directory] {
        create_private_directory(directory).map_err(|error| storage_error(node, "create", directory, &error))?;
    }
    let machine = FileSnapshots::open(&snapshot_directory)
        .and_then(|snapshots| Machine::load(Arc::new(snapshots)))
        .map_err(|error| storage_error(node, "read", &snapshot_directory, &error))?;
    let log_store = LogStore::open(&log_directory, &directory.with_extension("begun"), segment_bytes)
        .map_err(|error| storage_error(node, "open", &log_directory, &error))?;
    Ok((log_store, machine))
}

fn storage_error(node: MemberId, what: &'static str, path: &Path, error: &io::Error) -> RaftError {
    let (path, text) = (path.to_owned(), error.to_string());
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => RaftError::Corrupt { node, path, error: text },
        _ => RaftError::Directory { node, what, path, error: text },
    }
}

/// How late a view may report the log's progress. This progress changes several times with every write, and each new view wakes a thread.
const PROGRESS_PAUSE: Duration = Duration::from_millis(10);

/// Publishes Raft's view whenever it changes, but progress of the log only after [`PROGRESS_PAUSE`]. Ends when Raft has ended.
async fn watch_metrics(
    group: Group<Tokio>,
    views: watch::Sender<RaftView>,
    memberships: watch::Sender<Membership>,
    fault: watch::Sender<Option<RaftError>>,
) {
    let mut metrics = group.raft().metrics();
    let mut server = group.raft().server_metrics();
    let mut last_known = None;
    loop {
        let running = metrics.borrow_watched().running_state.clone();
        // Publish the membership before the view: a node that learns of a new voter must be able to reach it. Make it anew only if it may
        // have changed.
        let known = group.known_memberships();
        if last_known != Some(known) {
            last_known = Some(known);
            let membership = group.membership();
            memberships.send_if_modified(|old| {
                let changed = *old != membership;
                *old = membership;
                changed
            });
        }
        let view = group.view();
        views.send_if_modified(|old| {
            let changed = *old != view;
            *old = view;
            changed
        });
        if let Err(fatal) = running {
            if !matches!(fatal, openraft::errors::Fatal::Stopped) {
                log::error!("{}", group.stopped(&fatal));
                fault.send_replace(Some(group.stopped(&fatal)));
            }
            return;
        }
        let progress = async {
            tokio::time::sleep(PROGRESS_PAUSE).await;
            metrics.changed().await.is_ok()
        };
        // New votes, leaders and memberships end the pause.
        let is_alive = tokio::select! {
            changed = server.changed() => changed.is_ok(),
            is_alive = progress => is_alive,
        };
        // When Raft stops, its last metrics say why, and the next round of this loop reports it. After a panic they still say that it runs.
        if !is_alive && metrics.borrow_watched().running_state.is_ok() {
            log::error!("{}", group.stopped(&openraft::errors::Fatal::Panicked));
            fault.send_replace(Some(group.stopped(&openraft::errors::Fatal::Panicked)));
            return;
        }
    }
}

/// How long a change of voters may stay unfinished. After that, the leader that began it is taken to be gone, and the present leader
/// finishes the change.
const UNFINISHED: Duration = Duration::from_secs(1);

/// As leader: finishes changes of the members that an earlier leader has left half done. Ends when Raft has ended.
async fn finish_changes(group: Group<Tokio>, mut memberships: watch::Receiver<Membership>) {
    while memberships.wait_for(Membership::is_changing).await.is_ok() {
        let begun = group.membership();
        tokio::time::sleep(UNFINISHED).await;
        let membership = group.membership();
        if membership.is_changing()
            && membership == begun
            && let Err(error) = group.finish_change(&membership).await
        {
            // Every node tries this, and only the leader can succeed.
            verbose!("node {}: an unfinished change of members stands: {error}", group.me());
        }
    }
}
