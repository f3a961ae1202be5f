//! Turns a recorded run into a report. Everything here is pure.

mod backlog;
pub(crate) mod balance;
pub(crate) mod bottleneck;
pub(crate) mod chart_column;
pub(crate) mod columns;
pub(crate) mod comparison;
pub(crate) mod disturbances;
mod election_messages;
pub(crate) mod failure;
pub(crate) mod failure_impact;
mod job_time;
pub(crate) mod judge;
pub(crate) mod leadership;
pub(crate) mod majority;
pub(crate) mod narrative;
pub(crate) mod noise;
mod outages;
pub mod report;
pub(crate) mod run_analysis;
pub(crate) mod silences;
pub(crate) mod statistics;
pub(crate) mod target_rate;
pub(crate) mod threshold;
mod throughput;
mod timeline;
pub(crate) mod utilization;
mod utilization_meter;

#[cfg(test)]
mod ground_truth_tests;
#[cfg(test)]
mod known_answer_tests;
