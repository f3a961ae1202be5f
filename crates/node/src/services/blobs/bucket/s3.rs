//! The S3 client. Only this module uses `object_store`, which signs, retries and pages the requests.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use image_cloud_base::config::BucketUrl;
use image_cloud_base::protocol::user::UnixMillis;
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::{Chunks, ObjectClient, ObjectInfo, Response, spawn};

/// Timeout for the response to a read, including retries. No request is retried after this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for uploading one part, and for a pause in a download.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);

/// With exponential backoff from 100 ms, these take about a second.
const MAX_RETRIES: usize = 4;

const STORE_HINT: &str = "check that the store is running, and AWS_ENDPOINT_URL and AWS_REGION";

pub(super) fn connect(url: &BucketUrl, runtime: &Handle) -> Result<Arc<dyn ObjectClient>, String> {
    let builder = configure(|name| std::env::var(name).ok())?.with_bucket_name(&url.bucket);
    let hint = "install the system's CA certificates, or set SSL_CERT_FILE";
    let store = builder.build().map_err(|error| format!("{}; hint: {hint}", root_cause(&error)))?;
    Ok(Arc::new(S3Client { store: Arc::new(PrefixStore::new(store, url.prefix.as_str())), runtime: runtime.clone() }))
}

/// Always sets static credentials: without them, `object_store` would ask an instance metadata service.
fn configure(variable: impl Fn(&str) -> Option<String>) -> Result<AmazonS3Builder, String> {
    let optional = |names: &[&str]| match names
        .iter()
        .find_map(|name| Some((name, variable(name).filter(|value| !value.is_empty())?)))
    {
        Some((name, value)) if !value.bytes().all(|byte| byte.is_ascii_graphic()) => {
            Err(format!("{name} contains a space or an invalid character; hint: correct the variable"))
        }
        found => Ok(found.map(|(_, value)| value)),
    };
    let required = |name: &str| {
        let hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to the credentials for the bucket";
        optional(&[name])?.ok_or_else(|| format!("{name} is not set; hint: {hint}"))
    };
    let region = optional(&["AWS_REGION", "AWS_DEFAULT_REGION"])?.unwrap_or_else(|| "us-east-1".to_owned());
    if !is_plain(&region, b"-_") {
        return Err("the region is invalid; hint: set AWS_REGION to a name such as us-east-1".to_owned());
    }
    let mut builder = AmazonS3Builder::new()
        .with_access_key_id(required("AWS_ACCESS_KEY_ID")?)
        .with_secret_access_key(required("AWS_SECRET_ACCESS_KEY")?)
        .with_region(region)
        .with_retry(RetryConfig { max_retries: MAX_RETRIES, retry_timeout: RESPONSE_TIMEOUT, ..RetryConfig::default() })
        .with_disable_bulk_delete(true);
    if let Some(token) = optional(&["AWS_SESSION_TOKEN"])? {
        builder = builder.with_token(token);
    }
    let mut options = ClientOptions::new().with_timeout_disabled().with_read_timeout(TRANSFER_TIMEOUT);
    if let Some(endpoint) = optional(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])? {
        let allows_http =
            optional(&["AWS_ALLOW_HTTP"])?.is_some_and(|value| ["true", "1"].contains(&&*value.to_lowercase()));
        match endpoint.split_once("://").filter(|(_, address)| is_valid_address(address)) {
            Some(("https", _)) => {}
            Some(("http", _)) if allows_http => {
                options = options.with_allow_http(true).with_no_system_certificates(true);
            }
            Some(("http", _)) => {
                return Err("the endpoint does not use TLS; hint: use https://, or set AWS_ALLOW_HTTP=true".to_owned());
            }
            _ => return Err("the endpoint is invalid; hint: set AWS_ENDPOINT_URL to https://HOST:PORT".to_owned()),
        }
        builder = builder.with_endpoint(endpoint);
    }
    Ok(builder.with_client_options(options))
}

fn is_plain(text: &str, punctuation: &[u8]) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}

/// Checks `HOST[:PORT][/PATH]`, because `object_store` panics on a URL that it cannot parse.
fn is_valid_address(address: &str) -> bool {
    let (authority, path) = address.split_once('/').unwrap_or((address, ""));
    let (host, port) = authority.rsplit_once(':').filter(|_| !authority.ends_with(']')).unwrap_or((authority, "0"));
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ip) => ip.parse::<Ipv6Addr>().is_ok(),
        // This includes an empty host.
        None if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') => host.parse::<Ipv4Addr>().is_ok(),
        None => is_plain(host, b"-_."),
    };
    is_host && port.parse::<u16>().is_ok() && is_plain(path, b"-_./")
}

/// The outer errors contain the endpoint.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// Omits the response body, which can repeat the request's credentials.
fn describe(error: object_store::Error) -> io::Error {
    let cause = root_cause(&error);
    let Some(response) = cause.strip_prefix("Server returned ") else {
        let kind =
            if matches!(error, object_store::Error::NotFound { .. }) { ErrorKind::NotFound } else { ErrorKind::Other };
        return io::Error::new(kind, format!("{cause}; hint: {STORE_HINT}"));
    };
    let status = response.strip_prefix("non-2xx status code: ").and_then(|rest| rest.split(':').next());
    let code = response.split_once("<Code>").and_then(|(_, rest)| rest.split('<').next());
    let code = code.filter(|code| code.len() < 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    let (kind, hint) = match error {
        _ if code == Some("NoSuchBucket") => (ErrorKind::Other, "create the bucket, or correct its name"),
        object_store::Error::NotFound { .. } => (ErrorKind::NotFound, STORE_HINT),
        // Without the permission to list, S3 also responds with 403 for an absent key.
        _ if status.is_some_and(|status| status.starts_with("401") || status.starts_with("403")) => (
            ErrorKind::Other,
            "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and their permission to list, read, write and delete",
        ),
        _ => (ErrorKind::Other, STORE_HINT),
    };
    let (status, code) = (status.unwrap_or("an error"), code.map(|code| format!(" ({code})")).unwrap_or_default());
    io::Error::new(kind, format!("the store responded with {status}{code}; hint: {hint}"))
}

async fn respond<T>(request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::other(format!("the store did not respond in time; hint: {STORE_HINT}"));
    timeout(RESPONSE_TIMEOUT, request).await.map_err(timed_out)?.map_err(describe)
}

fn object_info(meta: &ObjectMeta) -> ObjectInfo {
    let seconds = u64::try_from(meta.last_modified.timestamp()).unwrap_or(0);
    ObjectInfo { bytes: meta.size, modified: UnixMillis(seconds * 1000), etag: meta.e_tag.clone() }
}

struct S3Client {
    store: Arc<dyn ObjectStore>,
    runtime: Handle,
}

impl ObjectClient for S3Client {
    fn head(&self, key: &str) -> Response<ObjectInfo> {
        let (store, path) = (self.store.clone(), Path::from(key));
        spawn(&self.runtime, async move { Ok(object_info(&respond(store.head(&path)).await?)) })
    }

    fn get(&self, key: &str, range: Option<Range<u64>>) -> Response<(ObjectInfo, Chunks)> {
        let (store, path) = (self.store.clone(), Path::from(key));
        spawn(&self.runtime, async move {
            let object = respond(store.get_opts(&path, GetOptions::new().with_range(range))).await?;
            Ok((object_info(&object.meta), object.into_stream().map_err(describe).boxed()))
        })
    }

    fn put(&self, key: &str, mut parts: Chunks, is_multipart: bool) -> Response<()> {
        let (store, path) = (self.store.clone(), Path::from(key));
        spawn(&self.runtime, async move {
            if !is_multipart {
                let content = parts.try_next().await?.unwrap_or_default();
                return store.put(&path, content.into()).await.map(drop).map_err(describe);
            }
            let mut upload = store.put_multipart(&path).await.map_err(describe)?;
            let send = async {
                while let Some(part) = parts.try_next().await? {
                    upload.put_part(part.into()).await.map_err(describe)?;
                }
                upload.complete().await.map(drop).map_err(describe)
            };
            let result = send.await;
            if result.is_err() {
                // Best effort: a store that is down needs a lifecycle rule to discard the parts.
                let _ = respond(upload.abort()).await;
            }
            result
        })
    }

    fn create(&self, key: &str, content: Bytes) -> Response<()> {
        let (store, path) = (self.store.clone(), Path::from(key));
        spawn(&self.runtime, async move {
            match store.put_opts(&path, content.into(), PutMode::Create.into()).await {
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
                Err(error) => Err(describe(error)),
            }
        })
    }

    fn copy(&self, from: &str, to: &str) -> Response<()> {
        let (store, from, to) = (self.store.clone(), Path::from(from), Path::from(to));
        spawn(&self.runtime, async move { store.copy(&from, &to).await.map_err(describe) })
    }

    fn delete(&self, key: &str) -> Response<()> {
        let (store, path) = (self.store.clone(), Path::from(key));
        spawn(&self.runtime, async move { respond(store.delete(&path)).await })
    }

    fn list(&self) -> BoxStream<'static, io::Result<(String, ObjectInfo)>> {
        self.store.list(None).map_ok(|meta| (meta.location.to_string(), object_info(&meta))).map_err(describe).boxed()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use image_cloud_base::id::ClusterId;
    use image_cloud_base::protocol::blobs::{BlobRef, FileHash};
    use object_store::memory::InMemory;

    use super::super::Bucket;
    use super::super::writer::PART_BYTES;
    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 32]);

    fn bucket_in(store: &Arc<InMemory>, prefix: &str) -> Bucket {
        let (url, runtime) = (Arc::new(format!("s3://test/{prefix}").parse().unwrap()), Handle::current());
        let client = S3Client { store: Arc::new(PrefixStore::new(store.clone(), prefix)), runtime: runtime.clone() };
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
        assert!(bucket.open(blob).await.unwrap().unwrap().into_stream(2).try_next().await.is_err());
        assert!(!bucket.restore(blob).await.unwrap());
        put(&bucket, blob, b"image").await.unwrap();
        assert_eq!(bucket.read_chunk(blob, 2).await.unwrap().unwrap(), b"age");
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
            configure(|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())).err()
        };
        let (id, secret) = (("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"));
        let endpoint = ("AWS_ENDPOINT", "http://127.0.0.1:1");
        assert!(error(&[]).unwrap().starts_with("AWS_ACCESS_KEY_ID is not set"));
        assert!(error(&[id, (secret.0, "")]).unwrap().starts_with("AWS_SECRET_ACCESS_KEY is not set"));
        assert!(error(&[id, secret, endpoint]).unwrap().contains("AWS_ALLOW_HTTP"));
        assert_eq!(error(&[id, secret, endpoint, ("AWS_ALLOW_HTTP", "true")]), None);
    }

    #[test]
    fn mistyped_addresses_are_rejected() {
        for address in ["s3.example.org", "127.0.0.1:8333/", "[::1]", "[::1]:80/s3"] {
            assert!(is_valid_address(address), "{address}");
        }
        for address in ["", ":80", "127.0.0.1:99999", "127.0.0.256", "[::1", "<host>", "key:secret@host", "host/?a"] {
            assert!(!is_valid_address(address), "{address}");
        }
    }

    #[test]
    fn errors_omit_the_response_body() {
        let respond_with = |code: &str| {
            let text = format!("Server returned non-2xx status code: 404 Not Found: <Code>{code}</Code>TOKEN");
            describe(object_store::Error::NotFound { path: String::new(), source: text.into() })
        };
        assert_eq!(respond_with("NoSuchKey").kind(), ErrorKind::NotFound);
        let error = respond_with("NoSuchBucket");
        assert!(error.kind() == ErrorKind::Other && !error.to_string().contains("TOKEN"));
        assert!(error.to_string().starts_with("the store responded with 404 Not Found (NoSuchBucket); hint: "));
    }
}
