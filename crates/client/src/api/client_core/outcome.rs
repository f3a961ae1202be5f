//! Ends attempts and calls: learns from the result, frees what they hold, and reports to the caller.
//!
//! A *call* is one logical request, such as an image *job*, and an *attempt* sends it to one node. A *hedge* is an
//! attempt beside an open one. A *trial* is a copy of a finished job that measures a slow node again. Hedges and trials
//! spend the retry *budget*, which successful calls refill.

use image_cloud_load::completion_time::JobSize;
use image_cloud_protocol::load::JobWork;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::time::MonotonicTime;

use super::attempt::OpenAttempt;
use super::call::{Call, Failure};
use super::messages::{CallFailure, CallId, CallOutcome, ClientEffect, ExchangeId, JobAttempt};
use super::nodes::NodeIndex;
use super::rules::Hedging;
use super::samples::MAX_SAMPLES;
use super::{ClientCore, FinishedJob};
use crate::api::error::NodeRequestError;

impl ClientCore {
    /// Handles the result of an attempt. A success finishes the call, and an error may lead to another attempt.
    pub(super) fn on_ended(
        &mut self,
        now: MonotonicTime,
        call_id: CallId,
        id: ExchangeId,
        result: Result<(), NodeRequestError>,
    ) {
        let Some(attempt) = self.find_attempt(call_id, id) else { return };
        let Some(mut call) = self.calls.remove(&call_id) else { return };
        self.timers.remove(&(call.wake_at, call.id));
        self.nodes.record_result(now, attempt.node, &result);
        match result {
            Ok(()) => {
                self.learn_from_success(now, &call, &attempt);
                self.finish(now, &mut call, Ok(attempt));
            }
            Err(error) => self.retry_or_give_up(now, call, attempt, error),
        }
    }

    /// Handles a failed attempt. The call is put back into `self.calls` if it can continue, and is finished otherwise.
    fn retry_or_give_up(
        &mut self,
        now: MonotonicTime,
        mut call: Box<Call>,
        attempt: OpenAttempt,
        error: NodeRequestError,
    ) {
        let error = self.explain_time_limit(now, attempt.id, error);
        let is_down = error.is_unreachable()
            || matches!(error, NodeRequestError::Broken(_))
            || error.problem_code() == Some(ProblemCode::NotActive);
        if is_down && call.is_job() {
            // Keep jobs away from the node until its next report shows that it is active.
            self.nodes[attempt.node].report.is_active = false;
        }
        self.fail_attempt(now, &mut call, &attempt, error.clone());
        match self.recover(now, &mut call, (Some(attempt.node), error)) {
            Ok(()) => {
                self.ready.insert(call.id);
                self.calls.insert(call.id, call);
            }
            Err(failure) => self.finish(now, &mut call, Err(failure)),
        }
    }

    fn find_attempt(&self, call_id: CallId, id: ExchangeId) -> Option<OpenAttempt> {
        let call = self.calls.get(&call_id)?;
        call.open.iter().copied().find(|attempt| attempt.id == id)
    }

    /// Retries the attempts at a node after this computer's address has changed. The node is not at fault.
    ///
    /// A call that is not idempotent keeps waiting, because its attempt may be on a newer connection that still works.
    pub(super) fn on_disconnected(&mut self, now: MonotonicTime, url: &str) {
        let Some(node) = self.nodes.find(url) else { return };
        let error = NodeRequestError::Broken("this computer's address has changed".to_owned());
        // The calls are moved out during the loop, because `fail_attempt` borrows all of `self`.
        let mut calls = std::mem::take(&mut self.calls);
        for call in calls.values_mut() {
            let is_idempotent = call.rules.hedging != Hedging::Never;
            if !is_idempotent {
                continue;
            }
            let Some(attempt) = call.attempt_at(node) else { continue };
            self.effects.push(ClientEffect::Cancel(Some(call.id), attempt.id));
            self.fail_attempt(now, call, &attempt, error.clone());
            self.ready.insert(call.id);
        }
        self.calls = calls;
        self.cancel_announcement(now, node, error);
    }

    /// Records an attempt's error in its call, and closes the attempt. The call itself continues.
    pub(super) fn fail_attempt(
        &mut self,
        now: MonotonicTime,
        call: &mut Call,
        attempt: &OpenAttempt,
        error: NodeRequestError,
    ) {
        let progressed_at = self.transfers.active_at(now, attempt.id);
        call.active_at = call.active_at.max(progressed_at);
        // Progress can postpone the deadline, so an upload that keeps breaking could run forever. Count such failures,
        // which `recover` limits.
        let has_made_progress = progressed_at > attempt.sent_at;
        let is_past_original_deadline = now > call.started_at + call.rules.deadline;
        if has_made_progress && is_past_original_deadline {
            call.interruptions += 1;
        }
        if error.is_outcome_unknown() {
            call.outcome_unknown = true;
        }
        call.log[attempt.log_index].failure = Some((now, error));
        call.open.retain(|open| open.id != attempt.id);
        self.release_attempt(attempt);
    }

    /// Updates the budget and the measurements, and records which nodes did worse than the `winner`.
    ///
    /// Only a success shows that an earlier error or delay was the fault of its node, and not of the request.
    fn learn_from_success(&mut self, now: MonotonicTime, call: &Call, winner: &OpenAttempt) {
        if !call.is_trial() {
            self.budget.record_success();
        }
        for race in &call.hedge_races {
            if race.hedge == winner.id {
                self.nodes[race.overdue_node].contact.overtaken_at = Some(now);
            }
        }
        if let Some(size) = call.job_size() {
            self.record_job_time(now, call, winner, size);
            self.record_failing_nodes(now, call, winner, size);
        }
    }

    fn record_job_time(&mut self, now: MonotonicTime, call: &Call, winner: &OpenAttempt, size: JobSize) {
        let Some(transfer) = self.transfers.get(winner.id) else { return };
        let Some(time_at_node) = transfer.time_at_node else { return };

        // Average the number of jobs that shared the link at the start and at the end of the attempt.
        let jobs_at_start = winner.concurrency;
        let jobs_at_end = self.nodes[winner.node].open_jobs.len();
        let concurrency = (jobs_at_start + jobs_at_end) as f64 / 2.0;
        self.nodes.measure_link(now, winner.node, |link| {
            link.record_job(now, winner.sent_at, time_at_node, size.bytes, concurrency);
        });
        // The node now has a free worker, which breaks a tie when the next job is placed.
        self.nodes.node_with_freed_worker = Some(winner.node);
        if call.balanced_job().is_some() {
            self.finished_jobs.truncate(MAX_SAMPLES - 1);
            self.finished_jobs.push_front(FinishedJob { work: size.work, took: now.since(winner.sent_at) });
        }
    }

    /// Records the nodes whose errors are likely to recur. A full queue, a missed deadline or an outage does not count,
    /// because it says nothing about later jobs.
    fn record_failing_nodes(&mut self, now: MonotonicTime, call: &Call, winner: &OpenAttempt, size: JobSize) {
        for entry in &call.log {
            let Some(node) = entry.node else { continue };
            let Some((_, error)) = &entry.failure else { continue };
            if node == winner.node {
                continue;
            }
            let code = error.problem_code();
            if code == Some(ProblemCode::TooLarge) {
                self.nodes.record_failure(now, node, size.work);
            } else if code == Some(ProblemCode::Internal) || matches!(error, NodeRequestError::Status(_)) {
                // The node is expected to fail jobs of any size.
                self.nodes.record_failure(now, node, JobWork(0));
            }
        }
    }

    /// Ends a call, and reports its outcome to the caller.
    pub(super) fn finish(&mut self, now: MonotonicTime, call: &mut Call, result: Result<OpenAttempt, Failure>) {
        let trial_node = if result.is_ok() { self.due_trial(now, call) } else { None };
        if let Some(node) = trial_node {
            // The caller starts the trial later. Account for it now, so that the next job to finish does not request
            // one too.
            self.budget.spend();
            self.nodes.jobs_since_trial = 0;
            self.nodes[node].last_job_at = now;
        }

        let winner_index = result.as_ref().ok().map(|winner| winner.log_index);
        let attempts = self.attempt_records(now, call, winner_index);
        let url_of = |node: NodeIndex| self.nodes[node].url.clone();
        let outcome_unknown = call.outcome_unknown || !call.open.is_empty();
        let result_for_caller = match result {
            Ok(winner) => Ok(url_of(winner.node)),
            Err((node, error)) => Err(CallFailure { url: node.map(url_of), error, outcome_unknown }),
        };
        let outcome = CallOutcome {
            result: result_for_caller,
            attempts,
            link_wait: call.link_wait,
            trial: trial_node.map(url_of),
        };
        self.effects.push(ClientEffect::Finish(call.id, Box::new(outcome)));
        self.release(call);
    }

    /// Returns the node, if any, that should get a trial of this job.
    fn due_trial(&self, now: MonotonicTime, call: &Call) -> Option<NodeIndex> {
        if !self.budget.allows_trial() {
            return None;
        }
        let (_, size) = call.balanced_job()?;
        self.nodes.due_trial(now, size, self.transfers.has_room())
    }

    /// Lists a job's attempts for the caller. `winner_index` locates the successful attempt in the call's log.
    fn attempt_records(&self, now: MonotonicTime, call: &Call, winner_index: Option<usize>) -> Vec<JobAttempt> {
        if !call.is_job() {
            return Vec::new();
        }
        let mut attempts = Vec::with_capacity(call.log.len());
        for (log_index, entry) in call.log.iter().enumerate() {
            let (ended_at, failure) = match &entry.failure {
                Some((failed_at, error)) => (*failed_at, Some(error.code())),
                None if winner_index == Some(log_index) => (now, None),
                None if was_cancelled(call, log_index, winner_index) => (now, Some("cancelled".to_owned())),
                None => (now, Some("timeout".to_owned())),
            };
            attempts.push(JobAttempt {
                node: entry.node.and_then(|node| self.nodes[node].id),
                placed_by: entry.placed_by,
                took: ended_at.since(entry.started_at),
                announce: entry.sent_at.since(entry.started_at),
                failure,
            });
        }
        if let Some(winner_index) = winner_index {
            // Move the successful attempt to the end.
            attempts[winner_index..].rotate_left(1);
        }
        attempts
    }

    /// Frees everything that a call holds.
    pub(super) fn release(&mut self, call: &mut Call) {
        self.timers.remove(&(call.wake_at, call.id));
        self.abandon_unsent_attempt(call);
        for attempt in &call.open {
            self.release_attempt(attempt);
        }
    }

    fn release_attempt(&mut self, attempt: &OpenAttempt) {
        self.nodes[attempt.node].contact.unwatch(attempt.id);
        self.nodes.close_job(attempt.node, attempt.id);
        self.transfers.end(attempt.id);
    }
}

/// Whether the unfinished attempt at this position of the log was merely no longer needed, as opposed to too slow.
fn was_cancelled(call: &Call, log_index: usize, winner_index: Option<usize>) -> bool {
    let Some(winner_index) = winner_index else { return false };
    let started_after_winner = log_index > winner_index;
    let was_on_time = call.open.iter().any(|attempt| attempt.log_index == log_index && !attempt.status().is_overdue());
    started_after_winner || was_on_time
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::{NodeId, RequestId};
    use image_cloud_protocol::job::{EncryptionRequest, ImageJobKind};

    use super::*;
    use crate::api::ClientSettings;
    use crate::api::client_core::call::AttemptRecord;
    use crate::api::client_core::{AnnouncedJob, CallKind, CallSpec, JobPlacementSource, RetryRules};
    use crate::api::placement_policy::PlacementPolicy;

    #[test]
    fn attempts_have_their_own_times_and_end_with_the_winner() {
        let at = MonotonicTime::from_millis;
        let mut core = ClientCore::new(ClientSettings::new(Vec::new(), 0).into(), 0);
        let request =
            EncryptionRequest { request_id: RequestId([0; 16]), operation: ImageJobKind::Seal, size_bytes: 1 };
        let kind = CallKind::Job(AnnouncedJob { request, signer: None }, PlacementPolicy::Load);
        let rules = RetryRules::for_job(&core.settings);
        let mut call = Call::new(1, CallSpec { kind, rules, started_at: at(0), preferred: None }, None);
        for (id, started, sent) in [(1, 10, 16), (2, 50, 57), (3, 300, 308), (4, 600, 609), (5, 800, 810)] {
            core.nodes.add(&NodeId(id).to_string(), Some(NodeId(id)));
            call.log.push(AttemptRecord {
                node: core.nodes.find_id(NodeId(id)),
                placed_by: JobPlacementSource::Client,
                started_at: at(started),
                sent_at: at(sent),
                failure: None,
            });
        }
        call.log[0].failure = Some((at(40), NodeRequestError::Status(502)));

        let attempts = core.attempt_records(at(1000), &call, Some(2));
        let mut rows = Vec::new();
        for JobAttempt { node, took, announce, failure, .. } in &attempts {
            rows.push((node.unwrap().0, took.as_millis(), announce.as_millis(), failure.as_deref()));
        }
        assert_eq!(
            rows,
            [
                (1, 30, 6, Some("http_502")),
                (2, 950, 7, Some("timeout")),
                (4, 400, 9, Some("cancelled")),
                (5, 200, 10, Some("cancelled")),
                (3, 700, 8, None)
            ]
        );
    }
}
