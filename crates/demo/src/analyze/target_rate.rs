//! Decides whether the cluster kept up with an open loop, which sends requests on a schedule at a target rate.
//!
//! If the rate exceeds the cluster's capacity, requests pile up and the latency grows: an overload of 5% adds 0.05 s of
//! latency per second. A rate counts as sustained only if the run rules out such growth.
//!
//! The job time is the mean time of one job without queueing. A gap is a time without any successful response.

use super::report::{Backlog, RunReport};
use crate::load::generator_limits::{GeneratorLimitHit, MAX_OPEN_LOOP_IN_FLIGHT};

/// A target rate counts as sustained only if at least this fraction of the requests succeeded.
const MIN_SUSTAINED_SUCCESS_RATE: f64 = 0.99;
/// The smallest overload that a run must rule out, as a fraction of the capacity.
const MIN_OVERLOAD: f64 = 0.05;
/// The latency must grow faster than this to show an overload. Slower growth may just mean that jobs became slower.
const MIN_GROWTH: f64 = MIN_OVERLOAD / 10.0;
/// The shortest conclusive run, in multiples of the mean job time. In a shorter run, the smallest overload delays even
/// the last request by less than half a job time.
const MIN_RUN_IN_JOB_TIMES: f64 = 0.5 / MIN_OVERLOAD;
/// The error of the measured growth is assumed to be at least this large when ruling out an overload.
const MIN_GROWTH_ERROR: f64 = MIN_OVERLOAD / 2.0;
/// The cluster has collapsed if the latency grows faster than this, by more than `COLLAPSE_JOB_TIMES` in total.
const COLLAPSE_GROWTH: f64 = 2.0 * MIN_OVERLOAD;
const COLLAPSE_JOB_TIMES: f64 = MIN_RUN_IN_JOB_TIMES;
/// Runs from several client machines count as simultaneous if each starts late by at most this fraction of its length.
const MAX_START_DELAY_FRACTION: f64 = MIN_OVERLOAD;
/// A rate does not count as sustained if a gap is this much longer than a job explains.
const MAX_STALL_S: f64 = 2.0;
/// A pause between random arrivals counts as part of the schedule if it is expected once in this many runs.
const RUNS_PER_RARE_PAUSE: f64 = 100.0;

pub(super) enum RateVerdict {
    Sustained,
    NotSustained,
    /// Holds advice on how to get a conclusive run.
    Inconclusive(&'static str),
}

/// Returns whether the cluster sustained the rate of an open loop, or `None` if the run does not show it.
pub(crate) fn is_rate_sustained(report: &RunReport) -> Option<bool> {
    match judge_rate(report, report.run.rate?) {
        RateVerdict::Sustained => Some(true),
        RateVerdict::NotSustained => Some(false),
        RateVerdict::Inconclusive(_) => None,
    }
}

pub(super) fn judge_rate(report: &RunReport, rate: f64) -> RateVerdict {
    if let Some(advice) = advice_for_schedule(report) {
        return RateVerdict::Inconclusive(advice);
    }
    if report.metrics.success_rate < MIN_SUSTAINED_SUCCESS_RATE {
        return RateVerdict::NotSustained;
    }

    // The "share" workload does not accept `--duration`.
    let run_longer = if report.run.is_sharing() { "use more --requests" } else { "use a longer --duration" };
    let Some(backlog) = report.concurrency.as_ref().and_then(|concurrency| concurrency.backlog) else {
        return RateVerdict::Inconclusive(run_longer);
    };
    if shows_overload(&backlog) {
        return RateVerdict::NotSustained;
    }
    // `advice_for_schedule` has ruled out every other limit of the load generator.
    let reached_in_flight_limit = !report.generator_limits.is_empty();
    if has_stalled(report, &backlog, rate) || reached_in_flight_limit {
        return RateVerdict::Inconclusive(
            "requests piled up for a while, so repeat the run without failures or other load",
        );
    }
    if rules_out_overload(&backlog, rate) { RateVerdict::Sustained } else { RateVerdict::Inconclusive(run_longer) }
}

/// Returns advice if the load was not sent at the full rate for a known time.
fn advice_for_schedule(report: &RunReport) -> Option<&'static str> {
    let was_interrupted = report.run.partial;
    let has_unrelated_limit = report.generator_limits.iter().any(|hit| !is_caused_by_overload(hit));
    if was_interrupted || has_unrelated_limit {
        return Some("the load was not sent as planned, so remove the cause and repeat the run");
    }
    for merged_run in &report.merged_from {
        let delay_s = merged_run.started_unix_ms.saturating_sub(report.run.started_unix_ms) as f64 / 1000.0;
        if delay_s > MAX_START_DELAY_FRACTION * merged_run.duration_s {
            return Some("start the merged runs together");
        }
    }
    // With a ramp or Poisson arrivals, clients that send a fixed number of requests finish at different times. The
    // schedule then has no known length.
    let Some(schedule_s) = report.conditions.schedule_s(&report.run, report.totals.requests) else {
        return Some("set a --duration");
    };
    if schedule_s <= report.conditions.ramp_end_s() {
        return Some("use a --duration that outlasts the ramp");
    }
    None
}

/// An overloaded cluster drives the load generator to its maximum of requests in flight. Reaching any other limit says
/// nothing about the cluster.
fn is_caused_by_overload(hit: &GeneratorLimitHit) -> bool {
    hit.name == "in_flight" && hit.limit >= MAX_OPEN_LOOP_IN_FLIGHT.into()
}

fn shows_overload(backlog: &Backlog) -> bool {
    let grows_steadily = backlog.growth - backlog.growth_error > MIN_GROWTH;

    // If the cluster collapses late in the run, the latency does not follow a line, and the large error hides the
    // growth. Steep growth therefore counts whatever its error.
    let grows_steeply = backlog.growth > COLLAPSE_GROWTH;
    let run_length_in_job_times = backlog.job_times;
    let added_latency_in_job_times = backlog.growth * run_length_in_job_times;
    let has_collapsed = grows_steeply && added_latency_in_job_times > COLLAPSE_JOB_TIMES;

    grows_steadily || has_collapsed
}

fn rules_out_overload(backlog: &Backlog, rate: f64) -> bool {
    let highest_growth = backlog.growth + backlog.growth_error.max(MIN_GROWTH_ERROR);
    let run_length_in_job_times = backlog.job_times;
    let is_long_enough = run_length_in_job_times >= MIN_RUN_IN_JOB_TIMES;
    // `min_busy_rate` is a lower bound for the capacity: the throughput while many requests were waiting.
    let has_capacity = rate < backlog.min_busy_rate * (1.0 + MIN_OVERLOAD);
    highest_growth < MIN_OVERLOAD && is_long_enough && has_capacity
}

/// Whether a gap was much longer than the schedule and the time of a job explain.
fn has_stalled(report: &RunReport, backlog: &Backlog, rate: f64) -> bool {
    // The schedule itself pauses between requests, for 1 / `rate` seconds on average. Among n Poisson arrivals, the
    // longest pause is about ln(n) such intervals. To allow for rare pauses, n counts the requests of many runs.
    // For example, 1,000 requests at 10 per second allow a pause of ln(100 × 1,000) / 10 = 1.15 s.
    let pause_intervals = if report.conditions.arrivals == "poisson" {
        (RUNS_PER_RARE_PAUSE * report.totals.requests as f64).ln()
    } else {
        1.0
    };
    let scheduled_pause_ms = 1000.0 * pause_intervals / rate;
    let unexplained_gap_ms = report.longest_gap_ms.unwrap_or(0.0) - scheduled_pause_ms;

    // A gap is a stall only for as long as some request was waiting.
    let latencies = report.metrics.latency_ms.iter().chain(&report.failed_requests.latency_ms);
    let slowest_ms = latencies.map(|latency| latency.max).fold(0.0, f64::max);
    let stall_ms = slowest_ms.min(unexplained_gap_ms);

    // A single job explains a gap as long as the longest work, or as the fastest response, which includes the network.
    let fastest_ms = report.metrics.latency_ms.as_ref().map_or(0.0, |latency| latency.min);
    let job_ms = fastest_ms.max(1000.0 * backlog.longest_work_s);
    stall_ms > 1000.0 * MAX_STALL_S + job_ms
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::manifest::MergedRunSummary;
    use crate::test_fixtures::{START_UNIX_MS, sample_report};

    #[test]
    fn advice_names_what_kept_the_load_below_its_rate() {
        let mut report = sample_report();
        report.run.rate = Some(10.0);
        report.conditions.ramp_s = Some(8.0);
        assert_eq!(advice_for_schedule(&report), Some("set a --duration"));
        report.conditions.duration_s = Some(8.0);
        assert_eq!(advice_for_schedule(&report), Some("use a --duration that outlasts the ramp"));
        report.conditions.duration_s = Some(20.0);
        for (late_ms, expected) in [(900, None), (1100, Some("start the merged runs together"))] {
            report.merged_from.push(MergedRunSummary {
                id: String::new(),
                path: String::new(),
                started_unix_ms: START_UNIX_MS + late_ms,
                duration_s: 20.0,
                clients: 1,
                requests: 1,
                metrics: Default::default(),
            });
            assert_eq!(advice_for_schedule(&report), expected);
        }
    }
}
