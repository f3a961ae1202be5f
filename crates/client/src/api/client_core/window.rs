//! Decides which waiting upload starts next.
//!
//! Transfers share a link, so each further one delays all others, until they miss their deadlines together. The window
//! therefore holds only what the link carries in the next 0.3 to 1.5 seconds, the *horizon*. A larger upload runs alone, and the next
//! one starts a horizon before its end.

mod direction;

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;

pub(super) use self::direction::{Direction, Lane};

/// Bounds of the horizon. It must suffice to learn of an upload's progress, place the next job and connect.
const HORIZON: (Duration, Duration) = (Duration::from_millis(300), Duration::from_millis(1500));
/// The round trips that these steps add to the lower bound.
const HORIZON_ROUND_TRIPS: u32 = 3;
/// The horizon is shortened until this many fit into a time limit.
const HORIZONS_PER_LIMIT: u32 = 8;

/// The window of an unmeasured link, in bytes.
const MIN_WINDOW: f64 = 64_000.0;
/// The window grows by at most this multiple of the delivered bytes, like TCP's slow start.
const MAX_GROWTH: f64 = 4.0;

/// Uploads start in order while they have this multiple of their predicted time left. Without a margin, overload would
/// start each one at the last moment, and every error of the prediction would waste it.
const COMFORT_FACTOR: f64 = 2.0;

/// The margin on predictions that keep an upload within a limit.
const SAFETY_FACTOR: f64 = 1.5;

/// A smaller delay, as a fraction of the remaining time, is within the error of the prediction.
const MIN_DELAY_SHARE: f64 = 0.1;

/// How long the measured rates count as the limit after the link was last full.
const SATURATION_TTL: Duration = Duration::from_secs(3);

/// The weight that earlier responses keep with each new one.
const RESPONSE_SMOOTHING: f64 = 0.8;
/// Uploads that are much smaller say little about the size of other responses.
const TYPICAL_UPLOAD_BYTES: f64 = 64_000.0;

/// What an upload needs from the link.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    pub bytes: u64,
    /// Whether the response is an image.
    pub has_download: bool,
    /// The start of the call, so that a retry keeps its place in the order.
    pub since: MonotonicTime,
    pub deadline: Option<MonotonicTime>,
}

/// What is left of a transfer that occupies the window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Running {
    pub demand: Demand,
    pub started_at: MonotonicTime,
    pub upload: u64,
    /// `None` until the response begins.
    pub download: Option<u64>,
}

/// Why another upload can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    /// The backlog is less than the window.
    InWindow,
    /// Another lane would raise the rate.
    UsefulLane,
    /// Another lane might, for example because the only upload went to a node with a slow link.
    UntriedLane,
}

/// Smoothed properties of the recent jobs.
#[derive(Debug, Default)]
struct RecentJobs {
    count: f64,
    uploaded: f64,
    downloaded: f64,
    queue: f64,
    work: f64,
}

#[derive(Debug)]
pub(super) struct Window {
    pub up: Direction,
    pub down: Direction,
    /// The uploads that have room but no node yet.
    pub reserved: Lane,
    /// The number of uploads that were admitted for another lane, but went to a full one.
    pub misplaced_uploads: i64,
    /// The upload sizes of the jobs whose responses have not started.
    pub awaited_bytes: i64,
    /// The nodes' `http.upload_s`, or less if their connections end sooner.
    pub upload_time_limit: Duration,
    /// Includes the queue of the link.
    pub round_trip: Duration,
    request_deadline: Duration,
    jobs: RecentJobs,
    updated_at: MonotonicTime,
    saturated_until: MonotonicTime,
}

impl Window {
    pub fn new(nodes: usize, request_deadline: Duration) -> Window {
        Window {
            up: Direction::new(nodes),
            down: Direction::new(nodes),
            reserved: Lane::default(),
            misplaced_uploads: 0,
            awaited_bytes: 0,
            upload_time_limit: Duration::from_secs(60),
            round_trip: Duration::ZERO,
            request_deadline,
            jobs: RecentJobs::default(),
            updated_at: MonotonicTime::default(),
            saturated_until: MonotonicTime::default(),
        }
    }

    /// Must be called before the lanes change.
    pub fn advance(&mut self, now: MonotonicTime) {
        if now > self.updated_at {
            let seconds = now.since(std::mem::replace(&mut self.updated_at, now)).as_secs_f64();
            self.up.advance(seconds);
            self.down.advance(seconds);
        }
    }

    pub fn record_job(&mut self, uploaded: u64, downloaded: u64, queue: Duration, work: Duration) {
        let add = |sum: f64, value: f64| sum * RESPONSE_SMOOTHING + value;
        self.jobs = RecentJobs {
            count: add(self.jobs.count, 1.0),
            uploaded: add(self.jobs.uploaded, uploaded as f64),
            downloaded: add(self.jobs.downloaded, downloaded as f64),
            queue: add(self.jobs.queue, queue.as_secs_f64()),
            work: add(self.jobs.work, work.min(self.request_deadline).as_secs_f64()),
        };
    }

    pub fn record_saturation(&mut self, now: MonotonicTime) {
        self.saturated_until = now + SATURATION_TTL;
    }

    pub fn is_idle(&self) -> bool {
        self.reserved.transfers + self.up.transfers() + self.down.transfers() + self.awaited_bytes == 0
    }

    pub fn room(&self) -> Option<Room> {
        if self.backlog() < self.size() {
            return Some(Room::InWindow);
        }
        if self.full_lanes() < self.up.useful_lanes().max(self.down.useful_lanes()) {
            return Some(Room::UsefulLane);
        }
        (self.reserved.transfers + self.misplaced_uploads == 0 && self.up.is_untried(self.up.busy_lanes() + 1))
            .then_some(Room::UntriedLane)
    }

    /// Returns the upload to start: the first of those `waiting` that would comfortably meet its deadline, or else the
    /// one with the best chance. It must not make a `running` one late.
    pub fn choose<K>(
        &mut self,
        now: MonotonicTime,
        room: Room,
        waiting: impl Iterator<Item = (K, Demand)>,
        running: impl Iterator<Item = Running>,
        has_been_idle: bool,
    ) -> Option<K> {
        let Some(forecast) = self.forecast(now, room) else { return waiting.map(|(key, _)| key).next() };
        if room != Room::InWindow {
            self.record_saturation(now);
        }
        // The rate of a link that has not been full is only a lower bound, and no reason to hold a job back.
        let is_saturated = now < self.saturated_until;
        let mut best: Option<(f64, K, Demand)> = None;
        for (key, demand) in waiting {
            let (time, left) = (forecast.total_time(&demand), forecast.time_left(&demand));
            let is_comfortable =
                !is_saturated || left >= COMFORT_FACTOR * (time + forecast.queue) + 2.0 * self.horizon();
            if is_comfortable || best.as_ref().is_none_or(|(slack, ..)| left - time > *slack) {
                best = Some((left - time, key, demand));
            }
            if is_comfortable {
                break;
            }
        }
        let (slack, key, demand) = best?;
        let fits_downlink = forecast.download_wait(&demand) <= self.horizon();
        if !fits_downlink {
            self.record_saturation(now);
        } else if !is_saturated {
            return Some(key);
        }
        let (mut is_harmful, mut has_viable_upload) = (false, false);
        for other in running {
            let is_made_late = forecast.makes_late(&demand, &other, other.started_at + self.upload_time_limit);
            is_harmful |= is_made_late == Some(true) && room != Room::UsefulLane;
            has_viable_upload |= is_made_late.is_some() && other.upload > 0;
        }
        // The measurements may be outdated on an idle link, and do not cover the other nodes if one is hopelessly slow.
        let is_hopeless = !has_viable_upload && forecast.total_time(&demand) > self.request_deadline.as_secs_f64();
        if has_been_idle || (room == Room::UntriedLane && is_hopeless) {
            return Some(key);
        }
        // Other lanes may not deliver their measured gain, and a node's limit is final.
        let shared_time = forecast.upload_time(&demand) * forecast.up_rate / self.up.rate()?;
        let fits_uplink = !has_viable_upload || SAFETY_FACTOR * shared_time <= self.upload_time_limit.as_secs_f64();
        (slack >= 0.0 && fits_uplink && fits_downlink && !is_harmful).then_some(key)
    }

    /// The predicted time for the response to an upload of this size.
    pub fn download_time(&self, bytes: u64) -> Duration {
        let seconds = self.down.capacity().map_or(0.0, |rate| bytes as f64 * self.response_ratio() / rate);
        Duration::try_from_secs_f64(seconds).unwrap_or_default()
    }

    fn horizon(&self) -> f64 {
        (HORIZON.0 + HORIZON_ROUND_TRIPS * self.round_trip)
            .min(HORIZON.1)
            .min(self.request_deadline.min(self.upload_time_limit) / HORIZONS_PER_LIMIT)
            .as_secs_f64()
    }

    fn size(&self) -> f64 {
        let size = self.up.rate().unwrap_or(0.0) * self.horizon();
        size.min(MAX_GROWTH * self.up.recent_bytes()).max(MIN_WINDOW)
    }

    fn backlog(&self) -> f64 {
        self.up.backlog() + self.reserved.backlog as f64
    }

    /// Whether the lane stays busy beyond the horizon.
    pub fn is_full(&self, lane: usize) -> bool {
        self.up.lanes[lane].backlog as f64 * self.up.busy_lanes() as f64 >= self.size()
    }

    /// An upload without a node may get a lane of its own.
    fn full_lanes(&self) -> usize {
        (0..self.up.lanes.len()).filter(|lane| self.is_full(*lane)).count()
            + (self.reserved.transfers + self.misplaced_uploads) as usize
    }

    pub fn response_ratio(&self) -> f64 {
        (self.jobs.downloaded + TYPICAL_UPLOAD_BYTES) / (self.jobs.uploaded + TYPICAL_UPLOAD_BYTES)
    }

    fn forecast(&self, now: MonotonicTime, room: Room) -> Option<Forecast> {
        let (up_rate, count) = (self.up.capacity()?, self.jobs.count.max(1.0));
        let lanes = if room == Room::InWindow { self.up.useful_lanes() } else { self.full_lanes() + 1 };
        Some(Forecast {
            now,
            up_rate,
            down_rate: self.down.capacity(),
            lanes: lanes as f64,
            down_lanes: lanes.max(self.down.useful_lanes()) as f64,
            uploads: (self.up.transfers() + self.reserved.transfers) as f64,
            downloads: self.down.transfers() as f64,
            up_backlog: self.backlog(),
            down_backlog: self.down.backlog() + self.awaited_bytes as f64 * self.response_ratio(),
            response_ratio: self.response_ratio(),
            queue: self.jobs.queue / count,
            work: self.jobs.work / count,
        })
    }
}

/// Predicts the times of an upload that starts now, in seconds.
struct Forecast {
    now: MonotonicTime,
    up_rate: f64,
    down_rate: Option<f64>,
    lanes: f64,
    down_lanes: f64,
    uploads: f64,
    downloads: f64,
    up_backlog: f64,
    /// Includes the responses that have not started.
    down_backlog: f64,
    response_ratio: f64,
    queue: f64,
    work: f64,
}

impl Forecast {
    fn time_left(&self, demand: &Demand) -> f64 {
        demand.deadline.map_or(f64::INFINITY, |deadline| deadline.since(self.now).as_secs_f64())
    }

    /// Meanwhile, each other upload sends at most as much.
    fn upload_time(&self, demand: &Demand) -> f64 {
        let bytes = demand.bytes as f64;
        (bytes + self.up_backlog.min(bytes * self.uploads)).max(bytes * self.lanes) / self.up_rate
    }

    fn download_time(&self, demand: &Demand) -> f64 {
        let bytes = if demand.has_download { demand.bytes as f64 * self.response_ratio } else { 0.0 };
        bytes / self.down_rate.unwrap_or(self.up_rate)
    }

    /// How long the earlier responses would still fill the link when this one is ready.
    fn download_wait(&self, demand: &Demand) -> f64 {
        let Some(rate) = self.down_rate.filter(|_| demand.has_download) else { return 0.0 };
        let in_other_lanes = (self.down_lanes - 1.0) * self.download_time(demand);
        (self.down_backlog / rate - in_other_lanes - self.upload_time(demand) - self.queue - self.work).max(0.0)
    }

    /// Omits the node's queue, because the node itself rejects a job that would wait for too long.
    fn total_time(&self, demand: &Demand) -> f64 {
        self.upload_time(demand) + self.work + self.download_wait(demand) + self.lanes * self.download_time(demand)
    }

    /// Whether a `running` transfer could miss a limit because of a `new` one. Returns `None` if it is far too slow anyway.
    fn makes_late(&self, new: &Demand, running: &Running, upload_ends_at: MonotonicTime) -> Option<bool> {
        let (bytes, down_rate) = (running.upload as f64, self.down_rate.unwrap_or(self.up_rate));
        let upload = self.up_backlog.min(bytes * self.uploads) / self.up_rate;
        let total = match running.download {
            Some(bytes) => self.down_backlog.min(bytes as f64 * (self.downloads + self.uploads)) / down_rate,
            None => (upload + self.work + self.download_time(&running.demand)).max(self.down_backlog / down_rate),
        };
        let upload_delay = bytes.min(new.bytes as f64) / self.up_rate;
        let overlap = (total + upload_delay - self.upload_time(new) - self.work).clamp(0.0, self.download_time(new));
        let upload_left = upload_ends_at.since(self.now).as_secs_f64();
        let limits =
            [(upload, upload_delay, upload_left), (total, upload_delay + overlap, self.time_left(&running.demand))];
        let is_viable = limits.iter().all(|(time, _, left)| *time <= 2.0 * left + 1.0);
        is_viable.then(|| {
            limits.iter().any(|(time, delay, left)| {
                *delay > MIN_DELAY_SHARE * time && (left - time).abs() < SAFETY_FACTOR * delay
            })
        })
    }
}
