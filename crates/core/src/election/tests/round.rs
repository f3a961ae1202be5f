//! Tests for starting rounds, responding to them and choosing a nominee (E1, E3).

use super::*;

/// E1: the node with the lowest frozen load is nominated, even if a load has changed since.
#[test]
fn e1_the_least_loaded_by_the_frozen_loads_is_nominated() {
    let mut election = caller(2, 50);
    assert_eq!(election.step(ms(12), own(0)), [], "the load of the round is frozen");
    let standings = vec![standing(3, 20, GONE), standing(2, 50, GONE)];
    assert_eq!(
        election.step(ms(13), received(3, response(round(2, 1), standing(3, 20, GONE), Some(leadership(1, 1))))),
        [send(3, nomination(round(2, 1), standings, Campaign::AgreedDeath))]
    );
}

/// E1: the lowest ID breaks a load tie. Here that is the initiator, which then campaigns.
#[test]
fn e1_equal_loads_go_to_the_lowest_id() {
    let mut election = caller(2, 20);
    assert_eq!(
        election.step(ms(13), received(3, response(round(2, 1), standing(3, 20, GONE), None))),
        [campaign(Campaign::AgreedDeath, 1)]
    );
}

/// E1: a node that is one entry behind is not nominated, regardless of load, because Raft would never elect it.
#[test]
fn e1_a_shorter_log_is_never_nominated() {
    let mut election = caller(2, 50);
    let behind = Standing { last_log: log(1, 9), ..standing(3, 0, GONE) };
    assert_eq!(
        election.step(ms(13), received(3, response(round(2, 1), behind, None))),
        [campaign(Campaign::AgreedDeath, 1)]
    );
}

/// E5: a Recovering node is nominated only if no electable Active node responded.
#[test]
fn e5_an_active_node_is_nominated_before_a_recovering_one() {
    let recovering = Standing { state: NodeState::Recovering, ..standing(3, 0, GONE) };
    let mut active = caller(2, 50);
    assert_eq!(
        active.step(ms(13), received(3, response(round(2, 1), recovering.clone(), None))),
        [campaign(Campaign::AgreedDeath, 1)]
    );

    let mut behind = follower(2, 50);
    let mut shorter = view(1, Some(1));
    shorter.last_log = log(1, 9);
    behind.step(ms(5), Input::Raft(shorter));
    behind.step(ms(10), suspected(1));
    behind.step(ms(11), found(round(2, 1), GONE));
    let own = Standing { last_log: log(1, 9), ..standing(2, 50, GONE) };
    assert_eq!(
        behind.step(ms(13), received(3, response(round(2, 1), recovering.clone(), None))),
        [send(3, nomination(round(2, 1), vec![recovering, own], Campaign::AgreedDeath))],
        "the Active node cannot win"
    );
}

/// E3: a node responds only after probing the coordinator, and includes the latest leadership that it knows.
#[test]
fn e3_a_node_probes_the_coordinator_before_it_answers() {
    let mut election = follower(3, 70);
    let id = round(2, 9);
    let ask = query(id, Some(leadership(1, 1)), Cause::ConnectionRefused);
    assert_eq!(election.step(ms(10), received(2, ask)), [Effect::AskFinding { round: id, node: node(1) }]);
    assert_eq!(election.step(ms(11), own(5)), []);
    assert_eq!(
        election.step(ms(12), found(id, ALIVE)),
        [send(2, response(id, standing(3, 70, ALIVE), Some(leadership(1, 1))))],
        "the load is that of the moment when it was asked"
    );
    assert_eq!(election.step(ms(13), found(id, GONE)), [], "one answer per round");
}

/// E3: a node that knows a later term reports `Unknown` without probing the old coordinator, so no agreed death is
/// possible.
#[test]
fn e3_an_older_leadership_is_not_probed() {
    let mut election = follower(3, 70);
    election.step(ms(5), Input::Raft(view(2, None)));
    let id = round(2, 9);
    let ask = query(id, Some(leadership(1, 1)), Cause::ConnectionRefused);
    assert_eq!(
        election.step(ms(10), received(2, ask)),
        [send(2, response(id, standing(3, 70, Finding::Unknown), Some(leadership(1, 1))))]
    );
}

#[test]
fn e3_the_coordinator_answers_that_it_leads() {
    let mut election = Election::new(settings(1), 0);
    election.step(ms(0), Input::Raft(view(1, Some(1))));
    election.step(ms(0), own(10));
    let id = round(2, 9);
    let ask = query(id, Some(leadership(1, 1)), Cause::Silence);
    assert_eq!(
        election.step(ms(10), received(2, ask)),
        [send(2, response(id, standing(1, 10, ALIVE), Some(leadership(1, 1))))]
    );
}

/// E3: a restarted coordinator reports itself as gone, so no node has to wait for its lease to expire.
#[test]
fn e3_a_restarted_coordinator_says_that_it_is_gone() {
    let mut restarted = Election::new(settings(1), 0);
    restarted.step(ms(0), Input::Raft(view(1, None)));
    restarted.step(ms(0), own(10));
    let id = round(2, 9);
    let ask = query(id, Some(leadership(1, 1)), Cause::NoCoordinator);
    assert_eq!(restarted.step(ms(10), received(2, ask)), [send(2, response(id, standing(1, 10, GONE), None))]);

    let mut other = follower(3, 70);
    let id = round(1, 1);
    let ask = query(id, Some(leadership(1, 1)), Cause::NoCoordinator);
    let answer = response(id, standing(3, 70, GONE), Some(leadership(1, 1)));
    assert_eq!(other.step(ms(10), received(1, ask)), [send(1, answer)], "node 3 takes its word, without a probe");
}

/// E3: a single node cannot depose a coordinator that the others can reach. It makes six quick retries, because the
/// others may detect a crash milliseconds later, and then backs off.
#[test]
fn e3_one_node_alone_cannot_replace_a_coordinator() {
    let mut election = caller(2, 0);
    let mut now = 12;
    for number in 1..=6 {
        assert_eq!(
            election
                .step(ms(now), received(3, response(round(2, number), standing(3, 50, ALIVE), Some(leadership(1, 1))))),
            []
        );
        assert_eq!(election.step(ms(now + 2), Input::Tick), [], "the next round is called after 3 ms");
        assert_eq!(election.step(ms(now + 3), Input::Tick), round_effects(2, number + 1));
        assert_eq!(election.step(ms(now + 4), found(round(2, number + 1), GONE)), []);
        now += 5;
    }
    assert_eq!(
        election.step(ms(now), received(3, response(round(2, 7), standing(3, 50, ALIVE), Some(leadership(1, 1))))),
        []
    );
    assert_eq!(election.step(ms(now + 39), Input::Tick), []);
    assert_eq!(election.step(ms(now + 40), Input::Tick), round_effects(2, 8));
    assert_eq!(
        election.step(ms(now + 41), Input::Trusted { node: node(1) }),
        [Effect::CoordinatorConfirmed(leadership(1, 1))],
        "the coordinator is heard again, so the round is over"
    );
    assert_eq!(election.phase(), Phase::Idle);
}

/// E3: if a quorum has no working coordinator but does not report it as gone, the nominee uses pre-vote.
#[test]
fn e3_without_an_agreed_death_the_nominee_campaigns_by_pre_vote() {
    let mut election = caller(2, 0);
    assert_eq!(
        election.step(ms(13), received(3, response(round(2, 1), standing(3, 50, Finding::RaftSilent), None))),
        [campaign(Campaign::PreVote, 1)]
    );
}

/// E3: a nominee whose own verdict is not `Gone` is nominated for a pre-vote, regardless of the quorum's verdicts.
#[test]
fn e3_a_nominee_that_did_not_find_the_death_campaigns_by_pre_vote() {
    let mut settings = settings(2);
    settings.nodes = (1..=5).map(NodeId).collect();
    let mut five = view(1, Some(1));
    five.voters = (1..=5).map(member).collect();
    let mut election = Election::new(settings, 0);
    election.step(ms(0), Input::Raft(five.clone()));
    election.step(ms(0), own(50));
    election.step(ms(10), suspected(1));
    election.step(ms(11), found(round(2, 1), GONE));
    let answer = |of, load, finding| {
        let (round, standing, latest) = (round(2, 1), standing(of, load, finding), None);
        received(of, ElectionMessage::LoadResponse { round, standing, latest, voters: five.voters.clone() })
    };
    assert_eq!(election.step(ms(12), answer(3, 60, GONE)), []);
    assert_eq!(election.step(ms(12), answer(4, 70, GONE)), []);
    let standings =
        vec![standing(5, 0, Finding::RaftSilent), standing(2, 50, GONE), standing(3, 60, GONE), standing(4, 70, GONE)];
    assert_eq!(
        election.step(ms(13), answer(5, 0, Finding::RaftSilent)),
        [send(5, nomination(round(2, 1), standings, Campaign::PreVote))]
    );
}

/// E1: without responses from a quorum, the round times out after 60 ms and the next one starts after the backoff.
#[test]
fn e1_without_a_majority_nobody_is_nominated() {
    let mut election = caller(2, 0);
    assert_eq!(election.step(ms(69), Input::Tick), []);
    assert_eq!(election.step(ms(70), Input::Tick), [], "the round ends");
    assert_eq!(election.step(ms(109), Input::Tick), []);
    assert_eq!(election.step(ms(110), Input::Tick), round_effects(2, 2), "the back-off is over");
}

#[test]
fn e1_a_round_does_not_wait_for_a_lost_node() {
    let mut election = caller(2, 0);
    election.step(ms(12), suspected(3));
    assert_eq!(election.phase(), Phase::Idle, "the round has ended at once, without a majority");
}

/// E1: a later leadership in a response is recorded and cancels the round.
#[test]
fn e1_a_later_leadership_ends_the_round() {
    let mut election = caller(2, 0);
    assert_eq!(
        election
            .step(ms(12), received(3, response(round(2, 1), standing(3, 0, Finding::Unknown), Some(leadership(2, 3))))),
        [Effect::CoordinatorConfirmed(leadership(2, 3))]
    );
    assert_eq!(election.phase(), Phase::Idle);
}

/// E1: a response is accepted only if it matches the current round and carries the sender's own standing.
#[test]
fn e1_answers_count_in_their_own_round_only() {
    let mut election = caller(2, 50);
    assert_eq!(election.step(ms(12), received(3, response(round(2, 7), standing(3, 0, GONE), None))), []);
    assert_eq!(election.step(ms(12), received(3, response(round(2, 1), standing(1, 0, GONE), None))), []);
    assert_eq!(election.phase(), Phase::Calling);
}

/// E3: if the nominee times out, the round's next-ranked node is nominated. When no candidate is left, an alarm is
/// raised and a new round starts after the backoff.
#[test]
fn e3_after_a_silent_nominee_the_next_in_rank_is_nominated() {
    let mut election = caller(2, 50);
    election.step(ms(13), received(3, response(round(2, 1), standing(3, 20, GONE), None)));
    assert_eq!(election.step(ms(162), Input::Tick), []);
    assert_eq!(election.step(ms(163), Input::Tick), [campaign(Campaign::AgreedDeath, 1)]);
    assert_eq!(election.step(ms(264), refused(1)), [Effect::CampaignRefused { term: Term(1), why: "no".into() }]);
    assert_eq!(election.step(ms(304), Input::Tick), [campaign(Campaign::AgreedDeath, 1)], "after the back-off");
    let alarm = Effect::Alarm(
        "no node could be elected: 2 of 3 voters answered [NodeId(3), NodeId(2)], and none of them could win".into(),
    );
    assert_eq!(election.step(ms(313), Input::Tick), [alarm]);
    assert_eq!(election.step(ms(353), Input::Tick), round_effects(2, 2));
}

/// E3: accepting a pre-vote nomination extends the deadline by the lease, but only once.
#[test]
fn e3_a_nominee_with_a_pre_vote_gets_the_lease_as_extra_time() {
    let mut election = caller(2, 50);
    let standings = vec![standing(3, 20, Finding::RaftSilent), standing(2, 50, GONE)];
    assert_eq!(
        election.step(ms(13), received(3, response(round(2, 1), standing(3, 20, Finding::RaftSilent), None))),
        [send(3, nomination(round(2, 1), standings, Campaign::PreVote))]
    );
    election.step(ms(14), received(3, ElectionMessage::Ok { round: round(2, 1) }));
    election.step(ms(14), received(3, ElectionMessage::Ok { round: round(2, 1) }));
    assert_eq!(election.step(ms(462), Input::Tick), []);
    assert_eq!(election.step(ms(463), Input::Tick), [campaign(Campaign::PreVote, 1)]);
}

/// E1: after a full cluster restart, no coordinator is known, so a round starts with that cause and the nominee uses
/// pre-vote.
#[test]
fn e1_after_a_restart_of_everything_a_round_is_called() {
    let mut election = Election::new(settings(2), 0);
    assert_eq!(election.step(ms(0), Input::Raft(view(4, None))), []);
    assert_eq!(election.step(ms(39), own(0)), []);
    let ask = |to| send(to, query(round(2, 1), None, Cause::NoCoordinator));
    assert_eq!(election.step(ms(40), Input::Tick), [ask(1), ask(3)]);
    let answer = response(round(2, 1), standing(3, 5, Finding::Unknown), None);
    assert_eq!(election.step(ms(41), received(3, answer)), []);
    assert_eq!(
        election.step(ms(100), Input::Tick),
        [Effect::Campaign { campaign: Campaign::PreVote, term: Term(4), vacancy: None, members: vec![] }]
    );
}

/// E1: a query is ignored unless it comes from the round's initiator.
#[test]
fn e1_a_question_in_another_nodes_name_is_not_answered() {
    let mut election = follower(3, 0);
    let foreign = query(round(2, 1), Some(leadership(1, 1)), Cause::Silence);
    assert_eq!(election.step(ms(10), received(1, foreign)), []);
}

/// E1: a coordinator that is still Raft leader locally is not nominated, regardless of load, because it cannot
/// campaign.
#[test]
fn e1_a_coordinator_that_believes_that_it_leads_is_not_nominated() {
    let mut election = follower(2, 50);
    election.step(ms(10), Input::Suspected { node: node(1), cause: Cause::RaftSilence });
    election.step(ms(11), found(round(2, 1), Finding::RaftSilent));
    let coordinator = response(round(2, 1), standing(1, 0, ALIVE), Some(leadership(1, 1)));
    assert_eq!(election.step(ms(12), received(1, coordinator)), []);
    let other = response(round(2, 1), standing(3, 60, Finding::RaftSilent), None);
    assert_eq!(election.step(ms(13), received(3, other)), [campaign(Campaign::PreVote, 1)]);
}

/// E3: an `Ok` from a node other than the nominee does not extend the deadline.
#[test]
fn e3_only_the_nominees_own_ok_gives_it_more_time() {
    let mut election = caller(2, 50);
    election.step(ms(13), received(3, response(round(2, 1), standing(3, 20, Finding::RaftSilent), None)));
    election.step(ms(14), received(1, ElectionMessage::Ok { round: round(2, 1) }));
    assert_eq!(election.step(ms(163), Input::Tick), [campaign(Campaign::PreVote, 1)]);
}

/// E1: if a later term without a leader is known, the round's cause is `NoCoordinator`. The old coordinator's failure
/// is irrelevant, so it is not probed.
#[test]
fn e1_a_later_term_without_a_leader_changes_the_cause_of_the_round() {
    let mut election = follower(2, 0);
    election.step(ms(5), Input::Raft(view(2, None)));
    assert_eq!(election.step(ms(10), suspected(1)), []);
    let ask = |to| send(to, query(round(2, 1), Some(leadership(1, 1)), Cause::NoCoordinator));
    assert_eq!(election.step(ms(45), Input::Tick), [ask(1), ask(3)]);
}

/// E1: attempts for one vacancy do not delay the first round for the next.
#[test]
fn e1_a_new_vacancy_does_not_wait_for_the_old_back_off() {
    let mut election = caller(2, 0);
    assert_eq!(election.step(ms(70), Input::Tick), [], "the back-off lasts until 110 ms");
    election.step(ms(71), Input::Raft(view(2, Some(3))));
    let effects = election.step(ms(72), suspected(3));
    assert_eq!(effects.first(), Some(&Effect::CoordinatorLost));
    assert_eq!(election.phase(), Phase::Calling);
}

/// E3: if a coordinator recovers and is then suspected again, the quick retry budget is reset.
#[test]
fn e3_after_a_second_loss_rounds_are_repeated_quickly_again() {
    let mut election = follower_with(Settings { quick_retries: 1, ..settings(2) }, 0);
    let disagree = |election: &mut Election, now, number| {
        election.step(ms(now), found(round(2, number), GONE));
        let alive = response(round(2, number), standing(3, 50, ALIVE), Some(leadership(1, 1)));
        assert_eq!(election.step(ms(now), received(3, alive)), []);
    };
    election.step(ms(10), suspected(1));
    disagree(&mut election, 10, 1);
    assert_eq!(election.step(ms(13), Input::Tick), round_effects(2, 2));
    election.step(ms(14), Input::Trusted { node: node(1) });
    election.step(ms(15), suspected(1));
    disagree(&mut election, 16, 3);
    assert_eq!(election.step(ms(19), Input::Tick), round_effects(2, 4));
}

/// E1: duplicate queries and responses do not change a frozen load (found by the model checker).
#[test]
fn e1_a_repeated_question_or_answer_does_not_change_the_load() {
    let mut election = follower(3, 70);
    let id = round(2, 9);
    let ask = query(id, Some(leadership(1, 1)), Cause::ConnectionRefused);
    election.step(ms(10), received(2, ask.clone()));
    election.step(ms(11), found(id, GONE));
    election.step(ms(11), own(5));
    assert_eq!(election.step(ms(12), received(2, ask)), []);

    let mut caller = follower(2, 50);
    caller.step(ms(1), Input::Raft(RaftView { voters: (1..=5).map(member).collect(), ..view(1, Some(1)) }));
    caller.step(ms(10), suspected(1));
    caller.step(ms(11), found(round(2, 1), GONE));
    // Node 5 does not respond, so the round stays open.
    assert_eq!(caller.step(ms(12), received(4, response(round(2, 1), standing(4, 70, GONE), None))), []);
    for load in [60, 0] {
        assert_eq!(caller.step(ms(12), received(3, response(round(2, 1), standing(3, load, GONE), None))), []);
    }
    assert_eq!(caller.step(ms(70), Input::Tick), [campaign(Campaign::AgreedDeath, 1)], "the first answer counts: 0.60");
}

/// E1: a node reports the same load to all initiators for one vacancy, even though its load changes within
/// milliseconds. Otherwise the initiators could nominate different nodes.
#[test]
fn e1_all_callers_in_one_vacancy_get_the_same_load() {
    let mut election = follower(3, 70);
    let ask = query(round(2, 1), Some(leadership(1, 1)), Cause::ConnectionRefused);
    election.step(ms(10), received(2, ask));
    election.step(ms(11), own(5));
    // This node then starts its own round. With its current load, it would rank first.
    election.step(ms(12), suspected(1));
    election.step(ms(13), found(round(3, 1), GONE));
    let standings = vec![standing(2, 50, GONE), standing(3, 70, GONE)];
    assert_eq!(
        election.step(ms(14), received(2, response(round(3, 1), standing(2, 50, GONE), None))),
        [send(2, nomination(round(3, 1), standings, Campaign::AgreedDeath))]
    );
}

/// E1: a load is frozen for one round timeout and one vacancy only. A vacancy can last for hours, and a stale load must
/// not decide the election.
#[test]
fn e1_a_load_is_frozen_only_for_the_time_of_a_round() {
    let mut election = follower(3, 70);
    let mut load_at = |now, number, vacancy: Option<Leadership>| {
        let id = round(2, number);
        let asked = election.step(ms(now), received(2, query(id, vacancy, Cause::NoCoordinator)));
        let found = election.step(ms(now), found(id, GONE));
        election.step(ms(now), own(5));
        asked.into_iter().chain(found).find_map(|effect| match effect {
            Effect::Send { message: ElectionMessage::LoadResponse { standing, .. }, .. } => Some(standing.load),
            _ => None,
        })
    };
    let [first, present] = [70, 5].map(|load| Some(Load::from_hundredths(load)));
    let vacancy = Some(leadership(1, 1));
    assert_eq!(load_at(10, 1, vacancy), first);
    assert_eq!(load_at(60, 2, vacancy), first);
    assert_eq!(load_at(65, 3, None), present, "another vacancy");
    assert_eq!(load_at(70, 4, vacancy), present, "60 ms after the first question");
}
