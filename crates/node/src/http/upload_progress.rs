//! Counts the received bytes of open uploads, so that a client can distinguish a slow upload from a stalled one.
//!
//! The client gives each upload an ID in a header. It then lists the IDs in a separate request, a *probe*, and the
//! response reports how many bytes of each upload have arrived.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use actix_web::error::PayloadError;
use actix_web::{HttpRequest, web};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use image_cloud_protocol::upload_progress::{MAX_QUERIED_UPLOADS, UPLOAD_ID, UploadReport, UploadTimeLimits};
use parking_lot::Mutex;

/// The uploads of one listener. An entry lasts as long as its request, so the connection limit bounds their number.
pub struct OpenUploads {
    /// The number of received bytes, by upload ID.
    counters: Mutex<BTreeMap<u64, Arc<AtomicU64>>>,
    limits: UploadTimeLimits,
}

impl OpenUploads {
    pub fn new(upload_time: Duration, connection_time: Duration) -> OpenUploads {
        let limits = UploadTimeLimits {
            upload_ms: upload_time.as_millis() as u64,
            connection_ms: connection_time.as_millis() as u64,
        };
        OpenUploads { counters: Mutex::default(), limits }
    }

    /// Returns `None` if `id` is not the ID of an open upload.
    fn received_bytes(&self, id: &str) -> Option<u64> {
        let id: u64 = id.trim().parse().ok()?;
        let counters = self.counters.lock();
        let counter = counters.get(&id)?;
        Some(counter.load(Ordering::Relaxed))
    }
}

/// Counts the bytes of one upload. Probes can see the upload until the counter is dropped.
pub struct UploadCounter {
    /// The table in which the upload is registered, and its ID there.
    registration: Option<(web::Data<OpenUploads>, u64)>,
    received_bytes: Arc<AtomicU64>,
}

impl UploadCounter {
    /// Registers the upload of `request`. A request without a valid ID is not reported.
    pub fn new(request: &HttpRequest) -> UploadCounter {
        let mut counter = UploadCounter { registration: None, received_bytes: Arc::default() };
        if let Some(id) = upload_id(request)
            && let Some(uploads) = request.app_data::<web::Data<OpenUploads>>()
        {
            uploads.counters.lock().insert(id, Arc::clone(&counter.received_bytes));
            counter.registration = Some((uploads.clone(), id));
        }
        counter
    }

    /// Wraps `body`, so that each chunk is counted as it is read.
    pub fn count(&self, body: web::Payload) -> impl UploadBody {
        body.inspect_ok(|chunk| {
            self.received_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        })
    }
}

impl Drop for UploadCounter {
    fn drop(&mut self) {
        if let Some((uploads, id)) = &self.registration {
            uploads.counters.lock().remove(id);
        }
    }
}

/// A request body as a stream of chunks.
pub trait UploadBody: Stream<Item = Result<Bytes, PayloadError>> + Unpin {}

impl<T: Stream<Item = Result<Bytes, PayloadError>> + Unpin> UploadBody for T {}

/// Returns the report for the uploads that a probe lists, as JSON.
pub fn report(probe: &HttpRequest) -> Option<String> {
    let id_list = probe.headers().get(UPLOAD_ID)?.to_str().ok()?;
    let uploads = probe.app_data::<web::Data<OpenUploads>>()?;
    let ids = id_list.split(',').take(MAX_QUERIED_UPLOADS);
    let received: Vec<Option<u64>> = ids.map(|id| uploads.received_bytes(id)).collect();

    // Anyone can send a probe without credentials, so reveal the time limits only to a client with an open upload.
    let has_open_upload = received.iter().any(Option::is_some);
    let limits = if has_open_upload { Some(uploads.limits) } else { None };
    serde_json::to_string(&UploadReport { received, limits }).ok()
}

fn upload_id(request: &HttpRequest) -> Option<u64> {
    let text = request.headers().get(UPLOAD_ID)?.to_str().ok()?;
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use actix_web::test::TestRequest;

    use super::*;

    #[test]
    fn probe_reports_open_uploads_in_the_requested_order() {
        let uploads = web::Data::new(OpenUploads::new(Duration::from_secs(2), Duration::from_secs(3)));
        let request = |ids: &str| {
            TestRequest::default().app_data(uploads.clone()).insert_header((UPLOAD_ID, ids)).to_http_request()
        };
        let probe = |ids: &str| serde_json::from_str::<UploadReport>(&report(&request(ids)).unwrap()).unwrap();
        let first = UploadCounter::new(&request("7"));
        let second = UploadCounter::new(&request("8"));
        first.received_bytes.store(100, Ordering::Relaxed);
        second.received_bytes.store(250, Ordering::Relaxed);

        let limits = Some(UploadTimeLimits { upload_ms: 2_000, connection_ms: 3_000 });
        assert_eq!(probe("8,9, 7"), UploadReport { received: vec![Some(250), None, Some(100)], limits });
        drop(first);
        assert_eq!(probe("7"), UploadReport { received: vec![None], limits: None });
        assert_eq!(probe("8").received, [Some(250)]);
    }
}
