//! Request counters and latency histograms for `/metrics`.

use std::time::Duration;

use actix_web::dev::ServiceRequest;
use actix_web::http::StatusCode;
use image_cloud_protocol::job::ImageJobKind;
use image_cloud_protocol::{job, kv, sharing_api};
use prometheus::core::Collector;
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts};

/// Upper bounds of the histogram buckets, in seconds.
const LATENCY_BUCKETS: [f64; 11] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0];

/// The value of the `kind` metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestMetricLabel {
    Read,
    Write,
    /// A request to view an image or to change its permissions.
    Rights,
    /// A job that encrypts (seals) or labels an image.
    Image,
}

impl RequestMetricLabel {
    /// Returns the kind of a request, or `None` if it is not measured.
    pub fn classify(request: &ServiceRequest) -> Option<RequestMetricLabel> {
        let path = request.match_info().as_str();
        if path.starts_with(kv::route::KV) {
            return Some(if request.method().is_safe() { RequestMetricLabel::Read } else { RequestMetricLabel::Write });
        }
        if path == sharing_api::route::RIGHTS {
            return Some(RequestMetricLabel::Rights);
        }
        let is_job = ImageJobKind::ALL.iter().any(|kind| path == job_path(*kind));
        is_job.then_some(RequestMetricLabel::Image)
    }
}

fn job_path(kind: ImageJobKind) -> &'static str {
    match kind {
        ImageJobKind::Seal => job::route::SEAL,
        ImageJobKind::Label => job::route::LABEL,
    }
}

/// A node's request metrics, shared by all server threads.
pub struct RequestMetrics {
    latency: HistogramVec,
    results: IntCounterVec,
    read: KindMetrics,
    write: KindMetrics,
    rights: KindMetrics,
    image: KindMetrics,
}

impl RequestMetrics {
    pub fn new() -> prometheus::Result<RequestMetrics> {
        let latency_options = HistogramOpts::new(
            "image_cloud_request_seconds",
            "Latency from request headers to response headers, in seconds.",
        );
        let latency = HistogramVec::new(latency_options.buckets(LATENCY_BUCKETS.to_vec()), &["kind"])?;
        let result_options = Opts::new("image_cloud_requests_total", "Number of requests by result: 2xx, 4xx or 5xx.");
        let results = IntCounterVec::new(result_options, &["kind", "result"])?;
        Ok(RequestMetrics {
            read: KindMetrics::new("read", &latency, &results),
            write: KindMetrics::new("write", &latency, &results),
            rights: KindMetrics::new("rights", &latency, &results),
            image: KindMetrics::new("image", &latency, &results),
            latency,
            results,
        })
    }

    pub fn record(&self, kind: RequestMetricLabel, elapsed: Duration, status: StatusCode) {
        let metrics = match kind {
            RequestMetricLabel::Read => &self.read,
            RequestMetricLabel::Write => &self.write,
            RequestMetricLabel::Rights => &self.rights,
            RequestMetricLabel::Image => &self.image,
        };
        metrics.latency.observe(elapsed.as_secs_f64());
        if status.is_server_error() {
            metrics.server_errors.inc();
        } else if status.is_client_error() {
            metrics.client_errors.inc();
        } else {
            metrics.successes.inc();
        }
    }

    pub fn collectors(&self) -> [Box<dyn Collector>; 2] {
        [Box::new(self.latency.clone()), Box::new(self.results.clone())]
    }
}

/// The metrics of one kind of request. Holding these handles avoids a label lookup per request.
struct KindMetrics {
    successes: IntCounter,
    client_errors: IntCounter,
    server_errors: IntCounter,
    latency: Histogram,
}

impl KindMetrics {
    fn new(kind: &str, latency: &HistogramVec, results: &IntCounterVec) -> KindMetrics {
        KindMetrics {
            successes: results.with_label_values(&[kind, "done"]),
            client_errors: results.with_label_values(&[kind, "refused"]),
            server_errors: results.with_label_values(&[kind, "failed"]),
            latency: latency.with_label_values(&[kind]),
        }
    }
}

#[cfg(test)]
mod tests {
    use actix_web::http::Method;
    use actix_web::test::TestRequest;

    use super::*;

    #[test]
    fn head_is_a_read() {
        let classify = |method| {
            let request = TestRequest::with_uri("/api/v1/kv/color").method(method).to_srv_request();
            RequestMetricLabel::classify(&request)
        };
        assert_eq!(classify(Method::HEAD), Some(RequestMetricLabel::Read));
        assert_eq!(classify(Method::PUT), Some(RequestMetricLabel::Write));
    }

    #[test]
    fn jobs_and_permissions_have_their_own_labels() {
        for (path, label) in [
            (job::route::SEAL, Some(RequestMetricLabel::Image)),
            (job::route::LABEL, Some(RequestMetricLabel::Image)),
            (sharing_api::route::RIGHTS, Some(RequestMetricLabel::Rights)),
            (job::route::STATUS, None),
        ] {
            assert_eq!(RequestMetricLabel::classify(&TestRequest::with_uri(path).to_srv_request()), label, "{path}");
        }
    }

    #[test]
    fn requests_are_counted_by_kind_and_result() {
        let metrics = RequestMetrics::new().unwrap();
        for (label, kind) in [
            (RequestMetricLabel::Read, "read"),
            (RequestMetricLabel::Write, "write"),
            (RequestMetricLabel::Rights, "rights"),
            (RequestMetricLabel::Image, "image"),
        ] {
            for status in [200, 200, 202, 404, 409, 503] {
                metrics.record(label, Duration::from_millis(250), StatusCode::from_u16(status).unwrap());
            }
            let count = |result: &str| metrics.results.with_label_values(&[kind, result]).get();
            assert_eq!(["done", "refused", "failed"].map(count), [3, 2, 1], "{kind}");
            assert_eq!(metrics.latency.with_label_values(&[kind]).get_sample_sum(), 1.5, "{kind}");
        }
    }
}
