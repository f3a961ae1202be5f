//! The backlog and the measured rate of one direction of the client's link.
//!
//! One connection may not fill the link: packet loss limits each one, and each node may have a slow link of its own.
//! The *parallelism* says how many full-speed connections the link carries: the total rate divided by the best rate of
//! one connection. If one transfer gets 1 MB/s and four get 3 MB/s together, the parallelism is 3.
//!
//! The *width* is the number of transfers that may run. It is normally twice the parallelism, to test whether more
//! connections would help. The *plateau* is the parallelism beyond which they no longer do.
//!
//! To compare rates, each delivery is recorded under a *level*: level n stands for about 2^n concurrent transfers.

use super::forecast::Capacity;
use crate::api::client_core::health::TICK_INTERVAL;

/// A rate is averaged over this many seconds of transfer, which span ten reports of an upload's progress.
const AVERAGING_TIME: f64 = 2.0;

/// Measurements fade with this time constant, in seconds. After about half a minute, a measurement no longer counts, so
/// a width that did not help is then tested again.
const FADING_TIME: f64 = 20.0;

/// Doubling the connections must raise the rate by this factor to count as a gain.
pub const MIN_GAIN: f64 = 1.25;

/// The number of levels. The last one stands for 256 transfers, the default limit on jobs.
const LEVELS: usize = 9;

/// A measurement is *reliable* while it covers this many seconds of transfer after fading. A shorter one may only show
/// a burst, which even a slow link lets through quickly.
const MIN_MEASURED_TIME: f64 = 0.5;

/// A rate is computed over at least this many seconds, to avoid dividing by zero.
const MIN_RATE_SECONDS: f64 = 1e-6;

/// A point in time, on two clocks that count seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Mark {
    /// Real time.
    real_seconds: f64,
    /// One transfer's share of the link's time. With n transfers, this clock runs at 1/n of the real speed.
    link_seconds: f64,
}

/// A moving average of a rate, kept as sums in which older deliveries fade.
#[derive(Clone, Copy, Debug, Default)]
struct RateMeter {
    bytes: f64,
    /// The time for which the link was busy.
    link_seconds: f64,
    /// The sum of the times of all transfers. Two transfers that run together for one link second add two seconds.
    transfer_seconds: f64,
    /// The rate per connection when the meter was last reliable.
    connection_rate: f64,
}

impl RateMeter {
    fn record(&mut self, bytes: f64, link_seconds: f64, transfer_seconds: f64) {
        self.bytes += bytes;
        self.link_seconds += link_seconds;
        self.transfer_seconds += transfer_seconds;
        // Fade the sums to make room for the new delivery. If they covered `AVERAGING_TIME` before it, this weight
        // shrinks them back to exactly that time: 2 s plus a delivery of 0.5 s, times 1 / (1 + 0.5 / 2), is 2 s.
        let weight = 1.0 / (1.0 + link_seconds / AVERAGING_TIME);
        self.fade(weight);
        if self.is_reliable() {
            self.connection_rate = self.bytes / self.transfer_seconds;
        }
    }

    fn fade(&mut self, weight: f64) {
        self.bytes *= weight;
        self.link_seconds *= weight;
        self.transfer_seconds *= weight;
    }

    fn is_reliable(&self) -> bool {
        self.link_seconds >= MIN_MEASURED_TIME
    }

    /// The mean number of concurrent transfers.
    fn mean_concurrency(&self) -> f64 {
        (self.transfer_seconds / self.link_seconds).max(1.0)
    }
}

#[derive(Debug, Default)]
pub struct Direction {
    pub transfers: i64,
    /// The bytes that the running transfers have yet to deliver.
    pub backlog: i64,
    /// The current time.
    pub mark: Mark,
    all_levels: RateMeter,
    by_level: [RateMeter; LEVELS],
    parallelism: f64,
    width: f64,
    /// The highest parallelism of any level with a reliable measurement.
    pub peak_parallelism: f64,
    /// The time since the measurements last faded.
    seconds_since_fade: f64,
}

impl Direction {
    /// Counts transfers and their outstanding bytes. Negative numbers remove them.
    pub fn add(&mut self, transfers: i64, bytes: i64) {
        self.transfers += transfers;
        self.backlog += bytes;
        debug_assert!(self.transfers >= 0 && self.backlog >= 0, "a transfer removes only what it has added");
    }

    pub fn advance(&mut self, seconds: f64) {
        self.mark.real_seconds += seconds;
        self.mark.link_seconds += seconds / self.transfers.max(1) as f64;
        self.seconds_since_fade += seconds;
        if self.seconds_since_fade >= TICK_INTERVAL.as_secs_f64() {
            self.fade_meters();
            self.update_width();
        }
    }

    /// Records the bytes that one transfer has delivered since a mark.
    pub fn record_delivery(&mut self, bytes: u64, since: Mark) {
        let link_seconds = self.mark.link_seconds - since.link_seconds;
        let transfer_seconds = self.mark.real_seconds - since.real_seconds;
        // The ratio of the two clocks is the mean number of concurrent transfers since the mark.
        let transfers = if link_seconds > 0.0 { transfer_seconds / link_seconds } else { self.transfers as f64 };
        self.all_levels.record(bytes as f64, link_seconds, transfer_seconds);
        self.by_level[level_of(transfers)].record(bytes as f64, link_seconds, transfer_seconds);
    }

    fn fade_meters(&mut self) {
        let weight = (-self.seconds_since_fade / FADING_TIME).exp();
        self.seconds_since_fade = 0.0;
        self.all_levels.fade(weight);
        for meter in &mut self.by_level {
            meter.fade(weight);
        }
    }

    /// Sets the width to twice the parallelism, unless that many transfers have recently gained too little.
    fn update_width(&mut self) {
        let measured = self.parallelism_by_level();
        let current_level = level_of(self.transfers as f64);
        let estimate = parallelism_near(&measured, current_level);
        self.parallelism = if self.beats_single_transfer(estimate) { estimate } else { 1.0 };
        self.peak_parallelism = measured.into_iter().flatten().fold(1.0, f64::max);

        let doubled = (2.0 * estimate).round();
        self.width = match self.find_plateau(&measured, current_level) {
            None => doubled,
            // More transfers have helped up to the plateau, so stay just above it.
            Some(plateau) if self.beats_single_transfer(plateau) => {
                let just_above_plateau = (MIN_GAIN * plateau).ceil();
                doubled.min(just_above_plateau)
            }
            // More transfers have not clearly helped.
            Some(_) => 1.0,
        };
    }

    /// Returns each level's parallelism, or `None` for a level without a reliable measurement. A level's total rate is
    /// compared with the best connection rate at that level or a lower one.
    fn parallelism_by_level(&self) -> [Option<f64>; LEVELS] {
        let mut measured = [None; LEVELS];
        // Starting at one byte per second avoids dividing by zero.
        let mut best_connection_rate = 1.0_f64;
        for (level, meter) in self.by_level.iter().enumerate() {
            best_connection_rate = best_connection_rate.max(meter.connection_rate);
            if meter.is_reliable() {
                let total_rate = meter.bytes / meter.link_seconds;
                measured[level] = Some(total_rate / best_connection_rate);
            }
        }
        measured
    }

    /// Returns the parallelism at which more transfers stop helping, searching upward from the current level.
    fn find_plateau(&self, measured: &[Option<f64>; LEVELS], current_level: usize) -> Option<f64> {
        for level in current_level..LEVELS {
            let Some(parallelism) = measured[level] else { continue };
            // Half as many transfers could at best reach a parallelism of `transfers / 2`. The other half has helped
            // only if this level exceeds that by `MIN_GAIN`. For example, 8 transfers must reach 1.25 × 4 = 5.
            let transfers = self.by_level[level].mean_concurrency();
            let required = MIN_GAIN * transfers / 2.0;
            if parallelism < required {
                // Too many transfers can lower the rate, but the plateau is at least what has been reached on the way.
                let reached = parallelism_near(&measured[..=level], current_level);
                return Some(parallelism.max(reached));
            }
        }
        None
    }

    /// Whether a parallelism proves that several transfers are faster than one.
    ///
    /// If n transfers always ran together, each got 1/n of the total rate. The parallelism then comes out as n, even if
    /// one transfer could fill the link. It must therefore clearly exceed the fewest transfers that were measured.
    fn beats_single_transfer(&self, parallelism: f64) -> bool {
        let lowest_measured_level = self.by_level.iter().find(|meter| meter.connection_rate > 0.0);
        let fewest_transfers = lowest_measured_level.map_or(1.0, RateMeter::mean_concurrency);
        parallelism >= MIN_GAIN * fewest_transfers
    }

    /// The number of connections that the [`capacity`](Self::capacity) needs.
    pub fn parallelism(&self) -> f64 {
        self.parallelism.max(1.0)
    }

    /// The number of transfers that may run, however large they are. It doubles until that only adds delay.
    pub fn width(&self) -> f64 {
        self.width.max(1.0)
    }

    pub fn connection_rate(&self) -> f64 {
        self.all_levels.connection_rate
    }

    /// The bytes that the rate is based on.
    pub fn recent_bytes(&self) -> f64 {
        self.all_levels.bytes
    }

    /// Bytes per second of transfer, if any have arrived recently.
    pub fn rate(&self) -> Option<f64> {
        let seconds = self.all_levels.link_seconds.max(MIN_RATE_SECONDS);
        if self.all_levels.bytes >= 1.0 { Some(self.all_levels.bytes / seconds) } else { None }
    }

    /// Returns the number of useful connections, and their total rate. If the rate has so far grown in proportion to
    /// the connections, it is assumed to keep growing up to `expected_connections`.
    pub fn capacity(&self, expected_connections: f64) -> Option<Capacity> {
        let measured_transfers = self.all_levels.mean_concurrency();
        // The rate has scaled if the parallelism is close to the number of transfers, e.g. at least 3.2 for 4 of them.
        let has_scaled = MIN_GAIN * self.parallelism() >= measured_transfers;
        let connections = if has_scaled { self.parallelism().max(expected_connections) } else { self.parallelism() };
        // If the rate was measured with fewer transfers than are useful, scale it up.
        let speedup = (connections / measured_transfers).max(1.0);
        Some(Capacity { rate: self.rate()? * speedup, connections })
    }
}

/// Returns the parallelism of the nearest measured level at or below `level`, or zero if there is none. If the level
/// just above is better, it counts instead, so that the width does not shrink each time one transfer ends.
fn parallelism_near(measured: &[Option<f64>], level: usize) -> f64 {
    let at_or_below = measured[..=level].iter().flatten().next_back().copied().unwrap_or(0.0);
    let just_above = measured.get(level + 1).copied().flatten();
    match just_above {
        Some(above) => at_or_below.max(above),
        None => at_or_below,
    }
}

/// Returns the level for a number of concurrent transfers.
fn level_of(transfers: f64) -> usize {
    if transfers <= 1.0 {
        return 0;
    }
    (transfers.log2().round() as usize).min(LEVELS - 1)
}
