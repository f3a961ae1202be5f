//! The cluster under test: starts local nodes, schedules failures and collects what the nodes report.

pub mod clock_offset;
pub(crate) mod election_rule;
pub(crate) mod event_log;
pub mod failure_scenario;
pub mod history;
pub mod link_emulator;
pub mod local_cluster;
pub(crate) mod members;
pub mod node_load;
mod node_poller;
pub(crate) mod node_settings;
pub mod node_stats;
pub mod observer;
pub(crate) mod print_failure;
mod recent_events;
pub mod replica_check;
pub(crate) mod replica_comparison;
pub(crate) mod scripted_cluster;
pub mod usage;
