//! Logs the core's frequent events under `RUST_LOG=trace`.
//!
//! Most of their values only tune a timeout or an estimate, so `tests/cluster/core_inputs/` reads them from this log.

use image_cloud_protocol::id::NodeId;

use crate::actor::node_core::{NodeCoreEvent, TickSample};

pub(super) fn trace_event(node: NodeId, event: &NodeCoreEvent) {
    if !is_tracing() {
        return;
    }
    match event {
        NodeCoreEvent::Tick(TickSample { workers, jobs, raft }) => {
            let accepted = jobs.counters.accepted;
            let report = jobs.report;
            verbose!("node {node}: tick with workers: {workers}, jobs_accepted: {accepted}, {report:?}, {raft:?}");
        }
        NodeCoreEvent::Raft { view, overwritten } => verbose!("node {node}: {view:?}, overwritten: {overwritten}"),
        NodeCoreEvent::Heartbeat(received) => {
            verbose!("node {node}: heartbeat from node {}: {received:?}", received.heartbeat.member.node);
        }
        // These are logged at other levels, or through their effects.
        NodeCoreEvent::Membership(_)
        | NodeCoreEvent::Disconnected(_)
        | NodeCoreEvent::Message { .. }
        | NodeCoreEvent::Stop { .. }
        | NodeCoreEvent::Input(_) => {}
    }
}

/// Stands in for `log::trace!`, which `Cargo.toml` compiles out.
pub(super) fn is_tracing() -> bool {
    // The maximum level may belong to a library, as in `debug,reqwest=trace`, so also check the filters.
    let metadata = log::Metadata::builder().level(log::Level::Trace).target(module_path!()).build();
    log::max_level() == log::LevelFilter::Trace && log::logger().enabled(&metadata)
}
