//! Real processes under real faults: kills, pauses, partitions, disk errors and membership changes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, helpers included")]

mod backup;
mod clocks;
mod demo_report;
mod disk_faults;
mod kept;
mod leadership;
mod ledger;
mod lessons;
mod linearizability;
mod links;
mod log;
mod membership;
mod partition;
mod peers;
mod processes;
mod raft;
mod rights;
mod runner;
mod standby;
mod waiting;
