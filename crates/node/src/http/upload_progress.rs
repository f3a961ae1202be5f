//! Counts the received bytes of open uploads, and reports them to the clients' probes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use actix_web::error::PayloadError;
use actix_web::{HttpRequest, web};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use image_cloud_base::protocol::upload_progress::{MAX_QUERIED_UPLOADS, UPLOAD_ID, UploadReport, UploadTimeLimits};
use parking_lot::Mutex;

/// The uploads of one listener. An entry lasts as long as its request, so the connection limit bounds their number.
pub struct OpenUploads {
    received: Mutex<BTreeMap<u64, Arc<AtomicU64>>>,
    limits: UploadTimeLimits,
}

impl OpenUploads {
    pub fn new(upload_time: Duration, connection_time: Duration) -> OpenUploads {
        let [upload_ms, connection_ms] = [upload_time, connection_time].map(|time| time.as_millis() as u64);
        OpenUploads { received: Mutex::default(), limits: UploadTimeLimits { upload_ms, connection_ms } }
    }
}

/// Keeps an upload visible to probes until it is dropped.
pub struct UploadCounter {
    entry: Option<(web::Data<OpenUploads>, u64)>,
    received: Arc<AtomicU64>,
}

impl UploadCounter {
    /// A request without a valid ID is not reported.
    pub fn new(request: &HttpRequest) -> UploadCounter {
        let id = request.headers().get(UPLOAD_ID).and_then(|id| id.to_str().ok()?.parse().ok());
        let (entry, received) = (request.app_data::<web::Data<OpenUploads>>().cloned().zip(id), Arc::default());
        if let Some((uploads, id)) = &entry {
            uploads.received.lock().insert(*id, Arc::clone(&received));
        }
        UploadCounter { entry, received }
    }

    pub fn count(&self, body: web::Payload) -> impl UploadBody {
        body.inspect_ok(|chunk| _ = self.received.fetch_add(chunk.len() as u64, Ordering::Relaxed))
    }
}

impl Drop for UploadCounter {
    fn drop(&mut self) {
        if let Some((uploads, id)) = &self.entry {
            uploads.received.lock().remove(id);
        }
    }
}

pub trait UploadBody: Stream<Item = Result<Bytes, PayloadError>> + Unpin {}

impl<T: Stream<Item = Result<Bytes, PayloadError>> + Unpin> UploadBody for T {}

/// Returns the report for the uploads that a probe lists, as JSON.
pub fn report(probe: &HttpRequest) -> Option<String> {
    let (ids, uploads) = (probe.headers().get(UPLOAD_ID)?.to_str().ok()?, probe.app_data::<web::Data<OpenUploads>>()?);
    let received = |id: &str| Some(uploads.received.lock().get(&id.trim().parse().ok()?)?.load(Ordering::Relaxed));
    let received: Vec<Option<u64>> = ids.split(',').take(MAX_QUERIED_UPLOADS).map(received).collect();
    let limits = received.iter().any(Option::is_some).then_some(uploads.limits);
    serde_json::to_string(&UploadReport { received, limits }).ok()
}
