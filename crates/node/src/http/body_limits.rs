//! Limits for request bodies, except images, and for large answers of the ledger: their size, their time, and the memory that they take
//! together.
//!
//! The HTTP library has two faults that we cannot fix here. While more than 128 KiB of input wait, it polls in a loop, which keeps a CPU
//! core busy. And its own answers with the status 400, 408 or 431 have no body.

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

/// How much of a refused body is read, in bytes and in time. A body that is longer or slower ends its connection.
pub const DRAIN_BYTES: usize = 64 << 10;
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// Memory for all bodies that arrive at the same time, in bytes: 64 MiB. Large answers that leave have as much again.
const ALL_BODIES_BYTES: u32 = 64 << 20;

/// `Retry-After` while that memory is taken, in milliseconds.
const FULL_PAUSE_MS: u64 = 100;

/// Limit of a small body, such as a command for the node or an announcement, in bytes. Small bodies do not count in that memory, so a node
/// that is being flooded still takes commands.
const SMALL_BYTES: usize = 64 << 10;

/// Time that every body has. [`LEAST_RATE`] adds more for its size.
const START_TIME: Duration = Duration::from_secs(2);

/// The least rate at which a body must arrive, in bytes per second. A slower body would keep its memory from others.
const LEAST_RATE: usize = 64 << 10;

/// The memory for bodies that arrive, and for large answers that leave.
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
    /// Reserves memory for an answer, because its reader may be slow.
    ///
    /// # Errors
    /// Overloaded.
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
        // A chunked body may have any length up to the limit. A body that announces more is refused later, because of its size.
        let bytes = announced.unwrap_or(limit as u64).clamp(1, limit as u64) as u32;
        self.arriving.clone().try_acquire_many_owned(bytes).map_err(|_| {
            let detail = "too many large requests arrive at the same time: nothing was done, try again";
            Problem::new(ProblemCode::Overloaded, detail).retry_after(FULL_PAUSE_MS).into()
        })
    }
}

/// A small body as JSON.
pub struct Json<T>(pub T);

/// A small body as raw bytes, because a signature covers exactly these.
pub struct SmallBytes(pub bytes::Bytes);

/// A JSON body that may carry values of the ledger.
pub struct LargeJson<T>(pub T);

/// A body as raw bytes that may carry a value of the ledger.
pub struct LargeBytes(pub bytes::Bytes);

impl<T: DeserializeOwned + 'static> FromRequest for Json<T> {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, payload: &mut Payload) -> Self::Future {
        let upload_time = request.app_data::<web::Data<Node>>().map(|node| node.limits.upload_time);
        // Ignore the content type: `curl -d` calls everything a form.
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
        // Copy the body: it arrives in a buffer of 8 KiB or more, which would stay in memory for as long as the body lives.
        async move { Ok(LargeBytes(bytes::Bytes::copy_from_slice(&body?.await?))) }.boxed_local()
    }
}

/// Reads the body of a refused request, so that the client gets the refusal and can use the connection again.
pub async fn drain(mut body: web::Payload) {
    let read = async {
        let mut length = 0;
        while length <= DRAIN_BYTES
            && let Some(Ok(chunk)) = body.next().await
        {
            length += chunk.len();
        }
    };
    // If some of the body is left, the library closes the connection. But if the body is chunked, the library reads on until the connection
    // is too old (`server.rs`).
    let _ = timeout(DRAIN_TIME, read).await;
}

/// Reserves memory for a body, and reads it. The memory counts until the body has arrived.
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

/// How long a body of this size may take to arrive: never longer than `upload_time`.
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
