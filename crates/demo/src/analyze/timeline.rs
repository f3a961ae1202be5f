//! Puts all requests of a run on one time axis, including those of the warm-up and those that failed, and finds the
//! period in which the load was at its full size.
//!
//! An open loop sends requests on a schedule, at a target rate. In a closed loop, each client waits for a response
//! before it sends again.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::load::request_record::{LoadRequestOutcome, LoadRequestRecord};
use crate::record::manifest::RunManifest;
use crate::record::request_csv::RequestSource;

/// A closed loop is under full load with this fraction of its peak number of clients.
const FULL_LOAD_FRACTION: f64 = 0.9;

/// The shortest period of full load, in seconds.
const MIN_FULL_LOAD_S: f64 = 1.0;

/// Returns the requests in order of completion. Times count from the end of the warm-up, and earlier ones are zero.
///
/// A warm-up request can complete after the warm-up. Measured requests are stored only once their responses have been
/// verified, but warm-up requests are stored immediately, and can appear too early. This function restores the order.
pub(super) fn requests_in_order(
    requests: &dyn RequestSource,
    warm_up: Duration,
) -> impl Iterator<Item = LoadRequestRecord> {
    let is_unsent_warm_up = |row: &LoadRequestRecord| row.is_warm_up && row.outcome == LoadRequestOutcome::NotSent;
    let mut rows = requests.rows().filter(move |row| !is_unsent_warm_up(row)).enumerate().peekable();
    // Ordered by completion time, and then by stored position.
    let mut held_back = BTreeMap::new();
    std::iter::from_fn(move || {
        // Consume the warm-up rows up to the next measured row. Their stored times count from the start of the warm-up.
        // A row that completed within the warm-up is returned immediately, and any other is held back.
        while let Some((position, mut row)) = rows.next_if(|(_, row)| row.is_warm_up) {
            row.intended = row.intended.saturating_sub(warm_up);
            row.sent = row.sent.saturating_sub(warm_up);
            row.finished = row.finished.saturating_sub(warm_up);
            if !ends_after_warm_up(&row) {
                return Some(row);
            }
            held_back.insert((row.finished, position), row);
        }

        // Return whichever completed first: the earliest held-back row, or the next measured row.
        let next_measured = rows.peek().map(|(_, row)| row);
        if let Some(earliest_held) = held_back.first_entry() {
            let is_held_row_first = next_measured.is_none_or(|row| earliest_held.get().finished <= row.finished);
            if is_held_row_first {
                return Some(earliest_held.remove());
            }
        }
        rows.next().map(|(_, row)| row)
    })
}

/// Whether a request from [`requests_in_order`] ended after the warm-up.
pub(super) fn ends_after_warm_up(record: &LoadRequestRecord) -> bool {
    // `requests_in_order` has turned every time within the warm-up into zero.
    let ended_during_warm_up = record.is_warm_up && record.finished.is_zero();
    !ended_during_warm_up
}

/// The load that the clients actually generated, which can differ from the requested load.
#[derive(Default)]
pub(super) struct OfferedLoad {
    clients: BTreeMap<u32, ClientActivity>,
    last_scheduled_send: Duration,
    pub total_service_time: Duration,
    /// Retries of measured requests only.
    pub retries: u64,
}

struct ClientActivity {
    first_send: Duration,
    last_result: Duration,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ClientChange {
    Start,
    End,
}

impl OfferedLoad {
    pub fn add(&mut self, record: &LoadRequestRecord) {
        let first_activity = ClientActivity { first_send: record.sent, last_result: record.finished };
        let client = self.clients.entry(record.client).or_insert(first_activity);
        client.last_result = record.finished;

        self.last_scheduled_send = self.last_scheduled_send.max(record.intended);
        self.total_service_time += record.service_time();
        if !record.is_warm_up {
            // Every attempt after the first is a retry.
            self.retries += record.attempts.len().saturating_sub(1) as u64;
        }
    }

    /// Returns each time at which a client starts or ends, with the number of running clients including that one.
    fn client_counts(&self) -> Vec<(f64, u32)> {
        let mut changes = Vec::new();
        for client in self.clients.values() {
            changes.push((client.first_send, ClientChange::Start));
            changes.push((client.last_result, ClientChange::End));
        }
        // Sort by time. At equal times, starts come first.
        changes.sort_unstable();

        let mut counts = Vec::new();
        let mut running = 0_u32;
        for (at, change) in changes {
            match change {
                ClientChange::Start => {
                    running += 1;
                    counts.push((at.as_secs_f64(), running));
                }
                ClientChange::End => {
                    running = running.saturating_sub(1);
                    let including_ended_client = running + 1;
                    counts.push((at.as_secs_f64(), including_ended_client));
                }
            }
        }
        counts
    }

    /// Returns the largest number of clients that ran together.
    pub fn peak_clients(&self) -> u32 {
        self.client_counts().into_iter().map(|(_, count)| count).max().unwrap_or(0)
    }

    /// Returns the period in which nearly all clients ran, or in which an open loop had its full rate, in seconds.
    pub fn full_load_period(&self, manifest: &RunManifest, end_s: f64) -> (f64, f64) {
        let (mut from_s, mut until_s) = match manifest.run.rate {
            Some(_) => (manifest.conditions.ramp_end_s(), self.last_scheduled_send.as_secs_f64()),
            None => self.period_near_peak(end_s),
        };
        // End late enough to leave room for the minimum length, but not after the run.
        until_s = until_s.max(MIN_FULL_LOAD_S);
        until_s = until_s.min(end_s);
        // Start early enough to reach the minimum length, but not before the run.
        from_s = from_s.min(until_s - MIN_FULL_LOAD_S);
        from_s = from_s.max(0.0);
        (from_s, until_s)
    }

    /// Returns the first and the last time at which nearly the peak number of clients ran.
    fn period_near_peak(&self, end_s: f64) -> (f64, f64) {
        let min_clients = FULL_LOAD_FRACTION * f64::from(self.peak_clients());
        let mut from_s = end_s;
        let mut until_s = 0.0;
        for (at_s, count) in self.client_counts() {
            if f64::from(count) >= min_clients {
                from_s = from_s.min(at_s);
                until_s = at_s;
            }
        }
        (from_s, until_s)
    }
}
