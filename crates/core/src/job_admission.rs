//! Admission control for image jobs: queue and memory limits, retry delays for rejected clients, and a response cache
//! that deduplicates retried requests.
//!
//! The controller also smooths the job term of the [`load_formula`], because it sees every change in the number of jobs.
//! Here, the *pressure* is that term plus the simulated load, and the *load* is the moving average of the pressure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use image_cloud_load::load_formula;
use image_cloud_protocol::id::{NodeLoad, RequestId};
use image_cloud_protocol::time::MonotonicTime;

/// The mean job time that is assumed at startup.
const INITIAL_JOB_TIME: Duration = Duration::from_millis(10);

/// The moving average of the job time spans about this many jobs.
const JOB_TIME_WINDOW: u32 = 16;

/// Lower bound of the load's time constant, which avoids a division by zero.
const MIN_SMOOTHING_SECS: f64 = 1e-6;

/// A completed job.
#[derive(Clone, Debug)]
pub struct CompletedJob {
    /// The output PNG.
    pub image: Bytes,
    /// Time from admission to completion.
    pub took: Duration,
}

/// Admission limits and load measurement settings.
#[derive(Clone, Debug, PartialEq)]
pub struct JobAdmissionSettings {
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
    /// Time constant of the load's moving average.
    pub smoothing: Duration,
}

/// A job rejection due to overload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverloadRejection {
    /// How long to wait before the next attempt.
    pub retry_after: Duration,
    /// Human-readable name of the limit that was reached.
    pub bound: &'static str,
}

/// The admission decision for a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobAdmissionDecision<A> {
    /// The job was queued.
    Admitted,
    /// The same request is already in progress; wait for its response.
    InProgress,
    /// The same request has already completed; holds the cached response.
    Repeated(A),
    /// The node is overloaded; retry later.
    Busy(OverloadRejection),
}

/// Tracks and admits one node's jobs. `A` is the response type, which must be cheap to clone.
#[derive(Debug)]
pub struct AdmissionController<A> {
    settings: JobAdmissionSettings,
    counters: JobCounters,
    /// The part of the memory budget (`transfer_bytes`) that is in use.
    reserved_bytes: u64,
    load: f64,
    load_updated_at: MonotonicTime,
    mean_job_time: Duration,
    in_progress: BTreeSet<RequestId>,
    /// The responses of completed jobs.
    cache: BTreeMap<RequestId, CachedResponse<A>>,
    /// The keys of `cache`, oldest first.
    eviction_queue: VecDeque<RequestId>,
    cached_bytes: u64,
}

#[derive(Debug)]
struct CachedResponse<A> {
    response: A,
    bytes: u64,
}

/// Job counters for status reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobCounters {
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

impl<A: Clone> AdmissionController<A> {
    /// Creates a controller with no jobs.
    pub fn new(settings: JobAdmissionSettings, now: MonotonicTime) -> Self {
        let idle_load = load_formula::job_load(0, settings.workers) + settings.simulated_load;
        AdmissionController {
            load: idle_load,
            settings,
            counters: JobCounters::default(),
            reserved_bytes: 0,
            load_updated_at: now,
            mean_job_time: INITIAL_JOB_TIME,
            in_progress: BTreeSet::new(),
            cache: BTreeMap::new(),
            eviction_queue: VecDeque::new(),
            cached_bytes: 0,
        }
    }

    /// Tries to admit a job with an image of `bytes` bytes. Each admitted job must end with exactly one call to
    /// [`AdmissionController::finish`].
    pub fn try_admit(&mut self, now: MonotonicTime, id: RequestId, bytes: u64) -> JobAdmissionDecision<A> {
        if let Some(cached) = self.cache.get(&id) {
            self.counters.repeated += 1;
            return JobAdmissionDecision::Repeated(cached.response.clone());
        }
        if self.in_progress.contains(&id) {
            return JobAdmissionDecision::InProgress;
        }
        // Each worker has one running job in addition to its waiting ones.
        let max_jobs = self.settings.workers * (1 + self.settings.waiting_per_worker);
        let is_queue_full = self.unfinished_jobs() >= max_jobs;
        // While no memory is reserved, a job of any size fits. The per-image size limit is enforced elsewhere.
        let is_over_memory_limit =
            self.reserved_bytes > 0 && self.reserved_bytes + bytes > self.settings.transfer_bytes;
        if is_queue_full || is_over_memory_limit {
            let bound = if is_queue_full { "jobs waiting" } else { "memory for images" };
            let retry_after = self.record_rejection();
            return JobAdmissionDecision::Busy(OverloadRejection { retry_after, bound });
        }
        self.update_load(now);
        self.in_progress.insert(id);
        self.counters.queued += 1;
        self.counters.accepted += 1;
        self.reserved_bytes += bytes;
        JobAdmissionDecision::Admitted
    }

    /// Returns how much memory must be released before an image of `bytes` bytes fits.
    pub fn missing_bytes(&self, bytes: u64) -> u64 {
        let excess = (self.reserved_bytes + bytes).saturating_sub(self.settings.transfer_bytes);
        // Releasing everything is always enough, because a job of any size is admitted then.
        excess.min(self.reserved_bytes)
    }

    /// Counts a rejected job, and returns how long its client should wait before the next attempt.
    pub fn record_rejection(&mut self) -> Duration {
        self.counters.refused += 1;
        self.retry_delay()
    }

    /// Records that a worker started a queued job.
    pub fn start(&mut self, now: MonotonicTime) {
        self.update_load(now);
        self.counters.queued = self.counters.queued.saturating_sub(1);
        self.counters.running += 1;
    }

    /// Ends an admitted job and releases its `bytes`. `phase` is the phase that the job reached. `response` holds the
    /// response and its size in bytes, and is cached for retries.
    pub fn finish(
        &mut self,
        now: MonotonicTime,
        id: RequestId,
        bytes: u64,
        phase: JobPhase,
        response: Option<(A, u64)>,
    ) {
        self.update_load(now);
        self.in_progress.remove(&id);
        self.reserved_bytes = self.reserved_bytes.saturating_sub(bytes);
        match phase {
            JobPhase::Queued => self.counters.queued = self.counters.queued.saturating_sub(1),
            JobPhase::Running { took } => {
                self.counters.running = self.counters.running.saturating_sub(1);
                self.mean_job_time = (self.mean_job_time * (JOB_TIME_WINDOW - 1) + took) / JOB_TIME_WINDOW;
            }
        }
        if let Some((response, response_bytes)) = response {
            self.counters.done += 1;
            self.cache_response(id, response, response_bytes);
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

    /// Updates and returns the moving average of the pressure.
    pub fn load(&mut self, now: MonotonicTime) -> NodeLoad {
        self.update_load(now);
        NodeLoad::from(self.load)
    }

    pub fn counters(&self) -> JobCounters {
        self.counters
    }

    fn unfinished_jobs(&self) -> u32 {
        self.counters.queued + self.counters.running
    }

    /// Returns the current number of jobs per worker, including the simulated load.
    fn pressure(&self) -> f64 {
        let job_load = load_formula::job_load(self.unfinished_jobs(), self.settings.workers);
        job_load + self.settings.simulated_load
    }

    /// Moves the load toward the pressure, by 63% (1 - 1/e) of the difference per time constant. Call it before the
    /// number of jobs changes, so that the elapsed time counts at the old pressure.
    fn update_load(&mut self, now: MonotonicTime) {
        let elapsed = now.since(self.load_updated_at).as_secs_f64();
        let time_constant = self.settings.smoothing.as_secs_f64().max(MIN_SMOOTHING_SECS);
        let weight = 1.0 - (-elapsed / time_constant).exp();
        self.load += (self.pressure() - self.load) * weight;
        self.load_updated_at = now;
    }

    /// Retry delay for a rejected client: half the estimated time to drain the current jobs, clamped to between 10 ms
    /// and 1 s.
    fn retry_delay(&self) -> Duration {
        let drain_time = self.mean_job_time * self.unfinished_jobs() / self.settings.workers.max(1);
        (drain_time / 2).clamp(Duration::from_millis(10), Duration::from_secs(1))
    }

    /// Caches a response, and evicts the oldest ones until the cache fits into `repeat_bytes`.
    fn cache_response(&mut self, id: RequestId, response: A, response_bytes: u64) {
        if response_bytes > self.settings.repeat_bytes {
            return;
        }
        self.cache.insert(id, CachedResponse { response, bytes: response_bytes });
        self.eviction_queue.push_back(id);
        self.cached_bytes += response_bytes;
        while self.cached_bytes > self.settings.repeat_bytes {
            let Some(oldest) = self.eviction_queue.pop_front() else { break };
            if let Some(evicted) = self.cache.remove(&oldest) {
                self.cached_bytes -= evicted.bytes;
            }
        }
    }
}

/// The phase that an admitted job was in when it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobPhase {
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

    fn controller() -> AdmissionController<&'static str> {
        let settings = JobAdmissionSettings {
            workers: 2,
            waiting_per_worker: 1,
            transfer_bytes: 1000,
            repeat_bytes: 100,
            simulated_load: 0.0,
            smoothing: Duration::from_millis(500),
        };
        AdmissionController::new(settings, MonotonicTime(0))
    }

    fn id(number: u8) -> RequestId {
        RequestId([number; 16])
    }

    const RUNNING: JobPhase = JobPhase::Running { took: Duration::from_millis(10) };

    #[test]
    fn job_over_limit_is_rejected_and_counted() {
        let mut jobs = controller();
        for number in 0..4 {
            assert_eq!(jobs.try_admit(MonotonicTime(0), id(number), 10), JobAdmissionDecision::Admitted);
        }
        let JobAdmissionDecision::Busy(busy) = jobs.try_admit(MonotonicTime(0), id(9), 10) else {
            panic!("a fifth job was admitted")
        };
        assert!(busy.retry_after >= Duration::from_millis(10) && busy.bound == "jobs waiting");
        jobs.finish(MonotonicTime(1), id(0), 10, JobPhase::Queued, None);
        assert_eq!(jobs.try_admit(MonotonicTime(1), id(9), 10), JobAdmissionDecision::Admitted);
        assert_eq!(jobs.counters().refused, 1);
    }

    #[test]
    fn memory_is_reserved_at_admission_but_a_single_job_always_fits() {
        let mut jobs = controller();
        assert_eq!(jobs.try_admit(MonotonicTime(0), id(1), 5000), JobAdmissionDecision::Admitted);
        assert!(matches!(
            jobs.try_admit(MonotonicTime(0), id(2), 1),
            JobAdmissionDecision::Busy(OverloadRejection { bound: "memory for images", .. })
        ));
        jobs.finish(MonotonicTime(1), id(1), 5000, JobPhase::Queued, None);
        assert_eq!(jobs.try_admit(MonotonicTime(1), id(2), 1), JobAdmissionDecision::Admitted);
    }

    #[test]
    fn response_holds_memory_until_sent() {
        let mut jobs = controller();
        jobs.begin_sending(1000);
        assert!(matches!(
            jobs.try_admit(MonotonicTime(0), id(1), 1),
            JobAdmissionDecision::Busy(OverloadRejection { bound: "memory for images", .. })
        ));
        jobs.end_sending(1000);
        assert_eq!(jobs.try_admit(MonotonicTime(1), id(1), 1), JobAdmissionDecision::Admitted);
    }

    #[test]
    fn duplicate_request_gets_cached_response() {
        let mut jobs = controller();
        assert_eq!(jobs.try_admit(MonotonicTime(0), id(1), 1), JobAdmissionDecision::Admitted);
        assert_eq!(jobs.try_admit(MonotonicTime(0), id(1), 1), JobAdmissionDecision::InProgress);
        jobs.start(MonotonicTime(1));
        jobs.finish(MonotonicTime(2), id(1), 1, RUNNING, Some(("first", 60)));
        assert_eq!(jobs.try_admit(MonotonicTime(3), id(1), 1), JobAdmissionDecision::Repeated("first"));
        assert_eq!(jobs.counters().done, 1);
    }

    #[test]
    fn oldest_responses_are_evicted_first() {
        let mut jobs = controller();
        for number in 1..=2 {
            jobs.try_admit(MonotonicTime(0), id(number), 1);
            jobs.start(MonotonicTime(0));
            jobs.finish(MonotonicTime(0), id(number), 1, RUNNING, Some(("kept", 60)));
        }
        assert_eq!(jobs.try_admit(MonotonicTime(1), id(1), 1), JobAdmissionDecision::Admitted);
        assert_eq!(jobs.try_admit(MonotonicTime(1), id(2), 1), JobAdmissionDecision::Repeated("kept"));
    }

    #[test]
    fn load_is_smoothed_jobs_per_worker() {
        let mut jobs = controller();
        jobs.try_admit(MonotonicTime(0), id(1), 1);
        jobs.start(MonotonicTime(0));
        assert_eq!(jobs.pressure(), 0.5);
        assert_eq!(jobs.load(MonotonicTime(0)).to_string(), "0.00");
        assert_eq!(jobs.load(MonotonicTime::from_millis(500)).to_string(), "0.32");
        assert_eq!(jobs.load(MonotonicTime::from_millis(10_000)).to_string(), "0.50");
    }

    #[test]
    fn queue_and_cache_have_their_full_capacity_after_evictions() {
        let mut jobs = controller();
        let now = MonotonicTime(0);
        // Each batch exactly fills the queue, the memory budget and the cache.
        for batch in [[1, 2, 3, 4], [5, 6, 7, 8], [1, 2, 3, 4]] {
            for number in batch {
                assert_eq!(jobs.try_admit(now, id(number), 250), JobAdmissionDecision::Admitted);
            }
            for number in batch {
                jobs.start(now);
                jobs.finish(now, id(number), 250, RUNNING, Some(("cached", 25)));
            }
            for number in batch {
                assert_eq!(jobs.try_admit(now, id(number), 250), JobAdmissionDecision::Repeated("cached"));
            }
        }
    }

    #[test]
    fn retry_delay_is_half_the_time_to_drain_the_queue() {
        let now = MonotonicTime(0);
        // A job of 810 ms raises the mean from 10 to 60 ms, so two workers need 90 ms for the other three.
        for (took_ms, delay_ms) in [(0, 10), (810, 45), (60_000, 1000)] {
            let mut jobs = controller();
            for number in 1..=4 {
                jobs.try_admit(now, id(number), 1);
            }
            jobs.start(now);
            jobs.finish(now, id(1), 1, JobPhase::Running { took: Duration::from_millis(took_ms) }, None);
            assert_eq!(jobs.record_rejection(), Duration::from_millis(delay_ms));
        }
    }

    #[test]
    fn missing_memory_is_the_excess_but_at_most_what_is_reserved() {
        let mut jobs = controller();
        jobs.try_admit(MonotonicTime(0), id(1), 400);
        jobs.begin_sending(300);
        assert_eq!([300, 450, 5000].map(|bytes| jobs.missing_bytes(bytes)), [0, 150, 700]);
    }

    #[test]
    fn oversized_response_is_counted_but_evicts_nothing() {
        let mut jobs = controller();
        let now = MonotonicTime(0);
        for (number, response) in [(1, Some(("small", 60))), (2, Some(("large", 101))), (3, None)] {
            jobs.try_admit(now, id(number), 1);
            jobs.start(now);
            jobs.finish(now, id(number), 1, RUNNING, response);
        }
        for _ in 0..4 {
            assert_eq!(jobs.try_admit(now, id(1), 1), JobAdmissionDecision::Repeated("small"));
        }
        for number in 2..=5 {
            jobs.try_admit(now, id(number), 1);
        }
        jobs.start(now);
        let expected = JobCounters { queued: 3, running: 1, accepted: 7, done: 2, refused: 0, repeated: 4 };
        assert_eq!(jobs.counters(), expected);
    }
}
