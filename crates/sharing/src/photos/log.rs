//! Stores the owner's log in the key directory.
//!
//! The file has one JSON line per append, so an append is atomic. A last line that a crash has torn is ignored, and the
//! next append replaces it. Lines from other computers are appended too, so the file's order is not the cluster's.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{SecretDirectory, SecretsError};
use image_cloud_base::platform::fs::sync_file;
use image_cloud_client::api::new_request_id;
use image_cloud_client::keystore::{CatalogEntry, damaged};
use image_cloud_protocol::id::RequestId;
use serde::{Deserialize, Serialize};

use super::entry::{Contents, Entry};
use super::history::{Exchange, History, Line};
use super::record::Record;

const FILE_NAME: &str = "photos.log";

/// A [`Line`], and what concerns only this computer.
#[derive(Serialize, Deserialize)]
struct FileLine {
    id: RequestId,
    entries: Vec<Entry>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    copies: Vec<CatalogEntry>,
    /// Precedes the entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exchange: Option<Exchange>,
    /// The contents whose blocks were applied again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    enforced: BTreeSet<Contents>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_gap_reported: bool,
}

impl FileLine {
    fn new(entries: Vec<Entry>) -> FileLine {
        FileLine {
            id: new_request_id(),
            entries,
            copies: Vec::new(),
            exchange: None,
            enforced: BTreeSet::new(),
            is_gap_reported: false,
        }
    }
}

pub struct PhotoLog {
    path: PathBuf,
    /// `None` if the file cannot be opened for writing.
    file: Option<File>,
    /// The length of the complete lines that have been read.
    offset: u64,
    pub history: History,
    /// While a command runs, its record only grows, so that it can tell which blocks are new.
    pub record: Record,
    /// The number of lines that the record has.
    replayed: usize,
}

impl PhotoLog {
    /// Reads as much of the log as possible. After an error, the record may lack entries.
    pub fn open(directory: &SecretDirectory) -> (PhotoLog, Option<SecretsError>) {
        let mut log = PhotoLog {
            path: directory.path(FILE_NAME),
            file: None,
            offset: 0,
            history: History::default(),
            record: Record::default(),
            replayed: 0,
        };
        let result = match directory.open_locked(FILE_NAME) {
            Ok(file) => {
                log.file = Some(file);
                log.with_lock(|log, file| log.read_new_lines(file))
            }
            Err(error) => {
                let _ = log.replay(&fs::read(&log.path).unwrap_or_default());
                Err(error)
            }
        };
        log.reorder();
        (log, result.err())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Builds the record in the cluster's order.
    pub fn reorder(&mut self) {
        self.record = self.history.record();
        self.replayed = self.history.lines().len();
    }

    /// Reads what other commands have appended.
    pub fn refresh(&mut self) -> Result<(), SecretsError> {
        let result = self.with_lock(|log, file| log.read_new_lines(file));
        self.extend_record();
        result
    }

    /// Adds entries to the log. The record gets them even if the file does not.
    pub fn append(&mut self, entries: Vec<Entry>) -> Result<(), SecretsError> {
        if entries.is_empty() {
            return Ok(());
        }
        self.append_line(FileLine::new(entries))
    }

    pub fn append_copies(&mut self, copies: Vec<CatalogEntry>) -> Result<(), SecretsError> {
        self.append_line(FileLine { copies, ..FileLine::new(Vec::new()) })
    }

    pub fn append_exchange(&mut self, exchange: Exchange, entries: Vec<Entry>) -> Result<(), SecretsError> {
        self.append_line(FileLine { exchange: Some(exchange), ..FileLine::new(entries) })
    }

    pub fn append_enforced(&mut self, enforced: BTreeSet<Contents>) -> Result<(), SecretsError> {
        self.append_line(FileLine { enforced, ..FileLine::new(Vec::new()) })
    }

    pub fn append_gap_reported(&mut self) -> Result<(), SecretsError> {
        self.append_line(FileLine { is_gap_reported: true, ..FileLine::new(Vec::new()) })
    }

    fn append_line(&mut self, line: FileLine) -> Result<(), SecretsError> {
        let result = self.with_lock(|log, file| {
            let read_result = log.read_new_lines(file);
            log.write(file, &line).map_err(|source| log.error(source))?;
            read_result
        });
        self.add_to_history(line);
        self.extend_record();
        result
    }

    fn add_to_history(&mut self, FileLine { id, entries, copies, exchange, enforced, is_gap_reported }: FileLine) {
        if is_gap_reported {
            self.history.has_unreported_gap = false;
        }
        if let Some(exchange) = exchange {
            self.history.apply(exchange);
        }
        for contents in &enforced {
            self.history.to_enforce.remove(contents);
        }
        self.history.add(Line { id, entries, copies });
    }

    fn extend_record(&mut self) {
        let lines = self.history.lines();
        for entry in lines[self.replayed..].iter().flat_map(|line| &line.entries) {
            self.record.apply(entry.clone());
        }
        self.replayed = lines.len();
    }

    fn with_lock(
        &mut self,
        work: impl FnOnce(&mut PhotoLog, &File) -> Result<(), SecretsError>,
    ) -> Result<(), SecretsError> {
        let file = self.file.take().ok_or_else(|| self.error(io::Error::other("the file could not be opened")))?;
        // Locking twice is an error on Windows, and the file is locked when it is opened.
        let _ = file.unlock();
        let result = file.lock().map_err(|source| self.error(source)).and_then(|()| work(self, &file));
        let _ = file.unlock();
        self.file = Some(file);
        result
    }

    fn read_new_lines(&mut self, mut file: &File) -> Result<(), SecretsError> {
        let mut bytes = Vec::new();
        if let Err(source) = file.seek(SeekFrom::Start(self.offset)).and_then(|_| file.read_to_end(&mut bytes)) {
            // An append would now overwrite the lines that were not read.
            self.offset = file.metadata().map_or(u64::MAX, |metadata| metadata.len());
            return Err(self.error(source));
        }
        self.replay(&bytes)
    }

    fn replay(&mut self, bytes: &[u8]) -> Result<(), SecretsError> {
        let mut result = Ok(());
        for line in bytes.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n")) {
            self.offset += line.len() as u64;
            match serde_json::from_slice(line) {
                Ok(line) => self.add_to_history(line),
                Err(_) => result = Err(damaged(&self.path, "log of photos")),
            }
        }
        result
    }

    fn write(&mut self, mut file: &File, line: &FileLine) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(line)?;
        bytes.push(b'\n');
        file.set_len(self.offset)?;
        file.seek(SeekFrom::Start(self.offset))?;
        file.write_all(&bytes)?;
        self.offset += bytes.len() as u64;
        // An exchange that is lost is repeated, but only if the cluster has not been restored meanwhile.
        let has_arrivals = line.exchange.as_ref().is_some_and(|exchange| !exchange.arrived.is_empty());
        if has_arrivals || line.entries.iter().any(Entry::needs_sync) { sync_file(file) } else { Ok(()) }
    }

    fn error(&self, source: io::Error) -> SecretsError {
        SecretsError::Unusable { path: self.path.clone(), source }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::ImageId;

    use super::*;

    fn append(directory: &SecretDirectory, byte: u8) -> Result<(), SecretsError> {
        PhotoLog::open(directory).0.append(vec![Entry::Expires { image: ImageId([byte; 32]), at: None }])
    }

    fn images(log: &PhotoLog) -> Vec<u8> {
        log.record.expiries.keys().map(|image| image.0[0]).collect()
    }

    #[test]
    fn log_that_is_cut_anywhere_keeps_its_whole_lines_and_accepts_new_ones() {
        let root = tempfile::tempdir().unwrap();
        let directory = SecretDirectory::create(&root.path().join("keys")).unwrap();
        append(&directory, 1).unwrap();
        append(&directory, 2).unwrap();
        let whole = fs::read(directory.path(FILE_NAME)).unwrap();
        for length in 0..=whole.len() {
            fs::write(directory.path(FILE_NAME), &whole[..length]).unwrap();
            let (mut reader, error) = PhotoLog::open(&directory);
            assert!(error.is_none(), "cut at {length}");

            append(&directory, 3).unwrap();
            reader.refresh().unwrap();
            let mut expected = [1, 2][..length / (whole.len() / 2)].to_vec();
            expected.push(3);
            assert_eq!(images(&reader), expected, "cut at {length}");
        }
    }

    #[test]
    fn damaged_line_is_reported_and_loses_no_other() {
        let root = tempfile::tempdir().unwrap();
        let directory = SecretDirectory::create(&root.path().join("keys")).unwrap();
        directory.write(FILE_NAME, "{\n").unwrap();
        append(&directory, 1).unwrap();
        let (log, error) = PhotoLog::open(&directory);
        assert!(error.unwrap().to_string().contains("is damaged"));
        assert_eq!(images(&log), [1]);
    }
}
