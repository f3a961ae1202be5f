//! A combined log for all nodes, with each line prefixed by its node. A slow log reader never blocks a node.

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

/// The queue capacity. Excess lines are dropped, and the log reports how many.
const MOST_WAITING_LINES: usize = 4096;

/// The number of recent lines retained in memory per node.
const LAST_LINES: usize = 8;

/// Longer lines are split.
const LONGEST_LINE: u64 = 64 << 10;

/// A message for the writer thread.
enum Entry {
    Line(String),
    /// Notifies the caller once all earlier lines are written.
    Flush(SyncSender<()>),
}

#[derive(Clone, Debug)]
pub struct Log {
    lines: SyncSender<Entry>,
    last: Arc<Mutex<BTreeMap<NodeId, VecDeque<String>>>>,
}

impl Log {
    /// Spawns a thread that writes the log to `out`.
    pub fn to(mut out: impl Write + Send + 'static) -> io::Result<Log> {
        let (lines, waiting) = sync_channel(MOST_WAITING_LINES);
        thread::Builder::new().name("log".to_owned()).spawn(move || {
            for entry in waiting {
                // Ignore errors: the reader may have exited.
                let _ = match entry {
                    Entry::Line(line) => out.write_all(line.as_bytes()),
                    Entry::Flush(done) => out.flush().map(|()| drop(done)),
                };
            }
        })?;
        Ok(Log { lines, last: Arc::default() })
    }

    /// Spawns a thread that logs a node's output until the node exits, and copies it to `own_file` if given.
    pub fn follow(
        &self,
        node: NodeId,
        output: impl Read + Send + 'static,
        mut own_file: Option<File>,
    ) -> io::Result<()> {
        // Clear the tail of the node's previous process.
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

    /// Logs a message from the runner.
    pub fn say(&self, text: &str) {
        let _ = self.lines.try_send(Entry::Line(format!("runner | {text}\n")));
    }

    /// Waits up to one second for queued lines to be written.
    pub fn flush(&self) {
        let (done, written) = sync_channel(1);
        if self.lines.try_send(Entry::Flush(done)).is_ok() {
            let _ = written.recv_timeout(Duration::from_secs(1));
        }
    }

    /// Returns a node's most recent lines.
    pub fn last_lines(&self, node: NodeId) -> String {
        let last = self.last.lock();
        last.get(&node).map_or_else(String::new, |lines| lines.iter().cloned().collect::<Vec<_>>().join("\n"))
    }
}

/// A log file that is rotated to `NAME.old` when it exceeds a size limit.
pub struct BoundedFile {
    path: PathBuf,
    file: File,
    bytes: u64,
}

impl BoundedFile {
    /// The rotation threshold. The two files together use at most twice this size.
    const LONGEST: u64 = 32 << 20;

    /// Opens the file for appending, creating it if necessary.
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
