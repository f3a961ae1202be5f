use super::*;
use crate::test_fixtures::{failed_record, success_record};

fn silence() -> Silence {
    Silence { node: NodeId(1), from_ms: 1000, missed_ms: 1300, until_ms: Some(9000), ..Silence::default() }
}

fn with_gap(length_ms: u64) -> Silence {
    Silence { heartbeat_gap: Some(HeartbeatGap { from_ms: 1050, length_ms, has_ended: true }), ..silence() }
}

fn downtime(silence: Silence, last_response_ms: u64) -> Option<Downtime> {
    QuietPeriod { silence, from_ms: last_response_ms, until_ms: silence.until_ms }.downtime(30_000)
}

#[test]
fn silence_narrows_to_its_longest_part_without_a_response_of_its_node() {
    let ongoing = Silence { node: NodeId(2), until_ms: None, ..silence() };
    let mut narrower = SilenceNarrower::new(&[ongoing, silence()], 500);
    narrower.add(&failed_record(0, "timeout", 0, 3500));
    for (node, finished_ms) in [(1, 1500), (2, 2500), (1, 5500), (1, 6500), (1, 20_000)] {
        narrower.add(&success_record(0, node, 0, finished_ms));
    }
    let periods: Vec<_> = narrower.finish(30_000).iter().map(|period| (period.from_ms, period.until_ms)).collect();
    assert_eq!(periods, [(2000, Some(6000)), (3000, None)]);
}

#[test]
fn failure_needs_evidence() {
    let short = Silence { until_ms: Some(3000), ..with_gap(1600) };
    let still_running = Silence { is_down: true, had_heartbeats: true, ..silence() };
    for silence in [silence(), with_gap(1400), short, still_running] {
        assert!(downtime(silence, 1100).is_none(), "{silence:?}");
    }
    assert!(downtime(with_gap(3000), 5000).is_none(), "the gap ended before the last response");
    assert!(downtime(Silence { was_refused: true, ..short }, 1100).is_some());
}

#[test]
fn failure_is_dated_by_its_best_evidence() {
    let restarted = |at_ms| Silence { restarted_ms: Some(at_ms), ..silence() };
    for (silence, last_response_ms, expected) in [
        (Silence { is_down: true, ..silence() }, 1100, (1100, Some(200), 1000, None)),
        (restarted(2500), 1100, (1100, Some(1400), 1000, None)),
        (restarted(6000), 1100, (6000, None, 1000, None)),
        (Silence { was_refused: true, ..restarted(6000) }, 1100, (1100, Some(200), 1000, None)),
        (with_gap(3000), 1100, (1050, Some(20), 1050, Some(4050))),
        (with_gap(7000), 1100, (1050, Some(20), 1050, None)),
        (with_gap(7000), 2700, (2700, Some(1700), 1700, None)),
    ] {
        let found = downtime(silence, last_response_ms).unwrap();
        assert_eq!((found.from_ms, found.error_ms, found.last_running_ms, found.resumed_ms), expected, "{silence:?}");
    }
}
