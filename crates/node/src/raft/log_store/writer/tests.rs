//! Tests for disk block preallocation.

use image_cloud_base::platform::fs::read_exact_at;

use super::*;
use crate::raft::types::{Entry, Payload};

/// Appends an entry and runs the write job inline, without a writer thread.
fn write_entry(log: &LogWriter, index: u64) {
    let entry = Entry { log_id: LogId::new_term_index(1, index), payload: Payload::Blank };
    log.state().put(RaftLogMutation::Entry(entry)).unwrap();
    let job = log.state().take_job(log.segment_bytes);
    log.process_job(job);
}

/// Most syncs should write no file metadata, so the first frame preallocates blocks by writing zeros, without growing
/// the file.
#[test]
fn first_frame_preallocates_blocks_for_later_frames() {
    let directory = tempfile::tempdir().unwrap();
    let checkpoint = LogSegmentMetadata::default();
    let segment = segments::create(directory.path(), 1, 1 << 20, &checkpoint).unwrap();
    let log = LogWriter::new(
        directory.path().to_owned(),
        1 << 20,
        InMemoryLogIndex::from_checkpoint(checkpoint),
        vec![segment],
    );
    write_entry(&log, 0);
    let segment = log.state().segments[0].clone();
    assert_eq!(segment.allocated, segment.end + (128 << 10));
    #[cfg(target_os = "linux")]
    assert!(
        std::os::unix::fs::MetadataExt::blocks(&segment.file.metadata().unwrap()) * 512 >= segment.allocated as u64
    );

    write_entry(&log, 1);
    let updated = log.state().segments[0].clone();
    assert_eq!(updated.allocated, segment.allocated, "the second frame should not allocate blocks");
    let mut padding = vec![1; (1 << 20) - updated.end];
    read_exact_at(&updated.file, &mut padding, updated.end as u64).unwrap();
    assert!(padding.iter().all(|byte| *byte == 0));
    assert_eq!(updated.file.metadata().unwrap().len(), 1 << 20);
}
