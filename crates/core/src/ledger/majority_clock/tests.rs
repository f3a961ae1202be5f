use image_cloud_base::id::{Incarnation, NodeId};
use proptest::prelude::*;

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

/// Returns the reading, at true time `now`, of a clock that is offset by `ahead`.
fn shows(now: u64, ahead: i64) -> Date {
    Date((START + now).saturating_add_signed(ahead))
}

fn at(milliseconds: u64) -> Moment {
    Moment::from_millis(milliseconds)
}

/// Records readings with the offsets in `ahead`, starting at node 1, and returns the cluster time.
fn date(clock: &mut MajorityClock, now: u64, of: u16, ahead: &[i64], ledger: Date) -> Option<Date> {
    for (node, ahead) in (1..).zip(ahead) {
        clock.hear(member(node), shows(now, *ahead), at(now));
    }
    clock.date(at(now), &voters(of), ledger)
}

#[test]
fn one_wrong_clock_does_not_move_the_date() {
    for nodes in 3..=7 {
        for wrong in [30 * DAY, 2 * HOUR, 90 * SECOND, -90 * SECOND, -30 * DAY, i64::MIN, i64::MAX] {
            let mut clock = MajorityClock::default();
            let mut ahead = vec![0; nodes];
            assert_eq!(date(&mut clock, 0, nodes as u16, &ahead, Date(0)), Some(shows(0, 0)));
            for node in 0..nodes {
                ahead[node] = wrong;
                let now = 1_000 * (node as u64 + 1);
                assert_eq!(date(&mut clock, now, nodes as u16, &ahead, Date(0)), Some(shows(now, 0)), "{ahead:?}");
                ahead[node] = 0;
            }
        }
    }
}

/// Only two clocks are available, because a node is down or the cluster has two nodes, and one of them is skewed.
#[test]
fn of_two_clocks_the_wrong_one_does_not_count() {
    for nodes in [2, 3] {
        for wrong in [30 * DAY, 2 * HOUR, -2 * HOUR, -30 * DAY] {
            for ahead in [[0, wrong], [wrong, 0]] {
                let mut clock = MajorityClock::default();
                assert_eq!(date(&mut clock, 0, nodes, &[0, 0], Date(0)), Some(shows(0, 0)));
                assert_eq!(date(&mut clock, 20, nodes, &ahead, Date(0)), Some(shows(20, 0)), "{ahead:?} of {nodes}");

                let mut restarted = MajorityClock::default();
                let an_hour_ago = shows(20, -HOUR);
                assert_eq!(date(&mut restarted, 20, nodes, &ahead, an_hour_ago), Some(shows(20, 0)), "{ahead:?}");
            }
        }
    }
}

#[test]
fn the_date_of_a_single_node_is_its_own_clock() {
    let mut clock = MajorityClock::default();
    for (now, ahead) in [(0, 0), (1_000, 2 * HOUR), (2_000, 0), (3_000, -DAY), (4_000, 0)] {
        assert_eq!(date(&mut clock, now, 1, &[ahead], Date(0)), Some(shows(now, ahead)));
    }
}

/// A freshly started leader must not use its own clock as the cluster time.
#[test]
fn there_is_no_date_until_a_majority_is_heard() {
    let mut clock = MajorityClock::default();
    assert_eq!(date(&mut clock, 0, 3, &[30 * DAY], shows(0, -HOUR)), None);
    assert_eq!(clock.date(at(0), &BTreeSet::new(), Date(0)), None, "a node that is not a member yet");
    assert_eq!(date(&mut clock, 5, 3, &[30 * DAY, 0], shows(0, -HOUR)), Some(shows(5, 0)));
}

#[test]
fn the_date_goes_on_while_a_majority_is_silent() {
    let mut clock = MajorityClock::default();
    date(&mut clock, 0, 3, &[0, 0, 0], Date(0));
    let day = DAY as u64;
    assert_eq!(date(&mut clock, day, 3, &[30 * DAY], Date(0)), Some(shows(day, 0)));
    assert_eq!(
        date(&mut clock, day + 1, 3, &[30 * DAY, -200], Date(0)),
        Some(shows(day, 0)),
        "the date waits until the clocks have reached it"
    );
    assert_eq!(date(&mut clock, day + 301, 3, &[30 * DAY, -200], Date(0)), Some(shows(day, 101)));
}

/// Four of the seven nodes are learners, and their clocks are a day ahead.
#[test]
fn a_learners_clock_does_not_count_but_is_reported_if_wrong() {
    let mut clock = MajorityClock::default();
    let learners_too = [0, 0, 0, DAY, DAY, DAY, DAY];
    let date = date(&mut clock, 0, 3, &learners_too, Date(0)).unwrap();
    assert_eq!(date, shows(0, 0));
    let mut wrong = |now| clock.wrong(at(now), date).into_iter().map(|wrong| wrong.node.0).collect::<Vec<_>>();
    assert_eq!((wrong(0), wrong(1_000)), (vec![], vec![4, 5, 6, 7]));
}

/// This happens if all nodes share a machine whose clock is set back, or if the ledger was written by a version that
/// trusted only the leader's clock.
#[test]
fn a_date_far_ahead_of_a_majority_goes_back() {
    let mut clock = MajorityClock::default();
    date(&mut clock, 0, 3, &[DAY, DAY, DAY], Date(0));
    assert_eq!(date(&mut clock, 5_000, 3, &[0, 0, 0], shows(0, DAY)), Some(shows(5_000, 0)));
    assert_eq!(date(&mut clock, 5_020, 3, &[0, 0, 0], shows(0, DAY)), Some(shows(5_020, 0)), "also the next time");
    assert_eq!(date(&mut clock, 5_040, 3, &[0, 0, DAY], shows(0, DAY)), Some(shows(5_040, 0)));
}

/// Cluster time moves back only if it is far ahead of the clocks.
#[test]
fn the_date_waits_for_clocks_that_are_a_little_behind() {
    let mut clock = MajorityClock::default();
    date(&mut clock, 0, 3, &[0, 0, 0], Date(0));
    let back = [-30 * SECOND; 3];
    assert_eq!(date(&mut clock, 1_000, 3, &back, Date(0)), Some(shows(0, 0)));
    assert_eq!(date(&mut clock, 30_500, 3, &back, Date(0)), Some(shows(500, 0)));
}

#[test]
fn a_wrong_clock_is_reported_until_it_is_right_again() {
    let mut clock = MajorityClock::default();
    let mut reported = |now: u64, ahead: i64| {
        let date = date(&mut clock, now, 3, &[0, ahead, -900], Date(0)).unwrap();
        clock.wrong(at(now), date).iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(reported(0, 59 * SECOND), [""; 0]);
    assert_eq!(reported(1_000, 61 * SECOND), [""; 0], "one heartbeat may have been held up");
    assert_eq!(reported(1_900, 61 * SECOND), [""; 0]);
    assert_eq!(reported(2_000, 61 * SECOND), ["the clock of node 2 is 61 seconds ahead"]);
    assert_eq!(
        reported(3_000, 59 * SECOND),
        ["the clock of node 2 is 59 seconds ahead"],
        "it counts as wrong until it is off by half as much"
    );
    assert_eq!(reported(4_000, 29 * SECOND), [""; 0]);
    assert_eq!(reported(5_000, 59 * SECOND), [""; 0]);
    assert_eq!(reported(6_000, 30 * DAY - 100), [""; 0]);
    assert_eq!(reported(7_000, 30 * DAY - 100), ["the clock of node 2 is 30 days ahead"]);
    assert_eq!(reported(8_000, -2 * HOUR - SECOND), ["the clock of node 2 is 2 hours behind"]);
    assert_eq!(reported(9_000, i64::MAX).len(), 1);
}

/// An event in a cluster with a minority of faulty clocks.
#[derive(Clone, Debug)]
enum Event {
    /// Advances time by this many milliseconds.
    Passes(u64),
    /// A node receives a heartbeat that was delayed by `late` milliseconds.
    Hears { node: usize, of: usize, late: u64 },
    /// A faulty clock is set to a new offset.
    Set { wrong: usize, ahead: i64 },
    /// A node restarts, losing everything except the ledger.
    Restarts(usize),
    /// A node appends an entry as leader. With `hears_all`, it has just received a heartbeat from every node.
    Writes { node: usize, hears_all: bool },
}

fn event() -> impl Strategy<Value = Event> {
    let passes = prop_oneof![0..2_000_u64, 0..3 * DAY as u64].prop_map(Event::Passes);
    let ahead = prop_oneof![-2_000..2_000_i64, -120 * SECOND..120 * SECOND, -90 * DAY..90 * DAY];
    let node = 0..7_usize;
    prop_oneof![
        2 => passes,
        8 => (node.clone(), node.clone(), 0..100_u64).prop_map(|(node, of, late)| Event::Hears { node, of, late }),
        2 => (node.clone(), ahead).prop_map(|(wrong, ahead)| Event::Set { wrong, ahead }),
        1 => node.clone().prop_map(Event::Restarts),
        4 => (node, any::<bool>()).prop_map(|(node, hears_all)| Event::Writes { node, hears_all }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// Correct clocks are within half a second of true time, so cluster time is never further ahead than that and no
    /// right expires earlier. For a leader with readings from all nodes, cluster time must not lag either, or valid
    /// signatures would be rejected. It never decreases, even across leaders.
    #[test]
    fn a_minority_of_wrong_clocks_lets_no_right_expire_early(
        nodes in 1..=7_usize,
        differ in proptest::collection::vec(0..500_i64, 7),
        events in proptest::collection::vec(event(), 1..200),
    ) {
        const LATE: u64 = 100;
        let wrong_nodes = (nodes - 1) / 2;
        let (mut ahead, mut clocks) = (differ, vec![MajorityClock::default(); nodes]);
        let (mut now, mut ledger) = (LATE, Date(0));
        for event in events {
            match event {
                Event::Passes(milliseconds) => now += milliseconds,
                Event::Hears { node, of, late } => {
                    let of = of % nodes;
                    clocks[node % nodes].hear(member(of as u16 + 1), shows(now - late, ahead[of]), at(now));
                }
                Event::Set { wrong, ahead: by } if wrong < wrong_nodes => ahead[wrong] = by,
                Event::Set { .. } => {}
                Event::Restarts(node) => clocks[node % nodes] = MajorityClock::default(),
                Event::Writes { node, hears_all } => {
                    let clock = &mut clocks[node % nodes];
                    for of in (0..nodes).filter(|of| hears_all || *of == node % nodes) {
                        clock.hear(member(of as u16 + 1), shows(now - LATE, ahead[of]), at(now));
                    }
                    let date = clock.date(at(now), &voters(nodes as u16), ledger);
                    prop_assert!(!hears_all || date.is_some_and(|date| date >= shows(now - LATE, 0)), "late: {date:?}");
                    if let Some(date) = date {
                        prop_assert!(date <= shows(now, 500), "{date:?} is ahead of {:?}", shows(now, 500));
                        prop_assert!(date >= ledger, "{date:?} is behind {ledger:?}");
                        ledger = date;
                    }
                }
            }
        }
    }
}
