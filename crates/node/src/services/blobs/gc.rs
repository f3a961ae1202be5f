//! Runs the blob garbage collector ([`blob_gc`](image_cloud_core::blob_gc)) on a directory, and logs every change.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use image_cloud_base::fs::create_private_directory;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::blobs::{BlobRef, FileHash};
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::unix_millis;
use image_cloud_base::units::format::pluralize;
use image_cloud_core::blob_gc::{
    BlobGcAction, BlobQuarantineTracker, QUARANTINE_PERIOD, UPLOAD_GRACE_PERIOD, UnreferencedBlob,
};
use image_cloud_core::ledger::WithdrawnBlobTable;

use super::directory::{BlobDirectory, BlobFile, QUARANTINE_DIR, ignore_not_found, list, write_atomically};
use super::store::BlobStore;

const QUARANTINE_DAYS: u64 = QUARANTINE_PERIOD.as_secs() / (24 * 3600);

/// One node's garbage collector.
#[derive(Clone, Debug)]
pub struct BlobGarbageCollector {
    node: NodeId,
    /// `None` until the timers are loaded.
    timers: Option<BlobQuarantineTracker>,
}

impl BlobGarbageCollector {
    pub fn new(node: NodeId) -> BlobGarbageCollector {
        BlobGarbageCollector { node, timers: None }
    }

    /// Runs one collection. `elapsed` is the node's running time since the previous one.
    pub fn run(
        &mut self,
        directory: &BlobDirectory,
        referenced: &BTreeSet<BlobRef>,
        withdrawals: &WithdrawnBlobTable,
        elapsed: Duration,
    ) -> io::Result<()> {
        if !directory.is_owned || directory.store.directory != directory.root {
            let root = BlobStore { directory: directory.root.clone(), ..directory.store.clone() };
            let mut actions =
                root.plan(&mut BlobQuarantineTracker::default(), referenced, withdrawals, Duration::ZERO)?;
            actions.retain(|(_, action)| *action == BlobGcAction::DeleteWithdrawn);
            root.apply_all(actions);
        }
        if !directory.is_owned {
            return Ok(());
        }
        let store = &directory.store;
        // Each node has its own timers: nodes that share a directory would otherwise count the same time several times.
        let timers_file = store.quarantine_dir().join(format!("timers-{}.json", self.node));
        // Lost timers restart the quarantine period, which is safe.
        let load = || fs::read(&timers_file).ok().and_then(|json| serde_json::from_slice(&json).ok());
        let timers = self.timers.get_or_insert_with(|| load().unwrap_or_default());
        let before = timers.clone();
        store.apply_all(store.plan(timers, referenced, withdrawals, elapsed)?);
        store.delete_abandoned_transfers()?;
        if *timers != before
            && let Err(error) = write_atomically(&timers_file, &serde_json::to_vec(timers)?)
        {
            log::warn!("cannot save the quarantine timers to {}: {error}", timers_file.display());
        }
        Ok(())
    }
}

impl BlobStore {
    /// Quarantines unreferenced blobs, and returns the referenced ones that are missing.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    #[deprecated = "nodes collect garbage automatically"]
    pub fn tidy(&self, referenced: &BTreeSet<BlobRef>) -> io::Result<BTreeSet<BlobRef>> {
        self.apply_all(self.plan(
            &mut BlobQuarantineTracker::default(),
            referenced,
            &WithdrawnBlobTable::default(),
            Duration::ZERO,
        )?);
        self.delete_abandoned_transfers()?;
        Ok(referenced.iter().copied().filter(|file| !self.has(*file)).collect())
    }

    fn quarantine_dir(&self) -> PathBuf {
        self.directory.join(QUARANTINE_DIR)
    }

    fn delete_abandoned_transfers(&self) -> io::Result<()> {
        let cutoff = UnixMillis(unix_millis().saturating_sub(UPLOAD_GRACE_PERIOD.as_millis() as u64));
        for file in list(&self.directory)?.iter().filter(|file| file.is_partial && file.modified < cutoff) {
            // Best effort: the next collection retries.
            let _ = fs::remove_file(&file.path);
        }
        Ok(())
    }

    fn plan(
        &self,
        collector: &mut BlobQuarantineTracker,
        referenced: &BTreeSet<BlobRef>,
        withdrawals: &WithdrawnBlobTable,
        elapsed: Duration,
    ) -> io::Result<Vec<(UnreferencedBlob, BlobGcAction)>> {
        let referenced: BTreeSet<FileHash> = referenced.iter().map(|file| file.hash).collect();
        let mut unreferenced = Vec::new();
        for (directory, is_quarantined) in [(self.directory.clone(), false), (self.quarantine_dir(), true)] {
            for BlobFile { hash, modified, is_partial, .. } in list(&directory)? {
                if !is_partial && !referenced.contains(&hash) {
                    let withdrawn = withdrawals.withdrawn_at(hash);
                    unreferenced.push(UnreferencedBlob { hash, modified, withdrawn, is_quarantined });
                }
            }
        }
        Ok(collector.step(UnixMillis(unix_millis()), elapsed, &unreferenced))
    }

    fn apply_all(&self, actions: Vec<(UnreferencedBlob, BlobGcAction)>) {
        let mut quarantined = 0;
        for (blob, action) in actions {
            match ignore_not_found(self.apply(&blob, action)) {
                Ok(Some(())) => quarantined += u64::from(action == BlobGcAction::Quarantine),
                // Another node that shares the directory got there first.
                Ok(None) => {}
                Err(error) => log::warn!("cannot collect blob {} in {}: {error}", blob.hash, self.directory.display()),
            }
        }
        if quarantined > 0 {
            log::warn!(
                "moved {} to {}; quarantined blobs are deleted after {QUARANTINE_DAYS} days of uptime unless \
                 referenced again",
                pluralize(quarantined, "unreferenced blob", "unreferenced blobs"),
                self.quarantine_dir().display()
            );
        }
    }

    fn apply(&self, blob: &UnreferencedBlob, action: BlobGcAction) -> io::Result<()> {
        let (live, quarantined) = (self.path(blob.hash), self.quarantine_dir().join(blob.hash.to_string()));
        let reason = match action {
            BlobGcAction::Quarantine => {
                create_private_directory(&self.quarantine_dir())?;
                return fs::rename(live, quarantined);
            }
            BlobGcAction::DeleteWithdrawn => "withdrawn",
            BlobGcAction::DeleteAfterQuarantine => "quarantine expired",
        };
        let path = if blob.is_quarantined { quarantined } else { live };
        fs::remove_file(&path)?;
        log::info!("deleted blob {} ({reason})", path.display());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::UNIX_EPOCH;

    use image_cloud_base::id::ClusterId;

    use super::*;

    const OLD: ClusterId = ClusterId([1; 32]);
    const NEW: ClusterId = ClusterId([2; 32]);
    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn temp_store() -> (tempfile::TempDir, BlobStore) {
        let temporary = tempfile::tempdir().unwrap();
        let store = BlobStore { directory: temporary.path().join("kept"), reserved: 0 };
        (temporary, store)
    }

    /// Stores a blob that was uploaded long ago.
    fn put(store: &BlobStore, content: &str) -> BlobRef {
        let hash = FileHash(*blake3::hash(content.as_bytes()).as_bytes());
        fs::create_dir_all(&store.directory).unwrap();
        fs::write(store.path(hash), content).unwrap();
        File::open(store.path(hash)).unwrap().set_modified(UNIX_EPOCH).unwrap();
        BlobRef { hash, bytes: content.len() as u64 }
    }

    /// Runs one collection as node `node` of `cluster`.
    fn collect(
        root: &BlobStore,
        cluster: ClusterId,
        node: u16,
        referenced: &[BlobRef],
        elapsed: Duration,
    ) -> BlobDirectory {
        let referenced: BTreeSet<BlobRef> = referenced.iter().copied().collect();
        let directory = BlobDirectory::resolve(root, cluster, || referenced.clone()).unwrap();
        BlobGarbageCollector::new(NodeId(node))
            .run(&directory, &referenced, &WithdrawnBlobTable::default(), elapsed)
            .unwrap();
        directory
    }

    #[test]
    fn blobs_of_other_clusters_are_not_collected() {
        let (_temporary, root) = temp_store();
        assert!(collect(&root, OLD, 1, &[], DAY).is_owned, "an empty directory is adopted");
        let blob = put(&root, "old");
        let other = collect(&root, NEW, 1, &[], 30 * DAY);
        assert!(root.has(blob) && other.store.directory != root.directory);

        let other_blob = put(&other.store, "new");
        collect(&root, OLD, 1, &[blob], 30 * DAY);
        assert!(root.has(blob) && other.store.has(other_blob));
        assert!(other.restore(blob) && root.has(blob), "a referenced blob is linked, not moved");
    }

    #[test]
    fn unowned_directory_is_adopted_only_if_its_blobs_are_referenced() {
        let (_temporary, root) = temp_store();
        let [known, unknown] = ["known", "unknown"].map(|content| put(&root, content));
        assert!(!collect(&root, NEW, 1, &[], 30 * DAY).is_owned);
        assert_eq!(fs::read_dir(&root.directory).unwrap().count(), 2);

        assert!(collect(&root, OLD, 1, &[known], DAY).is_owned);
        assert!(root.has(known) && !root.has(unknown));
        assert_eq!(collect(&root, OLD, 1, &[], DAY).store.directory, root.directory, "the owner is recorded");
    }

    #[test]
    fn quarantine_lasts_seven_days_in_shared_directory() {
        let (_temporary, root) = temp_store();
        let directory = collect(&root, OLD, 1, &[], DAY);
        let [wanted, garbage] = ["wanted", "garbage"].map(|content| put(&root, content));
        let unrelated = root.directory.join("photo.png.part");
        fs::write(&unrelated, "not a blob").unwrap();
        let run_all = |elapsed| (1..=3).for_each(|node| _ = collect(&root, OLD, node, &[], elapsed));
        [Duration::ZERO, Duration::ZERO, 3 * DAY, 3 * DAY].into_iter().for_each(run_all);
        assert!(!root.has(wanted) && directory.restore(wanted));

        run_all(DAY);
        assert!(!directory.restore(garbage) && root.has(wanted) && unrelated.exists());
    }
}
