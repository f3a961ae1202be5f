//! Remembers the results of a batch, so that repeating an interrupted command does not redo work or spend views twice.
//!
//! A record is a file of JSON lines in the key store, named by a hash of the command, its inputs and its options. A
//! result is added before its file is saved, so no crash leaves a file that the record does not know. The record is
//! removed once no image is pending, and ignored after a day. An image is *pending* until it succeeds, or fails in a
//! way that a repeat cannot fix.
//!
//! The hashed text is the request's *fingerprint*. Each part of it is built by destructuring a type without `..`, so that
//! a new option does not compile until it is handled. The text is a stored format: if it changed for an existing request,
//! a user who upgrades during a batch would pay again. So add a new option to the text only when that option is set.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use image_cloud_base::config::secrets::{SecretDirectory, SecretsError};
use image_cloud_base::platform::fs::sync_file;
use image_cloud_base::time::unix_millis;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::BatchError;
use super::files::file_name;
use super::inputs::BatchInputs;
use super::outputs::BatchOutputs;
use crate::output_file::OutputDestination;

const RECORD_DIRECTORY: &str = "batches";

/// Long enough to continue the next morning. docs/sharing.md promises this time.
const MAX_AGE_MS: u64 = 24 * 60 * 60 * 1000;

/// The record of one batch. `T` is what the command records about a result.
pub struct BatchRecord<T> {
    /// `None` if the batch is not recorded.
    file: Option<RecordFile>,
    /// The results of earlier runs by key, or `None` in the first run.
    earlier_results: Option<BTreeMap<String, T>>,
    pending_image_count: AtomicUsize,
}

/// A record's open, locked file. The lock makes a second run of the same batch wait for the first.
struct RecordFile {
    directory: SecretDirectory,
    name: String,
    handle: File,
}

impl<T: Serialize + DeserializeOwned> BatchRecord<T> {
    /// Opens or starts the record of a batch in the directory `key_store`. `command` names the command and its options.
    pub fn open(
        key_store: &SecretDirectory,
        command: &str,
        inputs: &BatchInputs,
        outputs: Option<&BatchOutputs>,
    ) -> Result<BatchRecord<T>, SecretsError> {
        // A command with only one result cannot be partly finished, so it needs no record.
        if inputs.is_single() || outputs.is_some_and(|outputs| outputs.named().is_some()) {
            return Ok(BatchRecord::none());
        }
        let fingerprint = format!("{command}\n{}\n{:?}", inputs.fingerprint(), outputs.map(BatchOutputs::fingerprint));
        BatchRecord::open_at(key_store, &fingerprint, inputs.images.len(), unix_millis())
    }

    /// Like [`open`](Self::open), for a command whose only result may also have to be resumed.
    pub fn open_even_for_one(
        key_store: &SecretDirectory,
        command: &str,
        inputs: &BatchInputs,
    ) -> Result<BatchRecord<T>, SecretsError> {
        let fingerprint = format!("{command}\n{}", inputs.fingerprint());
        BatchRecord::open_at(key_store, &fingerprint, inputs.images.len(), unix_millis())
    }

    fn open_at(
        key_store: &SecretDirectory,
        fingerprint: &str,
        image_count: usize,
        now_ms: u64,
    ) -> Result<Self, SecretsError> {
        let directory = key_store.child(RECORD_DIRECTORY)?;
        remove_expired(&directory, now_ms)?;
        let name = blake3::hash(fingerprint.as_bytes()).to_string();
        let locked_file = directory.open_locked(&name)?;
        let file = RecordFile { handle: locked_file, directory, name };
        let earlier_results = read_or_start(&file.handle, now_ms).map_err(|source| file.error(source))?;
        Ok(BatchRecord { file: Some(file), earlier_results, pending_image_count: AtomicUsize::new(image_count) })
    }

    /// Returns a record that remembers nothing.
    pub fn none() -> BatchRecord<T> {
        BatchRecord { file: None, earlier_results: None, pending_image_count: AtomicUsize::new(0) }
    }

    pub fn is_resumed(&self) -> bool {
        self.earlier_results.is_some()
    }

    pub fn has_pending_images(&self) -> bool {
        self.pending_image_count.load(Ordering::Relaxed) > 0
    }

    pub fn earlier_result(&self, key: &str) -> Option<&T> {
        self.earlier_results.as_ref()?.get(key)
    }

    pub fn earlier_results(&self) -> impl Iterator<Item = &T> {
        self.earlier_results.iter().flat_map(BTreeMap::values)
    }

    /// Appends a result, which replaces any earlier one with this key.
    pub fn append(&self, key: &str, result: &T) -> Result<(), SecretsError> {
        let Some(file) = &self.file else { return Ok(()) };
        // The line break comes first, so that this line is not appended to one that a crash left incomplete.
        let mut line = vec![b'\n'];
        serde_json::to_writer(&mut line, &(key, result)).map_err(|error| file.error(error.into()))?;
        (&file.handle).write_all(&line).map_err(|source| file.error(source))
    }

    /// Like [`append`](Self::append), but survives a power loss.
    pub fn append_durably(&self, key: &str, result: &T) -> Result<(), SecretsError> {
        self.append(key, result)?;
        let Some(file) = &self.file else { return Ok(()) };
        sync_file(&file.handle).map_err(|source| file.error(source))
    }

    /// Counts an image as finished, unless `result` leaves it pending, and returns `result` unchanged. Removes the
    /// record when the last image is finished.
    pub fn count_if_finished<R>(&self, result: Result<R, BatchError>) -> Result<R, BatchError> {
        let Some(file) = &self.file else { return result };
        if result.as_ref().is_err_and(BatchError::leaves_image_pending) {
            return result;
        }
        let pending_before = self.pending_image_count.fetch_sub(1, Ordering::Relaxed);
        let was_last = pending_before == 1;
        if was_last && let Err(error) = file.remove() {
            log::warn!("cannot remove the record of a finished batch: {error}");
        }
        result
    }
}

impl RecordFile {
    fn remove(&self) -> Result<(), SecretsError> {
        // On some file systems, a removed file remains visible to the processes that are waiting for its lock.
        // Empty the file first, so that they do not resume a finished batch.
        self.handle.set_len(0).map_err(|source| self.error(source))?;
        self.directory.remove(&self.name)
    }

    fn error(&self, source: io::Error) -> SecretsError {
        SecretsError::Unusable { path: self.directory.path(&self.name), source }
    }
}

/// Returns the results in a record. If the record is new, writes the start time as its first line and returns `None`.
fn read_or_start<T: DeserializeOwned>(mut file: &File, now_ms: u64) -> io::Result<Option<BTreeMap<String, T>>> {
    let mut reader = BufReader::new(file);
    if read_start_time(&mut reader).is_none() {
        file.set_len(0)?;
        file.rewind()?;
        write!(file, "{now_ms}")?;
        return Ok(None);
    }
    let mut results = BTreeMap::new();
    for line in reader.split(b'\n') {
        // Skip a line that a crash left incomplete.
        if let Ok((key, result)) = serde_json::from_slice(&line?) {
            results.insert(key, result);
        }
    }
    Ok(Some(results))
}

fn read_start_time(reader: &mut impl BufRead) -> Option<u64> {
    let mut line = String::new();
    reader.read_line(&mut line).ok()?;
    line.trim_end().parse().ok()
}

fn remove_expired(directory: &SecretDirectory, now_ms: u64) -> Result<(), SecretsError> {
    for name in directory.names()? {
        let Ok(file) = File::open(directory.path(&name)) else { continue };
        let Some(started_ms) = read_start_time(&mut BufReader::new(file)) else { continue };
        // The start time is in the future if the clock has been set back.
        if started_ms.abs_diff(now_ms) > MAX_AGE_MS {
            directory.remove(&name)?;
        }
    }
    Ok(())
}

/// A result in the batch's output directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedFile {
    name: String,
    /// The size of the file.
    bytes: usize,
    hash: String,
}

impl SavedFile {
    /// Describes contents that have no name yet.
    pub fn of(contents: &[u8]) -> SavedFile {
        SavedFile { name: String::new(), bytes: contents.len(), hash: blake3::hash(contents).to_string() }
    }

    pub fn set_destination(&mut self, destination: &OutputDestination) {
        self.name = file_name(destination.file().unwrap_or(Path::new("")));
    }

    /// Returns the file and its contents, unless it is missing or has changed.
    pub fn read_if_intact(&self, outputs: &BatchOutputs) -> Option<(OutputDestination, Vec<u8>)> {
        let path = outputs.directory().join(&self.name);
        if path.metadata().ok()?.len() != self.bytes as u64 {
            return None;
        }
        let contents = fs::read(&path).ok()?;
        let is_intact = blake3::hash(&contents).to_string() == self.hash;
        is_intact.then_some((OutputDestination::New(path), contents))
    }

    /// Keeps `--force` from replacing the file, if it is intact.
    pub fn protect_from_overwrite(&self, outputs: &BatchOutputs) {
        if self.read_if_intact(outputs).is_some() {
            outputs.protect(&outputs.directory().join(&self.name));
        }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_client::api::ClientError;
    use image_cloud_image::ImageError;

    use super::*;

    const START: u64 = 1_800_000_000_000;

    fn open(root: &Path, identity: &str, now_ms: u64) -> BatchRecord<u32> {
        let keys = SecretDirectory::create(&root.join("keys")).unwrap();
        BatchRecord::open_at(&keys, identity, 2, now_ms).unwrap()
    }

    #[test]
    fn record_lasts_until_no_image_is_pending() {
        let root = tempfile::tempdir().unwrap();
        let record = open(root.path(), "view", START);
        record.append("a", &1).unwrap();
        record.count_if_finished(Ok(())).unwrap();
        record.count_if_finished::<()>(Err(ClientError::NoCoordinator.into())).unwrap_err();
        drop(record);
        assert!(!open(root.path(), "lease", START).is_resumed());

        let record = open(root.path(), "view", START);
        assert_eq!(record.earlier_result("a"), Some(&1));
        record.count_if_finished(Ok(())).unwrap();
        record.count_if_finished::<()>(Err(ImageError::ChangedCopy.into())).unwrap_err();
        drop(record);
        assert!(!open(root.path(), "view", START).is_resumed());
    }

    #[test]
    fn record_lasts_at_most_a_day_however_often_it_is_resumed() {
        const DAY_MS: u64 = 86_400_000;
        for later in [START + DAY_MS + 1, START - DAY_MS - 1] {
            let root = tempfile::tempdir().unwrap();
            open(root.path(), "view", START).append("a", &1).unwrap();
            assert!(open(root.path(), "view", START + DAY_MS).is_resumed());
            assert!(!open(root.path(), "view", later).is_resumed());
        }
    }

    #[test]
    fn record_that_is_cut_anywhere_keeps_whole_results_and_accepts_new_ones() {
        let whole = format!("{START}\n[\"a\",11]\n[\"b\",22]");
        for length in 0..=whole.len() {
            let root = tempfile::tempdir().unwrap();
            let record = open(root.path(), "view", START);
            record.append("a", &11).unwrap();
            record.append("b", &22).unwrap();
            record.file.unwrap().handle.set_len(length as u64).unwrap();
            open(root.path(), "view", START).append("c", &33).unwrap();

            let mut expected = [11, 22][..whole[..length].matches(']').count()].to_vec();
            expected.push(33);
            let results: Vec<u32> = open(root.path(), "view", START).earlier_results().copied().collect();
            assert_eq!(results, expected, "cut at {length}");
        }
    }
}
