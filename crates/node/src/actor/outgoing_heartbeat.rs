//! Decides what a heartbeat contains, for the heartbeat task and for the simulator.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_core::heartbeat_filter::{HeartbeatFilter, HeartbeatPlan};
use image_cloud_protocol::election::Heartbeat;
use image_cloud_protocol::heartbeat_acks::HeartbeatAcks;
use image_cloud_protocol::id::{LogPosition, MemberId, NodeId};
use image_cloud_protocol::load::LoadReport;

use crate::jobs::LoadSample;
use crate::state::NodeLeadershipView;

/// The state of a node when its heartbeat is due.
pub struct HeartbeatInputs {
    pub member: MemberId,
    pub unix_ms: u64,
    pub sequence: u64,
    pub view: NodeLeadershipView,
    pub workers: u32,
    pub sample: LoadSample,
    /// The duration of the fsync in progress.
    pub disk_wait: Duration,
    pub last_log: LogPosition,
    pub acks: HeartbeatAcks,
    /// The peers that follow the same coordinator as this node.
    pub agreeing_peers: BTreeSet<NodeId>,
}

/// A heartbeat that is ready to send.
pub struct OutgoingHeartbeat {
    pub heartbeat: Heartbeat,
    pub report: LoadReport,
    pub acks: HeartbeatAcks,
    /// Which peers receive the heartbeat.
    pub plan: HeartbeatPlan,
}

/// Returns the heartbeat that is due, or `None` if no peer needs it.
pub fn next_heartbeat(filter: &mut HeartbeatFilter, inputs: HeartbeatInputs) -> Option<OutgoingHeartbeat> {
    let heartbeat = Heartbeat {
        member: inputs.member,
        unix_ms: inputs.unix_ms,
        sequence: inputs.sequence,
        state: inputs.view.state,
        load: inputs.sample.load,
        pressure: inputs.sample.pressure,
        workers: inputs.workers,
        jobs_accepted: inputs.sample.counters.accepted,
        disk_waits_ms: u32::try_from(inputs.disk_wait.as_millis()).unwrap_or(u32::MAX),
        last_log: inputs.last_log,
        coordinator: inputs.view.coordinator,
    };

    let plan = filter.plan(&heartbeat, &inputs.acks, inputs.agreeing_peers);
    if plan.is_empty() {
        return None;
    }
    Some(OutgoingHeartbeat { heartbeat, report: inputs.sample.report, acks: inputs.acks, plan })
}
