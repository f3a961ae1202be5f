//! Follows each of a client's transfers, from its wait for the link to its last byte.
//!
//! Progress is what has arrived: a node reports the received bytes of uploads in its probe responses, and the client
//! counts those of downloads. This one measure feeds the [`SilenceDetector`], the [`Window`] and the estimate of each
//! node's link. Nodes before 0.5.0 report nothing, so the bytes that the connection has accepted count instead.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use image_cloud_base::protocol::upload_progress::{MAX_QUERIED_UPLOADS, UploadReport};
use image_cloud_base::time::MonotonicTime;

use super::silence_detector::{DetectorEffect, DetectorInput, Liveness, NodeUrl, SilenceDetector};
use super::window::{Demand, Lane, Room, Running, Window};

/// The HTTP client accepts this much of a body immediately.
pub(super) const BUFFERED_BYTES: u64 = 256 << 10;

/// A body that is still read after this time is a sign of life. Even a hung node's kernel accepts the first bytes.
const BUFFER_FILL_WINDOW: Duration = Duration::from_millis(100);

/// A transfer that is still moving at this age shows that the link is congested.
const SLOW_TRANSFER: Duration = Duration::from_millis(500);

/// While this many responses arrive within this time, live nodes show signs of life without probes. A slow transfer is
/// then no reason to delay a failover, and is often caused by busy processors.
const FREQUENT_RESPONSES: (usize, Duration) = (45, Duration::from_secs(3));

/// A transfer that has not moved for this long, although its node responds, is not waiting for the link.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The link counts as idle after this long, so that a caller's next job is preferred to one that would be late.
const IDLE_DELAY: Duration = Duration::from_millis(50);

/// While the window is full, a node is probed whenever its lane has carried this much. That costs 1% of the link.
const BYTES_PER_PROBE: f64 = 40_000.0;

/// A measurement of a node's link lasts at least this long. It needs one TLS record, or else the longer time.
const SAMPLE_INTERVAL: (Duration, Duration) = (Duration::from_millis(80), Duration::from_secs(1));
const MIN_SAMPLE_BYTES: u64 = 16 << 10;

/// In a link's queue, uploads count this many times: the next job meets them immediately, and delays their responses too.
const UPLOAD_WEIGHT: i64 = 3;

/// Bounds the size that a node can claim, so that sums do not overflow.
const MAX_RESPONSE_BYTES: u64 = 1 << 30;

pub(super) type TransferId = u64;

#[derive(Clone, Copy, Debug)]
pub(super) enum TransferInput<'a> {
    /// An admitted upload starts, to the node with this index.
    Start(TransferId, usize),
    /// The connection has accepted this much of the body.
    Buffered(TransferId, u64),
    /// A node's response to a probe that asked about these uploads.
    Report(&'a [TransferId], Option<&'a UploadReport>),
    /// The node has accepted the whole upload, and its response of this size begins.
    Response {
        id: TransferId,
        bytes: u64,
        queue: Duration,
        work: Duration,
    },
    /// This many more bytes have been downloaded.
    Received(TransferId, u64),
    /// The node seems hung, and the call wants to use the room elsewhere.
    Suspend(TransferId),
    End(TransferId),
    Detector(DetectorInput<'a>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TransferEffect {
    /// Probe the node, and ask about these uploads.
    Probe(NodeUrl, Vec<TransferId>),
    LivenessChanged,
    Admitted(TransferId),
    /// A node's link has carried this many bytes in this time, and has more to carry.
    LinkSample {
        node: usize,
        bytes: u64,
        time: Duration,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Waiting,
    /// The upload has room in the window, but no node yet.
    Admitted,
    Uploading,
    AtNode,
    Downloading,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TransferState {
    pub phase: Phase,
    pub started_at: MonotonicTime,
    pub phase_started_at: MonotonicTime,
    pub moved_at: MonotonicTime,
    /// If the upload had to wait, when another transfer last moved before its admission.
    pub link_moved_at: MonotonicTime,
    /// The age at which the upload was last seen unfinished.
    pub upload_time: Duration,
    /// The size of the current phase's body, and how much of it has arrived.
    pub total: u64,
    pub arrived: u64,
    demand: Demand,
    node: usize,

    /// Whether the upload was admitted for another lane, and has not got one.
    is_extra_lane: bool,
    buffered: u64,
    first_buffered_at: Option<MonotonicTime>,
    /// Whether the transfer leaves its room to others, because it has stalled or its node is silent.
    is_suspended: bool,
    was_suspended: bool,
    /// The start of the current link sample, and the node's byte count at that time.
    sample_start: (MonotonicTime, u64),
}

impl TransferState {
    /// Adds the transfer to the window, or removes it if `sign` is -1.
    fn count(&self, window: &mut Window, sign: i64) {
        if self.is_suspended || self.phase == Phase::Waiting {
            return;
        }
        let remaining = sign * (self.total - self.arrived) as i64;
        let add_to =
            |lane: &mut Lane| (lane.transfers, lane.backlog) = (lane.transfers + sign, lane.backlog + remaining);
        match self.phase {
            Phase::Admitted => add_to(&mut window.reserved),
            Phase::Uploading => {
                add_to(&mut window.up.lanes[self.node]);
                window.misplaced_uploads += sign * i64::from(self.is_extra_lane);
            }
            Phase::Downloading => return add_to(&mut window.down.lanes[self.node]),
            Phase::Waiting | Phase::AtNode => {}
        }
        window.awaited_bytes += if self.demand.has_download { sign * self.demand.bytes as i64 } else { 0 };
    }

    fn remaining(&self) -> Option<Running> {
        let bytes = self.total - self.arrived;
        let (upload, download) = if self.phase == Phase::Downloading { (0, Some(bytes)) } else { (bytes, None) };
        let running = Running { demand: self.demand, started_at: self.started_at, upload, download };
        (!self.is_suspended && self.phase != Phase::Waiting).then_some(running)
    }

    fn enter(&mut self, now: MonotonicTime, phase: Phase, node_bytes: u64) {
        (self.phase, self.phase_started_at, self.sample_start) = (phase, now, (now, node_bytes));
    }
}

#[derive(Debug)]
pub(super) struct NodeTraffic {
    url: NodeUrl,
    pub uploaded: u64,
    pub downloaded: u64,
}

#[derive(Debug)]
pub(super) struct TransferTracker {
    pub detector: SilenceDetector,
    pub window: Window,
    pub nodes: Vec<NodeTraffic>,
    /// When any transfer last moved.
    pub moved_at: MonotonicTime,
    /// The nodes' `http.connection_s`.
    pub connection_limit: Option<Duration>,
    /// Whether a node has responded to a probe without a report.
    pub has_older_node: bool,
    probe_interval: Duration,
    waiting: BTreeMap<(MonotonicTime, TransferId), Demand>,
    open: BTreeMap<TransferId, TransferState>,
    last_id: TransferId,
    busy_at: MonotonicTime,
    recent_responses: VecDeque<MonotonicTime>,
    /// How long the last complete upload took. A new client assumes a slow link.
    last_upload_time: Duration,
    effects: Vec<TransferEffect>,
}

impl TransferTracker {
    /// IDs count up from `first_id`. Nodes tell clients apart only by them, so it must be random.
    pub fn new(urls: &[NodeUrl], probe_interval: Duration, request_deadline: Duration, first_id: TransferId) -> Self {
        TransferTracker {
            detector: SilenceDetector::new(urls, probe_interval),
            window: Window::new(urls.len(), request_deadline),
            nodes: urls.iter().map(|url| NodeTraffic { url: url.clone(), uploaded: 0, downloaded: 0 }).collect(),
            moved_at: MonotonicTime::default(),
            connection_limit: None,
            has_older_node: false,
            probe_interval,
            waiting: BTreeMap::new(),
            open: BTreeMap::new(),
            last_id: first_id,
            busy_at: MonotonicTime::default(),
            recent_responses: VecDeque::new(),
            last_upload_time: STALL_TIMEOUT,
            effects: Vec::new(),
        }
    }

    /// Whether the tracker needs ticks.
    pub fn is_active(&self) -> bool {
        !self.open.is_empty() || self.detector.is_active()
    }

    pub fn get(&self, id: TransferId) -> TransferState {
        self.open.get(&id).copied().unwrap_or_default()
    }

    /// Whether another upload would probably start immediately.
    pub fn has_room(&self) -> bool {
        self.waiting.is_empty() && self.window.room().is_some()
    }

    /// For each node, the bytes with which another job would share the link. Empty without congestion, because fast
    /// uploads are not followed that closely.
    pub fn link_queues(&self, now: MonotonicTime) -> Vec<u64> {
        if !self.detector.is_congested(now) {
            return Vec::new();
        }
        let queue = |(up, down): (&Lane, &Lane)| (UPLOAD_WEIGHT * up.backlog + down.backlog) as u64;
        let mut queues: Vec<u64> = self.window.up.lanes.iter().zip(&self.window.down.lanes).map(queue).collect();
        for job in
            self.open.values().filter(|job| matches!(job.phase, Phase::Uploading | Phase::AtNode) && !job.is_suspended)
        {
            queues[job.node] += (job.demand.bytes as f64 * self.window.response_ratio()) as u64;
        }
        queues
    }

    /// A transfer may be moving without a recent sign of it: on a congested link, and while it may be causing the
    /// congestion that delays its first report.
    pub fn may_be_moving(&self, now: MonotonicTime, id: TransferId) -> bool {
        let transfer = self.get(id);
        transfer.phase != Phase::AtNode
            && (self.detector.is_congested(now)
                || now < transfer.started_at + self.last_upload_time.min(STALL_TIMEOUT)
                || now < transfer.moved_at + self.probe_interval + transfer.upload_time.min(SLOW_TRANSFER))
    }

    /// Adds an upload, which waits for [`TransferEffect::Admitted`].
    pub fn request(&mut self, now: MonotonicTime, demand: Demand) -> (TransferId, Vec<TransferEffect>) {
        let id = self.insert(now, TransferState { demand, total: demand.bytes, ..TransferState::default() });
        self.waiting.insert((demand.since, id), demand);
        self.admit(now);
        (id, std::mem::take(&mut self.effects))
    }

    /// Adds a download that follows no upload.
    pub fn add_download(&mut self, now: MonotonicTime, node: usize, bytes: u64) -> TransferId {
        let id = self.insert(now, TransferState { node, ..TransferState::default() });
        self.start_download(now, id, bytes);
        id
    }

    pub fn step(&mut self, now: MonotonicTime, input: TransferInput<'_>) -> Vec<TransferEffect> {
        self.advance(now);
        match input {
            TransferInput::Start(id, node) => self.start(now, id, node),
            TransferInput::Buffered(id, bytes) => {
                let transfer = self.update(id, |transfer| {
                    (transfer.buffered, transfer.first_buffered_at) = (bytes, transfer.first_buffered_at.or(Some(now)));
                });
                if transfer.phase == Phase::Uploading && transfer.first_buffered_at <= Some(now - BUFFER_FILL_WINDOW) {
                    self.record_progress(now, id, 0, now);
                }
            }
            TransferInput::Report(ids, report) => self.record_report(now, ids, report),
            TransferInput::Response { id, bytes, queue, work } => {
                self.recent_responses.truncate(FREQUENT_RESPONSES.0 - 1);
                self.recent_responses.push_front(now);
                let transfer = self.get(id);
                if transfer.phase == Phase::Uploading {
                    self.record_progress(now, id, transfer.total, now - queue - work);
                }
                if transfer.demand.has_download {
                    self.window.record_job(
                        transfer.total,
                        bytes.min(MAX_RESPONSE_BYTES),
                        queue.min(STALL_TIMEOUT),
                        work,
                    );
                    self.start_download(now, id, bytes);
                }
            }
            TransferInput::Received(id, bytes) => {
                self.record_progress(now, id, bytes, now);
                self.sample_link(now, id);
            }
            TransferInput::Suspend(id) => _ = self.update(id, |hung| hung.is_suspended = true),
            TransferInput::End(id) => {
                if let Some(transfer) = self.open.remove(&id) {
                    transfer.count(&mut self.window, -1);
                    self.waiting.remove(&(transfer.demand.since, id));
                }
            }
            TransferInput::Detector(input) => self.step_detector(now, input),
        }
        match input {
            TransferInput::Detector(DetectorInput::Tick) => self.tick(now),
            TransferInput::Report(..) | TransferInput::Response { .. } | TransferInput::End(_) => self.admit(now),
            _ => {}
        }
        std::mem::take(&mut self.effects)
    }

    fn advance(&mut self, now: MonotonicTime) {
        self.window.advance(now);
        if !self.window.is_idle() {
            self.busy_at = now;
        }
    }

    fn insert(&mut self, now: MonotonicTime, transfer: TransferState) -> TransferId {
        self.advance(now);
        self.last_id = self.last_id.wrapping_add(1);
        self.open.insert(self.last_id, TransferState { started_at: now, ..transfer });
        self.last_id
    }

    /// Changes a transfer, unless it has ended, and keeps the window's sums consistent.
    fn update(&mut self, id: TransferId, change: impl FnOnce(&mut TransferState)) -> TransferState {
        let Some(transfer) = self.open.get_mut(&id) else { return TransferState::default() };
        transfer.count(&mut self.window, -1);
        change(transfer);
        transfer.count(&mut self.window, 1);
        *transfer
    }

    fn admit(&mut self, now: MonotonicTime) {
        while !self.waiting.is_empty() {
            let Some(room) = self.window.room() else { return self.window.record_saturation(now) };
            let waiting = self.waiting.iter().map(|(key, demand)| (*key, *demand));
            let running = self.open.values().filter_map(TransferState::remaining);
            let has_been_idle = self.window.is_idle() && now.since(self.busy_at) >= IDLE_DELAY;
            let Some(key @ (_, id)) = self.window.choose(now, room, waiting, running, has_been_idle) else { return };

            self.waiting.remove(&key);
            let link_moved_at = if self.get(id).started_at < now { self.moved_at } else { MonotonicTime::default() };
            self.update(id, |new| {
                new.link_moved_at = link_moved_at;
                (new.phase, new.started_at, new.is_extra_lane) = (Phase::Admitted, now, room != Room::InWindow);
            });
            self.effects.push(TransferEffect::Admitted(id));
        }
    }

    fn start(&mut self, now: MonotonicTime, id: TransferId, node: usize) {
        let is_full = self.window.is_full(node);
        let node_bytes = self.nodes[node].uploaded;
        self.update(id, |transfer| {
            (transfer.node, transfer.is_extra_lane) = (node, transfer.is_extra_lane && is_full);
            transfer.started_at = now;
            transfer.enter(now, Phase::Uploading, node_bytes);
        });
    }

    fn start_download(&mut self, now: MonotonicTime, id: TransferId, bytes: u64) {
        let node_bytes = self.nodes[self.get(id).node].downloaded;
        self.update(id, |transfer| {
            (transfer.total, transfer.arrived) = (bytes.min(MAX_RESPONSE_BYTES), 0);
            (transfer.moved_at, transfer.is_suspended, transfer.was_suspended) = (now, false, false);
            transfer.enter(now, Phase::Downloading, node_bytes);
        });
    }

    fn record_report(&mut self, now: MonotonicTime, ids: &[TransferId], report: Option<&UploadReport>) {
        if let Some(limits) = report.and_then(|report| report.limits) {
            self.connection_limit = Some(Duration::from_millis(limits.connection_ms));
            self.window.upload_time_limit = Duration::from_millis(limits.upload_ms.min(limits.connection_ms).max(100));
        }
        self.has_older_node |= report.is_none() && !ids.is_empty();
        let reported = |position: usize| *report?.received.get(position)?;
        for (position, id) in ids.iter().enumerate() {
            let transfer = self.get(*id);
            let received = match report {
                Some(_) => reported(position).unwrap_or(0),
                None if transfer.buffered.max(BUFFERED_BYTES) >= transfer.total => transfer.total,
                None => transfer.buffered.saturating_sub(BUFFERED_BYTES),
            };
            if transfer.phase == Phase::Uploading && received > transfer.arrived {
                self.record_progress(now, *id, received - transfer.arrived, now);
            }
        }
        if let Some((_, id)) = ids.iter().enumerate().find(|(position, id)| {
            reported(*position).is_some_and(|bytes| bytes > 0) && self.get(**id).phase == Phase::Uploading
        }) {
            self.sample_link(now, *id);
        }
    }

    /// Records that `bytes` more had arrived by `arrived_at`.
    fn record_progress(&mut self, now: MonotonicTime, id: TransferId, bytes: u64, arrived_at: MonotonicTime) {
        let transfer = self.update(id, |transfer| (transfer.moved_at, transfer.is_suspended) = (now, false));
        let (node, bytes) = (&mut self.nodes[transfer.node], bytes.min(transfer.total - transfer.arrived));
        let (direction, node_bytes) = match transfer.phase {
            Phase::Downloading => (&mut self.window.down, &mut node.downloaded),
            _ => (&mut self.window.up, &mut node.uploaded),
        };
        direction.record_delivery(bytes);
        (*node_bytes, self.moved_at) = (*node_bytes + bytes, now);
        if transfer.phase == Phase::Uploading && transfer.arrived + bytes == transfer.total {
            self.last_upload_time = arrived_at.since(transfer.started_at);
        }
        let url = node.url.clone();
        self.update(id, |transfer| {
            transfer.arrived += bytes;
            if transfer.phase == Phase::Uploading && transfer.arrived == transfer.total {
                transfer.phase = Phase::AtNode;
            } else if transfer.phase == Phase::Uploading {
                transfer.upload_time = now.since(transfer.started_at);
            }
        });
        self.step_detector(now, DetectorInput::Activity(&url));
        if !transfer.was_suspended && arrived_at.since(transfer.phase_started_at) >= SLOW_TRANSFER {
            let oldest = self.recent_responses.get(FREQUENT_RESPONSES.0 - 1);
            if oldest.is_none_or(|time| now.since(*time) > FREQUENT_RESPONSES.1) {
                self.step_detector(now, DetectorInput::Congestion);
            }
            self.window.record_saturation(now);
        }
    }

    /// Measures a node's link by all bytes that it has carried while this transfer kept it busy.
    fn sample_link(&mut self, now: MonotonicTime, id: TransferId) {
        let Some(transfer) = self.open.get_mut(&id).filter(|transfer| !transfer.was_suspended) else { return };
        let node = &self.nodes[transfer.node];
        let node_bytes = if transfer.phase == Phase::Downloading { node.downloaded } else { node.uploaded };
        let (time, bytes) = (now.since(transfer.sample_start.0), node_bytes - transfer.sample_start.1);
        if time >= if bytes >= MIN_SAMPLE_BYTES { SAMPLE_INTERVAL.0 } else { SAMPLE_INTERVAL.1 } {
            transfer.sample_start = (now, node_bytes);
            self.effects.push(TransferEffect::LinkSample { node: transfer.node, bytes, time });
        }
    }

    fn tick(&mut self, now: MonotonicTime) {
        self.window.round_trip = self.detector.round_trip();
        let lane_rate = self.window.up.rate().map(|rate| rate / self.window.up.busy_lanes().max(1) as f64);
        let urgent_interval = lane_rate.map_or(0.0, |rate| BYTES_PER_PROBE / rate);
        let interval = match self.has_room() {
            true => self.probe_interval,
            false => Duration::from_secs_f64(urgent_interval.min(self.probe_interval.as_secs_f64())),
        };
        for index in 0..self.nodes.len() {
            let url = self.nodes[index].url.clone();
            let (is_silent, last_activity) =
                (self.detector.liveness(&url) != Liveness::Live, self.detector.last_activity(&url));
            let mut is_poll_due = false;
            let started = self.open.values_mut().filter(|open| !matches!(open.phase, Phase::Waiting | Phase::Admitted));
            for transfer in started.filter(|transfer| transfer.node == index) {
                is_poll_due |=
                    transfer.phase == Phase::Uploading && now.since(transfer.phase_started_at) >= interval / 2;
                if is_silent || last_activity.since(transfer.moved_at.max(transfer.phase_started_at)) >= STALL_TIMEOUT {
                    transfer.count(&mut self.window, -1);
                    (transfer.is_suspended, transfer.was_suspended) = (true, true);
                }
            }
            if is_poll_due {
                self.step_detector(now, DetectorInput::Poll(&url, interval));
            }
        }
        self.admit(now);
    }

    fn step_detector(&mut self, now: MonotonicTime, input: DetectorInput<'_>) {
        for effect in self.detector.step(now, input) {
            self.effects.push(match effect {
                DetectorEffect::Changed => TransferEffect::LivenessChanged,
                DetectorEffect::Probe(url) => {
                    let is_queried =
                        |open: &TransferState| open.phase == Phase::Uploading && self.nodes[open.node].url == url;
                    let uploads = self.open.iter().filter(|(_, open)| is_queried(open)).map(|(id, _)| *id);
                    TransferEffect::Probe(url.clone(), uploads.take(MAX_QUERIED_UPLOADS).collect())
                }
            });
        }
    }
}
