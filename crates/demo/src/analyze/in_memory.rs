//! The public API for analyzing records that are held in memory, kept compatible with earlier releases.
//!
//! These functions convert their arguments, and call the same code that analyzes a run recorded on disk.

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::NodeEvent;

use super::failure::NodeFailureReport;
use super::failure_impact::{FailurePeriodMetrics, Span, measure_impact};
use super::leadership::Election;
use super::narrative;
use super::report::LoadTestReport;
use super::run_analysis::{analyze, summarize_requests};
use super::silences::MIN_SILENCE_MS;
use super::statistics::RequestStatistics;
use super::threshold::MetricThreshold;
use crate::cluster::history::{ClusterObservations, Silence};
use crate::cluster::node_load::NodeLoadHistory;
use crate::cluster::node_stats::{NodeReportRow, ResourceUsage};
use crate::cluster::observer::DemoClusterObserver;
use crate::load::generator_limits::GeneratorLimitHit;
use crate::load::host_info::HostMachineSpecs;
use crate::load::request_record::{LoadRequestRecord, in_completion_order};
use crate::load::share_workload::reconcile::ViewReconciliationTotals;
use crate::load::verification_workers::VerificationStats;
use crate::load::write_probe::{WriteProbeGroup, WriteProbeSample};
use crate::record::manifest::RunManifest;
use crate::record::settings::{InputImageStats, LoadTestSettings, RunConditions, ToolVersion};

/// A period during which a node did not respond to the observer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnresponsivePeriod {
    pub node: NodeId,
    /// Time of the last response before the period, in Unix milliseconds.
    pub from_unix_ms: u64,
    /// Time of the first response after the period, if any.
    pub until_unix_ms: Option<u64>,
}

impl From<UnresponsivePeriod> for Silence {
    fn from(period: UnresponsivePeriod) -> Silence {
        Silence {
            node: period.node,
            from_ms: period.from_unix_ms,
            missed_ms: period.from_unix_ms,
            until_ms: period.until_unix_ms,
            active_ms: period.until_unix_ms,
            // This API has no evidence on the cause, and treats every unresponsive period as a failure.
            is_down: true,
            ..Silence::default()
        }
    }
}

/// Returns the run's failures, oldest first. Most come from node events; the rest are the unresponsive periods.
pub fn extract_failures(
    events: &[NodeEvent],
    unresponsive: &[UnresponsivePeriod],
    records: &[LoadRequestRecord],
    start_unix_ms: u64,
) -> Vec<NodeFailureReport> {
    let mut manifest = RunManifest::default();
    manifest.run.started_unix_ms = start_unix_ms;
    manifest.cluster.silences = unresponsive.iter().map(|period| Silence::from(*period)).collect();
    analyze(&manifest, events, &in_completion_order(records)).failures
}

/// Returns normal operation first, then each failure that overlaps the load.
pub fn compute_periods(
    failures: &[NodeFailureReport],
    records: &[LoadRequestRecord],
    writes: &[WriteProbeSample],
) -> Vec<FailurePeriodMetrics> {
    let writes: Vec<WriteProbeGroup> = writes.iter().copied().map(WriteProbeGroup::from).collect();
    measure_impact(&mut failures.to_vec(), in_completion_order(records).into_iter(), end_s(records), &writes)
}

fn end_s(records: &[LoadRequestRecord]) -> f64 {
    records.iter().map(|record| record.finished.as_secs_f64()).fold(0.0, f64::max)
}

/// Completion times of successful requests, in seconds since the load started.
pub struct ResponseTimestamps {
    /// Sorted in ascending order.
    timestamps: Vec<f64>,
    /// When the last request succeeded or failed.
    pub end: f64,
}

impl ResponseTimestamps {
    pub fn from_records(records: &[LoadRequestRecord]) -> ResponseTimestamps {
        let successful = in_completion_order(records).into_iter().filter(|record| record.successful_node().is_some());
        ResponseTimestamps {
            timestamps: successful.map(|record| record.finished.as_secs_f64()).collect(),
            end: end_s(records),
        }
    }

    /// Returns the longest gap between responses from `from_s` to `until_s` or the end of the load, whichever is
    /// earlier. Returns `None` if the load ended before `from_s`.
    pub fn longest_gap_ms(&self, from_s: f64, until_s: f64) -> Option<f64> {
        let mut span = Span::new(from_s, until_s.min(self.end));
        for &at_s in &self.timestamps {
            span.record_response(at_s);
        }
        span.longest_gap_ms()
    }
}

/// The report inputs that do not come from the statistics.
#[derive(Clone, Debug)]
pub struct ReportInputs {
    pub host: HostMachineSpecs,
    pub run: LoadTestSettings,
    /// Number of planned requests.
    pub planned: u64,
    /// The input images. [`LoadTestReport::new`] fills in their response counts.
    pub pictures: Vec<InputImageStats>,
    pub verification: VerificationStats,
    pub thresholds: Vec<MetricThreshold>,
    pub elections: Vec<Election>,
    pub failures: Vec<NodeFailureReport>,
    pub periods: Vec<FailurePeriodMetrics>,
    /// The nodes. [`LoadTestReport::new`] fills in their response counts.
    pub nodes: Vec<NodeReportRow>,
    /// Resource usage of the demo process.
    pub demo_process: ResourceUsage,
    /// The proof that view counts are consistent.
    pub rights: Option<ViewReconciliationTotals>,
    pub notes: Vec<String>,
    pub files: Vec<String>,
}

/// Optional report inputs. The default describes a run without special conditions.
#[derive(Clone, Debug, Default)]
pub struct RunDetails {
    pub conditions: RunConditions,
    pub node_load: NodeLoadHistory,
    pub generator_limits: Vec<GeneratorLimitHit>,
}

impl LoadTestReport {
    /// Builds the report from the statistics and the remaining inputs.
    pub fn new(statistics: &RequestStatistics, inputs: ReportInputs) -> LoadTestReport {
        Self::with_details(statistics, inputs, RunDetails::default())
    }

    /// Like [`new`](LoadTestReport::new), with the run's conditions, node loads and generator limits.
    pub fn with_details(statistics: &RequestStatistics, inputs: ReportInputs, details: RunDetails) -> LoadTestReport {
        let ReportInputs { host, run, nodes, verification, demo_process, rights, notes, .. } = inputs;
        let RunDetails { conditions, node_load, generator_limits } = details;
        let cluster = ClusterObservations { nodes, node_load, ..ClusterObservations::default() };
        let manifest = RunManifest {
            tool: ToolVersion::current(),
            host,
            run,
            conditions,
            planned: Some(inputs.planned),
            images: inputs.pictures,
            cluster,
            demo_process,
            verification,
            generator_limits,
            rights,
            notes,
            ..RunManifest::default()
        };
        let ReportInputs { elections, failures, periods, files, thresholds, .. } = inputs;
        let report = LoadTestReport {
            elections,
            failures,
            periods,
            files,
            ..summarize_requests(&manifest, statistics, statistics.metrics(), &thresholds)
        };
        LoadTestReport { story: narrative::summarize(&report), ..report }
    }
}

impl DemoClusterObserver {
    /// Returns the periods of two seconds or more in which a node did not respond.
    pub fn silences(&self) -> Vec<UnresponsivePeriod> {
        let observations = self.observations();
        let mut periods = Vec::new();
        for silence in &observations.silences {
            let end_ms = silence.until_ms.unwrap_or(observations.until_ms);
            // The length counts from the first missed poll. The reported period starts earlier, at the last answered
            // poll.
            if end_ms >= silence.missed_ms + MIN_SILENCE_MS {
                periods.push(UnresponsivePeriod {
                    node: silence.node,
                    from_unix_ms: silence.from_ms,
                    until_unix_ms: silence.until_ms,
                });
            }
        }
        periods
    }

    /// Returns each node's load since [`start_measuring`](Self::start_measuring).
    pub fn node_load(&self) -> NodeLoadHistory {
        self.observations().node_load
    }

    /// Returns one report row per node, with the response counts left at zero.
    pub fn rows(&self) -> Vec<NodeReportRow> {
        self.observations().nodes
    }
}
