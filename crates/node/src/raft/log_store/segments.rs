//! The files of the log, called segments: how they are created, recovered after a crash, and deleted whole.
//!
//! Recovery cuts off a half-written frame at the end of the log: nobody was told that it was kept. If a damaged frame has a later one
//! behind it, no crash did that: recovery fails, names the place, and changes nothing. One case cannot be told apart: damage in the very
//! last frame looks like a crash.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::frame::{self, Checkpoint, FRAME_BYTES, FrameKey, HEAD_BYTES, invalid};
use super::index::Contents;

/// How many zeros are written ahead of the frames. They are few, so that the sync that brings them to the disk stays short.
const BLANK_BYTES: usize = 128 << 10;

/// One file of the log.
#[derive(Clone, Debug)]
pub struct Segment {
    pub ordinal: u64,
    pub file: Arc<File>,
    pub seal: FrameKey,
    /// Where the last frame ends and the next one will begin.
    pub end: usize,
    /// Up to where the file's disk blocks are known to be allocated.
    pub allocated: usize,
    /// The index of the log's last entry when this segment was full. `None` while frames are still written to it, or if the log had no
    /// entry then.
    pub ends_at: Option<u64>,
}

/// The result of a recovery.
pub struct Recovered {
    /// In the order of their ordinals; may be empty.
    pub segments: Vec<Segment>,
    pub contents: Contents,
}

/// Reads the segments of a directory, cuts off what a crash has left half written, and syncs the rest. The sync matters because this
/// process now answers for what a killed one had written but not synced. `has_voted` says that this log has held a vote, so its first
/// segment was complete.
///
/// # Errors
/// I/O errors of the system; `InvalidData` if the log is damaged. Its files are unchanged then.
pub fn recover(directory: &Path, has_voted: bool) -> io::Result<Recovered> {
    let mut files = segment_files(directory)?;
    let unfinished = match files.last() {
        // If a log has voted, its only segment was complete once. A damaged head is then no sign of a crash during its creation.
        Some((ordinal, path)) if (files.len() > 1 || !has_voted) && is_unfinished(*ordinal, path)? => files.pop(),
        _ => None,
    };
    let mut recovered = Recovered { segments: Vec::new(), contents: Contents::default() };
    let mut torn = None;
    for (place, (ordinal, path)) in files.iter().enumerate() {
        // Only the last segment may end in a torn frame: a segment is created only after the one before it is synced.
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
        // Write the bytes again instead of only syncing them: after a failed sync the system may show pages that are not on the disk and
        // never will be.
        let bytes = fs::read(path)?;
        last.file.write_all_at(&bytes[..last.end], 0)?;
        last.file.sync_all()?;
    }
    File::open(directory)?.sync_all()?;
    Ok(recovered)
}

impl Recovered {
    /// Reads the next segment. Returns how many bytes behind its last whole frame a torn frame takes; `None` if all of them are zero.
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

/// Reads the segments without changing them, also while their node writes. Leaves out what is half written at the end.
///
/// # Errors
/// I/O errors of the system; `InvalidData` if the log is damaged.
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

/// Whether a crash interrupted the creation of this file: its head is not whole, and nothing but zeros follows.
fn is_unfinished(ordinal: u64, path: &Path) -> io::Result<bool> {
    let bytes = fs::read(path)?;
    let has_head = FrameKey::read_head(&bytes).is_some_and(|(_, found, _)| found == ordinal);
    Ok(!has_head && bytes.iter().skip(HEAD_BYTES).all(|byte| *byte == 0))
}

/// Creates a segment of `bytes` length and writes its head. All of it is synced when this returns.
///
/// # Errors
/// I/O errors of the system.
pub fn create(directory: &Path, ordinal: u64, bytes: usize, checkpoint: &Checkpoint) -> io::Result<Segment> {
    let mut key = [0; 32];
    aws_lc_rs::rand::fill(&mut key).map_err(|_| io::Error::other("the system gives no random bytes"))?;
    let seal = FrameKey::new(key);
    let head = seal.head(ordinal, checkpoint)?;
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(path_of(directory, ordinal))?;
    // Give the file its full length now: frames are then written into it, not behind its end, and their syncs need not write a new length.
    file.set_len(bytes as u64)?;
    file.write_all_at(&head, 0)?;
    file.sync_all()?;
    File::open(directory)?.sync_all()?;
    Ok(Segment { ordinal, file: Arc::new(file), seal, end: HEAD_BYTES, allocated: HEAD_BYTES, ends_at: None })
}

impl Segment {
    /// Writes a frame behind the last one. If the frame needs new disk blocks, zeros are written behind it, up to the length `bytes` of the
    /// file, so that the next frames need none: a sync with new blocks also writes metadata of the file, and takes nearly twice as long. A
    /// frame of `BLANK_BYTES` or more gets no zeros, because frames of that size would need new blocks anyway.
    ///
    /// # Errors
    /// I/O errors of the system.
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

/// Deletes segments. Once this returns, none of them comes back after a power cut.
///
/// # Errors
/// I/O errors of the system.
pub fn delete(directory: &Path, segments: &[Segment]) -> io::Result<()> {
    for segment in segments {
        fs::remove_file(path_of(directory, segment.ordinal))?;
    }
    if segments.is_empty() { Ok(()) } else { File::open(directory)?.sync_all() }
}

fn path_of(directory: &Path, ordinal: u64) -> PathBuf {
    directory.join(format!("{ordinal:020}.wal"))
}

/// The files of the log with their ordinals, in order.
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

/// `None` if all bytes are zero. Compares whole blocks, because a segment ends in up to 8 MiB of zeros.
fn length_without_trailing_zeros(bytes: &[u8]) -> Option<usize> {
    const ZEROS: [u8; 4096] = [0; 4096];
    let (index, block) = bytes.chunks(ZEROS.len()).enumerate().rfind(|(_, block)| **block != ZEROS[..block.len()])?;
    Some(index * ZEROS.len() + block.iter().rposition(|byte| *byte != 0)? + 1)
}
