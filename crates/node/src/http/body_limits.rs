//! Size, time and memory limits for request bodies (except images) and large ledger responses.
//!
//! A handler chooses its limits through its extractor. A *small* body has a fixed maximum size. A *large* body may
//! contain values for the ledger (the replicated state), and must first reserve memory from a shared budget.
//!
//! actix-web has two problems that cannot be fixed here. It busy-polls, occupying a CPU core, while more than 128 KiB
//! of input is pending. Its own 400, 408 and 431 responses have no body.

use std::sync::Arc;
use std::time::Duration;

use actix_web::dev::Payload;
use actix_web::error::PayloadError;
use actix_web::http::StatusCode;
use actix_web::http::header::CONTENT_LENGTH;
use actix_web::web::{self, JsonBody};
use actix_web::{Error, FromRequest, HttpRequest};
use futures::future::LocalBoxFuture;
use futures::{FutureExt, StreamExt};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::error::{self, ApiError};
use crate::services::{Node, RequestLimits};

/// Limits for draining the body of a rejected request. A longer or slower body closes the connection.
pub const MAX_DRAIN_BYTES: usize = 64 * 1024;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Memory budget for all in-flight request bodies: 64 MiB. Large responses have a separate budget of the same size.
const MAX_BUFFERED_BYTES: u32 = 64 * 1024 * 1024;

/// `Retry-After` value when a budget is exhausted, in milliseconds.
const RETRY_AFTER_MS: u64 = 100;

/// Maximum size of a small body, such as a node command or an announcement. Small bodies are exempt from the memory
/// budget, so an overloaded node still accepts commands.
const MAX_SMALL_BODY_BYTES: usize = 64 * 1024;

/// Base timeout for reading a body. [`MIN_UPLOAD_RATE`] extends it in proportion to the body size.
const BASE_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum upload rate in bytes per second, so that slow clients cannot hog the memory budget.
const MIN_UPLOAD_RATE: usize = 64 * 1024;

/// Memory budgets for request bodies and large responses. One permit stands for one byte.
pub struct BodyMemoryBudget {
    requests: Arc<Semaphore>,
    responses: Arc<Semaphore>,
}

impl Default for BodyMemoryBudget {
    fn default() -> Self {
        let new_pool = || Arc::new(Semaphore::new(MAX_BUFFERED_BYTES as usize));
        BodyMemoryBudget { requests: new_pool(), responses: new_pool() }
    }
}

impl BodyMemoryBudget {
    /// Reserves memory for a response, which a slow client may hold for a long time.
    ///
    /// # Errors
    /// Returns `Overloaded` if the budget is exhausted.
    pub fn reserve_response(&self, bytes: usize) -> Result<OwnedSemaphorePermit, ApiError> {
        let bytes = bytes.clamp(1, MAX_BUFFERED_BYTES as usize) as u32;
        self.responses.clone().try_acquire_many_owned(bytes).map_err(|_| {
            let detail = "too many large responses are pending for slow clients; hint: retry later or use another node";
            ProblemDetails::new(ProblemCode::Overloaded, detail).retry_after(RETRY_AFTER_MS).into()
        })
    }

    fn reserve_request(&self, request: &HttpRequest, limit: usize) -> Result<OwnedSemaphorePermit, ApiError> {
        let content_length =
            request.headers().get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        // A chunked body declares no length, so assume the largest.
        let expected_bytes = content_length.unwrap_or(limit as u64);
        // A body above the limit is rejected later, so it needs no larger reservation.
        let bytes = expected_bytes.clamp(1, limit as u64) as u32;
        self.requests.clone().try_acquire_many_owned(bytes).map_err(|_| {
            let detail = "request was not processed: too many concurrent large requests; hint: retry later";
            ProblemDetails::new(ProblemCode::Overloaded, detail).retry_after(RETRY_AFTER_MS).into()
        })
    }
}

/// Extractor for a small JSON body. utoipa does not recognize it, so handlers must declare their `request_body`.
pub struct SmallJsonBody<T>(pub T);

/// Extractor for a small raw body. Signatures cover the exact bytes.
pub struct SmallRawBody(pub bytes::Bytes);

/// Extractor for a JSON body that may contain ledger values.
pub struct LargeJsonBody<T>(pub T);

/// Extractor for a raw body that may contain a ledger value.
pub struct LargeRawBody(pub bytes::Bytes);

impl<T: DeserializeOwned + 'static> FromRequest for SmallJsonBody<T> {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, payload: &mut Payload) -> Self::Future {
        let read_timeout = small_body_timeout(request);
        // Ignore the content type, because `curl -d` always sends a form type.
        let is_content_type_required = false;
        let content_type_filter = None;
        let read =
            JsonBody::new(request, payload, content_type_filter, is_content_type_required).limit(MAX_SMALL_BODY_BYTES);
        let request = request.clone();
        async move {
            match timeout(read_timeout, read).await {
                Ok(read_result) => read_result.map(SmallJsonBody).map_err(|error| error::json_error(error, &request)),
                Err(_) => Err(timeout_error(read_timeout).into()),
            }
        }
        .boxed_local()
    }
}

impl FromRequest for SmallRawBody {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, payload: &mut Payload) -> Self::Future {
        let read_timeout = small_body_timeout(request);
        let stream = web::Payload::from_request(request, payload).into_inner();
        async move {
            let read = stream?.to_bytes_limited(MAX_SMALL_BODY_BYTES);
            let Ok(size_checked) = timeout(read_timeout, read).await else {
                return Err(timeout_error(read_timeout).into());
            };
            match size_checked {
                Ok(read_result) => read_result.map(SmallRawBody),
                Err(_too_large) => Err(error::payload_error(&PayloadError::Overflow, MAX_SMALL_BODY_BYTES).into()),
            }
        }
        .boxed_local()
    }
}

impl<T: DeserializeOwned + 'static> FromRequest for LargeJsonBody<T> {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, payload: &mut Payload) -> Self::Future {
        let reservation = reserve_large_body::<web::Json<T>>(request, payload, RequestLimits::json_bytes);
        async move {
            let pending_read = reservation?;
            let json = pending_read.await?;
            Ok(LargeJsonBody(json.into_inner()))
        }
        .boxed_local()
    }
}

impl FromRequest for LargeRawBody {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, payload: &mut Payload) -> Self::Future {
        let reservation = reserve_large_body::<web::Bytes>(request, payload, RequestLimits::request_bytes);
        async move {
            let pending_read = reservation?;
            let body = pending_read.await?;
            // The body is a slice of a receive buffer of at least 8 KiB. Copying the body lets that buffer be freed.
            Ok(LargeRawBody(bytes::Bytes::copy_from_slice(&body)))
        }
        .boxed_local()
    }
}

/// Drains the body of a rejected request, so that the client receives the error and can reuse the connection.
pub async fn drain(mut body: web::Payload) {
    let read = async {
        let mut length = 0;
        while length <= MAX_DRAIN_BYTES {
            let Some(Ok(chunk)) = body.next().await else { break };
            length += chunk.len();
        }
    };
    // If unread data remains, actix-web closes the connection. For a chunked body, it keeps reading until the
    // connection's deadline (`server.rs`).
    let _ = timeout(DRAIN_TIMEOUT, read).await;
}

/// Reserves memory for a body, or fails immediately. The returned future reads the body and releases the reservation.
fn reserve_large_body<T>(
    request: &HttpRequest,
    payload: &mut Payload,
    select_limit: fn(&RequestLimits) -> usize,
) -> Result<impl Future<Output = Result<T, Error>> + use<T>, Error>
where
    T: FromRequest,
    T::Future: 'static,
{
    let missing_state = || ApiError::new(ProblemCode::Internal, "node is missing from the server state");
    let node = request.app_data::<web::Data<Node>>().ok_or_else(missing_state)?;
    let budget = request.app_data::<web::Data<BodyMemoryBudget>>().ok_or_else(missing_state)?;

    let max_bytes = select_limit(&node.limits);
    let value_bytes = node.limits.value_bytes;
    let permit = budget.reserve_request(request, max_bytes)?;
    let reserved_bytes = permit.num_permits();
    let read_timeout = body_timeout(reserved_bytes, node.limits.upload_time);
    let read = T::from_request(request, payload);
    Ok(async move {
        let _permit = permit;
        let Ok(read_result) = timeout(read_timeout, read).await else {
            return Err(timeout_error(read_timeout).into());
        };
        read_result.map_err(|error| explain_payload_error(error.into(), max_bytes, value_bytes))
    })
}

/// Replaces the error for an oversized or interrupted body. Other errors are unchanged.
///
/// `max_bytes` is derived from `value_bytes`, so the hint names the latter: it is the limit to respect or to raise.
fn explain_payload_error(error: Error, max_bytes: usize, value_bytes: usize) -> Error {
    if error.as_response_error().status_code() == StatusCode::PAYLOAD_TOO_LARGE {
        let ApiError(mut problem) = error::payload_error(&PayloadError::Overflow, max_bytes);
        problem.detail +=
            &format!("; hint: send less at once, or raise limits.value_kib, which allows {value_bytes} bytes");
        return ApiError(problem).into();
    }
    match error.as_error::<PayloadError>() {
        Some(payload_error) => error::payload_error(payload_error, max_bytes).into(),
        None => error,
    }
}

fn small_body_timeout(request: &HttpRequest) -> Duration {
    let upload_timeout = match request.app_data::<web::Data<Node>>() {
        Some(node) => node.limits.upload_time,
        None => BASE_READ_TIMEOUT,
    };
    body_timeout(MAX_SMALL_BODY_BYTES, upload_timeout)
}

/// Returns the read timeout for a body of this size, capped at `upload_timeout`.
fn body_timeout(bytes: usize, upload_timeout: Duration) -> Duration {
    let transfer_time = Duration::from_secs_f64(bytes as f64 / MIN_UPLOAD_RATE as f64);
    (BASE_READ_TIMEOUT + transfer_time).min(upload_timeout)
}

fn timeout_error(read_timeout: Duration) -> ApiError {
    let detail = format!(
        "request body timed out after {} s; hint: send at least {} KiB/s and finish within http.upload_s",
        read_timeout.as_secs_f64(),
        MIN_UPLOAD_RATE / 1024
    );
    ApiError::new(ProblemCode::TooSlow, detail)
}

#[cfg(test)]
mod tests {
    use actix_web::test::TestRequest;

    use super::*;

    #[test]
    fn timeout_grows_with_body_size_up_to_upload_timeout() {
        let upload_timeout = Duration::from_secs(30);
        for (bytes, seconds) in [(1, 2), (64 << 10, 3), (1 << 20, 18), (4 << 20, 30)] {
            assert_eq!(body_timeout(bytes, upload_timeout).as_secs(), seconds, "{bytes}");
        }
    }

    #[test]
    fn exhausted_budgets_are_fully_available_after_their_release() {
        let budget = BodyMemoryBudget::default();
        let request = TestRequest::default().to_http_request();
        for _ in 0..2 {
            let _request_permit = budget.reserve_request(&request, MAX_BUFFERED_BYTES as usize).unwrap();
            let _response_permit = budget.reserve_response(MAX_BUFFERED_BYTES as usize).unwrap();
            assert!(budget.reserve_request(&request, 1).is_err());
            assert!(budget.reserve_response(1).is_err());
        }
    }
}
