//! Tests of placement decisions in a three-node announcement round.

use image_cloud_base::id::{NodeLoad, RequestId, Term};
use image_cloud_base::protocol::status::ElectedCoordinator;

use super::*;

struct FakeNodeLookup {
    suspects: Vec<NodeIndex>,
}

impl ClientNodeLookup for FakeNodeLookup {
    fn index_of(&self, node: NodeId) -> Option<NodeIndex> {
        (1..=3).contains(&node.0).then(|| usize::from(node.0) - 1)
    }

    fn is_suspect(&self, index: NodeIndex) -> bool {
        self.suspects.contains(&index)
    }
}

const NO_SUSPECTS: FakeNodeLookup = FakeNodeLookup { suspects: Vec::new() };

fn node_response(node: u16, load: f64) -> EncryptionResponse {
    EncryptionResponse {
        request_id: RequestId([1; 16]),
        node: NodeId(node),
        state: NodeState::Active,
        load: NodeLoad::from(load),
        coordinator: None,
        placement: None,
    }
}

/// Builds a response that reports `coordinator` for `term` and assigns the job to `placement`.
fn response_with_coordinator(node: u16, coordinator: u16, term: u64, placement: Option<u16>) -> EncryptionResponse {
    let leadership = ElectedCoordinator { term: Term(term), node: NodeId(coordinator) };
    EncryptionResponse { coordinator: Some(leadership), placement: placement.map(NodeId), ..node_response(node, 0.5) }
}

fn round(responses: impl IntoIterator<Item = EncryptionResponse>) -> JobAnnounceRound {
    let mut round = JobAnnounceRound::new(3);
    for response in responses {
        round.record(usize::from(response.node.0) - 1, JobAnnouncerUpdate::Response(response));
    }
    round
}

fn chosen_nodes(decision: &PlacementDecision) -> Vec<NodeIndex> {
    match decision {
        PlacementDecision::Choose(candidates) => candidates.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn coordinator_placement_ends_round_immediately() {
    assert_eq!(
        round([response_with_coordinator(1, 1, 7, Some(3))]).decide(&NO_SUSPECTS, AnnounceTimeoutState::Running),
        PlacementDecision::Placed(2)
    );
}

#[test]
fn placement_from_follower_is_ignored() {
    let round = round([response_with_coordinator(1, 2, 7, Some(3)), response_with_coordinator(3, 2, 7, Some(3))]);
    assert_eq!(round.decide(&NO_SUSPECTS, AnnounceTimeoutState::Running), PlacementDecision::Wait);
    assert_eq!(chosen_nodes(&round.decide(&NO_SUSPECTS, AnnounceTimeoutState::Expired)), [0, 2]);
}

#[test]
fn placement_from_stale_coordinator_is_ignored() {
    let mut round = round([response_with_coordinator(1, 1, 7, Some(1)), response_with_coordinator(2, 3, 8, None)]);
    assert_eq!(round.decide(&NO_SUSPECTS, AnnounceTimeoutState::Running), PlacementDecision::Wait);
    round.record(2, JobAnnouncerUpdate::Response(response_with_coordinator(3, 3, 8, Some(2))));
    assert_eq!(round.decide(&NO_SUSPECTS, AnnounceTimeoutState::Running), PlacementDecision::Placed(1));
}

#[test]
fn client_chooses_once_all_nodes_have_responded_without_a_placement() {
    let mut round = round([node_response(1, 0.5), node_response(2, 0.25)]);
    assert_eq!(round.decide(&NO_SUSPECTS, AnnounceTimeoutState::Running), PlacementDecision::Wait);
    round.record(2, JobAnnouncerUpdate::Response(node_response(3, 2.0)));
    assert_eq!(chosen_nodes(&round.decide(&NO_SUSPECTS, AnnounceTimeoutState::Running)), [0, 1, 2]);
}

#[test]
fn late_node_is_awaited_only_if_no_other_responds() {
    let mut others_responsive = round([node_response(1, 0.5), node_response(2, 0.25)]);
    others_responsive.record(2, JobAnnouncerUpdate::Late);
    assert_eq!(chosen_nodes(&others_responsive.decide(&NO_SUSPECTS, AnnounceTimeoutState::Running)), [0, 1]);

    let mut others_unresponsive = JobAnnounceRound::new(3);
    others_unresponsive.record(0, JobAnnouncerUpdate::NoResponse);
    others_unresponsive.record(1, JobAnnouncerUpdate::NoResponse);
    others_unresponsive.record(2, JobAnnouncerUpdate::Late);
    assert_eq!(others_unresponsive.decide(&NO_SUSPECTS, AnnounceTimeoutState::Running), PlacementDecision::Wait);
    assert_eq!(others_unresponsive.decide(&NO_SUSPECTS, AnnounceTimeoutState::Expired), PlacementDecision::NoNode);
}

#[test]
fn recovering_nodes_get_no_jobs() {
    let recovering = |node| EncryptionResponse { state: NodeState::Recovering, ..node_response(node, 0.0) };
    let with_one_active = round([recovering(1), node_response(2, 3.0), recovering(3)]);
    assert_eq!(chosen_nodes(&with_one_active.decide(&NO_SUSPECTS, AnnounceTimeoutState::Running)), [1]);
    let with_none_active = round([recovering(1), recovering(2), recovering(3)]);
    assert_eq!(with_none_active.decide(&NO_SUSPECTS, AnnounceTimeoutState::Running), PlacementDecision::NoNode);
}

#[test]
fn suspect_node_is_used_only_as_last_resort() {
    let view = FakeNodeLookup { suspects: vec![2] };
    let placed_on_3 = || response_with_coordinator(1, 1, 7, Some(3));
    let mut round = round([placed_on_3(), node_response(3, 0.0)]);
    assert_eq!(round.decide(&view, AnnounceTimeoutState::Running), PlacementDecision::Wait);
    round.record(1, JobAnnouncerUpdate::NoResponse);
    assert_eq!(chosen_nodes(&round.decide(&view, AnnounceTimeoutState::Running)), [0], "node 1 is also active");

    let not_active = EncryptionResponse { state: NodeState::Recovering, ..placed_on_3() };
    round.record(0, JobAnnouncerUpdate::Response(not_active));
    assert_eq!(round.decide(&view, AnnounceTimeoutState::Running), PlacementDecision::Placed(2));
}
