//! Simulates hours of fluctuating load (E4) on three nodes, with a stub Raft in which every transfer succeeds.
//! Leadership may move only after a large, sustained imbalance. Mutation tests disable individual rules to verify that
//! the violation is detected.

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_load::load_formula::starvation_load;

use super::*;
use crate::election::jitter::JitterRng;
use crate::external_load::ExternalLoad;

const HOUR_MS: u64 = 3_600_000;
/// How long constant and quickly repeating patterns run: ten cooldowns, and at least three full periods.
const PERIODIC_MS: u64 = 600_000;

/// The interval between load reports. The shortest load spike lasts a second.
fn step_ms() -> usize {
    quick_or_thorough(1000, 250)
}

/// How long random patterns run.
fn random_pattern_ms() -> u64 {
    quick_or_thorough(PERIODIC_MS, HOUR_MS)
}

/// A leadership transfer: time in milliseconds and target node.
type LeaderTransferRecord = (u64, NodeId);

struct Cluster {
    nodes: Vec<Election>,
    leader: u16,
    term: u64,
    transfers: Vec<LeaderTransferRecord>,
}

impl Cluster {
    fn new(disabled_rule: Option<ElectionRule>) -> Cluster {
        let nodes = (1..=3)
            .map(|node_id| {
                Election::new(
                    ElectionSettings { disabled_rules: disabled_rule.into_iter().collect(), ..settings(node_id) },
                    u64::from(node_id),
                )
            })
            .collect();
        let mut cluster = Cluster { nodes, leader: 1, term: 1, transfers: Vec::new() };
        cluster.elect(0, 1);
        cluster
    }

    /// Makes `leader` the leader of a new term and updates all nodes immediately.
    fn elect(&mut self, now: u64, leader: u16) {
        (self.leader, self.term) = (leader, self.term + 1);
        let position = log(self.term, 10 + self.term);
        let matched = [1, 2, 3].map(|number| (member(number), position)).into();
        let view = RaftView { matched, last_log: position, commit: position.length, ..view(self.term, Some(leader)) };
        for election in &mut self.nodes {
            election.step(ms(now), ElectionInput::Raft(view.clone()));
        }
    }

    /// Feeds each node its own load and its peers' heartbeats, and executes any transfers.
    fn step(&mut self, now: u64, loads: [u32; 3]) {
        let heartbeat_from = |from: u16, cluster: &Cluster| {
            let current = leadership(cluster.term, cluster.leader);
            let ElectionInput::Heartbeat(template) = heartbeat(from, current) else {
                unreachable!("expected a heartbeat input")
            };
            ElectionInput::Heartbeat(Heartbeat {
                load: NodeLoad::from_hundredths(loads[usize::from(from) - 1]),
                ..template
            })
        };
        for node_id in 1..=3_u16 {
            let peers = [1, 2, 3].into_iter().filter(|peer| *peer != node_id);
            let heartbeats: Vec<ElectionInput> = peers.map(|peer| heartbeat_from(peer, self)).collect();
            for input in [local_load(loads[usize::from(node_id) - 1])].into_iter().chain(heartbeats) {
                for effect in self.nodes[usize::from(node_id) - 1].step(ms(now), input) {
                    if let ElectionEffect::Transfer { to, .. } = effect {
                        self.transfers.push((now, to.node));
                        self.elect(now, to.node.0);
                    }
                }
            }
        }
    }
}

/// Simulates `duration_ms` of the load pattern `loads_at` and returns all leadership transfers.
fn simulate(
    disabled_rule: Option<ElectionRule>,
    duration_ms: u64,
    mut loads_at: impl FnMut(u64) -> [u32; 3],
) -> Vec<LeaderTransferRecord> {
    let mut cluster = Cluster::new(disabled_rule);
    for now in (0..duration_ms).step_by(step_ms()) {
        cluster.step(now, loads_at(now));
    }
    cluster.transfers
}

/// Returns a random number below `limit`.
fn random_below(jitter: &mut JitterRng, limit: u64) -> u64 {
    jitter.sample_below(Duration::from_micros(limit)).as_micros() as u64
}

/// Equal average load on all nodes, with random noise at each step.
fn even_loads(seed: u64) -> impl FnMut(u64) -> [u32; 3] {
    let mut jitter = JitterRng::new(seed);
    move |_| [(); 3].map(|()| 300 + random_below(&mut jitter, 200) as u32)
}

/// Node 1, the initial leader, is always slightly more loaded than the others.
fn slightly_uneven_loads(_: u64) -> [u32; 3] {
    [360, 320, 325]
}

/// A load spike of `busy_ms` that rotates through the nodes, with equally long idle periods in between.
fn rotating_spikes(busy_ms: u64) -> impl FnMut(u64) -> [u32; 3] {
    move |now| {
        let slot = now / busy_ms;
        [0, 1, 2].map(|index| if slot.is_multiple_of(2) && slot / 2 % 3 == index { 900 } else { 50 })
    }
}

/// A high load that alternates between nodes 1 and 2 every 40 s, with no idle periods.
fn alternating_spikes(now: u64) -> [u32; 3] {
    if (now / 40_000).is_multiple_of(2) { [900, 50, 50] } else { [50, 900, 50] }
}

/// Each node independently alternates between idle and busy periods of up to 25 s.
fn random_bursts(seed: u64) -> impl FnMut(u64) -> [u32; 3] {
    let mut jitter = JitterRng::new(seed);
    let mut phase_end = [0; 3];
    let mut loads = [0; 3];
    move |now| {
        for index in 0..3 {
            if now >= phase_end[index] {
                phase_end[index] = now + 1000 + random_below(&mut jitter, 24_000);
                loads[index] = if loads[index] == 0 { 100 + random_below(&mut jitter, 1500) as u32 } else { 0 };
            }
        }
        loads
    }
}

/// The CPU starvation of nodes that each wait for a random time of up to `max_delay_ms` after every 20 ms of running.
fn starvation(seed: u64, max_delay_ms: [u64; 3]) -> impl FnMut(u64) -> [u32; 3] {
    let mut jitter = JitterRng::new(seed);
    let mut nodes: [(ExternalLoad, u64); 3] = Default::default();
    move |now| {
        [0, 1, 2].map(|index| {
            let (load, last_tick) = &mut nodes[index];
            while *last_tick < now {
                *last_tick += 20 + random_below(&mut jitter, max_delay_ms[index]);
                load.record_tick(ms(*last_tick), Duration::from_millis(20));
            }
            NodeLoad::from(starvation_load(load.late_fraction())).hundredths()
        })
    }
}

/// The shortest interval between two transfers.
fn shortest_interval(transfers: &[LeaderTransferRecord]) -> Option<u64> {
    transfers.windows(2).map(|pair| pair[1].0 - pair[0].0).min()
}

/// E4: leadership does not move if loads are even or oscillate faster than the hold time.
#[test]
fn e4_even_or_oscillating_loads_cause_no_transfer() {
    assert_eq!(simulate(None, random_pattern_ms(), even_loads(1)), []);
    assert_eq!(simulate(None, PERIODIC_MS, slightly_uneven_loads), []);
    for busy_s in [1, 5, 20, 29] {
        assert_eq!(simulate(None, PERIODIC_MS, rotating_spikes(busy_s * 1000)), [], "{busy_s} s each");
    }
    for seed in 0..4 {
        assert_eq!(simulate(None, random_pattern_ms(), random_bursts(seed)), [], "seed {seed}");
    }
}

/// E4: leadership does not move between nodes that are all starved, even if the coordinator is somewhat more so.
#[test]
fn e4_equal_cpu_starvation_causes_no_transfer() {
    for (seed, max_delay_ms) in (0..).zip([[40; 3], [1500; 3], [240, 120, 120]]) {
        assert_eq!(simulate(None, random_pattern_ms(), starvation(seed, max_delay_ms)), [], "{max_delay_ms:?}");
    }
}

/// E4: a coordinator that runs for a fifth of the time is replaced as soon as the cooldown ends.
#[test]
fn e4_starved_coordinator_transfers_leadership_once() {
    assert_eq!(simulate(None, random_pattern_ms(), starvation(0, [160, 5, 5])), [(60_000, node(2))]);
}

/// E4: the countdown covers both the cooldown and the hold time, and ends with the transfer.
#[test]
fn e4_countdown_predicts_the_transfer() {
    for (loaded_at, transfer_at) in [(10_000, 60_000), (100_000, 130_000)] {
        let mut cluster = Cluster::new(None);
        for now in (0..=transfer_at).step_by(step_ms()) {
            cluster.step(now, [if now < loaded_at { 0 } else { 500 }, 50, 0]);
            let planned = cluster.nodes[0].planned_transfer(ms(now)).map(|plan| (now + plan.remaining_ms, plan.to));
            assert_eq!(planned, (loaded_at..transfer_at).contains(&now).then_some((transfer_at, node(3))), "{now} ms");
        }
        assert_eq!(cluster.transfers, [(transfer_at, node(3))]);
    }
}

/// E4: a permanent imbalance causes one transfer. Slowly oscillating loads cause at most one per cooldown.
#[test]
fn e4_sustained_imbalance_transfers_at_most_once_per_cooldown() {
    assert_eq!(simulate(None, PERIODIC_MS, |_| [500, 100, 50]), [(60_000, node(3))]);
    for transfers in [simulate(None, HOUR_MS, rotating_spikes(40_000)), simulate(None, HOUR_MS, alternating_spikes)] {
        assert!(transfers.len() > 5 && shortest_interval(&transfers) >= Some(60_000), "{transfers:?}");
    }
}

/// E4: if leadership itself causes the load, transfers become rare.
#[test]
fn e4_load_that_follows_the_coordinator_backs_off() {
    let mut cluster = Cluster::new(None);
    for now in (0..2 * HOUR_MS).step_by(step_ms()) {
        cluster.step(now, [1, 2, 3].map(|node| if node == cluster.leader { 300 } else { 0 }));
    }
    let in_second_hour = cluster.transfers.iter().filter(|(at, _)| *at >= HOUR_MS).count();
    assert!((1..=8).contains(&in_second_hour), "{:?}", cluster.transfers);
}

/// E4: the tests above would fail without the margin, the hold time or the cooldown.
#[test]
fn e4_leadership_flaps_without_margin_hold_or_cooldown() {
    assert!(
        !simulate(Some(ElectionRule::Margin), PERIODIC_MS, slightly_uneven_loads).is_empty(),
        "disabling the margin went undetected"
    );
    let transfers = simulate(Some(ElectionRule::Hold), PERIODIC_MS, rotating_spikes(5000));
    assert!(!transfers.is_empty(), "disabling the hold time went undetected");
    let transfers = simulate(Some(ElectionRule::CoolDown), PERIODIC_MS, alternating_spikes);
    assert!(shortest_interval(&transfers) < Some(60_000), "disabling the cooldown went undetected: {transfers:?}");
}

/// E4: with about 40 jobs per worker, the queues differ by several jobs for a minute at a time.
#[test]
fn e4_long_queues_that_drift_cause_no_transfer() {
    let drifting_queues = |now: u64| [0, 1, 2].map(|index| 3_700 + 300 * ((now / 60_000 + index) % 3) as u32);
    assert_eq!(simulate(None, 180_000, drifting_queues), []);
}

/// E4: another program loads nodes 1 and 2 in turn, for three minutes each. Such transfers are far apart and succeed, so
/// no backoff builds up.
#[test]
fn e4_occasional_transfers_stay_prompt() {
    const TURN_MS: u64 = 180_000;
    let loads = |now: u64| if (now / TURN_MS).is_multiple_of(2) { [900, 50, 60] } else { [50, 900, 60] };
    let transfers = simulate(None, 9 * TURN_MS, loads);
    let delays: Vec<u64> = transfers[1..].iter().map(|(at, _)| at % TURN_MS).collect();
    assert_eq!(delays, [30_000; 8]);
}
