//! What a nominee does (E3), and what it does when Raft says no (E2).

use super::*;

/// Node 3 after it has answered round 1 of node 2 with this finding about node 1.
fn node_3_with(finding: Finding) -> Election {
    let mut election = follower(3, 20);
    election.step(ms(10), received(2, query(round(2, 1), Some(leadership(1, 1)), Cause::ConnectionRefused)));
    election.step(ms(12), found(round(2, 1), finding));
    election
}

/// The nomination of node 3 by node 2, after both have found node 1 gone.
fn agreed_death() -> ElectionMessage {
    nomination(round(2, 1), vec![standing(3, 20, GONE), standing(2, 50, GONE)], Campaign::AgreedDeath)
}

fn ok() -> Effect {
    send(2, ElectionMessage::Ok { round: round(2, 1) })
}

/// E3: a nominee that, like a majority, found the coordinator gone accepts and campaigns by the transfer path.
#[test]
fn e3_after_an_agreed_death_the_nominee_campaigns_by_the_transfer_path() {
    let mut election = node_3_with(GONE);
    assert_eq!(election.step(ms(13), received(2, agreed_death())), [ok(), campaign(Campaign::AgreedDeath, 1)]);
    assert_eq!(election.phase(), Phase::Campaigning);
    assert_eq!(election.step(ms(14), received(2, agreed_death())), [ok()], "a duplicate is no second campaign");
}

/// E3: a node accepts a nomination even during a round of its own.
#[test]
fn e3_a_nomination_is_taken_during_an_own_round() {
    let mut election = node_3_with(GONE);
    let mut effects = vec![Effect::CoordinatorLost];
    effects.extend(round_effects(3, 1));
    assert_eq!(election.step(ms(13), suspected(1)), effects);
    assert_eq!(election.step(ms(13), received(2, agreed_death())), [ok(), campaign(Campaign::AgreedDeath, 1)]);
}

/// E3: a nominee that found the coordinator alive campaigns only by pre-vote, whatever the others found.
#[test]
fn e3_a_nominee_that_found_the_coordinator_alive_campaigns_by_pre_vote() {
    let mut election = node_3_with(ALIVE);
    assert_eq!(
        election.step(ms(13), received(2, agreed_death())),
        [ok(), campaign(Campaign::PreVote, 1)],
        "voters refuse a pre-vote while they hear the coordinator"
    );
}

/// E3: a nominee does not answer if less than a majority misses the coordinator, if the nomination belongs to another round or comes from
/// another node than the caller, or if the nominee has made no finding itself.
#[test]
fn e3_a_nomination_without_evidence_is_refused() {
    let minority = nomination(round(2, 1), vec![standing(3, 20, ALIVE), standing(2, 50, GONE)], Campaign::AgreedDeath);
    assert_eq!(node_3_with(ALIVE).step(ms(13), received(2, minority)), []);
    let standings = vec![standing(3, 20, GONE), standing(2, 50, GONE)];
    let other_round = nomination(round(2, 2), standings.clone(), Campaign::AgreedDeath);
    assert_eq!(node_3_with(GONE).step(ms(13), received(2, other_round)), []);
    assert_eq!(follower(3, 20).step(ms(13), received(2, agreed_death())), []);
    let in_anothers_name = nomination(round(2, 1), standings, Campaign::AgreedDeath);
    assert_eq!(node_3_with(GONE).step(ms(13), received(1, in_anothers_name)), []);
}

/// E1: a nominee does not accept if the standings show that its log is behind.
#[test]
fn e1_a_nominee_whose_log_is_behind_does_not_accept() {
    let longer = Standing { last_log: log(1, 11), ..standing(2, 50, GONE) };
    let message = nomination(round(2, 1), vec![standing(3, 20, GONE), longer], Campaign::AgreedDeath);
    assert_eq!(node_3_with(GONE).step(ms(13), received(2, message)), []);
}

/// E3: an agreed death counts only in the latest known term. If a later coordinator is known, the nominee does not accept. If only a later
/// term is known, it campaigns by pre-vote.
#[test]
fn e3_an_agreed_death_counts_only_in_the_latest_term() {
    let mut election = node_3_with(GONE);
    election.step(ms(13), Input::Raft(view(2, Some(2))));
    assert_eq!(election.step(ms(14), received(2, agreed_death())), []);

    let mut election = node_3_with(GONE);
    election.step(ms(13), Input::Raft(view(2, None)));
    assert_eq!(election.step(ms(14), received(2, agreed_death())), [ok(), campaign(Campaign::PreVote, 2)]);
}

/// E2: when Raft refuses a campaign, the nominee reports that, and asks again after the back-off. Only a refusal of the last campaign
/// counts.
#[test]
fn e2_after_a_refusal_the_nominee_asks_again_after_the_back_off() {
    let mut election = node_3_with(GONE);
    election.step(ms(13), suspected(1));
    election.step(ms(13), received(2, agreed_death()));
    assert_eq!(election.step(ms(14), refused(0)), [], "a late refusal of an older term changes nothing");
    assert_eq!(election.phase(), Phase::Campaigning);
    assert_eq!(election.step(ms(15), refused(1)), [Effect::CampaignRefused { term: Term(1), why: "no".into() }]);
    assert_eq!(election.phase(), Phase::RaftSaidNo);
    assert_eq!(election.step(ms(15), refused(1)), [], "a repeated refusal is not reported");
    assert_eq!(election.step(ms(54), Input::Tick), []);
    assert_eq!(election.step(ms(55), Input::Tick), [campaign(Campaign::AgreedDeath, 1)]);
}

/// E2: two campaigns of one node in one vacancy are a back-off apart, even if it is nominated again in between.
#[test]
fn e2_campaigns_are_a_back_off_apart() {
    let mut election = node_3_with(GONE);
    election.step(ms(13), suspected(1));
    election.step(ms(13), received(2, agreed_death()));
    election.step(ms(14), refused(1));
    assert_eq!(election.step(ms(20), received(2, agreed_death())), [ok()]);
    assert_eq!(election.step(ms(53), Input::Tick), []);
    assert_eq!(election.step(ms(54), Input::Tick), [campaign(Campaign::AgreedDeath, 1)]);
}

/// E3: a candidacy ends when its time is over, and a later nomination begins a new one.
#[test]
fn e3_a_candidacy_ends_with_its_time() {
    let mut election = node_3_with(GONE);
    election.step(ms(13), received(2, agreed_death()));
    assert_eq!(election.step(ms(163), Input::Tick), []);
    assert_eq!(election.phase(), Phase::Idle);
    assert_eq!(election.step(ms(164), received(2, agreed_death())), [ok(), campaign(Campaign::AgreedDeath, 1)]);
}

/// E3: a nominee repeats its pre-vote after each back-off, because voters refuse it until their lease has run out.
#[test]
fn e3_a_nominee_repeats_its_pre_vote() {
    let mut election = node_3_with(Finding::RaftSilent);
    election.step(ms(12), Input::Suspected { node: node(1), cause: Cause::RaftSilence });
    let standings = vec![standing(3, 20, Finding::RaftSilent), standing(2, 50, GONE)];
    let message = nomination(round(2, 1), standings, Campaign::PreVote);
    assert_eq!(election.step(ms(13), received(2, message)), [ok(), campaign(Campaign::PreVote, 1)]);
    assert_eq!(election.step(ms(52), Input::Tick), []);
    assert_eq!(election.step(ms(53), Input::Tick), [campaign(Campaign::PreVote, 1)]);
    assert_eq!(election.step(ms(93), Input::Tick), [campaign(Campaign::PreVote, 1)]);
    assert_eq!(election.step(ms(462), Input::Tick), [campaign(Campaign::PreVote, 1)], "1 ms before its time is over");
    election.step(ms(463), Input::Tick);
    assert_eq!(election.phase(), Phase::Calling, "the candidacy is over, but the vacancy is not");
}

/// E3: a nominee does not campaign again when the coordinator is heard again.
#[test]
fn e3_no_second_campaign_against_a_coordinator_that_is_heard_again() {
    let mut election = node_3_with(GONE);
    election.step(ms(13), suspected(1));
    election.step(ms(13), received(2, agreed_death()));
    election.step(ms(14), refused(1));
    assert_eq!(
        election.step(ms(20), Input::Trusted { node: node(1) }),
        [Effect::CoordinatorConfirmed(leadership(1, 1))]
    );
    assert_eq!(election.step(ms(54), Input::Tick), []);
    assert_eq!(election.phase(), Phase::Idle);
}

/// E3: a node drops its finding when it hears the coordinator again, so it accepts no nomination that rests on that.
#[test]
fn e3_a_finding_is_dropped_when_the_coordinator_is_heard_again() {
    let mut election = node_3_with(GONE);
    election.step(ms(13), suspected(1));
    election.step(ms(14), Input::Trusted { node: node(1) });
    assert_eq!(election.step(ms(15), received(2, agreed_death())), []);
}

/// E2: late news of the vacant leadership itself neither ends the candidacy nor causes a second campaign (found by the model checker).
#[test]
fn e2_late_news_of_the_vacancy_changes_nothing() {
    let mut election = Election::new(settings(3), 0);
    election.step(ms(0), Input::Raft(view(1, None)));
    election.step(ms(0), own(20));
    election.step(ms(10), received(2, query(round(2, 1), Some(leadership(1, 1)), Cause::ConnectionRefused)));
    election.step(ms(12), found(round(2, 1), GONE));
    assert_eq!(election.step(ms(13), received(2, agreed_death())), [ok(), campaign(Campaign::AgreedDeath, 1)]);
    assert_eq!(election.step(ms(14), Input::Raft(view(1, Some(1)))), [Effect::CoordinatorConfirmed(leadership(1, 1))]);
    assert_eq!(election.phase(), Phase::Campaigning);
    assert_eq!(election.step(ms(15), suspected(1)), [Effect::CoordinatorLost]);
}
