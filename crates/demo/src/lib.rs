//! The load generator: starts or attaches to a cluster, sends it image jobs while injecting failures, verifies every
//! response and writes a report.
//!
//! A run passes through five stages. Each imports only the earlier ones.
//!
//! | Stage | Purpose |
//! |---|---|
//! | [`cluster`] | Starts nodes, schedules failures, and collects the nodes' events on the run's clock |
//! | [`load`] | Client actors and verification |
//! | [`record`] | Writes and reads the run directory |
//! | [`analyze`] | Computes the report from a recorded run |
//! | [`render`] | Text, HTML, SVG and JSON |
//!
//! The commands are [`run`], `team`, `sweep`, `merge`, [`compare_runs`], [`tour`] and [`lesson`]. [`cli`] chooses one.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod analyze;
mod bounded_series;
pub mod cli;
pub mod cluster;
mod compare_runs;
mod console;
mod format;
mod lesson;
pub mod load;
mod merge;
mod reader;
pub mod record;
pub mod render;
pub mod replay;
pub mod run;
mod sweep;
mod team;
mod tour;

#[cfg(test)]
mod test_fixtures;
