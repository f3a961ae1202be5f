//! Tests for starting rounds, responding to them and choosing a nominee (E1, E3).

use super::*;

/// E5: a Recovering node is nominated only if no electable Active node responded.
#[test]
fn e5_active_node_outranks_recovering_node() {
    let recovering = CandidateStatus { state: NodeState::Recovering, ..standing(3, 0, GONE) };
    let mut active = initiator_in_round(2, 50);
    assert_eq!(
        active.step(ms(13), received(3, response(round(2, 1), recovering.clone(), None))),
        [campaign(CampaignKind::AgreedDeath, 1)]
    );

    let mut lagging = follower(2, 50);
    let mut lagging_view = view(1, Some(1));
    lagging_view.last_log = log(1, 9);
    lagging.step(ms(5), ElectionInput::Raft(lagging_view));
    lagging.step(ms(10), suspected(1));
    lagging.step(ms(11), probe_result(round(2, 1), GONE));
    let local_standing = CandidateStatus { last_log: log(1, 9), ..standing(2, 50, GONE) };
    assert_eq!(
        lagging.step(ms(13), received(3, response(round(2, 1), recovering.clone(), None))),
        [send(3, nomination(round(2, 1), vec![recovering, local_standing], CampaignKind::AgreedDeath))],
        "the Active node cannot win"
    );
}

/// E3: a node responds only after probing the coordinator, and includes the latest leadership that it knows.
#[test]
fn e3_node_probes_coordinator_before_responding() {
    let mut election = follower(3, 70);
    let id = round(2, 9);
    let load_query = query(id, Some(leadership(1, 1)), ElectionCause::ConnectionRefused);
    assert_eq!(
        election.step(ms(10), received(2, load_query)),
        [ElectionEffect::RequestVerdict { round: id, node: node(1) }]
    );
    assert_eq!(election.step(ms(11), local_load(5)), []);
    assert_eq!(
        election.step(ms(12), probe_result(id, ALIVE)),
        [send(2, response(id, standing(3, 70, ALIVE), Some(leadership(1, 1))))],
        "the load is frozen at the time of the query"
    );
    assert_eq!(election.step(ms(13), probe_result(id, GONE)), [], "only one response per round");
}

/// E3: a node that knows a later term reports `Unknown` without probing the old coordinator, so no agreed death is
/// possible.
#[test]
fn e3_superseded_leadership_is_not_probed() {
    let mut election = follower(3, 70);
    election.step(ms(5), ElectionInput::Raft(view(2, None)));
    let id = round(2, 9);
    let load_query = query(id, Some(leadership(1, 1)), ElectionCause::ConnectionRefused);
    assert_eq!(
        election.step(ms(10), received(2, load_query)),
        [send(2, response(id, standing(3, 70, ProbeVerdict::Unknown), Some(leadership(1, 1))))]
    );
}

/// E3: a single node cannot depose a coordinator that the others can reach. It makes six quick retries, because the
/// others may detect a crash milliseconds later, and then backs off.
#[test]
fn e3_single_node_cannot_depose_coordinator() {
    let mut election = initiator_in_round(2, 0);
    let mut now = 12;
    for number in 1..=6 {
        assert_eq!(
            election
                .step(ms(now), received(3, response(round(2, number), standing(3, 50, ALIVE), Some(leadership(1, 1))))),
            []
        );
        assert_eq!(election.step(ms(now + 2), ElectionInput::Tick), [], "the next round starts after 3 ms");
        assert_eq!(election.step(ms(now + 3), ElectionInput::Tick), round_effects(2, number + 1));
        assert_eq!(election.step(ms(now + 4), probe_result(round(2, number + 1), GONE)), []);
        now += 5;
    }
    assert_eq!(
        election.step(ms(now), received(3, response(round(2, 7), standing(3, 50, ALIVE), Some(leadership(1, 1))))),
        []
    );
    assert_eq!(election.step(ms(now + 39), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(now + 40), ElectionInput::Tick), round_effects(2, 8));
    assert_eq!(
        election.step(ms(now + 41), ElectionInput::Trusted { node: node(1) }),
        [ElectionEffect::CoordinatorConfirmed(leadership(1, 1))],
        "the round is canceled once the coordinator is reachable"
    );
    assert_eq!(election.phase(), ElectionPhase::Idle);
}

/// E3: a nominee whose own verdict is not `Gone` is nominated for a pre-vote, regardless of the quorum's verdicts.
#[test]
fn e3_nominee_without_gone_verdict_uses_pre_vote() {
    let mut settings = settings(2);
    settings.nodes = (1..=5).map(NodeId).collect();
    let mut five_node_view = view(1, Some(1));
    five_node_view.voters = (1..=5).map(member).collect();
    let mut election = Election::new(settings, 0);
    election.step(ms(0), ElectionInput::Raft(five_node_view.clone()));
    election.step(ms(0), local_load(50));
    election.step(ms(10), suspected(1));
    election.step(ms(11), probe_result(round(2, 1), GONE));
    let load_response = |node_id, load, verdict| {
        let (round, standing, latest) = (round(2, 1), standing(node_id, load, verdict), None);
        received(
            node_id,
            ElectionMessage::LoadResponse { round, standing, latest, voters: five_node_view.voters.clone() },
        )
    };
    assert_eq!(election.step(ms(12), load_response(3, 60, GONE)), []);
    assert_eq!(election.step(ms(12), load_response(4, 70, GONE)), []);
    let standings = vec![
        standing(5, 0, ProbeVerdict::RaftSilent),
        standing(2, 50, GONE),
        standing(3, 60, GONE),
        standing(4, 70, GONE),
    ];
    assert_eq!(
        election.step(ms(13), load_response(5, 0, ProbeVerdict::RaftSilent)),
        [send(5, nomination(round(2, 1), standings, CampaignKind::PreVote))]
    );
}

/// E1: without responses from a quorum, the round times out after 60 ms and the next one starts after the backoff.
#[test]
fn e1_no_nomination_without_quorum() {
    let mut election = initiator_in_round(2, 0);
    assert_eq!(election.step(ms(69), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(70), ElectionInput::Tick), [], "the round times out");
    assert_eq!(election.step(ms(109), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(110), ElectionInput::Tick), round_effects(2, 2), "the backoff has elapsed");
}

#[test]
fn e1_round_does_not_wait_for_suspected_node() {
    let mut election = initiator_in_round(2, 0);
    election.step(ms(12), suspected(3));
    assert_eq!(election.phase(), ElectionPhase::Idle, "the round ends immediately, without a quorum");
}

/// E1: a later leadership in a response is recorded and cancels the round.
#[test]
fn e1_later_leadership_cancels_round() {
    let mut election = initiator_in_round(2, 0);
    assert_eq!(
        election.step(
            ms(12),
            received(3, response(round(2, 1), standing(3, 0, ProbeVerdict::Unknown), Some(leadership(2, 3))))
        ),
        [ElectionEffect::CoordinatorConfirmed(leadership(2, 3))]
    );
    assert_eq!(election.phase(), ElectionPhase::Idle);
}

/// E1: a response is accepted only if it matches the current round and carries the sender's own standing.
#[test]
fn e1_response_with_wrong_round_or_sender_is_ignored() {
    let mut election = initiator_in_round(2, 50);
    assert_eq!(election.step(ms(12), received(3, response(round(2, 7), standing(3, 0, GONE), None))), []);
    assert_eq!(election.step(ms(12), received(3, response(round(2, 1), standing(1, 0, GONE), None))), []);
    assert_eq!(election.phase(), ElectionPhase::Calling);
}

/// E3: if the nominee times out, the round's next-ranked node is nominated. When no candidate is left, an alarm is
/// raised and a new round starts after the backoff.
#[test]
fn e3_nominee_timeout_falls_back_to_next_candidate() {
    let mut election = initiator_in_round(2, 50);
    election.step(ms(13), received(3, response(round(2, 1), standing(3, 20, GONE), None)));
    assert_eq!(election.step(ms(162), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(163), ElectionInput::Tick), [campaign(CampaignKind::AgreedDeath, 1)]);
    assert_eq!(
        election.step(ms(264), campaign_rejected(1)),
        [ElectionEffect::CampaignRefused { term: Term(1), why: "no".into() }]
    );
    assert_eq!(
        election.step(ms(304), ElectionInput::Tick),
        [campaign(CampaignKind::AgreedDeath, 1)],
        "retry after the backoff"
    );
    let alarm = ElectionEffect::Alarm(
        "no node could be elected: 2 of 3 voters responded (nodes 3 and 2), but none could win the election".into(),
    );
    assert_eq!(election.step(ms(313), ElectionInput::Tick), [alarm]);
    assert_eq!(election.step(ms(353), ElectionInput::Tick), round_effects(2, 2));
}

/// E3: accepting a pre-vote nomination extends the deadline by the lease, but only once.
#[test]
fn e3_pre_vote_extends_deadline_by_lease() {
    let mut election = initiator_in_round(2, 50);
    let standings = vec![standing(3, 20, ProbeVerdict::RaftSilent), standing(2, 50, GONE)];
    assert_eq!(
        election.step(ms(13), received(3, response(round(2, 1), standing(3, 20, ProbeVerdict::RaftSilent), None))),
        [send(3, nomination(round(2, 1), standings, CampaignKind::PreVote))]
    );
    election.step(ms(14), received(3, ElectionMessage::Ok { round: round(2, 1) }));
    election.step(ms(14), received(3, ElectionMessage::Ok { round: round(2, 1) }));
    assert_eq!(election.step(ms(462), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(463), ElectionInput::Tick), [campaign(CampaignKind::PreVote, 1)]);
}

/// E1: a query is ignored unless it comes from the round's initiator.
#[test]
fn e1_query_from_non_initiator_is_ignored() {
    let mut election = follower(3, 0);
    let wrong_sender = query(round(2, 1), Some(leadership(1, 1)), ElectionCause::Silence);
    assert_eq!(election.step(ms(10), received(1, wrong_sender)), []);
}

/// E1: a coordinator that is still Raft leader locally is not nominated, regardless of load, because it cannot
/// campaign.
#[test]
fn e1_incumbent_leader_is_not_nominated() {
    let mut election = follower(2, 50);
    election.step(ms(10), ElectionInput::Suspected { node: node(1), cause: ElectionCause::RaftSilence });
    election.step(ms(11), probe_result(round(2, 1), ProbeVerdict::RaftSilent));
    let coordinator_response = response(round(2, 1), standing(1, 0, ALIVE), Some(leadership(1, 1)));
    assert_eq!(election.step(ms(12), received(1, coordinator_response)), []);
    let peer_response = response(round(2, 1), standing(3, 60, ProbeVerdict::RaftSilent), None);
    assert_eq!(election.step(ms(13), received(3, peer_response)), [campaign(CampaignKind::PreVote, 1)]);
}

/// E3: an `Ok` from a node other than the nominee does not extend the deadline.
#[test]
fn e3_only_nominee_ack_extends_deadline() {
    let mut election = initiator_in_round(2, 50);
    election.step(ms(13), received(3, response(round(2, 1), standing(3, 20, ProbeVerdict::RaftSilent), None)));
    election.step(ms(14), received(1, ElectionMessage::Ok { round: round(2, 1) }));
    assert_eq!(election.step(ms(163), ElectionInput::Tick), [campaign(CampaignKind::PreVote, 1)]);
}

/// E1: if a later term without a leader is known, the round's cause is `NoCoordinator`. The old coordinator's failure
/// is irrelevant, so it is not probed.
#[test]
fn e1_later_leaderless_term_changes_round_cause() {
    let mut election = follower(2, 0);
    election.step(ms(5), ElectionInput::Raft(view(2, None)));
    assert_eq!(election.step(ms(10), suspected(1)), []);
    let query_to = |to| send(to, query(round(2, 1), Some(leadership(1, 1)), ElectionCause::NoCoordinator));
    assert_eq!(election.step(ms(45), ElectionInput::Tick), [query_to(1), query_to(3)]);
}

/// E1: attempts for one vacancy do not delay the first round for the next.
#[test]
fn e1_new_vacancy_resets_backoff() {
    let mut election = initiator_in_round(2, 0);
    assert_eq!(election.step(ms(70), ElectionInput::Tick), [], "the backoff lasts until 110 ms");
    election.step(ms(71), ElectionInput::Raft(view(2, Some(3))));
    let effects = election.step(ms(72), suspected(3));
    assert_eq!(effects.first(), Some(&ElectionEffect::CoordinatorLost));
    assert_eq!(election.phase(), ElectionPhase::Calling);
}

/// E3: if a coordinator recovers and is then suspected again, the quick retry budget is reset.
#[test]
fn e3_second_failure_gets_fresh_quick_retries() {
    let mut election = follower_with(ElectionSettings { quick_retries: 1, ..settings(2) }, 0);
    let run_disputed_round = |election: &mut Election, now, number| {
        election.step(ms(now), probe_result(round(2, number), GONE));
        let alive = response(round(2, number), standing(3, 50, ALIVE), Some(leadership(1, 1)));
        assert_eq!(election.step(ms(now), received(3, alive)), []);
    };
    election.step(ms(10), suspected(1));
    run_disputed_round(&mut election, 10, 1);
    assert_eq!(election.step(ms(13), ElectionInput::Tick), round_effects(2, 2));
    election.step(ms(14), ElectionInput::Trusted { node: node(1) });
    election.step(ms(15), suspected(1));
    run_disputed_round(&mut election, 16, 3);
    assert_eq!(election.step(ms(19), ElectionInput::Tick), round_effects(2, 4));
}

/// E1: duplicate queries and responses do not change a frozen load (found by the model checker).
#[test]
fn e1_duplicate_query_or_response_keeps_frozen_load() {
    let mut election = follower(3, 70);
    let id = round(2, 9);
    let load_query = query(id, Some(leadership(1, 1)), ElectionCause::ConnectionRefused);
    election.step(ms(10), received(2, load_query.clone()));
    election.step(ms(11), probe_result(id, GONE));
    election.step(ms(11), local_load(5));
    assert_eq!(election.step(ms(12), received(2, load_query)), []);

    let mut initiator = follower(2, 50);
    initiator.step(ms(1), ElectionInput::Raft(RaftView { voters: (1..=5).map(member).collect(), ..view(1, Some(1)) }));
    initiator.step(ms(10), suspected(1));
    initiator.step(ms(11), probe_result(round(2, 1), GONE));
    // Node 5 does not respond, so the round stays open.
    assert_eq!(initiator.step(ms(12), received(4, response(round(2, 1), standing(4, 70, GONE), None))), []);
    for load in [60, 0] {
        assert_eq!(initiator.step(ms(12), received(3, response(round(2, 1), standing(3, load, GONE), None))), []);
    }
    assert_eq!(
        initiator.step(ms(70), ElectionInput::Tick),
        [campaign(CampaignKind::AgreedDeath, 1)],
        "the first response (load 0.60) is used"
    );
}

/// E1: a node reports the same load to all initiators for one vacancy, even though its load changes within
/// milliseconds. Otherwise the initiators could nominate different nodes.
#[test]
fn e1_all_initiators_of_a_vacancy_see_same_load() {
    let mut election = follower(3, 70);
    let load_query = query(round(2, 1), Some(leadership(1, 1)), ElectionCause::ConnectionRefused);
    election.step(ms(10), received(2, load_query));
    election.step(ms(11), local_load(5));
    // This node then starts its own round. With its current load, it would rank first.
    election.step(ms(12), suspected(1));
    election.step(ms(13), probe_result(round(3, 1), GONE));
    let standings = vec![standing(2, 50, GONE), standing(3, 70, GONE)];
    assert_eq!(
        election.step(ms(14), received(2, response(round(3, 1), standing(2, 50, GONE), None))),
        [send(2, nomination(round(3, 1), standings, CampaignKind::AgreedDeath))]
    );
}

/// E1: a load is frozen for one round timeout and one vacancy only. A vacancy can last for hours, and a stale load must
/// not decide the election.
#[test]
fn e1_frozen_load_expires_after_round_timeout() {
    let mut election = follower(3, 70);
    let mut load_at = |now, number, vacancy: Option<ElectedCoordinator>| {
        let id = round(2, number);
        let query_effects = election.step(ms(now), received(2, query(id, vacancy, ElectionCause::NoCoordinator)));
        let probe_effects = election.step(ms(now), probe_result(id, GONE));
        election.step(ms(now), local_load(5));
        query_effects.into_iter().chain(probe_effects).find_map(|effect| match effect {
            ElectionEffect::Send { message: ElectionMessage::LoadResponse { standing, .. }, .. } => Some(standing.load),
            _ => None,
        })
    };
    let [frozen, current] = [70, 5].map(|load| Some(NodeLoad::from_hundredths(load)));
    let vacancy = Some(leadership(1, 1));
    assert_eq!(load_at(10, 1, vacancy), frozen);
    assert_eq!(load_at(60, 2, vacancy), frozen);
    assert_eq!(load_at(65, 3, None), current, "a different vacancy");
    assert_eq!(load_at(70, 4, vacancy), current, "60 ms after the first query");
}

/// E1: after a full cluster restart, no coordinator is known, so a round starts with that cause and the nominee uses
/// pre-vote.
#[test]
fn e1_full_cluster_restart_starts_round() {
    let mut election = Election::new(settings(2), 0);
    assert_eq!(election.step(ms(0), ElectionInput::Raft(view(4, None))), []);
    assert_eq!(election.step(ms(39), local_load(0)), []);
    let query_to = |to| send(to, query(round(2, 1), None, ElectionCause::NoCoordinator));
    assert_eq!(election.step(ms(40), ElectionInput::Tick), [query_to(1), query_to(3)]);
    let load_response = response(round(2, 1), standing(3, 5, ProbeVerdict::Unknown), None);
    assert_eq!(election.step(ms(41), received(3, load_response)), []);
    assert_eq!(
        election.step(ms(100), ElectionInput::Tick),
        [ElectionEffect::Campaign { campaign: CampaignKind::PreVote, term: Term(4), vacancy: None, members: vec![] }]
    );
}
