//! The S3 client. Only this module uses `object_store`, which signs, retries and pages the requests.

#[cfg(test)]
mod amazon_mock;
#[cfg(test)]
mod amazon_tests;
mod connector;
#[cfg(test)]
mod error_tests;
mod listing;
#[cfg(test)]
mod mock_server;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use image_cloud_base::config::{BucketUrl, parse_base_url};
use image_cloud_protocol::user::UnixMillis;
use object_store::aws::{AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use tokio::runtime::Handle;
use tokio::time::timeout;

use self::connector::CorrectingConnector;
use super::{Chunks, ObjectClient, ObjectInfo, Response, spawn};

#[derive(Clone, Copy)]
struct Timeouts {
    /// For the response to a request that stores no data, including retries. Uploads and copies can take longer, so
    /// only `transfer` limits them.
    response: Duration,
    /// For one attempt to upload a part, and for a pause in a download.
    transfer: Duration,
}

const TIMEOUTS: Timeouts = Timeouts { response: Duration::from_secs(10), transfer: Duration::from_secs(120) };

/// With exponential backoff from 100 ms, the retries take about a second.
const MAX_RETRIES: usize = 4;

/// An S3 error code is shown to the user only if it is shorter than this.
const ERROR_CODE_LENGTH_LIMIT: usize = 64;

const STORE_HINT: &str = "check that the store is running, and AWS_ENDPOINT_URL and AWS_REGION";

pub(super) fn connect(url: &BucketUrl, runtime: &Handle) -> Result<Arc<dyn ObjectClient>, String> {
    let builder = configure(|name| std::env::var(name).ok(), TIMEOUTS)?;
    Ok(Arc::new(S3Client::new(builder, url, runtime, TIMEOUTS)?))
}

struct S3Client {
    store: Arc<dyn ObjectStore>,
    runtime: Handle,
    response_timeout: Duration,
}

impl S3Client {
    fn new(builder: AmazonS3Builder, url: &BucketUrl, runtime: &Handle, timeouts: Timeouts) -> Result<Self, String> {
        let hint = "install the system's CA certificates, or set SSL_CERT_FILE";
        let store = builder.with_bucket_name(&url.bucket).build();
        let store = store.map_err(|error| format!("{}; hint: {hint}", root_cause(&error)))?;
        let store = Arc::new(PrefixStore::new(store, url.prefix.as_str()));
        Ok(S3Client { store, runtime: runtime.clone(), response_timeout: timeouts.response })
    }
}

impl ObjectClient for S3Client {
    fn head(&self, key: &str) -> Response<ObjectInfo> {
        let store = self.store.clone();
        let path = Path::from(key);
        let response_timeout = self.response_timeout;
        spawn(&self.runtime, async move {
            let meta = with_timeout(response_timeout, store.head(&path)).await?;
            Ok(object_info(&meta))
        })
    }

    fn get(&self, key: &str, range: Option<Range<u64>>) -> Response<(ObjectInfo, Chunks)> {
        let store = self.store.clone();
        let path = Path::from(key);
        let response_timeout = self.response_timeout;
        spawn(&self.runtime, async move {
            let object =
                with_timeout(response_timeout, store.get_opts(&path, GetOptions::new().with_range(range))).await?;
            Ok((object_info(&object.meta), object.into_stream().map_err(to_io_error).boxed()))
        })
    }

    fn put(&self, key: &str, mut parts: Chunks, is_multipart: bool) -> Response<()> {
        let store = self.store.clone();
        let path = Path::from(key);
        let response_timeout = self.response_timeout;
        spawn(&self.runtime, async move {
            if !is_multipart {
                let content = parts.try_next().await?.unwrap_or_default();
                return store.put(&path, content.into()).await.map(drop).map_err(to_io_error);
            }
            let mut upload = store.put_multipart(&path).await.map_err(to_io_error)?;
            let send = async {
                while let Some(next_part) = parts.next().await {
                    let part = next_part?;
                    upload.put_part(part.into()).await.map_err(to_io_error)?;
                }
                upload.complete().await.map(drop).map_err(to_io_error)
            };
            let result = send.await;
            if result.is_err() {
                // Try to discard the uploaded parts. If that fails too, only a lifecycle rule on the bucket removes
                // them.
                let _ = with_timeout(response_timeout, upload.abort()).await;
            }
            result
        })
    }

    fn create(&self, key: &str, content: Bytes) -> Response<()> {
        let store = self.store.clone();
        let path = Path::from(key);
        let response_timeout = self.response_timeout;
        spawn(&self.runtime, async move {
            let error = match store.put_opts(&path, content.clone().into(), PutMode::Create.into()).await {
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => return Ok(()),
                Err(error) => to_io_error(error),
            };
            if error.kind() != ErrorKind::Unsupported {
                return Err(error);
            }

            // Some stores, such as Backblaze B2, do not implement the conditional write (`If-None-Match`). Check and
            // write in two steps instead.
            match with_timeout(response_timeout, store.head(&path)).await {
                // The object already exists.
                Ok(_) => Ok(()),
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    store.put(&path, content.into()).await.map(drop).map_err(to_io_error)
                }
                Err(error) => Err(error),
            }
        })
    }

    fn copy(&self, from: &str, to: &str) -> Response<()> {
        let store = self.store.clone();
        let from = Path::from(from);
        let to = Path::from(to);
        spawn(&self.runtime, async move { store.copy(&from, &to).await.map_err(to_io_error) })
    }

    fn delete(&self, key: &str) -> Response<()> {
        let store = self.store.clone();
        let path = Path::from(key);
        let response_timeout = self.response_timeout;
        spawn(&self.runtime, async move { with_timeout(response_timeout, store.delete(&path)).await })
    }

    fn list(&self) -> BoxStream<'static, io::Result<(String, ObjectInfo)>> {
        self.store
            .list(None)
            .map_ok(|meta| (meta.location.to_string(), object_info(&meta)))
            .map_err(to_io_error)
            .boxed()
    }
}

/// Configures the client from the `AWS_*` environment variables, which `read_env` looks up.
///
/// Always sets static credentials: without them, `object_store` would ask an instance metadata service.
fn configure(read_env: impl Fn(&str) -> Option<String>, timeouts: Timeouts) -> Result<AmazonS3Builder, String> {
    let first_set = |names: &[&str]| first_set_variable(&read_env, names);

    let region = first_set(&["AWS_REGION", "AWS_DEFAULT_REGION"])?.unwrap_or_else(|| "us-east-1".to_owned());
    if !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)) {
        return Err("the region is invalid; hint: set AWS_REGION to a name such as us-east-1".to_owned());
    }
    // `object_store` stops retrying this long after the first attempt started. The value exceeds `transfer`, so that an
    // attempt that times out is still retried.
    let retry_timeout = timeouts.transfer + timeouts.response;
    let mut builder = AmazonS3Builder::new()
        .with_access_key_id(credential(&read_env, "AWS_ACCESS_KEY_ID")?)
        .with_secret_access_key(credential(&read_env, "AWS_SECRET_ACCESS_KEY")?)
        .with_region(region)
        .with_retry(RetryConfig { max_retries: MAX_RETRIES, retry_timeout, ..RetryConfig::default() })
        .with_http_connector(CorrectingConnector)
        // A bucket with Object Lock rejects uploads without a checksum. The signature needs this hash anyway.
        .with_checksum_algorithm(Checksum::SHA256)
        .with_disable_bulk_delete(true);
    if let Some(token) = first_set(&["AWS_SESSION_TOKEN"])? {
        builder = builder.with_token(token);
    }

    let mut options = ClientOptions::new().with_timeout_disabled().with_read_timeout(timeouts.transfer);
    if let Some(endpoint) = first_set(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])? {
        let allows_http =
            first_set(&["AWS_ALLOW_HTTP"])?.is_some_and(|value| matches!(value.to_lowercase().as_str(), "true" | "1"));
        // `object_store` panics on a URL that it cannot parse.
        let endpoint = parse_base_url(&endpoint).map_err(|reason| {
            format!("the endpoint is invalid: {reason}; hint: set AWS_ENDPOINT_URL to https://HOST:PORT")
        })?;
        if endpoint.scheme() == "http" {
            if !allows_http {
                return Err("the endpoint does not use TLS; hint: use https://, or set AWS_ALLOW_HTTP=true".to_owned());
            }
            options = options.with_allow_http(true).with_no_system_certificates(true);
        }
        builder = builder.with_endpoint(endpoint.as_str().trim_end_matches('/'));
    }
    Ok(builder.with_client_options(options))
}

/// Returns the value of the first of the variables `names` that is set and not empty.
fn first_set_variable(read_env: &dyn Fn(&str) -> Option<String>, names: &[&str]) -> Result<Option<String>, String> {
    for name in names {
        let value = read_env(name).unwrap_or_default();
        if value.is_empty() {
            continue;
        }
        if !value.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!("{name} contains a space or an invalid character; hint: correct the variable"));
        }
        return Ok(Some(value));
    }
    Ok(None)
}

fn credential(read_env: &dyn Fn(&str) -> Option<String>, name: &str) -> Result<String, String> {
    let hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to the credentials for the bucket";
    first_set_variable(read_env, &[name])?.ok_or_else(|| format!("{name} is not set; hint: {hint}"))
}

/// Returns the message of the innermost error. The outer errors contain the endpoint, which must not be shown.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    match error.source() {
        Some(source) => root_cause(source),
        None => error.to_string(),
    }
}

/// Converts an error to one with a hint. Omits the response body, which can repeat the request's credentials.
fn to_io_error(error: object_store::Error) -> io::Error {
    let is_not_found = matches!(error, object_store::Error::NotFound { .. });
    let cause = root_cause(&error);
    // The status and body of a response are parsed from `object_store`'s message. A message without this prefix
    // describes another failure, such as a refused connection.
    let Some(response) = cause.strip_prefix("Server returned ") else {
        let kind = if is_not_found { ErrorKind::NotFound } else { ErrorKind::Other };
        return io::Error::new(kind, format!("{cause}; hint: {STORE_HINT}"));
    };

    let status = parse_status(response).unwrap_or("an error");
    let code = parse_error_code(response);
    let is_key_absent = is_not_found && code != Some("NoSuchBucket");
    let kind = if is_key_absent {
        ErrorKind::NotFound
    } else if status.starts_with("501") {
        ErrorKind::Unsupported
    } else {
        ErrorKind::Other
    };
    let hint = error_hint(status, code, kind);
    let code_suffix = code.map(|code| format!(" ({code})")).unwrap_or_default();
    io::Error::new(kind, format!("the store responded with {status}{code_suffix}; hint: {hint}"))
}

/// Extracts the HTTP status, e.g. `403 Forbidden`, from `object_store`'s description of a response.
fn parse_status(response: &str) -> Option<&str> {
    let rest = response.strip_prefix("non-2xx status code: ")?;
    rest.split(':').next()
}

/// Extracts the S3 error code, e.g. `NoSuchBucket`, from the XML body of a response.
fn parse_error_code(response: &str) -> Option<&str> {
    let (_, rest) = response.split_once("<Code>")?;
    let code = rest.split('<').next()?;
    let is_plausible = code.len() < ERROR_CODE_LENGTH_LIMIT && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_plausible.then_some(code)
}

fn error_hint(status: &str, code: Option<&str>, kind: ErrorKind) -> &'static str {
    match code {
        Some("NoSuchBucket") => "create the bucket, or correct its name",
        Some("ExpiredToken" | "InvalidToken" | "TokenRefreshRequired") => {
            "renew AWS_SESSION_TOKEN and its keys, and restart the node"
        }
        Some("RequestTimeTooSkewed") => "correct this machine's clock",
        // The response to a HEAD request has no body, and so no code.
        None if status.starts_with("400") => "check AWS_REGION, and that AWS_SESSION_TOKEN has not expired",
        _ => hint_for_status(status, kind),
    }
}

fn hint_for_status(status: &str, kind: ErrorKind) -> &'static str {
    if status.starts_with("401") || status.starts_with("403") {
        // Without the permission to list, S3 also responds with 403 for an absent key.
        "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and their permission to list, read, write and delete"
    } else if kind == ErrorKind::Unsupported {
        "use a store that supports multipart uploads and copying objects"
    } else {
        STORE_HINT
    }
}

async fn with_timeout<T>(limit: Duration, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::other(format!("the store did not respond in time; hint: {STORE_HINT}"));
    timeout(limit, request).await.map_err(timed_out)?.map_err(to_io_error)
}

fn object_info(meta: &ObjectMeta) -> ObjectInfo {
    let seconds = u64::try_from(meta.last_modified.timestamp()).unwrap_or(0);
    ObjectInfo { bytes: meta.size, modified: UnixMillis(seconds * 1000), etag: meta.e_tag.clone() }
}
