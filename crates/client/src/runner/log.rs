//! One log for all nodes. Each line begins with the node that wrote it. A node never has to wait for the reader of the log.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use parking_lot::Mutex;

/// How many lines may wait to be written. Further ones are left out, and the log says how many.
const MOST_WAITING_LINES: usize = 4096;

/// How many last lines of each node are kept in memory.
const LAST_LINES: usize = 8;

/// The longest line that is read in one piece, in bytes.
const LONGEST_LINE: u64 = 64 << 10;

/// What waits to be written.
enum Entry {
    Line(String),
    /// Tells the caller who waits for it that everything before this entry is written.
    Flush(SyncSender<()>),
}

#[derive(Clone, Debug)]
pub struct Log {
    lines: SyncSender<Entry>,
    last: Arc<Mutex<BTreeMap<NodeId, VecDeque<String>>>>,
}

impl Log {
    /// Starts a log that is written to `out`.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn to(mut out: impl Write + Send + 'static) -> io::Result<Log> {
        let (lines, waiting) = sync_channel(MOST_WAITING_LINES);
        thread::Builder::new().name("log".to_owned()).spawn(move || {
            for entry in waiting {
                // Errors are ignored: there may be no reader any more.
                let _ = match entry {
                    Entry::Line(line) => out.write_all(line.as_bytes()),
                    Entry::Flush(done) => out.flush().map(|()| drop(done)),
                };
            }
        })?;
        Ok(Log { lines, last: Arc::default() })
    }

    /// Logs the output of a node until the node ends, and copies it to `own_file` if there is one.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn follow(
        &self,
        node: NodeId,
        output: impl Read + Send + 'static,
        mut own_file: Option<File>,
    ) -> io::Result<()> {
        // Forget the last lines of the node's previous process.
        self.last.lock().remove(&node);
        let log = self.clone();
        thread::Builder::new().name(format!("log-{node}")).spawn(move || {
            let mut output = BufReader::new(output);
            let mut left_out = 0_u64;
            let mut line = Vec::new();
            while (&mut output).take(LONGEST_LINE).read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
                if let Some(file) = &mut own_file {
                    let _ = file.write_all(&line);
                }
                let text = String::from_utf8_lossy(&line).trim_end().to_owned();
                log.remember(node, &text);
                let gap = match left_out {
                    0 => String::new(),
                    _ => format!("node {node} | ({left_out} lines left out here)\n"),
                };
                match log.lines.try_send(Entry::Line(format!("{gap}node {node} | {text}\n"))) {
                    Ok(()) => left_out = 0,
                    Err(_) => left_out += 1,
                }
                line.clear();
            }
        })?;
        Ok(())
    }

    fn remember(&self, node: NodeId, line: &str) {
        let mut last = self.last.lock();
        let lines = last.entry(node).or_default();
        if lines.len() == LAST_LINES {
            lines.pop_front();
        }
        lines.push_back(line.to_owned());
    }

    /// Writes a line of the runner itself.
    pub fn say(&self, text: &str) {
        let _ = self.lines.try_send(Entry::Line(format!("runner | {text}\n")));
    }

    /// Waits until everything that was logged so far is written, but no longer than a second.
    pub fn flush(&self) {
        let (done, written) = sync_channel(1);
        if self.lines.try_send(Entry::Flush(done)).is_ok() {
            let _ = written.recv_timeout(Duration::from_secs(1));
        }
    }

    /// Returns the last lines that a node wrote.
    pub fn last_lines(&self, node: NodeId) -> String {
        let last = self.last.lock();
        last.get(&node).map_or_else(String::new, |lines| lines.iter().cloned().collect::<Vec<_>>().join("\n"))
    }
}

/// A log file that is renamed to `NAME.old` when it has grown long, and then begun anew.
pub struct BoundedFile {
    path: PathBuf,
    file: File,
    bytes: u64,
}

impl BoundedFile {
    /// The size at which the file is begun anew, in bytes. Both files together take twice this at most.
    const LONGEST: u64 = 32 << 20;

    /// Appends to the file that is there, or creates one.
    ///
    /// # Errors
    /// It cannot be opened.
    pub fn open(path: &Path) -> io::Result<BoundedFile> {
        let file = File::options().create(true).append(true).open(path)?;
        let bytes = file.metadata()?.len();
        Ok(BoundedFile { path: path.to_owned(), file, bytes })
    }
}

impl Write for BoundedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes > BoundedFile::LONGEST {
            std::fs::rename(&self.path, self.path.with_added_extension("old"))?;
            *self = BoundedFile::open(&self.path)?;
        }
        let written = self.file.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_names_its_node_and_the_last_lines_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("nodes.log");
        let log = Log::to(BoundedFile::open(&path).unwrap()).unwrap();
        let text: String = (1..=20).map(|number| format!("line {number}\n")).collect();
        log.follow(NodeId(2), io::Cursor::new(text), None).unwrap();
        let end = image_cloud_base::time::now() + std::time::Duration::from_secs(30);
        let written = || std::fs::read_to_string(&path).unwrap();
        while !written().contains("line 20\n") {
            assert!(image_cloud_base::time::now() < end, "{}", written());
            thread::yield_now();
        }
        assert!(written().starts_with("node 2 | line 1\nnode 2 | line 2\n"), "{}", written());
        let last = log.last_lines(NodeId(2));
        assert!(last.starts_with("line 13\n") && last.ends_with("line 20"), "{last}");
    }

    #[test]
    fn a_log_does_not_fill_the_disk() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("nodes.log");
        File::create(&path).unwrap().set_len(BoundedFile::LONGEST + 1).unwrap();
        BoundedFile::open(&path).unwrap().write_all(b"new").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert!(directory.path().join("nodes.log.old").exists());
    }
}
