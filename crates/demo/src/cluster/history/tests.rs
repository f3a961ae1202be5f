use image_cloud_protocol::election::ElectionCause;
use image_cloud_protocol::id::{Incarnation, LogPosition, NodeLoad};
use image_cloud_protocol::node_counters::NodeCounters;
use serde_json::json;

use super::*;
use crate::cluster::node_stats::ResourceUsage;
use crate::test_fixtures::{START_UNIX_MS as START, election_event, event};

const ADDRESS: &str = "http://h:1";

/// Returns a status whose counters are different multiples of `seconds`, the node's uptime.
fn status(node: u16, seconds: u64) -> NodeStatus {
    let status = json!({
        "node": node, "incarnation": Incarnation(1), "address": "", "version": "", "role": "follower", "term": 4,
        "state": "active", "load": 0, "workers": 1, "queued": 0, "running": 0, "commit": 0, "applied": 0,
        "last_log": LogPosition::default(), "memory_bytes": 0, "peers": [], "uptime_ms": seconds * 1000,
        "jobs_done": seconds * 2, "jobs_refused": seconds * 3, "repeats_answered": seconds * 5,
        "placements": seconds * 7, "cpu_ms": seconds * 500,
    });
    serde_json::from_value(status).unwrap()
}

fn at(ms: u64) -> Exchange {
    Exchange { sent_ms: START + ms, received_ms: START + ms }
}

fn respond(history: &mut ClusterHistory, ms: u64, status: NodeStatus) {
    history.record_status(ADDRESS, ClockedStatus { status, clock: None, counters: None, settings: None }, at(ms));
}

fn coordinator_known(node: u16, term: u64) -> NodeEventKind {
    NodeEventKind::CoordinatorKnown { coordinator: ElectedCoordinator { term: Term(term), node: NodeId(node) } }
}

#[test]
fn node_row_covers_only_the_load_and_continues_across_a_restart() {
    let mut history = ClusterHistory::default();
    respond(&mut history, 0, NodeStatus { memory_bytes: 999, ..status(1, 59) });
    respond(&mut history, 1000, status(1, 60));
    history.start_load(START + 1000);
    // The old process works for three seconds of the load, and the new one for one.
    for (ms, uptime_s, load, memory_bytes) in [(2000, 61, 50, 10), (4000, 63, 300, 30), (9000, 1, 100, 20)] {
        let load = NodeLoad::from_hundredths(load);
        respond(&mut history, ms, NodeStatus { load, memory_bytes, ..status(1, uptime_s) });
    }
    let row = history.observations(START + 10_000).nodes.remove(0);
    assert_eq!([row.jobs_done, row.jobs_refused, row.repeats_answered, row.placements], [8, 12, 20, 28]);
    assert_eq!([row.load_mean, f64::from(row.load_max)], [1.5, 3.0]);
    assert_eq!(row.usage, ResourceUsage { cpu_ms: 2000, cpu_cores: 0.25, memory_max_bytes: 30 });
}

#[test]
fn usage_holds_the_increases_across_a_restart() {
    let mut usage = ClusterUsage::default();
    for (at_ms, uptime_s, has_restarted) in [(1000, 60, false), (3000, 62, false), (9000, 1, true)] {
        let election_messages = [("ok".to_owned(), uptime_s * 3)].into();
        let counters = NodeCounters { worker_busy_ms: uptime_s * 100, election_messages };
        usage.record(at_ms, &status(1, uptime_s), Some(counters), has_restarted);
    }
    usage.shift(-1000);
    assert_eq!(usage.workers[&NodeId(1)].during(1000.0, 9000.0), (200.0, 7000.0));
    assert_eq!(usage.processors[&NodeId(1)].during(1000.0, 9000.0), (1000.0, 7000.0));
    let messages: Vec<_> = usage.messages.iter().map(|sample| (sample.period_ms, sample.counts["ok"])).collect();
    assert_eq!(messages, [([0, 2000], 6), ([7000, 8000], 3)]);
}

#[test]
fn peers_decide_whether_a_member_that_never_responded_is_up() {
    let peer = |node, last_seen_ms| PeerStatus {
        node: NodeId(node),
        address: None,
        state: NodeState::Active,
        load: NodeLoad::from_hundredths(0),
        last_seen_ms,
        problem: None,
    };
    let peers = vec![
        peer(2, Some(1500)),
        peer(3, Some(1501)),
        peer(4, None),
        PeerStatus { state: NodeState::Recovering, ..peer(5, Some(0)) },
        PeerStatus { problem: Some("wrong key".to_owned()), ..peer(6, Some(0)) },
    ];
    let mut history = ClusterHistory::default();
    respond(&mut history, 0, NodeStatus { peers, ..status(1, 60) });
    let mut members = history.members();
    assert_eq!(members.up, BTreeSet::from([1, 2].map(NodeId)));

    for (node, expected) in [(3, [false, false]), (4, [true, false]), (5, [true, true])] {
        members.set(NodeId(node), true);
        assert_eq!([members.has_quorum(), members.can_spare_one()], expected, "{node} of 6");
    }
}

#[test]
fn silent_or_recovering_node_is_awaited_but_a_stopped_one_is_not() {
    let mut history = ClusterHistory::default();
    history.record_miss(NodeId(1), ADDRESS, START, true);
    assert!(!history.awaits_recovery());
    history.record_miss(NodeId(2), ADDRESS, START, false);
    assert!(history.awaits_recovery());
    respond(&mut history, 1000, NodeStatus { state: NodeState::Recovering, ..status(2, 60) });
    assert!(history.awaits_recovery());
    respond(&mut history, 2000, status(2, 61));
    assert!(!history.awaits_recovery());
}

#[test]
fn coordinator_that_no_event_names_is_recorded_once() {
    let mut history = ClusterHistory::default();
    let coordinator = Some(ElectedCoordinator { term: Term(3), node: NodeId(2) });
    respond(&mut history, 100, NodeStatus { coordinator, ..status(1, 60) });
    history.record_events(NodeId(1), &mut [], at(200));
    history.record_events(NodeId(1), &mut [], at(300));
    let expected = NodeEvent { term: Term(4), ..event(1, 0, 100, coordinator_known(2, 3)) };
    assert_eq!(json!(history.events()), json!([expected]));
}

#[test]
fn log_record_replaces_a_missing_election_report_at_its_first_mention() {
    let reported = election_event(1, 1, 100, 4, ElectionCause::Silence);
    let missing = NodeEvent { term: Term(5), ..election_event(2, 0, 200, 5, ElectionCause::Silence) };
    let mut history = ClusterHistory::default();
    history.record_events(NodeId(1), &mut [reported.clone(), event(1, 2, 300, coordinator_known(2, 5))], at(900));
    history.record_events(NodeId(3), &mut [event(3, 1, 200, coordinator_known(2, 5))], at(900));

    let records = [&reported, &missing].map(|event| match &event.what {
        NodeEventKind::Elected(record) => record.clone(),
        _ => unreachable!(),
    });
    history.add_election_records(records.into());
    assert_eq!(json!(history.events()[3..]), json!([missing]));
}

#[test]
fn node_without_a_majority_is_believed_only_while_its_refusing_peer_may_have_exited() {
    let lost_peer = |node| PeerStatus {
        node: NodeId(node),
        address: None,
        state: NodeState::Active,
        load: NodeLoad::from_hundredths(0),
        last_seen_ms: Some(3000),
        problem: None,
    };
    for (uptime_on_return_s, is_believed) in [(None, true), (Some(1), true), (Some(65), false)] {
        let mut history = ClusterHistory::default();
        respond(&mut history, 0, status(2, 60));
        history.record_miss(NodeId(2), ADDRESS, START + 200, true);
        respond(&mut history, 3000, NodeStatus { peers: vec![lost_peer(2), lost_peer(3)], ..status(1, 63) });
        if let Some(uptime_s) = uptime_on_return_s {
            respond(&mut history, 5000, status(2, uptime_s));
        }
        let silence = history.observations(START + 6000).silences[0];
        assert_eq!(silence.heartbeat_gap.is_some(), is_believed, "{silence:?}");
    }
}
