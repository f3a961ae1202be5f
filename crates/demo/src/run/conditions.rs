//! The conditions of an experiment: its duration, the length of its failures, the placement policy and each node's
//! capacity and link. [`ConditionArguments`] holds the flags, and [`RunConditions`] their record in the report.
//!
//! The demo either starts its *own* nodes, or uses an *attached* cluster that is already running (`--attach`).

use std::time::Duration;

use image_cloud_base::config::JobsConfig;
use image_cloud_client::jobs::PlacementPolicy;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::MAX_MEMBERS;
use image_cloud_protocol::state_sync::SimulateFailureRequest;
use image_cloud_protocol::units::parse::{integer_parser, parse_duration, parse_millis};

use crate::cluster::link_emulator::LinkShape;
use crate::cluster::node_stats::NodeConditions;
use crate::record::settings::{DEFAULT_REQUEST_TIMEOUT, RunConditions, value_for_node};
use crate::run::shape_arguments::{Arrivals, ShapeArguments};
use crate::run::team_arguments::TeamArguments;

/// Clients abandon a request after 30 s, so no job with a longer delay could succeed.
const MAX_DELAY_MS: u64 = 29_999;

const MAX_LATENCY_MS: u64 = 2000;

/// Extra length of a `--down` failure. The nodes fail before the load starts, so their failure must also cover the
/// election of a new coordinator and the wait until all client machines start together.
const DOWN_MARGIN: Duration = Duration::from_secs(6);

/// The flags that set an experiment's conditions.
#[derive(Clone, Debug, Default, clap::Args, serde::Serialize, serde::Deserialize)]
#[command(about = None, long_about = None)]
pub(crate) struct ConditionArguments {
    /// Send requests for this long, e.g. 10s or 5m, instead of a fixed number
    #[arg(long, short = 'd', value_name = "TIME", value_parser = parse_run_duration, conflicts_with = "requests")]
    pub duration: Option<Duration>,
    /// Duration of each injected failure, e.g. 3s [default: 20% of the run, at most 5s]
    #[arg(long, value_name = "TIME", value_parser = parse_failure_duration)]
    pub fail_for: Option<Duration>,
    /// Keep N nodes failed for the whole run, the coordinator first (in a sweep, the lowest IDs); implies --failures none
    #[arg(long, value_name = "N", value_parser = integer_parser(0..=MAX_MEMBERS as u16 - 1))]
    pub down: Option<u16>,
    /// Minimum duration of every job in milliseconds: one value, or one per node, e.g. 50,50,500 [default: 0]
    #[arg(long, value_name = "MS,...", value_delimiter = ',', value_parser = parse_delay)]
    pub delay: Vec<u64>,
    /// Number of image workers: one value, or one per node, e.g. 1,2,8 [default: cores divided by nodes]
    #[arg(long, value_name = "N,...", value_delimiter = ',', value_parser = integer_parser::<u32>(1..=1024))]
    pub workers: Vec<u32>,
    /// Emulated round-trip time between the clients and a node in milliseconds: one value, or one per node, e.g. 2,2,80
    #[arg(long, value_name = "MS,...", value_delimiter = ',', value_parser = parse_latency)]
    pub latency: Vec<u64>,
    /// Emulated bandwidth between the clients and a node in Mbit/s: one value, or one per node, e.g. 200,200,20
    #[arg(long, value_name = "MBIT,...", value_delimiter = ',', value_parser = parse_bandwidth)]
    pub bandwidth: Vec<f64>,
    /// Job placement policy
    #[arg(long, value_enum, default_value_t = PlacementPolicy::Load)]
    pub placement: PlacementPolicy,
    #[command(flatten)]
    #[serde(flatten)]
    pub shape: ShapeArguments,
    #[command(flatten)]
    #[serde(flatten)]
    pub team: TeamArguments,
}

fn parse_run_duration(text: &str) -> Result<Duration, String> {
    let range = Duration::from_secs(1)..=Duration::from_secs(24 * 3600);
    let duration = parse_duration(text)?;
    if range.contains(&duration) { Ok(duration) } else { Err("expected 1s to 24h".into()) }
}

fn parse_failure_duration(text: &str) -> Result<Duration, String> {
    let range = Duration::from_millis(100)..=Duration::from_secs(600);
    let duration = parse_duration(text)?;
    if range.contains(&duration) { Ok(duration) } else { Err("expected 100ms to 10m".into()) }
}

fn parse_delay(text: &str) -> Result<u64, String> {
    let millis = parse_millis(text)?;
    if millis <= MAX_DELAY_MS { Ok(millis) } else { Err("expected less than 30s, which is the request timeout".into()) }
}

fn parse_latency(text: &str) -> Result<u64, String> {
    let millis = parse_millis(text)?;
    if millis <= MAX_LATENCY_MS { Ok(millis) } else { Err("expected at most 2s".into()) }
}

fn parse_bandwidth(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(mbit) if (0.1..=100_000.0).contains(&mbit) => Ok(mbit),
        _ => Err("expected a number of Mbit/s from 0.1 to 100000, e.g. 20".into()),
    }
}

impl ConditionArguments {
    /// Returns the emulated link to the node at `index`, or `None` if the run emulates no links.
    pub(crate) fn link(&self, index: usize) -> Option<LinkShape> {
        let latency_ms = value_for_node(&self.latency, index);
        let mbit_per_s = value_for_node(&self.bandwidth, index);
        if latency_ms.is_none() && mbit_per_s.is_none() {
            return None;
        }
        Some(LinkShape { round_trip: Duration::from_millis(latency_ms.unwrap_or(0)), mbit_per_s })
    }

    /// Returns how long the nodes of `--down` must fail to stay down while requests are sent. Returns `None` if the run
    /// has no `--duration`, or is longer than a simulated failure can be.
    pub(super) fn down_duration(&self) -> Option<Duration> {
        let duration = self.duration? + self.shape.warm_up.unwrap_or_default() + DOWN_MARGIN;
        (duration <= SimulateFailureRequest::MAX_DURATION).then_some(duration)
    }

    /// Returns how long an injected failure may continue after the last request is sent.
    pub(crate) fn failure_overhang(&self) -> Duration {
        if self.down.unwrap_or(0) > 0 {
            // The nodes stay down until the last request has timed out.
            self.shape.timeout.unwrap_or(DEFAULT_REQUEST_TIMEOUT)
        } else {
            self.fail_for.unwrap_or_default()
        }
    }

    /// Returns the sockets that one connection needs: the client's, plus two more if it passes through an emulated
    /// link.
    pub(crate) fn sockets_per_connection(&self) -> u32 {
        // Either all nodes have an emulated link or none has, so checking the first is enough.
        let emulates_links = self.link(0).is_some();
        if emulates_links { 3 } else { 1 }
    }
}

impl RunConditions {
    /// Describes a run. `node_jobs` has the settings of the demo's own nodes, and is empty for an attached cluster.
    pub(crate) fn new(arguments: &ConditionArguments, node_jobs: &[JobsConfig]) -> RunConditions {
        let mut nodes = Vec::new();
        for (id, jobs) in (1..).zip(node_jobs) {
            nodes.push(NodeConditions {
                node: NodeId(id),
                workers: jobs.workers,
                delay_ms: Some(jobs.simulated_delay_ms),
            });
        }
        let shape = &arguments.shape;
        let arrivals = if shape.arrivals == Some(Arrivals::Poisson) { "poisson" } else { "uniform" };
        let seconds = |time: Option<Duration>| time.map(|time| time.as_secs_f64());
        RunConditions {
            duration_s: seconds(arguments.duration),
            fail_for_s: seconds(arguments.fail_for),
            placement: arguments.placement.to_string(),
            nodes,
            latency_ms: arguments.latency.clone(),
            bandwidth_mbit: arguments.bandwidth.clone(),
            down: arguments.down.unwrap_or(0),
            warm_up_s: seconds(shape.warm_up),
            ramp_s: seconds(shape.ramp),
            arrivals: arrivals.to_owned(),
            timeout_s: seconds(shape.timeout),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_value_applies_to_all_nodes_and_a_list_to_each() {
        let arguments = ConditionArguments { delay: vec![50], workers: vec![1, 2, 8], ..Default::default() };
        let conditions = RunConditions::new(&arguments, &arguments.node_jobs(&JobsConfig::default(), 3, 2, 10));
        let nodes: Vec<_> = conditions.nodes.iter().map(|node| (node.node.0, node.workers, node.delay_ms)).collect();
        assert_eq!(nodes, [(1, 1, Some(50)), (2, 2, Some(50)), (3, 8, Some(50))]);
        assert_eq!(conditions.uniform_workers(), None);

        let defaults = ConditionArguments::default();
        assert_eq!(
            RunConditions::new(&defaults, &defaults.node_jobs(&JobsConfig::default(), 3, 8, 10)).uniform_workers(),
            Some(2)
        );
    }

    #[test]
    fn every_node_can_queue_all_concurrent_requests() {
        let arguments = ConditionArguments { workers: vec![1, 3, 100], ..Default::default() };
        let queues: Vec<u32> = arguments
            .node_jobs(&JobsConfig::default(), 3, 2, 1000)
            .iter()
            .map(|jobs| jobs.waiting_per_worker)
            .collect();
        assert_eq!(queues, [1000, 334, 32]);
    }
}
