//! Tests for the nominee's campaign (E3) and its handling of Raft rejections (E2).

use super::*;

/// Returns node 3 after it responded to node 2's first round with the given verdict on node 1.
pub fn nominee_with_verdict(verdict: ProbeVerdict) -> Election {
    let mut election = follower(3, 20);
    election.step(ms(10), received(2, query(round(2, 1), Some(leadership(1, 1)), ElectionCause::ConnectionRefused)));
    election.step(ms(12), probe_result(round(2, 1), verdict));
    election
}

/// Node 2's nomination of node 3, after both reported node 1 as gone.
fn agreed_death() -> ElectionMessage {
    nomination(round(2, 1), vec![standing(3, 20, GONE), standing(2, 50, GONE)], CampaignKind::AgreedDeath)
}

fn nomination_ack() -> ElectionEffect {
    send(2, ElectionMessage::Ok { round: round(2, 1) })
}

/// E3: if the nominee and a quorum report the coordinator as gone, the nominee accepts and campaigns on the transfer
/// path.
#[test]
fn e3_agreed_death_uses_transfer_path() {
    let mut election = nominee_with_verdict(GONE);
    assert_eq!(
        election.step(ms(13), received(2, agreed_death())),
        [nomination_ack(), campaign(CampaignKind::AgreedDeath, 1)]
    );
    assert_eq!(election.phase(), ElectionPhase::Campaigning);
    assert_eq!(
        election.step(ms(14), received(2, agreed_death())),
        [nomination_ack()],
        "a duplicate nomination starts no second campaign"
    );
}

/// An initiator that has already voted for the nominee nominates it again, this time for a pre-vote.
#[test]
fn e7_result_reports_campaign_that_won() {
    let mut election = nominee_with_verdict(GONE);
    election.step(ms(13), received(2, agreed_death()));
    let (id, cause) = (round(2, 2), ElectionCause::ConnectionRefused);
    election.step(ms(14), received(2, query(id, Some(leadership(1, 1)), cause)));
    election.step(ms(15), probe_result(id, GONE));
    let standings = vec![standing(3, 20, GONE), standing(2, 50, ProbeVerdict::Unknown)];
    assert_eq!(
        election.step(ms(16), received(2, nomination(id, standings, CampaignKind::PreVote))),
        [send(2, ElectionMessage::Ok { round: id })]
    );
    let effects = election.step(ms(17), ElectionInput::Raft(view(2, Some(3))));
    let campaign = effects.iter().find_map(|effect| match effect {
        ElectionEffect::Decided(result) => result.campaign,
        _ => None,
    });
    assert_eq!(campaign, Some(CampaignKind::AgreedDeath));
}

#[test]
fn e3_nomination_is_accepted_during_own_round() {
    let mut election = nominee_with_verdict(GONE);
    let mut effects = vec![ElectionEffect::CoordinatorLost];
    effects.extend(round_effects(3, 1));
    assert_eq!(election.step(ms(13), suspected(1)), effects);
    assert_eq!(
        election.step(ms(13), received(2, agreed_death())),
        [nomination_ack(), campaign(CampaignKind::AgreedDeath, 1)]
    );
}

/// E3: a nominee whose probe found the coordinator alive uses pre-vote, regardless of the other verdicts.
#[test]
fn e3_nominee_with_alive_verdict_uses_pre_vote() {
    let mut election = nominee_with_verdict(ALIVE);
    assert_eq!(
        election.step(ms(13), received(2, agreed_death())),
        [nomination_ack(), campaign(CampaignKind::PreVote, 1)],
        "voters reject a pre-vote while the coordinator is reachable"
    );
}

/// E3: a nomination is ignored if only a minority lost the coordinator, if it belongs to a different round, if its
/// sender is not the initiator, or if the nominee has no verdict of its own.
#[test]
fn e3_nomination_without_evidence_is_ignored() {
    let minority =
        nomination(round(2, 1), vec![standing(3, 20, ALIVE), standing(2, 50, GONE)], CampaignKind::AgreedDeath);
    assert_eq!(nominee_with_verdict(ALIVE).step(ms(13), received(2, minority)), []);
    let standings = vec![standing(3, 20, GONE), standing(2, 50, GONE)];
    let other_round = nomination(round(2, 2), standings.clone(), CampaignKind::AgreedDeath);
    assert_eq!(nominee_with_verdict(GONE).step(ms(13), received(2, other_round)), []);
    assert_eq!(follower(3, 20).step(ms(13), received(2, agreed_death())), []);
    let wrong_sender = nomination(round(2, 1), standings, CampaignKind::AgreedDeath);
    assert_eq!(nominee_with_verdict(GONE).step(ms(13), received(1, wrong_sender)), []);
}

/// E1: a nominee ignores the nomination if the standings show that its log is lagging.
#[test]
fn e1_lagging_nominee_ignores_nomination() {
    let ahead = CandidateStatus { last_log: log(1, 11), ..standing(2, 50, GONE) };
    let message = nomination(round(2, 1), vec![standing(3, 20, GONE), ahead], CampaignKind::AgreedDeath);
    assert_eq!(nominee_with_verdict(GONE).step(ms(13), received(2, message)), []);
}

/// E3: an agreed death is valid only in the latest known term. If a later coordinator is known, the nomination is
/// ignored. If only a later term is known, the nominee uses pre-vote.
#[test]
fn e3_agreed_death_is_valid_only_in_latest_term() {
    let mut election = nominee_with_verdict(GONE);
    election.step(ms(13), ElectionInput::Raft(view(2, Some(2))));
    assert_eq!(election.step(ms(14), received(2, agreed_death())), []);

    let mut election = nominee_with_verdict(GONE);
    election.step(ms(13), ElectionInput::Raft(view(2, None)));
    assert_eq!(
        election.step(ms(14), received(2, agreed_death())),
        [nomination_ack(), campaign(CampaignKind::PreVote, 2)]
    );
}

/// E2: when Raft rejects a campaign, the nominee reports the rejection and retries after the backoff. Rejections of
/// earlier campaigns are ignored.
#[test]
fn e2_rejected_campaign_is_retried_after_backoff() {
    let mut election = nominee_with_verdict(GONE);
    election.step(ms(13), suspected(1));
    election.step(ms(13), received(2, agreed_death()));
    assert_eq!(election.step(ms(14), campaign_rejected(0)), [], "a late rejection from an older term is ignored");
    assert_eq!(election.phase(), ElectionPhase::Campaigning);
    assert_eq!(
        election.step(ms(15), campaign_rejected(1)),
        [ElectionEffect::CampaignRefused { term: Term(1), why: "no".into() }]
    );
    assert_eq!(election.phase(), ElectionPhase::RaftSaidNo);
    assert_eq!(election.step(ms(15), campaign_rejected(1)), [], "a duplicate rejection is not reported");
    assert_eq!(election.step(ms(54), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(55), ElectionInput::Tick), [campaign(CampaignKind::AgreedDeath, 1)]);
}

/// E2: a node backs off between campaigns for the same vacancy, even if it is nominated again in between.
#[test]
fn e2_renomination_does_not_bypass_backoff() {
    let mut election = nominee_with_verdict(GONE);
    election.step(ms(13), suspected(1));
    election.step(ms(13), received(2, agreed_death()));
    election.step(ms(14), campaign_rejected(1));
    assert_eq!(election.step(ms(20), received(2, agreed_death())), [nomination_ack()]);
    assert_eq!(election.step(ms(53), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(54), ElectionInput::Tick), [campaign(CampaignKind::AgreedDeath, 1)]);
}

/// E3: a candidacy expires at its deadline, and a later nomination starts a new one.
#[test]
fn e3_candidacy_expires_at_deadline() {
    let mut election = nominee_with_verdict(GONE);
    election.step(ms(13), received(2, agreed_death()));
    assert_eq!(election.step(ms(163), ElectionInput::Tick), []);
    assert_eq!(election.phase(), ElectionPhase::Idle);
    assert_eq!(
        election.step(ms(164), received(2, agreed_death())),
        [nomination_ack(), campaign(CampaignKind::AgreedDeath, 1)]
    );
}

/// E3: a nominee retries its pre-vote after each backoff, because voters reject it until the lease expires.
#[test]
fn e3_nominee_retries_pre_vote() {
    let mut election = nominee_with_verdict(ProbeVerdict::RaftSilent);
    election.step(ms(12), ElectionInput::Suspected { node: node(1), cause: ElectionCause::RaftSilence });
    let standings = vec![standing(3, 20, ProbeVerdict::RaftSilent), standing(2, 50, GONE)];
    let message = nomination(round(2, 1), standings, CampaignKind::PreVote);
    assert_eq!(election.step(ms(13), received(2, message)), [nomination_ack(), campaign(CampaignKind::PreVote, 1)]);
    assert_eq!(election.step(ms(52), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(53), ElectionInput::Tick), [campaign(CampaignKind::PreVote, 1)]);
    assert_eq!(election.step(ms(93), ElectionInput::Tick), [campaign(CampaignKind::PreVote, 1)]);
    assert_eq!(
        election.step(ms(462), ElectionInput::Tick),
        [campaign(CampaignKind::PreVote, 1)],
        "1 ms before the deadline"
    );
    election.step(ms(463), ElectionInput::Tick);
    assert_eq!(election.phase(), ElectionPhase::Calling, "the candidacy expired, but the vacancy remains");
}

#[test]
fn e3_campaign_is_not_retried_once_coordinator_is_reachable() {
    let mut election = nominee_with_verdict(GONE);
    election.step(ms(13), suspected(1));
    election.step(ms(13), received(2, agreed_death()));
    election.step(ms(14), campaign_rejected(1));
    assert_eq!(
        election.step(ms(20), ElectionInput::Trusted { node: node(1) }),
        [ElectionEffect::CoordinatorConfirmed(leadership(1, 1))]
    );
    assert_eq!(election.step(ms(54), ElectionInput::Tick), []);
    assert_eq!(election.phase(), ElectionPhase::Idle);
}

/// E3: a node clears its verdict when the coordinator is reachable again, and ignores nominations that rely on it.
#[test]
fn e3_verdict_is_cleared_once_coordinator_is_reachable() {
    let mut election = nominee_with_verdict(GONE);
    election.step(ms(13), suspected(1));
    election.step(ms(14), ElectionInput::Trusted { node: node(1) });
    assert_eq!(election.step(ms(15), received(2, agreed_death())), []);
}

/// E2: a late report of the vacant leadership neither cancels the candidacy nor triggers a second campaign (found by
/// the model checker).
#[test]
fn e2_late_report_of_vacant_leadership_keeps_candidacy() {
    let mut election = Election::new(settings(3), 0);
    election.step(ms(0), ElectionInput::Raft(view(1, None)));
    election.step(ms(0), local_load(20));
    election.step(ms(10), received(2, query(round(2, 1), Some(leadership(1, 1)), ElectionCause::ConnectionRefused)));
    election.step(ms(12), probe_result(round(2, 1), GONE));
    assert_eq!(
        election.step(ms(13), received(2, agreed_death())),
        [nomination_ack(), campaign(CampaignKind::AgreedDeath, 1)]
    );
    assert_eq!(
        election.step(ms(14), ElectionInput::Raft(view(1, Some(1)))),
        [ElectionEffect::CoordinatorConfirmed(leadership(1, 1))]
    );
    assert_eq!(election.phase(), ElectionPhase::Campaigning);
    assert_eq!(election.step(ms(15), suspected(1)), [ElectionEffect::CoordinatorLost]);
}
