//! Verifies a blob while it is streamed from a peer or a bucket.

use std::io;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use image_cloud_base::protocol::blobs::BlobRef;

/// Hashes all of `chunks` and passes on the bytes from `offset`. A mismatch replaces the last chunk with an error.
pub(super) fn verify_stream(
    chunks: BoxStream<'static, io::Result<Bytes>>,
    blob: BlobRef,
    offset: u64,
) -> BoxStream<'static, io::Result<Bytes>> {
    let mut hasher = blake3::Hasher::new();
    let verify = move |chunk: io::Result<Bytes>| {
        let chunk = chunk?;
        let skipped = offset.saturating_sub(hasher.count()).min(chunk.len() as u64);
        hasher.update(&chunk);
        if hasher.count() >= blob.bytes && hasher.finalize() != blob.hash.0 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the stored copy is corrupt"));
        }
        Ok(chunk.slice(skipped as usize..))
    };
    chunks.map(verify).try_filter(|chunk| std::future::ready(!chunk.is_empty())).boxed()
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use image_cloud_base::protocol::blobs::FileHash;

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
