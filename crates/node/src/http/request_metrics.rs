//! Request counters and latency histograms for `/metrics`.

use std::time::Duration;

use actix_web::dev::ServiceRequest;
use actix_web::http::StatusCode;
use image_cloud_base::protocol::{job, kv, sharing_api};
use prometheus::core::Collector;
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts};

/// Upper bounds of the histogram buckets, in seconds.
const LATENCY_BUCKETS: [f64; 11] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0];

/// The value of the `kind` metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestMetricLabel {
    Read,
    Write,
    /// A view, or another change to an image's rights.
    Rights,
    /// A seal or label job.
    Image,
}

const KIND_LABELS: [(RequestMetricLabel, &str); 4] = [
    (RequestMetricLabel::Read, "read"),
    (RequestMetricLabel::Write, "write"),
    (RequestMetricLabel::Rights, "rights"),
    (RequestMetricLabel::Image, "image"),
];

const RESULT_LABELS: [&str; 3] = ["done", "refused", "failed"];

impl RequestMetricLabel {
    /// Returns the kind of a request, or `None` if it is not measured.
    pub fn classify(request: &ServiceRequest) -> Option<RequestMetricLabel> {
        let path = request.match_info().as_str();
        if path.starts_with(kv::route::KV) {
            return Some(if request.method().is_safe() { RequestMetricLabel::Read } else { RequestMetricLabel::Write });
        }
        match path {
            sharing_api::route::RIGHTS => Some(RequestMetricLabel::Rights),
            job::route::SEAL | job::route::LABEL => Some(RequestMetricLabel::Image),
            _ => None,
        }
    }
}

/// A node's request metrics, shared by all server threads.
pub struct RequestMetrics {
    latency: HistogramVec,
    results: IntCounterVec,
    /// Cached metric handles, indexed by kind and result to avoid label lookups.
    by_kind: Vec<(Histogram, [IntCounter; 3])>,
}

impl RequestMetrics {
    pub fn new() -> prometheus::Result<RequestMetrics> {
        let latency = HistogramOpts::new(
            "image_cloud_request_seconds",
            "Latency from request headers to response headers, in seconds.",
        );
        let latency = HistogramVec::new(latency.buckets(LATENCY_BUCKETS.to_vec()), &["kind"])?;
        let results = Opts::new("image_cloud_requests_total", "Number of requests by result: 2xx, 4xx or 5xx.");
        let results = IntCounterVec::new(results, &["kind", "result"])?;
        let handles_for = |(_, kind): &(RequestMetricLabel, &str)| {
            let counters = RESULT_LABELS.map(|result| results.with_label_values(&[*kind, result]));
            (latency.with_label_values(&[*kind]), counters)
        };
        let by_kind = KIND_LABELS.iter().map(handles_for).collect();
        Ok(RequestMetrics { latency, results, by_kind })
    }

    pub fn record(&self, kind: RequestMetricLabel, elapsed: Duration, status: StatusCode) {
        let Some((latency, results)) = self.by_kind.get(kind as usize) else { return };
        latency.observe(elapsed.as_secs_f64());
        results[if status.is_server_error() { 2 } else { usize::from(status.is_client_error()) }].inc();
    }

    pub fn collectors(&self) -> [Box<dyn Collector>; 2] {
        [Box::new(self.latency.clone()), Box::new(self.results.clone())]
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
}
