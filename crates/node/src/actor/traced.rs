//! Passes the frequent inputs to the core, and logs them under `RUST_LOG=trace`.
//!
//! Most of their values only tune a timeout or an estimate, so `tests/cluster/core_inputs/` reads them from this log.
//! Each function must therefore pass on exactly what it logs.

use image_cloud_base::protocol::election::Heartbeat;
use image_cloud_base::protocol::peer_frame::HeartbeatDetails;
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::election::RaftView;

use crate::actor::node_core::{NodeCore, NodeCoreEffect, RaftTimings};
use crate::jobs::LoadSample;

pub(super) fn on_tick(
    core: &mut NodeCore,
    now: MonotonicTime,
    workers: u32,
    jobs: &LoadSample,
    raft: RaftTimings,
) -> Vec<NodeCoreEffect> {
    if is_tracing() {
        let node = core.peers.me();
        let accepted = jobs.counters.accepted;
        verbose!("node {node}: tick with workers: {workers}, jobs_accepted: {accepted}, {:?}, {raft:?}", jobs.report);
    }
    core.on_tick(now, workers, jobs, raft)
}

pub(super) fn on_raft_state(
    core: &mut NodeCore,
    now: MonotonicTime,
    view: RaftView,
    overwritten: u64,
) -> Vec<NodeCoreEffect> {
    if is_tracing() {
        verbose!("node {}: {view:?}, overwritten: {overwritten}", core.peers.me());
    }
    core.on_raft_state(now, view, overwritten)
}

pub(super) fn on_heartbeat(
    core: &mut NodeCore,
    now: MonotonicTime,
    heartbeat: Heartbeat,
    details: HeartbeatDetails,
) -> Vec<NodeCoreEffect> {
    if is_tracing() {
        verbose!("node {}: heartbeat from node {}: {heartbeat:?}, {details:?}", core.peers.me(), heartbeat.member.node);
    }
    core.on_detailed_heartbeat(now, heartbeat, details)
}

/// Stands in for `log::trace!`, which `Cargo.toml` compiles out.
pub(super) fn is_tracing() -> bool {
    // The maximum level may belong to a library, as in `debug,reqwest=trace`, so also check the filters.
    let metadata = log::Metadata::builder().level(log::Level::Trace).target(module_path!()).build();
    log::max_level() == log::LevelFilter::Trace && log::logger().enabled(&metadata)
}
