//! Both sides of blob transfers between nodes.
//!
//! The receiver always pulls: it requests a blob in chunks, which the wire format calls pieces. To replicate an upload,
//! a node sends `Take`, which asks the peer to pull the blob from it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use image_cloud_protocol::blobs::{BlobChunk, BlobRef, BlobRequest, BlobResponse, CHUNK_BYTES, MAX_BATCH_BLOBS};
use image_cloud_protocol::id::MemberId;
use tokio::sync::Semaphore;

use super::BlobService;
use super::backend::BlobBackend;
use super::store::BlobStoreError;
use crate::transport::{PeerPool, RpcError};

/// Timeout for fetching one chunk from a peer.
pub(super) const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// A peer counts as unreachable after this long without a heartbeat. It is then asked last, and its requests have this
/// timeout instead of [`CHUNK_TIMEOUT`].
const UNREACHABLE_PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Number of chunk requests that are pipelined to hide the round-trip time.
const MAX_INFLIGHT_CHUNKS: usize = 4;

/// A member to fetch blobs from.
#[derive(Clone)]
pub(super) struct BlobSource {
    pub member: MemberId,
    peers: PeerPool,
    timeout: Duration,
    /// Limits the requests in flight, across all transfers that share it.
    pub request_permits: Option<Arc<Semaphore>>,
}

impl BlobSource {
    async fn request(&self, request: BlobRequest) -> Result<BlobResponse, RpcError> {
        let _permit = match &self.request_permits {
            Some(request_permits) => request_permits.acquire().await.ok(),
            None => None,
        };
        self.peers.blob_request(self.member, request, self.timeout).await
    }

    async fn request_chunk(&self, blob: BlobRef, offset: u64) -> Result<BlobChunk, RpcError> {
        Ok(match self.request(BlobRequest::Piece { file: blob, from: offset }).await? {
            BlobResponse::Piece(chunk) => BlobChunk::Data(chunk),
            BlobResponse::Missing => BlobChunk::Absent,
            _ => BlobChunk::Unknown,
        })
    }

    /// Requests one chunk of each blob, at the given offset. The result is empty if the peer does not respond.
    pub async fn request_chunks(&self, requests: Vec<(BlobRef, u64)>) -> Vec<BlobChunk> {
        match self.request(BlobRequest::Pieces(requests)).await {
            Ok(BlobResponse::Pieces(chunks)) => chunks,
            _ => Vec::new(),
        }
    }

    /// Streams a blob without verifying it. `first_chunk` is passed if it has already been fetched.
    pub fn stream(&self, blob: BlobRef, first_chunk: Option<Bytes>) -> BoxStream<'static, io::Result<Bytes>> {
        // `UNREACHABLE_PEER_TIMEOUT` applies only to finding a source. A transfer always gets the full timeout.
        let source = BlobSource { timeout: CHUNK_TIMEOUT, ..self.clone() };
        let start = if first_chunk.is_some() { CHUNK_BYTES } else { 0 };
        let offsets = (start..blob.bytes).step_by(CHUNK_BYTES as usize);
        let requests = stream::iter(offsets).map(move |offset| source.clone().require_chunk(blob, offset));
        let already_fetched = stream::iter(first_chunk.map(Ok));
        already_fetched.chain(requests.buffered(MAX_INFLIGHT_CHUNKS)).boxed()
    }

    /// Like `request_chunk`, but fails unless the peer sends the data.
    async fn require_chunk(self, blob: BlobRef, offset: u64) -> io::Result<Bytes> {
        match self.request_chunk(blob, offset).await.map_err(io::Error::other)? {
            BlobChunk::Data(chunk) => Ok(chunk),
            _ => Err(io::Error::other(format!("node {} cannot read the image", self.member.node))),
        }
    }

    /// Downloads a blob into `backend`.
    pub async fn fetch(
        &self,
        backend: &dyn BlobBackend,
        blob: BlobRef,
        first_chunk: Option<Bytes>,
    ) -> Result<(), FetchError> {
        let mut writer = backend.start_write(blob).await?;
        let mut chunks = self.stream(blob, first_chunk);
        while let Some(received) = chunks.next().await {
            let chunk = received.map_err(|_| FetchError::Peer)?;
            writer.write_chunk(&chunk).await?;
        }
        Ok(writer.finish().await?)
    }
}

/// Failure to fetch a blob from a peer.
pub(super) enum FetchError {
    /// This node cannot store the blob.
    Store(BlobStoreError),
    /// The peer did not send an intact copy.
    Peer,
}

impl From<BlobStoreError> for FetchError {
    fn from(error: BlobStoreError) -> Self {
        match error {
            // The received bytes do not match the blob's size and hash.
            BlobStoreError::OtherFile => FetchError::Peer,
            error => FetchError::Store(error),
        }
    }
}

impl BlobService {
    pub(super) fn source(&self, member: MemberId) -> BlobSource {
        BlobSource { member, peers: self.peers.clone(), timeout: CHUNK_TIMEOUT, request_permits: None }
    }

    /// Returns all other members, including learners, in the order in which to ask them for `blob`. The order depends
    /// on the hash, which spreads the load.
    pub(super) fn sources(&self, blob: BlobRef) -> Vec<BlobSource> {
        let shared = self.ledger.shared();
        let mut members: Vec<MemberId> =
            self.ledger.members().into_iter().filter(|member| *member != shared.member).collect();
        if members.is_empty() {
            return Vec::new();
        }
        let [.., last_hash_byte] = blob.hash.0;
        let first = usize::from(last_hash_byte) % members.len();
        members.rotate_left(first);

        // Reachable members come first. The sort is stable, so it otherwise keeps the rotated order.
        let reachable = shared.reachable_members(UNREACHABLE_PEER_TIMEOUT);
        members.sort_by_key(|member| !reachable.contains(member));
        let timeout_for = |member| if reachable.contains(&member) { CHUNK_TIMEOUT } else { UNREACHABLE_PEER_TIMEOUT };
        members.into_iter().map(|member| BlobSource { timeout: timeout_for(member), ..self.source(member) }).collect()
    }

    /// Reads one chunk for a peer.
    pub async fn read_chunk(&self, blob: BlobRef, offset: u64) -> BlobResponse {
        match self.read_chunks(vec![(blob, offset)]).await.pop() {
            Some(BlobChunk::Data(chunk)) => BlobResponse::Piece(chunk),
            Some(BlobChunk::Absent) => BlobResponse::Missing,
            // The wire format has no response for an unknown result, and `Missing` would confirm that the blob is
            // absent. `Full` stands in, because `request_chunk` treats every other response as unknown.
            Some(BlobChunk::Unknown) | None => BlobResponse::Full,
        }
    }

    /// Fetches a new upload from the node that received it.
    pub async fn fetch_upload(&self, caller: MemberId, blob: BlobRef) -> BlobResponse {
        if blob.bytes > self.limits.max_blob_bytes {
            return BlobResponse::Full;
        }
        let is_stored = self.backend.touch(blob).await.unwrap_or(false);
        if is_stored {
            return BlobResponse::Taken;
        }

        // The repair skips arriving blobs, so that it does not fetch them a second time.
        self.arriving_uploads.lock().insert(blob);
        let _arrival = ArrivalGuard { service: self, blob };
        let first_chunk = None;
        match self.source(caller).fetch(&*self.backend, blob, first_chunk).await {
            Ok(()) => BlobResponse::Taken,
            Err(FetchError::Store(BlobStoreError::Full { .. })) => BlobResponse::Full,
            Err(_) => BlobResponse::Missing,
        }
    }

    /// Reads chunks for a peer. Returns none if the backend is unavailable, or if the batch has too many blobs or is
    /// larger in total than one full chunk.
    pub async fn read_chunks(&self, requests: Vec<(BlobRef, u64)>) -> Vec<BlobChunk> {
        if requests.len() > MAX_BATCH_BLOBS {
            return Vec::new();
        }
        let chunk_bytes = |(blob, offset): &(BlobRef, u64)| blob.bytes.saturating_sub(*offset).min(CHUNK_BYTES);
        let total_bytes: u64 = requests.iter().map(chunk_bytes).sum();
        if total_bytes > CHUNK_BYTES {
            return Vec::new();
        }
        self.backend.read_chunks(requests).await.unwrap_or_default()
    }
}

/// Removes a blob from the arriving uploads on drop, because a closed connection can cancel its transfer at any point.
struct ArrivalGuard<'a> {
    service: &'a BlobService,
    blob: BlobRef,
}

impl Drop for ArrivalGuard<'_> {
    fn drop(&mut self) {
        self.service.arriving_uploads.lock().remove(&self.blob);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_wrong_contents_are_blamed_on_the_peer() {
        assert!(matches!(FetchError::from(BlobStoreError::OtherFile), FetchError::Peer));
        assert!(matches!(FetchError::from(BlobStoreError::Full { free: 1, reserved: 2 }), FetchError::Store(_)));
    }
}
