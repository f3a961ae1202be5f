//! A node's load in detail: its parts, the load that an administrator adds, and the measurements for job placement.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{NodeId, NodeLoad};

/// The parts of a node's load, in jobs per worker. The load is their sum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LoadParts {
    /// Queued and running jobs per worker, smoothed.
    pub jobs: NodeLoad,
    /// From 0 for a node that gets the CPU when it needs it, to 4 for a node that almost never does.
    pub cpu_starvation: NodeLoad,
    /// The `jobs.simulated_load` setting.
    pub simulated: NodeLoad,
    /// Temporary load added by an administrator.
    pub added: NodeLoad,
}

impl LoadParts {
    /// Returns the load. The `load_formula` module computes the parts.
    pub fn total(&self) -> NodeLoad {
        let parts = [self.jobs, self.cpu_starvation, self.simulated, self.added];
        NodeLoad::from_hundredths(parts.into_iter().map(NodeLoad::hundredths).fold(0, u32::saturating_add))
    }

    /// Adjusts the parts so that they add up to `load`, a total that was measured a moment earlier or later. Only
    /// `jobs` is adjusted, because the other parts change slowly.
    pub fn with_total(self, load: NodeLoad) -> LoadParts {
        let load_without_jobs = LoadParts { jobs: NodeLoad::default(), ..self }.total();
        let jobs_hundredths = load.hundredths().saturating_sub(load_without_jobs.hundredths());
        LoadParts { jobs: NodeLoad::from_hundredths(jobs_hundredths), ..self }
    }
}

/// Formats the sum, e.g. `jobs 0.50 + CPU starvation 0.00 + added 5.00`. Simulated and added load are omitted if zero.
impl fmt::Display for LoadParts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "jobs {} + CPU starvation {}", self.jobs, self.cpu_starvation)?;
        for (name, load) in [("simulated", self.simulated), ("added", self.added)] {
            if load.hundredths() > 0 {
                write!(formatter, " + {name} {load}")?;
            }
        }
        Ok(())
    }
}

/// Request body of `POST /api/v1/node/load`. Replaces any load that was added before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddLoadRequest {
    /// The load to add, in jobs per worker, at most 1,000. Zero clears the added load.
    #[serde(deserialize_with = "non_negative_load")]
    pub load: NodeLoad,
    /// How long the load lasts, in milliseconds, from 1 to 3,600,000. Not needed to clear the load.
    #[serde(default)]
    pub duration_ms: u64,
}

impl AddLoadRequest {
    /// Maximum added load.
    pub const MAX_LOAD: NodeLoad = NodeLoad::from_hundredths(100_000);
    /// Maximum duration of an added load: one hour.
    pub const MAX_DURATION: Duration = Duration::from_secs(3600);
    /// The request that clears the added load.
    pub const CLEAR: AddLoadRequest = AddLoadRequest { load: NodeLoad::from_hundredths(0), duration_ms: 0 };
}

/// Rejects a negative number, which [`NodeLoad`] would turn into zero.
fn non_negative_load<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<NodeLoad, D::Error> {
    let load = f64::deserialize(deserializer)?;
    if load < 0.0 {
        return Err(serde::de::Error::custom("load must not be negative"));
    }
    Ok(NodeLoad::from(load))
}

/// Temporary load that an administrator added to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AddedLoad {
    /// The added load, in jobs per worker.
    pub load: NodeLoad,
    /// Time until the load expires, in milliseconds.
    pub remaining_ms: u64,
}

/// A leadership transfer that takes place if its target remains the better coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedTransfer {
    /// The less loaded or preferred node.
    pub to: NodeId,
    /// Time until both the hold time and the cooldown have passed, in milliseconds.
    pub remaining_ms: u64,
}

/// The parts of one candidate's load in an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CandidateLoadParts {
    /// The candidate.
    pub node: NodeId,
    /// The parts of its load.
    #[serde(flatten)]
    pub parts: LoadParts,
}

/// The size of a job, expressed as the number of bytes that could be sealed (encrypted) in the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobWork(pub u64);

/// How long a node's workers took for recent jobs, excluding time in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTime {
    /// Mean time per job, in microseconds.
    pub mean_micros: u64,
    /// Mean size of those jobs.
    pub mean_work: JobWork,
    /// The percentage of the mean time that is proportional to a job's size. The rest is a fixed cost per job.
    pub variable_percent: u8,
    /// Whether the time is only a lower bound, because the node's first jobs are still running.
    pub is_lower_bound: bool,
}

/// A node's backlog and speed, from which the coordinator predicts when the node would complete another job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkReport {
    /// Number of queued and running jobs.
    pub jobs: u32,
    /// Total size of those jobs.
    pub work: JobWork,
    /// `None` until the node has started a job.
    pub service_time: Option<ServiceTime>,
}

/// The details that accompany each heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadReport {
    pub parts: LoadParts,
    pub work: WorkReport,
    /// How much the node's log can grow before it uses reserved disk space, if known.
    pub disk_headroom_bytes: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_add_up_to_the_load() {
        let parts = LoadParts { jobs: 0.5.into(), added: 5.0.into(), ..LoadParts::default() };
        assert_eq!(parts.total(), 5.5.into());
        assert_eq!(parts.with_total(5.75.into()).to_string(), "jobs 0.75 + CPU starvation 0.00 + added 5.00");
        assert_eq!(LoadParts { simulated: f64::MAX.into(), ..parts }.total().hundredths(), u32::MAX);
    }

    #[test]
    fn negative_load_is_rejected() {
        assert!(serde_json::from_str::<AddLoadRequest>(r#"{"load": -1, "duration_ms": 5}"#).is_err());
        assert_eq!(serde_json::from_str::<AddLoadRequest>(r#"{"load": 0}"#).unwrap(), AddLoadRequest::CLEAR);
    }
}
