//! Simulates hours of fluctuating load (E4) on three nodes, with a stub Raft in which every transfer succeeds.
//! Leadership may move only after a large, sustained imbalance. Mutation tests disable individual rules to verify that
//! the violation is detected.

use super::*;
use crate::election::jitter::Jitter;

const STEP_MS: u64 = 250;
const HOUR_MS: u64 = 3_600_000;

/// A leadership transfer: time in milliseconds and target node.
type Move = (u64, NodeId);

struct Cluster {
    nodes: Vec<Election>,
    leader: u16,
    term: u64,
    moves: Vec<Move>,
}

impl Cluster {
    fn new(broken: Option<Rule>) -> Cluster {
        let nodes = (1..=3)
            .map(|me| Election::new(Settings { broken: broken.into_iter().collect(), ..settings(me) }, u64::from(me)))
            .collect();
        let mut cluster = Cluster { nodes, leader: 1, term: 1, moves: Vec::new() };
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
            election.step(ms(now), Input::Raft(view.clone()));
        }
    }

    /// Feeds each node its own load and its peers' heartbeats, and executes any transfers.
    fn step(&mut self, now: u64, loads: [u32; 3]) {
        let report = |from: u16, cluster: &Cluster| {
            let known = leadership(cluster.term, cluster.leader);
            let Input::Heartbeat(report) = heartbeat(from, known) else { unreachable!("it makes heartbeats") };
            Input::Heartbeat(Heartbeat { load: Load::from_hundredths(loads[usize::from(from) - 1]), ..report })
        };
        for me in 1..=3_u16 {
            let others = [1, 2, 3].into_iter().filter(|other| *other != me);
            let reports: Vec<Input> = others.map(|other| report(other, self)).collect();
            for input in [own(loads[usize::from(me) - 1])].into_iter().chain(reports) {
                for effect in self.nodes[usize::from(me) - 1].step(ms(now), input) {
                    if let Effect::HandOver { to, .. } = effect {
                        self.moves.push((now, to.node));
                        self.elect(now, to.node.0);
                    }
                }
            }
        }
    }
}

/// Simulates `hours` of the load pattern `load` and returns all leadership transfers.
fn moves_under(broken: Option<Rule>, hours: u64, mut load: impl FnMut(u64) -> [u32; 3]) -> Vec<Move> {
    let mut cluster = Cluster::new(broken);
    for now in (0..hours * HOUR_MS).step_by(STEP_MS as usize) {
        cluster.step(now, load(now));
    }
    cluster.moves
}

/// Returns a random number below `limit`.
fn draw(jitter: &mut Jitter, limit: u64) -> u64 {
    jitter.below(Duration::from_micros(limit)).as_micros() as u64
}

/// Equal average load on all nodes, with random noise at each step.
fn even(seed: u64) -> impl FnMut(u64) -> [u32; 3] {
    let mut jitter = Jitter::new(seed);
    move |_| [(); 3].map(|()| 300 + draw(&mut jitter, 200) as u32)
}

/// Node 1, the initial leader, is always slightly more loaded than the others.
fn slightly_uneven(_: u64) -> [u32; 3] {
    [360, 320, 325]
}

/// A load spike of `busy_ms` that rotates through the nodes, with equally long idle periods in between.
fn in_turn(busy_ms: u64) -> impl FnMut(u64) -> [u32; 3] {
    move |now| {
        let turn = now / busy_ms;
        [0, 1, 2].map(|index| if turn.is_multiple_of(2) && turn / 2 % 3 == index { 900 } else { 50 })
    }
}

/// A high load that alternates between nodes 1 and 2 every 40 s, with no idle periods.
fn two_in_turn(now: u64) -> [u32; 3] {
    if (now / 40_000).is_multiple_of(2) { [900, 50, 50] } else { [50, 900, 50] }
}

/// Each node independently alternates between idle and busy periods of up to 25 s.
fn at_random(seed: u64) -> impl FnMut(u64) -> [u32; 3] {
    let mut jitter = Jitter::new(seed);
    let mut until = [0; 3];
    let mut loads = [0; 3];
    move |now| {
        for index in 0..3 {
            if now >= until[index] {
                until[index] = now + 1000 + draw(&mut jitter, 24_000);
                loads[index] = if loads[index] == 0 { 100 + draw(&mut jitter, 1500) as u32 } else { 0 };
            }
        }
        loads
    }
}

/// The shortest interval between two transfers.
fn shortest_interval(moves: &[Move]) -> Option<u64> {
    moves.windows(2).map(|pair| pair[1].0 - pair[0].0).min()
}

/// E4: leadership does not move if loads are even or oscillate faster than the hold time.
#[test]
fn e4_the_lead_does_not_follow_even_or_swinging_loads() {
    assert_eq!(moves_under(None, 1, even(1)), []);
    assert_eq!(moves_under(None, 1, slightly_uneven), []);
    for busy_s in [1, 5, 20, 29] {
        assert_eq!(moves_under(None, 1, in_turn(busy_s * 1000)), [], "{busy_s} s each");
    }
    for seed in 0..4 {
        assert_eq!(moves_under(None, 1, at_random(seed)), [], "seed {seed}");
    }
}

/// E4: a permanent imbalance causes one transfer. Slowly oscillating loads cause at most one per cooldown.
#[test]
fn e4_the_lead_follows_a_lasting_difference_and_no_faster_than_the_cool_down() {
    assert_eq!(moves_under(None, 1, |_| [500, 100, 50]), [(60_000, node(3))]);
    for moves in [moves_under(None, 1, in_turn(40_000)), moves_under(None, 1, two_in_turn)] {
        assert!(moves.len() > 10 && shortest_interval(&moves) >= Some(60_000), "{moves:?}");
    }
}

/// E4: the tests above would fail without the margin, the hold time or the cooldown.
#[test]
fn e4_without_margin_hold_time_or_cool_down_the_lead_moves_too_often() {
    assert!(!moves_under(Some(Rule::Margin), 1, slightly_uneven).is_empty(), "no margin, and nobody noticed");
    let moves = moves_under(Some(Rule::Hold), 1, in_turn(5000));
    assert!(!moves.is_empty(), "no hold time, and nobody noticed");
    let moves = moves_under(Some(Rule::CoolDown), 1, two_in_turn);
    assert!(shortest_interval(&moves) < Some(60_000), "no cool-down, and nobody noticed: {moves:?}");
}
