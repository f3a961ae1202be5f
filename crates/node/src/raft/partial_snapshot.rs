//! Assembles a snapshot from the leader's chunks, and frees it if the leader stops sending them.

use std::time::Duration;

use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::peer_frame::max_transfer_time;
use image_cloud_base::time::MonotonicTime;

use crate::raft::messages::SnapshotChunk;
use crate::raft::network::SNAPSHOT_CHUNK_BYTES;
use crate::raft::types::{Snapshot, Vote};

/// Maximum size of a snapshot accepted from a leader.
const MAX_SNAPSHOT_BYTES: u64 = codec::MAX_SNAPSHOT_BYTES as u64;

/// By this time after a chunk, the leader has given up on the next one.
const CHUNK_TIMEOUT: Duration = max_transfer_time(2 * SNAPSHOT_CHUNK_BYTES);

#[derive(Default)]
pub(super) struct SnapshotReceiver(Option<PartialSnapshot>);

struct PartialSnapshot {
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
        let is_contiguous = |PartialSnapshot { vote: sender, received, .. }: &PartialSnapshot| {
            *sender == vote && received.meta == meta && received.snapshot.len() as u64 == offset
        };
        let mut received = match self.0.take().filter(is_contiguous) {
            Some(partial) => partial.received,
            None if offset == 0 => Snapshot { meta, snapshot: Vec::new() },
            None => return Err(format!("snapshot chunk at offset {offset} is out of sequence")),
        };
        received.snapshot.extend_from_slice(&bytes.0);
        if received.snapshot.len() as u64 >= total {
            return Ok(Some((vote, received)));
        }
        self.0 = Some(PartialSnapshot { vote, received, last_chunk_at: now });
        Ok(None)
    }

    /// Frees a snapshot whose next chunk is overdue.
    pub fn expire(&mut self, now: MonotonicTime) {
        self.0.take_if(|partial| now.since(partial.last_chunk_at) >= CHUNK_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::MemberId;
    use image_cloud_base::protocol::peer_frame::OpaqueBytes;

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
        let (mut receiver, mut now) = (SnapshotReceiver::default(), MonotonicTime(0));
        for offset in 0..3 {
            assert!(receiver.append(now, chunk(offset)).unwrap().is_none());
            now = now + CHUNK_TIMEOUT / 2;
            receiver.expire(now);
        }
        assert_eq!(receiver.append(now, chunk(3)).unwrap().unwrap().1.snapshot, [0, 1, 2, 3]);

        receiver.append(now, chunk(0)).unwrap();
        receiver.expire(now + CHUNK_TIMEOUT);
        assert!(receiver.0.is_none() && receiver.append(now, chunk(1)).is_err());
    }
}
