//! Size, time and memory limits for request bodies (except images) and large ledger responses.
//!
//! actix-web has two problems that cannot be fixed here. It busy-polls, occupying a CPU core, while more than 128 KiB
//! of input is pending. Its own 400, 408 and 431 responses have no body.

use std::sync::Arc;
use std::time::Duration;

use actix_web::dev::Payload;
use actix_web::error::PayloadError;
use actix_web::http::header::CONTENT_LENGTH;
use actix_web::web::{self, JsonBody};
use actix_web::{Error, FromRequest, HttpRequest};
use futures::future::LocalBoxFuture;
use futures::{FutureExt, StreamExt};
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::error::{self, Refusal};
use crate::services::{Limits, Node};

/// Limits for draining the body of a rejected request. A longer or slower body closes the connection.
pub const DRAIN_BYTES: usize = 64 << 10;
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// Memory budget for all in-flight request bodies: 64 MiB. Large responses have a separate budget of the same size.
const ALL_BODIES_BYTES: u32 = 64 << 20;

/// `Retry-After` value when a budget is exhausted, in milliseconds.
const FULL_PAUSE_MS: u64 = 100;

/// Maximum size of a small body, such as a node command or an announcement. Small bodies are exempt from the memory
/// budget, so an overloaded node still accepts commands.
const SMALL_BYTES: usize = 64 << 10;

/// Base timeout for reading a body. [`LEAST_RATE`] extends it in proportion to the body size.
const START_TIME: Duration = Duration::from_secs(2);

/// Minimum upload rate in bytes per second, so that slow clients cannot hog the memory budget.
const LEAST_RATE: usize = 64 << 10;

/// Memory budgets for request bodies and large responses.
pub struct BodyMemory {
    arriving: Arc<Semaphore>,
    leaving: Arc<Semaphore>,
}

impl Default for BodyMemory {
    fn default() -> Self {
        let all = || Arc::new(Semaphore::new(ALL_BODIES_BYTES as usize));
        BodyMemory { arriving: all(), leaving: all() }
    }
}

impl BodyMemory {
    /// Reserves memory for a response, which a slow client may hold for a long time.
    ///
    /// # Errors
    /// Returns `Overloaded` if the budget is exhausted.
    pub fn leaving(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Refusal> {
        let bytes = bytes.clamp(1, ALL_BODIES_BYTES as usize) as u32;
        self.leaving.clone().try_acquire_many_owned(bytes).map_err(|_| {
            let detail = "too many large answers are on their way to slow readers: try again, or at another node";
            Problem::new(ProblemCode::Overloaded, detail).retry_after(FULL_PAUSE_MS).into()
        })
    }

    fn reserve(&self, request: &HttpRequest, limit: usize) -> Result<OwnedSemaphorePermit, Refusal> {
        let announced =
            request.headers().get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        // A chunked body can have any length up to the limit. A larger `Content-Length` is rejected later by the size
        // check.
        let bytes = announced.unwrap_or(limit as u64).clamp(1, limit as u64) as u32;
        self.arriving.clone().try_acquire_many_owned(bytes).map_err(|_| {
            let detail = "too many large requests arrive at the same time: nothing was done, try again";
            Problem::new(ProblemCode::Overloaded, detail).retry_after(FULL_PAUSE_MS).into()
        })
    }
}

/// Extractor for a small JSON body.
pub struct Json<T>(pub T);

/// Extractor for a small raw body. Signatures cover the exact bytes.
pub struct SmallBytes(pub bytes::Bytes);

/// Extractor for a JSON body that may contain ledger values.
pub struct LargeJson<T>(pub T);

/// Extractor for a raw body that may contain a ledger value.
pub struct LargeBytes(pub bytes::Bytes);

impl<T: DeserializeOwned + 'static> FromRequest for Json<T> {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, payload: &mut Payload) -> Self::Future {
        let upload_time = request.app_data::<web::Data<Node>>().map(|node| node.limits.upload_time);
        // Ignore the content type, because `curl -d` always sends a form type.
        let body = JsonBody::new(request, payload, None, false).limit(SMALL_BYTES);
        let request = request.clone();
        async move {
            let limit = time_for(SMALL_BYTES, upload_time.unwrap_or(START_TIME));
            match timeout(limit, body).await {
                Ok(body) => body.map(Json).map_err(|error| error::bad_json(error, &request)),
                Err(_) => Err(too_slow(limit).into()),
            }
        }
        .boxed_local()
    }
}

impl FromRequest for SmallBytes {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, payload: &mut Payload) -> Self::Future {
        let upload_time = request.app_data::<web::Data<Node>>().map(|node| node.limits.upload_time);
        let body = web::Payload::from_request(request, payload).into_inner();
        async move {
            let body = body?.to_bytes_limited(SMALL_BYTES);
            let limit = time_for(SMALL_BYTES, upload_time.unwrap_or(START_TIME));
            match timeout(limit, body).await {
                Ok(Ok(body)) => body.map(SmallBytes),
                Ok(Err(_)) => Err(error::bad_body(&PayloadError::Overflow, SMALL_BYTES).into()),
                Err(_) => Err(too_slow(limit).into()),
            }
        }
        .boxed_local()
    }
}

impl<T: DeserializeOwned + 'static> FromRequest for LargeJson<T> {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, payload: &mut Payload) -> Self::Future {
        let body = arriving::<web::Json<T>>(request, payload, Limits::json_bytes);
        async move { Ok(LargeJson(body?.await?.into_inner())) }.boxed_local()
    }
}

impl FromRequest for LargeBytes {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, payload: &mut Payload) -> Self::Future {
        let body = arriving::<web::Bytes>(request, payload, Limits::request_bytes);
        // Copy the body, or it would pin its receive buffer of at least 8 KiB for its whole lifetime.
        async move { Ok(LargeBytes(bytes::Bytes::copy_from_slice(&body?.await?))) }.boxed_local()
    }
}

/// Drains the body of a rejected request, so that the client receives the error and can reuse the connection.
pub async fn drain(mut body: web::Payload) {
    let read = async {
        let mut length = 0;
        while length <= DRAIN_BYTES
            && let Some(Ok(chunk)) = body.next().await
        {
            length += chunk.len();
        }
    };
    // If unread data remains, actix-web closes the connection. For a chunked body, it keeps reading until the
    // connection's deadline (`server.rs`).
    let _ = timeout(DRAIN_TIME, read).await;
}

/// Reserves memory for a body and reads it. The reservation is released once the body is complete.
fn arriving<T>(
    request: &HttpRequest,
    payload: &mut Payload,
    limit: fn(&Limits) -> usize,
) -> Result<impl Future<Output = Result<T, Error>> + use<T>, Error>
where
    T: FromRequest,
    T::Future: 'static,
{
    let (Some(node), Some(memory)) =
        (request.app_data::<web::Data<Node>>(), request.app_data::<web::Data<BodyMemory>>())
    else {
        return Err(Refusal::new(ProblemCode::Internal, "the server was put together without its node").into());
    };
    let limits = node.limits;
    let bytes = limit(&limits);
    let permit = memory.reserve(request, bytes)?;
    let limit = time_for(permit.num_permits(), limits.upload_time);
    let body = T::from_request(request, payload);
    Ok(async move {
        let _permit = permit;
        let Ok(body) = timeout(limit, body).await else {
            return Err(too_slow(limit).into());
        };
        body.map_err(|error| {
            let error = error.into();
            match error.as_error::<PayloadError>() {
                Some(fault) => error::bad_body(fault, bytes).into(),
                None => error,
            }
        })
    })
}

/// Returns the read timeout for a body of this size, capped at `upload_time`.
fn time_for(bytes: usize, upload_time: Duration) -> Duration {
    (START_TIME + Duration::from_secs_f64(bytes as f64 / LEAST_RATE as f64)).min(upload_time)
}

fn too_slow(limit: Duration) -> Refusal {
    let detail = format!(
        "the body took longer than {} s: it must arrive at {} KiB/s at least, within http.upload_s",
        limit.as_secs_f64(),
        LEAST_RATE >> 10
    );
    Refusal::new(ProblemCode::TooSlow, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_larger_body_may_take_longer_up_to_the_upload_time() {
        let upload_time = Duration::from_secs(30);
        for (bytes, seconds) in [(1, 2), (64 << 10, 3), (1 << 20, 18), (4 << 20, 30)] {
            assert_eq!(time_for(bytes, upload_time).as_secs(), seconds, "{bytes}");
        }
    }
}
