//! Stores the owner's log in the key directory.
//!
//! The file has one JSON line per append, so an append is atomic. Each line has a random ID, by which a merge of two
//! logs can recognize it. A last line that a crash has torn is ignored, and the next append replaces it.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

use image_cloud_base::config::secrets::{SecretDirectory, SecretsError};
use image_cloud_base::id::RequestId;
use image_cloud_base::platform::fs::sync_file;
use serde::{Deserialize, Serialize};

use super::entry::Entry;
use super::record::Record;
use crate::api::new_request_id;
use crate::keystore::damaged;

const FILE_NAME: &str = "photos.log";

#[derive(Serialize, Deserialize)]
struct Line {
    id: RequestId,
    entries: Vec<Entry>,
}

pub struct PhotoLog {
    path: PathBuf,
    /// `None` if the file cannot be opened for writing.
    file: Option<File>,
    /// The length of the complete lines that have been read.
    offset: u64,
    pub record: Record,
}

impl PhotoLog {
    /// Reads as much of the log as possible. After an error, the record may lack entries.
    pub fn open(directory: &SecretDirectory) -> (PhotoLog, Option<SecretsError>) {
        let mut log = PhotoLog { path: directory.path(FILE_NAME), file: None, offset: 0, record: Record::default() };
        let result = match directory.open_locked(FILE_NAME) {
            Ok(file) => {
                log.file = Some(file);
                log.refresh()
            }
            Err(error) => {
                let _ = log.replay(&fs::read(&log.path).unwrap_or_default());
                Err(error)
            }
        };
        (log, result.err())
    }

    /// Reads what other commands have appended.
    pub fn refresh(&mut self) -> Result<(), SecretsError> {
        self.with_lock(|log, file| log.read_new_lines(file))
    }

    /// Adds entries to the log. The record gets them even if the file does not.
    pub fn append(&mut self, entries: Vec<Entry>) -> Result<(), SecretsError> {
        if entries.is_empty() {
            return Ok(());
        }
        let line = Line { id: new_request_id(), entries };
        let result = self.with_lock(|log, file| {
            let read_result = log.read_new_lines(file);
            log.write(file, &line).map_err(|source| log.error(source))?;
            read_result
        });
        for entry in line.entries {
            self.record.apply(entry);
        }
        result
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
            match serde_json::from_slice::<Line>(line) {
                Ok(line) => line.entries.into_iter().for_each(|entry| self.record.apply(entry)),
                Err(_) => result = Err(damaged(&self.path, "log of photos")),
            }
        }
        result
    }

    fn write(&mut self, mut file: &File, line: &Line) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(line)?;
        bytes.push(b'\n');
        file.set_len(self.offset)?;
        file.seek(SeekFrom::Start(self.offset))?;
        file.write_all(&bytes)?;
        self.offset += bytes.len() as u64;
        if line.entries.iter().any(Entry::needs_sync) { sync_file(file) } else { Ok(()) }
    }

    fn error(&self, source: io::Error) -> SecretsError {
        SecretsError::Unusable { path: self.path.clone(), source }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::ImageId;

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
