//! The cluster under test: starts local nodes, schedules failures and collects what the nodes report.

pub(crate) mod clock_offset;
pub(crate) mod election_rule;
pub(crate) mod event_log;
pub(crate) mod failure_scenario;
pub(crate) mod history;
pub mod link_emulator;
pub(crate) mod local_cluster;
pub(crate) mod members;
pub(crate) mod node_load;
mod node_poller;
pub(crate) mod node_settings;
pub(crate) mod node_stats;
pub(crate) mod observer;
pub(crate) mod print_failure;
mod recent_events;
pub(crate) mod replica_check;
pub(crate) mod replica_comparison;
pub(crate) mod scripted_cluster;
pub(crate) mod usage;
