//! A deterministic cluster simulator: the real election cores and Raft on a simulated network, clock and disk. It also has the
//! linearizability checkers. The tests and the `inside` page use it.

#![allow(clippy::unwrap_used, reason = "a simulation fails by panicking")]

pub mod clients;
pub mod disk;
pub mod history;
pub mod invariants;
pub mod node_cluster;
pub mod raft_cluster;
