//! `requests.csv`: one row per request, written during the run. Every statistic is computed by reading it back, so a
//! run's memory does not grow with its length.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::checksum::{self, LineChecksum};
use super::request_row::{HEADER, RowFormat};
use super::settings::InputImageStats;
use crate::load::request_record::LoadRequestRecord;
use crate::load::request_recorder::RecordSink;

/// The file's name in the run directory.
pub const FILE_NAME: &str = "requests.csv";
/// Rows are written when this many bytes are buffered, or when they span [`FLUSH_INTERVAL`].
const FLUSH_BYTES: usize = 64 * 1024;
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// The requests of a run, which can be read several times.
pub(crate) trait RequestSource: Send {
    /// Returns all records, including the warm-up. Only one iterator may be in use at a time.
    fn rows(&self) -> Box<dyn Iterator<Item = LoadRequestRecord> + '_>;

    /// Returns the records without the warm-up, in order of completion.
    fn records(&self) -> Box<dyn Iterator<Item = LoadRequestRecord> + '_> {
        Box::new(self.rows().filter(|record| !record.is_warm_up))
    }

    /// Returns a message if some records could not be stored or read back.
    fn problem(&self) -> Option<String> {
        None
    }
}

impl RequestSource for Vec<LoadRequestRecord> {
    fn rows(&self) -> Box<dyn Iterator<Item = LoadRequestRecord> + '_> {
        Box::new(self.iter().cloned())
    }
}

/// An open `requests.csv`. If a write fails, the remaining rows stay in memory so that the report is still complete.
#[derive(Debug)]
pub(crate) struct RequestCsv {
    path: PathBuf,
    file: File,
    format: RowFormat,
    file_length: u64,
    /// The rows that follow those in the file.
    buffered_rows: String,
    /// Covers the header and all rows, including the buffered ones.
    checksum: LineChecksum,
    /// When the request that caused the last flush finished. `None` before the first row.
    last_flush_at: Option<Duration>,
    write_error: Option<io::Error>,
    /// Whether the rows that were read back differ from those that were written.
    is_damaged: Cell<bool>,
}

impl RequestCsv {
    /// Creates or truncates the file in `directory`.
    pub fn create(directory: &Path, images: &[InputImageStats]) -> io::Result<RequestCsv> {
        let path = directory.join(FILE_NAME);
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
        let mut csv = RequestCsv { buffered_rows: HEADER.to_owned(), ..RequestCsv::new(path, file, images) };
        csv.checksum.add(HEADER.as_bytes());
        Ok(csv)
    }

    /// Opens the file in `directory`, and checks that every row is valid and ends within `max_end`.
    pub fn open(directory: &Path, images: &[InputImageStats], max_end: Duration) -> io::Result<RequestCsv> {
        let path = directory.join(FILE_NAME);
        let mut csv = RequestCsv::new(path.clone(), File::open(path)?, images);
        csv.file_length = csv.file.metadata()?.len();
        for (line, number) in checksum::lines(BufReader::new(&csv.file)).zip(1_u64..) {
            let line = line?;
            csv.checksum.add(line.as_bytes());
            let is_valid = if number == 1 {
                // Earlier releases wrote only the first columns of the header.
                line.starts_with("request,") && HEADER.starts_with(&line)
            } else {
                csv.format.parse(&line).is_some_and(|record| record.finished <= max_end)
            };
            if !is_valid {
                return Err(io::Error::new(io::ErrorKind::InvalidData, format!("line {number} is not valid")));
            }
        }
        Ok(csv)
    }

    fn new(path: PathBuf, file: File, images: &[InputImageStats]) -> RequestCsv {
        RequestCsv {
            path,
            file,
            format: RowFormat::new(images.iter().map(|image| image.name.as_str())),
            file_length: 0,
            buffered_rows: String::new(),
            checksum: LineChecksum::default(),
            last_flush_at: None,
            write_error: None,
            is_damaged: Cell::new(false),
        }
    }

    /// Writes the buffered rows, unless an earlier write failed.
    pub fn flush(&mut self) {
        if self.write_error.is_some() {
            return;
        }
        match self.file.write_all(self.buffered_rows.as_bytes()) {
            Ok(()) => {
                self.file_length += self.buffered_rows.len() as u64;
                self.buffered_rows.clear();
            }
            Err(error) => {
                log::warn!("cannot write {}: {error}; the run continues", self.path.display());
                // Remove any partial row. The write error is reported either way.
                let _ = self.file.set_len(self.file_length);
                self.write_error = Some(error);
            }
        }
    }

    pub fn checksum(&self) -> String {
        self.checksum.finish()
    }

    /// Returns a reader over the file from its start, followed by the rows that are still in memory.
    fn read_from_start(&self) -> impl BufRead {
        let mut file = &self.file;
        // A failed rewind counts as damage, which `problem` reports. An empty or damaged file is not rewound.
        if self.file_length > 0 && !self.is_damaged.get() {
            let rewound = file.rewind();
            if rewound.is_err() {
                self.is_damaged.set(true);
            }
        }
        BufReader::new(file.take(self.file_length).chain(self.buffered_rows.as_bytes()))
    }
}

impl RecordSink for RequestCsv {
    fn accept(&mut self, record: LoadRequestRecord) {
        let row_start = self.buffered_rows.len();
        // Writing to a string cannot fail.
        let _ = self.format.write(&mut self.buffered_rows, &record);
        self.checksum.add(&self.buffered_rows.as_bytes()[row_start..]);

        let is_flush_due = match self.last_flush_at {
            // Finish times can go backward, because they restart at zero after the warm-up.
            Some(last_flush_at) => record.finished.abs_diff(last_flush_at) >= FLUSH_INTERVAL,
            None => true,
        };
        if self.buffered_rows.len() >= FLUSH_BYTES || is_flush_due {
            self.last_flush_at = Some(record.finished);
            self.flush();
        }
    }
}

impl RequestSource for RequestCsv {
    fn rows(&self) -> Box<dyn Iterator<Item = LoadRequestRecord> + '_> {
        let rows_after_header = checksum::lines(self.read_from_start()).skip(1);
        let records = rows_after_header.map_while(|row| {
            let record = row.ok().and_then(|row| self.format.parse(&row));
            if record.is_none() {
                self.is_damaged.set(true);
            }
            record
        });
        Box::new(records)
    }

    fn problem(&self) -> Option<String> {
        let mut read_back = LineChecksum::default();
        for line in checksum::lines(self.read_from_start()).map_while(Result::ok) {
            read_back.add(line.as_bytes());
        }

        let path = self.path.display();
        if self.is_damaged.get() || read_back.finish() != self.checksum() {
            return Some(format!("{path} is unreadable or was modified while in use, so the report is incomplete"));
        }
        self.write_error.as_ref().map(|error| format!("{path} is incomplete: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{images, varied_records};

    #[test]
    fn rows_survive_a_write_error_which_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let (records, mut csv) = (varied_records(), RequestCsv::create(directory.path(), &images()).unwrap());
        csv.accept(records[0].clone());
        // A read-only handle rejects writes, as a full disk does.
        csv.file = File::open(&csv.path).unwrap();
        records[1..].iter().for_each(|record| csv.accept(record.clone()));
        assert_eq!(std::fs::read_to_string(&csv.path).unwrap().lines().count(), 2);
        assert_eq!(csv.records().collect::<Vec<_>>(), records);
        assert!(csv.problem().unwrap().contains("requests.csv is incomplete: "));
    }

    #[test]
    fn truncation_by_another_process_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let mut csv = RequestCsv::create(directory.path(), &images()).unwrap();
        varied_records().into_iter().for_each(|record| csv.accept(record));
        csv.flush();
        assert_eq!(csv.problem(), None);
        std::fs::write(&csv.path, HEADER).unwrap();
        assert!(csv.problem().unwrap().contains("was modified"));
    }
}
