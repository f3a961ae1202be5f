//! A combined log for all nodes, with each line prefixed by its node. A slow log reader never blocks a node.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::logging::LogQueue;
use image_cloud_base::platform::process::threads;
use image_cloud_protocol::id::NodeId;
use parking_lot::Mutex;

const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of recent lines retained in memory per node.
const TAIL_LINES: usize = 8;

/// Longer lines are split.
const MAX_LINE_BYTES: u64 = 64 << 10;

#[derive(Clone, Debug)]
pub struct CombinedNodeLog {
    queue: LogQueue,
    tails: Arc<Mutex<BTreeMap<NodeId, VecDeque<String>>>>,
}

impl CombinedNodeLog {
    /// Spawns a thread that writes the log to `out`.
    pub fn new(out: impl Write + Send + 'static) -> io::Result<CombinedNodeLog> {
        Ok(CombinedNodeLog { queue: LogQueue::start(out)?, tails: Arc::default() })
    }

    /// Spawns a thread that logs a node's output until the node exits, and copies it to `node_file` if given.
    pub fn follow(
        &self,
        node: NodeId,
        output: impl Read + Send + 'static,
        mut node_file: Option<File>,
    ) -> io::Result<()> {
        // Clear the tail of the node's previous process.
        self.tails.lock().remove(&node);
        let log = self.clone();
        threads::spawn(&format!("log-{node}"), move || {
            let mut output = BufReader::new(output);
            let mut line = Vec::new();
            loop {
                let mut bounded_output = output.by_ref().take(MAX_LINE_BYTES);
                let Ok(bytes_read) = bounded_output.read_until(b'\n', &mut line) else { break };
                if bytes_read == 0 {
                    break;
                }
                if let Some(file) = &mut node_file {
                    let _ = file.write_all(&line);
                }
                let text = String::from_utf8_lossy(&line).trim_end().to_owned();
                log.push_tail(node, &text);
                log.queue.push(format!("node {node} | {text}\n").into_bytes());
                line.clear();
            }
        })?;
        Ok(())
    }

    fn push_tail(&self, node: NodeId, line: &str) {
        let mut tails = self.tails.lock();
        let lines = tails.entry(node).or_default();
        if lines.len() == TAIL_LINES {
            lines.pop_front();
        }
        lines.push_back(line.to_owned());
    }

    /// Logs a message from the runner, prefixing each of its lines.
    pub fn write_runner_line(&self, text: &str) {
        let lines: String = text.lines().map(|line| format!("runner | {line}\n")).collect();
        self.queue.push(lines.into_bytes());
    }

    /// Waits up to one second for queued lines to be written.
    pub(crate) fn flush(&self) {
        self.queue.flush(FLUSH_TIMEOUT);
    }

    /// Returns a node's most recent lines.
    pub fn last_lines(&self, node: NodeId) -> String {
        let tails = self.tails.lock();
        let Some(lines) = tails.get(&node) else { return String::new() };
        lines.iter().cloned().collect::<Vec<_>>().join("\n")
    }
}

/// A log file that is rotated to `NAME.old` when it exceeds a size limit.
pub struct RotatingLogFile {
    path: PathBuf,
    file: File,
    size: u64,
}

impl RotatingLogFile {
    /// The rotation threshold. While rotation fails, the file is truncated at twice this size.
    const MAX_BYTES: u64 = 32 << 20;

    /// Opens the file for appending, creating it if necessary.
    pub fn open(path: &Path) -> io::Result<RotatingLogFile> {
        let file = File::options().create(true).append(true).open(path)?;
        let size = file.metadata()?.len();
        Ok(RotatingLogFile { path: path.to_owned(), file, size })
    }

    /// Renames the file and opens a new one. The rename can fail, e.g. on Windows while a program follows the log. The
    /// same file is then reopened, and the next write tries again.
    fn rotate(&mut self) -> io::Result<()> {
        let old = self.path.with_added_extension("old");
        let renamed = std::fs::rename(&self.path, &old);
        if let Err(error) = renamed
            && self.size > 2 * RotatingLogFile::MAX_BYTES
        {
            let notice = format!("runner | log truncated: cannot rename it to {}: {error}\n", old.display());
            std::fs::write(&self.path, notice)?;
        }
        *self = RotatingLogFile::open(&self.path)?;
        Ok(())
    }
}

impl Write for RotatingLogFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.size > RotatingLogFile::MAX_BYTES {
            self.rotate()?;
        }
        let written = self.file.write(bytes)?;
        self.size += written as u64;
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
    fn lines_are_prefixed_and_tail_is_retained() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("nodes.log");
        let log = CombinedNodeLog::new(RotatingLogFile::open(&path).unwrap()).unwrap();
        let text: String = (1..=20).map(|number| format!("line {number}\n")).collect();
        log.follow(NodeId(2), io::Cursor::new(text), None).unwrap();
        let deadline = image_cloud_base::time::now() + std::time::Duration::from_secs(30);
        let contents = || std::fs::read_to_string(&path).unwrap();
        while !contents().contains("line 20\n") {
            assert!(image_cloud_base::time::now() < deadline, "{}", contents());
            std::thread::yield_now();
        }
        assert!(contents().starts_with("node 2 | line 1\nnode 2 | line 2\n"), "{}", contents());
        let tail = log.last_lines(NodeId(2));
        assert!(tail.starts_with("line 13\n") && tail.ends_with("line 20"), "{tail}");
    }

    #[test]
    fn file_rotates_at_size_limit() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("nodes.log");
        File::create(&path).unwrap().set_len(RotatingLogFile::MAX_BYTES + 1).unwrap();
        RotatingLogFile::open(&path).unwrap().write_all(b"new").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert!(directory.path().join("nodes.log.old").exists());
    }

    #[test]
    fn file_is_bounded_while_rotation_fails() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("nodes.log");
        File::create(&path).unwrap().set_len(2 * RotatingLogFile::MAX_BYTES + 1).unwrap();
        std::fs::create_dir_all(directory.path().join("nodes.log.old/obstacle")).unwrap();
        RotatingLogFile::open(&path).unwrap().write_all(b"new").unwrap();
        assert!(path.metadata().unwrap().len() < 1000);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains("cannot rename") && text.ends_with("\nnew"), "{text}");
    }

    #[test]
    fn failed_rotation_loses_no_lines_and_is_retried() {
        let directory = tempfile::tempdir().unwrap();
        let (path, old) = (directory.path().join("nodes.log"), directory.path().join("nodes.log.old"));
        File::create(&path).unwrap().set_len(RotatingLogFile::MAX_BYTES + 1).unwrap();
        std::fs::create_dir_all(old.join("obstacle")).unwrap();
        let mut log = RotatingLogFile::open(&path).unwrap();
        log.write_all(b"first").unwrap();
        std::fs::remove_dir_all(&old).unwrap();
        log.write_all(b"second").unwrap();
        assert!(std::fs::read(&old).unwrap().ends_with(b"first"));
        assert_eq!(std::fs::read(&path).unwrap(), b"second");
    }
}
