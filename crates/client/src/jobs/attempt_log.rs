//! Records a job's attempts, which may overlap.

use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::MonotonicTime;

use super::{JobAttempt, JobPlacementSource};
use crate::api::NodeRequestError;
use crate::api::cluster_client::ClusterClientState;
use crate::api::cluster_view::{NodeIndex, OpenJob};
use crate::api::node_state::NodeResponsiveness;

struct LoggedAttempt {
    /// `None` if no node could be chosen.
    job: Option<OpenJob>,
    started_at: MonotonicTime,
    attempt: JobAttempt,
    error: Option<NodeRequestError>,
    /// Whether the job has moved from this attempt's node to a better one.
    has_moved: bool,
}

impl LoggedAttempt {
    fn node(&self) -> Option<NodeIndex> {
        self.job.map(|job| job.node)
    }

    fn is_open_at(&self, node: Option<NodeIndex>) -> bool {
        self.node() == node && self.error.is_none()
    }
}

#[derive(Default)]
pub(super) struct AttemptLog(Vec<LoggedAttempt>);

impl AttemptLog {
    /// Records an attempt whose node was chosen between `started_at` and `now`.
    pub fn start(&mut self, started_at: MonotonicTime, now: MonotonicTime, job: OpenJob, source: JobPlacementSource) {
        self.push(started_at, now, Some(job), source, None);
    }

    pub fn fail_to_place(&mut self, started_at: MonotonicTime, now: MonotonicTime, error: &NodeRequestError) {
        self.push(started_at, now, None, JobPlacementSource::Client, Some(error.clone()));
    }

    pub fn fail(&mut self, now: MonotonicTime, node: NodeIndex, error: &NodeRequestError) {
        if let Some(logged) = self.0.iter_mut().rfind(|logged| logged.is_open_at(Some(node))) {
            (logged.attempt.took, logged.error) = (now.since(logged.started_at), Some(error.clone()));
        }
    }

    pub fn record_move(&mut self) {
        self.0.iter_mut().for_each(|logged| logged.has_moved = true);
    }

    /// Returns the open attempt, if exactly one is open.
    pub fn only_open_attempt(&self) -> Option<OpenJob> {
        let mut open = self.0.iter().filter(|logged| logged.error.is_none());
        open.next().filter(|_| open.next().is_none())?.job
    }

    /// Returns the node of the last attempt, if it was busy.
    pub fn last_busy_node(&self) -> Option<NodeIndex> {
        let last = self.0.last()?;
        last.node().filter(|_| last.error.as_ref().and_then(NodeRequestError::problem_code) == Some(ProblemCode::Busy))
    }

    pub fn has_tried(&self, node: NodeIndex) -> bool {
        self.0.iter().any(|logged| logged.node() == Some(node))
    }

    pub fn errors(&self) -> impl Iterator<Item = (NodeIndex, &NodeRequestError)> {
        self.0.iter().filter_map(|logged| logged.node().zip(logged.error.as_ref()))
    }

    /// Ends the open attempts and returns all attempts, with the one at `winner` last.
    pub fn finish(
        mut self,
        now: MonotonicTime,
        winner: Option<NodeIndex>,
        shared: &ClusterClientState,
    ) -> Vec<JobAttempt> {
        let winner = self.0.iter().position(|logged| logged.is_open_at(winner));
        for (position, logged) in self.0.iter_mut().enumerate() {
            let node = logged.node().map(|index| &shared.nodes[index]);
            logged.attempt.node = node.and_then(|node| node.id());
            logged.attempt.failure = logged.error.as_ref().map(NodeRequestError::code);
            if logged.error.is_none() {
                let was_only_slower =
                    logged.has_moved && node.is_some_and(|node| node.health() == NodeResponsiveness::Responsive);
                logged.attempt.took = now.since(logged.started_at);
                logged.attempt.failure = match winner {
                    Some(winner) if position == winner => None,
                    Some(winner) if position > winner || was_only_slower => Some("cancelled".to_owned()),
                    _ => Some("timeout".to_owned()),
                };
            }
        }
        if let Some(winner) = winner {
            self.0[winner..].rotate_left(1);
        }
        self.0.into_iter().map(|logged| logged.attempt).collect()
    }

    fn push(
        &mut self,
        started_at: MonotonicTime,
        now: MonotonicTime,
        job: Option<OpenJob>,
        placed_by: JobPlacementSource,
        error: Option<NodeRequestError>,
    ) {
        let announce = now.since(started_at);
        let attempt = JobAttempt { node: None, placed_by, took: announce, announce, failure: None };
        self.0.push(LoggedAttempt { job, started_at, attempt, error, has_moved: false });
    }
}
