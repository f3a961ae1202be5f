//! Slow tests: browsers, network namespaces and long fault scenarios. Run with `cargo test --test stress`; plain
//! `cargo test` skips this suite.
//!
//! Requires Linux, Chromium, chromedriver, pdftotext, rsvg-convert, Caddy, iproute2, util-linux, and either root or
//! user namespaces. Tests fail if a tool is missing. Each test must hold the [`testkit::HOST_LOCK`] lock.

#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod alone;
mod backup;
mod blob_nemesis;
mod blob_operations;
mod blob_repair;
mod browser;
mod chart_files;
mod client_timeouts;
mod clock_skew;
mod demo_experiments;
mod demo_report;
#[cfg(target_os = "linux")] // Injects Linux error numbers.
mod disk_faults;
mod disk_use;
mod interrupted_commands;
mod invitations;
mod join_hints;
mod lan;
mod leadership;
mod ledger;
mod link_proxy;
mod membership;
mod namespaces;
mod node_runner;
mod p2p;
mod random_kills;
mod readme;
mod several_computers;
mod shell;
mod standby;
mod upgrades;
mod watch;
