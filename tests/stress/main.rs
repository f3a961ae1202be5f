//! Browsers, network namespaces, and fault scenarios that take long. Run with `cargo test --test stress`; plain `cargo test` skips this suite.
//!
//! Needs Chromium, chromedriver, iproute2, util-linux, and root or user namespaces. A missing tool fails the tests. Each test must hold
//! [`testkit::MACHINE`].

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, helpers included")]

mod alone;
mod backup;
mod browser;
mod client_timeouts;
mod clocks;
mod demo_report;
mod disk_faults;
mod disk_use;
mod kills;
mod lan;
mod leadership;
mod ledger;
mod lessons;
mod membership;
mod namespaces;
mod p2p;
mod runner;
mod shell;
mod standby;
mod upgrades;
