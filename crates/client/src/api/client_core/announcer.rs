//! Batches the announcements to each node.
//!
//! An *announcement* describes jobs to a node, without their images. Every response carries the node's load *report*,
//! and the coordinator's response also has each job's *placement*: the node that should run it.
//!
//! Each node has its own queue, and at most one announcement in flight. Fifty concurrent jobs thus need only a few
//! requests, and a hung node does not delay the others.
//!
//! All nodes' responses to one job are collected in that job's [`AnnouncementRound`], from which `placement.rs` picks
//! the node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::{EncryptionResponse, JobAnnouncementBatch};
use image_cloud_protocol::placement::{NodeReport, PlacementHints};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::time::MonotonicTime;

use super::call::{AnnouncementRound, Call};
use super::contact::Health;
use super::health::TICK_INTERVAL;
use super::messages::{AnnouncedJob, Announcement, CallId, ClientEffect, ExchangeId};
use super::nodes::NodeIndex;
use super::{ClientCore, earliest};
use crate::api::error::NodeRequestError;

/// Minimum interval between announcements while they carry several jobs. The delay rarely leaves a worker idle, because
/// so many jobs would queue at the nodes anyway.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);

/// An announcement to a live node is given up after the nodes' own request timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The limit of each node's queue. The coordinator tracks no more pending placements per node than this.
const MAX_QUEUED: usize = 4096;

/// One response per announced job, and the node's report.
type AnnouncementResult = Result<(Vec<EncryptionResponse>, Option<NodeReport>), NodeRequestError>;

/// Why a job is in an announcer's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The job waits for a placement. It is urgent if a worker is known to be free.
    Placement { is_urgent: bool },
    /// The client has chosen this node by itself, and only informs the nodes of its choice.
    Choice(NodeId),
    /// The job only needs a new report. Queueing it makes an announcement due, but that announcement omits the job.
    Report,
}

#[derive(Debug)]
struct QueuedJob {
    call: CallId,
    /// The attempt that the call was about to send when the job was queued. If that attempt has since been sent or
    /// abandoned, the call ignores the response.
    attempt: Option<ExchangeId>,
    job: AnnouncedJob,
    purpose: Purpose,
}

impl QueuedJob {
    fn chosen_node(&self) -> Option<NodeId> {
        match self.purpose {
            Purpose::Choice(node) => Some(node),
            Purpose::Placement { .. } | Purpose::Report => None,
        }
    }
}

/// The announcements to one node.
#[derive(Debug, Default)]
pub(super) struct Announcer {
    queue: VecDeque<QueuedJob>,
    /// When the queue is due, unless an announcement is in flight.
    due_at: Option<MonotonicTime>,
    in_flight: Option<ExchangeId>,
    /// The jobs of the announcement in flight.
    batch: Vec<QueuedJob>,
    /// The calls that wait for the next report.
    report_waiters: BTreeSet<CallId>,
    sent_at: MonotonicTime,
    last_batch_had_several_jobs: bool,
    /// Whether the latest announcement has exceeded the announce timeout. Its node is probed until it ends.
    is_late: bool,
    /// Whether the last announcement to end got no response.
    has_failed: bool,
}

impl Announcer {
    /// When a queued job with this purpose should be announced.
    fn send_time(&self, now: MonotonicTime, purpose: Purpose, probe_interval: Duration) -> MonotonicTime {
        // Retries and requests for reports are limited to one per probe interval.
        let next_poll = self.sent_at + probe_interval.max(TICK_INTERVAL);
        if self.has_failed {
            return next_poll;
        }
        if self.queue.len() >= JobAnnouncementBatch::MAX_REQUESTS {
            return now;
        }
        match purpose {
            // No job waits for this announcement, so it is delayed to let the upload go first.
            Purpose::Choice(_) => now + 2 * BATCH_INTERVAL,
            Purpose::Placement { is_urgent: false } if self.last_batch_had_several_jobs => {
                self.sent_at + BATCH_INTERVAL
            }
            Purpose::Placement { .. } => now,
            Purpose::Report => next_poll,
        }
    }

    /// Passes the node's result to the call of each announced job, and adds the calls that can now continue to `ready`.
    fn deliver_result(
        &mut self,
        now: MonotonicTime,
        node: NodeIndex,
        result: &AnnouncementResult,
        calls: &mut BTreeMap<CallId, Box<Call>>,
        ready: &mut BTreeSet<CallId>,
    ) {
        for (position, queued) in self.batch.drain(..).enumerate() {
            let Some(call) = calls.get_mut(&queued.call) else { continue };
            let is_response_obsolete = call.unsent_attempt != queued.attempt;
            if is_response_obsolete {
                continue;
            }
            let Some(round) = &mut call.round else { continue };
            round.record_result(node, result, position);
            if !round.is_waiting_for_coordinator(now) {
                ready.insert(queued.call);
            }
        }
    }
}

impl ClientCore {
    /// Announces a job to all nodes, and returns those whose queues had room for it.
    pub(super) fn announce(&mut self, now: MonotonicTime, call: &Call, purpose: Purpose) -> Vec<NodeIndex> {
        let mut recipients = Vec::new();
        for node in 0..self.nodes.all.len() {
            let has_room = self.announcers.get(&node).is_none_or(|announcer| announcer.queue.len() < MAX_QUEUED);
            if self.nodes[node].is_listed && has_room {
                self.enqueue(now, call, node, purpose);
                recipients.push(node);
            }
        }
        recipients
    }

    /// Whether the node's report is at most one probe interval old.
    pub(super) fn has_fresh_report(&self, now: MonotonicTime, node: NodeIndex) -> bool {
        let max_age = self.settings.probe_interval.max(TICK_INTERVAL);
        self.nodes[node].reported_at.is_some_and(|time| now.since(time) <= max_age)
    }

    /// Asks each node without a fresh report for one, and advances the call again when it arrives.
    pub(super) fn renew_reports(&mut self, now: MonotonicTime, call: &Call) {
        for index in 0..self.nodes.all.len() {
            let node = &self.nodes[index];
            // An active node has responded. If it still has no report, a proxy strips the header.
            let never_reports = node.report.is_active && node.reported_at.is_none();
            if node.is_listed && !never_reports && !self.has_fresh_report(now, index) {
                self.request_report(now, call, index);
            }
        }
    }

    fn request_report(&mut self, now: MonotonicTime, call: &Call, node: NodeIndex) {
        let announcer = self.announcers.entry(node).or_default();
        announcer.report_waiters.insert(call.id);
        if announcer.in_flight.is_none() && announcer.queue.is_empty() {
            self.enqueue(now, call, node, Purpose::Report);
        }
    }

    fn enqueue(&mut self, now: MonotonicTime, call: &Call, node: NodeIndex, purpose: Purpose) {
        let announcer = self.announcers.entry(node).or_default();
        let Some((job, _)) = call.balanced_job() else { return };
        announcer.queue.push_back(QueuedJob { call: call.id, attempt: call.unsent_attempt, job: job.clone(), purpose });
        if announcer.in_flight.is_none() {
            let send_at = announcer.send_time(now, purpose, self.settings.probe_interval);
            announcer.due_at = earliest(announcer.due_at, Some(send_at));
            self.announce_at = earliest(self.announce_at, announcer.due_at);
        }
    }

    pub(super) fn is_announcing(&self) -> bool {
        self.announcers.values().any(|announcer| announcer.in_flight.is_some())
    }

    pub(super) fn has_announcement_failed(&self, node: NodeIndex) -> bool {
        self.announcers.get(&node).is_some_and(|announcer| announcer.has_failed)
    }

    pub(super) fn send_announcements(&mut self, now: MonotonicTime) {
        let is_any_due = self.announce_at.is_some_and(|time| time <= now);
        if !is_any_due {
            return;
        }
        // The announcers are moved out during the loop, because `send_batch` borrows all of `self`.
        let mut announcers = std::mem::take(&mut self.announcers);
        for (node, announcer) in &mut announcers {
            if announcer.due_at.is_some_and(|time| time <= now) {
                announcer.due_at = None;
                self.send_batch(now, *node, announcer);
            }
        }
        self.announce_at = announcers.values().filter_map(|announcer| announcer.due_at).min();
        self.announcers = announcers;
    }

    fn send_batch(&mut self, now: MonotonicTime, node: NodeIndex, announcer: &mut Announcer) {
        debug_assert!(announcer.in_flight.is_none(), "a node has at most one announcement in flight");
        // Every announcement takes its signer and request ID from one job. Save a job for that purpose, because pruning
        // may empty the queue. The announcement is then sent without jobs, to fetch the report.
        let Some(fallback_job) = announcer.queue.front().map(|queued| queued.job.clone()) else { return };
        self.prune_queue(announcer);

        // An announcement has a single signature, so other users' jobs go into the next one.
        let signing_job = announcer.queue.front().map_or(fallback_job, |queued| queued.job.clone());
        let user_of = |job: &AnnouncedJob| job.signer.as_ref().map(|signer| signer.user);
        let same_user_jobs =
            announcer.queue.iter().take_while(|queued| user_of(&queued.job) == user_of(&signing_job)).count();
        let batch_size = same_user_jobs.min(JobAnnouncementBatch::MAX_REQUESTS);
        announcer.batch = announcer.queue.drain(..batch_size).collect();

        let id = self.next_id();
        announcer.in_flight = Some(id);
        announcer.sent_at = now;
        announcer.last_batch_had_several_jobs = same_user_jobs > 1;
        announcer.is_late = false;
        self.nodes[node].contact.announcement_sent_at = Some(now);

        let hints = self.placement_hints(now, node, &announcer.batch);
        let requests = announcer.batch.iter().map(|queued| queued.job.request.clone()).collect();
        let url = self.nodes[node].url.clone();
        let timeout = self.settings.announce_hang.max(RESPONSE_TIMEOUT);
        self.effects.push(ClientEffect::Announce(Announcement {
            id,
            url,
            requests,
            hints,
            signed_as: signing_job,
            timeout,
        }));
    }

    /// Removes the queued jobs that need not be announced.
    fn prune_queue(&self, announcer: &mut Announcer) {
        let was_last_response_on_time = !announcer.is_late && !announcer.has_failed;
        announcer.queue.retain(|queued| match queued.purpose {
            // A job that was queued behind a late or failed announcement may have been sent to a node by now. The
            // coordinator must not place such a job again.
            Purpose::Placement { .. } => was_last_response_on_time || self.is_waiting_for_placement(queued),
            // A choice is only informational, so it is not kept for a node that does not respond.
            Purpose::Choice(_) => !announcer.has_failed,
            Purpose::Report => false,
        });
    }

    fn is_waiting_for_placement(&self, queued: &QueuedJob) -> bool {
        self.calls.get(&queued.call).is_some_and(|call| call.unsent_attempt == queued.attempt)
    }

    /// Returns the hints for an announcement. Only a node that may be the coordinator gets the client's measurements.
    fn placement_hints(&self, now: MonotonicTime, recipient: NodeIndex, batch: &[QueuedJob]) -> PlacementHints {
        let chosen = batch.iter().map(QueuedJob::chosen_node).collect();
        let mut hints = PlacementHints { chosen, runs_trials: true, nodes: Vec::new() };
        let may_be_coordinator = self.nodes.coordinator().is_none_or(|coordinator| coordinator == recipient);
        if may_be_coordinator {
            hints.nodes = self.nodes.listed().filter_map(|(_, node)| self.nodes.hint(now, node)).collect();
            // A trial is a copy of a job that measures a slow node again. If this client cannot run trials now, the
            // coordinator must test slow nodes instead.
            hints.runs_trials = self.nodes.has_enough_reports(now) && self.budget.allows_trial();
        }
        hints
    }

    /// Marks the node of a late announcement for probing, and cancels an announcement that hangs at a silent node.
    pub(super) fn check_announcements(&mut self, now: MonotonicTime) {
        let late_after = self.settings.announce_timeout;
        let cancel_after = self.settings.announce_hang;
        let mut hung = Vec::new();
        for (node, announcer) in &mut self.announcers {
            let Some(id) = announcer.in_flight else { continue };
            let age = now.since(announcer.sent_at);
            let contact = &mut self.nodes[*node].contact;
            if age >= late_after {
                announcer.is_late = true;
                contact.watch(id);
            }
            if age >= cancel_after && contact.is_silent() {
                hung.push(*node);
            }
        }
        for node in hung {
            self.cancel_announcement(now, node, NodeRequestError::Timeout(cancel_after));
        }
    }

    pub(super) fn cancel_announcement(&mut self, now: MonotonicTime, node: NodeIndex, error: NodeRequestError) {
        if let Some(id) = self.announcers.get(&node).and_then(|announcer| announcer.in_flight) {
            let no_call = None;
            self.effects.push(ClientEffect::Cancel(no_call, id));
            self.on_announced(now, id, Err(error));
        }
    }

    /// Records the result of an announcement, passes it to the waiting calls, and schedules the next announcement.
    pub(super) fn on_announced(&mut self, now: MonotonicTime, id: ExchangeId, result: AnnouncementResult) {
        let matching_announcer = self.announcers.iter_mut().find(|(_, announcer)| announcer.in_flight == Some(id));
        let Some((&index, announcer)) = matching_announcer else { return };

        let verdict = self.nodes.record_result(now, index, &result);
        let node = &mut self.nodes[index];
        node.contact.unwatch(id);
        node.contact.announcement_sent_at = None;
        announcer.in_flight = None;
        let has_responded = verdict == Some(Health::Live);
        announcer.has_failed = !has_responded;
        match &result {
            Ok((responses, report)) => {
                node.link.record_round_trip(now, now.since(announcer.sent_at));
                if let Some(response) = responses.first() {
                    self.nodes.record_response(index, response);
                }
                if let Some(report) = report {
                    self.nodes.record_report(now, index, *report);
                }
            }
            // A transient error means that the node cannot take jobs now. A final error concerns only the request.
            Err(error) if error.is_retryable() || error.is_unreachable() => node.report.is_active = false,
            Err(_) => {}
        }

        announcer.deliver_result(now, index, &result, &mut self.calls, &mut self.ready);
        self.ready.append(&mut announcer.report_waiters);
        if announcer.has_failed {
            // The jobs in the queue need not wait for this node either.
            self.ready.extend(announcer.queue.iter().map(|queued| queued.call));
        }

        let probe_interval = self.settings.probe_interval;
        let send_times = announcer.queue.iter().map(|queued| announcer.send_time(now, queued.purpose, probe_interval));
        announcer.due_at = send_times.min();
        self.announce_at = earliest(self.announce_at, announcer.due_at);
    }
}

impl AnnouncementRound {
    /// Records a node's result for this round's job, which was at `position` in the announcement.
    fn record_result(&mut self, node: NodeIndex, result: &AnnouncementResult, position: usize) {
        self.pending.retain(|pending| *pending != node);
        match result {
            Ok((responses, _)) => {
                if let Some(response) = responses.get(position) {
                    self.responses.push(response.clone());
                }
            }
            Err(error) if error.is_foreign_node() => self.foreign_node_error = Some(error.clone()),
            Err(error) => {
                // A final error is saved for the caller. So is `NoClusterId`, although it is retryable, because its
                // message names the nodes that a new cluster is waiting for.
                if !error.is_retryable() || error.problem_code() == Some(ProblemCode::NoClusterId) {
                    self.rejection = Some(error.clone());
                }
            }
        }
    }

    fn is_waiting_for_coordinator(&self, now: MonotonicTime) -> bool {
        let Some(coordinator) = self.awaited_coordinator else { return false };
        self.pending.contains(&coordinator.node) && now < coordinator.until
    }
}

#[cfg(test)]
mod tests;
