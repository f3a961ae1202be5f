//! The [`NodeCore`]'s handlers for events that take several steps, such as a tick.
//! The actor and the simulator both call them, so both run the steps in the same order.

use std::time::Duration;

use image_cloud_base::id::NodeLoad;
use image_cloud_base::protocol::election::Heartbeat;
use image_cloud_base::protocol::peer_frame::HeartbeatDetails;
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::election::{ElectionInput, RaftView};
use image_cloud_core::node_lifecycle::NodeRecoveryInput;

use super::{NodeCore, NodeCoreEffect, NodeTickMeasurements};
use crate::jobs::LoadSample;

/// Raft's measurements at one tick.
#[derive(Clone, Copy, Debug, Default)]
pub struct RaftTimings {
    /// When Raft last accepted an append from the leader.
    pub(crate) last_append: Option<MonotonicTime>,
    /// Duration of the fsync in progress.
    pub(crate) disk_wait: Duration,
    /// Time that an entry has been waiting for a quorum.
    pub(crate) quorum_wait: Duration,
    /// On a leader, the age of the latest message that a quorum has acknowledged.
    pub(crate) quorum_ack_age: Option<Duration>,
    pub(crate) round_trip: Duration,
}

impl NodeCore {
    /// Handles the timer that [`schedule_tick`](Self::schedule_tick) has requested.
    pub fn on_tick(
        &mut self,
        now: MonotonicTime,
        workers: u32,
        jobs: &LoadSample,
        raft: RaftTimings,
    ) -> Vec<NodeCoreEffect> {
        let measurements = NodeTickMeasurements {
            load: jobs.load,
            pressure: jobs.pressure,
            workers,
            jobs_accepted: jobs.counters.accepted,
            last_append: raft.last_append,
            disk_waits: raft.disk_wait,
            unconfirmed: raft.quorum_wait,
            round_trip: raft.round_trip,
        };
        self.election.record_quorum_ack_age(raft.quorum_ack_age);
        let effects = self.tick(now, measurements);
        self.on_load_report(now, self.member, jobs.report);
        effects
    }

    /// Handles Raft's current state. `overwritten` counts the log entries that leaders have replaced.
    pub fn on_raft_state(&mut self, now: MonotonicTime, view: RaftView, overwritten: u64) -> Vec<NodeCoreEffect> {
        self.recovery.record_log(view.last_log.length, overwritten);
        self.on_raft_change(now, view)
    }

    /// Handles a peer's heartbeat.
    pub fn on_detailed_heartbeat(
        &mut self,
        now: MonotonicTime,
        heartbeat: Heartbeat,
        details: HeartbeatDetails,
    ) -> Vec<NodeCoreEffect> {
        if self.has_failed() {
            return Vec::new();
        }
        let member = heartbeat.member;
        let effects = self.on_heartbeat(now, heartbeat);
        if let Some(report) = details.report {
            self.on_load_report(now, member, report);
        }
        if let Some(interval) = details.sparse_interval
            && self.peers.is_current_incarnation(member)
        {
            self.liveness.expect_sparse_heartbeat(member.node, interval);
        }
        self.election.record_acks(now, member, details.acks.as_ref());
        effects
    }

    /// Begins a graceful shutdown. The election learns of it immediately, so that a coordinator transfers leadership.
    pub fn on_stop(&mut self, now: MonotonicTime, reason: &str, load: NodeLoad) -> Vec<NodeCoreEffect> {
        let mut effects = self.step(now, NodeRecoveryInput::Stop { why: reason.to_owned() });
        self.dispatch(now, ElectionInput::Own { load, state: self.recovery.state_for_elections() }, &mut effects);
        effects
    }
}
