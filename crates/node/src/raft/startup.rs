//! Opens a node's log and snapshot, and starts Raft and its background tasks.

use std::io;
use std::path::Path;
use std::sync::Arc;

use image_cloud_base::fs::create_private_directory;
use image_cloud_base::task::spawn;
use image_cloud_base::time;
use image_cloud_protocol::id::MemberId;
use openraft::SnapshotPolicy;
use tokio::sync::watch;

use super::cluster_clock::ClusterClock;
use super::disk_space::DiskSpace;
use super::handle::RaftGroup;
use super::log_store::LogStore;
use super::proposals::ProposalQueue;
use super::snapshot::FileSnapshotStore;
use super::state_machine::StateMachine;
use super::view_publisher::watch_metrics;
use super::{RaftConfig, RaftError, RaftNode, RaftTransport, compaction, role_log};

impl RaftNode {
    /// Opens the log and snapshot and starts Raft. Long computations must not run on the runtime's thread.
    ///
    /// # Errors
    /// Returns [`RaftError::Directory`] or [`RaftError::Corrupt`] if storage cannot be opened, and
    /// [`RaftError::Settings`] or [`RaftError::Stopped`] if Raft cannot start.
    pub async fn open(config: RaftConfig, transport: Arc<dyn RaftTransport>) -> Result<RaftNode, RaftError> {
        let (log_store, machine) = open_stores(config.member, &config.directory, config.segment_bytes)?;
        let disk_space = DiskSpace::monitor(config.directory.clone())
            .map_err(|error| storage_error(config.member, "monitor", &config.directory, &error))?;
        let sync_timer = log_store.sync_timer();
        let compaction_log = log_store.downgrade();
        let log = Arc::new(log_store.downgrade());
        // openraft takes no snapshots on its own, because the compaction task triggers them.
        let group = RaftGroup::start(&config, SnapshotPolicy::Never, transport, log_store, machine).await?;
        let group = group.with_timers(time::now, sync_timer.clone());

        // This empty query waits until openraft has published the state that it loaded from disk. A view taken earlier
        // would be empty, and would be mistaken for a first start.
        group.raft().with_raft_state(|_| ()).await.map_err(|fatal| group.to_raft_error(&fatal))?;

        let (view_sender, views) = watch::channel(group.view());
        let (membership_sender, memberships) = watch::channel(group.membership());
        let (fault_sender, fault) = watch::channel(None);
        spawn(watch_metrics(group.clone(), view_sender, membership_sender, fault_sender));
        spawn(role_log::log_role_changes(group.clone()));
        spawn(group.clone().finish_abandoned_changes());
        spawn(compaction::run_compaction(
            group.clone(),
            compaction_log,
            compaction::SnapshotThresholds::from(&config),
            config.keep_bytes,
        ));

        let cluster_clock = ClusterClock::new(config.member, memberships.clone());
        let max_pending_writes = config.waiting_writes;
        let max_dedup_bytes = config.dedup_bytes;
        let proposals = ProposalQueue::start(group.clone(), cluster_clock.clone(), max_pending_writes, max_dedup_bytes);
        Ok(RaftNode {
            group,
            log,
            proposals,
            cluster_clock,
            views,
            memberships,
            fault,
            sync_timer,
            max_ledger_bytes: config.ledger_bytes,
            disk_space,
            hash_lock: Arc::default(),
            forwarded_calls: Arc::default(),
        })
    }
}

/// Opens or creates a node's log and snapshot stores.
pub(super) fn open_stores(
    node: MemberId,
    directory: &Path,
    segment_bytes: usize,
) -> Result<(LogStore, StateMachine), RaftError> {
    let log_directory = directory.join("log");
    let snapshot_directory = directory.join("snapshot");
    for path in [&log_directory, &snapshot_directory] {
        create_private_directory(path).map_err(|error| storage_error(node, "create", path, &error))?;
    }
    let machine = FileSnapshotStore::open(&snapshot_directory)
        .and_then(|snapshots| StateMachine::load(Arc::new(snapshots)))
        .map_err(|error| storage_error(node, "read", &snapshot_directory, &error))?;
    // The marker file records that this node has voted. It is outside `directory`, so it survives if the log is lost,
    // and the node does not mistake that loss for a first start.
    let vote_marker_path = directory.with_extension("begun");
    let log_store = LogStore::open(&log_directory, &vote_marker_path, segment_bytes)
        .map_err(|error| storage_error(node, "open", &log_directory, &error))?;
    Ok((log_store, machine))
}

pub(super) fn storage_error(node: MemberId, operation: &'static str, path: &Path, error: &io::Error) -> RaftError {
    let path = path.to_owned();
    let message = error.to_string();
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => RaftError::Corrupt { node, path, error: message },
        _ => RaftError::Directory { node, what: operation, path, error: message },
    }
}
