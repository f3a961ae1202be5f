//! Stores a node's blobs in a directory.
//!
//! The *root* is the configured directory. If another cluster owns it, this cluster uses a subdirectory (`layout.rs`).
//! `survey.rs` finds out which blobs are on the disk, `scrub.rs` verifies their hashes in the background, and `gc.rs`
//! removes unreferenced ones. All disk access runs on blocking threads.
//!
//! The *core* (`monitor.core`) is the state machine that tracks which blobs are stored. `blobs/backend.rs` documents
//! the methods of [`BlobBackend`].

mod gc;
mod scrub;
mod survey;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use image_cloud_base::fs::create_private_directory;
use image_cloud_base::task::spawn_blocking;
use image_cloud_core::blob_lifecycle::{BlobInventory, BlobQuarantineTracker, RepairOutcome};
use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::blobs::{BlobChunk, BlobRef};
use image_cloud_protocol::id::{ClusterId, MemberId};
use parking_lot::Mutex;

use self::survey::DirectorySurvey;
use super::backend::{
    BackendFuture, BackendProfile, BlobBackend, GcActions, RepairOutcomes, StoredCopy, SurveyRequest, SurveyResult,
};
use super::layout::BlobDirectory;
use super::monitor::BlobMonitor;
use super::store::CopyError;
use super::{BlobDiskGuard, BlobStore, BlobStoreError, BlobWriter};
use crate::services::ledger::LedgerService;

/// Number of garbage collection actions that one read of the ledger authorizes. Moving or deleting this many files
/// takes a fraction of a second.
const GC_BATCH_SIZE: usize = 1000;

pub(super) struct DirectoryBackend {
    root: BlobStore,
    /// Detects that the disk is not mounted.
    guard: BlobDiskGuard,
    ledger: LedgerService,
    monitor: Arc<BlobMonitor>,
    /// Only blocking threads may take this lock.
    survey: Arc<Mutex<DirectorySurvey>>,
    /// How long each unreferenced blob has been in quarantine, or `None` until the timers first advance. They stay in
    /// memory, so that they advance even if a full disk prevents saving them.
    timers: Mutex<Option<BlobQuarantineTracker>>,
}

impl DirectoryBackend {
    pub fn new(root: BlobStore, guard: BlobDiskGuard, ledger: LedgerService, monitor: Arc<BlobMonitor>) -> Self {
        DirectoryBackend { root, guard, ledger, monitor, survey: Arc::default(), timers: Mutex::default() }
    }

    /// Calls `access` on a blocking thread, unless the disk is absent.
    async fn on_mounted_disk<T: Send + 'static>(
        &self,
        access: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, BlobStoreError> {
        let root = self.root.clone();
        let guard = self.guard.clone();
        let guarded = move || {
            guard.check_and_arm(&root)?;
            access().map_err(|error| root.disk_error(error))
        };
        // `run_blocking` accepts only I/O errors, so the result of `guarded` passes through it inside an `Ok`.
        self.root.run_blocking(move || Ok(guarded())).await?
    }

    /// Resolves this cluster's directory, and calls `access` with it on a blocking thread.
    fn with_directory<T: Send + 'static>(
        &self,
        access: impl FnOnce(&BlobMonitor, &BlobDirectory) -> io::Result<T> + Send + 'static,
    ) -> BackendFuture<'_, T> {
        Box::pin(async move {
            let monitor = self.monitor.clone();
            let directory = self.claim_or_create_directory().await?;
            self.root.run_blocking(move || access(&monitor, &directory)).await
        })
    }

    /// Returns this cluster's directory, claiming or creating it if necessary. The choice is repeated on every use,
    /// because a disk can be mounted or emptied while the node runs.
    async fn claim_or_create_directory(&self) -> Result<BlobDirectory, BlobStoreError> {
        let Some(cluster) = self.ledger.raft().cluster_id() else {
            return Err(self.root.disk_error(io::Error::other("the node has not joined a cluster")));
        };
        let mut directory = self.resolve_or_claim(cluster).await?;
        if !directory.is_owned {
            directory = self.claim_or_leave_root(cluster, directory).await?;
        }
        Ok(directory)
    }

    /// Decides about a root that has no owner, and holds only blobs that the local ledger does not reference. Returns
    /// `unowned_root` if the decision has to wait until the next use.
    async fn claim_or_leave_root(
        &self,
        cluster: ClusterId,
        unowned_root: BlobDirectory,
    ) -> Result<BlobDirectory, BlobStoreError> {
        // Leaving the root is permanent, and the local ledger may be stale. So catch up with the leader, and check
        // again whether the blobs belong to this cluster.
        let has_caught_up = self.ledger.read_barrier().await.is_ok();
        if !has_caught_up {
            return Ok(unowned_root);
        }
        let rechecked = self.resolve_or_claim(cluster).await?;
        if rechecked.is_owned {
            return Ok(rechecked);
        }

        // Creating the subdirectory records the decision to leave. Otherwise the cluster would upload to the root, and
        // later claim the root because it finds referenced blobs there.
        let subdirectory = BlobDirectory::subdirectory(&self.root, cluster);
        let create = move || create_private_directory(&subdirectory.store.directory).map(|_| subdirectory);
        match self.root.run_blocking(create).await {
            Ok(created) => Ok(created),
            // A full or read-only disk must still serve its blobs.
            Err(_) => Ok(unowned_root),
        }
    }

    async fn resolve_or_claim(&self, cluster: ClusterId) -> Result<BlobDirectory, BlobStoreError> {
        let root = self.root.clone();
        let (_, ledger) = self.ledger.raft().ledger();
        self.on_mounted_disk(move || BlobDirectory::resolve_or_claim(&root, cluster, || ledger.referenced_blobs()))
            .await
    }

    /// Surveys the directory, unless it is unused. Surveying an empty directory would claim it for this cluster.
    async fn survey_if_used(&self, request: SurveyRequest) -> Result<(), BlobStoreError> {
        let root = self.root.clone();
        let monitor = self.monitor.clone();
        let survey = self.survey.clone();
        let is_unused = self
            .on_mounted_disk(move || {
                let has_no_references = monitor.core.lock().status().referenced == 0;
                let is_unused = has_no_references && root.is_unused()?;
                if is_unused {
                    survey.lock().mark_all_missing(&monitor);
                }
                Ok(is_unused)
            })
            .await?;
        if is_unused {
            return Ok(());
        }
        let survey = self.survey.clone();
        let node = self.ledger.shared().node();
        self.with_directory(move |monitor, directory| survey.lock().check_disk(node, monitor, directory, request)).await
    }
}

impl BlobBackend for DirectoryBackend {
    fn profile(&self) -> BackendProfile {
        let medium = format!("the disk of {} with `smartctl` and `dmesg`", self.root.directory.display());
        BackendProfile { bucket: None, medium, recovery_hint: "", gc_batch_size: GC_BATCH_SIZE }
    }

    /// Brings the blob back if it is in quarantine, and restarts its *grace period*: the time for which the garbage
    /// collector spares an unreferenced blob. Returns whether both succeeded.
    fn touch(&self, blob: BlobRef) -> BackendFuture<'_, bool> {
        let attempt = self.with_directory(move |_, directory| {
            let is_stored = directory.restore(blob)?;
            if !is_stored {
                return Ok(false);
            }
            let has_restarted_grace_period = directory.store.renew(blob);
            Ok(has_restarted_grace_period)
        });
        // A blob on an unusable disk counts as not stored. The survey reports the disk error.
        Box::pin(async move { Ok(attempt.await.unwrap_or(false)) })
    }

    fn restart_grace_period(&self, blob: BlobRef) -> BackendFuture<'_, bool> {
        self.touch(blob)
    }

    fn start_write(&self, blob: BlobRef) -> BackendFuture<'_, BlobWriter> {
        Box::pin(async move { self.claim_or_create_directory().await?.store.start_write(blob).await })
    }

    fn write_batch(&self, blobs: Vec<(BlobRef, Bytes)>) -> BackendFuture<'_, Vec<BlobRef>> {
        self.with_directory(move |_, directory| directory.store.write_batch(&blobs))
    }

    fn open(&self, blob: BlobRef, _offset: u64) -> BackendFuture<'_, Option<StoredCopy>> {
        let open = self.with_directory(move |monitor, directory| Ok(monitor.open(directory, blob).ok()));
        Box::pin(async move {
            match open.await {
                Ok(Some(file)) => Ok(Some(StoredCopy::File(file))),
                // After a disk error, too, the caller falls back to a peer.
                Ok(None) | Err(_) => Ok(None),
            }
        })
    }

    fn read_chunks(&self, requests: Vec<(BlobRef, u64)>) -> BackendFuture<'_, Vec<BlobChunk>> {
        self.with_directory(move |monitor, directory| {
            Ok(requests.into_iter().map(|(blob, offset)| monitor.read_chunk(directory, blob, offset)).collect())
        })
    }

    fn survey(&self, request: SurveyRequest) -> BoxFuture<'_, SurveyResult> {
        Box::pin(async move {
            let error = self.survey_if_used(request).await.err();
            if error.is_some() {
                let monitor = self.monitor.clone();
                let survey = self.survey.clone();
                let _ = spawn_blocking(move || survey.lock().mark_all_missing(&monitor)).await;
                // The counts are current despite the error, because every blob has been marked as missing.
                return SurveyResult { error, is_current: true, free_bytes: None };
            }

            let root = self.root.clone();
            let free_bytes = self.root.run_blocking(move || root.free_bytes()).await.ok();
            SurveyResult { error: None, is_current: true, free_bytes }
        })
    }

    fn prepare_repair(&self, blobs: Vec<BlobRef>) -> BackendFuture<'_, (RepairOutcomes, Result<(), BlobStoreError>)> {
        let member = self.ledger.shared().member;
        self.with_directory(move |monitor, directory| {
            let mut outcomes = RepairOutcomes::new();
            for &blob in &blobs {
                outcomes.insert(blob, inspect_copy(monitor, directory, member, blob));
            }
            let total_bytes = blobs.iter().map(|blob| blob.bytes).sum();
            let space_check = directory.store.check_space(total_bytes);
            Ok((outcomes, space_check))
        })
    }

    fn run_background_work(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.scrub_forever())
    }

    fn inventory(&self, ledger: Ledger, are_timers_due: bool) -> BackendFuture<'_, Option<BlobInventory>> {
        Box::pin(async move {
            let survey = self.survey.clone();
            let has_scanned = self.root.run_blocking(move || Ok(survey.lock().has_scanned())).await?;
            // A directory that has not been scanned is unused or unavailable. The survey reports the latter.
            if !has_scanned {
                return Ok(None);
            }
            let node = self.ledger.shared().node();
            let cached_timers = self.timers.lock().clone();
            let list = self.with_directory(move |monitor, directory| {
                // A root that this cluster does not own is *foreign*, and may hold another cluster's blobs. There, only
                // *withdrawn* blobs may be deleted: those whose last offer or share link a user explicitly removed.
                let withdrawn_copies = directory.withdrawn_in_foreign_root(ledger.withdrawals())?;
                let mut inventory = BlobInventory { copies: withdrawn_copies, timers: None };
                if directory.is_owned {
                    inventory.copies.extend(monitor.core.lock().unreferenced());
                    if are_timers_due {
                        inventory.timers = Some(cached_timers.unwrap_or_else(|| directory.store.load_timers(node)));
                    }
                }
                Ok(Some(inventory))
            });
            list.await
        })
    }

    fn apply(&self, actions: GcActions) -> BackendFuture<'_, ()> {
        self.with_directory(move |_, directory| {
            directory.apply_all(actions);
            Ok(())
        })
    }

    fn finish_collection(&self, timers: Option<BlobQuarantineTracker>) -> BackendFuture<'_, ()> {
        Box::pin(async move {
            let Some(timers) = timers else { return Ok(()) };
            let node = self.ledger.shared().node();
            let previous = self.timers.lock().replace(timers.clone());
            if previous.unwrap_or_default() == timers {
                return Ok(());
            }
            let save = self.with_directory(move |_, directory| {
                directory.store.save_timers(node, &timers);
                Ok(())
            });
            save.await
        })
    }
}

/// Verifies the copy that `member`, which is this node, has of a blob that is due for repair.
fn inspect_copy(monitor: &BlobMonitor, directory: &BlobDirectory, member: MemberId, blob: BlobRef) -> RepairOutcome {
    match monitor.open(directory, blob) {
        Ok(_) => {
            // There is an intact copy, so a corrupt one that was set aside earlier is no longer needed.
            directory.store.discard_corrupt(blob.hash);
            RepairOutcome::Stored
        }
        // An unreadable copy may still be intact, so this node does not confirm that the blob is absent.
        Err(CopyError::Unreadable(_)) => RepairOutcome::AbsentOn(BTreeSet::new()),
        Err(CopyError::Absent | CopyError::Corrupt { .. }) => RepairOutcome::AbsentOn(BTreeSet::from([member])),
    }
}
