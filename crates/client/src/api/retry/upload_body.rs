//! A request body that reports its progress as a sign of life, because probes queue behind it on a slow uplink.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use image_cloud_base::time::{MonotonicTime, now};
use parking_lot::Mutex;

use super::monitor::LivenessMonitor;
use super::silence_detector::NodeUrl;

/// The unit of progress.
const FRAME_BYTES: usize = 16 << 10;

/// The HTTP client buffers this much immediately, so a smaller body shows no progress.
const MIN_TRACKED_BYTES: usize = 16 * FRAME_BYTES;

/// Progress counts only after this time, because even a hung node's kernel accepts the first bytes.
const BUFFER_FILL_WINDOW: Duration = Duration::from_millis(100);

/// When any of a call's request bodies last moved. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct UploadProgress(Arc<Mutex<MonotonicTime>>);

impl UploadProgress {
    pub fn last_moved_at(&self) -> MonotonicTime {
        *self.0.lock()
    }
}

/// Returns the body for an upload to the node at `url`.
pub(crate) fn upload_body(
    monitor: &LivenessMonitor,
    url: &NodeUrl,
    bytes: Bytes,
    progress: UploadProgress,
) -> reqwest::Body {
    if bytes.len() <= MIN_TRACKED_BYTES {
        return bytes.into();
    }
    reqwest::Body::wrap(TrackedBody {
        remaining: bytes,
        started_at: None,
        monitor: monitor.clone(),
        url: url.clone(),
        progress,
    })
}

struct TrackedBody {
    remaining: Bytes,
    started_at: Option<MonotonicTime>,
    monitor: LivenessMonitor,
    url: NodeUrl,
    progress: UploadProgress,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let now = now();
        if now.since(*self.started_at.get_or_insert(now)) >= BUFFER_FILL_WINDOW {
            self.monitor.record_activity(&self.url);
            *self.progress.0.lock() = now;
        }
        let length = self.remaining.len().min(FRAME_BYTES);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.remaining.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining.len() as u64)
    }
}
