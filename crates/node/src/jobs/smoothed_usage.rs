//! Turns measurements of a process into the moving averages that the load formula receives.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

/// Time constant of the averages. It is that of CPU starvation, so that all measured terms of a load react alike.
const SMOOTHING_WINDOW: Duration = Duration::from_secs(5);

const BYTES_PER_MIB: f64 = 1024.0 * 1024.0;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SmoothedUsage {
    pub cpu_cores: f64,
    pub memory_mib: f64,
    /// When the previous measurement was taken, and the total CPU time until then.
    previous: Option<(MonotonicTime, Duration)>,
}

impl SmoothedUsage {
    /// Adds a measurement. `cpu_time` is the total since the process started.
    pub fn record(&mut self, now: MonotonicTime, cpu_time: Duration, memory_bytes: u64) {
        let memory_mib = memory_bytes as f64 / BYTES_PER_MIB;
        let previous = self.previous.replace((now, cpu_time));
        let Some((previous_at, previous_cpu_time)) = previous else {
            self.memory_mib = memory_mib;
            return;
        };
        let elapsed = now.since(previous_at);
        if elapsed.is_zero() {
            return;
        }
        let cpu_cores = cpu_time.saturating_sub(previous_cpu_time).div_duration_f64(elapsed);
        let weight = 1.0 - f64::exp(-elapsed.div_duration_f64(SMOOTHING_WINDOW));
        self.cpu_cores += weight * (cpu_cores - self.cpu_cores);
        self.memory_mib += weight * (memory_mib - self.memory_mib);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn averages_approach_a_steady_usage_whenever_it_is_measured() {
        for seed in 0..100 {
            let mut rng = StdRng::seed_from_u64(seed);
            let cores = rng.random_range(0.0..8.0);
            let startup_cpu_time = Duration::from_secs(3);
            let mut usage = SmoothedUsage::default();
            usage.record(MonotonicTime(0), startup_cpu_time, 20 << 20);

            let mut elapsed = Duration::ZERO;
            for _ in 0..20 {
                elapsed += Duration::from_millis(*[0, 1, 999, 1_000, 1_400, 3_600_000].choose(&mut rng).unwrap());
                usage.record(MonotonicTime(0) + elapsed, startup_cpu_time + elapsed.mul_f64(cores), 120 << 20);
                let progress = 1.0 - f64::exp(-elapsed.as_secs_f64() / 5.0);
                assert!((usage.cpu_cores - progress * cores).abs() < 1e-6, "seed {seed}: {usage:?}");
                assert!((usage.memory_mib - 20.0 - progress * 100.0).abs() < 1e-6, "seed {seed}: {usage:?}");
            }
        }
    }
}
