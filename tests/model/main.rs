//! Tests that need no running cluster: simulation, model checking, crash points, released formats and import rules.

#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod build_profiles;
mod cluster_simulation;
#[cfg(target_os = "linux")] // Records system calls with LD_PRELOAD.
mod crash_points;
mod election_history;
mod election_model;
mod election_scripts;
mod election_simulation;
mod fuzz_corpus;
mod imports;
mod job_simulation;
mod leader_stability;
mod linearizability_checkers;
mod openraft_conformance;
mod owner_table;
mod raft_simulation;
mod raft_storage;
mod released_formats;
#[rustfmt::skip]
mod slow_disks;
mod slow_links;
mod write_history;
