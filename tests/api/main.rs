//! Tests of the CLI and the HTTP API without fault injection. Each test starts a single node unless it covers
//! replication.

#![allow(clippy::unwrap_used, reason = "tests and their helpers report failures by panicking")]

mod access;
mod albums;
mod authentication;
mod backup;
mod batches;
mod client;
mod cluster_key_rotation;
mod completions;
mod env_config;
mod http_conformance;
mod invalid_input;
mod join_codes;
mod join_errors;
mod launcher;
mod line_feeds;
mod locations;
mod node_states;
mod observability;
mod openapi;
mod other_user;
mod output;
mod permission_scope;
mod photos;
mod privacy;
#[cfg(unix)]
mod run_scripts;
mod second_computer;
mod settings;
mod share_expiry;
mod share_link_editor;
mod share_links;
mod sharing;
mod sharing_flags;
mod size_limits;
mod slow_link;
mod suspended_runner;
mod unauthorized;
mod upload_once;
mod upload_quota;
