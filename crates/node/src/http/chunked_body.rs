//! Response bodies that are sent in chunks and charged to a memory budget.

use std::convert::Infallible;
use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll};

use actix_web::body::{BodySize, MessageBody, None as NoBody};
use actix_web::http::header::CACHE_CONTROL;
use actix_web::http::{ConnectionType, Method, Version};
use actix_web::{HttpRequest, HttpResponse, web};
use bytes::Bytes;
use futures::Stream;
use image_cloud_protocol::problem_details::ProblemCode;
use serde::Serialize;

use super::body_limits::BodyMemoryBudget;
use super::error::ApiError;

/// Responses up to this size are not charged, because the connection's buffer is just as large.
const MAX_UNTRACKED_BYTES: usize = 16 << 10;

/// The server copies each chunk into the connection's buffer, which stays allocated if the client stops reading. Small
/// chunks keep that buffer small.
const CHUNK_SIZE: usize = 64 << 10;

/// Images use larger chunks, because they are large and every chunk wakes the receiver.
const IMAGE_CHUNK_SIZE: usize = 256 << 10;

/// The memory reservation of an in-flight response, released on drop.
pub(crate) type MemoryReservationGuard = Box<dyn Send>;

/// The unsent part of a response. A large response holds its reservation until the last chunk is sent or the client
/// disconnects.
pub struct ChunkedBody {
    remaining: Bytes,
    chunk_size: usize,
    guard: Option<MemoryReservationGuard>,
}

impl ChunkedBody {
    /// Creates a body, charging it to `budget` if it is large.
    ///
    /// # Errors
    /// Returns `Overloaded` if the budget is exhausted.
    pub fn new(remaining: Bytes, budget: &BodyMemoryBudget) -> Result<ChunkedBody, ApiError> {
        let mut body = ChunkedBody { remaining, chunk_size: CHUNK_SIZE, guard: None };
        if body.remaining.len() > MAX_UNTRACKED_BYTES {
            let permit = budget.reserve_response(body.remaining.len())?;
            body.guard = Some(Box::new(permit));
        }
        Ok(body)
    }

    /// Creates the body for a job's output image, whose memory is tracked by the job queue.
    pub fn from_image(remaining: Bytes, guard: MemoryReservationGuard) -> ChunkedBody {
        ChunkedBody { remaining, chunk_size: IMAGE_CHUNK_SIZE, guard: Some(guard) }
    }
}

/// Builds a JSON response of any size.
///
/// # Errors
/// Returns `Overloaded` if the response is large and the memory budget is exhausted.
pub fn json(value: &impl Serialize, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let bytes = serde_json::to_vec(value).map_err(|error| ApiError::new(ProblemCode::Internal, error.to_string()))?;
    let budget = request.app_data::<web::Data<BodyMemoryBudget>>().expect("every server registers a body budget");
    Ok(HttpResponse::Ok().content_type("application/json").body(ChunkedBody::new(bytes.into(), budget)?))
}

/// Builds a streaming response of unknown length.
pub fn stream<E: Error + 'static>(
    content_type: &str,
    chunks: impl Stream<Item = Result<Bytes, E>> + 'static,
    request: &HttpRequest,
) -> HttpResponse {
    let mut response = HttpResponse::Ok();
    response.content_type(content_type).insert_header((CACHE_CONTROL, "no-store"));
    if request.method() == Method::HEAD {
        // Omit the body explicitly, or actix-web would wait for the stream to end.
        return response.body(NoBody::new());
    }
    let mut response = response.streaming(chunks);
    if request.version() < Version::HTTP_11 {
        // HTTP/1.0 has no chunked encoding, so closing the connection ends the stream.
        response.head_mut().no_chunking(true);
        response.head_mut().set_connection_type(ConnectionType::Close);
    }
    response
}

impl MessageBody for ChunkedBody {
    type Error = Infallible;

    fn size(&self) -> BodySize {
        BodySize::Sized(self.remaining.len() as u64)
    }

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Infallible>>> {
        let length = self.remaining.len().min(self.chunk_size);
        if length == 0 {
            return Poll::Ready(None);
        }
        let chunk = self.remaining.split_to(length);
        Poll::Ready(Some(Ok(chunk)))
    }

    /// Lets actix-web send a small response in one write, together with its headers.
    fn try_into_bytes(self) -> Result<Bytes, Self> {
        let is_small = self.guard.is_none();
        if is_small { Ok(self.remaining) } else { Err(self) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Once the budget is exhausted, large responses are rejected until a client releases its reservation.
    #[test]
    fn unread_large_responses_use_bounded_memory() {
        let budget = BodyMemoryBudget::default();
        let large = Bytes::from(vec![7; 1 << 20]);
        let mut held: Vec<ChunkedBody> = Vec::new();
        let error = loop {
            assert!(held.len() <= 64, "the budget must be bounded");
            match ChunkedBody::new(large.clone(), &budget) {
                Ok(body) => held.push(body),
                Err(error) => break error,
            }
        };
        assert_eq!((held.len(), error.0.code), (64, ProblemCode::Overloaded));
        assert!(error.0.retry_after_ms.is_some());
        let small = ChunkedBody::new(large.slice(..MAX_UNTRACKED_BYTES), &budget).unwrap();
        assert_eq!(small.try_into_bytes().ok().unwrap().len(), MAX_UNTRACKED_BYTES);
        held.pop();
        assert!(ChunkedBody::new(large, &budget).is_ok());
    }
}
