//! Real processes under real faults: kills, pauses, simulated failures, link faults and membership changes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, helpers included")]

mod demo_report;
mod kept;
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
