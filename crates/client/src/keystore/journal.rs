//! The journal of requests that have no answer yet. The id of a view is on disk before the view is asked for, and stays there until the
//! picture is on disk too. So after a crash or a lost answer, the same request is sent again and costs nothing more.

use std::fs::File;
use std::io::{Read, Seek, Write};

use image_cloud_base::config::secrets::{SecretDirectory, SecretsError};
use image_cloud_base::id::{ImageId, RequestId};
use image_cloud_base::protocol::rights::ImageAction;
use serde::{Deserialize, Serialize};

use super::Identity;

/// The longest entry that is read, in bytes.
const ENTRY_LIMIT: u64 = 4096;

/// An entry of the journal. As long as it is held, its lock keeps other processes of this user from sending the same request.
#[derive(Debug)]
pub struct JournalEntry {
    directory: SecretDirectory,
    name: String,
    /// The id of the request.
    pub id: RequestId,
    /// The requested action.
    pub action: ImageAction,
    /// Whether the request may have been sent before.
    pub is_repeated: bool,
    /// Holds the lock.
    _file: File,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    id: RequestId,
    action: ImageAction,
}

impl JournalEntry {
    /// Takes the entry for this action on the image: an unfinished one if there is one, else a new one with the id `fresh`, which is
    /// durable when this returns. The action of an unfinished entry may have other numbers than `action`.
    ///
    /// # Errors
    /// The journal cannot be used.
    pub fn take(
        identity: &Identity,
        image: ImageId,
        action: ImageAction,
        fresh: RequestId,
    ) -> Result<JournalEntry, SecretsError> {
        let directory = identity.directory.child("journal")?;
        let name = match action {
            ImageAction::Lease { .. } => format!("{image}.lease"),
            _ => image.to_string(),
        };
        let mut file = directory.open_locked(&name)?;
        let unusable = |source| SecretsError::Unusable { path: directory.path(&name), source };
        // An incomplete entry was never used: entries are written before anything is sent. So it is replaced.
        if let Some(Entry { id, action }) = read(&mut file).map_err(unusable)? {
            return Ok(JournalEntry { directory, name, id, action, is_repeated: true, _file: file });
        }
        let mut line = serde_json::to_vec(&Entry { id: fresh, action }).expect("ids and numbers are JSON");
        line.push(b'\n');
        let write = |file: &mut File| {
            file.set_len(0)?;
            file.rewind()?;
            file.write_all(&line)?;
            file.sync_all()
        };
        write(&mut file).map_err(unusable)?;
        Ok(JournalEntry { directory, name, id: fresh, action, is_repeated: false, _file: file })
    }

    /// Whether a view of the image was asked for, and its picture was not seen or saved since.
    ///
    /// # Errors
    /// The journal cannot be used.
    pub fn is_view_open(identity: &Identity, image: ImageId) -> Result<bool, SecretsError> {
        let directory = identity.directory.child("journal")?;
        Ok(std::fs::metadata(directory.path(&image.to_string())).is_ok_and(|entry| entry.len() > 0))
    }

    /// Removes the entry. Call this when the request is completed or refused.
    ///
    /// # Errors
    /// The system refuses.
    pub fn close(self) -> Result<(), SecretsError> {
        self.directory.remove(&self.name)
    }
}

fn read(file: &mut File) -> std::io::Result<Option<Entry>> {
    let mut bytes = Vec::new();
    file.take(ENTRY_LIMIT).read_to_end(&mut bytes)?;
    Ok(bytes.strip_suffix(b"\n").and_then(|line| serde_json::from_slice(line).ok()))
}
