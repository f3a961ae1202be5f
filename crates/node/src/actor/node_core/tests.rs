//! Tests what the core passes from one state machine to another, where a whole cluster would soon make up for a loss.

use std::collections::VecDeque;

use image_cloud_core::node_lifecycle::NodeLifecycleInput;
use image_cloud_load::completion_time::JobSize;
use image_cloud_protocol::election::{ElectionCause, ElectionMessage, ElectionRoundId, Heartbeat};
use image_cloud_protocol::id::{Incarnation, LogPosition};
use image_cloud_protocol::load::{JobWork, LoadReport, ServiceTime};
use image_cloud_protocol::peer_frame::PeerHeartbeat;
use image_cloud_protocol::placement::PlacementHints;
use image_cloud_protocol::state_sync::PlacementLoadEntry;
use image_cloud_protocol::status::ElectedCoordinator;

use super::*;
use crate::jobs::LoadSample;

pub const NOW: MonotonicTime = MonotonicTime::from_millis(1000);

pub fn member(node: u16) -> MemberId {
    MemberId { node: NodeId(node), incarnation: Incarnation(1) }
}

/// Returns node 1 of three, which is Recovering.
fn start() -> NodeCore {
    start_among(3)
}

pub fn start_among(nodes: u16) -> NodeCore {
    let (every, shortest, longest) = (Duration::from_secs(30), Duration::ZERO, Duration::ZERO);
    let settings = NodeCoreSettings {
        election: election::ElectionSettings::new(member(1), (1..=nodes).map(NodeId).collect()),
        detector: failure_detector::FailureDetectorSettings::new((2..=nodes).map(NodeId).collect()),
        recovery: node_lifecycle::NodeLifecycleSettings::new(NodeId(1)),
        failures: failure_injection::FailureInjectorSettings {
            random: false,
            probability: 0.0,
            every,
            shortest,
            longest,
        },
        configured: (1..=nodes).map(|node| (NodeId(node), format!("127.0.0.1:800{node}").parse().unwrap())).collect(),
    };
    let mut core = NodeCore::new(NOW, 0, settings);
    let jobs = LoadSample { load: 0.1.into(), pressure: 0.2.into(), ..LoadSample::default() };
    core.step(NOW, NodeCoreEvent::Tick(TickSample { workers: 1, jobs, ..TickSample::default() }));
    core
}

pub fn hear(core: &mut NodeCore, node: u16, state: NodeState, job_ms: u64) {
    let (load, pressure) = (0.3.into(), 0.4.into());
    let heartbeat =
        Heartbeat { sequence: job_ms, state, load, pressure, jobs_accepted: 100, ..Heartbeat::idle(member(node)) };
    let mut report = LoadReport::default();
    report.work.service_time = Some(ServiceTime {
        mean_micros: job_ms * 1000,
        mean_work: JobWork(1),
        variable_percent: 0,
        is_lower_bound: false,
    });
    core.step(NOW, NodeCoreEvent::Heartbeat(PeerHeartbeat { report: Some(report), ..heartbeat.into() }));
}

/// Returns the result of one of Raft's own elections.
pub fn won_by(node: u16, term: u64) -> ElectionResult {
    ElectionResult {
        coordinator: ElectedCoordinator { term: Term(term), node: NodeId(node) },
        vacancy: None,
        caller: None,
        cause: ElectionCause::NoCoordinator,
        standings: Vec::new(),
        campaign: None,
        votes: Vec::new(),
        voters: 3,
        took_micros: 0,
        transferred_to: None,
    }
}

fn place(core: &mut NodeCore, now: MonotonicTime) -> Option<NodeId> {
    let job = JobSize { work: JobWork(1000), bytes: 1000 };
    let choice = core.placement.place(now, job, &mut PlacementHints::default())?.choice;
    Some(choice.node)
}

#[test]
fn placement_gets_each_nodes_state_speed_and_instantaneous_load() {
    for (state, expected) in [(NodeState::Active, 3), (NodeState::Stopping, 2)] {
        let mut core = start();
        hear(&mut core, 2, NodeState::Active, 900);
        hear(&mut core, 3, state, 10);
        assert!(core.sync_state().placements.iter().map(|entry| entry.load.hundredths()).eq([20, 40, 40]));
        assert_eq!(place(&mut core, NOW), Some(NodeId(expected)));
    }
}

#[test]
fn synced_placements_and_coordinator_are_adopted() {
    let (mut core, mut inputs) = (start(), VecDeque::new());
    let entry = PlacementLoadEntry { node: NodeId(3), load: 2.0.into(), uncovered: 4 };
    let coordinator = ElectedCoordinator { term: Term(7), node: NodeId(2) };
    let response = StateSyncResponse { coordinator: Some(coordinator), placements: vec![entry], ..core.sync_state() };
    core.propagate(
        NOW,
        &NodeCoreEffect::Lifecycle(node_lifecycle::NodeLifecycleEffect::Adopt(response.clone())),
        &mut inputs,
    );
    assert!(core.sync_state().placements.ends_with(&response.placements));
    assert_eq!(inputs, [election::ElectionInput::Learned(coordinator).into()]);
}

/// Invariant 48.
#[test]
fn peer_gets_jobs_until_it_is_suspected() {
    let mut core = start();
    hear(&mut core, 2, NodeState::Active, 10);
    for millis in (0..300).step_by(5) {
        let now = NOW + Duration::from_millis(millis);
        core.step(now, NodeCoreEvent::Tick(TickSample { workers: 1, ..TickSample::default() }));
        let is_placed = place(&mut core, now) == Some(NodeId(2));
        assert_eq!(is_placed, !core.election.suspects(NodeId(2)), "after {millis} ms");
    }
    assert!(core.election.suspects(NodeId(2)));
}

/// Invariant 50.
/// Returns the load and state with which the node stands in an election round.
fn standing(core: &mut NodeCore) -> Option<(NodeLoad, NodeState)> {
    let round = ElectionRoundId { caller: NodeId(2), number: 1 };
    let query = ElectionMessage::LoadQuery { round, vacancy: None, cause: ElectionCause::NoCoordinator };
    core.step(NOW, NodeCoreEvent::Message { from: member(2), message: query }).into_iter().find_map(|effect| {
        match effect {
            NodeCoreEffect::Election(election::ElectionEffect::Send {
                message: ElectionMessage::LoadResponse { standing, .. },
                ..
            }) => Some((standing.load, standing.state)),
            _ => None,
        }
    })
}

#[test]
fn election_round_gets_the_averaged_load() {
    assert_eq!(standing(&mut start()), Some((NodeLoad::from_hundredths(10), NodeState::Recovering)));
}

#[test]
fn recovered_node_stands_as_active_before_its_next_tick() {
    let mut core = start();
    let coordinator = Some(ElectedCoordinator { term: Term(1), node: NodeId(2) });
    core.step(NOW, NodeLifecycleInput::Coordinator(coordinator));
    let response = StateSyncResponse { node: NodeId(2), active: true, coordinator, ..core.sync_state() };
    core.step(NOW, NodeLifecycleInput::Synced(response));
    core.step(NOW + Duration::from_secs(1), NodeLifecycleInput::Tick);
    assert_eq!(core.lifecycle.state(), NodeState::Active);
    assert_eq!(standing(&mut core), Some((NodeLoad::from_hundredths(10), NodeState::Active)));
}

#[test]
fn peer_status_shows_each_peers_state_averaged_load_and_heartbeat_age() {
    let mut core = start_among(4);
    hear(&mut core, 2, NodeState::Stopping, 10);
    hear(&mut core, 4, NodeState::Active, 10);
    let now = NOW + Duration::from_millis(70);
    let statuses = core.peers.statuses(now, |node| (node == NodeId(3)).then(|| "refused".to_owned()));
    let rows: Vec<_> = statuses
        .iter()
        .map(|peer| (peer.node.0, peer.state, peer.load.hundredths(), peer.last_seen_ms, peer.problem.as_deref()))
        .collect();
    let expected = [
        (2, NodeState::Stopping, 30, Some(70), None),
        (3, NodeState::Recovering, 0, None, Some("refused")),
        (4, NodeState::Active, 30, Some(70), None),
    ];
    assert_eq!(rows, expected);
    assert_eq!(core.peers.active(now), BTreeSet::from([NodeId(4)]));
    assert!(core.peers.active(NOW + Duration::from_millis(500)).is_empty());
}

#[test]
fn latest_64_elections_are_proposed_oldest_first_and_retried_after_five_seconds() {
    let mut elections = UnrecordedElections::default();
    for term in 1..70 {
        elections.remember(won_by(2, term));
    }
    elections.on_decided(NOW, won_by(1, 70));
    let last_log = LogPosition { term: Term(70), length: 90 };
    let raft = RaftView { term: Term(70), last_log, applied: 90, ..RaftView::default() };
    let mut propose = |millis, recorded_term| {
        elections.next_proposal(NOW + Duration::from_millis(millis), &raft, || Some(Term(recorded_term)))
    };
    assert_eq!(propose(0, 3), Some(won_by(2, 7)));
    assert_eq!(propose(4_999, 3), None);
    assert_eq!(propose(5_000, 3), Some(won_by(2, 7)));
    assert_eq!(propose(5_001, 7), Some(won_by(2, 8)));
    assert_eq!(propose(5_002, 69), Some(won_by(1, 70)));
    assert_eq!(propose(5_003, 70), None);
}
