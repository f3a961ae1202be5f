//! A write-ahead journal of pending requests. A view's request ID is persisted before the request is sent and removed
//! only once the image is on disk. After a crash or a lost response, the client resends the same ID, so the view is not
//! charged twice.
//!
//! A denied view keeps its entry too, because the ledger (the cluster's replicated state) does not record denials. If
//! the owner grants a view later, a delayed duplicate of the request can still spend it, and the client then needs the
//! same ID to open the image. An empty file beside the entry marks the denial, because rewriting the entry could lose
//! the ID in a crash.

use std::fs::{File, TryLockError};
use std::io::{Read, Seek, Write};

use image_cloud_base::config::secrets::{SecretDirectory, SecretsError};
use image_cloud_base::platform::fs::sync_file;
use image_cloud_base::platform::process::threads;
use image_cloud_protocol::id::{ImageId, RequestId};
use image_cloud_protocol::rights::ImageRightsAction;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::UserIdentity;

const JOURNAL_DIRECTORY: &str = "journal";

/// The maximum number of bytes read from an entry.
const MAX_ENTRY_BYTES: u64 = 4096;

/// A journal entry. Its file lock prevents the user's other processes from sending the same request.
#[derive(Debug)]
pub struct RequestJournalEntry {
    directory: SecretDirectory,
    name: String,
    /// The request ID.
    pub id: RequestId,
    /// The requested action.
    pub action: ImageRightsAction,
    /// Whether the request may have been sent before.
    pub is_repeated: bool,
    /// Holds the file lock.
    file: File,
}

#[derive(Serialize, Deserialize)]
struct RequestJournalRecord {
    id: RequestId,
    action: ImageRightsAction,
}

impl RequestJournalEntry {
    /// Locks and returns the pending entry for this action on `image`, or durably creates one with the ID `new_id`. A
    /// pending entry's action may have different parameters than `action`.
    pub fn acquire(
        identity: &UserIdentity,
        image: ImageId,
        action: ImageRightsAction,
        new_id: RequestId,
    ) -> Result<RequestJournalEntry, SecretsError> {
        let directory = identity.directory.child(JOURNAL_DIRECTORY)?;
        let name = entry_name(image, action);
        let file = directory.open_locked(&name)?;
        RequestJournalEntry::resume_or_create(directory, name, file, action, new_id)
    }

    /// Like [`acquire`](Self::acquire), but waits for the lock on another thread. Meanwhile, the caller's other requests
    /// can finish and release their locks, for which the holder of this lock may be waiting.
    pub async fn acquire_async(
        identity: &UserIdentity,
        image: ImageId,
        action: ImageRightsAction,
        new_id: RequestId,
    ) -> Result<RequestJournalEntry, SecretsError> {
        let directory = identity.directory.child(JOURNAL_DIRECTORY)?;
        let name = entry_name(image, action);
        let path = directory.path(&name);
        let io_error = |source| SecretsError::Unusable { path: path.clone(), source };
        let (sender, receiver) = oneshot::channel();
        let wait_for_lock = move || {
            let lock_result = directory.open_locked(&name);
            // If the caller was cancelled, this releases the lock.
            let _ = sender.send((directory, name, lock_result));
        };
        // A runtime waits for its blocking tasks when it shuts down, so with `spawn_blocking`, Ctrl-C would hang.
        threads::spawn("journal-lock", wait_for_lock).map_err(io_error)?;
        let (directory, name, lock_result) = receiver.await.map_err(|error| io_error(std::io::Error::other(error)))?;
        let file = lock_result?;
        // The entry is written here, so that a cancelled caller leaves no pending request.
        RequestJournalEntry::resume_or_create(directory, name, file, action, new_id)
    }

    /// `file` must be locked.
    fn resume_or_create(
        directory: SecretDirectory,
        name: String,
        mut file: File,
        action: ImageRightsAction,
        new_id: RequestId,
    ) -> Result<RequestJournalEntry, SecretsError> {
        // A new attempt makes the request pending again, so clear any earlier denial.
        let marker = denial_marker(&name);
        if directory.has(&marker) {
            directory.remove(&marker)?;
        }
        let io_error = |source| SecretsError::Unusable { path: directory.path(&name), source };
        if let Some(pending) = read_record(&mut file).map_err(io_error)? {
            return Ok(RequestJournalEntry {
                directory,
                name,
                id: pending.id,
                action: pending.action,
                is_repeated: true,
                file,
            });
        }
        // The file is new, or a crash left it partly written. A request is sent only after its entry is complete, so a
        // partial entry was never used and can be overwritten.
        write_record(&mut file, &RequestJournalRecord { id: new_id, action }).map_err(io_error)?;
        Ok(RequestJournalEntry { directory, name, id: new_id, action, is_repeated: false, file })
    }

    /// Whether a view of `image` was requested and not denied, but the image has not been displayed or saved yet.
    pub fn has_pending_view(identity: &UserIdentity, image: ImageId) -> Result<bool, SecretsError> {
        let directory = identity.directory.child(JOURNAL_DIRECTORY)?;
        let name = entry_name(image, ImageRightsAction::View);
        let has_entry = std::fs::metadata(directory.path(&name)).is_ok_and(|metadata| metadata.len() > 0);
        Ok(has_entry && !directory.has(&denial_marker(&name)))
    }

    /// Whether the last request for a view of `image` was denied.
    pub fn has_denied_view(identity: &UserIdentity, image: ImageId) -> Result<bool, SecretsError> {
        let directory = identity.directory.child(JOURNAL_DIRECTORY)?;
        let name = entry_name(image, ImageRightsAction::View);
        Ok(directory.has(&denial_marker(&name)))
    }

    /// Records that the view was denied, and keeps its ID for the next attempt.
    pub fn mark_denied(&self) -> Result<(), SecretsError> {
        self.directory.write(&denial_marker(&self.name), "")
    }

    /// Removes the entry of the completed request `id`, if a crash has left it behind. Never waits for a lock.
    pub fn close_if_pending(
        identity: &UserIdentity,
        image: ImageId,
        action: ImageRightsAction,
        id: RequestId,
    ) -> Result<(), SecretsError> {
        let directory = identity.directory.child(JOURNAL_DIRECTORY)?;
        let name = entry_name(image, action);
        let path = directory.path(&name);
        let Ok(mut file) = File::options().read(true).write(true).open(&path) else { return Ok(()) };
        match file.try_lock() {
            Ok(()) => {}
            // Another process has taken over the entry, and will close it.
            Err(TryLockError::WouldBlock) => return Ok(()),
            Err(TryLockError::Error(source)) => return Err(SecretsError::Unusable { path, source }),
        }
        // If the entry was closed just before it was locked, the file is empty.
        let Ok(Some(pending)) = read_record(&mut file) else { return Ok(()) };
        if pending.id != id {
            return Ok(());
        }
        RequestJournalEntry::resume_or_create(directory, name, file, action, id)?.close()
    }

    /// Removes the entry. Call this once the request has completed, or no copy of it can succeed.
    pub fn close(self) -> Result<(), SecretsError> {
        // On some file systems, a removed file remains visible to the processes that are waiting for its lock.
        // Empty the file first, so that they do not repeat the request.
        let _ = self.file.set_len(0);
        self.directory.remove(&self.name)
    }
}

fn entry_name(image: ImageId, action: ImageRightsAction) -> String {
    match action {
        ImageRightsAction::Lease { .. } => format!("{image}.lease"),
        _ => image.to_string(),
    }
}

fn denial_marker(entry_name: &str) -> String {
    format!("{entry_name}.denied")
}

/// Durably replaces the contents of `file`. The final newline marks the record as complete.
fn write_record(file: &mut File, record: &RequestJournalRecord) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(record).expect("journal record should serialize to JSON");
    line.push(b'\n');
    file.set_len(0)?;
    file.rewind()?;
    file.write_all(&line)?;
    sync_file(file)
}

/// Returns `None` if the file is empty or the record is only partly written.
fn read_record(file: &mut File) -> std::io::Result<Option<RequestJournalRecord>> {
    let mut bytes = Vec::new();
    file.take(MAX_ENTRY_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes.strip_suffix(b"\n").and_then(|line| serde_json::from_slice(line).ok()))
}
