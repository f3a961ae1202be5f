//! The report model. Every output format is rendered from the one [`RunReport`] struct.
//!
//! `report.json` is this struct serialized. `docs/report.schema.json` describes it, and `tests/cluster/demo_report.rs`
//! checks that the two agree. Fields are only ever added, so a missing one has its default value.
//!
//! An open loop sends requests on a schedule, at a target rate. In a closed loop, each client waits for a response
//! before it sends again.

use std::collections::BTreeMap;

use image_cloud_protocol::id::{NodeId, NodeLoad};
use image_cloud_protocol::node_counters::MessageCounts;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::chart_column::Column;
use super::failure::NodeFailureReport;
use super::failure_impact::FailurePeriodMetrics;
use super::leadership::Election;
use super::silences::ConnectionLoss;
use super::statistics::{LatencyDistribution, LatencySummary, PlacementCounts, TimelineBucket};
use super::threshold::MetricThreshold;
use super::utilization::Utilization;
use crate::cluster::clock_offset::NodeClock;
use crate::cluster::node_load::NodeLoadHistory;
use crate::cluster::node_stats::{NodeReportRow, ResourceUsage};
use crate::cluster::replica_comparison::ReplicaComparison;
use crate::load::generator_limits::GeneratorLimitHit;
use crate::load::host_info::HostMachineSpecs;
use crate::load::share_workload::reconcile::ViewReconciliationTotals;
use crate::load::verification_workers::VerificationStats;
use crate::record::command::RunCommand;
use crate::record::condition_list::ConditionList;
use crate::record::manifest::{MergedRunSummary, RunManifest};
use crate::record::metrics::LoadTestMetrics;
use crate::record::settings::{InputImageStats, LoadTestSettings, RunConditions, ToolVersion};

/// The full report of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunReport {
    pub schema_version: u32,
    pub tool: ToolVersion,
    pub host: HostMachineSpecs,
    pub run: LoadTestSettings,
    pub conditions: RunConditions,
    /// The summary of the run, in sentences.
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
    /// Statistics for each input image.
    #[serde(rename = "pictures")]
    pub images: Vec<InputImageStats>,
    /// Verification results and cost.
    pub verification: VerificationStats,
    /// The totals that show whether the view counts of shared images are consistent. `None` without `--op share`.
    pub rights: Option<ViewReconciliationTotals>,
    /// User-defined thresholds and their results.
    pub thresholds: Vec<ThresholdResult>,
    /// All elections, oldest first.
    pub elections: Vec<Election>,
    pub failures: Vec<NodeFailureReport>,
    /// Metrics for normal operation, followed by those for each failure.
    pub periods: Vec<FailurePeriodMetrics>,
    /// The longest time without a successful response, across all periods.
    pub longest_gap_ms: Option<f64>,
    pub nodes: Vec<NodeReportRow>,
    /// Resource usage of the demo process, which shares the machine with its nodes.
    pub demo_process: ResourceUsage,
    /// Per-second metrics.
    pub timeline: Vec<TimelineBucket>,
    /// Each node's load over time.
    pub node_load: NodeLoadHistory,
    /// The load generator's own limits that the run reached.
    pub generator_limits: Vec<GeneratorLimitHit>,
    /// How many requests were in flight, and what limited the run. `None` if the run did not record it.
    pub concurrency: Option<Concurrency>,
    /// Periods in which the load generator could not reach nodes that are not known to have failed.
    pub connection_losses: Vec<ConnectionLoss>,
    /// Whether events were lost, so that `failures` and `elections` may be incomplete.
    pub has_gaps_in_events: bool,
    /// Each node's clock, compared with the load generator's.
    pub clocks: Vec<NodeClock>,
    /// The runs that were merged into this one. Empty for a single run.
    pub merged_from: Vec<MergedRunSummary>,
    /// Caveats for interpreting the report.
    pub notes: Vec<String>,
    /// Paths of the files in the run directory.
    pub files: Vec<String>,
    /// Latency histogram of successful requests, for the charts. `latency.hgrm` stores it.
    #[serde(skip)]
    pub latencies: LatencyDistribution,
    /// The command that repeats the run.
    pub(crate) command: Option<String>,
    /// The options of `command`, from which the text report derives the commands that it suggests.
    #[serde(skip)]
    pub(crate) options: Option<RunCommand>,
    /// The settings of the demo's own nodes that differ from the defaults.
    pub(crate) node_settings: BTreeMap<String, Value>,
    /// The messages of each term's election, if they were counted.
    pub(crate) election_messages: BTreeMap<u64, MessageCounts>,
    /// The columns of a short run's charts. Empty if the charts show the seconds of `timeline`.
    #[serde(skip)]
    pub(crate) narrow_columns: Vec<Column>,
    pub(crate) effective_conditions: ConditionList,
    /// The names of the conditions that `command` does not determine.
    pub(crate) not_reproduced: Vec<String>,
    /// The notes that say what the user asked for, but did not get.
    pub(crate) warnings: Vec<String>,
    pub(crate) replicas: ReplicaComparison,
    /// See [`RunManifest::simulated_loads`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) simulated_loads: BTreeMap<NodeId, NodeLoad>,
}

impl RunReport {
    /// Derives the conditions that the report lacks, as those of older releases do.
    pub(crate) fn with_derived_conditions(self) -> RunReport {
        let effective_conditions = ConditionList::of(&RunManifest {
            tool: self.tool.clone(),
            host: self.host.clone(),
            run: self.run.clone(),
            conditions: self.conditions.clone(),
            merged_from: self.merged_from.clone(),
            node_settings: self.node_settings.clone(),
            inherited_conditions: self.effective_conditions.clone(),
            ..RunManifest::default()
        });
        RunReport { effective_conditions, ..self }
    }

    /// Returns the count and latency of all successful requests.
    pub(crate) fn all_latencies(&self) -> LatencySummary {
        LatencySummary { count: self.totals.successful, latency_ms: self.metrics.latency_ms.clone() }
    }

    /// Returns whether the load generator was paused during the run.
    pub(crate) fn was_paused(&self) -> bool {
        self.generator_limits.iter().any(|limit| limit.name == "paused")
    }

    /// Returns whether the warm-up's requests outlasted the whole run, so that no request was measured.
    pub(crate) fn has_only_warm_up(&self) -> bool {
        self.totals.requests == 0 && !self.run.partial && !self.conditions.warm_up().is_zero()
    }

    pub(crate) fn utilization(&self) -> Option<&Utilization> {
        self.concurrency.as_ref().map(|concurrency| &concurrency.utilization)
    }

    /// Returns whether the run's directory has a log of each node. That requires that this run started the nodes
    /// itself, instead of attaching to a running cluster or merging other runs.
    pub(crate) fn has_node_logs(&self) -> bool {
        self.run.attached.is_empty() && self.merged_from.is_empty()
    }

    /// Returns whether every threshold was met.
    pub(crate) fn meets_thresholds(&self) -> bool {
        self.thresholds.iter().all(|threshold| threshold.ok)
    }
}

/// Totals for the whole run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadTestTotals {
    /// Time from the first send to the last result. In an open loop, at least the length of the schedule.
    pub(crate) duration_s: f64,
    /// Completed requests, including those that were due but never sent.
    pub(crate) requests: u64,
    /// Planned requests. Exceeds `requests` only if a run with a fixed number of requests was interrupted.
    pub(crate) planned: u64,
    /// Requests with a correct response.
    pub(crate) successful: u64,
    /// Requests without a correct response.
    pub(crate) failed: u64,
    /// Incorrect responses. Included in `failed`.
    pub(crate) wrong: u64,
    /// Requests that were never sent. Included in `failed`.
    pub(crate) not_sent: u64,
    /// Total input image size of successful requests.
    pub(crate) bytes_in: u64,
    /// Total size of successful responses.
    pub(crate) bytes_out: u64,
}

/// Placement decisions by the coordinator and the clients, and how evenly the load was spread.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadBalancingStats {
    #[serde(flatten)]
    pub(crate) decisions: PlacementCounts,
    /// Jain's fairness index of responses per node: 1 if all n nodes served equally many, 1/n if one node served all.
    pub(crate) jain_index: Option<f64>,
}

/// Attempt counts and failure reasons.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AttemptStats {
    /// Attempts across all requests.
    pub(crate) total: u64,
    /// Attempts after each request's first.
    pub(crate) retries: u64,
    /// Number of failed attempts by reason.
    pub(crate) failed_by_reason: BTreeMap<String, u64>,
}

/// A user-defined threshold and its result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ThresholdResult {
    /// The threshold expression as entered.
    pub(crate) expression: String,
    /// The measured value. `None` if there were no samples.
    pub(crate) value: Option<f64>,
    /// Whether the threshold was met.
    pub(crate) ok: bool,
}

impl ThresholdResult {
    /// Evaluates all thresholds against the run's metrics.
    pub(crate) fn evaluate_all(thresholds: &[MetricThreshold], metrics: &LoadTestMetrics) -> Vec<ThresholdResult> {
        thresholds
            .iter()
            .map(|threshold| ThresholdResult {
                expression: threshold.expression.clone(),
                value: threshold.value(metrics),
                ok: threshold.is_met(metrics),
            })
            .collect()
    }
}

/// How busy the clients were, and what limited them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Concurrency {
    /// Mean number of requests in flight.
    pub(crate) mean_in_flight: f64,
    /// The number of requests that a closed loop tries to keep in flight. `None` for an open loop.
    pub(crate) target_in_flight: Option<u32>,
    /// The fraction of the jobs' service time that they spent in a node's queue or on its workers.
    pub(crate) on_node_fraction: Option<f64>,
    pub(crate) limited_by: Bottleneck,
    /// A sentence that states `limited_by` and the evidence for it.
    pub(crate) explanation: String,
    /// How the jobs' service time divides. `None` if the nodes did not report it.
    pub(crate) job_time: Option<JobTimeParts>,
    /// The largest number of clients that ran together, in a closed loop with a ramp.
    pub(crate) peak_clients: Option<u32>,
    #[serde(default)]
    pub(crate) utilization: Utilization,
    pub(crate) backlog: Option<Backlog>,
}

/// Mean times of the successful jobs, in milliseconds. They add up to the mean service time of those jobs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub(crate) struct JobTimeParts {
    /// Until the successful upload started, including any earlier attempts.
    pub placement_ms: f64,
    /// The upload and the download.
    pub transfer_ms: f64,
    /// Waiting for a worker.
    pub queue_ms: f64,
    pub work_ms: f64,
}

/// What limited a run's throughput.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub(crate) enum Bottleneck {
    Nodes,
    /// The network between the load generator and the nodes.
    Link,
    LoadGenerator,
    /// The cluster sustained the rate of an open loop.
    TargetRate,
    #[default]
    Unknown,
    /// Nothing was saturated in a closed loop.
    Clients,
    /// Other programs took the largest share of this computer's saturated processors.
    OtherPrograms,
}

/// The evidence on whether an open loop sustained its rate.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Backlog {
    /// Seconds by which the latency grew per second.
    pub growth: f64,
    /// Half the width of the 99% confidence interval of `growth`.
    pub growth_error: f64,
    /// A lower bound for the responses per second while the cluster was busy. It counts as busy while at least the
    /// average number of requests are in flight.
    pub min_busy_rate: f64,
    /// How long the run was at its full rate, in multiples of the mean time of one job without queueing.
    pub job_times: f64,
    /// The longest time of a job on a worker.
    pub longest_work_s: f64,
}
