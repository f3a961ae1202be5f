//! Batches the announcements to each node, with at most one in flight. Fifty concurrent jobs thus need only a few, and
//! a hung node does not delay the others. Every response carries the node's report.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::{EncryptionResponse, JobAnnouncementBatch};
use image_cloud_base::protocol::placement::{NodeReport, PlacementHints};
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::MonotonicTime;

use super::call::Call;
use super::contact::Health;
use super::health::TICK_INTERVAL;
use super::messages::{AnnouncedJob, Announcement, CallId, ClientEffect, ExchangeId};
use super::nodes::NodeIndex;
use super::{ClientCore, earliest};
use crate::api::error::NodeRequestError;

/// Minimum interval between announcements while they carry several jobs. Those jobs would queue anyway, and a worker
/// takes jobs for twice this time in advance.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);

/// An announcement to a live node is given up after the nodes' own request timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The coordinator counts no more pending placements per node than this, so further jobs are not announced to a node.
const MAX_QUEUED: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The job waits for a placement. It is urgent if a worker is known to be free.
    Placement { is_urgent: bool },
    /// The job has been sent to this node.
    Choice(NodeId),
    /// The job is not announced again, but needs a new report.
    Report,
}

#[derive(Debug)]
struct Item {
    call: CallId,
    attempt: Option<ExchangeId>,
    job: AnnouncedJob,
    purpose: Purpose,
}

#[derive(Debug, Default)]
pub(super) struct Announcer {
    queue: VecDeque<Item>,
    /// When the queue is due, unless an announcement is in flight.
    due_at: Option<MonotonicTime>,
    in_flight: Option<ExchangeId>,
    batch: Vec<Item>,
    /// The calls that wait for the next report.
    listeners: BTreeSet<CallId>,
    sent_at: MonotonicTime,
    was_batch: bool,
    /// Whether the latest announcement has exceeded the announce timeout. Its node is probed until it ends.
    is_late: bool,
    has_failed: bool,
}

impl Announcer {
    fn due_at(&self, now: MonotonicTime, purpose: Purpose, probe_interval: Duration) -> MonotonicTime {
        let next_poll = self.sent_at + probe_interval.max(TICK_INTERVAL);
        if self.has_failed {
            return next_poll;
        }
        if self.queue.len() >= JobAnnouncementBatch::MAX_REQUESTS {
            return now;
        }
        match purpose {
            // No job waits for it, so it should not compete with the upload.
            Purpose::Choice(_) => now + 2 * BATCH_INTERVAL,
            Purpose::Placement { is_urgent: false } if self.was_batch => self.sent_at + BATCH_INTERVAL,
            Purpose::Placement { .. } => now,
            Purpose::Report => next_poll,
        }
    }
}

impl ClientCore {
    /// Announces a job to all nodes, and returns those whose queues had room for it.
    pub(super) fn announce(&mut self, now: MonotonicTime, call: &Call, purpose: Purpose) -> Vec<NodeIndex> {
        let mut asked = Vec::new();
        for node in 0..self.nodes.all.len() {
            let has_room = self.announcers.get(&node).is_none_or(|announcer| announcer.queue.len() < MAX_QUEUED);
            if self.nodes[node].is_listed && has_room {
                self.enqueue(now, call, node, purpose);
                asked.push(node);
            }
        }
        asked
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
            let runs_older_release = node.report.is_active && node.reported_at.is_none();
            if node.is_listed && !runs_older_release && !self.has_fresh_report(now, index) {
                self.request_report(now, call, index);
            }
        }
    }

    fn request_report(&mut self, now: MonotonicTime, call: &Call, node: NodeIndex) {
        let announcer = self.announcers.entry(node).or_default();
        announcer.listeners.insert(call.id);
        if announcer.in_flight.is_none() && announcer.queue.is_empty() {
            self.enqueue(now, call, node, Purpose::Report);
        }
    }

    fn enqueue(&mut self, now: MonotonicTime, call: &Call, node: NodeIndex, purpose: Purpose) {
        let announcer = self.announcers.entry(node).or_default();
        let Some((job, _)) = call.balanced_job() else { return };
        announcer.queue.push_back(Item { call: call.id, attempt: call.next, job: job.clone(), purpose });
        if announcer.in_flight.is_none() {
            announcer.due_at =
                earliest(announcer.due_at, Some(announcer.due_at(now, purpose, self.settings.probe_interval)));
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
        if self.announce_at.is_none_or(|time| time > now) {
            return;
        }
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
        let Some(any_job) = announcer.queue.front().map(|item| item.job.clone()) else { return };
        let is_waiting = |item: &Item| self.calls.get(&item.call).is_some_and(|call| call.next == item.attempt);
        announcer.queue.retain(|item| match item.purpose {
            // A late coordinator would count jobs that have gone elsewhere in the meantime.
            Purpose::Placement { .. } => !(announcer.is_late || announcer.has_failed) || is_waiting(item),
            Purpose::Choice(_) => !announcer.has_failed,
            Purpose::Report => false,
        });
        // An announcement has a single signature, so other users' jobs go into the next one.
        let signed_as = announcer.queue.front().map_or(any_job, |item| item.job.clone());
        let user = |job: &AnnouncedJob| job.signer.as_ref().map(|signer| signer.user);
        let count = announcer.queue.iter().take_while(|item| user(&item.job) == user(&signed_as)).count();
        announcer.batch = announcer.queue.drain(..count.min(JobAnnouncementBatch::MAX_REQUESTS)).collect();
        let id = self.next_id();
        announcer.in_flight = Some(id);
        announcer.sent_at = now;
        announcer.was_batch = count > 1;
        announcer.is_late = false;
        self.nodes[node].contact.asked_at = Some(now);

        let choice = |item: &Item| if let Purpose::Choice(node) = item.purpose { Some(node) } else { None };
        let mut hints = PlacementHints {
            chosen: announcer.batch.iter().map(choice).collect(),
            runs_trials: true,
            nodes: Vec::new(),
        };
        if self.nodes.coordinator().is_none_or(|coordinator| coordinator == node) {
            hints.nodes = self.nodes.listed().filter_map(|(_, node)| self.nodes.hint(now, node)).collect();
            hints.runs_trials = self.nodes.is_current(now) && self.budget.allows_trial();
        }
        let requests = announcer.batch.iter().map(|item| item.job.request.clone()).collect();
        let url = self.nodes[node].url.clone();
        let timeout = self.settings.announce_hang.max(RESPONSE_TIMEOUT);
        self.effects.push(ClientEffect::Announce(Announcement { id, url, requests, hints, signed_as, timeout }));
    }

    /// Has the node of a late announcement probed, and gives up on a silent one.
    pub(super) fn check_announcements(&mut self, now: MonotonicTime) {
        let mut hung = Vec::new();
        for (node, announcer) in &mut self.announcers {
            let Some(id) = announcer.in_flight else { continue };
            let age = now.since(announcer.sent_at);
            let contact = &mut self.nodes[*node].contact;
            if age >= self.settings.announce_timeout {
                announcer.is_late = true;
                contact.watch(id);
            }
            if age >= self.settings.announce_hang && contact.is_silent() {
                hung.push(*node);
            }
        }
        for node in hung {
            self.cancel_announcement(now, node, NodeRequestError::Timeout(self.settings.announce_hang));
        }
    }

    pub(super) fn cancel_announcement(&mut self, now: MonotonicTime, node: NodeIndex, error: NodeRequestError) {
        if let Some(id) = self.announcers.get(&node).and_then(|announcer| announcer.in_flight) {
            self.effects.push(ClientEffect::Cancel(None, id));
            self.on_announced(now, id, Err(error));
        }
    }

    pub(super) fn on_announced(
        &mut self,
        now: MonotonicTime,
        id: ExchangeId,
        result: Result<(Vec<EncryptionResponse>, Option<NodeReport>), NodeRequestError>,
    ) {
        let Some((&index, announcer)) =
            self.announcers.iter_mut().find(|(_, announcer)| announcer.in_flight == Some(id))
        else {
            return;
        };
        let verdict = self.nodes.record_result(now, index, &result);
        let node = &mut self.nodes[index];
        node.contact.unwatch(id);
        node.contact.asked_at = None;
        announcer.in_flight = None;
        announcer.has_failed = verdict != Some(Health::Live);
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
            Err(error) if error.is_retryable() => node.report.is_active = false,
            Err(_) => {}
        }
        for (position, item) in announcer.batch.drain(..).enumerate() {
            let call = self.calls.get_mut(&item.call).filter(|call| call.next == item.attempt);
            let Some(round) = call.and_then(|call| call.round.as_mut()) else { continue };
            round.pending.retain(|pending| *pending != index);
            match &result {
                Ok((responses, _)) => round.responses.extend(responses.get(position).cloned()),
                // The rejection of a new cluster names the nodes that it is waiting for.
                Err(error) if error.is_retryable() && error.problem_code() != Some(ProblemCode::NoClusterId) => {}
                Err(error) => round.rejection = Some(error.clone()),
            }
            if round.awaited.is_none_or(|(coordinator, limit)| !round.pending.contains(&coordinator) || now >= limit) {
                self.ready.insert(item.call);
            }
        }
        self.ready.append(&mut announcer.listeners);
        announcer.due_at =
            announcer.queue.iter().map(|item| announcer.due_at(now, item.purpose, self.settings.probe_interval)).min();
        self.announce_at = earliest(self.announce_at, announcer.due_at);
    }
}
