//! Turns a recorded run into a report. Everything here is pure.

pub(crate) mod balance;
mod bottleneck;
pub(crate) mod comparison;
pub(crate) mod election_messages;
pub mod failure;
pub mod failure_impact;
pub mod in_memory;
pub mod leadership;
pub mod narrative;
mod outages;
pub mod report;
pub(crate) mod run_analysis;
pub mod silences;
pub mod statistics;
pub mod threshold;

#[cfg(test)]
mod ground_truth_tests;
