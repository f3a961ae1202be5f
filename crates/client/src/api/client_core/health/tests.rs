//! Runs the probes against simulated nodes in virtual time.

use super::*;

struct Simulation {
    nodes: NodeTable,
    now_ms: u64,
    /// Each node's probe latency, or `None` if it hangs.
    latencies_ms: [Option<u64>; 3],
    /// When each node's open probe was sent.
    open_probes: [Option<u64>; 3],
    probe_counts: [usize; 3],
    /// The worst verdict on node `a` so far.
    worst: Health,
}

impl Simulation {
    /// Starts with a call that has been waiting for node `a` for 200 ms.
    fn new(latencies_ms: [Option<u64>; 3]) -> Self {
        let mut nodes = NodeTable::new(0, Duration::from_millis(200));
        ["a", "b", "c"].into_iter().for_each(|url| nodes.add(url, None));
        nodes[0].contact.watch(0);
        let (open_probes, probe_counts, worst) = Default::default();
        Simulation { nodes, now_ms: 200, latencies_ms, open_probes, probe_counts, worst }
    }

    fn now(&self) -> MonotonicTime {
        MonotonicTime::from_millis(self.now_ms)
    }

    /// Returns the verdict on node `a` at `end_ms`.
    fn run_until(&mut self, end_ms: u64) -> Health {
        while self.now_ms <= end_ms {
            if self.now_ms.is_multiple_of(25) {
                for index in self.nodes.tick(self.now()) {
                    assert!(self.open_probes[index].replace(self.now_ms).is_none(), "two open probes");
                    self.probe_counts[index] += 1;
                }
                self.worst = self.worst.max(self.nodes.health(self.now(), 0));
            }
            for index in 0..3 {
                let (now_ms, latency) = (self.now_ms, self.latencies_ms[index]);
                let is_due = |sent_at: &mut u64| latency.is_some_and(|latency| now_ms >= *sent_at + latency);
                if self.open_probes[index].take_if(is_due).is_some() {
                    self.nodes.record_probe(self.now(), index, &Ok(()));
                }
            }
            self.now_ms += 1;
        }
        self.nodes.health(self.now(), 0)
    }
}

#[test]
fn hung_node_is_silent_after_half_a_second_and_lost_after_two() {
    let mut simulation = Simulation::new([None, Some(1), Some(1)]);
    assert_eq!(simulation.run_until(475), Health::Live);
    assert_eq!(simulation.run_until(525), Health::Silent);
    assert_eq!(simulation.run_until(1975), Health::Silent);
    assert_eq!(simulation.run_until(2000), Health::Lost);
}

#[test]
fn unanswered_progress_probe_counts_toward_the_timeout() {
    let mut simulation = Simulation::new([None, Some(1), Some(1)]);
    simulation.nodes.record_result(simulation.now(), 0, &Ok(()));
    simulation.run_until(299);
    simulation.nodes[0].contact.start_probe(MonotonicTime::from_millis(300));
    assert_eq!([simulation.run_until(575), simulation.run_until(625)], [Health::Live, Health::Silent]);
}

#[test]
fn calls_share_the_probes_of_a_live_node() {
    let mut simulation = Simulation::new([Some(1); 3]);
    for id in 0..1000 {
        simulation.nodes[0].contact.watch(id);
    }
    simulation.run_until(30_000);
    assert_eq!(simulation.worst, Health::Live);
    assert!(matches!(simulation.probe_counts, [120..=150, 0, 0]), "{:?}", simulation.probe_counts);
}

#[test]
fn slow_link_to_all_nodes_is_not_silence() {
    for latency in [200, 600, 2500] {
        // Only the other nodes have an open connection, which saves two round trips.
        let mut simulation = Simulation::new([Some(latency), Some(latency / 3), Some(latency / 3)]);
        simulation.run_until(20_000);
        assert_eq!(simulation.worst, Health::Live, "{latency} ms");
    }
    assert_eq!(Simulation::new([None; 3]).run_until(20_000), Health::Live, "there is no witness");
}

#[test]
fn timeout_adapts_to_a_distant_node_but_not_to_a_pause() {
    let mut distant = Simulation::new([Some(700), Some(1), Some(1)]);
    distant.run_until(3000);
    distant.worst = Health::Live;
    distant.run_until(20_000);
    assert_eq!(distant.worst, Health::Live);

    let mut paused = Simulation::new([None, Some(1), Some(1)]);
    for end_ms in [2500, 6000, 9500] {
        paused.run_until(end_ms);
        paused.latencies_ms[0] = Some(1);
        assert_eq!(paused.run_until(end_ms + 1000), Health::Live);
        paused.latencies_ms[0] = None;
        assert_eq!(paused.run_until(end_ms + 1550), Health::Silent);
    }
}

#[test]
fn moving_bytes_are_a_sign_of_life() {
    let mut simulation = Simulation::new([None, Some(1), Some(1)]);
    for now_ms in (400..5000).step_by(400) {
        simulation.run_until(now_ms);
        simulation.nodes.record_result(simulation.now(), 0, &Ok(()));
    }
    assert_eq!(simulation.worst, Health::Live);
    assert_eq!(simulation.run_until(5500), Health::Silent);
}

#[test]
fn suspended_client_does_not_blame_the_node() {
    let mut simulation = Simulation::new([Some(150), Some(1), Some(1)]);
    simulation.run_until(310);
    simulation.now_ms = 60_000;
    simulation.run_until(61_000);
    assert_eq!(simulation.worst, Health::Live);
}

#[test]
fn verdict_outlasts_the_call_until_the_node_responds_or_the_client_is_idle() {
    for (latency, end_ms) in [(Some(1), 3500), (None, 11_100)] {
        let mut simulation = Simulation::new([None, Some(1), Some(1)]);
        simulation.run_until(1000);
        simulation.nodes[0].contact.unwatch(0);
        assert_eq!(simulation.run_until(3000), Health::Lost);
        simulation.latencies_ms[0] = latency;
        assert_eq!(simulation.run_until(end_ms), Health::Live);
        assert!(!simulation.nodes.needs_ticks());
    }
}
