//! The backlog and the measured rate of one direction of the client's link.
//!
//! One connection may not fill the link: packet loss limits each one, and each node may have a slow link of its own.
//! The *parallelism* is the total rate divided by the best rate that a connection has had among fewer transfers. It
//! grows while another connection raises the rate, and stays when that only slows down the others.

use crate::api::client_core::health::TICK_INTERVAL;

/// A rate is averaged over this many seconds of transfer, in which an upload is reported ten times.
const AVERAGING_TIME: f64 = 2.0;

/// Measurements fade with this time constant, in seconds. One expires after about half a minute, so that repeating a
/// useless one takes 2% of the time.
const FADING_TIME: f64 = 20.0;

/// Twice the connections must raise the rate by this factor, so a window that stays still reaches 0.8 of the best.
pub const MIN_GAIN: f64 = 1.25;

/// Rates are measured per binary logarithm of the number of transfers, up to the default limit of 256 jobs.
const LEVELS: usize = 9;

/// A level is measured after this many seconds, in which an upload is reported twice. A link may pass a shorter burst
/// at any rate.
const MIN_MEASURED_TIME: f64 = 0.5;

/// A point in time, on two clocks that count seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Mark {
    time: f64,
    /// Runs slower by the number of transfers, and thus counts one transfer's share of the link's time.
    share: f64,
}

#[derive(Clone, Copy, Debug, Default)]
struct RateMeter {
    bytes: f64,
    seconds: f64,
    /// The sum of the times of all transfers.
    transfer_seconds: f64,
    /// The rate per connection when the meter was last current.
    connection_rate: f64,
}

impl RateMeter {
    fn record(&mut self, bytes: f64, seconds: f64, transfer_seconds: f64) {
        (self.bytes, self.seconds) = (self.bytes + bytes, self.seconds + seconds);
        self.transfer_seconds += transfer_seconds;
        self.fade(1.0 / (1.0 + seconds / AVERAGING_TIME));
        if self.is_current() {
            self.connection_rate = self.bytes / self.transfer_seconds;
        }
    }

    fn fade(&mut self, weight: f64) {
        (self.bytes, self.seconds) = (self.bytes * weight, self.seconds * weight);
        self.transfer_seconds *= weight;
    }

    fn is_current(&self) -> bool {
        self.seconds >= MIN_MEASURED_TIME
    }

    fn transfers(&self) -> f64 {
        (self.transfer_seconds / self.seconds).max(1.0)
    }
}

#[derive(Debug, Default)]
pub struct Direction {
    pub transfers: i64,
    pub backlog: i64,
    pub mark: Mark,
    total: RateMeter,
    by_level: [RateMeter; LEVELS],
    parallelism: f64,
    width: f64,
    /// The highest of all current measurements.
    pub peak_parallelism: f64,
    /// The time since the measurements last faded.
    elapsed: f64,
}

impl Direction {
    /// Counts transfers and their outstanding bytes. Negative numbers remove them.
    pub fn add(&mut self, transfers: i64, bytes: i64) {
        self.transfers += transfers;
        self.backlog += bytes;
        debug_assert!(self.transfers >= 0 && self.backlog >= 0, "a transfer removes only what it has added");
    }

    pub fn advance(&mut self, seconds: f64) {
        self.mark.time += seconds;
        self.mark.share += seconds / self.transfers.max(1) as f64;
        self.elapsed += seconds;
        if self.elapsed >= TICK_INTERVAL.as_secs_f64() {
            self.update_parallelism();
        }
    }

    /// Records the bytes that one transfer has delivered since a mark.
    pub fn record_delivery(&mut self, bytes: u64, since: Mark) {
        let (share, time) = (self.mark.share - since.share, self.mark.time - since.time);
        let transfers = if share > 0.0 { time / share } else { self.transfers as f64 };
        self.total.record(bytes as f64, share, time);
        self.by_level[level(transfers)].record(bytes as f64, share, time);
    }

    fn update_parallelism(&mut self) {
        let weight = (-std::mem::take(&mut self.elapsed) / FADING_TIME).exp();
        self.by_level.iter_mut().chain([&mut self.total]).for_each(|meter| meter.fade(weight));
        let fewest = self.by_level.iter().find(|meter| meter.connection_rate > 0.0).map_or(1.0, RateMeter::transfers);
        let (level, mut parallelism, mut limit) = (level(self.transfers as f64), 0.0_f64, None);
        self.peak_parallelism = 1.0;
        for (index, meter) in self.by_level.iter().enumerate().filter(|(_, meter)| meter.is_current()) {
            let fewer = self.by_level[..=index].iter().map(|fewer| fewer.connection_rate);
            let measured = meter.bytes / meter.seconds / fewer.fold(1.0, f64::max);
            self.peak_parallelism = self.peak_parallelism.max(measured);
            if index <= level + 1 {
                parallelism = if index <= level { measured } else { parallelism.max(measured) };
            }
            if index >= level && 2.0 * measured < MIN_GAIN * meter.transfers() {
                limit.get_or_insert(measured.max(parallelism));
            }
        }
        // A rate that the fewest transfers have reached too may need only one.
        let proven = |parallelism: f64| Some(parallelism).filter(|parallelism| *parallelism >= MIN_GAIN * fewest);
        let limit = limit.map_or(f64::MAX, |limit| proven(limit).map_or(1.0, |limit| (MIN_GAIN * limit).ceil()));
        (self.parallelism, self.width) = (proven(parallelism).unwrap_or(1.0), (2.0 * parallelism).round().min(limit));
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
        self.total.connection_rate
    }

    /// The bytes that the rate is based on.
    pub fn recent_bytes(&self) -> f64 {
        self.total.bytes
    }

    /// Bytes per second of transfer, if any have arrived recently.
    pub fn rate(&self) -> Option<f64> {
        (self.total.bytes >= 1.0).then(|| self.total.bytes / self.total.seconds.max(1e-6))
    }

    /// The rate with all useful connections, and their number. If each one has added its rate so far, the
    /// `expected` number will.
    pub fn capacity(&self, expected: f64) -> Option<(f64, f64)> {
        let transfers = self.total.transfers();
        let connections =
            self.parallelism().max(if MIN_GAIN * self.parallelism() >= transfers { expected } else { 1.0 });
        self.rate().map(|rate| (rate * (connections / transfers).max(1.0), connections))
    }
}

fn level(transfers: f64) -> usize {
    (transfers.log2().round() as usize).min(LEVELS - 1)
}
