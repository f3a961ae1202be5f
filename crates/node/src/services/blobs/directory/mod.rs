//! Stores a node's blobs in a directory.

mod gc;
mod scrub;
mod survey;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use image_cloud_base::fs::create_private_directory;
use image_cloud_base::protocol::blobs::{BlobChunk, BlobRef};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_core::blob_lifecycle::{BlobInventory, BlobQuarantineTracker, RepairOutcome};
use image_cloud_core::ledger::Ledger;
use parking_lot::Mutex;

use self::survey::DirectorySurvey;
use super::backend::{
    BackendProfile, BlobBackend, GcActions, Outcomes, Reply, StoredCopy, SurveyRequest, SurveyResult,
};
use super::layout::BlobDirectory;
use super::monitor::BlobMonitor;
use super::store::CopyError;
use super::{BlobDiskGuard, BlobStore, BlobStoreError, BlobWriter};
use crate::services::ledger::LedgerService;

/// Moving or deleting this many files takes a fraction of a second.
const ACTIONS_PER_READ: usize = 1000;

pub(super) struct DirectoryBackend {
    root: BlobStore,
    guard: Option<BlobDiskGuard>,
    ledger: LedgerService,
    monitor: Arc<BlobMonitor>,
    /// Only blocking threads may take this lock.
    survey: Arc<Mutex<DirectorySurvey>>,
    /// Kept in memory once loaded, so that the quarantine also expires on a full disk.
    timers: Mutex<Option<BlobQuarantineTracker>>,
}

impl DirectoryBackend {
    pub fn new(
        root: BlobStore,
        guard: Option<BlobDiskGuard>,
        ledger: LedgerService,
        monitor: Arc<BlobMonitor>,
    ) -> Self {
        DirectoryBackend { root, guard, ledger, monitor, survey: Arc::default(), timers: Mutex::default() }
    }

    /// Calls `access` on a blocking thread, unless the disk is absent.
    async fn on_mounted_disk<T: Send + 'static>(
        &self,
        access: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, BlobStoreError> {
        let (root, guard) = (self.root.clone(), self.guard.clone());
        let guarded = move || match guard.map_or(Ok(()), |guard| guard.check(&root)) {
            Ok(()) => access().map(Ok),
            Err(error) => Ok(Err(error)),
        };
        self.root.run_blocking(guarded).await?
    }

    /// Calls `access` on a blocking thread.
    fn with_directory<T: Send + 'static>(
        &self,
        access: impl FnOnce(&BlobMonitor, &BlobDirectory) -> io::Result<T> + Send + 'static,
    ) -> Reply<'_, T> {
        Box::pin(async move {
            let (monitor, directory) = (self.monitor.clone(), self.directory().await?);
            self.root.run_blocking(move || access(&monitor, &directory)).await
        })
    }

    /// This cluster's directory. It is resolved on every use, because a disk can be mounted or emptied while the node
    /// runs.
    async fn directory(&self) -> Result<BlobDirectory, BlobStoreError> {
        let cluster = self.ledger.raft.cluster_id();
        let cluster =
            cluster.ok_or_else(|| self.root.disk_error(io::Error::other("the node has not joined a cluster")))?;
        let resolve = async || {
            let (root, (_, ledger)) = (self.root.clone(), self.ledger.raft.ledger());
            self.on_mounted_disk(move || BlobDirectory::resolve(&root, cluster, || ledger.referenced_blobs())).await
        };
        let mut directory = resolve().await?;
        // Giving up the directory is permanent, so it must not be decided from a stale ledger.
        if !directory.is_owned && self.ledger.read_barrier().await.is_ok() {
            directory = resolve().await?;
            if !directory.is_owned {
                // The subdirectory also records the decision: otherwise the cluster's own uploads would later make it
                // adopt the root.
                let subdirectory = BlobDirectory::subdirectory(&self.root, cluster);
                let create = move || create_private_directory(&subdirectory.store.directory).map(|_| subdirectory);
                directory = self.root.run_blocking(create).await.unwrap_or(directory);
            }
        }
        // While the cluster can still be downgraded, new blobs must go where the older release looks for them.
        if directory.store.directory != directory.root
            && self.ledger.raft.cluster_version() < ClusterVersion::BLOB_SUBDIRECTORIES
        {
            return Ok(BlobDirectory::unowned(&self.root));
        }
        Ok(directory)
    }

    async fn check_disk(&self, request: SurveyRequest) -> Result<(), BlobStoreError> {
        let (root, monitor, survey) = (self.root.clone(), self.monitor.clone(), self.survey.clone());
        let is_unused = move || {
            let is_unreferenced = monitor.core.lock().status().referenced == 0;
            let is_unused = is_unreferenced && root.is_unused()?;
            if is_unused {
                survey.lock().forget_disk(&monitor);
            }
            Ok(is_unused)
        };
        // A cluster that has never stored a blob claims no directory.
        if self.on_mounted_disk(is_unused).await? {
            return Ok(());
        }
        let (survey, node) = (self.survey.clone(), self.ledger.shared.node());
        self.with_directory(move |monitor, directory| survey.lock().check_disk(node, monitor, directory, request)).await
    }
}

impl BlobBackend for DirectoryBackend {
    fn profile(&self) -> BackendProfile {
        let medium = format!("the disk of {} with `smartctl` and `dmesg`", self.root.directory.display());
        BackendProfile { bucket: None, medium, recovery_hint: "", actions_per_read: ACTIONS_PER_READ }
    }

    fn touch(&self, blob: BlobRef) -> Reply<'_, bool> {
        let touch =
            self.with_directory(move |_, directory| Ok(directory.restore(blob)? && directory.store.renew(blob)));
        Box::pin(async move { Ok(touch.await.unwrap_or(false)) })
    }

    fn renew(&self, blob: BlobRef) -> Reply<'_, bool> {
        self.touch(blob)
    }

    fn start_write(&self, blob: BlobRef) -> Reply<'_, BlobWriter> {
        Box::pin(async move { self.directory().await?.store.start_write(blob).await })
    }

    fn write_batch(&self, blobs: Vec<(BlobRef, Bytes)>) -> Reply<'_, Vec<BlobRef>> {
        self.with_directory(move |_, directory| directory.store.write_batch(&blobs))
    }

    fn open(&self, blob: BlobRef) -> Reply<'_, Option<StoredCopy>> {
        let open = self.with_directory(move |monitor, directory| Ok(monitor.open(directory, blob).ok()));
        Box::pin(async move { Ok(open.await.unwrap_or(None).map(StoredCopy::File)) })
    }

    fn read_chunks(&self, requests: Vec<(BlobRef, u64)>) -> Reply<'_, Vec<BlobChunk>> {
        self.with_directory(move |monitor, directory| {
            Ok(requests.into_iter().map(|(blob, offset)| monitor.read_chunk(directory, blob, offset)).collect())
        })
    }

    fn survey(&self, request: SurveyRequest) -> BoxFuture<'_, SurveyResult> {
        Box::pin(async move {
            let error = self.check_disk(request).await.err();
            let (root, monitor, survey) = (self.root.clone(), self.monitor.clone(), self.survey.clone());
            let has_failed = error.is_some();
            let measure = move || {
                if has_failed {
                    survey.lock().forget_disk(&monitor);
                }
                root.free_bytes()
            };
            let free_bytes = self.root.run_blocking(measure).await.ok().filter(|_| !has_failed);
            SurveyResult { error, is_current: true, free_bytes }
        })
    }

    fn inspect(&self, blobs: Vec<BlobRef>) -> Reply<'_, (Outcomes, Result<(), BlobStoreError>)> {
        let member = self.ledger.shared.member;
        self.with_directory(move |monitor, directory| {
            let inspect = |blob: BlobRef| match monitor.open(directory, blob) {
                Ok(_) => {
                    directory.store.discard_corrupt(blob.hash);
                    RepairOutcome::Stored
                }
                Err(CopyError::Unreadable(_)) => RepairOutcome::AbsentOn([].into()),
                Err(CopyError::Absent | CopyError::Corrupt { .. }) => RepairOutcome::AbsentOn([member].into()),
            };
            let local: Outcomes = blobs.iter().map(|blob| (*blob, inspect(*blob))).collect();
            Ok((local, directory.store.check_space(blobs.iter().map(|blob| blob.bytes).sum())))
        })
    }

    fn run_scrub(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.scrub_forever())
    }

    fn inventory(&self, ledger: Ledger, are_timers_due: bool) -> Reply<'_, Option<BlobInventory>> {
        Box::pin(async move {
            // Otherwise the directory is unused, or the survey reports why it is unavailable.
            let survey = self.survey.clone();
            if !self.root.run_blocking(move || Ok(survey.lock().has_scanned())).await? {
                return Ok(None);
            }
            let (node, timers) = (self.ledger.shared.node(), self.timers.lock().clone());
            let list = self.with_directory(move |monitor, directory| {
                let mut inventory =
                    BlobInventory { copies: directory.withdrawn_in_foreign_root(ledger.withdrawals())?, timers: None };
                if directory.is_owned {
                    inventory.copies.extend(monitor.core.lock().unreferenced());
                    inventory.timers =
                        are_timers_due.then(|| timers.unwrap_or_else(|| directory.store.load_timers(node)));
                }
                Ok(Some(inventory))
            });
            list.await
        })
    }

    fn apply(&self, actions: GcActions) -> Reply<'_, ()> {
        self.with_directory(move |_, directory| {
            directory.apply_all(actions);
            Ok(())
        })
    }

    fn finish_collection(&self, timers: Option<BlobQuarantineTracker>) -> Reply<'_, ()> {
        Box::pin(async move {
            let (Some(timers), node) = (timers, self.ledger.shared.node()) else { return Ok(()) };
            if self.timers.lock().replace(timers.clone()).unwrap_or_default() == timers {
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
