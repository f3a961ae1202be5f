//! Tests for Failed nodes (E5), the dead-man switch and the `raft` strategy (E6).

use super::*;

fn local_state(state: NodeState) -> ElectionInput {
    ElectionInput::LocalStatus { load: NodeLoad::from_hundredths(20), state }
}

/// E5: a Failed node abandons its round, sends no responses and starts no rounds. After recovering, it first waits for
/// the backoff.
#[test]
fn e5_failed_node_does_not_participate() {
    let mut election = initiator_in_round(2, 20);
    assert_eq!(election.step(ms(12), local_state(NodeState::Failed)), []);
    assert_eq!(election.phase(), ElectionPhase::Idle);
    assert_eq!(election.step(ms(13), received(3, response(round(2, 1), standing(3, 50, GONE), None))), []);
    assert_eq!(
        election.step(ms(14), received(3, query(round(3, 1), Some(leadership(1, 1)), ElectionCause::Silence))),
        []
    );
    assert_eq!(election.step(ms(20_000), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(20_001), local_state(NodeState::Recovering)), [], "the dead-man switch stays off");
    assert_eq!(election.step(ms(20_040), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(20_041), ElectionInput::Tick), round_effects(2, 2));
}

/// E5: a Recovering node responds to a round and reports its state in its standing.
#[test]
fn e5_recovering_node_responds() {
    let mut election = follower(3, 0);
    election.step(ms(1), local_state(NodeState::Recovering));
    let id = round(2, 1);
    election.step(ms(10), received(2, query(id, Some(leadership(1, 1)), ElectionCause::Silence)));
    let recovering = CandidateStatus { state: NodeState::Recovering, ..standing(3, 20, GONE) };
    assert_eq!(
        election.step(ms(11), probe_result(id, GONE)),
        [send(2, response(id, recovering, Some(leadership(1, 1))))]
    );
}

/// E6: native elections are enabled after 5 s without a coordinator. Once there has been a coordinator again, the next
/// round that reaches a quorum disables them.
#[test]
fn e6_dead_man_switch_enables_native_elections() {
    let mut election = initiator_in_round(2, 20);
    let enable = ElectionEffect::NativeElections(RaftElectionToggle::On);
    let disable = ElectionEffect::NativeElections(RaftElectionToggle::Off);
    for now in 12..5010 {
        assert!(!election.step(ms(now), ElectionInput::Tick).contains(&enable), "at {now} ms");
    }
    let effects = election.step(ms(5010), ElectionInput::Tick);
    assert!(effects.contains(&enable), "{effects:?}");
    let mut run_round = |start_ms: u64| {
        let round_started_at = |now| {
            let effects = election.step(ms(now), ElectionInput::Tick);
            effects.into_iter().find_map(|effect| match effect {
                ElectionEffect::RequestVerdict { round, .. } => Some((now, round)),
                _ => None,
            })
        };
        let (now, id) =
            (start_ms..start_ms + 200).find_map(round_started_at).expect("a round should start every 100 ms");
        election.step(ms(now + 1), probe_result(id, GONE));
        let effects = election.step(ms(now + 2), received(3, response(id, standing(3, 50, GONE), None)));
        election.step(ms(now + 3), ElectionInput::Trusted { node: node(1) });
        election.step(ms(now + 4), suspected(1));
        effects
    };
    assert_eq!(run_round(5011), [campaign(CampaignKind::AgreedDeath, 1)], "native elections stay enabled");
    let effects = run_round(5300);
    assert_eq!(effects, [disable, campaign(CampaignKind::AgreedDeath, 1)]);
}

/// E6, E7: with strategy `raft`, no round is started. The leader elected by Raft announces itself and records the loads
/// from heartbeats.
#[test]
fn e6_raft_strategy_starts_no_rounds() {
    let mut election = Election::new(ElectionSettings { strategy: ElectionStrategy::Raft, ..settings(2) }, 0);
    assert_eq!(
        election.step(ms(0), ElectionInput::Raft(view(1, Some(1)))),
        [
            ElectionEffect::CoordinatorConfirmed(leadership(1, 1)),
            ElectionEffect::NativeElections(RaftElectionToggle::On)
        ]
    );
    election.step(ms(0), local_load(20));
    assert_eq!(election.step(ms(5), heartbeat(3, leadership(1, 1))), []);
    assert_eq!(election.step(ms(10), suspected(1)), [ElectionEffect::CoordinatorLost]);
    assert_eq!(election.step(ms(300), ElectionInput::Tick), []);
    let effects = election.step(ms(310), ElectionInput::Raft(view(2, Some(2))));
    let result = ElectionResult {
        coordinator: leadership(2, 2),
        vacancy: Some(leadership(1, 1)),
        caller: None,
        cause: ElectionCause::ConnectionRefused,
        standings: vec![standing(3, 7, ProbeVerdict::Unknown), standing(2, 20, ProbeVerdict::Unknown)],
        campaign: None,
        votes: vec![],
        voters: 3,
        took_micros: 300_000,
        transferred_to: None,
    };
    assert_eq!(effects[2..], [ElectionEffect::Decided(result), ElectionEffect::CoordinatorConfirmed(leadership(2, 2))]);
}
