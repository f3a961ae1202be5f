//! Counts and times the requests of programs and people, for `/metrics`.

use std::time::Duration;

use actix_web::dev::ServiceRequest;
use actix_web::http::{Method, StatusCode};
use image_cloud_base::protocol::{job, kv, sharing};
use prometheus::core::Collector;
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts};

/// The upper ends of the times that are told apart, in seconds.
const TIMES: [f64; 11] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0];

/// What a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Read,
    Write,
    /// A view, or another change of the rights to a picture.
    Rights,
    /// A picture to be locked or labelled.
    Image,
}

const KINDS: [(Kind, &str); 4] =
    [(Kind::Read, "read"), (Kind::Write, "write"), (Kind::Rights, "rights"), (Kind::Image, "image")];

const RESULTS: [&str; 3] = ["done", "refused", "failed"];

impl Kind {
    /// None for requests that are not counted.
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

/// The counters of a node. All threads of its server share them.
pub struct Measured {
    times: HistogramVec,
    results: IntCounterVec,
    /// The same, found by kind and result without a look at their names.
    of_kinds: Vec<(Histogram, [IntCounter; 3])>,
}

impl Measured {
    /// # Errors
    /// The library refuses a name.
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
