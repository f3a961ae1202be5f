//! Decides whether a request may have waited through a long pause of a process, such as Ctrl-Z or a closed lid.
//!
//! If a node is paused, a client retries its write on another node within a second, but the first copy of the request
//! stays at the paused node. When that node resumes, the ledger (the replicated state) may have forgotten the request
//! ID, so executing the *stale* copy would apply the write again.
//!
//! A request does not say how old it is. Instead, each connection gets an [`Arrival`] when it is accepted, and its
//! requests inherit that:
//!
//! ```text
//! process:                     running │ paused │ draining │ running
//! connection accepted then:    stale   │        │ stale    │ fresh
//! ```
//!
//! The kernel queues new connections during the pause. The process takes them from that queue in the first second after
//! the pause, which is called *draining*. A connection from before the pause stays stale permanently, because TCP can
//! retransmit a request minutes after the computer has woken.

use std::time::Duration;

use image_cloud_protocol::time::ClockReading;

/// A gap this long between two observations is a pause. It equals a node's request timeout, so a write that has waited
/// through a pause would have timed out anyway.
///
/// A shorter gap is harmless. Clients retry for 30 s, so even a delayed copy of the last retry is executed within the
/// 60 s for which the ledger remembers a write.
pub const MIN_PAUSE: Duration = Duration::from_secs(5);

/// A running process calls [`PauseDetector::observe`] at least this often. A pause's length is known to this precision.
pub const OBSERVATION_INTERVAL: Duration = Duration::from_millis(250);

/// How long draining lasts, counting only the time during which the process runs. It allows 1 ms for each of the 1,024
/// connections in a full accept queue.
const DRAIN_WINDOW: Duration = Duration::from_secs(1);

/// Counts the pauses of one process.
#[derive(Clone, Copy, Debug)]
pub struct PauseDetector {
    observed_at: ClockReading,
    pauses: u64,
    /// What is left of [`DRAIN_WINDOW`] after the latest pause.
    drain_time_left: Duration,
}

/// When a connection or a request arrived, relative to the pauses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// The number of pauses before the arrival.
    earlier_pauses: u64,
    is_stale_on_arrival: bool,
}

/// What an observation has revealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PauseEvent {
    /// The process has resumed after a pause of this length.
    Resumed(Duration),
    /// Only the wall clock has jumped. That counts as a pause, because the uptime of a paused virtual machine stops, so
    /// the jump is the only sign of its pause.
    ClockJumped(Duration),
    /// New connections are fresh from now on, so any that are still in an accept queue must be closed.
    Drained,
}

impl PauseDetector {
    pub fn new(now: ClockReading) -> PauseDetector {
        PauseDetector { observed_at: now, pauses: 0, drain_time_left: Duration::ZERO }
    }

    /// Records that the process is running. Call it periodically, and also before each query: after a pause, a
    /// socket may be read before any timer fires.
    pub fn observe(&mut self, now: ClockReading) -> Option<PauseEvent> {
        // A reading has two clocks: the wall clock and the system's uptime. `gap` uses whichever has advanced more.
        let gap = now.since(self.observed_at);
        let uptime_gap = now.uptime_since(self.observed_at);
        self.observed_at = now;
        if gap >= MIN_PAUSE {
            self.pauses += 1;
            self.drain_time_left = DRAIN_WINDOW;
            if uptime_gap < MIN_PAUSE {
                return Some(PauseEvent::ClockJumped(gap));
            }
            return Some(PauseEvent::Resumed(uptime_gap));
        }
        if !self.is_draining() {
            return None;
        }
        // A running process is observed at least once per interval, so any time beyond that was not spent running.
        let running_time = uptime_gap.min(OBSERVATION_INTERVAL);
        self.drain_time_left = self.drain_time_left.saturating_sub(running_time);
        self.drain_time_left.is_zero().then_some(PauseEvent::Drained)
    }

    /// Whether the process may still be reading what the kernel queued during a pause.
    pub fn is_draining(&self) -> bool {
        !self.drain_time_left.is_zero()
    }

    /// Returns the arrival of something that is known to be new, such as a connection after a two-way handshake.
    pub fn fresh_arrival(&self) -> Arrival {
        Arrival { earlier_pauses: self.pauses, is_stale_on_arrival: false }
    }

    /// Returns the arrival of something that may have waited through a pause, even if draining has ended.
    pub fn stale_arrival(&self) -> Arrival {
        Arrival { earlier_pauses: self.pauses, is_stale_on_arrival: true }
    }

    /// Returns the arrival of a connection that was just taken from an accept queue.
    pub fn connection_arrival(&self) -> Arrival {
        Arrival { earlier_pauses: self.pauses, is_stale_on_arrival: self.is_draining() }
    }

    /// Returns the arrival of a request that was just read from a connection.
    pub fn request_arrival(&self, connection: Arrival) -> Arrival {
        Arrival { earlier_pauses: self.pauses, is_stale_on_arrival: self.is_stale(connection) }
    }

    pub fn has_paused_since(&self, arrival: Arrival) -> bool {
        self.pauses > arrival.earlier_pauses
    }

    /// Whether a request may have waited through a pause, before or after its arrival.
    pub fn is_stale(&self, arrival: Arrival) -> bool {
        arrival.is_stale_on_arrival || self.has_paused_since(arrival)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const PAUSE_MS: u64 = MIN_PAUSE.as_millis() as u64;
    const DAY_MS: u64 = 86_400_000;

    struct Process {
        detector: PauseDetector,
        uptime_ms: u64,
        wall_ms: u64,
    }

    impl Process {
        fn start() -> Process {
            let wall_ms = 10_000 * DAY_MS;
            Process { detector: PauseDetector::new(ClockReading::new(Duration::ZERO, wall_ms)), uptime_ms: 0, wall_ms }
        }

        fn observe_after(&mut self, gap_ms: u64) -> Option<PauseEvent> {
            self.uptime_ms += gap_ms;
            self.wall_ms += gap_ms;
            self.detector.observe(ClockReading::new(Duration::from_millis(self.uptime_ms), self.wall_ms))
        }

        fn is_new_request_stale(&self, connection: Arrival) -> bool {
            self.detector.is_stale(self.detector.request_arrival(connection))
        }
    }

    /// Holds even if the wall clock is set back during the pause, and if a short pause follows immediately.
    #[test]
    fn only_connections_from_before_the_drain_ends_are_stale() {
        for seed in 0..64 {
            println!("seed {seed}");
            let mut rng = SmallRng::seed_from_u64(seed);
            let pause_ms = if rng.random() { PAUSE_MS } else { rng.random_range(PAUSE_MS..7 * DAY_MS) };
            let setback_ms = rng.random_range(0..14 * DAY_MS);
            let short_gaps_ms: Vec<u64> =
                (0..rng.random_range(4..20)).map(|_| rng.random_range(250..PAUSE_MS)).collect();

            let mut process = Process::start();
            let old = process.detector.connection_arrival();
            for gap_ms in &short_gaps_ms {
                assert_eq!(process.observe_after(*gap_ms), None);
            }
            let held_request = process.detector.request_arrival(old);
            assert!(!process.detector.is_stale(held_request));

            process.wall_ms -= setback_ms;
            assert_eq!(process.observe_after(pause_ms), Some(PauseEvent::Resumed(Duration::from_millis(pause_ms))));
            process.observe_after(short_gaps_ms[0]);
            let queued = process.detector.connection_arrival();
            let events: Vec<_> = short_gaps_ms.iter().filter_map(|gap_ms| process.observe_after(*gap_ms)).collect();
            assert_eq!(events, [PauseEvent::Drained]);

            assert!(process.detector.is_stale(held_request));
            assert!(process.is_new_request_stale(old));
            assert!(process.is_new_request_stale(queued));
            assert!(!process.is_new_request_stale(process.detector.connection_arrival()));
        }
    }

    #[test]
    fn only_a_forward_jump_of_the_wall_clock_counts_as_a_pause() {
        let mut process = Process::start();
        let connection = process.detector.connection_arrival();
        process.wall_ms -= DAY_MS;
        assert_eq!(process.observe_after(0), None);
        process.wall_ms += DAY_MS;
        assert_eq!(process.observe_after(0), Some(PauseEvent::ClockJumped(Duration::from_millis(DAY_MS))));
        assert!(process.is_new_request_stale(connection));
    }
}
