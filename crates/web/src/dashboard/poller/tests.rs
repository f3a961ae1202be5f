use std::net::TcpListener;

use image_cloud_client::ClientSettings;
use image_cloud_protocol::election::ElectionCause;
use image_cloud_protocol::id::Term;
use image_cloud_protocol::load::{AddedLoad, LoadParts, PlannedTransfer};
use image_cloud_protocol::network_faults::NetworkLinkFault;

use super::*;
use crate::test_fixtures::{connect, json_response, overview_of, peer, start_node, status};

fn observe(overview: &ClusterOverview) -> Vec<NodeObservation> {
    let mut state = DashboardPollState::default();
    overview.nodes.iter().map(|row| state.sample_node(row, overview, MonotonicTime(0))).collect()
}

#[test]
fn job_rate_covers_five_polls_of_one_node_and_restarts_with_it() {
    let mut state = DashboardPollState::default();
    let mut rates = Vec::new();
    for (poll, jobs_done) in [100, 110, 130, 160, 200, 250, 3, 7].into_iter().enumerate() {
        let time = MonotonicTime::from_millis(500 * poll as u64);
        rates.push(state.update_job_rate(&NodeStatus { jobs_done, ..status(1) }, time));
        state.update_job_rate(&status(2), time);
    }
    assert_eq!(rates, [None, Some(20.0), Some(30.0), Some(40.0), Some(50.0), Some(70.0), None, Some(8.0)]);
}

#[test]
fn latency_is_the_jobs_in_flight_divided_by_the_throughput() {
    let parts = LoadParts { jobs: 1.5.into(), added: 5.0.into(), ..LoadParts::default() };
    let six_jobs = NodeStatus { load: parts.total(), load_parts: Some(parts), workers: 4, ..status(1) };
    let four_jobs = NodeStatus { load_parts: Some(LoadParts { jobs: 2.0.into(), ..parts }), workers: 2, ..status(2) };
    let nodes = [25.0, 15.0].map(|rate| NodeObservation { jobs_per_s: Some(rate), ..NodeObservation::default() });
    let metrics = estimate_metrics(&overview_of([six_jobs, four_jobs]), &nodes);
    assert_eq!(metrics, LiveMetrics { per_s: 40.0, typical_ms: Some(250.0), ..LiveMetrics::default() });
}

#[test]
fn node_is_reported_once_when_it_becomes_unreachable() {
    let mut state = DashboardPollState::default();
    assert!(state.update_reachable(&overview_of([1, 2, 3].map(status))).is_empty());
    let without_second = overview_of([NodeStatus { peers: vec![peer(2, 5)], ..status(1) }, status(3), status(4)]);
    assert_eq!(state.update_reachable(&without_second), [NodeId(2)]);
    assert!(state.update_reachable(&without_second).is_empty());
}

#[test]
fn links_show_injected_faults_and_missing_heartbeats_of_active_members() {
    let faults = vec![
        NetworkLinkFault { cut_in: true, ..NetworkLinkFault::none(NodeId(6)) },
        NetworkLinkFault { delay_ms: 50, ..NetworkLinkFault::none(NodeId(7)) },
        NetworkLinkFault { loss: 0.5, ..NetworkLinkFault::none(NodeId(8)) },
    ];
    let peers = vec![peer(1, 1501), peer(3, 1500), peer(4, 9000), peer(5, 9000)];
    let standby = NodeStatus { stands_by: true, peers: vec![peer(3, 9000)], ..status(4) };
    let nodes = observe(&overview_of([status(1), NodeStatus { faults, peers, ..status(2) }, status(3), standby]));
    let frame = DashboardFrame::from_observation(ClusterObservation { nodes, ..ClusterObservation::default() });
    let links: Vec<_> = frame.links.iter().map(|link| (link.one.0, link.other.0, link.is_cut)).collect();
    assert_eq!(links, [(1, 2, true), (2, 6, true), (2, 7, false), (2, 8, false)]);
}

#[test]
fn unreachable_node_is_live_only_after_recent_contact_with_a_peer() {
    let nodes = observe(&overview_of([NodeStatus { peers: vec![peer(2, 299), peer(3, 300)], ..status(1) }]));
    assert!(nodes[1].is_heard && !nodes[2].is_heard);
}

#[test]
fn frame_shows_the_state_of_each_node() {
    let overview = overview_of([
        status(1),
        NodeStatus { state: NodeState::Recovering, load: 0.75.into(), applied: 33, ..status(2) },
        NodeStatus { state: NodeState::Stopping, ..status(3) },
        NodeStatus { state: NodeState::Failed, ..status(4) },
        NodeStatus { stands_by: true, ..status(5) },
        NodeStatus { role: RaftRole::Learner, ..status(6) },
        NodeStatus { role: RaftRole::Leader, without_quorum_ms: Some(2000), ..status(7) },
        status(8),
        status(9),
    ]);
    let frame = DashboardFrame::from_observation(ClusterObservation {
        nodes: observe(&overview),
        coordinator: overview.coordinator,
        ..ClusterObservation::default()
    });
    let labels: Vec<&str> = frame.nodes.iter().map(|node| node.word).collect();
    assert_eq!(
        labels[..7],
        ["coordinator", "catching up", "stopping", "failed", "standby", "not a voter", "partitioned"]
    );
    assert_eq!(frame.nodes[6].note, Some("stale leader, cannot commit"));
    assert_eq!(frame.writes.why, "5 of 8 nodes in the quorum");
    assert_eq!(frame.jobs.why, "5 of 9 nodes accepting jobs");
    let second = &frame.nodes[1];
    assert_eq!((second.term, second.lag), (Some(Term(9)), Some(7)));
    assert_eq!(second.load.unwrap().hundredths(), 75);
}

#[test]
fn added_load_and_the_planned_transfer_name_their_nodes() {
    let display = AddedLoadDisplay::from_overview(&overview_of([
        NodeStatus { planned_transfer: Some(PlannedTransfer { to: NodeId(3), remaining_ms: 7500 }), ..status(1) },
        NodeStatus { added_load: Some(AddedLoad { load: 5.0.into(), remaining_ms: 4000 }), ..status(2) },
    ]));
    assert_eq!(display.added.into_keys().collect::<Vec<_>>(), [NodeId(2)]);
    assert!(display.transfer.unwrap().starts_with("Node 1 transfers leadership to node 3 in 8 s"));
}

fn elected(node: NodeId, term: Term, cause: ElectionCause) -> NodeEvent {
    let result = ElectionResult {
        coordinator: ElectedCoordinator { term, node },
        vacancy: None,
        caller: None,
        cause,
        standings: Vec::new(),
        campaign: None,
        votes: Vec::new(),
        voters: 3,
        took_micros: 0,
        transferred_to: None,
    };
    NodeEvent { seq: 1, at_unix_ms: 0, node, term, state: NodeState::Active, what: NodeEventKind::Elected(result) }
}

#[tokio::test]
async fn frames_explain_the_current_election_and_remember_the_last_coordinator() {
    // No request is sent, because an event describes the election.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let cluster = Cluster::new(ClientSettings::new(vec![address.parse().unwrap()], 1)).unwrap();
    let mut builder = FrameBuilder { cluster, stats: None, state: DashboardPollState::default() };
    let poll = |overview, events| ClusterPollResult { reports: Vec::new(), overview, events };

    let events = vec![
        elected(NodeId(1), Term(9), ElectionCause::PlannedStop),
        elected(NodeId(2), Term(8), ElectionCause::Silence),
    ];
    let (healthy, _) = builder.process_poll(poll(overview_of([status(1)]), events)).await;
    assert!(healthy.headline.contains("term 9 because the previous coordinator was shut down"));

    let (down, timeline) = builder.process_poll(poll(overview_of([]), Vec::new())).await;
    assert!(down.details.contains("was node 1, in term 9."));
    assert_eq!(down.heard, Some(healthy.at));
    assert_eq!(timeline, [TimelineEvent { at: down.at, text: "Node 1 is unreachable.".into() }]);
}

#[tokio::test]
async fn election_without_an_event_comes_from_the_stored_history() {
    let history = [8, 9, 10].map(|term| match elected(NodeId(1), Term(term), ElectionCause::Silence).what {
        NodeEventKind::Elected(election) => election,
        _ => unreachable!(),
    });
    let response = json_response(&history);
    let cluster = connect(&[start_node(move |_| response.clone()).await]);
    let [previous, current, _] = history;
    let state = DashboardPollState { election: Some(previous), ..DashboardPollState::default() };
    let mut builder = FrameBuilder { cluster, stats: None, state };
    builder.update_election(&overview_of([status(1)]), Vec::new()).await;
    assert_eq!(builder.state.election, Some(current));
}
