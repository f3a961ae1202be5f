//! Ends attempts and calls: learns from the result, frees what they hold, and reports to the caller.

use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::MonotonicTime;

use super::ClientCore;
use super::attempt::OpenAttempt;
use super::call::{Call, Failure, LogEntry};
use super::messages::{CallFailure, CallId, CallOutcome, ClientEffect, ExchangeId, JobAttempt};
use super::nodes::NodeIndex;
use super::rules::Hedging;
use super::samples::MAX_SAMPLES;
use crate::api::error::NodeRequestError;

impl ClientCore {
    pub(super) fn on_ended(
        &mut self,
        now: MonotonicTime,
        call: CallId,
        id: ExchangeId,
        result: Result<(), NodeRequestError>,
    ) {
        let find = |call: &Call| call.open.iter().copied().find(|attempt| attempt.id == id);
        let Some(attempt) = self.calls.get(&call).and_then(|call| find(call)) else { return };
        let Some(mut call) = self.calls.remove(&call) else { return };
        self.timers.remove(&(call.wake_at, call.id));
        self.nodes.record_result(now, attempt.node, &result);
        let Err(error) = result else {
            self.learn_from_success(now, &call, &attempt);
            return self.finish(now, &mut call, Ok(attempt));
        };
        let error = self.explain(now, id, error);
        let is_down = matches!(error, NodeRequestError::Connection(_) | NodeRequestError::Broken(_))
            || error.problem_code() == Some(ProblemCode::NotActive);
        if is_down && call.job_size().is_some() {
            // The node's next report corrects this.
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

    /// Replaces the attempts at a node, which is not at fault. Some may be on newer connections that still work, so a
    /// call that is not idempotent keeps waiting.
    pub(super) fn on_disconnected(&mut self, now: MonotonicTime, url: &str) {
        let Some(node) = self.nodes.find(url) else { return };
        let error = NodeRequestError::Broken("this computer's address has changed".to_owned());
        let mut calls = std::mem::take(&mut self.calls);
        for call in calls.values_mut().filter(|call| call.rules.hedging != Hedging::Never) {
            let Some(attempt) = call.attempt_at(node) else { continue };
            self.effects.push(ClientEffect::Cancel(Some(call.id), attempt.id));
            self.fail_attempt(now, call, &attempt, error.clone());
            self.ready.insert(call.id);
        }
        self.calls = calls;
        self.cancel_announcement(now, node, error);
    }

    pub(super) fn fail_attempt(
        &mut self,
        now: MonotonicTime,
        call: &mut Call,
        attempt: &OpenAttempt,
        error: NodeRequestError,
    ) {
        let moved_at = self.transfers.active_at(now, attempt.id);
        call.active_at = call.active_at.max(moved_at);
        if moved_at > attempt.sent_at && now > call.started_at + call.rules.deadline {
            call.interruptions += 1;
        }
        call.outcome_unknown |= error.is_outcome_unknown();
        call.log[attempt.entry].failure = Some((now, error));
        call.open.retain(|open| open.id != attempt.id);
        self.close(attempt);
    }

    /// Only a success shows that an earlier error or delay was the fault of its node, and not of the request.
    fn learn_from_success(&mut self, now: MonotonicTime, call: &Call, winner: &OpenAttempt) {
        if !call.is_trial() {
            self.budget.record_success();
        }
        for (node, _) in call.hedged.iter().filter(|(_, hedge)| *hedge == winner.id) {
            self.nodes[*node].contact.overtaken_at = Some(now);
        }
        let Some(size) = call.job_size() else { return };
        if let Some(at_node) = self.transfers.get(winner.id).and_then(|transfer| transfer.time_at_node) {
            let concurrency = (winner.concurrency + self.nodes[winner.node].open_jobs.len()) as f64 / 2.0;
            self.nodes.measure_link(now, winner.node, |link| {
                link.record_job(now, winner.sent_at, at_node, size.bytes, concurrency);
            });
            self.nodes.freed = Some(winner.node);
            if call.balanced_job().is_some() {
                self.precedents.truncate(MAX_SAMPLES - 1);
                self.precedents.push_front((size.work, now.since(winner.sent_at)));
            }
        }
        for (node, (_, error)) in call.log.iter().filter_map(|entry| entry.node.zip(entry.failure.as_ref())) {
            if node == winner.node {
                continue;
            }
            // A full queue, a missed deadline or an outage says nothing about later jobs.
            match (error, error.problem_code()) {
                (_, Some(ProblemCode::TooLarge)) => self.nodes.record_failure(now, node, size.work),
                (NodeRequestError::Status(_), _) | (_, Some(ProblemCode::Internal)) => {
                    self.nodes.record_failure(now, node, JobWork(0));
                }
                _ => {}
            }
        }
    }

    pub(super) fn finish(&mut self, now: MonotonicTime, call: &mut Call, result: Result<OpenAttempt, Failure>) {
        let trial = if result.is_ok() { self.due_trial(now, call) } else { None };
        if let Some(node) = trial {
            self.budget.spend();
            self.nodes.jobs_since_trial = 0;
            self.nodes[node].last_job_at = now;
        }
        let url = |node: NodeIndex| self.nodes[node].url.clone();
        let outcome_unknown = call.outcome_unknown || !call.open.is_empty();
        let failure = |(node, error): Failure| CallFailure { url: node.map(url), error, outcome_unknown };
        let outcome = CallOutcome {
            attempts: self.attempt_records(now, call, result.as_ref().ok().map(|winner| winner.entry)),
            result: result.map(|winner| url(winner.node)).map_err(failure),
            link_wait: call.link_wait,
            trial: trial.map(url),
        };
        self.effects.push(ClientEffect::Finish(call.id, Box::new(outcome)));
        self.release(call);
    }

    fn due_trial(&self, now: MonotonicTime, call: &Call) -> Option<NodeIndex> {
        if !self.budget.allows_trial() {
            return None;
        }
        let (_, size) = call.balanced_job()?;
        self.nodes.due_trial(now, size, self.transfers.has_room())
    }

    fn attempt_records(&self, now: MonotonicTime, call: &Call, winner: Option<usize>) -> Vec<JobAttempt> {
        if call.job_size().is_none() {
            return Vec::new();
        }
        let record = |(position, entry): (usize, &LogEntry)| {
            let was_on_time = || call.open.iter().any(|open| open.entry == position && !open.status().is_overdue());
            let (ended_at, failure) = match (&entry.failure, winner) {
                (Some((time, error)), _) => (*time, Some(error.code())),
                (None, Some(winner)) if position == winner => (now, None),
                (None, Some(winner)) if position > winner || was_on_time() => (now, Some("cancelled".to_owned())),
                (None, _) => (now, Some("timeout".to_owned())),
            };
            JobAttempt {
                node: entry.node.and_then(|node| self.nodes[node].id),
                placed_by: entry.placed_by,
                took: ended_at.since(entry.started_at),
                announce: entry.sent_at.since(entry.started_at),
                failure,
            }
        };
        let mut attempts: Vec<JobAttempt> = call.log.iter().enumerate().map(record).collect();
        if let Some(winner) = winner {
            attempts[winner..].rotate_left(1);
        }
        attempts
    }

    /// Frees everything that a call holds.
    pub(super) fn release(&mut self, call: &mut Call) {
        self.timers.remove(&(call.wake_at, call.id));
        self.abandon_next_attempt(call);
        for attempt in &call.open {
            self.close(attempt);
        }
    }

    fn close(&mut self, attempt: &OpenAttempt) {
        self.nodes[attempt.node].contact.unwatch(attempt.id);
        self.nodes.close_job(attempt.node, attempt.id);
        self.transfers.end(attempt.id);
    }
}
