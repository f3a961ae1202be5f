//! The administration of this computer's nodes, for `cloud-node`: [`node_runner`] supervises their processes, and
//! [`joining`] creates a cluster on several computers, or joins one with a code.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod joining;
pub mod node_runner;
#[cfg(test)]
#[path = "../../client/src/test_fixtures.rs"]
#[allow(dead_code, reason = "the client's tests use the rest")]
mod test_fixtures;
