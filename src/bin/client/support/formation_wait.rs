//! Lets a command with several jobs wait only once for a new cluster to form.
//!
//! A new cluster rejects jobs until all of its nodes have started. If a job has waited for that until its deadline, the
//! remaining jobs fail without being sent. Any other outage may end by itself, so each job gets its own deadline.

use std::cell::{Cell, OnceCell};

use image_cloud_protocol::problem_details::ProblemCode;

use crate::support::exit_codes::CommandError;

pub const FORMATION_HINT: &str = "; hint: start the missing nodes, then run this command again";

#[derive(Default)]
pub struct FormationWait {
    has_formed: Cell<bool>,
    error_for_remaining_jobs: OnceCell<CommandError>,
}

impl FormationWait {
    /// Fails if the next job should not be sent.
    pub fn check(&self) -> Result<(), CommandError> {
        match self.error_for_remaining_jobs.get() {
            Some(error) if !self.has_formed.get() => Err(error.clone()),
            _ => Ok(()),
        }
    }

    pub fn record_success(&self) {
        self.has_formed.set(true);
    }

    pub fn record_failure(&self, error: &CommandError) {
        let is_unformed = error.problem.as_ref().is_some_and(|problem| problem.code == ProblemCode::NoClusterId);
        if is_unformed {
            let message = Some(format!("not sent, because the cluster has not formed{FORMATION_HINT}"));
            self.error_for_remaining_jobs.get_or_init(|| CommandError { message, ..error.clone() });
        }
    }
}
