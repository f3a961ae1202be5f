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
use image_cloud_base::protocol::problem::ProblemCode;
use serde::Serialize;

use super::body_limits::BodyMemory;
use super::error::Refusal;

/// Responses up to this size are not charged, because the connection's buffer is just as large.
const SMALL_BYTES: usize = 16 << 10;

/// The server copies each chunk into the connection's buffer, which stays allocated if the client stops reading.
const SLICE_BYTES: usize = 64 << 10;

/// Images use larger chunks, because they are large and every chunk wakes the receiver.
const IMAGE_SLICE_BYTES: usize = 256 << 10;

/// The memory reservation of an in-flight response, released on drop.
pub type Sending = Box<dyn Send>;

/// The unsent part of a response. A large response holds its reservation until the last chunk is sent or the client
/// disconnects.
pub struct Outgoing {
    rest: Bytes,
    slice_bytes: usize,
    counted: Option<Sending>,
}

impl Outgoing {
    /// Creates a body, charging it to `memory` if it is large.
    ///
    /// # Errors
    /// Returns `Overloaded` if the budget is exhausted.
    pub fn new(rest: Bytes, memory: &BodyMemory) -> Result<Outgoing, Refusal> {
        let permit = (rest.len() > SMALL_BYTES).then(|| memory.leaving(rest.len())).transpose()?;
        Ok(Outgoing { rest, slice_bytes: SLICE_BYTES, counted: permit.map(|permit| Box::new(permit) as Sending) })
    }

    /// Creates the body for a job's output image, whose memory is tracked by the job queue.
    pub fn image(rest: Bytes, counted: Sending) -> Outgoing {
        Outgoing { rest, slice_bytes: IMAGE_SLICE_BYTES, counted: Some(counted) }
    }
}

/// Builds a JSON response of any size.
///
/// # Errors
/// Returns `Overloaded` if the response is large and the memory budget is exhausted.
pub fn json(answer: &impl Serialize, request: &HttpRequest) -> Result<HttpResponse, Refusal> {
    let bytes = serde_json::to_vec(answer).map_err(|error| Refusal::new(ProblemCode::Internal, error.to_string()))?;
    let memory = request.app_data::<web::Data<BodyMemory>>().expect("every server is given one");
    Ok(HttpResponse::Ok().content_type("application/json").body(Outgoing::new(bytes.into(), memory)?))
}

/// Builds a streaming response of unknown length.
pub fn stream<E: Error + 'static>(
    form: &str,
    pieces: impl Stream<Item = Result<Bytes, E>> + 'static,
    request: &HttpRequest,
) -> HttpResponse {
    let mut response = HttpResponse::Ok();
    response.content_type(form).insert_header((CACHE_CONTROL, "no-store"));
    if request.method() == Method::HEAD {
        // Omit the body explicitly, or actix-web would wait for the stream to end.
        return response.body(NoBody::new());
    }
    let mut response = response.streaming(pieces);
    if request.version() < Version::HTTP_11 {
        // HTTP/1.0 has no chunked encoding, so closing the connection ends the stream.
        response.head_mut().no_chunking(true);
        response.head_mut().set_connection_type(ConnectionType::Close);
    }
    response
}

impl MessageBody for Outgoing {
    type Error = Infallible;

    fn size(&self) -> BodySize {
        BodySize::Sized(self.rest.len() as u64)
    }

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Infallible>>> {
        let length = self.rest.len().min(self.slice_bytes);
        Poll::Ready((length > 0).then(|| Ok(self.rest.split_to(length))))
    }

    /// Lets actix-web send a small response in one write, together with its headers.
    fn try_into_bytes(self) -> Result<Bytes, Self> {
        if self.counted.is_none() { Ok(self.rest) } else { Err(self) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Once the budget is exhausted, large responses are rejected until a client releases its reservation.
    #[test]
    fn the_memory_of_unread_large_answers_is_bounded() {
        let memory = BodyMemory::default();
        let large = Bytes::from(vec![7; 1 << 20]);
        let mut held: Vec<Outgoing> = Vec::new();
        let refused = loop {
            assert!(held.len() <= 64, "there is a bound");
            match Outgoing::new(large.clone(), &memory) {
                Ok(outgoing) => held.push(outgoing),
                Err(refused) => break refused,
            }
        };
        assert_eq!((held.len(), refused.0.code), (64, ProblemCode::Overloaded));
        assert!(refused.0.retry_after_ms.is_some());
        let small = Outgoing::new(large.slice(..SMALL_BYTES), &memory).unwrap();
        assert_eq!(small.try_into_bytes().ok().unwrap().len(), SMALL_BYTES);
        held.pop();
        assert!(Outgoing::new(large, &memory).is_ok());
    }
}
