//! A request body that reports how much of it the connection has accepted.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use super::monitor::LivenessMonitor;
use super::transfers::{BUFFERED_BYTES, TransferId, TransferInput};

/// The unit of progress.
const FRAME_BYTES: usize = 16 << 10;

pub(super) fn upload_body(monitor: &LivenessMonitor, id: TransferId, bytes: Bytes) -> reqwest::Body {
    if bytes.len() as u64 <= BUFFERED_BYTES {
        return bytes.into();
    }
    reqwest::Body::wrap(TrackedBody { remaining: bytes, accepted: 0, monitor: monitor.clone(), id })
}

struct TrackedBody {
    remaining: Bytes,
    accepted: u64,
    monitor: LivenessMonitor,
    id: TransferId,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let length = self.remaining.len().min(FRAME_BYTES);
        self.accepted += length as u64;
        if self.accepted > BUFFERED_BYTES {
            self.monitor.step(TransferInput::Buffered(self.id, self.accepted));
        }
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.remaining.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining.len() as u64)
    }
}
