//! Measures whether requests pile up in an open loop, which sends on a schedule however slowly the cluster responds.
//!
//! A request is open from when it is due until it completes. Two measurements show an overload: the latency grows over
//! time, and the throughput stays below the target rate even while many requests are open. Times are in seconds.
//!
//! A *job time* is the time that a job needs without queueing: its transfer plus its time on a worker.

use std::collections::VecDeque;
use std::time::Duration;

use super::noise::student_t;
use super::report::Backlog;
use crate::load::request_record::LoadRequestRecord;

/// The period is divided into this many batches. Fitting a line needs independent points: consecutive latencies are
/// correlated, but the mean latencies of long batches hardly are.
const BATCHES: usize = 8;
/// The accepted chance of mistaking noise for growth.
const ERROR_PROBABILITY: f64 = 0.01;
/// The z-score for `ERROR_PROBABILITY`: 99% of a normal distribution is within 2.58 standard deviations of its mean.
const Z_SCORE: f64 = 2.58;
/// Bounds the memory. This many requests are enough to estimate the throughput within about 1%.
const MAX_REQUESTS: usize = 100_000;
/// A lower bound for times that are used as divisors.
const MIN_DIVISOR_S: f64 = 1e-6;

/// Measures the period in which requests were sent at the full rate.
#[derive(Default)]
pub(super) struct BacklogMeter {
    period_start_s: f64,
    period_end_s: f64,
    longest_time_on_worker: Duration,
    batches: [Batch; BATCHES],
    /// The most recently completed requests, at most `MAX_REQUESTS`.
    recent_requests: VecDeque<CompletedRequest>,
}

/// The requests that were due in one of the equal parts of the period.
#[derive(Default)]
struct Batch {
    count: f64,
    due_sum: f64,
    latency_sum: f64,
}

struct CompletedRequest {
    due: f64,
    done: f64,
    job_time_s: f64,
}

/// The slope of the latency over time. In an overload, it is the fraction by which the rate exceeds the capacity:
/// at 105 requests per second and a capacity of 100, the latency grows by 0.05 s per second.
struct Growth {
    slope: f64,
    /// Half the width of the slope's confidence interval.
    error: f64,
}

/// The throughput while the cluster was busy, meaning that at least the average number of requests were open.
///
/// The overall throughput cannot exceed the target rate, so it does not show spare capacity. The busy throughput does:
/// a cluster with spare capacity completes waiting requests faster than new ones arrive.
struct BusyThroughput {
    rate: f64,
    completions: f64,
}

impl BusyThroughput {
    /// Returns the lower end of the rate's confidence interval. `variation` is the standard deviation of the time
    /// between completions, divided by its mean.
    fn rate_lower_bound(&self, variation: f64) -> f64 {
        // The mean of n samples has a relative standard error of `variation / √n`. For example, 10,000 completions
        // with a variation of 1 give the rate to within 2.58 × 1 / 100, or about 2.6%.
        let relative_error = Z_SCORE * variation / self.completions.max(1.0).sqrt();
        // `exp(-error)` is close to `1 - error`, but stays positive for a large error.
        self.rate * (-relative_error).exp()
    }
}

/// A moment at which a request became due or completed.
struct RequestEvent {
    at_s: f64,
    is_completion: bool,
}

/// An interval in which the number of open requests did not change.
struct Interval {
    open_requests: f64,
    /// The length of the part that lies in the measured period.
    length: f64,
    ends_with_completion: bool,
}

impl BacklogMeter {
    /// Creates a meter for the period in which requests were sent at the full rate.
    pub fn new((period_start_s, period_end_s): (f64, f64)) -> BacklogMeter {
        BacklogMeter { period_start_s, period_end_s, ..BacklogMeter::default() }
    }

    /// Adds a successful request. Requests must be in order of completion.
    pub fn add(&mut self, record: &LoadRequestRecord) {
        let due = record.intended.as_secs_f64();
        let done = record.finished.as_secs_f64();
        if due >= self.period_start_s && !record.is_warm_up {
            let progress = (due - self.period_start_s) / (self.period_end_s - self.period_start_s);
            let index = (progress * BATCHES as f64) as usize;
            let batch = &mut self.batches[index.min(BATCHES - 1)];
            batch.count += 1.0;
            batch.due_sum += due;
            batch.latency_sum = batch.latency_sum + done - due;
        }

        // Requests that were due before the period are retained too, because they may still be open during it.
        if self.recent_requests.len() == MAX_REQUESTS {
            self.recent_requests.pop_front();
        }
        self.longest_time_on_worker = self.longest_time_on_worker.max(record.times.unwrap_or_default().work);
        let job_time = match record.times {
            Some(stages) => stages.transfer + stages.work,
            // The wait in the queue is unknown, so use the whole time from sending the request to its response.
            None => record.service_time(),
        };
        self.recent_requests.push_back(CompletedRequest { due, done, job_time_s: job_time.as_secs_f64() });
    }

    /// Returns `None` if there were too few requests.
    pub fn finish(&self, has_random_arrivals: bool) -> Option<Backlog> {
        let growth = self.growth()?;
        let busy = self.busy_throughput();
        let job_times_s = self.recent_requests.iter().map(|request| request.job_time_s);
        let mean_job_time_s = mean(job_times_s.clone()).max(MIN_DIVISOR_S);

        // A variation is a standard deviation divided by the mean. It is 1 for the intervals between random (Poisson)
        // arrivals, and 0 for evenly spaced ones.
        let squared_deviations = job_times_s.map(|time_s| (time_s / mean_job_time_s - 1.0).powi(2));
        let job_variation = mean(squared_deviations).sqrt();
        let arrival_variation = if has_random_arrivals { 1.0 } else { 0.0 };
        // The jobs set the pace of completions while the workers are saturated, and the arrivals set it otherwise.
        // Either may apply, so assume the larger variation, which gives the more cautious bound.
        let variation = job_variation.max(arrival_variation);
        let min_busy_rate = busy.rate_lower_bound(variation);

        let period_in_job_times = (self.period_end_s - self.period_start_s) / mean_job_time_s;
        Some(Backlog {
            growth: growth.slope,
            growth_error: growth.error,
            min_busy_rate,
            // This field is a ratio: a period of 10 s is 50 job times of 0.2 s.
            job_times: period_in_job_times,
            longest_work_s: self.longest_time_on_worker.as_secs_f64(),
        })
    }

    /// Fits a line by least squares. Each batch gives one point: x is its mean due time, and y is its mean latency.
    fn growth(&self) -> Option<Growth> {
        let batches = self.batches.iter().filter(|batch| batch.count > 0.0);
        let points = batches.map(|batch| (batch.due_sum / batch.count, batch.latency_sum / batch.count));
        // A line fits any two points, so only further points show its error.
        let degrees_of_freedom = points.clone().count() as f64 - 2.0;
        if degrees_of_freedom <= 0.0 {
            return None;
        }

        let mean_x = mean(points.clone().map(|(x, _)| x));
        let mean_y = mean(points.clone().map(|(_, y)| y));
        let centered = points.map(|(x, y)| (x - mean_x, y - mean_y));
        let x_variance = mean(centered.clone().map(|(x, _)| x * x));
        let covariance = mean(centered.clone().map(|(x, y)| x * y));
        let slope = covariance / x_variance;

        // A residual is a point's vertical distance from the line. The larger they are, the less certain the slope is.
        let residual_variance = mean(centered.map(|(x, y)| (y - slope * x).powi(2)));
        let standard_error = (residual_variance / x_variance / degrees_of_freedom).sqrt();
        Some(Growth { slope, error: student_t(ERROR_PROBABILITY, degrees_of_freedom) * standard_error })
    }

    fn busy_throughput(&self) -> BusyThroughput {
        // Requests that completed before the oldest retained one may have been dropped. The number of open requests is
        // therefore known only from that completion on.
        let known_since_s = self.recent_requests.front().map_or(0.0, |oldest| oldest.done.max(self.period_start_s));
        let intervals = self.intervals(known_since_s);
        let total_open_time: f64 = intervals.iter().map(|interval| interval.open_requests * interval.length).sum();

        // If the number of open requests never changes, every interval should count as busy. Rounding could lift the
        // average just above that number, so the threshold is slightly below the average.
        let rounding_allowance = 0.999;
        let known_duration_s = self.period_end_s - known_since_s;
        let busy_threshold = rounding_allowance * total_open_time / known_duration_s;

        let busy = intervals.iter().filter(|interval| interval.open_requests >= busy_threshold);
        let completions = busy.clone().filter(|interval| interval.ends_with_completion).count() as f64;
        let busy_s: f64 = busy.map(|interval| interval.length).sum();
        BusyThroughput { rate: completions / busy_s.max(MIN_DIVISOR_S), completions }
    }

    /// Splits the time from `known_since_s` to the end of the period wherever a request became due or completed.
    fn intervals(&self, known_since_s: f64) -> Vec<Interval> {
        let mut events = Vec::with_capacity(2 * self.recent_requests.len());
        for request in &self.recent_requests {
            events.push(RequestEvent { at_s: request.due, is_completion: false });
            events.push(RequestEvent { at_s: request.done, is_completion: true });
        }
        events.sort_by(|left, right| left.at_s.total_cmp(&right.at_s));

        let mut intervals = Vec::with_capacity(events.len());
        let mut open_requests = 0.0;
        for pair in events.windows(2) {
            let start = &pair[0];
            let end = &pair[1];
            if start.is_completion {
                open_requests -= 1.0;
            } else {
                open_requests += 1.0;
            }

            let measured_from_s = start.at_s.max(known_since_s);
            let measured_until_s = end.at_s.min(self.period_end_s);
            let ends_in_period = known_since_s < end.at_s && end.at_s <= self.period_end_s;
            intervals.push(Interval {
                open_requests,
                length: (measured_until_s - measured_from_s).max(0.0),
                ends_with_completion: end.is_completion && ends_in_period,
            });
        }
        intervals
    }
}

fn mean(values: impl Iterator<Item = f64> + Clone) -> f64 {
    values.clone().sum::<f64>() / values.count() as f64
}
