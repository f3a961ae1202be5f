//! Sends large answers in slices, and counts the memory that they take.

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

/// Answers up to this size do not count, because the connection has a buffer as large.
const SMALL_BYTES: usize = 16 << 10;

/// Size of one slice. The server copies each slice into a buffer of the connection, which stays in memory if the reader stops reading.
const SLICE_BYTES: usize = 64 << 10;

/// Size of one slice of an image. Each slice wakes the reader once more, so images, which are large, have larger slices.
const IMAGE_SLICE_BYTES: usize = 256 << 10;

/// Memory that an answer takes while it leaves. Dropping it gives the memory back.
pub type Sending = Box<dyn Send>;

/// The part of an answer that is still to be sent. The memory of a large answer counts until its last slice is taken or the reader has
/// gone.
pub struct Outgoing {
    rest: Bytes,
    slice_bytes: usize,
    counted: Option<Sending>,
}

impl Outgoing {
    /// # Errors
    /// Overloaded, if there is no memory left for large ones.
    pub fn new(rest: Bytes, memory: &BodyMemory) -> Result<Outgoing, Refusal> {
        let permit = (rest.len() > SMALL_BYTES).then(|| memory.leaving(rest.len())).transpose()?;
        Ok(Outgoing { rest, slice_bytes: SLICE_BYTES, counted: permit.map(|permit| Box::new(permit) as Sending) })
    }

    /// A finished image. The job desk counts its memory.
    pub fn image(rest: Bytes, counted: Sending) -> Outgoing {
        Outgoing { rest, slice_bytes: IMAGE_SLICE_BYTES, counted: Some(counted) }
    }
}

/// An answer in JSON, however large.
///
/// # Errors
/// Overloaded, if there is no memory left for large ones.
pub fn json(answer: &impl Serialize, request: &HttpRequest) -> Result<HttpResponse, Refusal> {
    let bytes = serde_json::to_vec(answer).map_err(|error| Refusal::new(ProblemCode::Internal, error.to_string()))?;
    let memory = request.app_data::<web::Data<BodyMemory>>().expect("every server is given one");
    Ok(HttpResponse::Ok().content_type("application/json").body(Outgoing::new(bytes.into(), memory)?))
}

/// An answer of unknown length, which is made while it is sent.
pub fn stream<E: Error + 'static>(
    form: &str,
    pieces: impl Stream<Item = Result<Bytes, E>> + 'static,
    request: &HttpRequest,
) -> HttpResponse {
    let mut response = HttpResponse::Ok();
    response.content_type(form).insert_header((CACHE_CONTROL, "no-store"));
    if request.method() == Method::HEAD {
        // Leave out the body here: the library would first wait for the end of the stream.
        return response.body(NoBody::new());
    }
    let mut response = response.streaming(pieces);
    if request.version() < Version::HTTP_11 {
        // HTTP/1.0 has no chunks: there the stream ends with the connection.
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

    /// Sends a small answer in one piece with its headers.
    fn try_into_bytes(self) -> Result<Bytes, Self> {
        if self.counted.is_none() { Ok(self.rest) } else { Err(self) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Slow readers hold a bounded amount of memory. When it is taken, further large answers are refused until a reader has gone.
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
