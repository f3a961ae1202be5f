//! The backlog and the measured rate of one direction of the client's link.
//!
//! The bytes to or from one node form a *lane*. If the client's own link is the limit, more lanes carry no more than
//! one. If the nodes' links are, they do. The rate is therefore also measured per number of busy lanes.

/// The time constant of the measurements, in seconds of transfer.
const SMOOTHING: f64 = 2.0;
/// The time constant with which a measurement that is not renewed loses its weight, in seconds.
const MEMORY: f64 = 20.0;
/// The rates of two numbers of lanes are comparable once each has been measured for this many seconds.
const MIN_MEASURED_TIME: f64 = 0.5;
/// Another lane is useful if it adds this fraction of a lane's rate.
const MIN_LANE_GAIN: f64 = 0.5;

#[derive(Clone, Copy, Debug, Default)]
struct RateMeter {
    bytes: f64,
    seconds: f64,
    /// The time since the last delivery, whose bytes are not known yet.
    pending: f64,
}

impl RateMeter {
    fn advance(&mut self, seconds: f64, is_busy: bool) {
        if is_busy {
            self.pending += seconds;
        } else if self.seconds > 0.0 {
            let weight = (-seconds / MEMORY).exp();
            (self.bytes, self.seconds) = (self.bytes * weight, self.seconds * weight);
        }
    }

    fn record(&mut self, bytes: f64) {
        let weight = SMOOTHING / (SMOOTHING + self.pending);
        *self = RateMeter {
            bytes: (self.bytes + bytes) * weight,
            seconds: (self.seconds + self.pending) * weight,
            pending: 0.0,
        };
    }

    fn is_measured(&self) -> bool {
        self.seconds >= MIN_MEASURED_TIME
    }

    /// A shorter measurement is not extrapolated, because a link may pass a burst at any rate.
    fn proven_rate(&self) -> f64 {
        self.bytes / self.seconds.max(MIN_MEASURED_TIME)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Lane {
    pub transfers: i64,
    pub backlog: i64,
}

#[derive(Debug)]
pub struct Direction {
    pub lanes: Vec<Lane>,
    total: RateMeter,
    /// Indexed by the number of busy lanes.
    by_lanes: Vec<RateMeter>,
}

impl Direction {
    pub fn new(nodes: usize) -> Direction {
        let meter = RateMeter::default();
        Direction { lanes: vec![Lane::default(); nodes], total: meter, by_lanes: vec![meter; nodes + 1] }
    }

    pub fn advance(&mut self, seconds: f64) {
        let busy = self.busy_lanes();
        if busy == 0 {
            // The last transfer may have ended without a delivery, which says nothing about the link.
            self.by_lanes.iter_mut().chain([&mut self.total]).for_each(|meter| meter.pending = 0.0);
        }
        self.total.advance(seconds, busy > 0);
        self.by_lanes.iter_mut().enumerate().skip(1).for_each(|(lanes, meter)| meter.advance(seconds, lanes == busy));
    }

    pub fn record_delivery(&mut self, bytes: u64) {
        let (busy, pending) = (self.busy_lanes(), self.total.pending);
        self.total.record(bytes as f64);
        for (lanes, meter) in self.by_lanes.iter_mut().enumerate() {
            let share = if pending > 0.0 { meter.pending / pending } else { f64::from(lanes == busy) };
            meter.record(share * bytes as f64);
        }
    }

    pub fn backlog(&self) -> f64 {
        self.lanes.iter().map(|lane| lane.backlog).sum::<i64>() as f64
    }

    pub fn transfers(&self) -> i64 {
        self.lanes.iter().map(|lane| lane.transfers).sum()
    }

    pub fn busy_lanes(&self) -> usize {
        self.lanes.iter().filter(|lane| lane.transfers > 0).count()
    }

    /// The bytes that the rate is based on.
    pub fn recent_bytes(&self) -> f64 {
        self.total.bytes
    }

    /// Bytes per second of transfer, if any have arrived recently.
    pub fn rate(&self) -> Option<f64> {
        (self.total.bytes >= 1.0).then(|| self.total.bytes / self.total.seconds.max(1e-6))
    }

    /// The rate with all useful lanes.
    pub fn capacity(&self) -> Option<f64> {
        let lanes = self.useful_lanes();
        self.rate().map(|rate| if lanes > 1 { rate.max(self.by_lanes[lanes].proven_rate()) } else { rate })
    }

    pub fn useful_lanes(&self) -> usize {
        (2..self.by_lanes.len())
            .take_while(|lanes| !self.is_shared(*lanes))
            .filter(|lanes| self.gain(*lanes).is_some_and(|gain| gain >= MIN_LANE_GAIN))
            .last()
            .unwrap_or(1)
    }

    /// Whether nothing suggests yet that this number of lanes is useful or useless.
    pub fn is_untried(&self, lanes: usize) -> bool {
        self.by_lanes.get(lanes).is_some_and(|meter| !meter.is_measured())
            && self.gain(lanes).is_some()
            && !self.is_shared(lanes - 1)
    }

    /// Whether this number of lanes has carried about as much as one less.
    fn is_shared(&self, lanes: usize) -> bool {
        self.by_lanes[lanes].is_measured() && self.gain(lanes).is_some_and(|gain| gain.abs() < MIN_LANE_GAIN)
    }

    /// What the last of these lanes adds, as a fraction of each other lane's rate.
    fn gain(&self, lanes: usize) -> Option<f64> {
        let fewer = Some(self.by_lanes[lanes.checked_sub(1)?]).filter(RateMeter::is_measured)?;
        Some((self.by_lanes[lanes].proven_rate() / fewer.proven_rate().max(1.0) - 1.0) * (lanes - 1) as f64)
    }
}
