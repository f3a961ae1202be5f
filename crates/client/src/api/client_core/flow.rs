//! The way of a call through the client, from its first attempt to its result.

use std::time::Duration;

use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::MonotonicTime;

use super::ClientCore;
use super::call::{Call, Failure, LogEntry, OpenAttempt};
use super::hedge::NextAttempt;
use super::messages::{
    Attempt, CallFailure, CallId, CallKind, CallOutcome, ClientEffect, ExchangeId, JobAttempt, JobPlacementSource,
};
use super::nodes::NodeIndex;
use super::placement::Placement;
use super::rules::Hedging;
use super::samples::MAX_SAMPLES;
use super::transfers::Phase;
use super::window::Demand;
use crate::api::error::NodeRequestError;

impl ClientCore {
    /// Takes a call as far as it can go now. It runs again whenever something happens that the call may wait for.
    fn advance_call(&mut self, now: MonotonicTime, call: &mut Call) -> Result<(), Failure> {
        self.follow_attempts(now, call);
        if call.has_reached(now, call.deadline()) {
            return Err(call.timeout(now));
        }
        // 1. A call needs an attempt if it has none, or if another one would finish much sooner.
        let Some(next) = self.next_attempt(now, call)? else {
            self.abandon_next_attempt(call);
            return Ok(());
        };
        // 2. An upload waits until the link has room for it.
        let Some(id) = self.reserve_link(now, call, &next) else { return Ok(()) };
        // 3. A job is announced to all nodes, and may wait for the coordinator's placement.
        let started_at = call.round.as_ref().map_or(now, |round| round.started_at);
        let entry = |node, placed_by, failure| LogEntry { node, placed_by, started_at, sent_at: now, failure };
        match self.place(now, call, &next) {
            Placement::Pending => Ok(()),
            // 4. The request is sent. `on_ended` continues with its result.
            Placement::Node(node, placed_by) => {
                call.log.push(entry(Some(node), placed_by, None));
                self.send(now, call, id, node, &next);
                Ok(())
            }
            Placement::Failed(error) => {
                call.log.push(entry(None, JobPlacementSource::Client, Some((now, error.clone()))));
                self.abandon_next_attempt(call);
                self.recover(now, call, (None, error))
            }
        }
    }

    pub(super) fn advance_ready_calls(&mut self, now: MonotonicTime) {
        if std::mem::take(&mut self.nodes.has_changed) {
            self.ready.extend(self.calls.keys());
        }
        while let Some(id) = self.ready.pop_first().or_else(|| self.transfers.admit(now)) {
            let Some(mut call) = self.calls.remove(&id) else { continue };
            self.timers.remove(&(std::mem::replace(&mut call.wake_at, MonotonicTime(u64::MAX)), id));
            match self.advance_call(now, &mut call) {
                Ok(()) => {
                    self.timers.insert((call.wake_at, id));
                    self.calls.insert(id, call);
                }
                Err(failure) => self.finish(now, &mut call, Err(failure)),
            }
        }
    }

    /// Has the nodes of slow attempts probed, and postpones a stall timeout while bytes move.
    fn follow_attempts(&mut self, now: MonotonicTime, call: &mut Call) {
        for position in 0..call.open.len() {
            let OpenAttempt { id, node, sent_at, is_watched, .. } = call.open[position];
            if !is_watched && call.has_reached(now, sent_at + self.settings.probe_interval) {
                call.open[position].is_watched = true;
                self.nodes[node].contact.watchers += 1;
            }
            call.active_at = call.active_at.max(self.transfers.active_at(now, id));
        }
        if let Some(id) = call.next {
            call.active_at = call.active_at.max(self.transfers.active_at(now, id));
        }
    }

    /// Returns the ID of the next attempt, once it has room.
    fn reserve_link(&mut self, now: MonotonicTime, call: &mut Call, next: &NextAttempt) -> Option<ExchangeId> {
        let (bytes, processing_time, has_download) = match &call.kind {
            CallKind::Request => return Some(self.next_id()),
            CallKind::Upload { bytes, processing_time } => (*bytes, *processing_time, false),
            CallKind::Job(job, _) | CallKind::Trial(job) => (job.request.size_bytes, Duration::ZERO, true),
        };
        if call.next.is_none() {
            let deadline = (!call.rules.has_stall_timeout).then(|| call.deadline());
            let (id, demand) = (
                self.next_id(),
                Demand {
                    bytes,
                    has_download,
                    is_hedge: next.is_speculative && next.is_chosen,
                    since: call.started_at,
                    deadline,
                },
            );
            self.transfers.request(now, call.id, id, demand, processing_time);
            call.next = Some(id);
            self.ready.extend(self.transfers.admit(now).filter(|admitted| *admitted != call.id));
        }
        call.next.filter(|id| self.transfers.get(*id).is_some_and(|transfer| transfer.phase != Phase::Waiting))
    }

    fn abandon_next_attempt(&mut self, call: &mut Call) {
        call.round = None;
        if let Some(id) = call.next.take() {
            self.transfers.end(id);
        }
    }

    fn send(&mut self, now: MonotonicTime, call: &mut Call, id: ExchangeId, node: NodeIndex, next: &NextAttempt) {
        if next.is_speculative {
            self.budget.spend();
            call.granted_hedges = call.open.len();
        }
        call.hedged.extend(call.open.iter().filter(|attempt| attempt.is_overdue).map(|attempt| (attempt.node, id)));
        if let Some(stuck) = call.open.iter().copied().find(|attempt| attempt.node == node) {
            self.effects.push(ClientEffect::Cancel(Some(call.id), stuck.id));
            self.fail_attempt(now, call, &stuck, NodeRequestError::Timeout(now.since(stuck.sent_at)));
            call.granted_hedges = call.granted_hedges.min(call.open.len());
        }
        (call.next, call.round, call.preferred) = (None, None, None);
        call.cursor = if self.nodes[node].is_listed { node + 1 } else { call.cursor };
        call.link_wait += self.transfers.start(now, id, node, &self.nodes);
        let mut time_limit = None;
        if let Some(size) = call.job_size() {
            self.nodes.open_job(now, node, id, size.work);
            let left = (!call.rules.has_stall_timeout).then(|| call.deadline().since(now));
            time_limit = left.map(|left| left - self.transfers.window.download_time(size.bytes).min(left / 2));
        }
        let (concurrency, entry) = (self.nodes[node].open_jobs.len(), call.log.len() - 1);
        call.open.push(OpenAttempt {
            id,
            node,
            sent_at: now,
            is_watched: false,
            concurrency,
            is_overdue: false,
            place: (0, now),
            entry,
        });
        call.wake_at = call.wake_at.min(now + self.settings.probe_interval / 2);
        self.effects.push(ClientEffect::Send(call.id, Attempt { id, url: self.nodes[node].url.clone(), time_limit }));
    }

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
        // That holds until the node's next report.
        self.nodes[attempt.node].report.is_active &= !(is_down && call.job_size().is_some());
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
            let Some(attempt) = call.open.iter().copied().find(|attempt| attempt.node == node) else { continue };
            self.effects.push(ClientEffect::Cancel(Some(call.id), attempt.id));
            self.fail_attempt(now, call, &attempt, error.clone());
            self.ready.insert(call.id);
        }
        self.calls = calls;
        self.cancel_announcement(now, node, error);
    }

    fn fail_attempt(&mut self, now: MonotonicTime, call: &mut Call, attempt: &OpenAttempt, error: NodeRequestError) {
        let moved_at = self.transfers.active_at(now, attempt.id);
        call.active_at = call.active_at.max(moved_at);
        call.interruptions += u32::from(moved_at > attempt.sent_at && now > call.started_at + call.rules.deadline);
        call.outcome_unknown |= error.is_outcome_unknown();
        call.log[attempt.entry].failure = Some((now, error));
        call.open.retain(|open| open.id != attempt.id);
        self.close(attempt);
    }

    /// Only a success shows that an earlier error or delay was the fault of its node, and not of the request.
    fn learn_from_success(&mut self, now: MonotonicTime, call: &Call, winner: &OpenAttempt) {
        if !matches!(call.kind, CallKind::Trial(_)) {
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
            // A full queue, a missed deadline or an outage says nothing about later jobs.
            match (error, error.problem_code()) {
                _ if node == winner.node => {}
                (_, Some(ProblemCode::TooLarge)) => self.nodes.record_failure(now, node, size.work),
                (NodeRequestError::Status(_), _) | (_, Some(ProblemCode::Internal)) => {
                    self.nodes.record_failure(now, node, JobWork(0));
                }
                _ => {}
            }
        }
    }

    fn finish(&mut self, now: MonotonicTime, call: &mut Call, result: Result<OpenAttempt, Failure>) {
        let may_try = result.is_ok() && self.budget.allows_trial();
        let trial = call
            .balanced_job()
            .filter(|_| may_try)
            .and_then(|(_, size)| self.nodes.due_trial(now, size, self.transfers.has_room()));
        if let Some(node) = trial {
            self.budget.spend();
            (self.nodes.jobs_since_trial, self.nodes[node].last_job_at) = (0, now);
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

    fn attempt_records(&self, now: MonotonicTime, call: &Call, winner: Option<usize>) -> Vec<JobAttempt> {
        if call.job_size().is_none() {
            return Vec::new();
        }
        let record = |(position, entry): (usize, &LogEntry)| {
            let was_on_time = || call.open.iter().any(|open| open.entry == position && !open.is_overdue);
            let (ended_at, failure) = match (&entry.failure, winner) {
                (Some((time, error)), _) => (*time, Some(error.code())),
                (None, Some(winner)) if position == winner => (now, None),
                (None, Some(winner)) if position > winner || was_on_time() => (now, Some("cancelled".to_owned())),
                (None, _) => (now, Some("timeout".to_owned())),
            };
            let (took, announce) = (ended_at.since(entry.started_at), entry.sent_at.since(entry.started_at));
            JobAttempt {
                node: entry.node.and_then(|node| self.nodes[node].id),
                placed_by: entry.placed_by,
                took,
                announce,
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
        call.open.iter().for_each(|attempt| self.close(attempt));
    }

    fn close(&mut self, attempt: &OpenAttempt) {
        self.nodes[attempt.node].contact.watchers -= usize::from(attempt.is_watched);
        self.nodes.close_job(attempt.node, attempt.id);
        self.transfers.end(attempt.id);
    }
}
