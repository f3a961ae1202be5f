//! Verifies a blob while it is streamed from a peer or a bucket.

use std::io;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use image_cloud_protocol::blobs::BlobRef;

/// Hashes all of `chunks` and passes on the bytes from `offset`. A mismatch replaces the last chunk with an error.
pub(super) fn verify_stream(
    chunks: BoxStream<'static, io::Result<Bytes>>,
    blob: BlobRef,
    offset: u64,
) -> BoxStream<'static, io::Result<Bytes>> {
    let mut hasher = blake3::Hasher::new();
    let verified = chunks.map(move |chunk| verify_chunk(&mut hasher, chunk?, blob, offset));
    verified.try_filter(|chunk| std::future::ready(!chunk.is_empty())).boxed()
}

/// Hashes the next chunk, and returns the part of it that is at or after `offset` in the blob.
fn verify_chunk(hasher: &mut blake3::Hasher, chunk: Bytes, blob: BlobRef, offset: u64) -> io::Result<Bytes> {
    let chunk_start = hasher.count();
    hasher.update(&chunk);
    let is_last = hasher.count() >= blob.bytes;
    if is_last && hasher.finalize() != blob.hash.0 {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the stored copy is corrupt"));
    }
    let bytes_until_offset = offset.saturating_sub(chunk_start);
    let skipped_bytes = bytes_until_offset.min(chunk.len() as u64);
    Ok(chunk.slice(skipped_bytes as usize..))
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use image_cloud_protocol::blobs::FileHash;

    use super::*;

    #[tokio::test]
    async fn stream_completes_only_if_it_is_intact() {
        let blob = BlobRef { hash: FileHash(*blake3::hash(b"abcdef").as_bytes()), bytes: 6 };
        let receive = async |chunks: [&'static str; 3], offset| {
            let chunks = stream::iter(chunks.map(|chunk| Ok(Bytes::from(chunk)))).boxed();
            verify_stream(chunks, blob, offset).map(Result::ok).collect::<Vec<_>>().await
        };
        assert_eq!(receive(["ab", "cd", "ef"], 3).await, [Some(Bytes::from("d")), Some(Bytes::from("ef"))]);
        assert_eq!(receive(["aX", "cd", "ef"], 3).await, [Some(Bytes::from("d")), None]);
    }
}
