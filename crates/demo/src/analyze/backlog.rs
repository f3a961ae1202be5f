//! Measures whether the open requests of an open loop pile up, and how fast the cluster works them off.

use std::collections::VecDeque;
use std::time::Duration;

use super::comparison::student_t;
use super::report::Backlog;
use crate::load::request_record::LoadRequestRecord;

/// Consecutive latencies are correlated, but the means of a few long batches hardly are.
const BATCHES: usize = 8;
/// The accepted chance of mistaking noise for growth.
const ERROR_PROBABILITY: f64 = 0.01;
/// The same chance, in standard deviations.
const ERROR_DEVIATIONS: f64 = 2.58;
/// This many requests give the capacity within about 1%, and bound the memory.
const MAX_REQUESTS: usize = 100_000;

#[derive(Default)]
pub(super) struct BacklogMeter {
    period: (f64, f64),
    longest_work: Duration,
    /// The number of requests that were due in each part of the period, and the sums of their due times and latencies.
    batches: [[f64; 3]; BATCHES],
    /// When the latest requests were due, when they completed, and their time outside a node's queue.
    latest: VecDeque<[f64; 3]>,
}

impl BacklogMeter {
    /// `period` is the time at the full rate, in seconds.
    pub fn new(period: (f64, f64)) -> BacklogMeter {
        BacklogMeter { period, ..BacklogMeter::default() }
    }

    /// Adds a successful request. Requests must be in order of completion.
    pub fn add(&mut self, record: &LoadRequestRecord) {
        let ((from, until), [due, done]) = (self.period, [record.intended, record.finished].map(|at| at.as_secs_f64()));
        if due >= from && !record.is_warm_up {
            let batch = &mut self.batches[(((due - from) / (until - from) * BATCHES as f64) as usize).min(BATCHES - 1)];
            *batch = [batch[0] + 1.0, batch[1] + due, batch[2] + done - due];
        }
        if self.latest.len() == MAX_REQUESTS {
            self.latest.pop_front();
        }
        self.longest_work = self.longest_work.max(record.times.unwrap_or_default().work);
        let job_time = record.times.map_or(record.service_time(), |times| times.transfer + times.work);
        self.latest.push_back([due, done, job_time.as_secs_f64()]);
    }

    /// Returns `None` if there were too few requests.
    pub fn finish(&self, has_random_arrivals: bool) -> Option<Backlog> {
        let ((growth, growth_error), (rate, completions)) = (self.growth()?, self.busy_rate());
        let job_times = self.latest.iter().map(|[.., job_time]| *job_time);
        let job_time = mean(job_times.clone()).max(1e-6);
        let variation = mean(job_times.map(|time| (time / job_time - 1.0).powi(2))).sqrt();
        let error = ERROR_DEVIATIONS * variation.max(f64::from(has_random_arrivals)) / completions.max(1.0).sqrt();
        let job_times = (self.period.1 - self.period.0) / job_time;
        Some(Backlog {
            growth,
            growth_error,
            min_busy_rate: rate * (-error).exp(),
            job_times,
            longest_work_s: self.longest_work.as_secs_f64(),
        })
    }

    /// Returns the slope of the latency over time and its error, by least squares. In an overload, that slope is the
    /// fraction by which the rate exceeds the capacity.
    fn growth(&self) -> Option<(f64, f64)> {
        let points = self.batches.iter().filter(|[count, ..]| *count > 0.0).map(|[count, x, y]| (x / count, y / count));
        let freedom = Some(points.clone().count() as f64 - 2.0).filter(|freedom| *freedom > 0.0)?;
        let center = (mean(points.clone().map(|(x, _)| x)), mean(points.clone().map(|(_, y)| y)));
        let points = points.map(|(x, y)| (x - center.0, y - center.1));
        let variance = mean(points.clone().map(|(x, _)| x * x));
        let slope = mean(points.clone().map(|(x, y)| x * y)) / variance;
        let residual = mean(points.map(|(x, y)| (y - slope * x).powi(2)));
        Some((slope, student_t(ERROR_PROBABILITY, freedom) * (residual / variance / freedom).sqrt()))
    }

    /// Returns the throughput while at least the average number of requests were open, and the completions in that time.
    /// Unlike the overall throughput, it shows spare capacity, whichever resource is the limit.
    fn busy_rate(&self) -> (f64, f64) {
        let (from, until) = (self.latest.front().map_or(0.0, |[_, done, _]| done.max(self.period.0)), self.period.1);
        let mut changes: Vec<(f64, f64)> =
            self.latest.iter().flat_map(|[due, done, _]| [(*due, 1.0), (*done, -1.0)]).collect();
        changes.sort_by(|left, right| left.0.total_cmp(&right.0));
        // The number of open requests between two changes, that time, and whether a completion ended it.
        let steps = changes.windows(2).scan(0.0, |open, pair| {
            *open += pair[0].1;
            let (end, change) = pair[1];
            Some((*open, (end.min(until) - pair[0].0.max(from)).max(0.0), change < 0.0 && from < end && end <= until))
        });
        // The factor absorbs rounding, in case the number never changes.
        let average = 0.999 * steps.clone().map(|(open, time, _)| open * time).sum::<f64>() / (until - from);
        let busy = steps.filter(|(open, ..)| *open >= average);
        let completions = busy.clone().filter(|(.., is_completion)| *is_completion).count() as f64;
        (completions / busy.map(|(_, time, _)| time).sum::<f64>().max(1e-6), completions)
    }
}

fn mean(values: impl Iterator<Item = f64> + Clone) -> f64 {
    values.clone().sum::<f64>() / values.count() as f64
}
