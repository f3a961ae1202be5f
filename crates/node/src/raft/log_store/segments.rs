//! Creation, crash recovery and deletion of log segment files.
//!
//! A segment is a header followed by frames. The header holds the key that authenticates the frames, and a
//! *checkpoint*: the vote and the commit and purge positions at the segment's start. A *frame* is the batch of records
//! that one fsync makes durable. It is *torn* if a crash interrupted its write.
//!
//! Recovery truncates a torn frame at the end of the log, which was never acknowledged. An invalid frame followed by
//! another frame cannot result from a crash, so recovery fails, reports the offset and modifies nothing. Corruption of
//! the very last frame is indistinguishable from a torn write.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use image_cloud_base::platform::fs::{
    is_displaced, remove_file, sync_directory, sync_file, try_sync_directory, write_all_at,
};

use super::frame::{self, FRAME_HEADER_BYTES, LogFrameAuthKey, LogSegmentMetadata, SEGMENT_HEADER_BYTES, invalid_data};
use super::index::InMemoryLogIndex;

/// Number of zero bytes written ahead of the frames. Small enough that syncing them is fast.
const PREALLOC_BYTES: usize = 128 << 10;

/// A log segment file.
#[derive(Clone, Debug)]
pub struct LogSegmentFile {
    pub number: u64,
    pub file: Arc<File>,
    pub key: LogFrameAuthKey,
    /// Offset at which the next frame is written.
    pub end: usize,
    /// Offset up to which disk blocks are known to be allocated.
    pub allocated: usize,
    /// Index of the log's last entry when this segment filled up. `None` if the segment is still active or the log was
    /// empty at that point.
    pub last_index: Option<u64>,
}

/// The segments and index reconstructed from disk.
pub struct RecoveredLog {
    /// Sorted by segment number. May be empty.
    pub segments: Vec<LogSegmentFile>,
    pub index: InMemoryLogIndex,
}

/// Reads the segments in `directory`, truncates any torn write and syncs the rest. The sync is needed because this
/// process may acknowledge data that a killed process wrote but never synced. `has_voted` means that the log has stored
/// a vote, so its first segment was once complete.
///
/// # Errors
/// Returns `InvalidData` without modifying any file if the log is corrupt, or any underlying I/O error.
pub fn recover(directory: &Path, has_voted: bool) -> io::Result<RecoveredLog> {
    let mut files = list_segments(directory)?;
    // The last segment is *unfinished* if a crash interrupted its creation. But if the node has voted and there is only
    // one segment, that segment held the vote, so it was finished. A bad header in it is corruption.
    let is_last_known_finished = files.len() == 1 && has_voted;
    let mut unfinished = None;
    if !is_last_known_finished && is_last_unfinished(&files)? {
        unfinished = files.pop();
    }

    let mut recovered = RecoveredLog { segments: Vec::new(), index: InMemoryLogIndex::default() };
    let mut torn_bytes_in_last = None;
    for (i, (segment_number, path)) in files.iter().enumerate() {
        // A segment is created only after its predecessor is synced. So a segment can end in a torn frame only if it
        // has no successor, not even an unfinished one.
        let is_last = i + 1 == files.len();
        let may_be_torn = is_last && unfinished.is_none();
        torn_bytes_in_last = recovered.replay_segment(*segment_number, path, may_be_torn, open_for_writing)?;
    }
    recovered.index.check_first_index()?;

    if let Some((_, path)) = &unfinished {
        log::warn!("{}: deleting incomplete segment left by a crash", path.display());
        remove_file(path)?;
    }
    if let Some((_, path)) = files.last()
        && let Some(last) = recovered.segments.last()
    {
        repair_last_segment(last, path, torn_bytes_in_last)?;
    }
    if !try_sync_directory(directory)? {
        log::warn!(
            "the file system of {} cannot sync directories, so a power failure may lose acknowledged writes; hint: \
             keep the data on a local disk, and pass its path with --data",
            directory.display()
        );
    }
    Ok(recovered)
}

fn open_for_writing(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(path)
}

/// Erases the torn frame at the end of the last segment, if there is one, and makes the intact frames durable.
fn repair_last_segment(last: &LogSegmentFile, path: &Path, torn_bytes: Option<usize>) -> io::Result<()> {
    if let Some(bytes) = torn_bytes {
        log::warn!("{}: truncating a torn write of {bytes} bytes left by a crash", path.display());
        // Shrinking the file and restoring its length replaces the torn frame with zeros.
        let length = last.file.metadata()?.len();
        last.file.set_len(last.end as u64)?;
        last.file.set_len(length)?;
    }
    // Syncing alone is not enough: after a failed fsync, the page cache may hold pages that will never reach the
    // disk. Rewrite them.
    let bytes = fs::read(path)?;
    write_all_at(&last.file, &bytes[..last.end], 0)?;
    sync_file(&last.file)?;
    Ok(())
}

/// Fails if a restart would not find `segment`. This needs its own check, because writing and syncing a deleted file
/// both succeed.
pub fn check_in_place(directory: &Path, segment: &LogSegmentFile) -> io::Result<()> {
    let path = segment_path(directory, segment.number);
    if is_displaced(&segment.file, &path) {
        return Err(io::Error::other(format!("{} was deleted or moved", path.display())));
    }
    Ok(())
}

impl RecoveredLog {
    /// Replays the next segment into `index`, and adds it to `segments`. Returns the size of the torn frame after the
    /// last intact one, or `None` if only zeros follow.
    fn replay_segment(
        &mut self,
        segment_number: u64,
        path: &Path,
        may_be_torn: bool,
        open: fn(&Path) -> io::Result<File>,
    ) -> io::Result<Option<usize>> {
        let corrupt = |reason: String| invalid_data(format!("{}: {reason}", path.display()));
        let bytes = fs::read(path)?;
        let Some((key, checkpoint)) = read_header(&bytes, segment_number) else {
            return Err(corrupt("segment header is corrupt or belongs to another file".to_owned()));
        };
        if let Some(previous) = self.segments.last_mut() {
            if previous.number + 1 != segment_number {
                return Err(corrupt(format!("previous segment {} is missing", segment_number - 1)));
            }
            previous.last_index = self.index.last_log_id().map(|id| id.index());
        } else {
            // This is the oldest segment. Its checkpoint takes the place of any deleted segments.
            self.index = InMemoryLogIndex::from_checkpoint(checkpoint);
        }

        let mut end = SEGMENT_HEADER_BYTES;
        while let Some(body) = key.read_frame(&bytes, end) {
            let records = frame::decode_records(body)
                .map_err(|error| corrupt(format!("invalid frame at byte {end}: {error}")))?;
            for record in records {
                self.index.replay(record, segment_number, end).map_err(|error| corrupt(error.to_string()))?;
            }
            end += FRAME_HEADER_BYTES + body.len();
        }

        let torn_bytes = length_without_trailing_zeros(&bytes[end..]);
        if torn_bytes.is_some() {
            // The invalid frame starts at `end`. It is a torn write only if no frame starts at any later byte.
            if let Some(next) = key.find_next_frame(&bytes, end + 1) {
                return Err(corrupt(format!(
                    "corrupt frame at byte {end} is followed by another frame at byte {next}"
                )));
            }
            if !may_be_torn {
                return Err(corrupt(format!("frame at byte {end} is corrupt and there is a later segment")));
            }
        }

        let file = Arc::new(open(path)?);
        self.segments.push(LogSegmentFile { number: segment_number, file, key, end, allocated: end, last_index: None });
        Ok(torn_bytes)
    }
}

/// Reads the segments without modifying them, ignoring any partial write at the end. Safe to call while the node is
/// writing.
///
/// # Errors
/// Returns `InvalidData` if the log is corrupt, or any underlying I/O error.
pub fn read(directory: &Path) -> io::Result<RecoveredLog> {
    let mut files = list_segments(directory)?;
    if files.len() > 1 && is_last_unfinished(&files)? {
        files.pop();
    }
    let mut recovered = RecoveredLog { segments: Vec::new(), index: InMemoryLogIndex::default() };
    for (i, (segment_number, path)) in files.iter().enumerate() {
        let may_be_torn = i + 1 == files.len();
        recovered.replay_segment(*segment_number, path, may_be_torn, |path| File::open(path))?;
    }
    recovered.index.check_first_index()?;
    Ok(recovered)
}

/// Returns whether a crash interrupted the last file's creation, leaving an invalid header followed only by zeros.
fn is_last_unfinished(files: &[(u64, PathBuf)]) -> io::Result<bool> {
    let Some((segment_number, path)) = files.last() else { return Ok(false) };
    let bytes = fs::read(path)?;
    let has_header = read_header(&bytes, *segment_number).is_some();
    Ok(!has_header && bytes.iter().skip(SEGMENT_HEADER_BYTES).all(|byte| *byte == 0))
}

/// Returns a segment's key and checkpoint, or `None` if its header is corrupt or has another segment number.
fn read_header(segment: &[u8], expected_number: u64) -> Option<(LogFrameAuthKey, LogSegmentMetadata)> {
    let (key, number, checkpoint) = LogFrameAuthKey::decode_header(segment)?;
    if number != expected_number {
        return None;
    }
    Some((key, checkpoint))
}

/// Creates a segment file of the given length, writes its header, and syncs the file and the directory.
pub fn create(
    directory: &Path,
    segment_number: u64,
    segment_bytes: usize,
    checkpoint: &LogSegmentMetadata,
) -> io::Result<LogSegmentFile> {
    let mut key = [0; 32];
    aws_lc_rs::rand::fill(&mut key).map_err(|_| io::Error::other("cannot generate random bytes"))?;
    let frame_key = LogFrameAuthKey::new(key);
    let header = frame_key.encode_header(segment_number, checkpoint)?;
    let file =
        OpenOptions::new().read(true).write(true).create_new(true).open(segment_path(directory, segment_number))?;
    // Set the full length up front so that later syncs do not have to update the file size.
    file.set_len(segment_bytes as u64)?;
    write_all_at(&file, &header, 0)?;
    sync_file(&file)?;
    sync_directory(directory)?;
    Ok(LogSegmentFile {
        number: segment_number,
        file: Arc::new(file),
        key: frame_key,
        end: SEGMENT_HEADER_BYTES,
        allocated: SEGMENT_HEADER_BYTES,
        last_index: None,
    })
}

impl LogSegmentFile {
    /// Writes a frame at `self.end`. The caller advances that offset once the frame is synced.
    ///
    /// A sync that allocates blocks also writes file metadata and takes nearly twice as long. So when a frame needs new
    /// blocks, zeros are written after it (within the segment size) to preallocate blocks for later frames. This is
    /// skipped for frames of `PREALLOC_BYTES` or more, since frames of that size need new blocks anyway.
    pub fn write(&mut self, frame: &[u8], segment_bytes: usize) -> io::Result<()> {
        write_all_at(&self.file, frame, self.end as u64)?;
        let end = self.end + frame.len();
        if end > self.allocated {
            let prealloc_bytes = if frame.len() < PREALLOC_BYTES { PREALLOC_BYTES } else { 0 };
            let remaining_bytes = segment_bytes.saturating_sub(end);
            let zeros = vec![0; prealloc_bytes.min(remaining_bytes)];
            write_all_at(&self.file, &zeros, end as u64)?;
            self.allocated = end + zeros.len();
        }
        Ok(())
    }
}

/// Deletes segments and syncs the directory, so that the deletion survives a power loss.
pub fn delete(directory: &Path, segments: &[LogSegmentFile]) -> io::Result<()> {
    for segment in segments {
        remove_file(&segment_path(directory, segment.number))?;
    }
    if segments.is_empty() { Ok(()) } else { sync_directory(directory) }
}

fn segment_path(directory: &Path, segment_number: u64) -> PathBuf {
    directory.join(format!("{segment_number:020}.wal"))
}

fn parse_segment_number(path: &Path) -> Option<u64> {
    let name = path.file_name()?.to_str()?;
    name.strip_suffix(".wal")?.parse().ok()
}

/// Returns the number and path of each segment file, in order.
fn list_segments(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        if let Some(segment_number) = parse_segment_number(&path) {
            files.push((segment_number, path));
        }
    }
    files.sort();
    Ok(files)
}

/// Returns `None` if all bytes are zero. Compares block by block, because a segment ends in up to 8 MiB of zeros.
fn length_without_trailing_zeros(bytes: &[u8]) -> Option<usize> {
    const BLOCK_BYTES: usize = 4096;
    const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    for (block_number, block) in bytes.chunks(BLOCK_BYTES).enumerate().rev() {
        if block != &ZEROS[..block.len()] {
            let last_nonzero = block.iter().rposition(|byte| *byte != 0)?;
            return Some(block_number * BLOCK_BYTES + last_nonzero + 1);
        }
    }
    None
}
