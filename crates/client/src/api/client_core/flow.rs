//! Takes a call from its start to the sending of each attempt. Other modules assess and decide, and this one acts.
//!
//! An attempt first reserves room on the link, then gets a node (its *placement*), and is then sent. An attempt that
//! starts while another one is open is a *hedge*.
//!
//! A job is *announced* (described to all nodes) to ask the coordinator for its placement, and a [`AnnouncementRound`]
//! collects the responses. The *window* limits how many uploads have room, and the retry *budget* limits hedges.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

use super::ClientCore;
use super::announcer::Purpose;
use super::attempt::{Assessment, OpenAttempt, Status};
use super::call::{AnnouncementRound, AttemptRecord, Call, Failure, HedgeRace, Placed};
use super::hedge::NextAttempt;
use super::messages::{Attempt, CallId, CallKind, ClientEffect, ExchangeId, JobPlacementSource};
use super::next_action::Action;
use super::nodes::NodeIndex;
use super::placement::Placement;
use super::transfers::Phase;
use super::window::Demand;
use crate::api::error::NodeRequestError;

impl ClientCore {
    /// Takes a call as far as it can go now. It runs again whenever something happens that the call may wait for.
    fn advance_call(&mut self, now: MonotonicTime, call: &mut Call) -> Result<(), Failure> {
        self.postpone_stall_timeout(now, call);
        if now >= call.deadline() {
            return Err(call.timeout_failure(now));
        }
        call.wake_at = call.deadline();
        self.watch_nodes(now, call);

        // 1. Assess the open attempts.
        if call.may_hedge(now) {
            call.expire_exclusions(now);
            self.update_assessments(now, call);
        }

        // 2. Decide whether the call needs an attempt.
        let decision = self.decide(now, call);

        // 3. Act.
        if let Some(time) = decision.recheck_at {
            call.wake_by(time);
        }
        match decision.action {
            Action::Wait => self.abandon_unsent_attempt(call),
            Action::Start(next) => {
                if let Some(id) = self.reserve_link(now, call, &next) {
                    self.place_and_send(now, call, id, &next)?;
                }
            }
            Action::StartOver => {
                self.abandon_unsent_attempt(call);
                self.start_over(now, call);
            }
            Action::GiveUp(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Advances the calls that are ready, and then those whose uploads now have room on the link.
    pub(super) fn advance_ready_calls(&mut self, now: MonotonicTime) {
        // A node that has fallen silent or returned may affect any call.
        if self.nodes.has_verdict_changed {
            self.nodes.has_verdict_changed = false;
            self.ready.extend(self.calls.keys());
        }
        while let Some(id) = self.pop_ready_or_admit_upload(now) {
            let Some(mut call) = self.calls.remove(&id) else { continue };
            self.timers.remove(&(call.wake_at, id));
            match self.advance_call(now, &mut call) {
                Ok(()) => {
                    debug_assert!(call.wake_at <= call.deadline(), "a call never sleeps past its deadline");
                    debug_assert!(
                        call.round.is_none() || call.unsent_attempt.is_some(),
                        "a round places the next attempt"
                    );
                    self.timers.insert((call.wake_at, id));
                    self.calls.insert(id, call);
                }
                Err(failure) => self.finish(now, &mut call, Err(failure)),
            }
        }
    }

    fn pop_ready_or_admit_upload(&mut self, now: MonotonicTime) -> Option<CallId> {
        if let Some(id) = self.ready.pop_first() {
            return Some(id);
        }
        self.transfers.admit(now)
    }

    /// Makes the call's stall timeout count from the latest progress of any of its attempts.
    fn postpone_stall_timeout(&self, now: MonotonicTime, call: &mut Call) {
        let open_ids = call.open.iter().map(|attempt| attempt.id);
        for id in open_ids.chain(call.unsent_attempt) {
            call.active_at = call.active_at.max(self.transfers.active_at(now, id));
        }
    }

    /// Marks each node for probing once its attempt has waited for a probe interval.
    fn watch_nodes(&mut self, now: MonotonicTime, call: &mut Call) {
        for position in 0..call.open.len() {
            let attempt = &call.open[position];
            let watch_at = attempt.sent_at + self.settings.probe_interval;
            if now >= watch_at {
                self.nodes[attempt.node].contact.watch(attempt.id);
            } else {
                call.wake_by(watch_at);
            }
        }
    }

    fn update_assessments(&mut self, now: MonotonicTime, call: &mut Call) {
        let job_size = call.balanced_job().map(|(_, size)| size);
        for position in 0..call.open.len() {
            let assessment = self.assess(now, &call.open[position], call.rules.hedging, job_size);
            call.open[position].assessment = assessment;
            if let Some(time) = assessment.recheck_at {
                call.wake_by(time);
            }
            if assessment.needs_reports() {
                self.renew_reports(now, call);
            }
        }
    }

    /// Queues the next attempt for the link, unless an earlier invocation has already done so. Returns the attempt's ID
    /// if it has room, and `None` while it must wait.
    fn reserve_link(&mut self, now: MonotonicTime, call: &mut Call, next: &NextAttempt) -> Option<ExchangeId> {
        let (bytes, processing_time) = match &call.kind {
            // A small request needs no room.
            CallKind::Request => return Some(self.next_id()),
            CallKind::Upload { bytes, processing_time } => (*bytes, *processing_time),
            CallKind::Job(job, _) | CallKind::Trial(job) => (job.request.size_bytes, Duration::ZERO),
        };

        // A hedge that the budget pays for, and that goes to a much faster node, does not wait for room.
        let skips_window = next.spends_budget && next.targets_faster_node;
        if !skips_window {
            // A hedge must not wait behind the attempts that made it necessary.
            for attempt in call.open.iter().filter(|attempt| attempt.status().is_overdue()) {
                self.transfers.yield_room(attempt.id);
            }
        }

        if call.unsent_attempt.is_none() {
            let id = self.next_id();
            let demand = Demand {
                bytes,
                has_download: call.is_job(),
                skips_window,
                since: call.started_at,
                deadline: call.fixed_deadline(),
            };
            self.transfers.queue_upload(now, call.id, id, demand, processing_time);
            call.unsent_attempt = Some(id);
            // The room may go to another call's upload, in which case that call must be advanced.
            let admitted_call = self.transfers.admit(now);
            if let Some(admitted) = admitted_call
                && admitted != call.id
            {
                self.ready.insert(admitted);
            }
        }

        let id = call.unsent_attempt?;
        let transfer = self.transfers.get(id)?;
        if transfer.phase == Phase::Waiting { None } else { Some(id) }
    }

    pub(super) fn abandon_unsent_attempt(&mut self, call: &mut Call) {
        call.round = None;
        call.placed = None;
        if let Some(id) = call.unsent_attempt.take() {
            self.transfers.end(id);
        }
    }

    /// Sends the attempt, unless it must wait for the coordinator's placement, or for its turn on the uplink.
    fn place_and_send(
        &mut self,
        now: MonotonicTime,
        call: &mut Call,
        id: ExchangeId,
        next: &NextAttempt,
    ) -> Result<(), Failure> {
        // The node may have fallen silent while the attempt waited for its turn.
        if let Some(placed) = call.placed.take()
            && next.candidates.contains(&placed.node)
            && !self.nodes[placed.node].contact.is_silent()
        {
            self.send_in_turn(now, call, id, next, placed);
            return Ok(());
        }
        let is_unannounced_job = call.balanced_job().is_some() && call.round.is_none();
        let started_at = call.round.as_ref().map_or(now, |round| round.started_at);

        match self.place(now, call, next) {
            Placement::Ask { awaited_coordinator, is_urgent } => {
                let pending = self.announce(now, call, Purpose::Placement { is_urgent });
                call.round = Some(AnnouncementRound {
                    started_at,
                    awaited_coordinator,
                    pending,
                    responses: Vec::new(),
                    rejection: None,
                    foreign_node_error: None,
                });
                // Evaluate the new round immediately, because it may have no response worth waiting for. This recurses
                // only once, because a call with a round never gets `Placement::Ask`.
                self.place_and_send(now, call, id, next)?;
            }
            Placement::Pending { recheck_at: Some(time) } => call.wake_by(time),
            Placement::Pending { recheck_at: None } => {}
            Placement::Node(node, placed_by) => {
                // The coordinator was not asked, so inform it of the client's choice.
                if is_unannounced_job && let Some(node_id) = self.nodes[node].id {
                    self.announce(now, call, Purpose::Choice(node_id));
                }
                let turn_at = self.take_turn(now, call, node);
                let placed = Placed { node, by: placed_by, at: now, took: now.since(started_at), turn_at };
                self.send_in_turn(now, call, id, next, placed);
            }
            Placement::Failed(error) => {
                call.log.push(AttemptRecord {
                    node: None,
                    placed_by: JobPlacementSource::Client,
                    started_at,
                    sent_at: now,
                    failure: Some((now, error.clone())),
                });
                self.abandon_unsent_attempt(call);
                let responsible_node = None;
                self.recover(now, call, (responsible_node, error))?;
            }
        }
        Ok(())
    }

    fn send_in_turn(
        &mut self,
        now: MonotonicTime,
        call: &mut Call,
        id: ExchangeId,
        next: &NextAttempt,
        placed: Placed,
    ) {
        let Placed { node, by: placed_by, at, took, turn_at } = placed;
        if now < turn_at {
            call.placed = Some(placed);
            call.wake_by(turn_at);
            return;
        }
        call.link_wait += now.since(at);
        call.log.push(AttemptRecord {
            node: Some(node),
            placed_by,
            started_at: now - took,
            sent_at: now,
            failure: None,
        });
        self.account_for_hedge(call, id, next);
        self.cancel_stuck_attempt(now, call, node);
        self.send(now, call, id, node);
    }

    /// Pays for the hedge `id`, and records which overdue attempts it competes with. Does nothing if no attempt is
    /// open.
    fn account_for_hedge(&mut self, call: &mut Call, id: ExchangeId, next: &NextAttempt) {
        if next.spends_budget {
            debug_assert!(!call.open.is_empty(), "a call's only attempt is free");
            self.budget.spend();
            // With the new attempt, there are `open.len() + 1`, of which all but one are hedges.
            call.paid_hedges = call.open.len();
        }
        for attempt in &call.open {
            if attempt.status().is_overdue() {
                call.hedge_races.push(HedgeRace { hedge: id, overdue_node: attempt.node });
            }
        }
    }

    /// Cancels the call's stuck attempt at `node`, if any, so that an attempt on a new connection can replace it.
    fn cancel_stuck_attempt(&mut self, now: MonotonicTime, call: &mut Call, node: NodeIndex) {
        if let Some(stuck) = call.attempt_at(node) {
            debug_assert_eq!(stuck.status(), Status::Stuck, "only a stuck attempt is replaced");
            self.effects.push(ClientEffect::Cancel(Some(call.id), stuck.id));
            self.fail_attempt(now, call, &stuck, NodeRequestError::Timeout(now.since(stuck.sent_at)));
            // The replacement uses up the hedge that was paid for, so a further hedge must pay again.
            call.paid_hedges = call.paid_hedges.min(call.open.len());
        }
    }

    /// Opens an attempt. `on_ended` continues with its result.
    fn send(&mut self, now: MonotonicTime, call: &mut Call, id: ExchangeId, node: NodeIndex) {
        debug_assert!(call.attempt_at(node).is_none(), "a call has at most one open attempt per node");
        debug_assert!(call.open.is_empty() || call.may_hedge(now), "only idempotent calls are hedged");
        call.unsent_attempt = None;
        call.round = None;
        call.preferred = None;
        if self.nodes[node].is_listed {
            // A retry continues with the following node in the client's list.
            call.cursor = node + 1;
        }

        let link_wait = self.transfers.start(now, id, node, &self.nodes);
        call.link_wait += link_wait;
        if let Some(size) = call.job_size() {
            self.nodes.open_job(now, node, id, size.work);
        }
        call.open.push(OpenAttempt {
            id,
            node,
            sent_at: now,
            concurrency: self.nodes[node].open_jobs.len(),
            log_index: call.log.len() - 1,
            assessment: Assessment::new(now),
        });
        let first_assessment_at = now + self.settings.probe_interval / 2;
        call.wake_by(first_assessment_at);
        let attempt = Attempt { id, url: self.nodes[node].url.clone(), time_limit: self.time_limit(now, call) };
        self.effects.push(ClientEffect::Send(call.id, attempt));
    }

    /// The time that a node has for a job, so that its result can be downloaded before the deadline.
    fn time_limit(&self, now: MonotonicTime, call: &Call) -> Option<Duration> {
        let download_time = self.transfers.window.download_time(call.job_size()?.bytes);
        let time_left = call.fixed_deadline()?.since(now);
        let reserved_for_download = download_time.min(time_left / 2);
        Some(time_left - reserved_for_download)
    }
}
