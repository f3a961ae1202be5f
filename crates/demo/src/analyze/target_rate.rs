//! Decides whether the cluster kept up with the schedule of an open loop.

use super::report::LoadTestReport;
use crate::load::generator_limits::{GeneratorLimitHit, MAX_OPEN_LOOP_IN_FLIGHT};

/// A target rate counts as sustained only if at least this fraction of the requests succeeded.
const MIN_SUSTAINED_SUCCESS_RATE: f64 = 0.99;
/// A run that sustains its rate takes at most this multiple of its schedule, plus the median latency for the last
/// responses. If requests pile up instead, the median grows only half as fast as the delay at the end.
const SUSTAINED_TOLERANCE: f64 = 1.05;
/// A rate does not count as sustained if responses paused for this much longer than the fastest one took.
const MAX_SUSTAINED_GAP_S: f64 = 2.0;

/// A run is clearly behind if it takes more than this multiple of its schedule, plus a second and the lowest latency.
const BEHIND_TOLERANCE: f64 = 1.1;

/// Returns whether the cluster sustained the rate of an open loop, or `None` if the run does not show it.
pub(crate) fn is_rate_sustained(report: &LoadTestReport) -> Option<bool> {
    let (metrics, duration_s) = (&report.metrics, report.totals.duration_s);
    // An overloaded cluster fills all slots. Other limits are the load generator's own.
    let is_overload = |hit: &GeneratorLimitHit| hit.name == "in_flight" && hit.limit >= MAX_OPEN_LOOP_IN_FLIGHT.into();
    report.run.rate.filter(|_| report.generator_limits.iter().all(is_overload) && !report.run.partial)?;
    let conditions = &report.conditions;
    let ramp_s = conditions.ramp_end_s();
    // A run that ends during its ramp never tries the target rate.
    let schedule_s = conditions.schedule_s(&report.run, report.totals.requests).filter(|seconds| *seconds > ramp_s)?;
    let (min_s, median_s) = metrics.latency_ms.as_ref().map_or((0.0, 0.0), |ms| (ms.min / 1000.0, ms.p50 / 1000.0));
    if metrics.success_rate < MIN_SUSTAINED_SUCCESS_RATE {
        Some(false)
    } else if duration_s <= schedule_s * SUSTAINED_TOLERANCE + median_s {
        // A cluster can catch up after an outage. A gap in which no request waited is part of the schedule.
        let slowest = [&metrics.latency_ms, &report.failed_requests.latency_ms].into_iter().flatten().map(|ms| ms.max);
        let stall_ms = slowest.fold(0.0, f64::max).min(report.longest_gap_ms.unwrap_or(0.0));
        (stall_ms / 1000.0 <= MAX_SUSTAINED_GAP_S + min_s && report.generator_limits.is_empty()).then_some(true)
    } else {
        // The schedules of merged runs do not start together.
        (duration_s > schedule_s * BEHIND_TOLERANCE + 1.0 + min_s && report.merged_from.is_empty()).then_some(false)
    }
}
