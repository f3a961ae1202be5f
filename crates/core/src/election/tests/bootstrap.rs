//! Tests for cluster bootstrap and the exclusion of non-members (E0).

use super::*;

fn bootstrap_query(to: u16, number: u64) -> ElectionEffect {
    send(to, query(round(1, number), None, ElectionCause::FirstStart))
}

/// The standing of a node whose log is empty.
fn empty_standing(node_id: u16, load: u32) -> CandidateStatus {
    CandidateStatus { last_log: LogPosition::default(), ..standing(node_id, load, ProbeVerdict::Unknown) }
}

fn load_response(number: u64, standing: CandidateStatus, voters: Vec<MemberId>) -> ElectionInput {
    let from = standing.member;
    let message = ElectionMessage::LoadResponse { round: round(1, number), standing, latest: None, voters };
    ElectionInput::Received { from, message }
}

fn init_campaign(members: Vec<MemberId>) -> ElectionEffect {
    ElectionEffect::Campaign { campaign: CampaignKind::Initialise, term: Term(0), vacancy: None, members }
}

/// Returns node 1 with an empty log, just after its first queries to nodes 2 and 3.
fn bootstrapping_node(settings: ElectionSettings) -> Election {
    let mut election = Election::new(settings, 0);
    assert_eq!(election.step(ms(0), local_load(0)), [bootstrap_query(2, 1), bootstrap_query(3, 1)]);
    election
}

/// E0: the nodes that bootstrap is waiting for are reported once, and again on every change.
#[test]
fn e0_missing_nodes_are_reported_when_they_change() {
    let mut election = bootstrapping_node(settings(1));
    let mut reports = Vec::new();
    // Node 2 responds to every query for the first five seconds.
    let mut pending_rounds = vec![1];
    for now in 1..10_000 {
        for number in pending_rounds.drain(..).filter(|_| now < 5000) {
            election.step(ms(now), load_response(number, empty_standing(2, 0), vec![]));
        }
        for effect in election.step(ms(now), ElectionInput::Tick) {
            match effect {
                ElectionEffect::Waiting { missing } => reports.push(missing),
                ElectionEffect::Send { message: ElectionMessage::LoadQuery { round, .. }, .. } => {
                    pending_rounds = vec![round.number];
                }
                _ => {}
            }
        }
    }
    assert_eq!(reports, [vec![node(3)], vec![node(2), node(3)]]);
}

/// E0: a node that comes up during a round is queried immediately, so bootstrap need not wait for the next round.
#[test]
fn e0_late_node_is_queried_immediately() {
    let mut election = bootstrapping_node(settings(1));
    election.step(ms(1), load_response(1, empty_standing(2, 0), vec![]));
    let heartbeat = |node_id| {
        let ElectionInput::Heartbeat(heartbeat) = heartbeat(node_id, leadership(1, 1)) else { unreachable!() };
        ElectionInput::Heartbeat(Heartbeat { coordinator: None, last_log: LogPosition::default(), ..heartbeat })
    };
    assert_eq!(election.step(ms(30), heartbeat(3)), [bootstrap_query(3, 1)]);
    assert_eq!(election.step(ms(30), heartbeat(2)), [], "node 2 has already responded");
    assert_eq!(election.step(ms(31), load_response(1, empty_standing(3, 0), vec![])), [init_campaign(members())]);
}

/// E0: with `--bootstrap`, the cluster is initialized as soon as a round ends with responses from a majority.
#[test]
fn e0_bootstrap_starts_with_a_majority() {
    let mut election = bootstrapping_node(ElectionSettings { first_start: BootstrapMode::Majority, ..settings(1) });
    election.step(ms(1), load_response(1, empty_standing(2, 0), vec![]));
    assert_eq!(election.step(ms(60), ElectionInput::Tick), [init_campaign(vec![member(1), member(2)])]);
    let mut isolated = bootstrapping_node(ElectionSettings { first_start: BootstrapMode::Majority, ..settings(1) });
    assert_eq!(
        isolated.step(ms(60), ElectionInput::Tick),
        [ElectionEffect::Waiting { missing: vec![node(2), node(3)] }]
    );
}

/// E0: if any node has a log, the cluster already exists and must not be initialized again.
#[test]
fn e0_existing_log_prevents_initialization() {
    let mut election = bootstrapping_node(settings(1));
    election.step(ms(1), load_response(1, empty_standing(3, 0), vec![]));
    assert_eq!(election.step(ms(2), load_response(1, standing(2, 0, ProbeVerdict::Unknown), members())), []);
    assert_eq!(election.phase(), ElectionPhase::Idle);
}

/// E0: a node that restarts under its old ID with a wiped disk is excluded and raises a single alarm with recovery
/// steps.
#[test]
fn e0_wiped_node_is_excluded() {
    let mut election = bootstrapping_node(settings(1));
    let old_incarnation = MemberId { node: node(1), incarnation: Incarnation(7) };
    let alarm = "node 1 has an empty data directory (1.0000000000000065) and is not a cluster member; hint: run \
        `client status` for the exact next step, which is usually `client members add 1 ADDRESS` if the cluster formed \
        without node 1, or `client members replace 1 ADDRESS` if the node lost its data";
    let peer_response =
        || load_response(1, standing(2, 0, ProbeVerdict::Unknown), vec![old_incarnation, member(2), member(3)]);
    assert_eq!(election.step(ms(2), peer_response()), [ElectionEffect::Alarm(alarm.into())]);
    assert_eq!(election.step(ms(3), peer_response()), []);
    assert_eq!(
        election.step(ms(4), received(2, query(round(2, 1), Some(leadership(1, 3)), ElectionCause::Silence))),
        []
    );
    assert_eq!(election.step(ms(5000), ElectionInput::Tick), []);
    assert_eq!(
        election.step(ms(5001), ElectionInput::Raft(view(2, Some(2)))),
        [ElectionEffect::CoordinatorConfirmed(leadership(2, 2))],
        "the node participates once it is a voter"
    );
    let effects =
        election.step(ms(5002), received(3, query(round(3, 1), Some(leadership(2, 2)), ElectionCause::Silence)));
    assert_eq!(effects, [ElectionEffect::RequestVerdict { round: round(3, 1), node: node(2) }]);
}

/// E0: an empty node is excluded after being rejected as a non-member. A node with a log ignores the rejection.
#[test]
fn e0_empty_non_member_is_excluded() {
    let mut election = bootstrapping_node(settings(1));
    assert!(matches!(&election.step(ms(1), ElectionInput::NotAMember)[..], [ElectionEffect::Alarm(_)]));
    assert_eq!(election.step(ms(2), ElectionInput::NotAMember), []);
    assert!(election.is_excluded());
    assert_eq!(election.step(ms(5000), ElectionInput::Tick), []);
    let mut voter = follower(2, 0);
    assert_eq!(voter.step(ms(1), ElectionInput::NotAMember), []);
    assert!(!voter.is_excluded());
}

/// E0: a voter with stale data has lost votes, so it is excluded even if its log lists it as a voter.
#[test]
fn e0_node_with_stale_data_is_excluded() {
    let mut election = follower(2, 0);
    let reason = "an older copy".to_owned();
    let effects = election.step(ms(1), ElectionInput::StaleData { why: reason.clone() });
    assert!(effects.contains(&ElectionEffect::Alarm(reason.clone())), "{effects:?}");
    assert!(election.is_excluded());
    assert!(
        !election
            .step(ms(2), ElectionInput::StaleData { why: reason.clone() })
            .contains(&ElectionEffect::Alarm(reason))
    );
    assert_eq!(
        election.step(ms(3), received(3, query(round(3, 1), Some(leadership(1, 1)), ElectionCause::Silence))),
        []
    );
    election.step(ms(4), ElectionInput::Raft(view(1, Some(1))));
    assert!(election.is_excluded());
}

/// E0: a joining node neither sends nor responds to queries until it is a voter.
#[test]
fn e0_joining_node_is_excluded_until_promoted() {
    let mut election = Election::new(ElectionSettings { first_start: BootstrapMode::Never, ..settings(2) }, 0);
    assert_eq!(election.step(ms(0), local_load(0)), []);
    assert_eq!(election.step(ms(5000), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(5001), received(3, query(round(3, 1), None, ElectionCause::FirstStart))), []);
    // As a learner, the node tracks the coordinator but does not participate in elections.
    let learner = RaftView { voters: vec![member(1), member(3)], ..view(1, Some(1)) };
    assert_eq!(
        election.step(ms(5002), ElectionInput::Raft(learner)),
        [ElectionEffect::CoordinatorConfirmed(leadership(1, 1))]
    );
    assert!(election.is_excluded());
    election.step(ms(5003), ElectionInput::Raft(view(1, Some(1))));
    assert!(!election.is_excluded());
}

/// E0, E7: the first coordinator is announced only after Raft confirms it, and the result records the cause.
#[test]
fn e0_first_coordinator_is_confirmed_by_raft() {
    let mut election = bootstrapping_node(settings(1));
    election.step(ms(1), load_response(1, empty_standing(3, 0), vec![]));
    election.step(ms(2), load_response(1, empty_standing(2, 0), vec![]));
    assert_eq!(election.step(ms(3), ElectionInput::Raft(view(1, None))), []);
    let effects = election.step(ms(5), ElectionInput::Raft(view(1, Some(1))));
    let Some(ElectionEffect::Decided(result)) = effects.get(2) else { panic!("{effects:?}") };
    assert_eq!(
        (result.cause, result.campaign, result.caller),
        (ElectionCause::FirstStart, Some(CampaignKind::Initialise), Some(node(1)))
    );
    assert_eq!((result.coordinator, result.voters, result.took_micros), (leadership(1, 1), 3, 5000));
    assert_eq!(effects.get(3), Some(&ElectionEffect::CoordinatorConfirmed(leadership(1, 1))));
}

/// E0: if Raft rejects the initialization, the node retries after the backoff.
#[test]
fn e0_rejected_initialization_is_retried() {
    let mut election = bootstrapping_node(settings(1));
    election.step(ms(1), load_response(1, empty_standing(3, 0), vec![]));
    election.step(ms(2), load_response(1, empty_standing(2, 0), vec![]));
    assert_eq!(
        election.step(ms(3), campaign_rejected(0)),
        [ElectionEffect::CampaignRefused { term: Term(0), why: "no".into() }]
    );
    assert_eq!(election.step(ms(43), ElectionInput::Tick), [init_campaign(members())]);
}

#[test]
fn e0_bootstrap_waits_for_suspected_nodes() {
    let mut election = bootstrapping_node(settings(1));
    election.step(ms(0), suspected(3));
    assert_eq!(election.step(ms(1), load_response(1, empty_standing(2, 0), vec![])), []);
    assert_eq!(election.phase(), ElectionPhase::Calling);
}

/// E0: a node with a log trusts its own voter list and keeps participating even if a peer's list omits it.
#[test]
fn e0_node_with_log_ignores_peer_voter_list() {
    let mut election = initiator_in_round(2, 20);
    let (round, standing, latest) = (round(2, 1), standing(3, 50, GONE), None);
    let message = ElectionMessage::LoadResponse { round, standing, latest, voters: vec![member(1), member(3)] };
    assert_eq!(election.step(ms(13), received(3, message)), [campaign(CampaignKind::AgreedDeath, 1)]);
}
