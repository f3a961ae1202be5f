//! The [`NodeCore`]'s handlers for events that take several steps, such as a tick or a client's announcement of jobs.
//! The actor and the simulator both call them, so both run the steps in the same order.

use std::time::Duration;

use image_cloud_base::completion_time::{ExplainedChoice, JobSize};
use image_cloud_base::id::NodeLoad;
use image_cloud_base::protocol::election::Heartbeat;
use image_cloud_base::protocol::job::{EncryptionRequest, EncryptionResponse};
use image_cloud_base::protocol::peer_frame::HeartbeatDetails;
use image_cloud_base::protocol::placement::PlacementHints;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::election::{ElectionInput, RaftView};
use image_cloud_core::job_placement::JobPlacementInput;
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

/// A node's response to one announced job.
#[derive(Debug)]
pub struct AnnouncementOutcome {
    pub response: EncryptionResponse,
    /// Why the coordinator chose the node. `None` if the client did, or if the job was not placed.
    pub(crate) reason: Option<ExplainedChoice>,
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

    /// Responds to a client's announcement of the jobs that it wants to run. Every node reports its instantaneous
    /// `load`. The coordinator also *places* each job, i.e. chooses the node that runs it.
    pub fn place_jobs(
        &mut self,
        now: MonotonicTime,
        requests: &[EncryptionRequest],
        mut hints: PlacementHints,
        load: NodeLoad,
    ) -> Vec<AnnouncementOutcome> {
        let mut outcomes = self.unplaced_outcomes(requests, load);
        let is_coordinator = self.election.coordinator().is_some_and(|elected| elected.node == self.member.node);
        if !is_coordinator {
            return outcomes;
        }

        // An inactive node must not place jobs on itself, but the placement table would learn this node's state
        // only at the next tick. `Lost` excludes the node immediately.
        if self.recovery.state() != NodeState::Active {
            self.placement.step(now, JobPlacementInput::Lost(self.member.node));
        }

        let client_choices = std::mem::take(&mut hints.chosen);
        for (index, request) in requests.iter().enumerate() {
            let outcome = &mut outcomes[index];
            let size = JobSize::new(request.operation, request.size_bytes);
            let client_choice = client_choices.get(index).copied().flatten();
            if let Some(node) = client_choice {
                // The client has already sent this job. The node's heartbeats count it, so adding it to the placement
                // table would count it twice.
                outcome.response.placement = Some(node);
            } else if let Some(explained) = self.placement.place(now, size, &mut hints) {
                outcome.response.placement = Some(explained.choice.node);
                outcome.reason = Some(explained);
            }
        }
        outcomes
    }

    /// Returns one response per job that describes this node, but assigns the job to no node.
    pub(crate) fn unplaced_outcomes(&self, requests: &[EncryptionRequest], load: NodeLoad) -> Vec<AnnouncementOutcome> {
        let node = self.member.node;
        let state = self.recovery.state();
        let coordinator = self.election.coordinator();
        let mut outcomes = Vec::with_capacity(requests.len());
        for request in requests {
            let request_id = request.request_id;
            let response = EncryptionResponse { request_id, node, state, load, coordinator, placement: None };
            outcomes.push(AnnouncementOutcome { response, reason: None });
        }
        outcomes
    }

    /// Begins a graceful shutdown. The election learns of it immediately, so that a coordinator transfers leadership.
    pub fn on_stop(&mut self, now: MonotonicTime, reason: &str, load: NodeLoad) -> Vec<NodeCoreEffect> {
        let mut effects = self.step(now, NodeRecoveryInput::Stop { why: reason.to_owned() });
        self.dispatch(now, ElectionInput::Own { load, state: self.recovery.state_for_elections() }, &mut effects);
        effects
    }
}
