//! A request body that reports when the connection accepts more of it.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use image_cloud_base::time::now;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::upload_progress::UPLOAD_ID;
use reqwest::RequestBuilder;

use super::Driver;
use crate::api::client_core::{ClientInput, ExchangeId, Progress, RECORD_BYTES};

/// The body is split into frames of one TLS record each. The HTTP client queues 16 frames even if it cannot send any,
/// so only bytes beyond these show progress.
const BUFFERED_BYTES: u64 = 16 * RECORD_BYTES;
/// The minimum time between two progress reports, so that a burst of frames causes only one.
const REPORT_INTERVAL: Duration = Duration::from_millis(1);

impl Driver {
    /// Adds the body to an attempt's request, so that its progress is followed.
    pub fn with_upload(self: &Arc<Self>, request: RequestBuilder, id: ExchangeId, bytes: Bytes) -> RequestBuilder {
        let request = request.header(UPLOAD_ID, id);
        if bytes.len() as u64 <= BUFFERED_BYTES {
            return request.body(bytes);
        }
        let body = TrackedBody { remaining: bytes, accepted_bytes: 0, next_report_at: now(), driver: self.clone(), id };
        request.body(reqwest::Body::wrap(body))
    }
}

struct TrackedBody {
    remaining: Bytes,
    accepted_bytes: u64,
    next_report_at: MonotonicTime,
    driver: Arc<Driver>,
    id: ExchangeId,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame_length = self.remaining.len().min(RECORD_BYTES as usize);
        self.accepted_bytes += frame_length as u64;
        if self.accepted_bytes > BUFFERED_BYTES && now() >= self.next_report_at {
            self.next_report_at = now() + REPORT_INTERVAL;
            self.driver.step(ClientInput::Progress(self.id, Progress::Buffered));
        }
        if frame_length == 0 {
            return Poll::Ready(None);
        }
        let chunk = self.remaining.split_to(frame_length);
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining.len() as u64)
    }
}
