//! The [`NodeCore`]'s response to a client that announces jobs.

use image_cloud_core::job_placement::JobPlacementInput;
use image_cloud_load::completion_time::{ExplainedChoice, JobSize};
use image_cloud_protocol::id::NodeLoad;
use image_cloud_protocol::job::{EncryptionRequest, EncryptionResponse};
use image_cloud_protocol::placement::PlacementHints;
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;

use super::NodeCore;

/// A node's response to one announced job.
#[derive(Debug)]
pub struct AnnouncementOutcome {
    pub response: EncryptionResponse,
    /// Why the coordinator chose the node. `None` if the client did, or if the job was not placed.
    pub(crate) reason: Option<ExplainedChoice>,
}

impl NodeCore {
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
        if self.lifecycle.state() != NodeState::Active {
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
        let state = self.lifecycle.state();
        let coordinator = self.election.coordinator();
        let mut outcomes = Vec::with_capacity(requests.len());
        for request in requests {
            let request_id = request.request_id;
            let response = EncryptionResponse { request_id, node, state, load, coordinator, placement: None };
            outcomes.push(AnnouncementOutcome { response, reason: None });
        }
        outcomes
    }
}
