//! Follows each of a client's transfers, from its wait for the link to its last byte.
//!
//! A transfer goes through each [`Phase`] in order. The [`Window`] limits how many uploads run together, and an upload
//! that it admits has *room*.
//!
//! Progress is what has arrived: a node reports the received bytes of uploads in its probe responses, and the client
//! counts those of downloads. This one measure feeds the [`Window`], and each node's health and link. A proxy may
//! strip the reports, which travel in headers. An upload then counts when its response begins.
//!
//! A *probe* is a small request that checks whether a node responds, and its *report* lists the received bytes. A
//! transfer *moves* when bytes arrive, and *stalls* when none do.

#[cfg(test)]
mod tests;
mod transfer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::upload_progress::{MAX_QUERIED_UPLOADS, UploadReport};

use self::transfer::Continuity;
pub(super) use self::transfer::{Phase, Transfer};
use super::estimates::seconds;
use super::health::{JITTER, TICK_INTERVAL};
use super::link::{HANDSHAKE_ROUND_TRIPS, RECORD_BYTES, STALL_TIMEOUT};
use super::messages::{CallId, ExchangeId, Progress, ResponseHead};
use super::nodes::{NodeIndex, NodeTable};
use super::window::{Demand, Window};
use crate::api::settings::ClientSettings;

/// A transfer that is still moving after this time shows that the link is *congested*. The client then waits longer
/// before it judges a node silent, which normally takes about this long.
pub(super) const SLOW_TRANSFER: Duration = Duration::from_millis(500);

/// With this many responses per [`STALL_TIMEOUT`], a slow transfer does not count as congestion. Each of three nodes
/// then responds about every 200 ms, so a silent node still stands out.
const FREQUENT_RESPONSES: usize = 45;

/// While the window is full, a probe is sent whenever the link has carried this much. Its 400 bytes cost 1% of that.
const BYTES_PER_PROBE: f64 = 40_000.0;

/// A gap this long between two reports is an outage, because it takes more than one lost probe.
const MIN_OUTAGE: Duration = STALL_TIMEOUT.saturating_mul(2);

/// How often a node is asked whether it still has a job. That shows a lost response well within the [`STALL_TIMEOUT`].
const AT_NODE_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A link is measured after this time even if it has not carried a whole TLS record, i.e. below 130 kbit/s.
const MAX_SAMPLE_TIME: Duration = Duration::from_secs(1);

/// The link counts as idle after this time without transfers. An idle link admits even a job that would miss its
/// deadline, so the delay gives callers time to submit a more promising one.
const MIN_IDLE_TIME: Duration = TICK_INTERVAL.saturating_mul(2);

/// Caps the response size that a node claims, so that sums of sizes cannot overflow.
const MAX_RESPONSE_BYTES: u64 = u32::MAX as u64;

#[derive(Debug)]
pub(super) struct Transfers {
    pub window: Window,
    /// The age at which the nodes close a connection (their `http.connection_s` setting).
    pub connection_limit: Option<Duration>,
    /// Whether a node has responded to a probe without a report.
    lacks_reports: bool,
    /// The uploads that wait for room, sorted by [`Demand::order`] and then by ID.
    waiting: BTreeMap<(Option<MonotonicTime>, ExchangeId), Demand>,
    /// All transfers, including the waiting ones.
    open: BTreeMap<ExchangeId, Transfer>,
    /// The uploads that each node's open probe asks about.
    queried: BTreeMap<NodeIndex, Vec<ExchangeId>>,
    /// Set when the window refuses all waiting uploads, to avoid repeating that costly decision at every step. Each
    /// tick clears it, and so do events that may change the decision.
    is_admission_paused: bool,
    /// When any transfer last moved.
    link_progressed_at: MonotonicTime,
    /// When the window last held a transfer.
    busy_at: MonotonicTime,
    /// When the latest responses began, newest first.
    recent_responses: VecDeque<MonotonicTime>,
    /// How long the last complete upload took. A new client assumes a slow link.
    last_upload_time: Duration,
}

impl Transfers {
    pub fn new(settings: &ClientSettings) -> Transfers {
        Transfers {
            window: Window::new(settings.request_deadline),
            connection_limit: None,
            lacks_reports: false,
            waiting: BTreeMap::new(),
            open: BTreeMap::new(),
            queried: BTreeMap::new(),
            is_admission_paused: false,
            link_progressed_at: MonotonicTime::default(),
            busy_at: MonotonicTime::default(),
            recent_responses: VecDeque::new(),
            last_upload_time: STALL_TIMEOUT,
        }
    }

    pub fn is_active(&self) -> bool {
        !self.open.is_empty()
    }

    pub fn get(&self, id: ExchangeId) -> Option<&Transfer> {
        self.open.get(&id)
    }

    /// The last time at which a transfer was not stalled, or zero for an unknown ID.
    pub fn active_at(&self, now: MonotonicTime, id: ExchangeId) -> MonotonicTime {
        let Some(transfer) = self.get(id) else { return MonotonicTime::default() };
        match transfer.phase {
            // Waiting for room is not a stall as long as any other transfer moves.
            Phase::Waiting => self.link_progressed_at,
            // The time that the node is allowed for processing is not a stall either.
            Phase::AtNode => now.min(transfer.progressed_at + transfer.processing_time),
            // Without reports, the node may already be processing the upload.
            Phase::Uploading if self.lacks_reports => {
                let last_seen_at = transfer.progressed_at.max(transfer.started_at);
                now.min(last_seen_at + transfer.processing_time)
            }
            _ => transfer.progressed_at,
        }
    }

    /// Whether the client can see the transfer's progress. For an upload, that takes reports.
    pub fn is_progress_visible(&self, transfer: &Transfer) -> bool {
        transfer.phase != Phase::Uploading || !self.lacks_reports
    }

    /// Whether the transfer is known to wait for the network, and not for its node.
    pub fn is_on_link(&self, transfer: &Transfer) -> bool {
        if transfer.phase == Phase::AtNode { transfer.has_left_node } else { self.is_progress_visible(transfer) }
    }

    /// The expected duration of an upload, judging by the last one. A probe may be queued behind an upload for this
    /// long.
    pub fn usual_upload_time(&self) -> Duration {
        self.last_upload_time.min(STALL_TIMEOUT)
    }

    /// Whether another upload would probably start immediately.
    pub fn has_room(&self) -> bool {
        self.waiting.is_empty() && self.window.has_room()
    }

    /// Accounts for the time since the last step. Call it before changing any transfer.
    pub fn advance(&mut self, now: MonotonicTime) {
        self.window.advance(now);
        if !self.window.is_idle() {
            self.busy_at = now;
        }
    }

    /// Adds an upload, which waits for [`admit`](Self::admit).
    pub fn queue_upload(
        &mut self,
        now: MonotonicTime,
        call: CallId,
        id: ExchangeId,
        demand: Demand,
        processing_time: Duration,
    ) {
        self.open.insert(
            id,
            Transfer {
                call,
                demand,
                processing_time,
                total_bytes: demand.bytes,
                started_at: now,
                ..Transfer::default()
            },
        );
        self.waiting.insert((demand.order(), id), demand);
        self.is_admission_paused = false;
    }

    /// Gives room to one waiting upload, if the window has any, and returns its call.
    pub fn admit(&mut self, now: MonotonicTime) -> Option<CallId> {
        if self.waiting.is_empty() || self.is_admission_paused {
            return None;
        }
        if self.window.is_size_used_up() {
            self.window.record_saturation(now);
        }
        let waiting = self.waiting.iter().map(|(key, demand)| (*key, *demand));
        let running = self.open.values().filter_map(Transfer::remaining);
        let has_been_idle = self.window.is_idle() && now.since(self.busy_at) >= MIN_IDLE_TIME;
        let Some((order, id)) = self.window.choose(now, waiting, running, has_been_idle) else {
            self.is_admission_paused = true;
            return None;
        };

        self.waiting.remove(&(order, id));
        let link_progressed_at = self.link_progressed_at;
        let admitted = self.update(id, |transfer| {
            transfer.phase = Phase::Admitted;
            transfer.link_wait = now.since(transfer.started_at);
            // The time spent waiting behind moving transfers does not count as a stall.
            if !transfer.link_wait.is_zero() {
                transfer.progressed_at = link_progressed_at;
            }
            transfer.started_at = now;
        });
        admitted.map(|transfer| transfer.call)
    }

    /// Starts an admitted upload, and returns how long it has waited for its room.
    pub fn start(&mut self, now: MonotonicTime, id: ExchangeId, node: NodeIndex, nodes: &NodeTable) -> Duration {
        let mark = self.window.up.mark;
        let started = self.update(id, |transfer| {
            debug_assert_eq!(transfer.phase, Phase::Admitted, "no upload bypasses the window");
            transfer.node = node;
            transfer.started_at = now;
            transfer.enter(now, Phase::Uploading, mark, nodes);
        });
        started.map_or(Duration::ZERO, |transfer| transfer.link_wait)
    }

    /// Starts a download, which may follow an upload with the same ID.
    pub fn add_download(&mut self, now: MonotonicTime, id: ExchangeId, node: NodeIndex, bytes: u64, nodes: &NodeTable) {
        let mark = self.window.down.mark;
        self.open.entry(id).or_insert(Transfer { node, started_at: now, ..Transfer::default() });
        self.update(id, |transfer| {
            transfer.total_bytes = bytes.min(MAX_RESPONSE_BYTES);
            transfer.arrived_bytes = 0;
            transfer.has_yielded_room = false;
            transfer.progressed_at = now;
            transfer.continuity = Continuity::Steady;
            transfer.enter(now, Phase::Downloading, mark, nodes);
        });
    }

    /// Frees a transfer's room until it moves again.
    pub fn yield_room(&mut self, id: ExchangeId) {
        if self.get(id).is_some_and(Transfer::is_in_window) {
            self.update(id, |transfer| transfer.has_yielded_room = true);
            self.is_admission_paused = false;
        }
    }

    pub fn end(&mut self, id: ExchangeId) {
        if let Some(transfer) = self.open.remove(&id) {
            transfer.remove_from(&mut self.window);
            self.waiting.remove(&(transfer.demand.order(), id));
            self.is_admission_paused = false;
        }
        debug_assert!(self.is_active() || self.window.is_idle(), "only open transfers occupy the window");
    }

    pub fn on_progress(&mut self, now: MonotonicTime, id: ExchangeId, progress: Progress, nodes: &mut NodeTable) {
        let Some(transfer) = self.open.get_mut(&id) else { return };
        match progress {
            Progress::Buffered => {
                // Even a hung node's kernel accepts the first bytes, so only later ones show that the upload moves.
                let first_buffered_at = *transfer.first_buffered_at.get_or_insert(now);
                if now.since(first_buffered_at) >= JITTER {
                    // Record the movement without any bytes, because only the node's report says how many have arrived.
                    let confirmed_bytes = 0;
                    self.record_arrival(now, id, confirmed_bytes, now, nodes);
                }
            }
            Progress::Received(bytes) => {
                self.record_arrival(now, id, bytes, now, nodes);
                self.sample_link(now, id, nodes);
            }
            Progress::Response(head) => self.on_response(now, id, head, nodes),
        }
    }

    fn on_response(&mut self, now: MonotonicTime, id: ExchangeId, head: ResponseHead, nodes: &mut NodeTable) {
        let Some(transfer) = self.open.get_mut(&id) else { return };
        transfer.time_at_node = head.queue_and_work.map(|(queue, work)| queue + work);
        let Transfer { node, phase, demand, started_at, time_at_node, .. } = *transfer;
        if head.node.is_some() {
            nodes[node].id = head.node;
        }
        if let Some(load_report) = head.report {
            nodes.record_report(now, node, load_report);
        }
        self.recent_responses.truncate(FREQUENT_RESPONSES - 1);
        self.recent_responses.push_front(now);
        self.is_admission_paused = false;

        if phase == Phase::Uploading {
            // The response shows that the rest of the upload arrived before the node started on it. If the time at the
            // node is unknown, the upload counts as instant, so that slow processing is not mistaken for congestion.
            let arrived_at = time_at_node.map_or(started_at, |time| now - time);
            self.record_arrival(now, id, demand.bytes, arrived_at, nodes);
        }
        if demand.has_download {
            let (queue_time, work_time) = head.queue_and_work.unwrap_or_default();
            let response_bytes = head.bytes.min(MAX_RESPONSE_BYTES);
            self.window.record_job(demand.bytes, response_bytes, queue_time.min(STALL_TIMEOUT), work_time);
            self.add_download(now, id, node, head.bytes, nodes);
        }
    }

    /// The time after which an unanswered probe is replaced by one on another connection.
    pub fn probe_timeout(&self, now: MonotonicTime, nodes: &NodeTable) -> Duration {
        // On a congested link, each round trip of the TCP and TLS handshakes can wait behind a whole upload.
        let queue_delay = if nodes.is_congested(now) { self.usual_upload_time() } else { Duration::ZERO };
        let round_trip = self.window.round_trip.min(STALL_TIMEOUT);
        // The last of the round trips is the request itself, which the stall timeout covers.
        let connect_round_trips = HANDSHAKE_ROUND_TRIPS - 1;
        let connect_time = connect_round_trips * queue_delay.max(round_trip);
        STALL_TIMEOUT + connect_time
    }

    /// Selects the uploads that a probe of this node asks about, remembers them for [`on_report`](Self::on_report), and
    /// returns them oldest first. If there are too many, they take turns. Those in the window go first, because they
    /// occupy it until a report shows that they have arrived.
    pub fn start_query(&mut self, node: NodeIndex) -> Vec<ExchangeId> {
        // The order is: uploads in the window first, then the least recently queried, then the oldest.
        let mut by_priority = BTreeSet::new();
        for (id, transfer) in &self.open {
            if transfer.node == node && matches!(transfer.phase, Phase::Uploading | Phase::AtNode) {
                let can_wait = transfer.phase == Phase::AtNode || !transfer.is_in_window();
                by_priority.insert((can_wait, transfer.queried_at, *id));
            }
        }
        let mut ids: Vec<ExchangeId> = by_priority.iter().take(MAX_QUERIED_UPLOADS).map(|(_, _, id)| *id).collect();
        ids.sort_unstable();
        self.queried.insert(node, ids.clone());
        ids
    }

    /// Handles the response to a probe, which reports on the uploads that [`Self::start_query`] returned.
    pub fn on_report(
        &mut self,
        now: MonotonicTime,
        node: NodeIndex,
        report: Option<UploadReport>,
        nodes: &mut NodeTable,
    ) {
        let ids = self.queried.remove(&node).unwrap_or_default();
        let was_report_requested = !ids.is_empty();
        if was_report_requested && report.is_none() {
            self.lacks_reports = true;
        }
        let UploadReport { received: received_per_upload, limits } = report.unwrap_or_default();
        if let Some(limits) = limits {
            self.connection_limit = Some(Duration::from_millis(limits.connection_ms));
            // An upload also ends when its connection does.
            let time_limit = Duration::from_millis(limits.upload_ms.min(limits.connection_ms));
            self.window.upload_time_limit = time_limit.max(JITTER);
        }

        let probe_sent_at = nodes[node].contact.probed_at.unwrap_or(now);
        let mut oldest_unfinished = None;
        for (id, received) in ids.into_iter().zip(received_per_upload) {
            let Some(transfer) = self.open.get_mut(&id) else { continue };
            transfer.is_known_to_node = received.is_some();
            transfer.queried_at = probe_sent_at;
            let Some(bytes) = received else {
                transfer.record_absence_from_node();
                continue;
            };
            if transfer.phase == Phase::Uploading && bytes > 0 {
                if bytes < transfer.total_bytes && oldest_unfinished.is_none() {
                    oldest_unfinished = Some(id);
                }
                self.record_reported_total(now, id, bytes, nodes);
            }
        }

        // Transfers that did not fit into this probe count as probed too. Otherwise, waiting for their turn would look
        // like a stall or an outage.
        for transfer in self.open.values_mut().filter(|open| open.node == node) {
            transfer.probed_at = probe_sent_at;
        }
        // An unfinished upload has kept the link busy throughout, so it can measure the link's rate.
        if let Some(id) = oldest_unfinished {
            self.sample_link(now, id, nodes);
        }
    }

    /// Records that the node has received this much of an upload in total.
    fn record_reported_total(&mut self, now: MonotonicTime, id: ExchangeId, received: u64, nodes: &mut NodeTable) {
        let Some(transfer) = self.open.get_mut(&id) else { return };
        if received <= transfer.arrived_bytes {
            return;
        }
        // After a long gap between reports, the bytes may have arrived at any time, so they cannot measure the link.
        let last_seen_at = transfer.probed_at.max(transfer.progressed_at).max(transfer.started_at);
        let gap = now.since(last_seen_at);
        let is_after_outage = gap >= MIN_OUTAGE;
        transfer.outage = if is_after_outage { gap } else { Duration::ZERO };
        if is_after_outage && transfer.continuity == Continuity::Steady {
            transfer.continuity = Continuity::Resumed;
        }
        let new_bytes = received - transfer.arrived_bytes;
        self.record_arrival(now, id, new_bytes, now, nodes);
        self.is_admission_paused = false;
    }

    /// Frees the room of stalled transfers, and returns the nodes to probe for progress.
    pub fn tick(&mut self, now: MonotonicTime, nodes: &mut NodeTable) -> Vec<NodeIndex> {
        self.update_link_conditions(now, nodes);
        self.is_admission_paused = false;

        let upload_interval = self.upload_probe_interval(nodes);
        let room_timeout = self.room_timeout();
        let is_congested = nodes.is_congested(now);
        let mut probed = Vec::new();
        for transfer in self.open.values_mut() {
            if matches!(transfer.phase, Phase::Waiting | Phase::Admitted) {
                continue;
            }
            let contact = &mut nodes[transfer.node].contact;
            // A slow transfer keeps its room, because a further upload would crowd the link even more.
            let is_slow = is_congested && transfer.is_trickling(contact);
            let has_stalled = !is_slow && transfer.stall(contact) >= room_timeout;
            if contact.is_silent() || has_stalled {
                transfer.remove_from(&mut self.window);
                transfer.continuity = Continuity::Interrupted;
            }

            // A download needs no probes, because the client sees its progress directly.
            if transfer.phase == Phase::Downloading {
                continue;
            }
            let interval = if transfer.phase == Phase::Uploading { upload_interval } else { AT_NODE_PROBE_INTERVAL };
            let is_old_enough = now.since(transfer.started_at) >= interval / 2;
            if is_old_enough && contact.is_probe_due(now, interval) {
                contact.start_probe(now);
                probed.push(transfer.node);
            }
        }
        probed
    }

    /// Summarizes the links to all live nodes for the window.
    fn update_link_conditions(&mut self, now: MonotonicTime, nodes: &NodeTable) {
        let live = nodes.listed().filter(|(_, node)| !node.contact.is_silent());
        self.window.live_nodes = live.clone().count();
        self.window.has_queue = live.clone().all(|(_, node)| node.link.has_queue());
        self.window.has_loss = live.clone().any(|(_, node)| node.link.has_loss(now));
        self.window.round_trip = live.map(|(_, node)| node.link.current_round_trip).max().unwrap_or_default();
    }

    /// How often to probe a node for the progress of uploads. A full window gains room only when a probe reports
    /// progress, so a fast link is then probed more often.
    fn upload_probe_interval(&self, nodes: &NodeTable) -> Duration {
        if self.has_room() {
            return nodes.probe_interval;
        }
        // Until the rate is known, probe at every tick.
        let Some(rate) = self.window.up.rate() else { return Duration::ZERO };
        // All probed nodes share one probe per `BYTES_PER_PROBE`. Assume that each upload goes to a different node.
        let node_count = nodes.all.len().max(1);
        let probed_nodes = (self.window.up.transfers as usize).clamp(1, node_count);
        let interval = seconds(probed_nodes as f64 * BYTES_PER_PROBE / rate);
        interval.min(nodes.probe_interval)
    }

    /// The time without progress after which a transfer loses its room.
    fn room_timeout(&self) -> Duration {
        if self.lacks_reports
            && let Some(rate) = self.window.up.rate()
        {
            // An upload then shows no progress until it ends, so allow twice the time that the backlog needs.
            return STALL_TIMEOUT + seconds(2.0 * self.window.up.backlog as f64 / rate);
        }
        STALL_TIMEOUT
    }

    /// Changes a transfer, unless it has ended, and keeps the window's sums consistent.
    fn update(&mut self, id: ExchangeId, change: impl FnOnce(&mut Transfer)) -> Option<&Transfer> {
        let transfer = self.open.get_mut(&id)?;
        transfer.remove_from(&mut self.window);
        change(transfer);
        transfer.add_to(&mut self.window);
        Some(transfer)
    }

    /// Records that `bytes` more had arrived by `arrived_at`, in the link's measurements and in the transfer.
    fn record_arrival(
        &mut self,
        now: MonotonicTime,
        id: ExchangeId,
        bytes: u64,
        arrived_at: MonotonicTime,
        nodes: &mut NodeTable,
    ) {
        let Some(transfer) = self.open.get_mut(&id) else { return };
        let bytes = bytes.min(transfer.total_bytes - transfer.arrived_bytes);
        let direction = if transfer.phase == Phase::Downloading { &mut self.window.down } else { &mut self.window.up };
        if bytes > 0 {
            // A mark is a reading of the direction's clock. These bytes are timed from the transfer's previous mark.
            direction.record_delivery(bytes, transfer.mark);
            transfer.mark = direction.mark;
        }
        let link = &mut nodes[transfer.node].link;
        if transfer.phase == Phase::Downloading {
            link.downloaded += bytes;
        } else {
            link.uploaded += bytes;
        }
        // Progress is a sign of life, like a successful request.
        nodes.record_result(now, transfer.node, &Ok(()));

        // The window's sums must exclude the transfer while the transfer changes.
        transfer.remove_from(&mut self.window);
        transfer.record_progress(now, bytes);
        self.link_progressed_at = now;
        if transfer.phase == Phase::Uploading && transfer.arrived_bytes == transfer.total_bytes {
            transfer.phase = Phase::AtNode;
            self.last_upload_time = arrived_at.since(transfer.started_at);
        } else if transfer.phase == Phase::Uploading {
            transfer.upload_time = now.since(transfer.started_at);
        }
        transfer.add_to(&mut self.window);

        // A transfer that is slow without ever having stalled shows that the link is full.
        let is_slow = arrived_at.since(transfer.phase_started_at) >= SLOW_TRANSFER;
        if is_slow && transfer.continuity == Continuity::Steady {
            if !self.has_frequent_responses(now) {
                nodes.congested_at = Some(now);
            }
            self.window.record_saturation(now);
        }
    }

    fn has_frequent_responses(&self, now: MonotonicTime) -> bool {
        // The list is newest first, so if its last entry is recent, all of them are.
        let Some(oldest) = self.recent_responses.get(FREQUENT_RESPONSES - 1) else { return false };
        now.since(*oldest) <= STALL_TIMEOUT
    }

    /// Measures a node's link by all bytes that it has carried while this transfer kept it busy.
    fn sample_link(&mut self, now: MonotonicTime, id: ExchangeId, nodes: &mut NodeTable) {
        let Some(transfer) = self.open.get_mut(&id) else { return };
        if transfer.continuity != Continuity::Steady {
            return;
        }
        let carried = transfer.bytes_carried_by_link(nodes);
        let time = now.since(transfer.sample_started_at);
        let bytes = carried - transfer.carried_before_sample;
        let is_large_enough = time >= JITTER && bytes >= RECORD_BYTES;
        if is_large_enough || time >= MAX_SAMPLE_TIME {
            transfer.sample_started_at = now;
            transfer.carried_before_sample = carried;
            nodes.measure_link(now, transfer.node, |link| link.record_progress(now, bytes, time));
        }
    }
}
