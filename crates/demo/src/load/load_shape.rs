//! The pure schedule of a client: when it starts in a closed loop, and when each request is due in an open loop.
//!
//! A closed-loop client sends a request whenever its previous one finishes, so only its start is scheduled. Open-loop
//! clients take turns to send at a given total rate. During a *ramp*, the number of clients or the rate rises linearly
//! from zero. A schedule depends on the client's *rank*, its position among the clients of all machines, so several
//! machines together send exactly what one machine would.

use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

/// The clients that one machine runs. The clients of a run are assigned to the machines round-robin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MachineShare {
    /// The machine's zero-based position.
    pub index: u32,
    pub machines: u32,
    /// The number of clients on all machines.
    pub all_clients: u32,
}

impl MachineShare {
    /// Returns the share of a machine that runs all clients.
    pub fn whole(all_clients: u32) -> MachineShare {
        MachineShare { index: 0, machines: 1, all_clients }
    }

    /// Returns the number of clients on this machine.
    pub fn clients(self) -> u32 {
        // The machine runs the client of rank `index`, and from there on one in every `machines`.
        let remaining_clients = self.all_clients.saturating_sub(self.index);
        remaining_clients.div_ceil(self.machines)
    }

    /// Returns the machine's part of the whole load.
    pub fn fraction(self) -> f64 {
        f64::from(self.clients()) / f64::from(self.all_clients)
    }

    /// Returns the position of one of the machine's clients among all clients.
    fn rank(self, client: u32) -> u32 {
        client * self.machines + self.index
    }
}

/// How the load is spread over time. The default is a constant load from one machine.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LoadShape {
    /// The time in which the load rises from zero.
    pub ramp: Duration,
    /// The ramp starts with the warm-up, so the measured load starts this far into it.
    pub warm_up_length: Duration,
    /// Makes the arrivals of an open loop a Poisson process.
    pub poisson_seed: Option<u64>,
    /// The clients that this machine runs. `None` if it runs all of them.
    pub share: Option<MachineShare>,
}

impl LoadShape {
    /// Returns the schedule of one of this machine's `clients`.
    pub fn schedule(self, client: u32, clients: u32) -> ClientSchedule {
        let share = self.share.unwrap_or(MachineShare::whole(clients));
        let rank = share.rank(client);
        // Mixing the rank into the seed's high bits gives each client its own random sequence.
        let client_bits = u64::from(rank).rotate_right(20);
        let random = self.poisson_seed.map(|seed| Xoshiro256PlusPlus::seed_from_u64(seed ^ client_bits));

        // With uniform arrivals, the clients send their first requests in order of rank. With Poisson arrivals, each
        // client starts after a random gap instead.
        let mut schedule = ClientSchedule { shape: self, share, rank, random, requests_before_next: f64::from(rank) };
        if let Some(gap) = schedule.draw_poisson_gap() {
            schedule.requests_before_next = gap;
        }
        schedule
    }

    /// Returns when a request is due that would be due after `unramped_s` seconds without a ramp.
    fn apply_ramp(self, unramped_s: f64) -> Duration {
        let ramp_s = self.ramp.as_secs_f64();
        // Only the part of the warm-up that lies within the ramp matters, because the rate is constant afterwards.
        let warm_up_s = self.warm_up_length.min(self.ramp).as_secs_f64();

        // Progress is measured in seconds of sending at the full rate. Because the rate rises linearly, the progress
        // after t seconds of the ramp is t² / (2 × ramp_s).
        let progress_at_ramp_end = ramp_s / 2.0;
        let progress_in_warm_up = if ramp_s > 0.0 { warm_up_s * warm_up_s / (2.0 * ramp_s) } else { 0.0 };
        let progress_when_due = unramped_s + progress_in_warm_up;

        let since_ramp_start_s = if progress_when_due < progress_at_ramp_end {
            // Solving the formula for t gives t = √(2 × ramp_s × progress).
            (2.0 * ramp_s * progress_when_due).sqrt()
        } else {
            // A complete ramp delays all later requests by half its length.
            progress_when_due + ramp_s / 2.0
        };
        Duration::from_secs_f64((since_ramp_start_s - warm_up_s).max(0.0))
    }
}

/// The send times of one client, relative to the start of the load.
pub(crate) struct ClientSchedule {
    shape: LoadShape,
    share: MachineShare,
    rank: u32,
    /// The generator for Poisson arrivals. `None` for uniform arrivals.
    random: Option<Xoshiro256PlusPlus>,
    /// The number of requests that all clients are expected to send before this client's next one.
    requests_before_next: f64,
}

impl ClientSchedule {
    /// Returns when the client sends its first request in a closed loop.
    pub fn start_offset(&self) -> Duration {
        let since_ramp_start = self.shape.ramp * self.rank / self.share.all_clients;
        since_ramp_start.saturating_sub(self.shape.warm_up_length)
    }

    /// Returns when the next request of an open loop is due, and moves on to the one after it. `rate` is this machine's
    /// part of the total rate, in requests per second.
    pub fn take_next_arrival(&mut self, rate: f64) -> Duration {
        let earlier_requests_on_machine = self.requests_before_next * self.share.fraction();
        let unramped_s = earlier_requests_on_machine / rate;
        let due = self.shape.apply_ramp(unramped_s);

        // With uniform arrivals, every client sends one request per round.
        let uniform_gap = f64::from(self.share.all_clients);
        let gap = self.draw_poisson_gap().unwrap_or(uniform_gap);
        self.requests_before_next += gap;
        due
    }

    /// Draws the gap between two of this client's Poisson arrivals, measured in requests of all clients. Returns `None`
    /// for uniform arrivals.
    fn draw_poisson_gap(&mut self) -> Option<f64> {
        let generator = self.random.as_mut()?;
        let uniform: f64 = generator.random();
        // Inverse transform sampling turns the uniform number into an exponentially distributed one with a mean of 1.
        let exponential = -(1.0 - uniform).ln();
        let mean_gap = f64::from(self.share.all_clients);
        Some(exponential * mean_gap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the arrivals in the first `seconds` of 10 clients on `machines` that send 100 req/s together.
    fn arrivals(shape: LoadShape, machines: u32, seconds: f64) -> Vec<f64> {
        let mut all = Vec::new();
        for share in (0..machines).map(|index| MachineShare { index, machines, all_clients: 10 }) {
            for client in 0..share.clients() {
                let mut schedule = LoadShape { share: Some(share), ..shape }.schedule(client, share.clients());
                let times =
                    std::iter::repeat_with(|| schedule.take_next_arrival(100.0 * share.fraction()).as_secs_f64());
                all.extend(times.take_while(|time| *time < seconds - 1e-6));
            }
        }
        all.sort_by(f64::total_cmp);
        all
    }

    fn ramp(seconds: u64, warm_up_length: u64) -> LoadShape {
        LoadShape {
            ramp: Duration::from_secs(seconds),
            warm_up_length: Duration::from_secs(warm_up_length),
            ..LoadShape::default()
        }
    }

    #[test]
    fn machines_together_send_what_one_machine_would() {
        for shape in [LoadShape::default(), ramp(2, 1), LoadShape { poisson_seed: Some(7), ..ramp(2, 0) }] {
            let (one, three) = (arrivals(shape, 1, 3.0), arrivals(shape, 3, 3.0));
            assert_eq!(one.len(), three.len());
            assert!(one.iter().zip(&three).all(|(left, right)| (left - right).abs() < 1e-6));
        }
        assert_eq!(arrivals(LoadShape::default(), 1, 0.03), [0.0, 0.01, 0.02]);
    }

    #[test]
    fn ramp_raises_the_rate_linearly_and_continues_after_a_warm_up() {
        let counts = |shape| [1.0, 2.0, 4.0, 5.0].map(|seconds| arrivals(shape, 1, seconds).len());
        assert_eq!(counts(ramp(4, 0)), [13, 50, 200, 300]);
        assert_eq!(counts(ramp(4, 2)), [63, 150, 350, 450]);
        assert_eq!(counts(ramp(4, 9)), [100, 200, 400, 500]);
    }

    #[test]
    fn ramp_starts_the_clients_one_by_one() {
        let starts = |shape: LoadShape| [0, 1, 2, 3].map(|client| shape.schedule(client, 4).start_offset().as_secs());
        assert_eq!([starts(ramp(8, 0)), starts(ramp(8, 3)), starts(ramp(0, 0))], [[0, 2, 4, 6], [0, 0, 1, 3], [0; 4]]);
    }

    #[test]
    fn poisson_gaps_are_exponential_and_follow_the_seed() {
        let poisson = |seed| arrivals(LoadShape { poisson_seed: Some(seed), ..LoadShape::default() }, 1, 100.0);
        let times = poisson(1);
        let longer_than_mean = times.windows(2).filter(|pair| pair[1] - pair[0] > 0.01).count();
        assert!((9700..10_300).contains(&times.len()), "{}", times.len());
        assert!((3500..3860).contains(&longer_than_mean), "1/e of the gaps, but found {longer_than_mean}");
        assert!(times == poisson(1) && times != poisson(2));
    }
}
