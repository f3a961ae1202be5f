//! `run.json`: everything that a report needs besides the requests and the events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::command::RunCommand;
use super::metrics::LoadTestMetrics;
use super::settings::{InputImageStats, LoadTestSettings, RunConditions, ToolVersion};
use crate::cluster::history::ClusterObservations;
use crate::cluster::node_stats::ResourceUsage;
use crate::load::generator_limits::GeneratorLimitHit;
use crate::load::host_info::HostMachineSpecs;
use crate::load::processor_meter::ProcessorUsage;
use crate::load::share_workload::reconcile::ViewReconciliationTotals;
use crate::load::verification_workers::VerificationStats;
use crate::load::write_probe::WriteProbeGroup;

/// The settings of a run, and what its load generator observed. Times in milliseconds are on the run's clock, which
/// is the load generator's.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RunManifest {
    pub tool: ToolVersion,
    pub host: HostMachineSpecs,
    /// The run as it was requested. `run` and `conditions` hold the settings that were actually used.
    pub spec: Value,
    /// The command line that repeats the run. `None` before 0.6.0, and for runs that were merged by hand.
    pub command: Option<RunCommand>,
    /// The settings of the demo's own nodes that differ from the defaults.
    pub node_settings: BTreeMap<String, Value>,
    pub run: LoadTestSettings,
    pub conditions: RunConditions,
    /// The planned number of requests. `None` for a timed run.
    pub planned: Option<u64>,
    /// The number of requests that a closed loop tries to keep in flight.
    pub target_in_flight: Option<u32>,
    /// The input images, with the response counts left at zero.
    pub images: Vec<InputImageStats>,
    pub thresholds: Vec<String>,
    pub cluster: ClusterObservations,
    pub demo_process: ResourceUsage,
    pub processors: ProcessorUsage,
    pub verification: VerificationStats,
    pub generator_limits: Vec<GeneratorLimitHit>,
    /// The start and end of each period in which the load generator did not run.
    pub pauses_ms: Vec<(u64, u64)>,
    /// The results of the key-value writes that measure write availability during the load.
    pub writes: Vec<WriteProbeGroup>,
    /// The result of reconciling the view counts of shared images, if the run shared any.
    pub rights: Option<ViewReconciliationTotals>,
    pub notes: Vec<String>,
    pub merged_from: Vec<MergedRunSummary>,
}

/// One of the runs in a merged run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MergedRunSummary {
    pub id: String,
    /// The path from which it was first merged.
    pub path: String,
    /// When its load started, on the merged run's clock.
    pub started_unix_ms: u64,
    pub duration_s: f64,
    pub clients: u32,
    pub requests: u64,
    pub metrics: LoadTestMetrics,
}
