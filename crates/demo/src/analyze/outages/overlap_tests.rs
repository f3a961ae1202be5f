//! The times of failures and connection losses for which several pieces of evidence overlap.

use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::status::NodeState::{Active, Failed, Recovering, Stopping};

use super::*;
use crate::analyze::silences::SilenceNarrower;
use crate::cluster::clock_offset::NodeClock;
use crate::cluster::history::{HeartbeatGap, Silence};
use crate::test_fixtures::{START_UNIX_MS, event, events, manifest, state_change};

/// Analyzes a run of 20 s, whose load generator was paused from 14 s to 17 s.
fn find(events: &[NodeEvent], silences: &[Silence]) -> (Vec<NodeFailureReport>, Vec<ConnectionLoss>) {
    let at = |ms: u64| START_UNIX_MS + ms;
    let manifest = RunManifest { pauses_ms: vec![(at(14_000), at(17_000))], ..manifest() };
    let silences: Vec<_> = silences.iter().map(|silence| silence.map_times(at)).collect();
    let periods = SilenceNarrower::new(&silences, START_UNIX_MS).finish(at(20_000));
    find_failures(&manifest, events, &periods, at(20_000))
}

fn silence(node: u16, from_ms: u64, until_ms: Option<u64>) -> Silence {
    Silence { node: NodeId(node), from_ms, missed_ms: from_ms + 200, until_ms, ..Silence::default() }
}

fn loss(node: u16, from_s: f64, until_s: Option<f64>) -> ConnectionLoss {
    ConnectionLoss { node: NodeId(node), from_s, until_s, was_running: false }
}

fn times(failures: &[NodeFailureReport]) -> Vec<[f64; 3]> {
    failures.iter().map(|failure| [failure.from_s, failure.until_s.unwrap(), failure.active_again_s.unwrap()]).collect()
}

#[test]
fn only_a_much_longer_heartbeat_gap_extends_a_reported_failure() {
    for (from_ms, length_ms, expected, has_sync) in
        [(1800, 3000, [2.0, 4.0, 4.14], true), (1000, 6000, [1.0, 7.0, 7.0], false)]
    {
        let heartbeat_gap = Some(HeartbeatGap { from_ms, length_ms, has_ended: true });
        let (failures, losses) = find(&events(), &[Silence { heartbeat_gap, ..silence(1, 900, Some(12_000)) }]);
        assert_eq!(times(&failures), [expected]);
        assert_eq!(failures[0].recovery.is_some(), has_sync);
        assert_eq!(losses, [loss(1, expected[1], Some(12.0))]);
    }
}

#[test]
fn partition_resumes_after_a_failure_within_it() {
    let cut = |peer| NetworkLinkFault { cut_in: true, cut_out: true, ..NetworkLinkFault::none(NodeId(peer)) };
    let events = [
        event(1, 1, 1000, NodeEventKind::LinkFaults { faults: vec![cut(2), cut(3)] }),
        state_change(1, 2, 2000, Active, Failed),
        state_change(1, 3, 3000, Failed, Recovering),
        state_change(1, 4, 3500, Recovering, Active),
        event(1, 5, 5000, NodeEventKind::LinkFaults { faults: vec![cut(2)] }),
    ];
    let (failures, _) = find(&events, &[]);
    assert_eq!(times(&failures), [[1.0, 2.0, 2.0], [2.0, 3.0, 3.5], [3.5, 5.0, 5.0]]);
    assert_eq!(failures[2].verb(), "was partitioned");
}

#[test]
fn shutdown_counts_unless_the_node_has_already_failed() {
    let events = [
        state_change(1, 1, 1000, Active, Failed),
        state_change(1, 2, 2000, Failed, Stopping),
        state_change(2, 1, 3000, Active, Stopping),
    ];
    let (failures, _) = find(&events, &[]);
    let found: Vec<_> = failures.iter().map(|failure| (failure.from_s, failure.verb())).collect();
    assert_eq!(found, [(1.0, "failed"), (3.0, "was shut down")]);
}

#[test]
fn second_observer_supplies_the_end_of_a_failure() {
    let unfinished = Silence { is_down: true, ..silence(1, 1000, None) };
    let finished = Silence { restarted_ms: Some(3000), active_ms: Some(4500), ..silence(1, 1200, Some(4000)) };
    let (failures, _) = find(&[], &[unfinished, finished]);
    assert_eq!(times(&failures), [[1.0, 3.0, 4.5]]);
}

#[test]
fn briefly_observed_loss_counts_only_if_it_was_refused_or_outlasts_the_run() {
    let silences = [
        silence(1, 6000, Some(9000)),
        silence(2, 1000, Some(1500)),
        Silence { was_refused: true, ..silence(2, 2000, Some(2500)) },
        silence(3, 13_500, Some(17_500)),
        silence(3, 19_500, None),
    ];
    let (_, losses) = find(&[], &silences);
    assert_eq!(losses, [loss(2, 2.0, Some(2.5)), loss(1, 6.0, Some(9.0)), loss(3, 19.5, None)]);
}

#[test]
fn pauses_add_up_within_the_period() {
    assert_eq!(paused_ms(&[(0, 5), (8, 20), (30, 35), (48, 60), (70, 90)], 10, 50), 10 + 5 + 2);
}

#[test]
fn failover_has_the_clock_errors_of_the_old_and_the_new_coordinator() {
    let mut manifest = manifest();
    for (node, error_ms) in [(3, 40), (1, 5), (2, 7)] {
        manifest.cluster.clocks.push(NodeClock { node: NodeId(node), offset_ms: 0, error_ms });
    }
    let (failures, _) = find_failures(&manifest, &events(), &[], START_UNIX_MS + 6000);
    assert_eq!(failures[0].failover.unwrap().error_ms, 12.0);
}
