//! Tests for Raft confirmation of the coordinator (E2) and for the recorded election result (E7).

use super::*;

/// Returns node 2, which nominated itself and started campaigning at 13 ms.
fn campaigning_node() -> Election {
    let mut election = initiator_in_round(2, 20);
    let load_response = response(round(2, 1), standing(3, 50, GONE), None);
    assert_eq!(election.step(ms(13), received(3, load_response)), [campaign(CampaignKind::AgreedDeath, 1)]);
    election
}

/// The Raft update that makes node 2 leader in `term`.
fn elected_in(term: u64) -> ElectionInput {
    ElectionInput::Raft(RaftView { votes: vec![node(2), node(3)], ..view(term, Some(2)) })
}

/// E2, E7: once Raft confirms the nominee, it announces itself exactly once. The result contains the initiator, cause,
/// loads, votes and duration.
#[test]
fn e2_nominee_announces_once_after_raft_confirmation() {
    let mut election = campaigning_node();
    assert_eq!(
        election.step(ms(14), ElectionInput::Raft(view(2, None))),
        [],
        "a later term alone is not a confirmation"
    );
    let result = ElectionResult {
        coordinator: leadership(2, 2),
        vacancy: Some(leadership(1, 1)),
        caller: Some(node(2)),
        cause: ElectionCause::ConnectionRefused,
        standings: vec![standing(2, 20, GONE), standing(3, 50, GONE)],
        campaign: Some(CampaignKind::AgreedDeath),
        votes: vec![node(2), node(3)],
        voters: 3,
        took_micros: 6000,
        transferred_to: None,
    };
    let announcement = ElectionMessage::Coordinator { leadership: leadership(2, 2), result: result.clone() };
    assert_eq!(
        election.step(ms(16), elected_in(2)),
        [
            send(1, announcement.clone()),
            send(3, announcement),
            ElectionEffect::Decided(result),
            ElectionEffect::CoordinatorConfirmed(leadership(2, 2))
        ]
    );
    assert_eq!(election.step(ms(17), elected_in(2)), []);
    assert_eq!(election.phase(), ElectionPhase::Idle);
}

/// E2: a confirmation is ignored if a later term is already known.
#[test]
fn e2_late_confirmation_is_ignored() {
    let mut election = campaigning_node();
    assert_eq!(
        election.step(ms(14), ElectionInput::Raft(view(3, Some(3)))),
        [ElectionEffect::CoordinatorConfirmed(leadership(3, 3))]
    );
    assert_eq!(election.step(ms(15), elected_in(2)), []);
    assert_eq!(election.step(ms(16), campaign_rejected(1)), []);
    assert_eq!(election.coordinator(), Some(leadership(3, 3)));
}

/// E2: a node that knows of a later leadership does not announce itself, even if its local Raft state is still behind.
#[test]
fn e2_no_announcement_when_a_later_leadership_is_known() {
    let mut election = campaigning_node();
    let result = ElectionResult {
        coordinator: leadership(3, 3),
        vacancy: None,
        caller: None,
        cause: ElectionCause::NoCoordinator,
        standings: vec![],
        campaign: None,
        votes: vec![],
        voters: 3,
        took_micros: 0,
        transferred_to: None,
    };
    let message = ElectionMessage::Coordinator { leadership: leadership(3, 3), result };
    assert_eq!(election.step(ms(14), received(3, message)), [ElectionEffect::CoordinatorConfirmed(leadership(3, 3))]);
    assert_eq!(election.step(ms(15), elected_in(2)), []);
}

/// E2: an announcement is accepted only from the new coordinator itself, and only if no later term is known.
#[test]
fn e2_stale_and_third_party_announcements_are_ignored() {
    let mut election = campaigning_node();
    election.step(ms(14), ElectionInput::Raft(view(5, None)));
    let announcement = |term, leader| {
        let mut peer = Election::new(settings(leader), 0);
        let effects = peer.step(ms(0), ElectionInput::Raft(view(term, Some(leader))));
        let Some(ElectionEffect::Send { message, .. }) = effects.first().cloned() else { panic!("{effects:?}") };
        message
    };
    assert_eq!(election.step(ms(15), received(3, announcement(4, 3))), []);
    assert_eq!(election.step(ms(15), received(3, announcement(5, 1))), []);
    assert_eq!(
        election.step(ms(16), received(3, announcement(5, 3))),
        [ElectionEffect::CoordinatorConfirmed(leadership(5, 3))]
    );
}

/// E2: a heartbeat that reports a later coordinator compensates for a lost announcement.
#[test]
fn e2_coordinator_is_learned_from_heartbeat() {
    let mut election = initiator_in_round(2, 20);
    assert_eq!(
        election.step(ms(14), heartbeat(3, leadership(2, 3))),
        [ElectionEffect::CoordinatorConfirmed(leadership(2, 3))]
    );
}

#[test]
fn e2_later_leaderless_term_clears_coordinator() {
    let mut election = follower(2, 0);
    assert_eq!(election.step(ms(5), ElectionInput::Raft(view(2, None))), [ElectionEffect::CoordinatorLost]);
    assert_eq!(
        election.step(ms(6), ElectionInput::Raft(view(2, Some(3)))),
        [ElectionEffect::CoordinatorConfirmed(leadership(2, 3))]
    );
}

/// E2: a Raft view from an older term may arrive late and must not roll back the term.
#[test]
fn e2_stale_raft_view_does_not_lower_term() {
    let mut election = follower(2, 0);
    election.step(ms(5), ElectionInput::Raft(view(5, None)));
    election.step(ms(6), ElectionInput::Raft(view(2, None)));
    let mut peer = Election::new(settings(3), 0);
    let effects = peer.step(ms(0), ElectionInput::Raft(view(4, Some(3))));
    let Some(ElectionEffect::Send { message, .. }) = effects.into_iter().nth(1) else {
        panic!("expected an announcement")
    };
    assert_eq!(election.step(ms(7), received(3, message)), []);
}
