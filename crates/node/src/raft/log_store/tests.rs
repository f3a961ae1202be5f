//! Tests that the log recovers from any state a crash can leave and rejects all other corruption.

use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use image_cloud_base::id::{Incarnation, MemberId, NodeId, RequestId};
use image_cloud_base::protocol::ledger::{KvOperation, Stamp, Write};
use image_cloud_base::protocol::user::Date;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};

use super::frame::{self, Checkpoint, FRAME_BYTES, FrameKey, HEAD_BYTES, Record, Step};
use super::{LogStore, SEGMENT_BYTES};
use crate::raft::types::{Command, Entry, LogId, Payload, Vote};

/// Small enough that a few entries span several segments.
const SMALL: usize = 8 << 10;

fn vote(term: u64) -> Vote {
    Vote::new(term, MemberId { node: NodeId(2), incarnation: Incarnation(2) })
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

fn entry(term: u64, index: u64) -> Entry {
    Entry { log_id: log_id(term, index), payload: Payload::Blank }
}

fn put(term: u64, index: u64, value: impl Into<Bytes>) -> Entry {
    let put = KvOperation::Put { key: Bytes::from(index.to_string()), value: value.into(), expires_in_ms: None };
    let write = Write::kv(RequestId(u128::from(index).to_be_bytes()), vec![put]);
    let command = Command::Ledger { stamp: Stamp(term), date: Date(term), writes: [write].into() };
    Entry { log_id: log_id(term, index), payload: Payload::Normal(command) }
}

fn open_with(directory: &Path, segment_bytes: usize) -> io::Result<LogStore> {
    LogStore::open(directory, &directory.join("begun"), segment_bytes)
}

fn open(directory: &Path) -> io::Result<LogStore> {
    open_with(directory, SEGMENT_BYTES)
}

async fn ids(log: &mut LogStore) -> Vec<LogId> {
    log.try_get_log_entries(..).await.unwrap().into_iter().map(|entry| entry.log_id).collect()
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(directory).unwrap().map(|file| file.unwrap().path());
    let mut files: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|end| end == "wal")).collect();
    files.sort();
    files
}

/// Returns the used portion of the log's only segment.
fn written(log: &LogStore, directory: &Path) -> Vec<u8> {
    let mut bytes = fs::read(&files(directory)[0]).unwrap();
    bytes.truncate(log.disk().bytes().unwrap().held as usize);
    bytes
}

/// Creates a log directory whose only segment contains `bytes`.
fn directory_with(bytes: &[u8]) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(format!("{:020}.wal", 1)), bytes).unwrap();
    directory
}

/// After a crash, unsynced data may be missing, or zeroed if the file was already at full length.
#[tokio::test]
async fn only_the_torn_frame_at_the_end_is_cut_off_after_a_crash() {
    let open = |directory: &Path| open_with(directory, SMALL);
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    log.save_vote(&vote(3)).await.unwrap();
    log.blocking_append([entry(1, 0), entry(2, 1)]).await.unwrap();
    let synced = written(&log, directory.path()).len();
    log.blocking_append([entry(3, 2)]).await.unwrap();
    let whole = written(&log, directory.path());
    // A frame missing only trailing zeros is still intact, because the rest of the file is zeroed.
    let end = whole.iter().rposition(|byte| *byte != 0).unwrap() + 1;

    for length in synced..end {
        let cut = whole[..length].to_vec();
        let mut blank = cut.clone();
        blank.resize(SMALL, 0);
        // The end of the frame reached the disk, but the start did not.
        let mut hole = whole.clone();
        hole[synced..length.max(synced + 8)].fill(0);
        for bytes in [cut, blank, hole] {
            let crashed = directory_with(&bytes);
            let mut log = open(crashed.path()).unwrap_or_else(|error| panic!("{length}: {error}"));
            assert_eq!(log.read_vote().await.unwrap(), Some(vote(3)), "{length}");
            assert_eq!(ids(&mut log).await, [log_id(1, 0), log_id(2, 1)], "{length}");
            // New entries overwrite the torn frame.
            log.blocking_append([entry(4, 2)]).await.unwrap();
            drop(log);
            let mut log = open(crashed.path()).unwrap();
            assert_eq!(ids(&mut log).await, [log_id(1, 0), log_id(2, 1), log_id(4, 2)]);
        }
    }
}

/// A client may store a copy of a valid frame as a value. It fails validation because its offset differs.
#[tokio::test]
async fn a_torn_entry_that_holds_whole_frames_is_cut_off() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    log.blocking_append([entry(1, 0), entry(1, 1)]).await.unwrap();
    let frames = written(&log, directory.path());
    log.blocking_append([put(1, 2, frames.clone())]).await.unwrap();
    let whole = written(&log, directory.path());
    assert!(whole.len() > 2 * frames.len());

    for length in frames.len()..whole.len() {
        let crashed = directory_with(&whole[..length]);
        let mut log = open(crashed.path()).unwrap_or_else(|error| panic!("cut at {length}: {error}"));
        assert_eq!(ids(&mut log).await, [log_id(1, 0), log_id(1, 1)], "cut at {length}");
    }
}

#[tokio::test]
async fn damage_before_the_tail_is_refused_and_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    let mut last = 0;
    for index in 0..20 {
        last = written(&log, directory.path()).len();
        log.blocking_append([entry(1, index)]).await.unwrap();
    }
    let whole = written(&log, directory.path());
    for at in 0..last {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x55;
        let damaged = directory_with(&bytes);
        let error = open(damaged.path()).err().unwrap_or_else(|| panic!("byte {at} is damaged, and nobody saw it"));
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        assert_eq!(fs::read(&files(damaged.path())[0]).unwrap(), bytes, "byte {at}");
    }
}

#[tokio::test]
async fn a_missing_or_strange_segment_is_refused_and_a_half_made_one_is_made_again() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open_with(directory.path(), SMALL).unwrap();
    for index in 0..30 {
        log.blocking_append([put(1, index, vec![7; 1000])]).await.unwrap();
    }
    drop(log);
    let segments = files(directory.path());
    assert!(segments.len() >= 4, "{segments:?}");
    let copy = || {
        let copy = tempfile::tempdir().unwrap();
        for file in &segments {
            fs::copy(file, copy.path().join(file.file_name().unwrap())).unwrap();
        }
        (files(copy.path()), copy)
    };
    let refused = |directory: &Path, word: &str| {
        let error = open_with(directory, SMALL).err().unwrap_or_else(|| panic!("not seen: {word}"));
        assert!(error.kind() == io::ErrorKind::InvalidData && error.to_string().contains(word), "{error}");
    };

    let (files_there, directory) = copy();
    fs::remove_file(&files_there[1]).unwrap();
    refused(directory.path(), "is missing");
    let (files_there, directory) = copy();
    fs::copy(&files_there[0], &files_there[1]).unwrap();
    refused(directory.path(), "another file's");
    // A crash can tear the end of the last segment, but not of an earlier one.
    let (files_there, directory) = copy();
    let mut bytes = fs::read(&files_there[1]).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[end] = 0;
    fs::write(&files_there[1], bytes).unwrap();
    refused(directory.path(), "there is a later segment");

    for half_made in [Vec::new(), vec![0; SMALL], fs::read(&segments[0]).unwrap()[..HEAD_BYTES - 1].to_vec()] {
        let (files_there, directory) = copy();
        let next = directory.path().join(format!("{:020}.wal", files_there.len() + 1));
        fs::write(&next, &half_made).unwrap();
        let mut log = open_with(directory.path(), SMALL).unwrap();
        assert_eq!(ids(&mut log).await.len(), 30);
        for index in 30..40 {
            log.blocking_append([put(1, index, vec![7; 1000])]).await.unwrap();
        }
        drop(log);
        assert_eq!(ids(&mut open_with(directory.path(), SMALL).unwrap()).await.len(), 40);
    }
}

/// Covers reads from the cache, from disk and after a restart, and the deletion of purged segments.
#[tokio::test]
async fn entries_are_read_as_they_were_written_until_they_are_purged() {
    let directory = tempfile::tempdir().unwrap();
    let all: Vec<Entry> = (0..400).map(|index| put(1, index, vec![index as u8; 40_000])).collect();
    let mut log = open_with(directory.path(), 1 << 20).unwrap();
    for entries in all.chunks(7) {
        log.blocking_append(entries.iter().cloned()).await.unwrap();
    }
    // The entries exceed the cache capacity.
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), all);
    assert_eq!(log.try_get_log_entries(10..=12).await.unwrap(), all[10..13]);
    assert_eq!(log.try_get_log_entries(399..1000).await.unwrap(), all[399..]);
    log.truncate_after(Some(log_id(1, 389))).await.unwrap();
    log.save_committed(Some(log_id(1, 380))).await.unwrap();
    log.blocking_append([entry(2, 390)]).await.unwrap();
    drop(log);

    let mut log = open_with(directory.path(), 1 << 20).unwrap();
    let mut expected = all[..390].to_vec();
    expected.push(entry(2, 390));
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), expected);
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 380)));
    let (before, dispensable) = (files(directory.path()).len(), log.disk().dispensable(4 << 20, 300).unwrap());
    log.purge(log_id(1, dispensable)).await.unwrap();
    // The purge shares a sync with the vote, after which the segments are deleted.
    log.save_vote(&vote(3)).await.unwrap();
    drop(log);
    assert!(files(directory.path()).len() + 4 < before, "{before} files before");

    let mut log = open_with(directory.path(), 1 << 20).unwrap();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), expected[dispensable as usize + 1..]);
    let state = log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(log_id(1, dispensable)), Some(log_id(2, 390))));
    assert_eq!(log.read_vote().await.unwrap(), Some(vote(3)));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 380)));
}

#[tokio::test]
async fn a_committed_position_that_the_log_does_not_hold_is_not_kept() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    log.save_committed(Some(log_id(1, 5))).await.unwrap();
    assert_eq!(log.read_committed().await.unwrap(), None);
    log.blocking_append([entry(1, 0), entry(1, 1)]).await.unwrap();
    log.save_committed(Some(log_id(1, 5))).await.unwrap();
    log.save_committed(Some(log_id(1, 0))).await.unwrap();
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 1)));
    // A clean shutdown flushes pending operations even if no sync was requested.
    drop(log);
    assert_eq!(open(directory.path()).unwrap().read_committed().await.unwrap(), Some(log_id(1, 1)));
}

/// A node that has voted must not mistake a lost log for a first start, or it could vote twice in the same term.
#[tokio::test]
async fn a_log_that_is_lost_after_a_vote_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let (directory, begun) = (root.path().join("log"), root.path().join("begun"));
    fs::create_dir(&directory).unwrap();
    let open = || LogStore::open(&directory, &begun, SEGMENT_BYTES);
    let mut log = open().unwrap();
    assert!(!begun.exists(), "a node that has not voted is free to begin");
    log.save_vote(&vote(1)).await.unwrap();
    drop(log);
    assert_eq!(open().unwrap().read_vote().await.unwrap(), Some(vote(1)));

    fs::remove_dir_all(&directory).unwrap();
    fs::create_dir(&directory).unwrap();
    let error = open().err().expect("the log is lost");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
}

#[test]
fn a_frame_is_valid_only_in_its_own_place() {
    let seal = FrameKey::new([1; 32]);
    let mut frame = frame::empty_frame();
    let range = frame::put(&mut frame, &Step::Entry(entry(1, 7))).unwrap();
    frame::put(&mut frame, &Step::Committed(log_id(1, 6))).unwrap();
    frame::put(&mut frame, &Step::TruncateAfter(None)).unwrap();
    seal.close(&mut frame, 100);
    let mut segment = vec![0; 100];
    segment.extend(&frame);
    segment.extend([0; 50]);

    let body = seal.frame(&segment, 100).unwrap();
    let records =
        [Record::Entry(log_id(1, 7), range.clone()), Record::Committed(log_id(1, 6)), Record::TruncateAfter(None)];
    assert_eq!(frame::records(body).unwrap(), records);
    assert_eq!(frame::read_entry(&frame[range.clone()], &log_id(1, 7)).unwrap(), Payload::Blank);
    assert!(frame::read_entry(&frame[range], &log_id(1, 8)).is_err(), "it is another entry's");
    assert_eq!(seal.frame_behind(&segment, 0), Some(100));
    assert_eq!(FrameKey::new([2; 32]).frame(&segment, 100), None);
    let elsewhere = [&[0; 99][..], &frame].concat();
    assert_eq!(seal.frame(&elsewhere, 99), None);
    for at in 0..frame.len() {
        let mut damaged = segment.clone();
        damaged[100 + at] ^= 1;
        assert_eq!(seal.frame(&damaged, 100), None, "byte {at}");
    }
    assert!(frame.len() > FRAME_BYTES);
}

#[test]
fn a_damaged_segment_head_is_not_read() {
    let checkpoint = Checkpoint {
        vote: Some(Vote::new_committed(u64::MAX, MemberId { node: NodeId(31), incarnation: Incarnation(u64::MAX) })),
        committed: Some(log_id(u64::MAX, u64::MAX)),
        purged: Some(log_id(u64::MAX, u64::MAX)),
    };
    let seal = FrameKey::new([9; 32]);
    let head = seal.head(5, &checkpoint).unwrap();
    assert_eq!(FrameKey::read_head(&head), Some((seal, 5, checkpoint)));
    for at in 0..head.len() {
        let mut damaged = head.clone();
        damaged[at] ^= 1;
        assert_eq!(FrameKey::read_head(&damaged), None, "byte {at}");
        assert_eq!(FrameKey::read_head(&head[..at]), None);
    }
}

/// A crash cannot cause these gaps, and segment numbers alone would not reveal them.
#[tokio::test]
async fn a_hole_between_or_before_the_entries_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open_with(directory.path(), SMALL).unwrap();
    for index in 0..30 {
        log.blocking_append([put(1, index, vec![7; 1000])]).await.unwrap();
    }
    drop(log);
    let first = files(directory.path())[0].clone();
    let whole = fs::read(&first).unwrap();
    let refused = |word: &str| {
        let error = open_with(directory.path(), SMALL).err().unwrap_or_else(|| panic!("not seen: {word}"));
        assert!(error.kind() == io::ErrorKind::InvalidData && error.to_string().contains(word), "{error}");
    };
    // Zero the last frame of a non-final segment.
    let (seal, _, _) = FrameKey::read_head(&whole).unwrap();
    let (mut last, mut end) = (0, HEAD_BYTES);
    while let Some(body) = seal.frame(&whole, end) {
        (last, end) = (end, end + FRAME_BYTES + body.len());
    }
    let mut blank = whole.clone();
    blank[last..].fill(0);
    fs::write(&first, &blank).unwrap();
    refused("a hole in the log");
    fs::remove_file(&first).unwrap();
    refused("are missing");
    fs::write(&first, &whole).unwrap();
    assert_eq!(ids(&mut open_with(directory.path(), SMALL).unwrap()).await.len(), 30);
}

/// After a vote, a bad header in the only segment is corruption and not an interrupted creation, so the file must not
/// be deleted.
#[tokio::test]
async fn a_damaged_only_segment_is_refused_after_a_vote() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    log.save_vote(&vote(1)).await.unwrap();
    drop(log);
    let file = files(directory.path())[0].clone();
    let damaged = vec![0; HEAD_BYTES];
    fs::write(&file, &damaged).unwrap();
    let error = open(directory.path()).err().expect("its vote is lost");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    assert_eq!(fs::read(&file).unwrap(), damaged);
}
