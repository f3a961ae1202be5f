//! `run.json`: everything that a report needs besides the requests and the events.

use std::collections::BTreeMap;

use image_cloud_protocol::id::{NodeId, NodeLoad};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::command::RunCommand;
use super::metrics::LoadTestMetrics;
use super::settings::{ConditionList, InputImageStats, LoadTestSettings, RunConditions, ToolVersion};
use crate::cluster::history::ClusterObservations;
use crate::cluster::node_stats::ResourceUsage;
use crate::cluster::replica_comparison::ReplicaComparison;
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
    /// Each attached node's simulated plus added load when the run started. Nodes without such load are left out.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub simulated_loads: BTreeMap<NodeId, NodeLoad>,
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
    pub replicas: ReplicaComparison,
    pub notes: Vec<String>,
    /// The notes that say what the user asked for, but did not get. The summary shows them.
    pub warnings: Vec<String>,
    pub merged_from: Vec<MergedRunSummary>,
    /// `None` if an older release recorded the run.
    pub details: Option<RunDetails>,
    /// The checksum of each image's contents, by name. Empty if an older release recorded the run.
    pub image_checksums: BTreeMap<String, String>,
    /// The conditions of the merged runs or of the report from which this manifest was built. If this is empty, the
    /// conditions follow from the other fields.
    pub inherited_conditions: ConditionList,
    /// The names of the conditions that `command` does not determine.
    pub not_reproduced: Vec<String>,
}

/// The settings for which the public types have no field.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RunDetails {
    pub has_generated_images: bool,
    /// Whether the load generator had the key of the attached cluster.
    pub has_attached_key: bool,
    /// Each node's queue limit. Empty if it is unknown.
    pub waiting_per_worker: Vec<u32>,
    /// Each attached node's election strategy. Empty if it is unknown.
    pub attached_strategies: Vec<String>,
    /// Each node's build profile. Empty if it is unknown.
    pub node_builds: Vec<String>,
    /// Whether any attached node fails at random.
    pub has_random_failures: bool,
    pub nodes_kept_down: Vec<NodeId>,
}

/// One of the runs in a merged run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MergedRunSummary {
    pub(crate) id: String,
    /// The path from which it was first merged.
    pub(crate) path: String,
    /// When its load started, on the merged run's clock.
    pub(crate) started_unix_ms: u64,
    pub(crate) duration_s: f64,
    pub(crate) clients: u32,
    pub(crate) requests: u64,
    pub(crate) metrics: LoadTestMetrics,
}
