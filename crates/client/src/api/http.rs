//! HTTP helpers that use keep-alive connections and limit the size of every response body.

use std::time::Duration;

use bytes::Bytes;
use image_cloud_protocol::job::route;
use image_cloud_protocol::problem_details::ProblemDetails;
use reqwest::header::{HeaderMap, HeaderValue};
use reqwest::{Client, RequestBuilder, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tower::util::MapFutureLayer;

use super::closed_ports;
use super::error::{ClientError, NodeRequestError};
use super::node_identity::tls_config;
use super::settings::ClientSettings;

/// Maximum size of a JSON response.
const MAX_JSON_BYTES: u64 = 8 * 1024 * 1024;
/// Maximum size of an error response.
const MAX_PROBLEM_BYTES: u64 = 64 * 1024;
/// Timeout for the TCP and TLS handshakes. Calls fail over from a silent node much sooner.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an idle connection stays in the pool. It is shorter than the nodes' idle timeout of 75 s.
pub(super) const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit on idle connections per node, unless the upload limit is higher.
const DEFAULT_POOL_SIZE: usize = 128;

/// Builds the shared HTTP client. It bounds the number of idle connections.
///
/// Two of reqwest's defaults stay enabled on purpose: TCP keepalive and, on Linux, a `TCP_USER_TIMEOUT` of 30 s. They
/// close a connection whose peer acknowledges nothing, even if the call's deadline is later. The kernel then stops
/// retransmitting, so an old write request cannot reach a node much later.
pub(crate) fn build_http_client(settings: &ClientSettings) -> Result<Client, ClientError> {
    let setup_error = |error: &dyn std::fmt::Display| ClientError::Setup(error.to_string());
    let tls = tls_config(&settings.credentials.authorities).map_err(|error| setup_error(&error))?;
    // Every request names the expected cluster, so that a node of another one neither serves it nor looks alive.
    let mut headers = HeaderMap::new();
    if let Some(cluster) = &settings.credentials.cluster {
        let name = HeaderValue::from_str(cluster).map_err(|error| setup_error(&error))?;
        headers.insert(route::CLUSTER, name);
    }
    Client::builder()
        .default_headers(headers)
        .tls_backend_preconfigured(tls)
        .http1_only()
        .user_agent(concat!("image-cloud/", env!("CARGO_PKG_VERSION")))
        .no_proxy()
        .dns_resolver(super::resolver::Resolver)
        .redirect(reqwest::redirect::Policy::none())
        .tcp_nodelay(true)
        .connect_timeout(CONNECT_TIMEOUT)
        .connector_layer(MapFutureLayer::new(closed_ports::fail_if_closed))
        .pool_idle_timeout(POOL_IDLE_TIMEOUT)
        // Allow one idle connection per concurrent upload, so that the next burst of uploads need not reconnect.
        .pool_max_idle_per_host(settings.upload_limit.max(DEFAULT_POOL_SIZE))
        .build()
        .map_err(|error| setup_error(&error))
}

/// Sends a request and returns the response if it has a success status. Dropping the future, e.g. on timeout, closes
/// the connection.
pub(crate) async fn send(request: RequestBuilder) -> Result<Response, NodeRequestError> {
    let response = closed_ports::send(request).await.map_err(|error| NodeRequestError::from_transport(&error))?;
    let status = response.status();
    if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let body = read_body(response, MAX_PROBLEM_BYTES).await?;
    match ProblemDetails::read(&body, status.as_u16()) {
        Ok(problem) => Err(NodeRequestError::Refused(Box::new(problem))),
        // The pool can hold a connection that has never been used. A node closes it after 5 s with this status,
        // possibly just as the first request is on its way. That counts as a broken connection, so it can be retried.
        Err(_) if status == StatusCode::REQUEST_TIMEOUT => {
            Err(NodeRequestError::Broken("the server closed it before the request arrived".to_owned()))
        }
        Err(_) => Err(NodeRequestError::Status(status.as_u16())),
    }
}

/// Sends a request and decodes the JSON response.
pub(crate) async fn send_for_json<T: DeserializeOwned>(request: RequestBuilder) -> Result<T, NodeRequestError> {
    read_json(send(request).await?).await
}

pub(super) fn to_json(body: &(impl Serialize + ?Sized)) -> Result<Vec<u8>, ClientError> {
    serde_json::to_vec(body).map_err(|error| ClientError::Setup(error.to_string()))
}

/// Decodes a JSON response.
pub(crate) async fn read_json<T: DeserializeOwned>(response: Response) -> Result<T, NodeRequestError> {
    let body = read_body(response, MAX_JSON_BYTES).await?;
    serde_json::from_slice(&body).map_err(|error| NodeRequestError::BadAnswer(error.to_string()))
}

/// Reads a body of at most `limit` bytes into a buffer preallocated from `Content-Length`.
pub(crate) async fn read_body(response: Response, limit: u64) -> Result<Bytes, NodeRequestError> {
    read_body_with(response, limit, Vec::with_capacity, |_| {}).await.map(Bytes::from)
}

/// Like [`read_body`], but gets its buffer from `allocate`, and calls `on_chunk` with the size of each chunk.
pub(crate) async fn read_body_with(
    mut response: Response,
    limit: u64,
    allocate: fn(usize) -> Vec<u8>,
    on_chunk: impl Fn(usize),
) -> Result<Vec<u8>, NodeRequestError> {
    let content_length = response.content_length().unwrap_or_default();
    check_size(content_length, limit)?;
    let mut body = allocate(content_length as usize);
    while let Some(chunk) = response.chunk().await.map_err(|error| NodeRequestError::from_transport(&error))? {
        check_size(body.len() as u64 + chunk.len() as u64, limit)?;
        body.extend_from_slice(&chunk);
        on_chunk(chunk.len());
    }
    Ok(body)
}

fn check_size(size: u64, limit: u64) -> Result<(), NodeRequestError> {
    if size > limit {
        return Err(NodeRequestError::AnswerTooLarge { have: size, limit });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the error for a response with this status and no body.
    async fn error_for(status: u16) -> NodeRequestError {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let server = async {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let response = format!("HTTP/1.1 {status} Error\r\ncontent-length: 0\r\n\r\n");
            lines.get_mut().write_all(response.as_bytes()).await.unwrap();
        };
        let client = build_http_client(&ClientSettings::new(Vec::new(), 1)).unwrap();
        tokio::join!(send(client.get(url)), server).0.unwrap_err()
    }

    #[tokio::test]
    async fn request_is_retried_if_the_node_closes_an_unused_connection() {
        let error = error_for(408).await;
        assert!(matches!(error, NodeRequestError::Broken(_)) && error.is_retryable(), "{error}");
        assert!(!error_for(404).await.is_retryable());
    }
}
