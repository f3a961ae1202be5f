//! Runs the real client against a mock of Amazon S3.

use std::collections::BTreeSet;
use std::io;

use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::ClusterId;

use super::super::writer::PART_BYTES;
use super::super::{Bucket, quarantine_key};
use super::MAX_RETRIES;
use super::amazon_mock::{AmazonError, AmazonMock};

const CLUSTER: ClusterId = ClusterId([1; 32]);
const PUT_OWNER: &str = "PUT /photos/family/cluster.id";

fn blob_ref(content: &[u8]) -> BlobRef {
    BlobRef { hash: FileHash(*blake3::hash(content).as_bytes()), bytes: content.len() as u64 }
}

async fn upload(bucket: &Bucket, content: &[u8]) -> io::Result<()> {
    let mut writer = bucket.start_write(blob_ref(content));
    writer.write_chunk(content).await?;
    writer.finish().await
}

#[tokio::test]
async fn bucket_with_object_lock_accepts_every_upload() {
    let (bucket, _) = AmazonMock::start().await;
    bucket.claim(CLUSTER, BTreeSet::new).await.unwrap();
    for content in [vec![7; 5], vec![7; PART_BYTES + 1]] {
        upload(&bucket, &content).await.unwrap();
        assert!(bucket.verify(blob_ref(&content)).await.unwrap());
    }
}

#[tokio::test]
async fn conflicting_claim_is_retried() {
    let (bucket, mock) = AmazonMock::start().await;
    mock.lock().fail_next(PUT_OWNER, AmazonError(409, "ConditionalRequestConflict"));
    bucket.claim(CLUSTER, BTreeSet::new).await.unwrap();
}

#[tokio::test]
async fn absent_owner_is_not_reported_as_another_cluster() {
    let (bucket, mock) = AmazonMock::start().await;
    mock.lock().fail_next(PUT_OWNER, AmazonError(409, "OperationAborted"));
    let error = bucket.claim(CLUSTER, BTreeSet::new).await.unwrap_err().to_string();
    assert!(error.starts_with("cluster.id is absent"), "{error}");
    bucket.claim(CLUSTER, BTreeSet::new).await.unwrap();
}

#[tokio::test]
async fn copy_that_fails_with_status_200_restores_nothing() {
    let (bucket, mock) = AmazonMock::start().await;
    let blob = blob_ref(b"image");
    mock.lock().objects.insert(quarantine_key(blob.hash), b"image".to_vec());
    mock.lock().fail_next("PUT", AmazonError(200, "ServiceUnavailable"));
    let error = bucket.restore(blob).await.unwrap_err().to_string();
    assert!(error.starts_with("cannot copy"), "{error}");
    assert!(bucket.verify(blob).await.unwrap());
}

#[tokio::test]
async fn stalled_part_is_sent_again_without_the_others() {
    let (bucket, mock) = AmazonMock::start().await;
    mock.lock().fail_next("partNumber=2", AmazonError(400, "RequestTimeout"));
    upload(&bucket, &vec![7; PART_BYTES + 1]).await.unwrap();
    let attempts = |part| mock.lock().requests.iter().filter(|request| request.contains(part)).count();
    assert_eq!(["partNumber=1", "partNumber=2"].map(attempts), [1, 2]);
}

#[tokio::test]
async fn temporary_errors_are_retried_but_not_forever() {
    let (bucket, mock) = AmazonMock::start().await;
    mock.lock().fail_next("PUT", AmazonError(503, "SlowDown"));
    mock.lock().fail_next("PUT", AmazonError(500, "InternalError"));
    upload(&bucket, b"image").await.unwrap();

    for _ in 0..=MAX_RETRIES {
        mock.lock().fail_next("PUT", AmazonError(400, "RequestTimeout"));
    }
    let error = upload(&bucket, b"other").await.unwrap_err().to_string();
    assert!(error.contains("(RequestTimeout); hint: "), "{error}");
}
