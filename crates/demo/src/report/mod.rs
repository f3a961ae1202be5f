//! The run report. Building it is pure, and every output format is rendered from the one [`LoadTestReport`] struct.
//!
//! `report.json` is this struct serialized. `docs/report.schema.json` describes it, and `tests/cluster/demo_report.rs`
//! checks that the two agree. The field names and meanings in the `metrics` block are stable across versions.

mod balance;
pub(crate) mod chart;
pub(crate) mod distribution;
mod election_messages;
pub mod hdr_histogram;
pub(crate) mod headline;
pub mod html;
mod html_tables;
pub mod json;
pub mod narrative;
mod number_format;
pub(crate) mod page;
mod run_conditions;
pub mod summary;
pub mod svg;
pub mod text;

use std::collections::BTreeMap;

use image_cloud_base::id::{NodeId, NodeLoad};
use image_cloud_base::protocol::status::NodeState;
use serde::Serialize;

use crate::conditions::RunConditions;
use crate::failure_impact::FailurePeriodMetrics;
use crate::generator_limits::GeneratorLimitHit;
use crate::node_load::NodeLoadHistory;
use crate::outages::{Election, NodeFailureReport};
use crate::share_workload::reconcile::ViewReconciliationTotals;
use crate::statistics::{
    LatencyDistribution, LatencySummary, LoadTestMetrics, PlacementCounts, RequestStatistics, TimelineBucket,
};
use crate::threshold::MetricThreshold;

/// Schema version of `report.json`. Increment it when a field is removed or changes meaning.
pub const SCHEMA_VERSION: u32 = 1;

/// The full report of a run.
#[derive(Clone, Debug, Serialize)]
pub struct LoadTestReport {
    pub schema_version: u32,
    pub tool: ToolVersion,
    pub host: HostMachineSpecs,
    pub run: LoadTestSettings,
    pub conditions: RunConditions,
    pub story: Vec<String>,
    /// Headline metrics. Their names and meanings are stable.
    pub metrics: LoadTestMetrics,
    pub totals: LoadTestTotals,
    /// How jobs were distributed across the nodes.
    pub load_balancing: LoadBalancingStats,
    /// Latency of successful requests, by operation.
    pub by_operation: BTreeMap<String, LatencySummary>,
    /// Latency of successful requests, by node.
    pub by_node: BTreeMap<NodeId, LatencySummary>,
    /// Time from the actual send to a successful response. It differs from latency only in the open-loop model, where
    /// latency includes queueing delay.
    pub service_time: LatencySummary,
    /// Time to failure for failed requests.
    pub failed_requests: LatencySummary,
    /// Number of failed requests by reason.
    pub errors: BTreeMap<String, u64>,
    /// Descriptions of the first few failures.
    pub error_examples: Vec<String>,
    pub attempts: AttemptStats,
    pub pictures: Vec<InputImageStats>,
    /// Verification results and cost.
    pub verification: VerificationStats,
    /// The proof that view counts are consistent. `None` without `--op share`.
    pub rights: Option<ViewReconciliationTotals>,
    /// User-defined thresholds and their results.
    pub thresholds: Vec<ThresholdResult>,
    /// All elections, oldest first.
    pub elections: Vec<Election>,
    pub failures: Vec<NodeFailureReport>,
    /// Metrics for normal operation, followed by those for each failure.
    pub periods: Vec<FailurePeriodMetrics>,
    pub nodes: Vec<NodeReportRow>,
    /// Resource usage of the demo process, which shares the machine with its nodes.
    pub demo_process: ResourceUsage,
    /// Per-second metrics.
    pub timeline: Vec<TimelineBucket>,
    /// Each node's load over time.
    pub node_load: NodeLoadHistory,
    /// The load generator's own limits that the run reached.
    pub generator_limits: Vec<GeneratorLimitHit>,
    /// Caveats for interpreting the report.
    pub notes: Vec<String>,
    /// Paths of the files in the run directory.
    pub files: Vec<String>,
    /// Latency histogram of successful requests, for the charts. `latency.hgrm` stores it.
    #[serde(skip)]
    pub latencies: LatencyDistribution,
}

/// The tool that produced the report.
#[derive(Clone, Debug, Serialize)]
pub struct ToolVersion {
    pub name: &'static str,
    pub version: &'static str,
    /// `release build` or `debug build`.
    pub profile: &'static str,
}

impl ToolVersion {
    /// Describes the running binary.
    pub const fn current() -> ToolVersion {
        let profile = if cfg!(debug_assertions) { "debug build" } else { "release build" };
        ToolVersion { name: "image-cloud demo", version: env!("CARGO_PKG_VERSION"), profile }
    }
}

/// The machine on which the demo ran.
#[derive(Clone, Debug, Serialize)]
pub struct HostMachineSpecs {
    /// Number of cores available to the process.
    pub cores: usize,
    /// Total memory in bytes.
    pub memory_bytes: u64,
    pub os: &'static str,
}

/// The settings of the run.
#[derive(Clone, Debug, Serialize)]
pub struct LoadTestSettings {
    /// Run ID, from which the request IDs are derived.
    pub id: String,
    /// When the load started, in Unix milliseconds.
    pub started_unix_ms: u64,
    pub seed: u64,
    /// `closed`: each client waits for a response before its next request. `open`: requests are sent on a fixed
    /// schedule.
    pub model: &'static str,
    /// Requests per second across all clients, in the open-loop model.
    pub rate: Option<f64>,
    pub clients: u32,
    /// Requests per client. 0 in a timed run.
    pub requests_each: u32,
    /// `seal`, `label`, `mix` or `share`.
    pub operation: String,
    /// `none`, `scenario` or `random`.
    pub failures: String,
    /// `all`, `none` or a number.
    pub verify: String,
    pub nodes: usize,
    /// Image workers per node. `None` for an attached cluster, or if the nodes differ.
    pub workers_per_node: Option<usize>,
    /// Node addresses of an attached cluster.
    pub attached: Vec<String>,
    /// Whether the run was interrupted, making the report partial.
    pub partial: bool,
}

/// Totals for the whole run.
#[derive(Clone, Debug, Serialize)]
pub struct LoadTestTotals {
    /// Time from the first send to the last result.
    pub duration_s: f64,
    /// Completed requests, including those that were due but never sent.
    pub requests: u64,
    /// Planned requests. Exceeds `requests` only if a run with a fixed number of requests was interrupted.
    pub planned: u64,
    /// Requests with a correct response.
    pub successful: u64,
    /// Requests without a correct response.
    pub failed: u64,
    /// Incorrect responses. Included in `failed`.
    pub wrong: u64,
    /// Open-loop requests that were never sent. Included in `failed`.
    pub not_sent: u64,
    /// Total input image size of successful requests.
    pub bytes_in: u64,
    /// Total size of successful responses.
    pub bytes_out: u64,
}

/// Placement decisions by the coordinator and the clients, and how evenly the load was spread.
#[derive(Clone, Debug, Serialize)]
pub struct LoadBalancingStats {
    #[serde(flatten)]
    pub decisions: PlacementCounts,
    /// Jain's fairness index of responses per node: 1 if all n nodes served equally many, 1/n if one node served all.
    pub jain_index: Option<f64>,
}

/// Attempt counts and failure reasons.
#[derive(Clone, Debug, Serialize)]
pub struct AttemptStats {
    /// Attempts across all requests.
    pub total: u64,
    /// Attempts after each request's first.
    pub retries: u64,
    /// Number of failed attempts by reason.
    pub failed_by_reason: BTreeMap<String, u64>,
}

/// Statistics for one input image.
#[derive(Clone, Debug, Serialize)]
pub struct InputImageStats {
    pub name: String,
    pub format: &'static str,
    /// Width in pixels, or 0 if unknown.
    pub width: u32,
    /// Height in pixels, or 0 if unknown.
    pub height: u32,
    pub bytes: u64,
    /// Number of successful responses for this image.
    pub answers: u64,
    /// Mean response size.
    pub mean_answer_bytes: Option<u64>,
}

/// Verification results and cost.
#[derive(Clone, Debug, Default, Serialize)]
pub struct VerificationStats {
    /// Number of responses verified.
    pub checked: u64,
    /// Number of responses that failed verification.
    pub wrong: u64,
    /// Verification time in seconds, summed over all workers.
    pub work_s: f64,
    /// Time that clients were blocked by verification backpressure, in seconds, summed over all clients. Excluded from
    /// latency.
    pub clients_waited_s: f64,
    /// Number of verification workers.
    pub workers: usize,
}

/// A user-defined threshold and its result.
#[derive(Clone, Debug, Serialize)]
pub struct ThresholdResult {
    /// The threshold expression as entered.
    pub expression: String,
    /// The measured value. `None` if there were no samples.
    pub value: Option<f64>,
    /// Whether the threshold was met.
    pub ok: bool,
}

impl ThresholdResult {
    /// Evaluates all thresholds against the run's metrics.
    pub fn evaluate_all(thresholds: &[MetricThreshold], metrics: &LoadTestMetrics) -> Vec<ThresholdResult> {
        let row = |threshold: &MetricThreshold| ThresholdResult {
            expression: threshold.expression.clone(),
            value: threshold.value(metrics),
            ok: threshold.is_met(metrics),
        };
        thresholds.iter().map(row).collect()
    }
}

/// CPU time and memory usage of a process.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ResourceUsage {
    /// CPU time during the load, in milliseconds.
    pub cpu_ms: u64,
    /// Mean number of cores in use during the load, e.g. 1.5.
    pub cpu_cores: f64,
    /// Peak observed resident memory, in bytes.
    pub memory_max_bytes: u64,
}

/// Metrics for one node.
#[derive(Clone, Debug, Serialize)]
pub struct NodeReportRow {
    pub node: NodeId,
    pub address: String,
    /// State at the end of the run. `None` if the node was unreachable.
    pub state: Option<NodeState>,
    /// Whether the node was the coordinator at the end of the run.
    pub is_coordinator: bool,
    /// Successful responses received from this node.
    pub answers: u64,
    /// Jobs completed, as counted by the node. Exceeds `answers` if a response was lost.
    pub jobs_done: u64,
    /// Jobs rejected with `Busy`.
    pub jobs_refused: u64,
    /// Duplicate requests served from the node's response cache.
    pub repeats_answered: u64,
    /// Jobs assigned as coordinator, including retries.
    pub placements: u64,
    /// Mean sampled load.
    pub load_mean: f64,
    /// Maximum sampled load.
    pub load_max: NodeLoad,
    pub usage: ResourceUsage,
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
    pub fn with_details(
        statistics: &RequestStatistics,
        mut inputs: ReportInputs,
        details: RunDetails,
    ) -> LoadTestReport {
        for (index, row) in inputs.pictures.iter_mut().enumerate() {
            let (responses, bytes) = statistics.by_picture.get(&index).copied().unwrap_or_default();
            row.answers = responses;
            row.mean_answer_bytes = bytes.checked_div(responses);
        }
        for row in &mut inputs.nodes {
            row.answers = statistics.by_node.get(&row.node).map_or(0, |latencies| latencies.count());
        }
        let metrics = statistics.metrics();
        let by_operation = statistics.by_operation.iter();
        let sent = statistics.requests - statistics.not_sent;
        let mut report = LoadTestReport {
            schema_version: SCHEMA_VERSION,
            tool: ToolVersion::current(),
            host: inputs.host,
            totals: LoadTestTotals {
                duration_s: statistics.duration.as_secs_f64(),
                requests: statistics.requests,
                planned: inputs.planned,
                successful: statistics.successful,
                failed: statistics.requests - statistics.successful,
                wrong: statistics.wrong,
                not_sent: statistics.not_sent,
                bytes_in: statistics.bytes_in,
                bytes_out: statistics.bytes_out,
            },
            load_balancing: LoadBalancingStats {
                decisions: statistics.decisions.clone(),
                jain_index: statistics.balance(inputs.nodes.len()),
            },
            by_operation: by_operation.map(|(name, latencies)| ((*name).to_owned(), latencies.into())).collect(),
            by_node: statistics.by_node.iter().map(|(node, latencies)| (*node, latencies.into())).collect(),
            service_time: (&statistics.service).into(),
            failed_requests: (&statistics.failed).into(),
            errors: statistics.failures.clone(),
            error_examples: statistics.failure_examples.clone(),
            attempts: AttemptStats {
                total: statistics.attempts,
                retries: statistics.attempts.saturating_sub(sent),
                failed_by_reason: statistics.retries.clone(),
            },
            pictures: inputs.pictures,
            verification: inputs.verification,
            rights: inputs.rights,
            thresholds: ThresholdResult::evaluate_all(&inputs.thresholds, &metrics),
            elections: inputs.elections,
            failures: inputs.failures,
            periods: inputs.periods,
            nodes: inputs.nodes,
            demo_process: inputs.demo_process,
            timeline: statistics.seconds.clone(),
            notes: inputs.notes,
            files: inputs.files,
            run: inputs.run,
            conditions: details.conditions,
            node_load: details.node_load,
            generator_limits: details.generator_limits,
            story: Vec::new(),
            latencies: statistics.all.clone(),
            metrics,
        };
        report.story = narrative::summarize(&report);
        report
    }

    /// Returns the count and latency of all successful requests.
    pub fn all_latencies(&self) -> LatencySummary {
        LatencySummary { count: self.totals.successful, latency_ms: self.metrics.latency_ms.clone() }
    }

    /// Returns whether every threshold was met.
    pub fn meets_thresholds(&self) -> bool {
        self.thresholds.iter().all(|threshold| threshold.ok)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use image_cloud_base::protocol::event::NodeEvent;

    use super::*;
    use crate::outages::{self, UnresponsivePeriod};
    use crate::request_record::LoadRequestRecord;
    use crate::{failure_impact, test_fixtures};

    /// Returns a fixed report with two elections, one failure, three nodes and two images.
    pub fn sample_report() -> LoadTestReport {
        let mut records: Vec<_> = (0..60)
            .map(|index| {
                test_fixtures::success_record(index, 1 + (index % 3) as u16, index * 100, index * 100 + 40 + index % 7)
            })
            .collect();
        records[25].attempts.insert(
            0,
            test_fixtures::attempt(Some(1), image_cloud_client::JobPlacementSource::Coordinator, Some("timeout")),
        );
        records.push(test_fixtures::failed_record(60, "timeout", 2000, 4500));
        let mut report = build_report(&test_fixtures::events(), &[], &records, None);
        report.tool = ToolVersion { name: "image-cloud demo", version: "0.1.0", profile: "debug build" };
        report
    }

    /// Builds a report from the given events, unresponsive periods and records.
    pub fn build_report(
        events: &[NodeEvent],
        unresponsive: &[UnresponsivePeriod],
        records: &[LoadRequestRecord],
        rate: Option<f64>,
    ) -> LoadTestReport {
        let statistics = RequestStatistics::from_records(records);
        let node = |id: u16| NodeReportRow {
            node: NodeId(id),
            address: format!("127.0.0.1:800{id}"),
            state: Some(NodeState::Active),
            is_coordinator: id == 2,
            answers: 0,
            jobs_done: 20,
            jobs_refused: 0,
            repeats_answered: 0,
            placements: if id == 2 { 30 } else { 0 },
            load_mean: 0.5,
            load_max: NodeLoad::from_hundredths(125),
            usage: ResourceUsage { cpu_ms: 3000, cpu_cores: 0.5, memory_max_bytes: 88 << 20 },
        };
        let image_row = |name: &str, format: &'static str| InputImageStats {
            name: name.to_owned(),
            format,
            width: 640,
            height: 480,
            bytes: 100_000,
            answers: 0,
            mean_answer_bytes: None,
        };
        let failures = outages::extract_failures(events, unresponsive, records, test_fixtures::START_UNIX_MS);
        let inputs = ReportInputs {
            host: HostMachineSpecs { cores: 2, memory_bytes: 8 << 30, os: "linux" },
            run: LoadTestSettings {
                id: "20261121-031446-7f3a".to_owned(),
                started_unix_ms: test_fixtures::START_UNIX_MS,
                seed: 42,
                model: "closed",
                rate,
                clients: 50,
                requests_each: 2,
                operation: "seal".to_owned(),
                failures: "scenario".to_owned(),
                verify: "all".to_owned(),
                nodes: 3,
                workers_per_node: Some(1),
                attached: vec![],
                partial: false,
            },
            planned: records.len() as u64,
            pictures: vec![image_row("demo-1.jpg", "jpeg"), image_row("demo-2.png", "png")],
            verification: VerificationStats { checked: 60, wrong: 0, work_s: 0.31, clients_waited_s: 0.0, workers: 1 },
            thresholds: vec!["p95<250ms".parse().unwrap(), "success_rate>=1".parse().unwrap()],
            elections: outages::extract_elections(events, test_fixtures::START_UNIX_MS),
            periods: failure_impact::compute_periods(&failures, records, &[]),
            failures,
            nodes: (1..=3).map(node).collect(),
            demo_process: ResourceUsage { cpu_ms: 900, cpu_cores: 0.15, memory_max_bytes: 60 << 20 },
            rights: None,
            notes: vec!["the demo and its nodes share the machine".to_owned()],
            files: vec!["runs/x/report.json".to_owned()],
        };
        LoadTestReport::new(&statistics, inputs)
    }
}
