//! Decides which waiting upload starts next.
//!
//! Transfers share a link, so each further one delays all others, until they miss their deadlines together. The
//! *window* therefore limits the running uploads. It has *room* while they are below either of two limits:
//!
//! - The *size* limits their unsent bytes, which lets many small uploads run together. It is what the link carries in
//!   the *horizon*: the 0.3 to 1.5 s that it takes to notice free room and start another upload.
//! - The *width* limits their number, which lets several large uploads run if one connection cannot fill the link.
//!   It is normally twice the *parallelism*: the total rate divided by the best rate of one connection. It stops
//!   growing once more connections no longer raise the rate (`direction.rs`).
//!
//! An upload frees its room as its bytes arrive at the node. It frees all of it while its node is silent, and once it
//! has not moved for 3 s, or 9 s on a congested link.
//!
//! Even with room, a job waits if its response would queue on the downlink. On a *saturated* (full) link, it also waits
//! if it would miss a time limit, or make another job miss one. Only a *hedge*, a second attempt of a slow job, can
//! skip the window, if it spends the retry budget and goes to a much faster node.
//!
//! Jobs start in order, unless the link is *overloaded*: it cannot serve all of them before their deadlines. Newer jobs
//! then overtake those that are close to their deadline, which fail without being sent.

mod direction;
mod forecast;
#[cfg(test)]
mod tests;

use std::time::Duration;

use image_cloud_protocol::placement::LinkEstimate;
use image_cloud_protocol::time::MonotonicTime;

pub(super) use self::direction::Mark;
use self::direction::{Direction, MIN_GAIN};
use self::forecast::{
    Capacity, DOWNLOAD, EndTimes, Forecast, LinkLoad, NO_TIME_LIMIT, RemainingJob, SAFETY_FACTOR, UPLOAD, WORK,
};
use super::health::JITTER;
use super::link::{HANDSHAKE_ROUND_TRIPS, RECORD_BYTES, STALL_TIMEOUT};

/// The window of an unmeasured link, in bytes: what 1 Mbit/s carries in half a second.
const MIN_WINDOW: f64 = 4.0 * RECORD_BYTES as f64;

/// The size is at most this multiple of the recently delivered bytes, so that a short, fast burst cannot inflate it.
/// TCP's slow start grows by the same factor in a job's two round trips.
const MAX_GROWTH: f64 = 4.0;

/// The nodes' default `http.upload_s`, which is assumed until a node reports its own.
const DEFAULT_UPLOAD_TIME_LIMIT: Duration = Duration::from_secs(60);

/// The number of jobs over which [`RecentJobs`] is smoothed. Nodes average over the same number.
const SMOOTHED_JOBS: f64 = 8.0;

/// The number of useful connections that a capacity assumes, unless measurements show that more of them help.
const MIN_EXPECTED_CONNECTIONS: f64 = 1.0;

/// The size of a full network packet.
const PACKET_BYTES: f64 = 1500.0;

/// What an upload needs from the link.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    pub bytes: u64,
    /// Whether the response is an image.
    pub has_download: bool,
    /// Whether the upload starts without waiting for room.
    pub skips_window: bool,
    /// The start of the call, so that a retry keeps its place in the order.
    pub since: MonotonicTime,
    pub deadline: Option<MonotonicTime>,
}

impl Demand {
    /// The sort key of waiting uploads. Those that skip the window get `None`, which sorts first. The oldest call is
    /// next.
    pub fn order(&self) -> Option<MonotonicTime> {
        if self.skips_window { None } else { Some(self.since) }
    }
}

/// What is left of a transfer that occupies the window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Running {
    pub demand: Demand,
    pub started_at: MonotonicTime,
    pub upload_bytes_left: u64,
    /// `None` until the response begins.
    pub download_bytes_left: Option<u64>,
}

/// Sums over the recent jobs, in bytes and seconds, in which older jobs weigh less. Dividing by `count` gives a mean.
#[derive(Debug, Default)]
struct RecentJobs {
    count: f64,
    uploaded: f64,
    downloaded: f64,
    queue_seconds: f64,
    work_seconds: f64,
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
    /// The time that the nodes allow for one upload (`http.upload_s`), or less if their connections end sooner.
    pub upload_time_limit: Duration,
    /// The longest current round trip to a live node, including the time that packets queue on the link.
    pub round_trip: Duration,
    /// Whether packets queue on the way to every node, so that more connections would only take from other clients.
    pub has_queue: bool,
    /// Whether packets have recently been lost at a time when the link had no queue. It may have one by now.
    pub has_loss: bool,
    /// The number of live nodes, each of which may have a link of its own.
    pub live_nodes: usize,
    request_deadline: Duration,
    recent_jobs: RecentJobs,
    updated_at: MonotonicTime,
    saturated_until: MonotonicTime,
}

impl Window {
    pub fn new(request_deadline: Duration) -> Window {
        Window { upload_time_limit: DEFAULT_UPLOAD_TIME_LIMIT, request_deadline, ..Window::default() }
    }

    /// Accounts for the time since the last step. Call it before the transfers change.
    pub fn advance(&mut self, now: MonotonicTime) {
        if now > self.updated_at {
            let seconds = now.since(self.updated_at).as_secs_f64();
            self.updated_at = now;
            self.up.advance(seconds);
            self.down.advance(seconds);
        }
    }

    pub fn record_job(&mut self, uploaded: u64, downloaded: u64, queue: Duration, work: Duration) {
        let fade_and_add = |sum: f64, value: f64| sum * (SMOOTHED_JOBS - 1.0) / SMOOTHED_JOBS + value;
        self.recent_jobs = RecentJobs {
            count: fade_and_add(self.recent_jobs.count, 1.0),
            uploaded: fade_and_add(self.recent_jobs.uploaded, uploaded as f64),
            downloaded: fade_and_add(self.recent_jobs.downloaded, downloaded as f64),
            queue_seconds: fade_and_add(self.recent_jobs.queue_seconds, queue.as_secs_f64()),
            work_seconds: fade_and_add(self.recent_jobs.work_seconds, work.min(self.request_deadline).as_secs_f64()),
        };
    }

    /// The seconds that recent jobs have spent in a node's queue.
    pub fn queue_time(&self) -> f64 {
        self.mean_per_job(self.recent_jobs.queue_seconds)
    }

    /// Whether uploading the recent jobs over `link` would take longer than they have spent at their nodes.
    pub fn is_upload_longer_than_time_at_node(&self, link: LinkEstimate) -> bool {
        let RecentJobs { uploaded, queue_seconds, work_seconds, .. } = self.recent_jobs;
        link.transfer_time(uploaded as u64) > queue_seconds + work_seconds
    }

    /// Records that the link is full: a transfer was slow, or an upload found the `size` used up. Only on a full link
    /// do the measured rates show its capacity, so only then are jobs held back because of their time limits.
    pub fn record_saturation(&mut self, now: MonotonicTime) {
        self.saturated_until = now + STALL_TIMEOUT;
    }

    pub fn is_idle(&self) -> bool {
        self.uploads() == 0 && self.down.transfers == 0 && self.awaited_bytes == 0
    }

    pub fn has_room(&self) -> bool {
        if !self.is_size_used_up() {
            return true;
        }
        (self.uploads() as f64) < self.width(&self.up)
    }

    pub fn is_size_used_up(&self) -> bool {
        self.backlog() >= self.size()
    }

    /// Returns the upload to start now, if any. The `waiting` ones are sorted by [`Demand::order`].
    ///
    /// If the link `has_been_idle` for a while, the chosen job starts whatever the forecast says, because the
    /// measurements may be outdated, and only an upload renews them.
    pub fn choose<K>(
        &self,
        now: MonotonicTime,
        waiting: impl Iterator<Item = (K, Demand)> + Clone,
        running: impl Iterator<Item = Running>,
        has_been_idle: bool,
    ) -> Option<K> {
        let (first_key, first_demand) = waiting.clone().next()?;
        // A job that leaves a slow node must not wait for its own first attempt.
        if first_demand.skips_window {
            return Some(first_key);
        }
        if !self.has_room() {
            return None;
        }

        let Some(forecast) = self.forecast() else { return Some(first_key) };

        let is_saturated = now < self.saturated_until;
        if is_saturated {
            let jobs = waiting.map(|(key, demand)| (key, self.unstarted_job(now, demand)));
            let load = forecast.link_load(self.time_for_running_jobs(&forecast), jobs.clone().map(|(_, job)| job));
            let (key, job) = self.choose_on_full_link(&forecast, load, jobs)?;
            if has_been_idle {
                return Some(key);
            }
            let running_jobs = running.map(|other| self.remaining_job(now, other)).collect();
            self.fits_saturated_link(&forecast, load, job, running_jobs).then_some(key)
        } else {
            let job = self.unstarted_job(now, first_demand);
            let may_start = has_been_idle || self.fits_downlink(&forecast, &job);
            may_start.then_some(first_key)
        }
    }

    /// The seconds by which the running jobs delay the waiting ones, including the time to notice that they have ended.
    fn time_for_running_jobs(&self, forecast: &Forecast) -> f64 {
        let link_time = forecast.turn_time(self.backlog(), self.download_backlog());
        link_time + self.queue_time() + self.horizon()
    }

    /// Whether `new_job` may start beside the running `jobs` on a full link.
    fn fits_saturated_link(
        &self,
        forecast: &Forecast,
        load: LinkLoad,
        new_job: RemainingJob,
        mut jobs: Vec<RemainingJob>,
    ) -> bool {
        if self.should_try_another_node(forecast, &new_job, &jobs) {
            return true;
        }
        // `is_safe` expects the new job at the end of the list.
        jobs.push(new_job);
        self.fits_downlink(forecast, &new_job) && self.fits_upload_limit(&new_job) && forecast.is_safe(&jobs, load)
    }

    /// Whether the job's response would queue only briefly. Some queueing is allowed, so that new jobs can upload while
    /// earlier ones download.
    fn fits_downlink(&self, forecast: &Forecast, job: &RemainingJob) -> bool {
        self.download_wait(forecast, job) <= self.max_download_wait()
    }

    /// Returns the oldest job that has enough time left, or else the one with the most time to spare.
    ///
    /// Under overload, a job needs a wide margin. Each would otherwise start at the last moment, and any error would
    /// waste it. Without overload, that margin would let newer jobs overtake an old one until it expires.
    fn choose_on_full_link<K>(
        &self,
        forecast: &Forecast,
        load: LinkLoad,
        waiting: impl Iterator<Item = (K, RemainingJob)>,
    ) -> Option<(K, RemainingJob)> {
        let mut best = None;
        let mut best_slack = 0.0;
        for (key, job) in waiting {
            let time_alone = forecast.alone(&job).completion;
            let time_with_waits = time_alone + self.queue_time() + self.max_download_wait();
            let time_needed = match load {
                LinkLoad::Servable => time_alone,
                // Sharing the link may double the time.
                LinkLoad::Overloaded => 2.0 * SAFETY_FACTOR * time_with_waits,
            };
            let time_left = job.limits.completion;
            if time_left >= time_needed {
                return Some((key, job));
            }
            let slack = time_left - time_alone;
            if best.is_none() || slack > best_slack {
                best = Some((key, job));
                best_slack = slack;
            }
        }
        best
    }

    /// Whether to start a job although neither it nor any running job could meet its deadline at the measured rate.
    /// That rate may be due to one node's slow link, and trying another node cannot make things worse.
    fn should_try_another_node(&self, forecast: &Forecast, job: &RemainingJob, running: &[RemainingJob]) -> bool {
        let deadline = self.request_deadline.as_secs_f64();
        let has_deadline = job.limits.completion < NO_TIME_LIMIT;
        let would_fail = has_deadline && forecast.alone(job).completion > deadline;
        self.is_size_used_up() && would_fail && running.iter().all(|other| self.is_hopeless(forecast, other))
    }

    /// Whether a job would need over twice its remaining time even if it had the link to itself.
    fn is_hopeless(&self, forecast: &Forecast, job: &RemainingJob) -> bool {
        const GRACE_SECONDS: f64 = 1.0;
        let time_left = self.request_deadline.as_secs_f64().min(job.limits.completion + GRACE_SECONDS);
        forecast.alone(job).completion > 2.0 * time_left
    }

    /// Whether an upload beside the running ones would safely meet the node's time limit, whose rejection is final.
    fn fits_upload_limit(&self, job: &RemainingJob) -> bool {
        if self.uploads() == 0 {
            return true;
        }
        let Some(rate) = self.up.rate() else { return false };
        // If all uploads share one link, this one ends once that link has carried these bytes.
        let shared_link_bytes = self.bytes_carried_during_upload(job);

        // The total rate may instead come from several nodes' links. In the worst case, this upload shares one of them
        // with a second upload. That link has only `rate / parallelism`, so the pair takes:
        //
        //     pair_bytes / (rate / parallelism) = (pair_bytes × parallelism) / rate
        let pair_bytes = shared_link_bytes.min(2.0 * job.amounts[UPLOAD]);
        let scaled_pair_bytes = pair_bytes * self.up.parallelism();

        let cautious_seconds = SAFETY_FACTOR * shared_link_bytes.max(scaled_pair_bytes) / rate;
        cautious_seconds <= job.limits.upload
    }

    /// The predicted time for the response to an upload of this size.
    pub fn download_time(&self, bytes: u64) -> Duration {
        let Some(capacity) = self.down.capacity(MIN_EXPECTED_CONNECTIONS) else { return Duration::ZERO };
        let seconds = bytes as f64 * self.response_ratio() / capacity.rate;
        Duration::try_from_secs_f64(seconds).unwrap_or_default()
    }

    /// The expected size of a response relative to its upload. Both sums are padded, which keeps the ratio near 1 after
    /// very small uploads, since those say little about other responses.
    pub fn response_ratio(&self) -> f64 {
        (self.recent_jobs.downloaded + MIN_WINDOW) / (self.recent_jobs.uploaded + MIN_WINDOW)
    }

    /// The seconds of upload that the window holds, so that the link stays busy until the next upload starts.
    fn horizon(&self) -> f64 {
        // It takes three round trips to learn of an upload's progress, place the next job and start it.
        let refill_time = HANDSHAKE_ROUND_TRIPS * (self.round_trip + JITTER);
        // A response may queue for two horizons (`max_download_wait`). That wait must neither look like a stall nor
        // take over a quarter of a time limit, which caps the horizon.
        let time_limit = self.request_deadline.min(self.upload_time_limit);
        let max_wait = STALL_TIMEOUT.min(time_limit / 4);
        let max_horizon = max_wait / 2;
        refill_time.min(max_horizon).as_secs_f64()
    }

    /// The seconds for which a job's response may queue behind other responses.
    fn max_download_wait(&self) -> f64 {
        2.0 * self.horizon()
    }

    /// The bytes that the running uploads may have left to send.
    fn size(&self) -> f64 {
        let bytes_per_horizon = self.up.rate().unwrap_or(0.0) * self.horizon();
        let growth_limit = MAX_GROWTH * self.up.recent_bytes();
        let measured_size = bytes_per_horizon.min(growth_limit);
        measured_size.max(MIN_WINDOW)
    }

    fn uploads(&self) -> i64 {
        self.up.transfers + self.reserved_uploads
    }

    fn backlog(&self) -> f64 {
        (self.up.backlog + self.reserved_bytes) as f64
    }

    /// Includes the responses that have not started.
    fn download_backlog(&self) -> f64 {
        self.down.backlog as f64 + self.awaited_bytes as f64 * self.response_ratio()
    }

    /// The number of transfers that may run, however large they are.
    fn width(&self, direction: &Direction) -> f64 {
        if self.is_limited_by_loss() {
            return self.width_under_loss(direction);
        }
        if self.has_queue {
            // The link is full, so the width stops at the parallelism instead of doubling it. But each node may have a
            // link of its own, so that cap is never below one connection per node.
            let possible_links = self.live_nodes.max(2) as f64;
            let useful_connections = direction.parallelism().round().max(possible_links);
            return direction.width().min(useful_connections);
        }
        direction.width()
    }

    /// The width on a lossy link. Rates under loss are noisy, so this width is based on the peak parallelism.
    fn width_under_loss(&self, direction: &Direction) -> f64 {
        if self.has_queue {
            return 2.0 * direction.peak_parallelism.max(1.0);
        }
        // The uplink is measured first, so its parallelism also serves as a minimum for the downlink.
        let measured_parallelism = self.up.peak_parallelism.max(direction.peak_parallelism);
        // A connection is twice as fast until its first losses, which inflates the best rate of one connection. The
        // measured parallelism is therefore only half of the real one, and the usual factor of two becomes four.
        4.0 * measured_parallelism
    }

    /// Whether packet loss slows each connection, so that more of them raise the rate.
    fn is_limited_by_loss(&self) -> bool {
        // Despite loss, TCP sends one packet per round trip. If connections get less, the link is full.
        let bytes_per_round_trip = self.up.connection_rate() * self.round_trip.as_secs_f64();
        let has_spare_capacity = bytes_per_round_trip >= PACKET_BYTES;
        let have_more_connections_helped = self.up.peak_parallelism >= MIN_GAIN;
        self.has_loss && has_spare_capacity && have_more_connections_helped
    }

    fn mean_per_job(&self, sum: f64) -> f64 {
        sum / self.recent_jobs.count.max(1.0)
    }

    /// Returns the capacities for predicting jobs, or `None` if the uplink has not been measured.
    ///
    /// Workers count as unlimited, because a node itself rejects a job that would wait for too long.
    fn forecast(&self) -> Option<Forecast> {
        let up = self.up.capacity(MIN_EXPECTED_CONNECTIONS)?;
        // Downloads follow the uploads, so they are measured later. Until then, expect them to behave like uploads.
        let down = self.down.capacity(up.connections).unwrap_or(up);
        Some(Forecast { capacities: [up, Capacity::UNLIMITED_WORKERS, down] })
    }

    fn unstarted_job(&self, now: MonotonicTime, demand: Demand) -> RemainingJob {
        self.remaining_job(
            now,
            Running { demand, started_at: now, upload_bytes_left: demand.bytes, download_bytes_left: None },
        )
    }

    /// Converts a transfer to the forecast's terms: what is left of its upload, work and download, and of its time
    /// limits.
    fn remaining_job(&self, now: MonotonicTime, running: Running) -> RemainingJob {
        let Running { demand, started_at, upload_bytes_left, download_bytes_left } = running;
        let response_bytes = if demand.has_download { demand.bytes as f64 * self.response_ratio() } else { 0.0 };
        // The amounts are the bytes to upload, the seconds of work, and the bytes to download.
        let amounts = match download_bytes_left {
            Some(bytes) => [0.0, 0.0, bytes as f64],
            None => [upload_bytes_left as f64, self.mean_per_job(self.recent_jobs.work_seconds), response_bytes],
        };
        let upload_deadline = (upload_bytes_left > 0).then_some(started_at + self.upload_time_limit);
        let limits = EndTimes {
            upload: self.seconds_left(now, upload_deadline),
            completion: self.seconds_left(now, demand.deadline),
        };
        RemainingJob { amounts, limits }
    }

    /// The seconds until a deadline, minus one round trip.
    fn seconds_left(&self, now: MonotonicTime, deadline: Option<MonotonicTime>) -> f64 {
        match deadline {
            Some(deadline) => deadline.since(now).saturating_sub(self.round_trip).as_secs_f64(),
            None => NO_TIME_LIMIT,
        }
    }

    /// The bytes that the link carries while a new job uploads.
    fn bytes_carried_during_upload(&self, job: &RemainingJob) -> f64 {
        let own_bytes = job.amounts[UPLOAD];
        // Uploads share the link equally, so each running one sends at most as much as the new one in that time.
        let other_bytes = self.backlog().min(own_bytes * self.uploads() as f64);
        own_bytes + other_bytes
    }

    /// The seconds by which earlier responses would delay the response of a new job. The result is negative if the
    /// downlink has capacity to spare.
    fn download_wait(&self, forecast: &Forecast, job: &RemainingJob) -> f64 {
        if self.down.rate().is_none() {
            return 0.0;
        }
        let down = forecast.capacities[DOWNLOAD];
        let response_bytes = job.amounts[DOWNLOAD];

        // Predict how much of the earlier responses is left when the new response is ready.
        let upload_time = self.bytes_carried_during_upload(job) / forecast.capacities[UPLOAD].rate;
        let ready_in = upload_time.max(forecast.alone(job).upload) + self.queue_time() + job.amounts[WORK];
        let backlog_when_ready = self.download_backlog() - down.rate * ready_in;

        // Downloads share the link equally, so each earlier response competes with at most the size of the new one.
        let earlier_responses = (self.down.transfers + self.awaited_jobs) as f64;
        let competing_bytes = backlog_when_ready.min(earlier_responses * response_bytes);

        // The responses that fit into the width beside the new one do not count as a delay.
        let width = self.width(&self.down).max(down.connections);
        let parallel_bytes = (width - 1.0) * response_bytes;
        (competing_bytes - parallel_bytes) / down.rate
    }
}
