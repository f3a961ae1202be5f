//! A deterministic cluster simulator that runs the real cores of nodes and clients, and Raft, on a simulated
//! network, clock and disk, plus linearizability checkers. Used by the tests and the `inside` visualizer.

#![allow(clippy::unwrap_used, reason = "the simulator reports failures by panicking")]

pub mod disk;
pub mod history;
pub mod invariants;
pub mod jobs;
pub mod kv_clients;
pub mod late_writes;
pub mod node_cluster;
pub mod raft_cluster;
pub mod random_faults;
pub mod runtime;
pub mod script;
