//! The simulation's clock.

use image_cloud_base::time::MonotonicTime;
use openraft::Instant;
use openraft_rt_sim::SimInstant;

/// Returns the current virtual time.
pub fn now() -> MonotonicTime {
    MonotonicTime(SimInstant::now().elapsed_since_start().as_micros() as u64)
}
