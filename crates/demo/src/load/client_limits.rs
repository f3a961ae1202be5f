//! The limits that all clients of a run share: its duration and shape, the requests in flight and the verification
//! sample.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use image_cloud_base::time::{MonotonicTime, now};
use image_cloud_base::timer::sleep_precisely_until;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::load_shape::LoadShape;
use super::request_record::LoadRequestRecord;
use super::verification_workers::ResponseVerifyMode;

/// Open-loop limit on in-flight requests for a client without [`SharedClientLimits`].
pub const MAX_IN_FLIGHT_PER_CLIENT: usize = 8;
/// In the open-loop model, a request that falls this far behind schedule is dropped.
pub const MAX_SEND_DELAY: Duration = Duration::from_secs(30);
/// How long after the end of a timed run a client that is behind schedule may still send.
const LATE_SEND_WINDOW: Duration = Duration::from_secs(1);

/// Limits that apply to all clients of a run together.
#[derive(Debug)]
pub struct SharedClientLimits {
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
    sampled: AtomicU64,
}

impl SharedClientLimits {
    /// Stops sending after `duration`, if set, and allows `max_in_flight` requests in the open-loop model.
    pub fn new(duration: Option<Duration>, max_in_flight: usize) -> Arc<SharedClientLimits> {
        Self::with_shape(duration, max_in_flight, LoadShape::default())
    }

    pub(crate) fn with_shape(duration: Option<Duration>, max_in_flight: usize, shape: LoadShape) -> Arc<Self> {
        let (slots, delayed, sampled) = (Arc::new(Semaphore::new(max_in_flight)), 0.into(), 0.into());
        Arc::new(SharedClientLimits { duration, shape, is_warm_up: false, slots, delayed, sampled })
    }

    /// Returns the limits of the warm-up that precedes this load, and shares its slots.
    pub(crate) fn for_warm_up(&self) -> Arc<SharedClientLimits> {
        let poisson_seed = self.shape.poisson_seed.map(|seed| !seed);
        Arc::new(SharedClientLimits {
            duration: Some(self.shape.head_start),
            shape: LoadShape { head_start: Duration::ZERO, poisson_seed, ..self.shape },
            is_warm_up: true,
            slots: self.slots.clone(),
            delayed: 0.into(),
            sampled: 0.into(),
        })
    }

    /// Shortens a time since the start to the duration of a timed run.
    pub(super) fn clamp(&self, elapsed: Duration) -> Duration {
        elapsed.min(self.duration.unwrap_or(Duration::MAX))
    }

    /// Returns the number of open-loop requests that were late or dropped because too many were in flight.
    pub fn delayed_requests(&self) -> u64 {
        self.delayed.load(Ordering::Relaxed)
    }

    pub(super) fn is_over(&self, elapsed: Duration) -> bool {
        self.duration.is_some_and(|duration| elapsed >= duration)
    }

    /// Waits until `intended` and then for a slot. Returns `None` if the request is too late or a timed run is over.
    pub(super) async fn take_slot(
        &self,
        start: MonotonicTime,
        intended: MonotonicTime,
    ) -> Option<OwnedSemaphorePermit> {
        // A timer for a time that has passed would limit a client to one request per millisecond.
        match intended.since(now()) {
            Duration::ZERO => tokio::task::yield_now().await,
            _ => sleep_precisely_until(intended).await,
        }
        let slot = self.wait_for_slot(start, intended).await?;
        let is_too_late =
            now().since(intended) > MAX_SEND_DELAY || self.is_over(now().since(start).saturating_sub(LATE_SEND_WINDOW));
        (!is_too_late).then_some(slot)
    }

    async fn wait_for_slot(&self, start: MonotonicTime, intended: MonotonicTime) -> Option<OwnedSemaphorePermit> {
        if let Ok(slot) = self.slots.clone().try_acquire_owned() {
            return Some(slot);
        }
        self.delayed.fetch_add(1, Ordering::Relaxed);
        let too_late = intended + MAX_SEND_DELAY;
        let deadline = self.duration.map_or(too_late, |duration| too_late.min(start + duration));
        let time_left = Some(deadline.since(now())).filter(|time_left| !time_left.is_zero())?;
        tokio::time::timeout(time_left, self.slots.clone().acquire_owned()).await.ok()?.ok()
    }

    /// Returns whether to verify a response. A timed run does not know its number of requests, so it spreads a sample
    /// over its duration.
    pub(super) fn selects(&self, verify: ResponseVerifyMode, record: &LoadRequestRecord, total: u64) -> bool {
        let (ResponseVerifyMode::Sample(size), Some(duration)) = (verify, self.duration) else {
            return verify.includes(record.index, total);
        };
        let due = ((record.finished.div_duration_f64(duration) * size as f64).ceil() as u64).min(size);
        let take_one = |sampled: u64| (sampled < due).then_some(sampled + 1);
        self.sampled.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take_one).is_ok()
    }
}
