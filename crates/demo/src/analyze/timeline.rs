//! Puts all requests of a run on one time axis, including those of the warm-up and those that failed.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::load::request_record::{LoadRequestOutcome, LoadRequestRecord};
use crate::record::manifest::RunManifest;
use crate::record::request_csv::RequestSource;

/// A closed loop is under full load with this fraction of its peak number of clients.
const FULL_LOAD: f64 = 0.9;

/// The shortest period of full load, in seconds.
const MIN_FULL_LOAD_S: f64 = 1.0;

/// Returns the requests in order of completion. Times count from the end of the warm-up, and earlier ones are zero.
pub(super) fn timeline(requests: &dyn RequestSource, warm_up: Duration) -> impl Iterator<Item = LoadRequestRecord> {
    let is_relevant = |row: &LoadRequestRecord| !row.is_warm_up || row.outcome != LoadRequestOutcome::NotSent;
    // The warm-up's rows are not held back for verification, so they are stored too early.
    let (mut rows, mut early) = (requests.rows().filter(is_relevant).zip(0_u64..).peekable(), BTreeMap::new());
    std::iter::from_fn(move || {
        while let Some((mut row, number)) = rows.next_if(|(row, _)| row.is_warm_up) {
            [row.intended, row.sent, row.finished] =
                [row.intended, row.sent, row.finished].map(|time| time.saturating_sub(warm_up));
            if row.finished.is_zero() {
                return Some(row);
            }
            early.insert((row.finished, number), row);
        }
        let next = rows.peek().map_or(Duration::MAX, |(row, _)| row.finished);
        let due = early.first_entry().filter(|entry| entry.key().0 <= next);
        due.map(|entry| entry.remove()).or_else(|| Some(rows.next()?.0))
    })
}

/// Whether a request of the timeline ended after the warm-up.
pub(super) fn ends_in_run(record: &LoadRequestRecord) -> bool {
    !record.is_warm_up || !record.finished.is_zero()
}

/// The load that really ran.
#[derive(Default)]
pub(super) struct OfferedLoad {
    /// Each client's first send and last result.
    clients: BTreeMap<u32, (Duration, Duration)>,
    last_send: Duration,
    /// The sum of the service times.
    pub in_flight: Duration,
    pub responses: u64,
    pub retries: u64,
}

impl OfferedLoad {
    pub fn add(&mut self, record: &LoadRequestRecord) {
        self.clients.entry(record.client).or_insert((record.sent, record.finished)).1 = record.finished;
        self.last_send = self.last_send.max(record.intended);
        self.in_flight += record.service_time();
        self.retries += if record.is_warm_up { 0 } else { record.attempts.len().saturating_sub(1) as u64 };
        self.responses += u64::from(record.successful_node().is_some());
    }

    /// Returns each time at which a client starts or ends, with the number of clients that ran just before or after it.
    fn client_counts(&self) -> impl Iterator<Item = (f64, u32)> {
        let mut changes: Vec<_> =
            self.clients.values().flat_map(|(from, until)| [(*from, false), (*until, true)]).collect();
        changes.sort_unstable();
        changes.into_iter().scan(0_u32, |count, (at, is_end)| {
            *count = if is_end { count.saturating_sub(1) } else { *count + 1 };
            Some((at.as_secs_f64(), *count + u32::from(is_end)))
        })
    }

    /// Returns the largest number of clients that ran together.
    pub fn peak_clients(&self) -> u32 {
        self.client_counts().map(|(_, count)| count).max().unwrap_or(0)
    }

    /// Returns the period in which nearly all clients ran, or in which an open loop had its full rate, in seconds.
    pub fn full_load(&self, manifest: &RunManifest, end_s: f64) -> (f64, f64) {
        let enough = FULL_LOAD * f64::from(self.peak_clients());
        let times = self.client_counts().filter(|(_, count)| f64::from(*count) >= enough);
        let (from_s, until_s) = match manifest.run.rate {
            Some(_) => (manifest.conditions.ramp_end_s(), self.last_send.as_secs_f64()),
            None => times.fold((end_s, 0.0), |(from_s, _), (at_s, _)| (from_s.min(at_s), at_s)),
        };
        let until_s = until_s.max(MIN_FULL_LOAD_S).min(end_s);
        (from_s.min(until_s - MIN_FULL_LOAD_S).max(0.0), until_s)
    }
}
