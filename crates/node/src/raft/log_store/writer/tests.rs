//! Tests for disk block preallocation.

use std::os::unix::fs::{FileExt, MetadataExt};

use super::*;
use crate::raft::types::{Entry, Payload};

/// Appends an entry and runs the write job inline, without a writer thread.
fn write(log: &Shared, index: u64) {
    let entry = Entry { log_id: LogId::new_term_index(1, index), payload: Payload::Blank };
    log.state().put(Step::Entry(entry)).unwrap();
    let job = log.state().begin_job(log.segment_bytes);
    log.carry_out(job);
}

/// Most syncs should write no file metadata, so the first frame preallocates blocks by writing zeros, without growing
/// the file.
#[test]
fn later_frames_need_no_new_disk_blocks() {
    let directory = tempfile::tempdir().unwrap();
    let checkpoint = Checkpoint::default();
    let segment = segments::create(directory.path(), 1, 1 << 20, &checkpoint).unwrap();
    let log = Shared::new(directory.path().to_owned(), 1 << 20, Contents::begin(checkpoint), vec![segment]);
    write(&log, 0);
    let segment = log.state().segments[0].clone();
    assert_eq!(segment.allocated, segment.end + (128 << 10));
    assert!(segment.file.metadata().unwrap().blocks() * 512 >= segment.allocated as u64);

    write(&log, 1);
    let later = log.state().segments[0].clone();
    assert_eq!(later.allocated, segment.allocated, "the second frame must need no new blocks");
    let mut ahead = vec![1; (1 << 20) - later.end];
    later.file.read_exact_at(&mut ahead, later.end as u64).unwrap();
    assert!(ahead.iter().all(|byte| *byte == 0));
    assert_eq!(later.file.metadata().unwrap().len(), 1 << 20);
}
