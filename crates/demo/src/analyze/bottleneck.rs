//! Decides what limited a run, from where its requests spent their time and which processes used the processors.

use std::time::Duration;

use super::report::{Bottleneck, Concurrency, JobTimeParts, LoadTestReport};
use crate::format::format_count;
use crate::load::generator_limits::GeneratorLimitHit;
use crate::load::request_record::{LoadRequestOutcome, LoadRequestRecord};

/// A computer's processors count as saturated above this utilization.
const SATURATED: f64 = 0.85;
/// A target rate counts as sustained only if at least this fraction of the requests succeeded.
const MIN_SUSTAINED_SUCCESS_RATE: f64 = 0.99;
/// A run that sustains its rate takes at most this multiple of its schedule, plus the median latency for the last
/// responses. If requests pile up instead, the median grows only half as fast as the delay at the end.
const SUSTAINED_TOLERANCE: f64 = 1.05;
/// A rate does not count as sustained if responses paused for this much longer than its schedule explains.
const MAX_SUSTAINED_GAP_S: f64 = 2.0;
/// If requests that failed or were retried take more of the time in flight, the others do not show the limit.
const MAX_DISTURBED_FRACTION: f64 = 0.25;
/// A run is clearly behind if it takes more than this multiple of its schedule, plus a second and the lowest latency.
const BEHIND_TOLERANCE: f64 = 1.1;

/// Returns whether the cluster sustained the rate of an open loop, or `None` if the run does not show it.
pub(super) fn is_rate_sustained(report: &LoadTestReport) -> Option<bool> {
    let (metrics, duration_s) = (&report.metrics, report.totals.duration_s);
    let rate = report.run.rate.filter(|_| report.generator_limits.is_empty() && !report.run.partial)?;
    let conditions = &report.conditions;
    let ramp_s = conditions.ramp_s.unwrap_or(0.0) - conditions.warm_up_s.unwrap_or(0.0);
    // A run that ends during its ramp never tries the target rate.
    let schedule_s = conditions.schedule_s(&report.run, report.totals.requests).filter(|seconds| *seconds > ramp_s)?;
    let (min_s, median_s) = metrics.latency_ms.as_ref().map_or((0.0, 0.0), |ms| (ms.min / 1000.0, ms.p50 / 1000.0));
    if metrics.success_rate < MIN_SUSTAINED_SUCCESS_RATE {
        Some(false)
    } else if duration_s <= schedule_s * SUSTAINED_TOLERANCE + median_s {
        // A cluster can catch up after an outage.
        let max_gap_s = MAX_SUSTAINED_GAP_S + min_s + 2.0 / rate;
        report.longest_gap_ms.is_none_or(|gap_ms| gap_ms / 1000.0 <= max_gap_s).then_some(true)
    } else {
        // The schedules of merged runs do not start together.
        (duration_s > schedule_s * BEHIND_TOLERANCE + 1.0 + min_s && report.merged_from.is_empty()).then_some(false)
    }
}

/// Sums the time that requests spent in flight and on the nodes.
#[derive(Default)]
pub(super) struct TimeShares {
    in_flight: Duration,
    /// The service time of the requests that failed or were retried, other than by a move to a faster node.
    disturbed: Duration,
    /// The service time and the time on the node of the jobs that succeeded at the first attempt.
    jobs: (Duration, Duration),
    /// The number of successful jobs with known parts, and their placement, transfer, queue and work in seconds.
    parts: (u64, [f64; 4]),
}

impl TimeShares {
    pub fn add(&mut self, record: &LoadRequestRecord) {
        let service_time = record.service_time();
        self.in_flight += service_time;
        let has_moved = record.attempts.iter().any(|attempt| attempt.failure.as_deref() == Some("cancelled"));
        if record.attempts.len() > 1 + usize::from(has_moved) || record.failure().is_some() {
            self.disturbed += service_time;
        }
        if let Some(times) = record.times.filter(|_| record.failure().is_none()) {
            let parts = [times.placement, times.transfer, times.queue, times.work];
            self.parts =
                (self.parts.0 + 1, std::array::from_fn(|index| self.parts.1[index] + parts[index].as_secs_f64()));
        }
        if let LoadRequestOutcome::Answered { job_time, .. } = record.outcome
            && record.attempts.len() == 1
            && !job_time.is_zero()
        {
            // Nodes before 0.4.0 report only a time that includes the upload.
            let on_node = record.times.map_or(job_time, |times| times.queue + times.work);
            self.jobs = (self.jobs.0 + service_time, self.jobs.1 + on_node.min(service_time));
        }
    }

    pub fn concurrency(&self, report: &LoadTestReport, target_in_flight: Option<u32>) -> Option<Concurrency> {
        let duration_s = Some(report.totals.duration_s).filter(|duration_s| *duration_s > 0.0)?;
        // Views do not report their time on the node, and most requests of that workload are views.
        let is_measured = !self.jobs.0.is_zero() && report.run.operation != "share";
        let on_node_fraction = is_measured.then(|| self.jobs.1.div_duration_f64(self.jobs.0));
        let (limited_by, explanation) =
            find_bottleneck(report, on_node_fraction, self.disturbed.div_duration_f64(self.in_flight));
        let mean_in_flight = self.in_flight.as_secs_f64() / duration_s;
        let job_time = (self.parts.0 > 0).then(|| {
            let [placement_ms, transfer_ms, queue_ms, work_ms] =
                self.parts.1.map(|sum| sum * 1000.0 / self.parts.0 as f64);
            JobTimeParts { placement_ms, transfer_ms, queue_ms, work_ms }
        });
        Some(Concurrency { mean_in_flight, target_in_flight, on_node_fraction, limited_by, explanation, job_time })
    }
}

fn find_bottleneck(report: &LoadTestReport, on_node_fraction: Option<f64>, disturbed: f64) -> (Bottleneck, String) {
    if report.generator_limits.iter().any(GeneratorLimitHit::limits_load) {
        return (Bottleneck::LoadGenerator, "Limited by the load generator.".to_owned());
    }
    let unknown = (Bottleneck::Unknown, "What limited the run is unknown.".to_owned());
    match is_rate_sustained(report) {
        Some(true) => return (Bottleneck::TargetRate, "Limited only by the target rate.".to_owned()),
        None if report.run.rate.is_some() => return unknown,
        _ if report.totals.successful == 0 => return unknown,
        _ => {}
    }
    let is_loopback = |url: &String| ["//127.", "//localhost:", "//[::1]"].iter().any(|host| url.contains(host));
    // The nodes' means include the wait for the last recovery, so use their processor time.
    let local_nodes =
        report.nodes.iter().filter(|_| report.merged_from.is_empty() && report.run.attached.iter().all(is_loopback));
    let cores = report.host.cores.max(1);
    let nodes =
        local_nodes.map(|row| row.usage.cpu_ms as f64).sum::<f64>() / 1000.0 / report.totals.duration_s / cores as f64;
    let generator = report.demo_process.cpu_cores / cores as f64;
    let percent = |fraction: f64| format!("{:.0}%", (fraction * 100.0).clamp(0.0, 100.0));
    let (cores, generator_used) = (format_count(cores as u64, "core"), percent(generator));
    match on_node_fraction {
        _ if generator >= SATURATED => (
            Bottleneck::LoadGenerator,
            format!("Limited by the load generator, which used {generator_used} of {cores}."),
        ),
        _ if nodes + generator >= SATURATED => {
            let nodes_used = percent(nodes.min(1.0 - generator));
            (
                if nodes >= generator { Bottleneck::Nodes } else { Bottleneck::LoadGenerator },
                format!(
                    "Limited by this computer's {cores}: the nodes used {nodes_used} and the load generator {generator_used}."
                ),
            )
        }
        _ if disturbed > MAX_DISTURBED_FRACTION => {
            let cause = format!("Requests that failed or were retried took {} of the time", percent(disturbed));
            (Bottleneck::Unknown, format!("{cause}, so the limit is unknown."))
        }
        Some(fraction) if fraction >= 0.5 => {
            (Bottleneck::Nodes, format!("Limited by the nodes, where jobs spent {} of their time.", percent(fraction)))
        }
        Some(fraction) => (
            Bottleneck::Link,
            format!("Limited by the link: placement and transfer took {} of the jobs' time.", percent(1.0 - fraction)),
        ),
        None => unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::generator_limits::GeneratorLimitHit;
    use crate::test_fixtures::{build_report, success_record};

    #[test]
    fn outage_is_neither_a_bottleneck_nor_a_sustained_rate() {
        let record = |index| {
            success_record(index, 1, index * 100, if (30..90).contains(&index) { 9000 } else { index * 100 + 6 })
        };
        let mut records: Vec<_> = (0..120).map(record).collect();
        assert_eq!(is_rate_sustained(&build_report(&[], &[], &records, Some(10.0))), None);
        records[30..90].iter_mut().for_each(|record| record.attempts.push(record.attempts[0].clone()));
        assert_eq!(build_report(&[], &[], &records, None).concurrency.unwrap().limited_by, Bottleneck::Unknown);
    }

    #[test]
    fn upload_does_not_count_as_time_on_the_node() {
        let mut times = image_cloud_client::JobTimes::default();
        (times.transfer, times.work) = (Duration::from_millis(6), Duration::from_millis(2));
        let record = LoadRequestRecord { times: Some(times), ..success_record(0, 1, 0, 8) };
        let run = build_report(&[], &[], &[record], None).concurrency.unwrap();
        assert_eq!((run.on_node_fraction, run.job_time.unwrap().transfer_ms), (Some(0.25), 6.0));
    }

    #[test]
    fn bottleneck_follows_the_evidence() {
        // Two clients for 10 s. Each job spends 5 ms on its node.
        let run = |latency_ms: u64| {
            let record = |index| success_record(index, 1, index / 2 * latency_ms, (index / 2 + 1) * latency_ms);
            build_report(&[], &[], &(0..20_000 / latency_ms).map(record).collect::<Vec<_>>(), None)
        };
        let (fast, mut slow) = (run(8).concurrency.unwrap(), run(100));
        assert_eq!(
            (fast.mean_in_flight, fast.on_node_fraction, fast.limited_by),
            (2.0, Some(0.625), Bottleneck::Nodes)
        );
        let mut judge = |change: fn(&mut LoadTestReport)| {
            change(&mut slow);
            find_bottleneck(&slow, Some(0.05), 0.0).0
        };
        assert_eq!(judge(|_| {}), Bottleneck::Link);
        assert_eq!(judge(|report| report.nodes[0].usage.cpu_ms = 12_000), Bottleneck::Nodes);
        assert_eq!(judge(|report| report.run.attached = vec!["https://10.0.0.1:8001".into()]), Bottleneck::Link);
        assert_eq!(judge(|report| report.demo_process.cpu_cores = 1.9), Bottleneck::LoadGenerator);
        assert_eq!(judge(|report| report.run.rate = Some(20.0)), Bottleneck::TargetRate);
        assert_eq!(
            judge(|report| report.generator_limits.push(GeneratorLimitHit::in_flight(8, 1))),
            Bottleneck::LoadGenerator
        );
    }
}
