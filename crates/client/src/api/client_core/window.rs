//! Decides which waiting upload starts next.
//!
//! Transfers share a link, so each further one delays all others, until they miss their deadlines together. The window
//! therefore holds only what the link carries in the next 0.3 to 1.5 seconds, the *horizon*, or else as many transfers
//! as raise the rate (`direction.rs`). A job does not start if it would miss its deadline, or make another one miss it.

mod direction;
mod forecast;

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;

pub(super) use self::direction::Mark;
use self::direction::{Direction, MIN_GAIN};
use self::forecast::{Forecast, Remainder, SAFETY_FACTOR};
use super::health::JITTER;
use super::link::{HANDSHAKE_ROUND_TRIPS, RECORD_BYTES, STALL_TIMEOUT};

/// The window of an unmeasured link, in bytes: what 1 Mbit/s carries in half a second.
const MIN_WINDOW: f64 = 4.0 * RECORD_BYTES as f64;

/// The window is at most this multiple of the delivered bytes. TCP's slow start grows as fast in a job's two round trips.
const MAX_GROWTH: f64 = 4.0;

/// What an upload needs from the link.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    pub bytes: u64,
    /// Whether the response is an image.
    pub has_download: bool,
    /// Whether the retry budget pays for it, in which case it does not wait.
    pub is_hedge: bool,
    /// The start of the call, so that a retry keeps its place in the order.
    pub since: MonotonicTime,
    pub deadline: Option<MonotonicTime>,
}

impl Demand {
    pub fn order(&self) -> Option<MonotonicTime> {
        (!self.is_hedge).then_some(self.since)
    }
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

pub(super) struct Admission<K> {
    /// The upload to start.
    pub upload: Option<K>,
    /// Whether the decision has shown that the link is full.
    pub is_link_full: bool,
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

#[derive(Debug, Default)]
pub(super) struct Window {
    pub up: Direction,
    pub down: Direction,
    /// The uploads that have room but no node yet.
    pub reserved_uploads: i64,
    pub reserved_bytes: i64,
    /// The number and the upload sizes of the jobs whose responses have not started.
    pub awaited_jobs: i64,
    pub awaited_bytes: i64,
    /// The nodes' `http.upload_s`, or less if their connections end sooner.
    pub upload_time_limit: Duration,
    /// Includes the queue of the link.
    pub round_trip: Duration,
    /// Whether packets queue on the way to every node, so that more connections would only take from other clients.
    pub has_queue: bool,
    /// Whether packets have recently been lost on a link without a queue.
    pub has_loss: bool,
    /// The number of live nodes, each of which may have a link of its own.
    pub nodes: usize,
    request_deadline: Duration,
    jobs: RecentJobs,
    updated_at: MonotonicTime,
    saturated_until: MonotonicTime,
}

impl Window {
    pub fn new(request_deadline: Duration) -> Window {
        Window { upload_time_limit: Duration::from_secs(60), request_deadline, ..Window::default() }
    }

    /// Must be called before the transfers change.
    pub fn advance(&mut self, now: MonotonicTime) {
        if now > self.updated_at {
            let seconds = now.since(std::mem::replace(&mut self.updated_at, now)).as_secs_f64();
            self.up.advance(seconds);
            self.down.advance(seconds);
        }
    }

    pub fn record_job(&mut self, uploaded: u64, downloaded: u64, queue: Duration, work: Duration) {
        // Nodes also average over eight jobs.
        let add = |sum: f64, value: f64| sum * 7.0 / 8.0 + value;
        self.jobs = RecentJobs {
            count: add(self.jobs.count, 1.0),
            uploaded: add(self.jobs.uploaded, uploaded as f64),
            downloaded: add(self.jobs.downloaded, downloaded as f64),
            queue: add(self.jobs.queue, queue.as_secs_f64()),
            work: add(self.jobs.work, work.min(self.request_deadline).as_secs_f64()),
        };
    }

    /// The seconds that recent jobs have spent in a node's queue.
    pub fn queue_time(&self) -> f64 {
        self.mean(self.jobs.queue)
    }

    /// Records that the link is full, so that the measured rates are its limits.
    pub fn record_saturation(&mut self, now: MonotonicTime) {
        self.saturated_until = now + STALL_TIMEOUT;
    }

    pub fn is_idle(&self) -> bool {
        self.uploads() + self.down.transfers + self.awaited_bytes == 0
    }

    pub fn has_room(&self) -> bool {
        self.backlog() < self.size() || (self.uploads() as f64) < self.width(&self.up)
    }

    /// Returns the upload to start: the first of those `waiting` that would comfortably meet its deadline, or else the
    /// one with the best chance. It must not make a `running` one late.
    pub fn choose<K>(
        &self,
        now: MonotonicTime,
        waiting: impl Iterator<Item = (K, Demand)>,
        running: impl Iterator<Item = Running>,
        has_been_idle: bool,
    ) -> Admission<K> {
        let is_beyond_horizon = self.backlog() >= self.size();
        let admit = |upload| Admission { upload, is_link_full: is_beyond_horizon };
        // A job that leaves a slow node must not wait for its own first attempt.
        let has_room = self.has_room();
        let waiting = waiting.take_while(|(_, demand)| has_room || demand.is_hedge);
        let Some(forecast) = self.forecast() else { return admit(waiting.map(|(key, _)| key).next()) };
        let unstarted = |demand: Demand| {
            self.remainder(now, Running { demand, started_at: now, upload: demand.bytes, download: None })
        };
        // The rate of a link that has not been full is only a lower bound, and no reason to hold a job back.
        let is_saturated = is_beyond_horizon || now < self.saturated_until;
        let mut best: Option<(f64, K, Remainder)> = None;
        for (key, demand) in waiting {
            if demand.is_hedge {
                return admit(Some(key));
            }
            let job = unstarted(demand);
            let (time, left) = (forecast.alone(&job)[1], job.limits[1]);
            // Sharing the link may double the time. Without a margin, overload would start each job at the last moment,
            // and every error of the prediction would waste it.
            let is_comfortable =
                !is_saturated || left >= 2.0 * SAFETY_FACTOR * (time + self.queue_time() + 2.0 * self.horizon());
            if is_comfortable || best.as_ref().is_none_or(|(slack, ..)| left - time > *slack) {
                best = Some((left - time, key, job));
            }
            if is_comfortable {
                break;
            }
        }
        let Some((_, key, job)) = best else { return admit(None) };
        // The uploads of one horizon must still fit while those of the previous one are downloaded.
        let fits_downlink = self.download_wait(&forecast, &job) <= 2.0 * self.horizon();
        // The measurements may be outdated on an idle link.
        if has_been_idle || (fits_downlink && !is_saturated) {
            return admit(Some(key));
        }
        let mut jobs: Vec<Remainder> = running.map(|other| self.remainder(now, other)).collect();
        // They do not cover the other nodes if the running jobs are at a hopelessly slow one.
        let is_hopeless = |other: &Remainder| {
            forecast.alone(other)[1] > 2.0 * self.request_deadline.as_secs_f64().min(other.limits[1] + 1.0)
        };
        let tries_other_node = is_beyond_horizon
            && forecast.alone(&job)[1] > self.request_deadline.as_secs_f64()
            && job.limits[1].is_finite()
            && jobs.iter().all(is_hopeless);
        // More connections may not deliver their measured gain, and a node's limit is final.
        let beside_another = self.upload_load(&job).min(2.0 * job.stages[0]) * self.up.parallelism();
        let fits_uplink = self.uploads() == 0
            || self
                .up
                .rate()
                .is_some_and(|rate| SAFETY_FACTOR * self.upload_load(&job).max(beside_another) / rate <= job.limits[0]);
        jobs.push(job);
        let may_start = tries_other_node || (fits_uplink && fits_downlink && forecast.is_safe(&jobs));
        Admission { upload: may_start.then_some(key), is_link_full: is_beyond_horizon || !fits_downlink }
    }

    /// The predicted time for the response to an upload of this size.
    pub fn download_time(&self, bytes: u64) -> Duration {
        let seconds = self.down.capacity(1.0).map_or(0.0, |(rate, _)| bytes as f64 * self.response_ratio() / rate);
        Duration::try_from_secs_f64(seconds).unwrap_or_default()
    }

    /// Very small uploads say little about the size of other responses.
    pub fn response_ratio(&self) -> f64 {
        (self.jobs.downloaded + MIN_WINDOW) / (self.jobs.uploaded + MIN_WINDOW)
    }

    /// It takes three round trips to learn of an upload's progress, place the next job and start it. A job passes two
    /// horizons, which must neither look like a stall nor take over a quarter of a time limit.
    fn horizon(&self) -> f64 {
        let limit = STALL_TIMEOUT.min(self.request_deadline.min(self.upload_time_limit) / 4) / 2;
        (HANDSHAKE_ROUND_TRIPS * (self.round_trip + JITTER)).min(limit).as_secs_f64()
    }

    fn size(&self) -> f64 {
        let size = self.up.rate().unwrap_or(0.0) * self.horizon();
        size.min(MAX_GROWTH * self.up.recent_bytes()).max(MIN_WINDOW)
    }

    fn uploads(&self) -> i64 {
        self.up.transfers + self.reserved_uploads
    }

    fn backlog(&self) -> f64 {
        (self.up.backlog + self.reserved_bytes) as f64
    }

    fn width(&self, direction: &Direction) -> f64 {
        // Despite loss, TCP sends a packet of 1,500 bytes per round trip. If connections get less, the link is full.
        let has_spare_capacity = self.up.connection_rate() * self.round_trip.as_secs_f64() >= 1500.0;
        match (self.has_queue, self.has_loss && has_spare_capacity && self.up.peak_parallelism >= MIN_GAIN) {
            // A connection is twice as fast until its first losses, so the parallelism seems half as high as it is.
            (false, true) => 4.0 * self.up.peak_parallelism.max(direction.peak_parallelism),
            (true, true) => 2.0 * direction.peak_parallelism.max(1.0),
            (true, false) => direction.width().min(direction.parallelism().round().max(self.nodes.max(2) as f64)),
            (false, false) => direction.width(),
        }
    }

    fn mean(&self, sum: f64) -> f64 {
        sum / self.jobs.count.max(1.0)
    }

    /// Workers count as unlimited, because a node itself rejects a job that would wait for too long.
    fn forecast(&self) -> Option<Forecast> {
        let up = self.up.capacity(1.0)?;
        // Downloads follow the uploads, so their parallelism shows later.
        Some(Forecast([up, (1e9, 1e9), self.down.capacity(up.1).unwrap_or(up)]))
    }

    fn remainder(&self, now: MonotonicTime, Running { demand, started_at, upload, download }: Running) -> Remainder {
        let response = if demand.has_download { demand.bytes as f64 * self.response_ratio() } else { 0.0 };
        let stages =
            download.map_or([upload as f64, self.mean(self.jobs.work), response], |bytes| [0.0, 0.0, bytes as f64]);
        let left = |end: Option<MonotonicTime>| {
            end.map_or(f64::INFINITY, |end| end.since(now).saturating_sub(self.round_trip).as_secs_f64())
        };
        Remainder {
            stages,
            limits: [(upload > 0).then_some(started_at + self.upload_time_limit), demand.deadline].map(left),
        }
    }

    /// The bytes that the link carries during a new upload. Each other upload sends at most as much.
    fn upload_load(&self, job: &Remainder) -> f64 {
        job.stages[0] + self.backlog().min(job.stages[0] * self.uploads() as f64)
    }

    /// How long earlier responses would delay that of a new job, beyond the width. Each does so by its size at most.
    fn download_wait(&self, forecast: &Forecast, job: &Remainder) -> f64 {
        let ([_, work, response], [(up_rate, _), _, (down_rate, _)]) = (job.stages, forecast.0);
        let upload_time = self.upload_load(job) / up_rate;
        let ready_in = upload_time.max(forecast.alone(job)[0]) + self.queue_time() + work;
        let backlog =
            self.down.backlog as f64 + self.awaited_bytes as f64 * self.response_ratio() - down_rate * ready_in;
        let ahead = backlog.min((self.down.transfers + self.awaited_jobs) as f64 * response);
        let width = self.width(&self.down).max(forecast.0[2].1);
        self.down.rate().map_or(0.0, |_| (ahead - (width - 1.0) * response) / down_rate)
    }
}
