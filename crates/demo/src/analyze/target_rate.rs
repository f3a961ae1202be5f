//! Decides whether the cluster kept up with the schedule of an open loop.

use super::report::LoadTestReport;
use crate::load::generator_limits::{GeneratorLimitHit, MAX_OPEN_LOOP_IN_FLIGHT};

/// A target rate counts as sustained only if at least this fraction of the requests succeeded.
const MIN_SUSTAINED_SUCCESS_RATE: f64 = 0.99;
/// The smallest overload that a run must rule out, as a fraction of the capacity.
const MIN_OVERLOAD: f64 = 0.05;
/// Slower growth of the latency may be a drift of the job time.
const MIN_GROWTH: f64 = MIN_OVERLOAD / 10.0;
/// In a shorter run, the smallest overload delays even the last request by less than half a job.
const MIN_JOB_TIMES: f64 = 0.5 / MIN_OVERLOAD;
/// A rate does not count as sustained if responses paused for this much longer than a job explains.
const MAX_SUSTAINED_GAP_S: f64 = 2.0;

/// Returns whether the cluster sustained the rate of an open loop, or `None` if the run does not show it.
pub(crate) fn is_rate_sustained(report: &LoadTestReport) -> Option<bool> {
    judge_rate(report, report.run.rate?).ok()
}

/// Returns whether the cluster sustained `rate`, or else what would settle that.
pub(super) fn judge_rate(report: &LoadTestReport, rate: f64) -> Result<bool, &'static str> {
    let longer = if report.run.operation == "share" { "use more --requests" } else { "use a longer --duration" };
    let (metrics, conditions, limits) = (&report.metrics, &report.conditions, &report.generator_limits);
    // An overloaded cluster fills all slots. Other limits are the load generator's own.
    let is_overload = |hit: &GeneratorLimitHit| hit.name == "in_flight" && hit.limit >= MAX_OPEN_LOOP_IN_FLIGHT.into();
    if report.run.partial || !limits.iter().all(is_overload) {
        return Err("the load was not sent as planned, so remove the cause and repeat the run");
    }
    let parts = || report.merged_from.iter();
    let delay_s = |start_ms: u64| start_ms.saturating_sub(report.run.started_unix_ms) as f64 / 1000.0;
    if parts().any(|part| delay_s(part.started_unix_ms) > MIN_OVERLOAD * part.duration_s) {
        return Err("start the merged runs together");
    }
    // With a number of requests, the clients of a ramp or a Poisson process end at different times.
    if conditions.schedule_s(&report.run, report.totals.requests).ok_or("set a --duration")? <= conditions.ramp_end_s()
    {
        return Err("use a --duration that outlasts the ramp");
    }
    if metrics.success_rate < MIN_SUSTAINED_SUCCESS_RATE {
        return Ok(false);
    }
    let backlog = report.concurrency.as_ref().and_then(|run| run.backlog).ok_or(longer)?;
    // A late collapse fits no line, so its error is large. Its slope must instead exceed the smallest overload by as much again,
    // which is the largest error that a steady run may have.
    let has_collapsed = backlog.growth > 2.0 * MIN_OVERLOAD && backlog.growth * backlog.job_times > MIN_JOB_TIMES;
    if backlog.growth - backlog.growth_error > MIN_GROWTH || has_collapsed {
        return Ok(false);
    }
    // A gap in which no request waited is part of the schedule. Random arrivals pause for longer in 1 of 100 runs.
    let intervals = if conditions.arrivals == "poisson" { (100.0 * report.totals.requests as f64).ln() } else { 1.0 };
    let slowest = [&metrics.latency_ms, &report.failed_requests.latency_ms].into_iter().flatten().map(|ms| ms.max);
    let stall_ms = slowest.fold(0.0, f64::max).min(report.longest_gap_ms.unwrap_or(0.0) - 1000.0 * intervals / rate);
    let usual_ms = metrics.latency_ms.as_ref().map_or(0.0, |ms| ms.min).max(1000.0 * backlog.longest_work_s);
    if stall_ms > 1000.0 * MAX_SUSTAINED_GAP_S + usual_ms || !limits.is_empty() {
        return Err("requests piled up for a while, so repeat the run without failures or other load");
    }
    let is_steady = backlog.growth + backlog.growth_error.max(MIN_OVERLOAD / 2.0) < MIN_OVERLOAD
        && backlog.job_times >= MIN_JOB_TIMES;
    if is_steady && rate < backlog.min_busy_rate * (1.0 + MIN_OVERLOAD) { Ok(true) } else { Err(longer) }
}
