//! Tests against an in-memory store. `error_tests.rs` covers the HTTP client.

use std::collections::BTreeSet;

use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::ClusterId;
use object_store::memory::InMemory;

use super::super::Bucket;
use super::super::writer::PART_BYTES;
use super::*;

const CLUSTER: ClusterId = ClusterId([1; 32]);

fn bucket_in(store: &Arc<InMemory>, prefix: &str) -> Bucket {
    let (url, runtime) = (Arc::new(format!("s3://test/{prefix}").parse().unwrap()), Handle::current());
    let client = S3Client {
        store: Arc::new(PrefixStore::new(store.clone(), prefix)),
        runtime: runtime.clone(),
        response_timeout: TIMEOUTS.response,
    };
    Bucket { url, client: Arc::new(client), runtime, state: Arc::default() }
}

async fn claimed_bucket() -> Bucket {
    let bucket = bucket_in(&Arc::default(), "images");
    bucket.claim(CLUSTER, BTreeSet::new).await.unwrap();
    bucket
}

fn blob_ref(content: &[u8]) -> BlobRef {
    BlobRef { hash: FileHash(*blake3::hash(content).as_bytes()), bytes: content.len() as u64 }
}

async fn put(bucket: &Bucket, blob: BlobRef, content: &[u8]) -> io::Result<()> {
    let mut writer = bucket.start_write(blob);
    for chunk in content.chunks(100_003) {
        writer.write_chunk(chunk).await?;
    }
    writer.finish().await
}

#[tokio::test]
async fn only_a_complete_and_matching_upload_is_stored() {
    for bytes in [1, PART_BYTES, PART_BYTES + 1, 2 * PART_BYTES] {
        let (bucket, content) = (claimed_bucket().await, vec![7; bytes]);
        let blob = blob_ref(&content);
        for wrong in [vec![8; bytes], vec![7; bytes - 1], vec![7; bytes + 1]] {
            assert_eq!(put(&bucket, blob, &wrong).await.unwrap_err().kind(), ErrorKind::InvalidData);
        }
        bucket.start_write(blob).write_chunk(&content).await.unwrap();
        assert!(!bucket.verify(blob).await.unwrap(), "the writer was not finished");

        put(&bucket, blob, &content).await.unwrap();
        put(&bucket, blob, &vec![8; bytes]).await.unwrap_err();
        assert!(bucket.verify(blob).await.unwrap());
    }
}

#[tokio::test]
async fn corrupt_object_counts_as_absent_until_it_is_replaced() {
    let (bucket, blob) = (claimed_bucket().await, blob_ref(b"image"));
    bucket.write(&blob.hash.to_string(), "imagE".into()).await.unwrap();
    assert!(bucket.open(blob, 0).await.unwrap().unwrap().try_next().await.is_err());
    assert!(bucket.open(blob, 2).await.unwrap().is_none());
    assert!(!bucket.restore(blob).await.unwrap());
    put(&bucket, blob, b"image").await.unwrap();
    assert_eq!(bucket.read_chunk(blob, 2).await.unwrap().unwrap(), b"age");
}

#[tokio::test]
async fn download_from_an_offset_reads_no_earlier_byte() {
    let (bucket, blob) = (claimed_bucket().await, blob_ref(b"image"));
    // Reading the first byte would fail the download.
    bucket.write(&blob.hash.to_string(), "Image".into()).await.unwrap();
    for offset in 1..5 {
        let chunks = bucket.open(blob, offset as u64).await.unwrap().unwrap();
        assert_eq!(super::super::read_to_end(chunks).await.unwrap(), b"image"[offset..]);
    }
    bucket.write(&blob.hash.to_string(), "im".into()).await.unwrap();
    assert!(bucket.open(blob, 3).await.unwrap().is_none());
}

#[tokio::test]
async fn quarantined_blob_is_restored_and_absence_needs_the_owner() {
    let (bucket, blob) = (claimed_bucket().await, blob_ref(b"image"));
    assert!(!bucket.restore(blob).await.unwrap());
    bucket.client.delete("cluster.id").await.unwrap();
    assert!(bucket.restore(blob).await.is_err());
    bucket.write(&format!("quarantine/{}", blob.hash), "image".into()).await.unwrap();
    assert!(bucket.verify(blob).await.unwrap());
}

#[tokio::test]
async fn prefix_has_one_owner_and_ignores_other_objects() {
    let (store, blob) = (Arc::default(), blob_ref(b"image"));
    let [bucket, sibling, nested] = ["a", "a2", "a/b"].map(|prefix| bucket_in(&store, prefix));
    put(&sibling, blob, b"image").await.unwrap();
    put(&nested, blob, b"image").await.unwrap();
    bucket.write(&blob.hash.to_string().to_uppercase(), "image".into()).await.unwrap();
    bucket.claim(CLUSTER, BTreeSet::new).await.unwrap();
    assert!(bucket.list().await.unwrap().is_empty());
    assert!(bucket.claim(ClusterId([2; 32]), BTreeSet::new).await.is_err());

    assert!(sibling.claim(CLUSTER, BTreeSet::new).await.is_err(), "its blobs are unknown");
    sibling.claim(CLUSTER, move || [blob].into()).await.unwrap();
}

#[test]
fn credentials_and_tls_are_required() {
    let error = |variables: &[(&str, &str)]| {
        configure(|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()), TIMEOUTS)
            .err()
    };
    let (id, secret) = (("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"));
    let endpoint = ("AWS_ENDPOINT", "http://127.0.0.1:1");
    assert!(error(&[]).unwrap().starts_with("AWS_ACCESS_KEY_ID is not set"));
    assert!(error(&[id, (secret.0, "")]).unwrap().starts_with("AWS_SECRET_ACCESS_KEY is not set"));
    assert!(error(&[id, secret, endpoint]).unwrap().contains("AWS_ALLOW_HTTP"));
    assert_eq!(error(&[id, secret, endpoint, ("AWS_ALLOW_HTTP", "true")]), None);
    assert!(error(&[id, secret, (endpoint.0, "https://${HOST}")]).unwrap().starts_with("the endpoint is invalid"));
}
