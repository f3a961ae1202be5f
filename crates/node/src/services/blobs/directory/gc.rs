//! Quarantines and deletes files for the garbage collector, and logs every change.
//!
//! A blob is *withdrawn* if a user explicitly removed its last offer or share link. Such a blob is deleted directly.
//! Any other unreferenced blob first spends [`QUARANTINE_PERIOD`] in quarantine, from where it can be restored.
//!
//! The *quarantine timers* record how long each blob has been in quarantine. The *root* is the configured blob
//! directory. A cluster that does not own the root normally uses a subdirectory, but may also have blobs in the root.
//! For such a cluster, the root is *foreign*.

use std::path::{Path, PathBuf};
use std::{fs, io};

use image_cloud_base::fs::{Staging, create_private_directory, replace_file};
use image_cloud_base::platform::fs::{remove_file, rename};
use image_cloud_core::blob_lifecycle::{
    BlobCopy, BlobGcAction, BlobQuarantineTracker, QUARANTINE_PERIOD, UnreferencedBlob,
};
use image_cloud_core::ledger::WithdrawnBlobTable;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::format::pluralize;
use image_cloud_protocol::user::UnixMillis;

use crate::services::blobs::BlobStore;
use crate::services::blobs::backend::GcActions;
use crate::services::blobs::layout::{BlobDirectory, modification_time};

const QUARANTINE_DAYS: u64 = QUARANTINE_PERIOD.as_secs() / (24 * 3600);

impl BlobDirectory {
    /// The root directory, unless this cluster owns it.
    fn foreign_root(&self) -> Option<BlobStore> {
        let owns_root = self.is_owned && self.store.directory == self.root;
        if owns_root {
            return None;
        }
        Some(BlobStore { directory: self.root.clone(), ..self.store.clone() })
    }

    /// Lists the only copies that this cluster may delete from a root directory that it does not own: those that its
    /// users withdrew, and that have not been modified since.
    pub(super) fn withdrawn_in_foreign_root(&self, withdrawals: &WithdrawnBlobTable) -> io::Result<Vec<BlobCopy>> {
        let Some(root) = self.foreign_root() else { return Ok(Vec::new()) };
        let ignore_partial_file = |_: &Path, _| ();
        let mut copies = root.list(ignore_partial_file)?;
        copies.retain(|copy| withdrawals.withdrawn_at(copy.blob.hash).is_some_and(|at| copy.modified <= at));
        Ok(copies)
    }

    /// Applies all actions to this cluster's own directory, and only the deletions of withdrawn blobs to a foreign
    /// root.
    pub(super) fn apply_all(&self, actions: GcActions) {
        if let Some(root) = self.foreign_root() {
            let deletions = actions.iter().copied().filter(|(_, action)| *action == BlobGcAction::DeleteWithdrawn);
            root.apply_all(deletions);
        }
        if self.is_owned {
            self.store.apply_all(actions);
        }
    }
}

impl BlobStore {
    /// Each node has its own timers: nodes that share a directory would otherwise count the same time several times.
    fn timers_path(&self, node: NodeId) -> PathBuf {
        self.quarantine_dir().join(format!("timers-{node}.json"))
    }

    /// Loads the quarantine timers. If the file is missing or invalid, the quarantine periods restart, which is safe.
    pub(super) fn load_timers(&self, node: NodeId) -> BlobQuarantineTracker {
        let Ok(json) = fs::read(self.timers_path(node)) else { return BlobQuarantineTracker::default() };
        serde_json::from_slice(&json).unwrap_or_default()
    }

    pub(super) fn save_timers(&self, node: NodeId, timers: &BlobQuarantineTracker) {
        let path = self.timers_path(node);
        let json = serde_json::to_vec(timers).map_err(io::Error::from);
        if let Err(error) = json.and_then(|json| replace_file(&path, Staging::Shared, &json)) {
            log::warn!("cannot save the quarantine timers to {}: {error}", path.display());
        }
    }

    fn apply_all(&self, actions: impl IntoIterator<Item = (UnreferencedBlob, BlobGcAction)>) {
        let mut quarantined_count = 0;
        for (blob, action) in actions {
            match self.apply(&blob, action) {
                Ok(()) => {
                    if action == BlobGcAction::Quarantine {
                        quarantined_count += 1;
                    }
                }
                // The file was used after the scan, or another node that shares the directory got there first.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => log::warn!("cannot collect blob {} in {}: {error}", blob.hash, self.directory.display()),
            }
        }
        if quarantined_count > 0 {
            log::warn!(
                "moved {} to {}; quarantined blobs are deleted after {QUARANTINE_DAYS} days of uptime unless \
                 referenced again",
                pluralize(quarantined_count, "unreferenced blob", "unreferenced blobs"),
                self.quarantine_dir().display()
            );
        }
    }

    /// Moves or deletes one file. Fails with `NotFound` if the file has been removed or modified since the scan.
    fn apply(&self, blob: &UnreferencedBlob, action: BlobGcAction) -> io::Result<()> {
        let quarantine_path = self.quarantine_dir().join(blob.hash.to_string());
        // A corrupt copy that was set aside also counts as quarantined. The modification time identifies the file that
        // the action was planned for.
        let candidates = if blob.is_quarantined {
            vec![quarantine_path.clone(), self.corrupt_path(blob.hash)]
        } else {
            vec![self.path(blob.hash)]
        };
        let Some(path) = candidates.into_iter().find(|path| read_modification_time(path) == Some(blob.modified)) else {
            return Err(io::ErrorKind::NotFound.into());
        };

        match action {
            BlobGcAction::Quarantine => {
                create_private_directory(&self.quarantine_dir())?;
                rename(&path, &quarantine_path)
            }
            BlobGcAction::DeleteWithdrawn => delete_and_log(&path, "withdrawn"),
            BlobGcAction::DeleteAfterQuarantine => delete_and_log(&path, "quarantine expired"),
        }
    }
}

fn delete_and_log(path: &Path, reason: &str) -> io::Result<()> {
    remove_file(path)?;
    log::info!("deleted blob {} ({reason})", path.display());
    Ok(())
}

fn read_modification_time(path: &Path) -> Option<UnixMillis> {
    let metadata = path.metadata().ok()?;
    modification_time(&metadata).ok()
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::{Duration, UNIX_EPOCH};

    use image_cloud_core::blob_lifecycle::CopyLocation;
    use image_cloud_protocol::blobs::FileHash;
    use image_cloud_protocol::id::ClusterId;

    use std::collections::BTreeSet;

    use image_cloud_base::time::unix_millis;
    use image_cloud_core::blob_lifecycle::{BlobClaims, BlobCollector, BlobInventory};
    use image_cloud_protocol::blobs::BlobRef;

    use super::*;
    use crate::services::blobs::test_fixtures::{ALICE, BOB, NOW, TestLedger, blob, write_blob};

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
        File::options().write(true).open(store.path(hash)).unwrap().set_modified(UNIX_EPOCH).unwrap();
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
        let directory = BlobDirectory::resolve_or_claim(root, cluster, || referenced.clone()).unwrap();
        if directory.is_owned {
            let (store, node) = (&directory.store, NodeId(node));
            let unreferenced =
                store.list_and_remove_abandoned().unwrap().into_iter().filter(|copy| !referenced.contains(&copy.blob));
            let candidate = |BlobCopy { blob, modified, location }| {
                let is_quarantined = location != CopyLocation::Live;
                UnreferencedBlob { hash: blob.hash, modified, withdrawn: None, is_quarantined }
            };
            let (mut timers, candidates) = (store.load_timers(node), unreferenced.map(candidate).collect::<Vec<_>>());
            store.apply_all(timers.step(UnixMillis(unix_millis()), elapsed, &candidates));
            store.save_timers(node, &timers);
        }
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
        assert!(other.restore(blob).unwrap() && root.has(blob), "a referenced blob is linked, not moved");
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
    fn blob_that_was_used_after_the_scan_is_not_collected() {
        let (_temporary, root) = temp_store();
        let blob = put(&root, "uploaded again");
        let mut inventory = BlobInventory { copies: root.list_and_remove_abandoned().unwrap(), timers: None };
        let actions = BlobCollector::default().plan(UnixMillis(unix_millis()), &mut inventory, &BlobClaims::default());
        assert!(actions.len() == 1 && root.renew(blob));
        root.apply_all(actions);
        assert!(root.has(blob));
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
        assert!(!root.has(wanted) && directory.restore(wanted).unwrap());

        run_all(DAY);
        assert!(!directory.restore(garbage).unwrap() && root.has(wanted) && unrelated.exists());
    }

    #[test]
    fn foreign_root_yields_only_blobs_that_are_unmodified_since_their_withdrawal() {
        let (_temporary, root) = temp_store();
        let mut state = TestLedger::with_users();
        for (number, modified_ms) in [(1, NOW.0 + 60_000), (2, NOW.0 - 60_000), (3, NOW.0 - 60_000)] {
            state.offer(ALICE, BOB, number);
            write_blob(&root.directory, number);
            let file = File::options().write(true).open(root.path(blob(number).hash)).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_millis(modified_ms)).unwrap();
        }
        state.withdraw(ALICE, 1);
        state.withdraw(ALICE, 2);
        let directory = BlobDirectory::subdirectory(&root, NEW);
        let copies = directory.withdrawn_in_foreign_root(state.ledger.withdrawals()).unwrap();
        assert_eq!(copies.iter().map(|copy| copy.blob).collect::<Vec<_>>(), [blob(2)]);
    }
}
