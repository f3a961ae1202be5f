//! Nodes, clients and the demo as processes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, helpers included")]

mod albums;
mod backup;
mod browser;
mod client;
mod clocks;
mod common;
mod demo_report;
mod disk_use;
mod home;
mod interposer;
mod kept;
mod keys;
mod leadership;
mod ledger;
mod lessons;
mod links;
mod log;
mod machines;
mod membership;
mod namespaces;
mod nobody_in;
mod openapi;
mod operators;
mod partition;
mod peers;
mod people;
mod privacy;
mod processes;
mod refusals;
mod rights;
mod runner;
mod secure;
mod sharing;
mod standards;
mod standby;
mod upgrades;
mod variables;
mod waiting;

use common::wait;
