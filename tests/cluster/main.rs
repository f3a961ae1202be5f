//! Fault tests with real processes: crashes, pauses, simulated failures, network faults and membership changes.

#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod blobs;
mod broken_node;
mod core_inputs;
mod demo_compare;
mod demo_report;
mod first_election;
mod job_queue;
mod late_commands;
mod ledger;
mod lessons;
mod linearizability;
mod load;
mod log_command;
mod membership;
mod node_data;
mod node_failures;
mod node_runner;
mod old_data;
mod p2p;
mod partition;
mod pauses;
mod raft;
mod ready_command;
mod rights;
mod secret_bundles;
mod secret_sync;
mod share_links;
mod standby;
mod windows_pipes;
