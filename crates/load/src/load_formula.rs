//! The load formula: how busy a node is, in jobs per worker. To try another formula, change only this file.
//!
//! ```text
//! load = jobs / workers  +  CPU starvation + simulated load + added load
//!        └─ job_load ─┘     └─────────────── non_job_load ─────────────┘
//! ```
//!
//! For example, a node with three jobs and two workers, after `client load --add 0.8`, has a load of 1.5 + 0.8 = 2.3.
//!
//! | Term | Elections and leadership transfers | Job placement |
//! |---|---|---|
//! | [`job_load`] | Counts as a moving average | Only breaks ties |
//! | [`non_job_load`] | Counts as it is | Counts as that many more jobs per worker |
//!
//! The parts are always added up, so put any weights on the parts. The node with the lowest total wins an election. The
//! `election.hand_over_*` margins for a transfer have the same unit, so scale them if you scale the formula.
//!
//! Placement predicts when each node would finish a job, from the real number and sizes of its jobs (see
//! `completion_time`). Weighting or squaring [`job_load`] therefore hardly changes where jobs go. A term that should
//! divert jobs belongs in [`non_job_load`], and must differ by at least 0.25 between nodes. Less counts as noise.
//!
//! The coordinator takes reported loads apart with [`without_jobs`], so all nodes need the same [`job_load`].

use image_cloud_protocol::id::{NodeId, NodeLoad};
use image_cloud_protocol::load::LoadParts;

/// A node that is late for up to this fraction of the time has no starvation load. Timer noise therefore does not make
/// the loads of idle nodes differ.
const TOLERATED_LATE_FRACTION: f64 = 0.2;

/// The load of a node that is always late.
const MAX_STARVATION_LOAD: f64 = 4.0;

/// Returns the load that a node's queued and running jobs cause. Keep [`jobs_for_load`] in step with it.
pub fn job_load(jobs: u32, workers: u32) -> f64 {
    f64::from(jobs) / f64::from(workers.max(1))
}

/// The inverse of [`job_load`]. Only the dashboard's estimate of the latency uses it.
pub fn jobs_for_load(job_load: f64, workers: u32) -> f64 {
    job_load * f64::from(workers)
}

/// What a node knows about itself, apart from its jobs. The node's job queue (`jobs/queue_state.rs`) fills it in.
#[derive(Clone, Copy, Debug)]
pub struct LoadInputs {
    /// The standard formula treats all nodes alike. An experiment can single one out: `inputs.node == NodeId(1)`.
    pub node: NodeId,
    /// The fraction of the last few seconds for which the node's timer was overdue, from 0 to 1.
    pub late_fraction: f64,
    /// The `jobs.simulated_load` setting.
    pub simulated: f64,
    /// The temporary load from `client load --add`.
    pub added: f64,
    /// The cores that the node's own process kept busy in the last few seconds: 1.5 means 150% of one core.
    pub cpu_cores: f64,
    /// The resident memory of that process in MiB, averaged likewise.
    pub memory_mib: f64,
}

/// Returns the parts of the load that jobs do not cause. Each is rounded to two decimals, and cannot be negative. To
/// favor a node, add load to the others.
///
/// The wire format fixes the parts, so add a term of your own to `simulated`. It then appears under that name. The
/// standard formula ignores CPU and memory use. To count the CPU, write `inputs.simulated + inputs.cpu_cores`.
pub fn non_job_load(inputs: LoadInputs) -> LoadParts {
    let cpu_starvation = starvation_load(inputs.late_fraction);
    let simulated = inputs.simulated;
    LoadParts {
        // Leave this zero. The job queue fills in the moving average of `job_load`.
        jobs: NodeLoad::default(),
        cpu_starvation: NodeLoad::from(cpu_starvation),
        simulated: NodeLoad::from(simulated),
        added: NodeLoad::from(inputs.added),
    }
}

/// Returns the load that stands for a node's CPU starvation.
///
/// It grows linearly. A steeper formula, such as late time divided by punctual time, would amplify small differences
/// between nodes that are all starved, and leadership would move back and forth between them.
pub fn starvation_load(late_fraction: f64) -> f64 {
    let excess = (late_fraction - TOLERATED_LATE_FRACTION).max(0.0);
    MAX_STARVATION_LOAD * excess / (1.0 - TOLERATED_LATE_FRACTION)
}

/// Returns the instantaneous load of a node with this non-job load and these jobs.
pub fn with_jobs(non_job_load: NodeLoad, jobs: u32, workers: u32) -> NodeLoad {
    let job_load = NodeLoad::from(job_load(jobs, workers));
    NodeLoad::from_hundredths(non_job_load.hundredths().saturating_add(job_load.hundredths()))
}

/// Returns the part of an instantaneous load that these jobs do not explain. It undoes [`with_jobs`].
pub fn without_jobs(load: NodeLoad, jobs: u32, workers: u32) -> NodeLoad {
    let job_load = NodeLoad::from(job_load(jobs, workers));
    NodeLoad::from_hundredths(load.hundredths().saturating_sub(job_load.hundredths()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formula_has_its_released_values() {
        let parts = non_job_load(LoadInputs {
            node: NodeId(1),
            late_fraction: 0.6,
            simulated: 0.25,
            added: 0.8,
            cpu_cores: 1.5,
            memory_mib: 90.0,
        });
        assert_eq!(parts.to_string(), "jobs 0.00 + CPU starvation 2.00 + simulated 0.25 + added 0.80");
        assert_eq!(with_jobs(parts.total(), 2, 3).to_string(), "3.72");
        assert_eq!(jobs_for_load(job_load(3, 2), 2), 3.0);
        assert_eq!(starvation_load(0.2), 0.0);
        assert_eq!(starvation_load(1.0), 4.0);
    }

    /// This must hold for any formula.
    #[test]
    fn reported_load_can_be_taken_apart() {
        let non_job_load = NodeLoad::from(0.37);
        for workers in 1..=64 {
            for jobs in 0..200 {
                let reported = with_jobs(non_job_load, jobs, workers);
                assert_eq!(without_jobs(reported, jobs, workers), non_job_load);
            }
        }
    }
}
