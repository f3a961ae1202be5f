//! Records a job's attempts, which may overlap, for reporting.

use image_cloud_base::id::NodeId;
use image_cloud_base::time::MonotonicTime;

use super::{JobAttempt, JobPlacementSource};
use crate::api::NodeRequestError;
use crate::api::job_announcer::NodeIndex;

struct LoggedAttempt {
    target: Option<NodeIndex>,
    started_at: MonotonicTime,
    attempt: JobAttempt,
}

impl LoggedAttempt {
    fn is_open_at(&self, target: Option<NodeIndex>) -> bool {
        self.target == target && self.attempt.failure.is_none()
    }
}

#[derive(Default)]
pub(super) struct AttemptLog(Vec<LoggedAttempt>);

impl AttemptLog {
    /// Records an attempt whose node was chosen between `started_at` and `now`. `target` is `None` if there was none.
    pub fn start(
        &mut self,
        started_at: MonotonicTime,
        now: MonotonicTime,
        target: Option<NodeIndex>,
        placed_by: JobPlacementSource,
    ) {
        let announce = now.since(started_at);
        let attempt = JobAttempt { node: None, placed_by, took: announce, announce, failure: None };
        self.0.push(LoggedAttempt { target, started_at, attempt });
    }

    pub fn fail(&mut self, now: MonotonicTime, target: Option<NodeIndex>, error: &NodeRequestError) {
        if let Some(logged) = self.0.iter_mut().rfind(|logged| logged.is_open_at(target)) {
            (logged.attempt.took, logged.attempt.failure) = (now.since(logged.started_at), Some(error.code()));
        }
    }

    /// Ends the open attempts and returns all attempts, with the one at `winner` last.
    pub fn finish(
        mut self,
        now: MonotonicTime,
        winner: Option<NodeIndex>,
        node_id: impl Fn(NodeIndex) -> Option<NodeId>,
    ) -> Vec<JobAttempt> {
        let winner = self.0.iter().position(|logged| logged.is_open_at(winner));
        for (position, LoggedAttempt { target, started_at, attempt }) in self.0.iter_mut().enumerate() {
            attempt.node = target.and_then(&node_id);
            if attempt.failure.is_none() {
                attempt.took = now.since(*started_at);
                attempt.failure = match winner {
                    Some(winner) if position == winner => None,
                    Some(winner) if position > winner => Some("cancelled".to_owned()),
                    _ => Some("timeout".to_owned()),
                };
            }
        }
        if let Some(winner) = winner {
            self.0[winner..].rotate_left(1);
        }
        self.0.into_iter().map(|logged| logged.attempt).collect()
    }
}
