//! The limits that all clients of a run share: its duration and shape, the requests in flight and the verification
//! sample. The *shape* says how the load is spread over time.
//!
//! A *timed run* has a `--duration` instead of a number of requests. In the open-loop model, where clients send on a
//! schedule, each request in flight holds one of a fixed number of *slots*.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_base::timer::sleep_precisely_until;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::load_shape::LoadShape;
use super::request_record::LoadRequestRecord;
use super::verification_workers::ResponseVerifyMode;

/// In the open-loop model, a request that falls this far behind schedule is dropped.
pub(crate) const MAX_SEND_DELAY: Duration = Duration::from_secs(30);
/// How long after the end of a timed run a client that is behind schedule may still send.
const LATE_SEND_WINDOW: Duration = Duration::from_secs(1);

/// Limits that apply to all clients of a run together.
#[derive(Debug)]
pub(crate) struct SharedClientLimits {
    /// The time after which no request is sent, in a timed run.
    duration: Option<Duration>,
    pub(super) shape: LoadShape,
    /// Whether the clients send the warm-up, which is recorded but not measured.
    pub(super) is_warm_up: bool,
    /// One permit per open-loop request in flight.
    slots: Arc<Semaphore>,
    /// Number of open-loop requests that found no free slot.
    delayed: AtomicU64,
    /// Number of responses selected for verification, if a timed run verifies a sample.
    sampled: Mutex<u64>,
}

impl SharedClientLimits {
    /// Stops sending after `duration`, if set, and allows `max_in_flight` requests in the open-loop model.
    pub(crate) fn new(duration: Option<Duration>, max_in_flight: usize, shape: LoadShape) -> Arc<Self> {
        Arc::new(SharedClientLimits {
            duration,
            shape,
            is_warm_up: false,
            slots: Arc::new(Semaphore::new(max_in_flight)),
            delayed: AtomicU64::new(0),
            sampled: Mutex::new(0),
        })
    }

    /// Returns the limits of the warm-up that precedes this load. Both use the same slots.
    pub(crate) fn for_warm_up(&self) -> Arc<SharedClientLimits> {
        // Inverting the seed's bits gives the warm-up different random arrivals than the measured load.
        let poisson_seed = self.shape.poisson_seed.map(|seed| !seed);
        Arc::new(SharedClientLimits {
            duration: Some(self.shape.warm_up_length),
            shape: LoadShape { warm_up_length: Duration::ZERO, poisson_seed, ..self.shape },
            is_warm_up: true,
            slots: self.slots.clone(),
            delayed: AtomicU64::new(0),
            sampled: Mutex::new(0),
        })
    }

    /// Caps `elapsed`, a time since the start of the load, at the duration of a timed run.
    pub(super) fn cap_at_duration(&self, elapsed: Duration) -> Duration {
        elapsed.min(self.duration.unwrap_or(Duration::MAX))
    }

    /// Returns the number of open-loop requests that were late or dropped because too many were in flight.
    pub fn delayed_requests(&self) -> u64 {
        self.delayed.load(Ordering::Relaxed)
    }

    pub(super) fn is_over(&self, elapsed: Duration) -> bool {
        self.duration.is_some_and(|duration| elapsed >= duration)
    }

    /// Waits until the request is `due`, and then for a slot. Returns `None` if the request is too late
    /// or a timed run is over.
    pub(super) async fn take_slot(
        &self,
        load_start: MonotonicTime,
        due: MonotonicTime,
    ) -> Option<OwnedSemaphorePermit> {
        if due.since(now()).is_zero() {
            // The request is already due, so sleeping would return without letting other tasks run.
            tokio::task::yield_now().await;
        } else {
            sleep_precisely_until(due).await;
        }

        let slot = self.wait_for_slot(load_start, due).await?;
        if now().since(due) > MAX_SEND_DELAY {
            return None;
        }
        let elapsed = now().since(load_start);
        let is_past_late_send_window = self.is_over(elapsed.saturating_sub(LATE_SEND_WINDOW));
        if is_past_late_send_window {
            return None;
        }
        Some(slot)
    }

    /// Takes a free slot, or else waits for one until the request is too late or a timed run ends.
    async fn wait_for_slot(&self, load_start: MonotonicTime, due: MonotonicTime) -> Option<OwnedSemaphorePermit> {
        if let Ok(slot) = self.slots.clone().try_acquire_owned() {
            return Some(slot);
        }
        self.delayed.fetch_add(1, Ordering::Relaxed);

        let mut deadline = due + MAX_SEND_DELAY;
        if let Some(duration) = self.duration {
            deadline = deadline.min(load_start + duration);
        }
        let time_left = deadline.since(now());
        if time_left.is_zero() {
            return None;
        }
        let acquired = tokio::time::timeout(time_left, self.slots.clone().acquire_owned()).await.ok()?;
        acquired.ok()
    }

    /// Decides whether to verify a response. A timed run does not know its `total` number of requests, so it spreads a
    /// sample over its duration instead. A selected response uses up a place in that sample, so call this method only
    /// once per response.
    pub(super) fn try_select_for_verification(
        &self,
        verify: ResponseVerifyMode,
        record: &LoadRequestRecord,
        total: u64,
    ) -> bool {
        if let ResponseVerifyMode::Sample(size) = verify
            && let Some(duration) = self.duration
        {
            let progress = record.finished.div_duration_f64(duration);
            let sample_size_by_now = (progress * size as f64).ceil() as u64;
            return self.try_add_to_sample(sample_size_by_now.min(size));
        }
        verify.includes(record.index, total)
    }

    /// Counts one more sampled response. Returns `false` instead if the sample already has `limit` responses.
    fn try_add_to_sample(&self, limit: u64) -> bool {
        let mut sampled = self.sampled.lock();
        if *sampled >= limit {
            return false;
        }
        *sampled += 1;
        true
    }
}
