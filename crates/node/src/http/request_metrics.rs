//! Request counters and latency histograms for `/metrics`.

use std::time::Duration;

use actix_web::dev::ServiceRequest;
use actix_web::http::{Method, StatusCode};
use image_cloud_base::protocol::{job, kv, sharing};
use prometheus::core::Collector;
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts};

/// Upper bounds of the histogram buckets, in seconds.
const TIMES: [f64; 11] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0];

/// The value of the `kind` metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Read,
    Write,
    /// A view, or another change to an image's rights.
    Rights,
    /// A seal or label job.
    Image,
}

const KINDS: [(Kind, &str); 4] =
    [(Kind::Read, "read"), (Kind::Write, "write"), (Kind::Rights, "rights"), (Kind::Image, "image")];

const RESULTS: [&str; 3] = ["done", "refused", "failed"];

impl Kind {
    /// Returns the kind of a request, or `None` if it is not measured.
    pub fn of(request: &ServiceRequest) -> Option<Kind> {
        let path = request.match_info().as_str();
        if path.starts_with(kv::route::KV) {
            return Some(if request.method() == Method::GET { Kind::Read } else { Kind::Write });
        }
        match path {
            sharing::route::RIGHTS => Some(Kind::Rights),
            job::route::SEAL | job::route::LABEL => Some(Kind::Image),
            _ => None,
        }
    }
}

/// A node's request metrics, shared by all server threads.
pub struct Measured {
    times: HistogramVec,
    results: IntCounterVec,
    /// Cached metric handles, indexed by kind and result to avoid label lookups.
    of_kinds: Vec<(Histogram, [IntCounter; 3])>,
}

impl Measured {
    pub fn new() -> prometheus::Result<Measured> {
        let times = HistogramOpts::new("image_cloud_request_seconds", "Time from a request's head to its answer's.");
        let times = HistogramVec::new(times.buckets(TIMES.to_vec()), &["kind"])?;
        let results = Opts::new("image_cloud_requests_total", "Requests by what came of them: 2xx, 4xx or 5xx.");
        let results = IntCounterVec::new(results, &["kind", "result"])?;
        let of_kind = |(_, kind): &(Kind, &str)| {
            let counters = RESULTS.map(|result| results.with_label_values(&[*kind, result]));
            (times.with_label_values(&[*kind]), counters)
        };
        let of_kinds = KINDS.iter().map(of_kind).collect();
        Ok(Measured { times, results, of_kinds })
    }

    pub fn note(&self, kind: Kind, took: Duration, status: StatusCode) {
        let Some((times, results)) = self.of_kinds.get(kind as usize) else { return };
        times.observe(took.as_secs_f64());
        results[if status.is_server_error() { 2 } else { usize::from(status.is_client_error()) }].inc();
    }

    pub fn collectors(&self) -> [Box<dyn Collector>; 2] {
        [Box::new(self.times.clone()), Box::new(self.results.clone())]
    }
}
