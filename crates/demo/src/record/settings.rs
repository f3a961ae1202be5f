//! The settings of a run, as recorded in `run.json` and `report.json`.
//!
//! An *attached* cluster is one that was already running (`--attach`). A *timed* run has a `--duration` instead of a
//! number of requests.

use std::time::Duration;

use image_cloud_base::cli::variants;
use image_cloud_client::jobs::PlacementPolicy;
use serde::{Deserialize, Serialize};

use crate::cluster::node_stats::NodeConditions;
use crate::load::request_plan::OperationMix;
use crate::load::request_record::LoadRequestKind;

pub(crate) const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_WARM_UP_S: f64 = 24.0 * 3600.0;

/// The tool that produced the report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ToolVersion {
    pub(crate) name: String,
    pub(crate) version: String,
    /// `release build` or `debug build`.
    pub(crate) profile: String,
}

impl ToolVersion {
    /// Describes the running binary.
    pub(crate) fn current() -> ToolVersion {
        let profile = if cfg!(debug_assertions) { "debug build" } else { "release build" };
        ToolVersion {
            name: "image-cloud demo".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            profile: profile.to_owned(),
        }
    }
}

/// The settings of the run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadTestSettings {
    /// Run ID, from which the request IDs are derived.
    pub id: String,
    /// When the load started, in Unix milliseconds.
    pub started_unix_ms: u64,
    pub seed: u64,
    /// `closed`: each client waits for a response before its next request. `open`: requests are sent on a fixed
    /// schedule.
    pub model: String,
    /// Requests per second across all clients, in the open-loop model.
    pub rate: Option<f64>,
    pub clients: u32,
    /// Requests per client. 0 in a timed run.
    pub requests_each: u32,
    /// The value of `--op`, e.g. `seal`.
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

impl LoadTestSettings {
    /// Returns `None` if this build does not know the recorded operation.
    pub(crate) fn operation_mix(&self) -> Option<OperationMix> {
        variants::parse(&self.operation)
    }

    pub(crate) fn is_sharing(&self) -> bool {
        self.operation_mix().is_some_and(OperationMix::is_sharing)
    }
}

/// The recorded form of the effective conditions. `condition_list` derives, compares and merges them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConditionList(pub(super) Vec<Condition>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Condition {
    pub name: String,
    /// `None` if it is unknown.
    pub value: Option<String>,
}

/// Statistics for one input image.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InputImageStats {
    pub name: String,
    pub format: String,
    /// Width in pixels, or 0 if unknown.
    pub width: u32,
    /// Height in pixels, or 0 if unknown.
    pub height: u32,
    pub bytes: u64,
    /// Number of successful responses for this image.
    #[serde(rename = "answers")]
    pub responses: u64,
    /// Mean response size.
    #[serde(rename = "mean_answer_bytes")]
    pub mean_response_bytes: Option<u64>,
}

/// The conditions of a run, for the report.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunConditions {
    /// The length of a timed run. `None` if the run had a fixed number of requests.
    pub(crate) duration_s: Option<f64>,
    /// The requested duration of each failure, if any.
    pub(crate) fail_for_s: Option<f64>,
    /// The value of `--placement`, e.g. `load`.
    pub(crate) placement: String,
    pub(crate) nodes: Vec<NodeConditions>,
    /// The emulated round-trip times to the nodes: none, one for all, or one per node.
    pub(crate) latency_ms: Vec<u64>,
    /// The emulated bandwidths in Mbit/s: none, one for all nodes, or one per node.
    pub(crate) bandwidth_mbit: Vec<f64>,
    /// The number of nodes that were kept failed for the whole run.
    pub(crate) down: u16,
    /// The length of the warm-up, which precedes the measured load.
    pub(crate) warm_up_s: Option<f64>,
    /// The time in which the load rose from zero, including the warm-up.
    pub(crate) ramp_s: Option<f64>,
    /// `uniform` or `poisson`.
    pub(crate) arrivals: String,
    /// The requested deadline of each request, if any.
    pub(crate) timeout_s: Option<f64>,
}

impl RunConditions {
    /// Returns the number of workers per node, if all nodes have the same number.
    pub(crate) fn uniform_workers(&self) -> Option<usize> {
        let workers = self.nodes.first()?.workers;
        self.nodes.iter().all(|node| node.workers == workers).then_some(workers as usize)
    }

    /// Returns the length of the warm-up: at most a day, and zero if there was none or the recorded value is negative.
    pub(crate) fn warm_up(&self) -> Duration {
        let seconds = self.warm_up_s.unwrap_or(0.0).min(MAX_WARM_UP_S);
        Duration::try_from_secs_f64(seconds).unwrap_or_default()
    }

    /// Returns when the load reaches its full size, in seconds after the warm-up.
    pub(crate) fn ramp_end_s(&self) -> f64 {
        (self.ramp_s.unwrap_or(0.0) - self.warm_up_s.unwrap_or(0.0)).max(0.0)
    }

    /// Returns the seconds over which an open loop scheduled its `requests`, if that is known.
    pub(crate) fn schedule_s(&self, run: &LoadTestSettings, requests: u64) -> Option<f64> {
        let rate = run.rate?;
        if self.arrivals == "poisson" || self.ramps_during_measured_load() {
            // The requests were unevenly spaced, so the time is known only if the run lasted its planned duration.
            return if run.partial { None } else { self.duration_s };
        }
        Some(requests as f64 / rate)
    }

    fn ramps_during_measured_load(&self) -> bool {
        let Some(ramp_s) = self.ramp_s else { return false };
        match self.warm_up_s {
            Some(warm_up_s) => ramp_s > warm_up_s,
            None => true,
        }
    }
}

impl Default for RunConditions {
    fn default() -> Self {
        RunConditions {
            duration_s: None,
            fail_for_s: None,
            placement: PlacementPolicy::Load.to_string(),
            nodes: Vec::new(),
            latency_ms: Vec::new(),
            bandwidth_mbit: Vec::new(),
            down: 0,
            warm_up_s: None,
            ramp_s: None,
            arrivals: "uniform".to_owned(),
            timeout_s: None,
        }
    }
}

/// Returns a node's value from a list that has no value, one for all nodes, or one per node.
pub(crate) fn value_for_node<T: Copy>(values: &[T], index: usize) -> Option<T> {
    values.get(index).or(values.first()).copied()
}

/// Returns the manual's word for a recorded operation.
pub(crate) fn describe_operation(name: &str) -> &str {
    match variants::parse(name) {
        Some(OperationMix::Seal) => "encryption",
        Some(OperationMix::Label) => "labeling",
        Some(OperationMix::Mix) => "encryption and labeling",
        Some(OperationMix::Share) => "sharing",
        None => name,
    }
}

/// Returns the manual's word for a recorded kind of request.
pub(crate) fn describe_request_kind(name: &str) -> &str {
    match LoadRequestKind::from_name(name) {
        Some(LoadRequestKind::Seal) => "encryption",
        Some(LoadRequestKind::Label) => "labeling",
        Some(LoadRequestKind::View) => "view",
        Some(LoadRequestKind::DeniedView) => "denied view",
        None => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_follows_from_the_rate_only_if_the_ramp_ends_within_the_warm_up() {
        let run = LoadTestSettings { rate: Some(20.0), ..LoadTestSettings::default() };
        for (ramp_s, expected) in [(2.0, (0.0, Some(5.0))), (7.0, (4.0, Some(9.0)))] {
            let conditions = RunConditions {
                duration_s: Some(9.0),
                warm_up_s: Some(3.0),
                ramp_s: Some(ramp_s),
                ..Default::default()
            };
            assert_eq!((conditions.ramp_end_s(), conditions.schedule_s(&run, 100)), expected);
        }
    }
}
