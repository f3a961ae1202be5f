//! Tests that the log recovers from any state a crash can leave and rejects all other corruption.

use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use image_cloud_protocol::id::{Incarnation, MemberId, NodeId, RequestId};
use image_cloud_protocol::ledger::{KvOperation, LedgerTime, LedgerWriteCommand};
use image_cloud_protocol::user::UnixMillis;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};

use super::frame::{
    self, DecodedLogRecord, FRAME_HEADER_BYTES, LogFrameAuthKey, LogSegmentMetadata, RaftLogMutation,
    SEGMENT_HEADER_BYTES,
};
use super::{LogStore, SEGMENT_BYTES};
use crate::raft::types::{Entry, LogId, Payload, RaftCommand, Vote};

/// Small enough that a few entries span several segments.
const SMALL_SEGMENT_BYTES: usize = 8 << 10;

fn vote(term: u64) -> Vote {
    Vote::new(term, MemberId { node: NodeId(2), incarnation: Incarnation(2) })
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

fn entry(term: u64, index: u64) -> Entry {
    Entry { log_id: log_id(term, index), payload: Payload::Blank }
}

fn put_entry(term: u64, index: u64, value: impl Into<Bytes>) -> Entry {
    let operation = KvOperation::Put { key: Bytes::from(index.to_string()), value: value.into(), expires_in_ms: None };
    let write = LedgerWriteCommand::kv(RequestId(u128::from(index).to_be_bytes()), vec![operation]);
    let command = RaftCommand::Ledger { stamp: LedgerTime(term), date: UnixMillis(term), writes: [write].into() };
    Entry { log_id: log_id(term, index), payload: Payload::Normal(command) }
}

fn open_with(directory: &Path, segment_bytes: usize) -> io::Result<LogStore> {
    LogStore::open(directory, &directory.join("begun"), segment_bytes)
}

fn open(directory: &Path) -> io::Result<LogStore> {
    open_with(directory, SEGMENT_BYTES)
}

async fn log_ids(log: &mut LogStore) -> Vec<LogId> {
    log.try_get_log_entries(..).await.unwrap().into_iter().map(|entry| entry.log_id).collect()
}

fn segment_paths(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|file| file.unwrap().path());
    let mut paths: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "wal")).collect();
    paths.sort();
    paths
}

/// Returns the used portion of the log's only segment.
fn written_bytes(log: &LogStore, directory: &Path) -> Vec<u8> {
    let mut bytes = fs::read(&segment_paths(directory)[0]).unwrap();
    bytes.truncate(log.downgrade().size().unwrap().on_disk as usize);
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
async fn recovery_truncates_only_torn_last_frame() {
    let open = |directory: &Path| open_with(directory, SMALL_SEGMENT_BYTES);
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    log.save_vote(&vote(3)).await.unwrap();
    log.blocking_append([entry(1, 0), entry(2, 1)]).await.unwrap();
    let synced_len = written_bytes(&log, directory.path()).len();
    log.blocking_append([entry(3, 2)]).await.unwrap();
    let intact = written_bytes(&log, directory.path());
    // A frame missing only trailing zeros is still intact, because the rest of the file is zeroed.
    let end = intact.iter().rposition(|byte| *byte != 0).unwrap() + 1;

    for length in synced_len..end {
        let truncated = intact[..length].to_vec();
        let mut zeroed = truncated.clone();
        zeroed.resize(SMALL_SEGMENT_BYTES, 0);
        // The end of the frame reached the disk, but the start did not.
        let mut with_hole = intact.clone();
        with_hole[synced_len..length.max(synced_len + 8)].fill(0);
        for bytes in [truncated, zeroed, with_hole] {
            let crashed = directory_with(&bytes);
            let mut log = open(crashed.path()).unwrap_or_else(|error| panic!("{length}: {error}"));
            assert_eq!(log.read_vote().await.unwrap(), Some(vote(3)), "{length}");
            assert_eq!(log_ids(&mut log).await, [log_id(1, 0), log_id(2, 1)], "{length}");
            // New entries overwrite the torn frame.
            log.blocking_append([entry(4, 2)]).await.unwrap();
            drop(log);
            let mut log = open(crashed.path()).unwrap();
            assert_eq!(log_ids(&mut log).await, [log_id(1, 0), log_id(2, 1), log_id(4, 2)]);
        }
    }
}

/// A client may store a copy of a valid frame as a value. It fails validation because its offset differs.
#[tokio::test]
async fn torn_entry_containing_valid_frames_is_truncated() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    log.blocking_append([entry(1, 0), entry(1, 1)]).await.unwrap();
    let frames = written_bytes(&log, directory.path());
    log.blocking_append([put_entry(1, 2, frames.clone())]).await.unwrap();
    let intact = written_bytes(&log, directory.path());
    assert!(intact.len() > 2 * frames.len());

    for length in frames.len()..intact.len() {
        let crashed = directory_with(&intact[..length]);
        let mut log = open(crashed.path()).unwrap_or_else(|error| panic!("truncated at {length}: {error}"));
        assert_eq!(log_ids(&mut log).await, [log_id(1, 0), log_id(1, 1)], "truncated at {length}");
    }
}

#[tokio::test]
async fn corruption_before_tail_is_rejected_without_modifying_files() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    let mut last_frame_offset = 0;
    for index in 0..20 {
        last_frame_offset = written_bytes(&log, directory.path()).len();
        log.blocking_append([entry(1, index)]).await.unwrap();
    }
    let intact = written_bytes(&log, directory.path());
    for offset in 0..last_frame_offset {
        let mut bytes = intact.clone();
        bytes[offset] ^= 0x55;
        let corrupt = directory_with(&bytes);
        let error =
            open(corrupt.path()).err().unwrap_or_else(|| panic!("corruption at byte {offset} was not detected"));
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        assert_eq!(fs::read(&segment_paths(corrupt.path())[0]).unwrap(), bytes, "byte {offset}");
    }
}

#[tokio::test]
async fn bad_segments_are_rejected_and_incomplete_segment_is_recreated() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open_with(directory.path(), SMALL_SEGMENT_BYTES).unwrap();
    for index in 0..30 {
        log.blocking_append([put_entry(1, index, vec![7; 1000])]).await.unwrap();
    }
    drop(log);
    let segments = segment_paths(directory.path());
    assert!(segments.len() >= 4, "{segments:?}");
    let copy_log = || {
        let copy = tempfile::tempdir().unwrap();
        for file in &segments {
            fs::copy(file, copy.path().join(file.file_name().unwrap())).unwrap();
        }
        (segment_paths(copy.path()), copy)
    };
    let assert_rejected = |directory: &Path, expected: &str| {
        let error = open_with(directory, SMALL_SEGMENT_BYTES)
            .err()
            .unwrap_or_else(|| panic!("expected an error containing: {expected}"));
        assert!(error.kind() == io::ErrorKind::InvalidData && error.to_string().contains(expected), "{error}");
    };

    let (paths, directory) = copy_log();
    fs::remove_file(&paths[1]).unwrap();
    assert_rejected(directory.path(), "is missing");
    let (paths, directory) = copy_log();
    fs::copy(&paths[0], &paths[1]).unwrap();
    assert_rejected(directory.path(), "belongs to another file");
    // A crash can tear the end of the last segment, but not of an earlier one.
    let (paths, directory) = copy_log();
    let mut bytes = fs::read(&paths[1]).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[end] = 0;
    fs::write(&paths[1], bytes).unwrap();
    assert_rejected(directory.path(), "there is a later segment");

    for incomplete in
        [Vec::new(), vec![0; SMALL_SEGMENT_BYTES], fs::read(&segments[0]).unwrap()[..SEGMENT_HEADER_BYTES - 1].to_vec()]
    {
        let (paths, directory) = copy_log();
        let next = directory.path().join(format!("{:020}.wal", paths.len() + 1));
        fs::write(&next, &incomplete).unwrap();
        let mut log = open_with(directory.path(), SMALL_SEGMENT_BYTES).unwrap();
        assert_eq!(log_ids(&mut log).await.len(), 30);
        for index in 30..40 {
            log.blocking_append([put_entry(1, index, vec![7; 1000])]).await.unwrap();
        }
        drop(log);
        assert_eq!(log_ids(&mut open_with(directory.path(), SMALL_SEGMENT_BYTES).unwrap()).await.len(), 40);
    }
}

/// Covers reads from the cache, from disk and after a restart, and the deletion of purged segments.
#[tokio::test]
async fn entries_round_trip_until_purged() {
    let directory = tempfile::tempdir().unwrap();
    let all_entries: Vec<Entry> = (0..400).map(|index| put_entry(1, index, vec![index as u8; 40_000])).collect();
    let mut log = open_with(directory.path(), 1 << 20).unwrap();
    for entries in all_entries.chunks(7) {
        log.blocking_append(entries.iter().cloned()).await.unwrap();
    }
    // The entries exceed the cache capacity.
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), all_entries);
    assert_eq!(log.try_get_log_entries(10..=12).await.unwrap(), all_entries[10..13]);
    assert_eq!(log.try_get_log_entries(399..1000).await.unwrap(), all_entries[399..]);
    log.truncate_after(Some(log_id(1, 389))).await.unwrap();
    log.save_committed(Some(log_id(1, 380))).await.unwrap();
    log.blocking_append([entry(2, 390)]).await.unwrap();
    drop(log);

    let mut log = open_with(directory.path(), 1 << 20).unwrap();
    let mut expected = all_entries[..390].to_vec();
    expected.push(entry(2, 390));
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), expected);
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 380)));
    let (file_count_before, purge_index) =
        (segment_paths(directory.path()).len(), log.downgrade().last_purgeable_index(4 << 20, 300).unwrap());
    log.purge(log_id(1, purge_index)).await.unwrap();
    // The purge shares a sync with the vote, after which the segments are deleted.
    log.save_vote(&vote(3)).await.unwrap();
    drop(log);
    assert!(
        segment_paths(directory.path()).len() + 4 < file_count_before,
        "{file_count_before} files before the purge"
    );

    let mut log = open_with(directory.path(), 1 << 20).unwrap();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), expected[purge_index as usize + 1..]);
    let state = log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(log_id(1, purge_index)), Some(log_id(2, 390))));
    assert_eq!(log.read_vote().await.unwrap(), Some(vote(3)));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 380)));
}

#[tokio::test]
async fn commit_position_is_clamped_to_last_entry() {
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
async fn missing_log_is_rejected_after_vote() {
    let root = tempfile::tempdir().unwrap();
    let (directory, marker_path) = (root.path().join("log"), root.path().join("begun"));
    fs::create_dir(&directory).unwrap();
    let open = || LogStore::open(&directory, &marker_path, SEGMENT_BYTES);
    let mut log = open().unwrap();
    assert!(!marker_path.exists(), "marker should not exist before the first vote");
    log.save_vote(&vote(1)).await.unwrap();
    drop(log);
    assert_eq!(open().unwrap().read_vote().await.unwrap(), Some(vote(1)));

    fs::remove_dir_all(&directory).unwrap();
    fs::create_dir(&directory).unwrap();
    let error = open().err().expect("opening a lost log should fail");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
}

#[test]
fn frame_is_bound_to_its_offset_and_key() {
    let key = LogFrameAuthKey::new([1; 32]);
    let mut frame = frame::empty_frame();
    let range = frame::encode_record(&mut frame, &RaftLogMutation::Entry(entry(1, 7))).unwrap();
    frame::encode_record(&mut frame, &RaftLogMutation::Committed(log_id(1, 6))).unwrap();
    frame::encode_record(&mut frame, &RaftLogMutation::TruncateAfter(None)).unwrap();
    key.finish_frame(&mut frame, 100);
    let mut segment = vec![0; 100];
    segment.extend(&frame);
    segment.extend([0; 50]);

    let body = key.read_frame(&segment, 100).unwrap();
    let records = [
        DecodedLogRecord::Entry(log_id(1, 7), range.clone()),
        DecodedLogRecord::Committed(log_id(1, 6)),
        DecodedLogRecord::TruncateAfter(None),
    ];
    assert_eq!(frame::decode_records(body).unwrap(), records);
    assert_eq!(frame::read_entry(&frame[range.clone()], &log_id(1, 7)).unwrap(), Payload::Blank);
    assert!(frame::read_entry(&frame[range], &log_id(1, 8)).is_err(), "record of a different entry should be rejected");
    assert_eq!(key.find_next_frame(&segment, 0), Some(100));
    assert_eq!(LogFrameAuthKey::new([2; 32]).read_frame(&segment, 100), None);
    let shifted = [&[0; 99][..], &frame].concat();
    assert_eq!(key.read_frame(&shifted, 99), None);
    for offset in 0..frame.len() {
        let mut corrupt = segment.clone();
        corrupt[100 + offset] ^= 1;
        assert_eq!(key.read_frame(&corrupt, 100), None, "byte {offset}");
    }
    assert!(frame.len() > FRAME_HEADER_BYTES);
}

#[test]
fn corrupt_segment_header_is_rejected() {
    let checkpoint = LogSegmentMetadata {
        vote: Some(Vote::new_committed(u64::MAX, MemberId { node: NodeId(31), incarnation: Incarnation(u64::MAX) })),
        committed: Some(log_id(u64::MAX, u64::MAX)),
        purged: Some(log_id(u64::MAX, u64::MAX)),
    };
    let key = LogFrameAuthKey::new([9; 32]);
    let header = key.encode_header(5, &checkpoint).unwrap();
    assert_eq!(LogFrameAuthKey::decode_header(&header), Some((key, 5, checkpoint)));
    for offset in 0..header.len() {
        let mut corrupt = header.clone();
        corrupt[offset] ^= 1;
        assert_eq!(LogFrameAuthKey::decode_header(&corrupt), None, "byte {offset}");
        assert_eq!(LogFrameAuthKey::decode_header(&header[..offset]), None);
    }
}

/// A crash cannot cause these gaps, and segment numbers alone would not reveal them.
#[tokio::test]
async fn gap_in_entries_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open_with(directory.path(), SMALL_SEGMENT_BYTES).unwrap();
    for index in 0..30 {
        log.blocking_append([put_entry(1, index, vec![7; 1000])]).await.unwrap();
    }
    drop(log);
    let first = segment_paths(directory.path())[0].clone();
    let intact = fs::read(&first).unwrap();
    let assert_rejected = |expected: &str| {
        let error = open_with(directory.path(), SMALL_SEGMENT_BYTES)
            .err()
            .unwrap_or_else(|| panic!("expected an error containing: {expected}"));
        assert!(error.kind() == io::ErrorKind::InvalidData && error.to_string().contains(expected), "{error}");
    };
    // Zero the last frame of a non-final segment.
    let (key, _, _) = LogFrameAuthKey::decode_header(&intact).unwrap();
    let (mut last_frame_offset, mut end) = (0, SEGMENT_HEADER_BYTES);
    while let Some(body) = key.read_frame(&intact, end) {
        (last_frame_offset, end) = (end, end + FRAME_HEADER_BYTES + body.len());
    }
    let mut zeroed = intact.clone();
    zeroed[last_frame_offset..].fill(0);
    fs::write(&first, &zeroed).unwrap();
    assert_rejected("a hole in the log");
    fs::remove_file(&first).unwrap();
    assert_rejected("are missing");
    fs::write(&first, &intact).unwrap();
    assert_eq!(log_ids(&mut open_with(directory.path(), SMALL_SEGMENT_BYTES).unwrap()).await.len(), 30);
}

/// After a vote, a bad header in the only segment is corruption and not an interrupted creation, so the file must not
/// be deleted.
#[tokio::test]
async fn corrupt_sole_segment_is_rejected_after_vote() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(directory.path()).unwrap();
    log.save_vote(&vote(1)).await.unwrap();
    drop(log);
    let file = segment_paths(directory.path())[0].clone();
    let corrupt = vec![0; SEGMENT_HEADER_BYTES];
    fs::write(&file, &corrupt).unwrap();
    let error = open(directory.path()).err().expect("opening a log that lost its vote should fail");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    assert_eq!(fs::read(&file).unwrap(), corrupt);
}

/// Frees the name of a file that the log has open. Windows may keep the name of a deleted file until it is closed.
fn remove_open_file(path: &Path) {
    let moved = path.with_extension("moved");
    fs::rename(path, &moved).unwrap();
    fs::remove_file(moved).unwrap();
}

#[tokio::test]
async fn write_to_a_deleted_or_replaced_segment_is_not_acknowledged() {
    for is_replaced in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let mut log = open(directory.path()).unwrap();
        log.save_vote(&vote(1)).await.unwrap();
        let segment = &segment_paths(directory.path())[0];
        remove_open_file(segment);
        if is_replaced {
            fs::write(segment, "").unwrap();
        }
        let error = log.save_vote(&vote(2)).await.unwrap_err();
        assert!(error.to_string().contains("was deleted or moved"), "{error}");
    }
}

/// No caller waits for these two operations, so their errors must fail all later writes.
#[tokio::test]
async fn failure_to_create_or_delete_a_segment_is_permanent() {
    for (operation, segment_number) in [("delete", 1), ("create", 3)] {
        let directory = tempfile::tempdir().unwrap();
        let mut log = open_with(directory.path(), SMALL_SEGMENT_BYTES).unwrap();
        let whole_segment = |index| [put_entry(1, index, vec![7; SMALL_SEGMENT_BYTES])];
        log.blocking_append(whole_segment(0)).await.unwrap();

        // A directory can be neither created nor deleted as a file.
        let obstacle = directory.path().join(format!("{segment_number:020}.wal"));
        if obstacle.exists() {
            remove_open_file(&obstacle);
        }
        fs::create_dir(&obstacle).unwrap();
        log.blocking_append(whole_segment(1)).await.unwrap();
        // These two calls may still precede the failure.
        let _ = log.purge(log_id(1, 0)).await;
        let _ = log.save_vote(&vote(1)).await;

        assert!(log.save_vote(&vote(2)).await.is_err(), "the failure to {operation} a segment was ignored");
        fs::remove_dir(&obstacle).unwrap();
        assert!(log.save_vote(&vote(3)).await.is_err(), "the failure to {operation} a segment was forgotten");
    }
}

#[tokio::test]
async fn purge_keeps_the_newest_segments_that_fit_and_shows_in_the_dump() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open_with(directory.path(), SMALL_SEGMENT_BYTES).unwrap();
    let whole_segment = |index| put_entry(1, index, vec![7; SMALL_SEGMENT_BYTES]);
    for index in 0..4 {
        log.blocking_append([whole_segment(index)]).await.unwrap();
    }
    log.save_vote(&vote(1)).await.unwrap();
    let weak = log.downgrade();
    let size = weak.size().unwrap().on_disk;
    assert_eq!(weak.size().unwrap().total_written, size);
    assert_eq!(weak.last_purgeable_index(size, 3), None);
    assert_eq!(weak.last_purgeable_index(size - 1, 3), Some(0));
    assert_eq!(weak.last_purgeable_index(size * 5 / 8, 3), Some(1));
    assert_eq!(weak.last_purgeable_index(0, 2), Some(2));

    log.save_committed(Some(log_id(1, 2))).await.unwrap();
    log.purge(log_id(1, 1)).await.unwrap();
    // The first vote may share a sync with the purge. The second one follows the deletion.
    log.save_vote(&vote(2)).await.unwrap();
    log.save_vote(&vote(3)).await.unwrap();
    let usage = weak.size().unwrap();
    assert!(usage.on_disk < size * 5 / 8 && usage.total_written > size, "{usage:?}");
    drop(log);

    let dump = super::read_files(directory.path()).unwrap();
    assert_eq!((dump.purged, dump.committed), (Some(log_id(1, 1)), Some(log_id(1, 2))));
    assert_eq!(dump.entries, [whole_segment(2), whole_segment(3)]);
}

#[tokio::test]
async fn corruption_is_reported_with_the_offsets_of_its_frame_and_the_next() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open_with(directory.path(), SMALL_SEGMENT_BYTES).unwrap();
    let mut offsets = Vec::new();
    for index in 0..4 {
        offsets.push(written_bytes(&log, directory.path()).len());
        log.blocking_append([entry(1, index)]).await.unwrap();
    }
    let mut bytes = written_bytes(&log, directory.path());
    bytes[offsets[1] + FRAME_HEADER_BYTES] ^= 1;
    let error = open(directory_with(&bytes).path()).err().unwrap();
    let expected = format!("at byte {} is followed by another frame at byte {}", offsets[1], offsets[2]);
    assert!(error.to_string().ends_with(&expected), "{error}");
}
