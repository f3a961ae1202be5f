use image_cloud_protocol::id::{Incarnation, NodeId};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const START: u64 = 1_700_000_000_000;
const SECOND: i64 = 1_000;
const HOUR: i64 = 3_600 * SECOND;
const DAY: i64 = 24 * HOUR;

fn member(node: u16) -> MemberId {
    MemberId { node: NodeId(node), incarnation: Incarnation(7) }
}

fn voters(nodes: u16) -> BTreeSet<MemberId> {
    (1..=nodes).map(member).collect()
}

/// Returns the reading, at true time `now`, of a clock that is offset by `skew`.
fn clock_reading(now: u64, skew: i64) -> UnixMillis {
    UnixMillis((START + now).saturating_add_signed(skew))
}

fn at(milliseconds: u64) -> MonotonicTime {
    MonotonicTime::from_millis(milliseconds)
}

/// Records readings with the offsets in `skew`, starting at node 1, and returns the cluster time.
fn cluster_time(
    clock: &mut MajorityClock,
    now: u64,
    voter_count: u16,
    skew: &[i64],
    last_applied: UnixMillis,
) -> Option<UnixMillis> {
    for (node, skew) in (1..).zip(skew) {
        clock.observe(member(node), clock_reading(now, *skew), at(now));
    }
    clock.cluster_time(at(now), &voters(voter_count), last_applied)
}

#[test]
fn one_skewed_clock_does_not_affect_cluster_time() {
    for nodes in 3..=7 {
        for bad_skew in [30 * DAY, 2 * HOUR, 90 * SECOND, -90 * SECOND, -30 * DAY, i64::MIN, i64::MAX] {
            let mut clock = MajorityClock::default();
            let mut skew = vec![0; nodes];
            assert_eq!(cluster_time(&mut clock, 0, nodes as u16, &skew, UnixMillis(0)), Some(clock_reading(0, 0)));
            for node in 0..nodes {
                skew[node] = bad_skew;
                let now = 1_000 * (node as u64 + 1);
                assert_eq!(
                    cluster_time(&mut clock, now, nodes as u16, &skew, UnixMillis(0)),
                    Some(clock_reading(now, 0)),
                    "{skew:?}"
                );
                skew[node] = 0;
            }
        }
    }
}

/// Only two clocks are available, because a node is down or the cluster has two nodes, and one of them is skewed.
#[test]
fn skewed_clock_is_ignored_with_two_readings() {
    for nodes in [2, 3] {
        for bad_skew in [30 * DAY, 2 * HOUR, -2 * HOUR, -30 * DAY] {
            for skew in [[0, bad_skew], [bad_skew, 0]] {
                let mut clock = MajorityClock::default();
                assert_eq!(cluster_time(&mut clock, 0, nodes, &[0, 0], UnixMillis(0)), Some(clock_reading(0, 0)));
                assert_eq!(
                    cluster_time(&mut clock, 20, nodes, &skew, UnixMillis(0)),
                    Some(clock_reading(20, 0)),
                    "{skew:?} of {nodes}"
                );

                let mut restarted = MajorityClock::default();
                let an_hour_ago = clock_reading(20, -HOUR);
                assert_eq!(
                    cluster_time(&mut restarted, 20, nodes, &skew, an_hour_ago),
                    Some(clock_reading(20, 0)),
                    "{skew:?}"
                );
            }
        }
    }
}

#[test]
fn single_node_uses_its_own_clock() {
    let mut clock = MajorityClock::default();
    for (now, skew) in [(0, 0), (1_000, 2 * HOUR), (2_000, 0), (3_000, -DAY), (4_000, 0)] {
        assert_eq!(cluster_time(&mut clock, now, 1, &[skew], UnixMillis(0)), Some(clock_reading(now, skew)));
    }
}

/// A freshly started leader must not use its own clock as the cluster time.
#[test]
fn no_cluster_time_without_initial_quorum() {
    let mut clock = MajorityClock::default();
    assert_eq!(cluster_time(&mut clock, 0, 3, &[30 * DAY], clock_reading(0, -HOUR)), None);
    assert_eq!(clock.cluster_time(at(0), &BTreeSet::new(), UnixMillis(0)), None, "the node is not a member yet");
    assert_eq!(cluster_time(&mut clock, 5, 3, &[30 * DAY, 0], clock_reading(0, -HOUR)), Some(clock_reading(5, 0)));
}

#[test]
fn cluster_time_advances_while_quorum_is_unreachable() {
    let mut clock = MajorityClock::default();
    cluster_time(&mut clock, 0, 3, &[0, 0, 0], UnixMillis(0));
    let day = DAY as u64;
    assert_eq!(cluster_time(&mut clock, day, 3, &[30 * DAY], UnixMillis(0)), Some(clock_reading(day, 0)));
    assert_eq!(
        cluster_time(&mut clock, day + 1, 3, &[30 * DAY, -200], UnixMillis(0)),
        Some(clock_reading(day, 0)),
        "cluster time pauses until the clocks catch up"
    );
    assert_eq!(cluster_time(&mut clock, day + 301, 3, &[30 * DAY, -200], UnixMillis(0)), Some(clock_reading(day, 101)));
}

/// Four of the seven nodes are learners, and their clocks are a day ahead.
#[test]
fn learner_skew_is_ignored_but_reported() {
    let mut clock = MajorityClock::default();
    let skews = [0, 0, 0, DAY, DAY, DAY, DAY];
    let time = cluster_time(&mut clock, 0, 3, &skews, UnixMillis(0)).unwrap();
    assert_eq!(time, clock_reading(0, 0));
    let mut skewed =
        |now| clock.skewed_clocks(at(now), time).into_iter().map(|skewed| skewed.node.0).collect::<Vec<_>>();
    assert_eq!((skewed(0), skewed(1_000)), (vec![], vec![4, 5, 6, 7]));
}

/// This happens if all nodes share a machine whose clock is set back, or if the ledger was written by a version that
/// trusted only the leader's clock.
#[test]
fn cluster_time_far_ahead_of_quorum_moves_back() {
    let mut clock = MajorityClock::default();
    cluster_time(&mut clock, 0, 3, &[DAY, DAY, DAY], UnixMillis(0));
    assert_eq!(cluster_time(&mut clock, 5_000, 3, &[0, 0, 0], clock_reading(0, DAY)), Some(clock_reading(5_000, 0)));
    assert_eq!(
        cluster_time(&mut clock, 5_020, 3, &[0, 0, 0], clock_reading(0, DAY)),
        Some(clock_reading(5_020, 0)),
        "the correction persists"
    );
    assert_eq!(cluster_time(&mut clock, 5_040, 3, &[0, 0, DAY], clock_reading(0, DAY)), Some(clock_reading(5_040, 0)));
}

/// Cluster time moves back only if it is far ahead of the clocks.
#[test]
fn cluster_time_pauses_for_slightly_lagging_clocks() {
    let mut clock = MajorityClock::default();
    cluster_time(&mut clock, 0, 3, &[0, 0, 0], UnixMillis(0));
    let lagging = [-30 * SECOND; 3];
    assert_eq!(cluster_time(&mut clock, 1_000, 3, &lagging, UnixMillis(0)), Some(clock_reading(0, 0)));
    assert_eq!(cluster_time(&mut clock, 30_500, 3, &lagging, UnixMillis(0)), Some(clock_reading(500, 0)));
}

#[test]
fn skew_is_reported_with_hysteresis() {
    let mut clock = MajorityClock::default();
    let mut reports = |now: u64, skew: i64| {
        let time = cluster_time(&mut clock, now, 3, &[0, skew, -900], UnixMillis(0)).unwrap();
        clock.skewed_clocks(at(now), time).iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(reports(0, 59 * SECOND), [""; 0]);
    assert_eq!(reports(1_000, 61 * SECOND), [""; 0], "a single heartbeat may have been delayed");
    assert_eq!(reports(1_900, 61 * SECOND), [""; 0]);
    assert_eq!(reports(2_000, 61 * SECOND), ["node 2's clock is 61 seconds ahead"]);
    assert_eq!(
        reports(3_000, 59 * SECOND),
        ["node 2's clock is 59 seconds ahead"],
        "the skew clears only at half the threshold"
    );
    assert_eq!(reports(4_000, 29 * SECOND), [""; 0]);
    assert_eq!(reports(5_000, 59 * SECOND), [""; 0]);
    assert_eq!(reports(6_000, 30 * DAY - 100), [""; 0]);
    assert_eq!(reports(7_000, 30 * DAY - 100), ["node 2's clock is 30 days ahead"]);
    assert_eq!(reports(8_000, -2 * HOUR - SECOND), ["node 2's clock is 2 hours behind"]);
    assert_eq!(reports(9_000, i64::MAX).len(), 1);
}

/// An event in a cluster with a minority of faulty clocks.
#[derive(Clone, Debug)]
enum ClockTestEvent {
    /// Advances time by this many milliseconds.
    Advance(u64),
    /// A node receives a heartbeat that was delayed by `delay_ms` milliseconds.
    Heartbeat { node: usize, sender: usize, delay_ms: u64 },
    /// A faulty clock is set to a new offset.
    SetClock { faulty: usize, skew: i64 },
    /// A node restarts, losing everything except the ledger.
    Restart(usize),
    /// A node appends an entry as leader. With `has_all_heartbeats`, it has just received a heartbeat from every node.
    Write { node: usize, has_all_heartbeats: bool },
}

fn random_event(rng: &mut SmallRng) -> ClockTestEvent {
    let node = rng.random_range(0..7);
    match rng.random_range(0..17) {
        0 => ClockTestEvent::Advance(rng.random_range(0..2_000)),
        1 => ClockTestEvent::Advance(rng.random_range(0..3 * DAY as u64)),
        2..10 => ClockTestEvent::Heartbeat { node, sender: rng.random_range(0..7), delay_ms: rng.random_range(0..100) },
        10..12 => {
            let limit = *[2 * SECOND, 120 * SECOND, 90 * DAY].choose(rng).unwrap();
            ClockTestEvent::SetClock { faulty: node, skew: rng.random_range(-limit..limit) }
        }
        12 => ClockTestEvent::Restart(node),
        _ => ClockTestEvent::Write { node, has_all_heartbeats: rng.random() },
    }
}

/// Correct clocks are within half a second of true time, so cluster time is never further ahead than that and no
/// right expires earlier. For a leader with readings from all nodes, cluster time must not lag either, or valid
/// signatures would be rejected. It never decreases, even across leaders.
#[test]
fn skewed_minority_cannot_cause_early_expiry() {
    const MAX_DELAY_MS: u64 = 100;
    for seed in 0..512 {
        println!("seed {seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        let nodes = rng.random_range(1..=7_usize);
        let faulty_nodes = (nodes - 1) / 2;
        let mut skew: Vec<i64> = (0..nodes).map(|_| rng.random_range(0..500)).collect();
        let mut clocks = vec![MajorityClock::default(); nodes];
        let mut now = MAX_DELAY_MS;
        let mut last_applied = UnixMillis(0);
        for _ in 0..rng.random_range(1..200) {
            match random_event(&mut rng) {
                ClockTestEvent::Advance(milliseconds) => now += milliseconds,
                ClockTestEvent::Heartbeat { node, sender, delay_ms } => {
                    let sender = sender % nodes;
                    clocks[node % nodes].observe(
                        member(sender as u16 + 1),
                        clock_reading(now - delay_ms, skew[sender]),
                        at(now),
                    );
                }
                ClockTestEvent::SetClock { faulty, skew: new_skew } if faulty < faulty_nodes => skew[faulty] = new_skew,
                ClockTestEvent::SetClock { .. } => {}
                ClockTestEvent::Restart(node) => clocks[node % nodes] = MajorityClock::default(),
                ClockTestEvent::Write { node, has_all_heartbeats } => {
                    let clock = &mut clocks[node % nodes];
                    for sender in (0..nodes).filter(|sender| has_all_heartbeats || *sender == node % nodes) {
                        clock.observe(
                            member(sender as u16 + 1),
                            clock_reading(now - MAX_DELAY_MS, skew[sender]),
                            at(now),
                        );
                    }
                    let time = clock.cluster_time(at(now), &voters(nodes as u16), last_applied);
                    assert!(
                        !has_all_heartbeats || time.is_some_and(|time| time >= clock_reading(now - MAX_DELAY_MS, 0)),
                        "cluster time is lagging: {time:?}"
                    );
                    if let Some(time) = time {
                        assert!(time <= clock_reading(now, 500), "{time:?} is ahead of {:?}", clock_reading(now, 500));
                        assert!(time >= last_applied, "{time:?} is behind {last_applied:?}");
                        last_applied = time;
                    }
                }
            }
        }
    }
}
