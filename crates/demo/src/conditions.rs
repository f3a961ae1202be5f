//! The conditions of an experiment: its duration, the length of its failures, the placement policy and each node's
//! capacity. [`ConditionArguments`] holds the flags, and [`RunConditions`] their record in the report.

use std::time::Duration;

use clap::ValueEnum;
use image_cloud_base::config::JobsConfig;
use image_cloud_base::id::NodeId;
use image_cloud_base::units::parse::{integer_parser, parse_duration, parse_millis};
use image_cloud_client::jobs::PlacementPolicy;
use serde::Serialize;

/// Clients abandon a request after 30 s, so no job with a longer delay could succeed.
const MAX_DELAY_MS: u64 = 29_999;

/// The flags that set an experiment's conditions.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(about = None, long_about = None)]
pub struct ConditionArguments {
    /// Send requests for this long, e.g. 10s or 5m, instead of a fixed number
    #[arg(long, short = 'd', value_name = "TIME", value_parser = parse_run_duration, conflicts_with = "requests")]
    pub duration: Option<Duration>,
    /// Duration of each injected failure, e.g. 3s [default: 20% of the run, at most 5s]
    #[arg(long, value_name = "TIME", value_parser = parse_failure_duration)]
    pub fail_for: Option<Duration>,
    /// Minimum duration of every job in milliseconds: one value, or one per node, e.g. 50,50,500 [default: 0]
    #[arg(long, value_name = "MS,...", value_delimiter = ',', value_parser = parse_delay)]
    pub delay: Vec<u64>,
    /// Number of image workers: one value, or one per node, e.g. 1,2,8 [default: cores divided by nodes]
    #[arg(long, value_name = "N,...", value_delimiter = ',', value_parser = integer_parser::<u32>(1..=1024))]
    pub workers: Vec<u32>,
    /// Job placement policy
    #[arg(long, value_enum, default_value_t = Placement::Load)]
    pub placement: Placement,
}

fn parse_run_duration(text: &str) -> Result<Duration, String> {
    let range = Duration::from_secs(1)..=Duration::from_secs(24 * 3600);
    Some(parse_duration(text)?).filter(|duration| range.contains(duration)).ok_or_else(|| "expected 1s to 24h".into())
}

fn parse_failure_duration(text: &str) -> Result<Duration, String> {
    let range = Duration::from_millis(100)..=Duration::from_secs(600);
    Some(parse_duration(text)?)
        .filter(|duration| range.contains(duration))
        .ok_or_else(|| "expected 100ms to 10m".into())
}

fn parse_delay(text: &str) -> Result<u64, String> {
    Some(parse_millis(text)?)
        .filter(|millis| *millis <= MAX_DELAY_MS)
        .ok_or_else(|| "expected less than 30s, which is the request timeout".into())
}

impl ConditionArguments {
    /// Returns the job settings of each of the demo's own nodes.
    ///
    /// Every node can queue all `concurrent_requests`. With shorter queues, a run with many clients would measure their
    /// backoff after rejections instead of the cluster.
    pub fn node_jobs(&self, nodes: u16, cores: usize, concurrent_requests: u32) -> Vec<JobsConfig> {
        let defaults = JobsConfig::default();
        let default_workers = (cores / usize::from(nodes)).max(1) as u32;
        let jobs = |index: usize| {
            let workers = value_for_node(&self.workers, index).unwrap_or(default_workers);
            JobsConfig {
                workers,
                waiting_per_worker: defaults.waiting_per_worker.max(concurrent_requests.div_ceil(workers)),
                simulated_delay_ms: value_for_node(&self.delay, index).unwrap_or(0),
                ..defaults.clone()
            }
        };
        (0..usize::from(nodes)).map(jobs).collect()
    }
}

/// Returns a node's value from a list that has no value, one for all nodes, or one per node.
fn value_for_node<T: Copy>(values: &[T], index: usize) -> Option<T> {
    values.get(index).or(values.first()).copied()
}

/// How jobs are assigned to nodes. All policies share one retry policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Placement {
    /// The coordinator assigns each job by load
    #[default]
    Load,
    /// Clients use the nodes in turn
    RoundRobin,
    /// Clients use one node, and another only if it fails
    Single,
}

impl Placement {
    /// Returns the name used in flags and reports.
    pub const fn name(self) -> &'static str {
        self.policy().as_str()
    }

    /// Returns the client's implementation of this policy.
    pub const fn policy(self) -> PlacementPolicy {
        match self {
            Placement::Load => PlacementPolicy::Load,
            Placement::RoundRobin => PlacementPolicy::RoundRobin,
            Placement::Single => PlacementPolicy::Single,
        }
    }
}

/// The conditions of a run, for the report.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RunConditions {
    /// How long requests were sent. `None` if the run had a fixed number of requests.
    pub duration_s: Option<f64>,
    /// The requested duration of each failure, if any.
    pub fail_for_s: Option<f64>,
    /// `load`, `round-robin` or `single`.
    pub placement: String,
    pub nodes: Vec<NodeConditions>,
}

impl RunConditions {
    /// Describes a run. `node_jobs` has the settings of the demo's own nodes, and is empty for an attached cluster.
    pub fn new(arguments: &ConditionArguments, node_jobs: &[JobsConfig]) -> RunConditions {
        let node = |(id, jobs): (u16, &JobsConfig)| NodeConditions {
            node: NodeId(id),
            workers: jobs.workers,
            delay_ms: Some(jobs.simulated_delay_ms),
        };
        RunConditions {
            duration_s: arguments.duration.map(|duration| duration.as_secs_f64()),
            fail_for_s: arguments.fail_for.map(|duration| duration.as_secs_f64()),
            placement: arguments.placement.name().to_owned(),
            nodes: (1..).zip(node_jobs).map(node).collect(),
        }
    }

    /// Returns the number of workers per node, if all nodes have the same number.
    pub fn uniform_workers(&self) -> Option<usize> {
        let workers = self.nodes.first()?.workers;
        self.nodes.iter().all(|node| node.workers == workers).then_some(workers as usize)
    }
}

impl Default for RunConditions {
    fn default() -> Self {
        RunConditions::new(&ConditionArguments::default(), &[])
    }
}

/// The capacity of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeConditions {
    pub node: NodeId,
    /// Number of image workers.
    pub workers: u32,
    /// Minimum duration of every job. `None` for an attached node, which does not report it.
    pub delay_ms: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_value_applies_to_all_nodes_and_a_list_to_each() {
        let arguments = ConditionArguments { delay: vec![50], workers: vec![1, 2, 8], ..Default::default() };
        let conditions = RunConditions::new(&arguments, &arguments.node_jobs(3, 2, 10));
        let nodes: Vec<_> = conditions.nodes.iter().map(|node| (node.node.0, node.workers, node.delay_ms)).collect();
        assert_eq!(nodes, [(1, 1, Some(50)), (2, 2, Some(50)), (3, 8, Some(50))]);
        assert_eq!(conditions.uniform_workers(), None);

        let defaults = ConditionArguments::default();
        assert_eq!(RunConditions::new(&defaults, &defaults.node_jobs(3, 8, 10)).uniform_workers(), Some(2));
    }

    #[test]
    fn every_node_can_queue_all_concurrent_requests() {
        let arguments = ConditionArguments { workers: vec![1, 3, 100], ..Default::default() };
        let queues: Vec<u32> = arguments.node_jobs(3, 2, 1000).iter().map(|jobs| jobs.waiting_per_worker).collect();
        assert_eq!(queues, [1000, 334, 32]);
    }
}
