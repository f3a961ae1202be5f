//! Assembles a snapshot from the leader's chunks, and frees it if the leader stops sending them.

use std::time::Duration;

use image_cloud_protocol::codec;
use image_cloud_protocol::peer_frame::max_transfer_time;
use image_cloud_protocol::time::MonotonicTime;

use crate::raft::messages::SnapshotChunk;
use crate::raft::network::SNAPSHOT_CHUNK_BYTES;
use crate::raft::types::{Snapshot, SnapshotMeta, Vote};

/// Maximum size of a snapshot accepted from a leader.
const MAX_SNAPSHOT_BYTES: u64 = codec::MAX_SNAPSHOT_BYTES as u64;

/// How long to wait for the next chunk: the transfer time of two chunks. The leader's own timeout is only a little more
/// than the transfer time of one, so the leader has given up by then.
const CHUNK_TIMEOUT: Duration = max_transfer_time(2 * SNAPSHOT_CHUNK_BYTES);

/// Receives one snapshot at a time.
#[derive(Default)]
pub(super) struct SnapshotReceiver {
    partial: Option<PartialSnapshot>,
}

struct PartialSnapshot {
    /// The vote of the leader that sends the snapshot.
    vote: Vote,
    received: Snapshot,
    last_chunk_at: MonotonicTime,
}

impl SnapshotReceiver {
    /// Appends a chunk. Returns the snapshot once it is complete.
    pub fn append(&mut self, now: MonotonicTime, chunk: SnapshotChunk) -> Result<Option<(Vote, Snapshot)>, String> {
        let SnapshotChunk { vote, meta, offset, total, bytes } = chunk;
        if total > MAX_SNAPSHOT_BYTES {
            return Err(format!("the snapshot size of {total} bytes exceeds the limit of {MAX_SNAPSHOT_BYTES}"));
        }

        // A chunk that does not continue the partial snapshot discards it.
        let mut received = match self.partial.take() {
            Some(partial) if partial.is_continued_by(vote, &meta, offset) => partial.received,
            _ if offset == 0 => Snapshot { meta, snapshot: Vec::new() },
            _ => return Err(format!("snapshot chunk at offset {offset} is out of sequence")),
        };
        received.snapshot.extend_from_slice(&bytes.0);
        let received_bytes = received.snapshot.len() as u64;
        if received_bytes >= total {
            return Ok(Some((vote, received)));
        }
        self.partial = Some(PartialSnapshot { vote, received, last_chunk_at: now });
        Ok(None)
    }

    /// Frees a snapshot whose next chunk is overdue.
    pub fn expire(&mut self, now: MonotonicTime) {
        if let Some(partial) = &self.partial
            && now.since(partial.last_chunk_at) >= CHUNK_TIMEOUT
        {
            self.partial = None;
        }
    }
}

impl PartialSnapshot {
    /// Returns whether a chunk with these properties is the next one of this snapshot.
    fn is_continued_by(&self, vote: Vote, meta: &SnapshotMeta, offset: u64) -> bool {
        let is_same_transfer = self.vote == vote && self.received.meta == *meta;
        is_same_transfer && self.received.snapshot.len() as u64 == offset
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::MemberId;
    use image_cloud_protocol::peer_frame::OpaqueBytes;

    use super::*;
    use crate::raft::types::SnapshotMeta;

    #[test]
    fn slow_transfer_completes_and_abandoned_transfer_is_freed() {
        let chunk = |offset| SnapshotChunk {
            vote: Vote::new_committed(1, MemberId::from(1)),
            meta: SnapshotMeta::default(),
            offset,
            total: 4,
            bytes: OpaqueBytes(vec![offset as u8]),
        };
        let mut receiver = SnapshotReceiver::default();
        let mut now = MonotonicTime(0);
        for offset in 0..3 {
            assert!(receiver.append(now, chunk(offset)).unwrap().is_none());
            now = now + CHUNK_TIMEOUT / 2;
            receiver.expire(now);
        }
        assert_eq!(receiver.append(now, chunk(3)).unwrap().unwrap().1.snapshot, [0, 1, 2, 3]);

        receiver.append(now, chunk(0)).unwrap();
        receiver.expire(now + CHUNK_TIMEOUT);
        assert!(receiver.partial.is_none() && receiver.append(now, chunk(1)).is_err());
    }
}
