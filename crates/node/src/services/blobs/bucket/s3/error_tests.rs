//! Runs the real client against a scripted HTTP server on loopback.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::ClusterId;

use super::super::Bucket;
use super::super::writer::PART_BYTES;
use super::mock_server::{MockRequest, MockResponse, SILENCE, serve_bucket};
use super::*;

const CLUSTER: ClusterId = ClusterId([1; 32]);
const BLOB: BlobRef = BlobRef { hash: FileHash([0xab; 32]), bytes: 5 };

/// `script` receives the request's method and target, followed by ` if-none-match` if it has that header. It returns a
/// status and a body.
async fn mock_bucket(timeouts: Timeouts, mut script: impl FnMut(&str) -> (u16, String) + Send + 'static) -> Bucket {
    let handler = move |request: &MockRequest| {
        let condition = request.header("if-none-match").map_or("", |_| " if-none-match");
        let (status, body) = script(&format!("{}{condition}", request.line));
        MockResponse::new(status, body)
    };
    serve_bucket(timeouts, handler).await
}

fn error(status: u16, code: &str) -> (u16, String) {
    (status, format!("<Error><Code>{code}</Code><Token-0>echoed-token</Token-0></Error>"))
}

fn listing(keys: &[&str], next_page: &str) -> (u16, String) {
    let details = "<Size>5</Size><LastModified>2026-01-01T00:00:00Z</LastModified>";
    let entry = |key: &&str| format!("<Contents><Key>family/{key}</Key>{details}</Contents>");
    (
        200,
        format!(
            "<ListBucketResult>{}{next_page}</ListBucketResult>",
            keys.iter().map(entry).collect::<Vec<_>>().concat()
        ),
    )
}

#[tokio::test]
async fn part_that_outlasts_the_response_timeout_is_retried() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let attempts_at_server = Arc::clone(&attempts);
    let script = move |request: &str| {
        if request.contains("?uploads") {
            return (200, "<Result><UploadId>1</UploadId></Result>".to_owned());
        }
        if request.contains("partNumber=2") {
            let earlier_attempts = attempts_at_server.fetch_add(1, Ordering::Relaxed);
            if earlier_attempts == 0 {
                return (SILENCE, String::new());
            }
        }
        (200, "<Result><ETag>1</ETag></Result>".to_owned())
    };
    let timeouts = Timeouts { response: Duration::from_millis(900), transfer: Duration::from_secs(1) };
    let (bucket, content) = (mock_bucket(timeouts, script).await, vec![7; PART_BYTES + 1]);
    let hash = FileHash(*blake3::hash(&content).as_bytes());
    let mut writer = bucket.start_write(BlobRef { hash, bytes: content.len() as u64 });
    writer.write_chunk(&content).await.unwrap();
    writer.finish().await.unwrap();
    assert!(attempts.load(Ordering::Relaxed) >= 2, "expected a silent attempt and a retry");
}

#[tokio::test]
async fn silent_store_is_an_error_and_not_an_absent_blob() {
    let timeouts = Timeouts { response: Duration::from_millis(50), ..TIMEOUTS };
    let bucket = mock_bucket(timeouts, |_| (SILENCE, String::new())).await;
    assert!(bucket.restore(BLOB).await.unwrap_err().to_string().contains("did not respond in time"));
}

#[tokio::test]
async fn prefix_is_claimed_without_conditional_writes_unless_another_cluster_was_faster() {
    let claim = async |rival: Option<ClusterId>| {
        let mut owner = None;
        let script = move |request: &str| {
            match request {
                _ if request.contains("list-type") => return listing(&[], ""),
                "PUT /photos/family/cluster.id if-none-match" => {
                    owner = rival;
                    return error(501, "NotImplemented");
                }
                "PUT /photos/family/cluster.id" => owner = Some(CLUSTER),
                _ => {}
            }
            owner.map_or_else(|| error(404, "NoSuchKey"), |owner| (200, owner.to_string()))
        };
        mock_bucket(TIMEOUTS, script).await.claim(CLUSTER, BTreeSet::new).await
    };
    let (alone, with_rival) = tokio::join!(claim(None), claim(Some(ClusterId([2; 32]))));
    alone.unwrap();
    assert!(with_rival.unwrap_err().to_string().contains("belongs to another cluster"));
}

#[tokio::test]
async fn errors_name_their_cause_and_omit_the_response_body() {
    for (status, code, hint) in [
        (400, "ExpiredToken", "renew AWS_SESSION_TOKEN"),
        (400, "AuthorizationHeaderMalformed", "AWS_REGION"),
        (403, "RequestTimeTooSkewed", "clock"),
        (403, "AccessDenied", "AWS_ACCESS_KEY_ID"),
        (404, "NoSuchBucket", "create the bucket"),
    ] {
        let bucket = mock_bucket(TIMEOUTS, move |_| error(status, code)).await;
        for error in [bucket.open(BLOB, 0).await.err().unwrap(), bucket.list().await.unwrap_err()] {
            let text = error.to_string();
            assert!(text.contains(&format!("({code}); hint: ")) && text.contains(hint), "{text}");
            assert!(!text.contains("echoed-token") && !text.contains("127.0.0.1"), "{text}");
        }
        let text = bucket.restore(BLOB).await.unwrap_err().to_string();
        assert_eq!(text.contains("AWS_SESSION_TOKEN"), status == 400, "a HEAD response has no code: {text}");
    }
}

#[tokio::test]
async fn listing_skips_foreign_keys_but_not_a_truncated_page() {
    let script = |request: &str| match request.contains("continuation-token") {
        false => listing(&["a//b", "../c", "d&#x1;", "e\tf"], "<NextContinuationToken>2</NextContinuationToken>"),
        true => listing(&["/g", &BLOB.hash.to_string(), &format!("{}/", "cd".repeat(32))], ""),
    };
    let copies = mock_bucket(TIMEOUTS, script).await.list().await.unwrap();
    assert_eq!(copies.iter().map(|copy| copy.blob).collect::<Vec<_>>(), [BLOB]);

    let truncated = |_: &str| (200, listing(&["a//b"], "").1.replace("</ListBucketResult>", ""));
    assert!(mock_bucket(TIMEOUTS, truncated).await.list().await.is_err());
}
