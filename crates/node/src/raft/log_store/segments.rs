//! Creation, crash recovery and deletion of log segment files.
//!
//! Recovery truncates a torn frame at the end of the log, which was never acknowledged. An invalid frame followed by
//! another frame cannot result from a crash, so recovery fails, reports the offset and modifies nothing. Corruption of
//! the very last frame is indistinguishable from a torn write.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::frame::{self, Checkpoint, FRAME_BYTES, FrameKey, HEAD_BYTES, invalid};
use super::index::Contents;

/// Number of zero bytes written ahead of the frames. Small enough that syncing them is fast.
const BLANK_BYTES: usize = 128 << 10;

/// A log segment file.
#[derive(Clone, Debug)]
pub struct Segment {
    pub ordinal: u64,
    pub file: Arc<File>,
    pub seal: FrameKey,
    /// Offset at which the next frame is written.
    pub end: usize,
    /// Offset up to which disk blocks are known to be allocated.
    pub allocated: usize,
    /// Index of the log's last entry when this segment filled up. `None` if the segment is still active or the log was
    /// empty at that point.
    pub ends_at: Option<u64>,
}

/// The segments and index reconstructed from disk.
pub struct Recovered {
    /// Sorted by segment number. May be empty.
    pub segments: Vec<Segment>,
    pub contents: Contents,
}

/// Reads the segments in `directory`, truncates any torn write and syncs the rest. The sync is needed because this
/// process may acknowledge data that a killed process wrote but never synced. `has_voted` means that the log has stored
/// a vote, so its first segment was once complete.
///
/// # Errors
/// Returns `InvalidData` without modifying any file if the log is corrupt, or any underlying I/O error.
pub fn recover(directory: &Path, has_voted: bool) -> io::Result<Recovered> {
    let mut files = segment_files(directory)?;
    let unfinished = match files.last() {
        // Once a vote was stored, a bad header in the only segment is corruption and not an interrupted creation.
        Some((ordinal, path)) if (files.len() > 1 || !has_voted) && is_unfinished(*ordinal, path)? => files.pop(),
        _ => None,
    };
    let mut recovered = Recovered { segments: Vec::new(), contents: Contents::default() };
    let mut torn = None;
    for (place, (ordinal, path)) in files.iter().enumerate() {
        // Only the last segment can end in a torn frame, because a segment is created after its predecessor is synced.
        let is_last = place + 1 == files.len() && unfinished.is_none();
        torn = recovered.read(*ordinal, path, is_last, |path| OpenOptions::new().read(true).write(true).open(path))?;
    }
    recovered.contents.check_beginning()?;
    if let Some((_, path)) = &unfinished {
        log::warn!("{}: deleting a segment that a crash has left half made", path.display());
        fs::remove_file(path)?;
    }
    if let (Some((_, path)), Some(last)) = (files.last(), recovered.segments.last()) {
        if let Some(bytes) = torn {
            log::warn!("{}: cutting off {bytes} bytes that a crash has left half written", path.display());
            let length = last.file.metadata()?.len();
            last.file.set_len(last.end as u64)?;
            last.file.set_len(length)?;
        }
        // Syncing alone is not enough: after a failed fsync, the page cache may hold pages that will never reach the
        // disk. Rewrite them.
        let bytes = fs::read(path)?;
        last.file.write_all_at(&bytes[..last.end], 0)?;
        last.file.sync_all()?;
    }
    File::open(directory)?.sync_all()?;
    Ok(recovered)
}

impl Recovered {
    /// Reads the next segment. Returns the size of the torn frame after the last intact one, or `None` if only zeros
    /// follow.
    fn read(
        &mut self,
        ordinal: u64,
        path: &Path,
        is_last: bool,
        open: fn(&Path) -> io::Result<File>,
    ) -> io::Result<Option<usize>> {
        let damaged = |what: String| invalid(format!("{}: {what}", path.display()));
        let bytes = fs::read(path)?;
        let (seal, _, checkpoint) = FrameKey::read_head(&bytes)
            .filter(|(_, found, _)| *found == ordinal)
            .ok_or_else(|| damaged("its head is damaged, or another file's".to_owned()))?;
        match self.segments.last_mut() {
            Some(before) if before.ordinal + 1 != ordinal => {
                return Err(damaged(format!("the segment before it, number {}, is missing", ordinal - 1)));
            }
            Some(before) => before.ends_at = self.contents.last().map(|id| id.index()),
            None => self.contents = Contents::begin(checkpoint),
        }
        let mut end = HEAD_BYTES;
        while let Some(body) = seal.frame(&bytes, end) {
            let records = frame::records(body).map_err(|error| damaged(format!("the frame at byte {end}: {error}")))?;
            for record in records {
                self.contents.replay(record, ordinal, end).map_err(|error| damaged(error.to_string()))?;
            }
            end += FRAME_BYTES + body.len();
        }
        let torn = length_without_trailing_zeros(&bytes[end..]);
        if torn.is_some() {
            if let Some(next) = seal.frame_behind(&bytes, end + 1) {
                return Err(damaged(format!("the frame at byte {end} is damaged; another one begins at byte {next}")));
            }
            if !is_last {
                return Err(damaged(format!("the frame at byte {end} is damaged, and there is a later segment")));
            }
        }
        let file = Arc::new(open(path)?);
        self.segments.push(Segment { ordinal, file, seal, end, allocated: end, ends_at: None });
        Ok(torn)
    }
}

/// Reads the segments without modifying them, ignoring any partial write at the end. Safe to call while the node is
/// writing.
///
/// # Errors
/// Returns `InvalidData` if the log is corrupt, or any underlying I/O error.
pub fn read(directory: &Path) -> io::Result<Recovered> {
    let mut files = segment_files(directory)?;
    if let Some((ordinal, path)) = files.last()
        && files.len() > 1
        && is_unfinished(*ordinal, path)?
    {
        files.pop();
    }
    let mut read = Recovered { segments: Vec::new(), contents: Contents::default() };
    for (place, (ordinal, path)) in files.iter().enumerate() {
        read.read(*ordinal, path, place + 1 == files.len(), |path| File::open(path))?;
    }
    read.contents.check_beginning()?;
    Ok(read)
}

/// Returns whether a crash interrupted the file's creation, leaving an invalid header followed only by zeros.
fn is_unfinished(ordinal: u64, path: &Path) -> io::Result<bool> {
    let bytes = fs::read(path)?;
    let has_head = FrameKey::read_head(&bytes).is_some_and(|(_, found, _)| found == ordinal);
    Ok(!has_head && bytes.iter().skip(HEAD_BYTES).all(|byte| *byte == 0))
}

/// Creates a segment file of the given length, writes its header, and syncs the file and the directory.
pub fn create(directory: &Path, ordinal: u64, bytes: usize, checkpoint: &Checkpoint) -> io::Result<Segment> {
    let mut key = [0; 32];
    aws_lc_rs::rand::fill(&mut key).map_err(|_| io::Error::other("the system gives no random bytes"))?;
    let seal = FrameKey::new(key);
    let head = seal.head(ordinal, checkpoint)?;
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(path_of(directory, ordinal))?;
    // Set the full length up front so that later syncs do not have to update the file size.
    file.set_len(bytes as u64)?;
    file.write_all_at(&head, 0)?;
    file.sync_all()?;
    File::open(directory)?.sync_all()?;
    Ok(Segment { ordinal, file: Arc::new(file), seal, end: HEAD_BYTES, allocated: HEAD_BYTES, ends_at: None })
}

impl Segment {
    /// Writes a frame at the end of the segment.
    ///
    /// A sync that allocates blocks also writes file metadata and takes nearly twice as long. So when a frame needs new
    /// blocks, zeros are written after it (within the segment size) to preallocate blocks for later frames. This is
    /// skipped for frames of `BLANK_BYTES` or more, since frames of that size need new blocks anyway.
    pub fn write(&mut self, frame: &[u8], bytes: usize) -> io::Result<()> {
        self.file.write_all_at(frame, self.end as u64)?;
        let end = self.end + frame.len();
        if end > self.allocated {
            let ahead = if frame.len() < BLANK_BYTES { BLANK_BYTES } else { 0 };
            let blank = vec![0; ahead.min(bytes.saturating_sub(end))];
            self.file.write_all_at(&blank, end as u64)?;
            self.allocated = end + blank.len();
        }
        Ok(())
    }
}

/// Deletes segments and syncs the directory, so that the deletion survives a power loss.
pub fn delete(directory: &Path, segments: &[Segment]) -> io::Result<()> {
    for segment in segments {
        fs::remove_file(path_of(directory, segment.ordinal))?;
    }
    if segments.is_empty() { Ok(()) } else { File::open(directory)?.sync_all() }
}

fn path_of(directory: &Path, ordinal: u64) -> PathBuf {
    directory.join(format!("{ordinal:020}.wal"))
}

/// Returns the number and path of each segment file, in order.
fn segment_files(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        let ordinal = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".wal")?.parse().ok());
        files.extend(ordinal.map(|ordinal| (ordinal, path)));
    }
    files.sort();
    Ok(files)
}

/// Returns `None` if all bytes are zero. Compares block by block, because a segment ends in up to 8 MiB of zeros.
fn length_without_trailing_zeros(bytes: &[u8]) -> Option<usize> {
    const ZEROS: [u8; 4096] = [0; 4096];
    let (index, block) = bytes.chunks(ZEROS.len()).enumerate().rfind(|(_, block)| **block != ZEROS[..block.len()])?;
    Some(index * ZEROS.len() + block.iter().rposition(|byte| *byte != 0)? + 1)
}
