//! Tests for the leadership transfer that completes an election whose least-loaded node had a lagging log (E1).

use super::*;

/// Returns node 2 just after winning term 2. Node 3 is less loaded, but its log was one entry behind.
fn winner() -> Election {
    let mut election = initiator_in_round(2, 50);
    let lagging = CandidateStatus { last_log: log(1, 9), ..standing(3, 0, GONE) };
    election.step(ms(13), received(3, response(round(2, 1), lagging, None)));
    let effects = election.step(ms(16), ElectionInput::Raft(leader_view(log(1, 9))));
    assert_eq!(effects.len(), 3, "two announcements, one confirmation, no result yet: {effects:?}");
    assert_eq!(election.phase(), ElectionPhase::Transferring);
    assert_eq!(election.step(ms(16), heartbeat(3, leadership(2, 2))), [], "this heartbeat gives the winner a quorum");
    election
}

/// The Raft view of node 2 as leader in term 2, with node 3's log matching up to `matched`.
fn leader_view(matched: LogPosition) -> RaftView {
    RaftView { matched: [(member(3), matched)].into(), last_log: log(2, 11), commit: 10, ..view(2, Some(2)) }
}

/// Returns the transfer target recorded in the election result, if a result was emitted.
fn reported_successor(effects: &[ElectionEffect]) -> Option<Option<NodeId>> {
    effects.iter().find_map(|effect| match effect {
        ElectionEffect::Decided(result) => Some(result.transferred_to),
        _ => None,
    })
}

/// E1, E7: the new coordinator records the transfer from the old one.
#[test]
fn e7_successor_records_transfer() {
    let mut election = follower(3, 0);
    let effects = election.step(ms(20), ElectionInput::Raft(view(2, Some(3))));
    let Some(ElectionEffect::Decided(result)) = effects.get(2) else { panic!("{effects:?}") };
    assert_eq!((result.cause, result.vacancy), (ElectionCause::Transfer, Some(leadership(1, 1))));
    assert_eq!(result.caller, Some(node(1)), "the old coordinator is recorded as the initiator");
}

/// E1: the winner does not transfer to a node that is suspected or fails to catch up within 2 s. A transfer to a dead
/// node would block all writes.
#[test]
fn e1_no_transfer_to_suspected_or_slow_node() {
    let mut election = winner();
    assert_eq!(reported_successor(&election.step(ms(17), suspected(3))), Some(None));
    assert_eq!(election.phase(), ElectionPhase::Idle);
    let mut election = winner();
    assert_eq!(election.step(ms(2015), ElectionInput::Tick), []);
    assert_eq!(reported_successor(&election.step(ms(2016), ElectionInput::Tick)), Some(None));
    assert_eq!(election.step(ms(2017), ElectionInput::Raft(leader_view(log(2, 11)))), []);
}

/// E1: a failed transfer leaves a leader that rejects writes, so after 400 ms that leader starts a round to replace
/// itself.
#[test]
fn e1_failed_transfer_triggers_new_election() {
    let mut election = winner();
    election.step(ms(18), ElectionInput::Raft(leader_view(log(2, 11))));
    assert_eq!(election.step(ms(417), ElectionInput::Tick), []);
    let effects = election.step(ms(418), ElectionInput::Tick);
    let vacancy = Some(leadership(2, 2));
    assert_eq!(
        effects[0],
        ElectionEffect::Alarm("leadership transfer to node 3 timed out; starting a new election".into())
    );
    assert_eq!(reported_successor(&effects), Some(None));
    let query_to = |to| send(to, query(round(2, 2), vacancy, ElectionCause::Transfer));
    assert_eq!(effects[2..], [query_to(1), query_to(3)]);
    let load_response = response(round(2, 2), standing(1, 10, GONE), vacancy);
    election.step(ms(420), received(1, load_response));
    let caught_up = CandidateStatus { last_log: log(2, 11), ..standing(3, 0, GONE) };
    let effects = election.step(ms(421), received(3, response(round(2, 2), caught_up, vacancy)));
    let Some(ElectionEffect::Send { to, message: ElectionMessage::Election { campaign, .. } }) = effects.first() else {
        panic!("{effects:?}")
    };
    assert_eq!((*to, *campaign), (node(3), CampaignKind::AgreedDeath));
}

/// E1: when a coordinator starts a round to replace itself, its peers report it as gone without probing.
#[test]
fn e1_coordinator_replacing_itself_is_not_probed() {
    let mut election = follower(3, 0);
    let id = round(1, 5);
    assert_eq!(
        election.step(ms(10), received(1, query(id, Some(leadership(1, 1)), ElectionCause::Transfer))),
        [send(1, response(id, standing(3, 0, GONE), Some(leadership(1, 1))))]
    );
}

/// E1: the nominee retries its campaign even though the coordinator being replaced is still reachable.
#[test]
fn e1_nominee_of_stuck_coordinator_retries_campaign() {
    let mut election = follower(3, 0);
    let id = round(1, 5);
    election.step(ms(10), received(1, query(id, Some(leadership(1, 1)), ElectionCause::Transfer)));
    let stuck = CandidateStatus { verdict: ProbeVerdict::RaftSilent, ..standing(1, 50, ProbeVerdict::RaftSilent) };
    let message = ElectionMessage::Election {
        round: id,
        vacancy: Some(leadership(1, 1)),
        cause: ElectionCause::Transfer,
        standings: vec![standing(3, 0, GONE), stuck],
        campaign: CampaignKind::PreVote,
    };
    assert_eq!(
        election.step(ms(11), received(1, message)),
        [send(1, ElectionMessage::Ok { round: id }), campaign(CampaignKind::PreVote, 1)]
    );
    assert_eq!(election.step(ms(51), ElectionInput::Tick), [campaign(CampaignKind::PreVote, 1)]);
}

/// E5, E7: a winner that becomes Failed before the transfer still reports its election result.
#[test]
fn e7_failed_winner_still_reports_result() {
    let mut election = winner();
    let failed = ElectionInput::LocalStatus { load: NodeLoad::from_hundredths(50), state: NodeState::Failed };
    assert_eq!(reported_successor(&election.step(ms(17), failed)), Some(None));
}

/// E1: a node that has the term's first entry but not all committed entries is not caught up.
#[test]
fn e1_node_missing_committed_entry_is_not_caught_up() {
    let mut election = winner();
    assert_eq!(election.step(ms(17), ElectionInput::Raft(leader_view(log(2, 9)))), []);
}

/// E1: if a third node becomes leader, the result records no transfer.
#[test]
fn e1_result_has_no_successor_if_third_node_wins() {
    let mut election = winner();
    election.step(ms(18), ElectionInput::Raft(leader_view(log(2, 11))));
    assert_eq!(reported_successor(&election.step(ms(20), ElectionInput::Raft(view(3, Some(1))))), Some(None));
}

#[test]
fn e1_no_transfer_for_equal_load() {
    let mut election = initiator_in_round(2, 50);
    let lagging = CandidateStatus { last_log: log(1, 9), ..standing(3, 50, GONE) };
    election.step(ms(13), received(3, response(round(2, 1), lagging, None)));
    assert_eq!(reported_successor(&election.step(ms(16), ElectionInput::Raft(leader_view(log(1, 9))))), Some(None));
}

/// E1: if the target turns out not to be ready, Raft starts no transfer, so the winner remains leader and starts no
/// round.
#[test]
fn e1_winner_stays_leader_after_rejected_transfer() {
    let mut election = winner();
    election.step(ms(18), ElectionInput::Raft(leader_view(log(2, 11))));
    let rejection = || ElectionInput::TransferRefused { term: Term(2), why: "not ready".into() };
    let effects = election.step(ms(19), rejection());
    assert_eq!(effects[0], ElectionEffect::TransferRefused { to: node(3), term: Term(2), why: "not ready".into() });
    assert_eq!(reported_successor(&effects), Some(None));
    assert_eq!(election.step(ms(20), rejection()), [], "a duplicate rejection is not reported");
    assert_eq!(election.step(ms(1000), ElectionInput::Tick), [], "no round is started");
    assert_eq!(election.coordinator(), Some(leadership(2, 2)));
}

#[test]
fn e7_successor_reports_the_cause_and_the_time_since_the_notice() {
    let mut election = follower(3, 40);
    election.step(ms(5), heartbeat(2, leadership(1, 1)));
    let notice = ElectionMessage::Transferring { leadership: leadership(1, 1), cause: ElectionCause::Preferred };
    election.step(ms(13), received(1, notice));
    let effects = election.step(ms(20), ElectionInput::Raft(view(2, Some(3))));
    let Some(ElectionEffect::Decided(result)) = effects.get(2) else { panic!("{effects:?}") };
    assert_eq!((result.cause, result.took_micros), (ElectionCause::Preferred, 7000));
    assert_eq!(result.standings, [standing(2, 7, ProbeVerdict::Unknown), standing(3, 40, ProbeVerdict::Unknown)]);
}
