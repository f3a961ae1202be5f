//! Admission control for image jobs: queue and memory limits, retry delays for rejected clients, and a response cache
//! that deduplicates retried requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::id::{Load, RequestId};
use image_cloud_base::time::Moment;

/// A completed job.
#[derive(Clone, Debug)]
pub struct Done {
    /// The output PNG.
    pub image: Bytes,
    /// Time from admission to completion.
    pub took: Duration,
}

/// Admission limits and load measurement settings.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Number of image workers.
    pub workers: u32,
    /// Maximum number of queued jobs per worker.
    pub waiting_per_worker: u32,
    /// Memory budget for images, in bytes. An input counts from admission until its job ends; a response counts while
    /// it is being sent.
    pub transfer_bytes: u64,
    /// Size of the response cache for retried requests, in bytes.
    pub repeat_bytes: u64,
    /// Load added to the real load, in jobs per worker, to simulate I/O.
    pub simulated_load: f64,
    /// Time constant of the smoothed load.
    pub smoothing: Duration,
}

/// A job rejection due to overload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy {
    /// How long to wait before the next attempt.
    pub retry_after: Duration,
    /// Human-readable name of the limit that was reached.
    pub bound: &'static str,
}

/// The admission decision for a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission<A> {
    /// The job was queued.
    Admitted,
    /// The same request is already in progress; wait for its response.
    InProgress,
    /// The same request has already completed; holds the cached response.
    Repeated(A),
    /// The node is overloaded; retry later.
    Busy(Busy),
}

/// Tracks and admits one node's jobs. `A` is the response type, which must be cheap to clone.
#[derive(Debug)]
pub struct Jobs<A> {
    settings: Settings,
    queued: u32,
    running: u32,
    reserved_bytes: u64,
    accepted: u64,
    done: u64,
    refused: u64,
    repeated: u64,
    smoothed: f64,
    smoothed_at: Moment,
    mean_job: Duration,
    in_progress: BTreeSet<RequestId>,
    answers: BTreeMap<RequestId, (A, u64)>,
    oldest_first: VecDeque<RequestId>,
    answer_bytes: u64,
}

/// Job counters for status reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Jobs currently queued.
    pub queued: u32,
    /// Jobs currently running.
    pub running: u32,
    /// Jobs accepted since startup.
    pub accepted: u64,
    /// Jobs completed since startup.
    pub done: u64,
    /// Jobs rejected since startup.
    pub refused: u64,
    /// Response cache hits since startup.
    pub repeated: u64,
}

impl<A: Clone> Jobs<A> {
    /// Creates a controller with no jobs.
    pub fn new(settings: Settings, now: Moment) -> Self {
        Jobs {
            smoothed: settings.simulated_load,
            settings,
            queued: 0,
            running: 0,
            reserved_bytes: 0,
            accepted: 0,
            done: 0,
            refused: 0,
            repeated: 0,
            smoothed_at: now,
            mean_job: Duration::from_millis(10),
            in_progress: BTreeSet::new(),
            answers: BTreeMap::new(),
            oldest_first: VecDeque::new(),
            answer_bytes: 0,
        }
    }

    /// Tries to admit a job with an image of `bytes` bytes. Each admitted job must end with exactly one call to
    /// [`Jobs::finish`].
    pub fn offer(&mut self, now: Moment, id: RequestId, bytes: u64) -> Admission<A> {
        if let Some((answer, _)) = self.answers.get(&id) {
            self.repeated += 1;
            return Admission::Repeated(answer.clone());
        }
        if self.in_progress.contains(&id) {
            return Admission::InProgress;
        }
        let limit = self.settings.workers * (1 + self.settings.waiting_per_worker);
        let full = self.queued + self.running >= limit;
        // A sole job is always admitted regardless of size. The per-image size limit is enforced elsewhere.
        let over = self.reserved_bytes > 0 && self.reserved_bytes + bytes > self.settings.transfer_bytes;
        if full || over {
            self.refused += 1;
            let bound = if full { "jobs waiting" } else { "memory for images" };
            return Admission::Busy(Busy { retry_after: self.drain_time(), bound });
        }
        self.observe(now);
        self.in_progress.insert(id);
        self.queued += 1;
        self.accepted += 1;
        self.reserved_bytes += bytes;
        Admission::Admitted
    }

    /// Records that a worker started a queued job.
    pub fn start(&mut self, now: Moment) {
        self.observe(now);
        self.queued = self.queued.saturating_sub(1);
        self.running += 1;
    }

    /// Ends an admitted job and releases its `bytes`. `phase` is the phase that the job reached. `answer` holds the
    /// response and its size in bytes, and is cached for retries.
    pub fn finish(&mut self, now: Moment, id: RequestId, bytes: u64, phase: Phase, answer: Option<(A, u64)>) {
        self.observe(now);
        self.in_progress.remove(&id);
        self.reserved_bytes = self.reserved_bytes.saturating_sub(bytes);
        match phase {
            Phase::Queued => self.queued = self.queued.saturating_sub(1),
            Phase::Running { took } => {
                self.running = self.running.saturating_sub(1);
                self.mean_job = (self.mean_job * 15 + took) / 16;
            }
        }
        if let Some((answer, size)) = answer {
            self.done += 1;
            self.keep(id, answer, size);
        }
    }

    /// Reserves memory for a response that is being sent. Never fails, because the job was already admitted, but the
    /// reservation limits new admissions.
    pub fn begin_sending(&mut self, bytes: u64) {
        self.reserved_bytes += bytes;
    }

    /// Releases a response's memory after it was sent or the client disconnected.
    pub fn end_sending(&mut self, bytes: u64) {
        self.reserved_bytes = self.reserved_bytes.saturating_sub(bytes);
    }

    /// The instantaneous load, in jobs per worker.
    pub fn pressure(&self) -> Load {
        Load::from(self.instant_load())
    }

    /// The smoothed load, in jobs per worker.
    pub fn load(&mut self, now: Moment) -> Load {
        self.observe(now);
        Load::from(self.smoothed)
    }

    pub fn counters(&self) -> Counters {
        Counters {
            queued: self.queued,
            running: self.running,
            accepted: self.accepted,
            done: self.done,
            refused: self.refused,
            repeated: self.repeated,
        }
    }

    fn instant_load(&self) -> f64 {
        f64::from(self.queued + self.running) / f64::from(self.settings.workers.max(1)) + self.settings.simulated_load
    }

    /// Updates the moving average, weighting the instantaneous load by the time since the last update.
    fn observe(&mut self, now: Moment) {
        let elapsed = now.since(self.smoothed_at).as_secs_f64();
        let weight = 1.0 - (-elapsed / self.settings.smoothing.as_secs_f64().max(1e-6)).exp();
        self.smoothed += (self.instant_load() - self.smoothed) * weight;
        self.smoothed_at = now;
    }

    /// Retry delay for a rejected client: half the estimated time to drain the current jobs, clamped to between 10 ms
    /// and 1 s.
    fn drain_time(&self) -> Duration {
        let waiting = self.mean_job * (self.queued + self.running) / self.settings.workers.max(1);
        (waiting / 2).clamp(Duration::from_millis(10), Duration::from_secs(1))
    }

    fn keep(&mut self, id: RequestId, answer: A, size: u64) {
        if size > self.settings.repeat_bytes {
            return;
        }
        self.answers.insert(id, (answer, size));
        self.oldest_first.push_back(id);
        self.answer_bytes += size;
        while self.answer_bytes > self.settings.repeat_bytes {
            let Some(oldest) = self.oldest_first.pop_front() else { break };
            if let Some((_, size)) = self.answers.remove(&oldest) {
                self.answer_bytes -= size;
            }
        }
    }
}

/// The phase that an admitted job was in when it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Never started, because the client disconnected or the upload failed.
    Queued,
    /// Started by a worker.
    Running {
        /// Processing time on the worker.
        took: Duration,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jobs() -> Jobs<&'static str> {
        let settings = Settings {
            workers: 2,
            waiting_per_worker: 1,
            transfer_bytes: 1000,
            repeat_bytes: 100,
            simulated_load: 0.0,
            smoothing: Duration::from_millis(500),
        };
        Jobs::new(settings, Moment(0))
    }

    fn id(number: u8) -> RequestId {
        RequestId([number; 16])
    }

    const RUNNING: Phase = Phase::Running { took: Duration::from_millis(10) };

    #[test]
    fn a_job_over_the_limit_is_refused_at_once_and_counted() {
        let mut jobs = jobs();
        for number in 0..4 {
            assert_eq!(jobs.offer(Moment(0), id(number), 10), Admission::Admitted);
        }
        let Admission::Busy(busy) = jobs.offer(Moment(0), id(9), 10) else { panic!("a fifth job was admitted") };
        assert!(busy.retry_after >= Duration::from_millis(10) && busy.bound == "jobs waiting");
        jobs.finish(Moment(1), id(0), 10, Phase::Queued, None);
        assert_eq!(jobs.offer(Moment(1), id(9), 10), Admission::Admitted);
        assert_eq!(jobs.counters().refused, 1);
    }

    #[test]
    fn memory_is_reserved_at_admission_but_a_single_job_always_fits() {
        let mut jobs = jobs();
        assert_eq!(jobs.offer(Moment(0), id(1), 5000), Admission::Admitted);
        assert!(matches!(jobs.offer(Moment(0), id(2), 1), Admission::Busy(Busy { bound: "memory for images", .. })));
        jobs.finish(Moment(1), id(1), 5000, Phase::Queued, None);
        assert_eq!(jobs.offer(Moment(1), id(2), 1), Admission::Admitted);
    }

    #[test]
    fn an_answer_counts_until_it_is_sent() {
        let mut jobs = jobs();
        jobs.begin_sending(1000);
        assert!(matches!(jobs.offer(Moment(0), id(1), 1), Admission::Busy(Busy { bound: "memory for images", .. })));
        jobs.end_sending(1000);
        assert_eq!(jobs.offer(Moment(1), id(1), 1), Admission::Admitted);
    }

    #[test]
    fn a_repeated_id_gets_the_same_answer_and_no_second_job() {
        let mut jobs = jobs();
        assert_eq!(jobs.offer(Moment(0), id(1), 1), Admission::Admitted);
        assert_eq!(jobs.offer(Moment(0), id(1), 1), Admission::InProgress);
        jobs.start(Moment(1));
        jobs.finish(Moment(2), id(1), 1, RUNNING, Some(("first", 60)));
        assert_eq!(jobs.offer(Moment(3), id(1), 1), Admission::Repeated("first"));
        assert_eq!(jobs.counters().done, 1);
    }

    #[test]
    fn the_oldest_answers_are_dropped_first() {
        let mut jobs = jobs();
        for number in 1..=2 {
            jobs.offer(Moment(0), id(number), 1);
            jobs.start(Moment(0));
            jobs.finish(Moment(0), id(number), 1, RUNNING, Some(("kept", 60)));
        }
        assert_eq!(jobs.offer(Moment(1), id(1), 1), Admission::Admitted);
        assert_eq!(jobs.offer(Moment(1), id(2), 1), Admission::Repeated("kept"));
    }

    #[test]
    fn the_load_is_jobs_per_worker_smoothed_over_half_a_second() {
        let mut jobs = jobs();
        jobs.offer(Moment(0), id(1), 1);
        jobs.start(Moment(0));
        assert_eq!(jobs.pressure().to_string(), "0.50");
        assert_eq!(jobs.load(Moment(0)).to_string(), "0.00");
        assert_eq!(jobs.load(Moment::from_millis(500)).to_string(), "0.32");
        assert_eq!(jobs.load(Moment::from_millis(10_000)).to_string(), "0.50");
    }
}
