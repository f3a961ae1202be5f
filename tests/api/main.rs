//! The commands and the HTTP API, without faults. Tests start one node unless replication is their subject.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, helpers included")]

mod albums;
mod client;
mod events;
mod home;
mod keys;
mod links;
mod nobody_in;
mod openapi;
mod operators;
mod privacy;
mod refusals;
mod secure;
mod sharing;
mod standards;
mod variables;
