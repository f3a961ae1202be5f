//! Tests for leadership transfer to a much better node and for forced step-down (E4).

use super::*;

const SECOND: u64 = 1000;

/// Returns node 1 as coordinator, confirmed in term 2 at 0 ms, with load 5.00. Both followers are caught up.
fn coordinator_with(settings: ElectionSettings) -> Election {
    let mut election = Election::new(settings, 0);
    election.step(ms(0), ElectionInput::Raft(view(1, None)));
    let matched = [(member(2), log(2, 11)), (member(3), log(2, 11))].into();
    let leader_view = RaftView { matched, last_log: log(2, 11), commit: 11, ..view(2, Some(1)) };
    election.step(ms(0), ElectionInput::Raft(leader_view));
    election.step(ms(0), local_load(500));
    assert_eq!(election.coordinator(), Some(leadership(2, 1)));
    election
}

fn coordinator() -> Election {
    coordinator_with(settings(1))
}

fn peer_report(from: u16, load: u32, state: NodeState) -> ElectionInput {
    let ElectionInput::Heartbeat(heartbeat) = heartbeat(from, leadership(2, 1)) else {
        unreachable!("expected a heartbeat input")
    };
    ElectionInput::Heartbeat(Heartbeat { load: NodeLoad::from_hundredths(load), state, ..heartbeat })
}

/// Feeds heartbeats with `loads` from nodes 2 and 3 every 100 ms over the given time range. Returns the first effects
/// and their time.
fn run_until_effects(
    election: &mut Election,
    start_ms: u64,
    end_ms: u64,
    loads: [u32; 2],
) -> Option<(u64, Vec<ElectionEffect>)> {
    (start_ms..=end_ms).step_by(100).find_map(|now| {
        let mut effects = election.step(ms(now), peer_report(2, loads[0], NodeState::Active));
        effects.extend(election.step(ms(now), peer_report(3, loads[1], NodeState::Active)));
        (!effects.is_empty()).then_some((now, effects))
    })
}

/// The effects that node 1 emits to start a leadership transfer.
fn transfer_effects(to: u16, cause: ElectionCause) -> Vec<ElectionEffect> {
    let message = ElectionMessage::Transferring { leadership: leadership(2, 1), cause };
    vec![send(to, message), ElectionEffect::Transfer { to: member(to), term: Term(2), cause, waits_for_entries: true }]
}

/// E4: leadership moves to the least-loaded node once it has been much less loaded for the hold time (30 s) and the
/// post-election cooldown (60 s) has elapsed. The old coordinator records the transfer.
#[test]
fn e4_transfers_to_least_loaded_node_after_hold_and_cooldown() {
    let mut election = coordinator();
    let (transfer_ms, effects) =
        run_until_effects(&mut election, 0, 100 * SECOND, [300, 50]).expect("a transfer should start");
    assert_eq!(
        (transfer_ms, effects),
        (60 * SECOND, transfer_effects(3, ElectionCause::LessLoaded)),
        "the cooldown outlasts the hold time"
    );
    let effects = election.step(ms(transfer_ms + 4), ElectionInput::Raft(view(3, Some(3))));
    let from = leadership(2, 1);
    let took = Duration::from_millis(4);
    assert_eq!(
        effects,
        [
            ElectionEffect::CoordinatorConfirmed(leadership(3, 3)),
            ElectionEffect::Transferred { from, to: node(3), cause: ElectionCause::LessLoaded, took }
        ]
    );
}

/// E4, E7: the new coordinator records the previous coordinator and the cause of the transfer.
#[test]
fn e7_successor_records_transfer_source_and_cause() {
    let mut election = follower(3, 0);
    let message = ElectionMessage::Transferring { leadership: leadership(1, 1), cause: ElectionCause::PlannedStop };
    assert_eq!(election.step(ms(10), received(2, message.clone())), [], "a notice from a non-coordinator is ignored");
    assert_eq!(election.step(ms(10), received(1, message)), []);
    let effects = election.step(ms(14), ElectionInput::Raft(view(2, Some(3))));
    let Some(ElectionEffect::Decided(result)) = effects.get(2) else { panic!("{effects:?}") };
    assert_eq!((result.cause, result.caller, result.took_micros), (ElectionCause::PlannedStop, Some(node(1)), 4000));
    assert_eq!(result.vacancy, Some(leadership(1, 1)));
}

/// E4: the target must be much less loaded for 30 consecutive seconds.
#[test]
fn e4_closing_load_gap_resets_hold_timer() {
    let mut election = coordinator();
    assert_eq!(run_until_effects(&mut election, 0, 59_900, [450, 450]), None);
    assert_eq!(run_until_effects(&mut election, 60_000, 89_900, [50, 450]), None);
    assert_eq!(run_until_effects(&mut election, 90_000, 90_000, [450, 450]), None, "the load gap closes briefly");
    assert_eq!(run_until_effects(&mut election, 90_100, 120_000, [50, 450]), None);
    assert_eq!(
        run_until_effects(&mut election, 120_100, 121_000, [50, 450]).map(|(transfer_ms, _)| transfer_ms),
        Some(120_100)
    );
}

/// E4: loads are unknown while the process is paused, so the hold timer restarts.
#[test]
fn e4_process_pause_resets_hold_timer() {
    let mut election = coordinator();
    assert_eq!(run_until_effects(&mut election, 50_000, 60_000, [50, 50]), None);
    assert_eq!(run_until_effects(&mut election, 95_000, 124_900, [50, 50]), None);
    assert!(run_until_effects(&mut election, 125_000, 125_000, [50, 50]).is_some());
}

/// E4: the leadership overhead is subtracted from the coordinator's load before comparing the gap with the margin.
/// Under high load, the gap must also reach a quarter of that load, because smaller gaps occur at random.
#[test]
fn e4_gap_below_margin_does_not_trigger_transfer() {
    let mut election = coordinator();
    election.step(ms(0), local_load(300));
    assert_eq!(
        run_until_effects(&mut election, 0, 200 * SECOND, [176, 300]),
        None,
        "the gap is 0.99 excluding the leadership overhead"
    );
    assert!(run_until_effects(&mut election, 201 * SECOND, 300 * SECOND, [175, 300]).is_some());
    let mut election = coordinator();
    election.step(ms(0), local_load(4000));
    assert_eq!(
        run_until_effects(&mut election, 0, 200 * SECOND, [3000, 3000]),
        None,
        "9.75 is less than a quarter of 40"
    );
}

/// E4: the target must be Active, reachable and caught up.
#[test]
fn e4_transfer_requires_ready_target() {
    for blocker in [
        peer_report(3, 0, NodeState::Recovering),
        peer_report(3, 0, NodeState::Stopping),
        suspected(3),
        ElectionInput::Raft(RaftView {
            matched: [(member(2), log(2, 11)), (member(3), log(2, 10))].into(),
            last_log: log(2, 11),
            commit: 11,
            ..view(2, Some(1))
        }),
    ] {
        let mut election = coordinator();
        for now in (0..200 * SECOND).step_by(100) {
            election.step(ms(now), peer_report(3, 0, NodeState::Active));
            assert_eq!(election.step(ms(now), blocker.clone()), [], "at {now} ms: {blocker:?}");
        }
    }
}

#[test]
fn e4_raft_strategy_has_no_voluntary_transfer() {
    let mut election = coordinator_with(ElectionSettings { strategy: ElectionStrategy::Raft, ..settings(1) });
    assert_eq!(run_until_effects(&mut election, 0, 300 * SECOND, [0, 0]), None);
}

/// E4: after a transfer is rejected, the next attempt waits for the cooldown.
#[test]
fn e4_rejected_transfer_starts_cooldown() {
    let mut election = coordinator();
    let (transfer_ms, _) = run_until_effects(&mut election, 0, 100 * SECOND, [300, 50]).unwrap();
    election.step(ms(transfer_ms + 1), ElectionInput::TransferRefused { term: Term(2), why: "no".into() });
    let (retry_ms, _) =
        run_until_effects(&mut election, transfer_ms + 100, transfer_ms + 100 * SECOND, [300, 50]).unwrap();
    assert_eq!(retry_ms, transfer_ms + 60 * SECOND + 100);
}

/// E4: with a preference list, load only breaks ties. Leadership returns to a preferred node once it has been ready for
/// the hold time.
#[test]
fn e4_leadership_returns_to_preferred_node_after_hold_time() {
    let prefer = |order: &[u16]| ElectionSettings { prefer: order.iter().copied().map(node).collect(), ..settings(1) };
    let mut election = coordinator_with(prefer(&[1]));
    assert_eq!(
        run_until_effects(&mut election, 0, 200 * SECOND, [0, 0]),
        None,
        "the preferred node stays leader under any load"
    );

    let mut election = coordinator_with(prefer(&[2, 1]));
    assert_eq!(run_until_effects(&mut election, 0, 59_900, [900, 0]), None);
    let (transfer_ms, effects) = run_until_effects(&mut election, 60_000, 60_000, [900, 0]).unwrap();
    assert_eq!((transfer_ms, effects), (60_000, transfer_effects(2, ElectionCause::Preferred)));

    // Node 2 recovers long after the election and must then be ready for 30 s.
    let mut election = coordinator_with(prefer(&[2, 1]));
    election.step(ms(0), suspected(2));
    assert_eq!(run_until_effects(&mut election, 0, 200_000, [0, 0]), None);
    election.step(ms(200_001), ElectionInput::Trusted { node: node(2) });
    let (transfer_ms, _) = run_until_effects(&mut election, 200_100, 300_000, [0, 0]).unwrap();
    assert_eq!(transfer_ms, 230_100);
}

/// E1: in a round, preference takes priority over load.
#[test]
fn e1_preferred_node_outranks_less_loaded_node() {
    let mut election = follower_with(ElectionSettings { prefer: vec![node(3), node(1)], ..settings(2) }, 0);
    election.step(ms(10), suspected(1));
    election.step(ms(11), probe_result(round(2, 1), GONE));
    let standings = vec![standing(3, 900, GONE), standing(2, 0, GONE)];
    assert_eq!(
        election.step(ms(13), received(3, response(round(2, 1), standing(3, 900, GONE), None))),
        [send(3, nomination(round(2, 1), standings, CampaignKind::AgreedDeath))]
    );
}

fn stopping() -> ElectionInput {
    ElectionInput::LocalStatus { load: NodeLoad::from_hundredths(500), state: NodeState::Stopping }
}

/// E4: a stopping coordinator transfers leadership immediately, even during the cooldown. It tries an Active node
/// before a less loaded Recovering one.
#[test]
fn e4_stopping_coordinator_transfers_immediately() {
    let mut election = coordinator();
    election.step(ms(5), peer_report(2, 0, NodeState::Recovering));
    election.step(ms(5), peer_report(3, 900, NodeState::Active));
    assert_eq!(election.step(ms(6), stopping()), transfer_effects(3, ElectionCause::PlannedStop));
    // Node 3 is not ready, so after the backoff node 2 is tried even though it is Recovering.
    election.step(ms(7), ElectionInput::TransferRefused { term: Term(2), why: "no".into() });
    assert_eq!(election.step(ms(46), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(47), ElectionInput::Tick), transfer_effects(2, ElectionCause::PlannedStop));
}

/// E4: a stopping coordinator remains leader if no other voter is ready.
#[test]
fn e4_stopping_coordinator_stays_leader_without_ready_target() {
    let mut election = coordinator();
    election.step(ms(5), peer_report(2, 0, NodeState::Stopping));
    election.step(ms(5), peer_report(3, 0, NodeState::Active));
    election.step(ms(5), suspected(3));
    for now in 6..400 {
        assert_eq!(election.step(ms(now), stopping()), []);
    }
}

/// E5: a stopping node starts no round, accepts no nomination and is not nominated by other nodes.
#[test]
fn e5_stopping_node_is_not_a_candidate() {
    let mut election = follower(2, 0);
    election.step(ms(1), stopping());
    assert_eq!(election.step(ms(10), suspected(1)), [ElectionEffect::CoordinatorLost]);
    assert_eq!(election.step(ms(1000), ElectionInput::Tick), [], "a stopping node starts no round");
    let id = round(3, 7);
    let effects = election.step(ms(1001), received(3, query(id, Some(leadership(1, 1)), ElectionCause::Silence)));
    assert_eq!(
        effects,
        [ElectionEffect::RequestVerdict { round: id, node: node(1) }],
        "a stopping node still handles queries"
    );
    election.step(ms(1002), probe_result(id, GONE));
    let stopping_standing = CandidateStatus { state: NodeState::Stopping, ..standing(2, 500, GONE) };
    let message = nomination(id, vec![stopping_standing.clone(), standing(3, 900, GONE)], CampaignKind::AgreedDeath);
    assert_eq!(election.step(ms(1003), received(3, message)), []);

    let mut initiator = initiator_in_round(3, 900);
    let load_response = response(round(3, 1), CandidateStatus { load: NodeLoad::default(), ..stopping_standing }, None);
    assert_eq!(
        initiator.step(ms(13), received(2, load_response)),
        [campaign(CampaignKind::AgreedDeath, 1)],
        "the initiator nominates itself"
    );
}

/// E4: a coordinator transfers leadership after 500 ms without a completed fsync, regardless of load, but never to a
/// node with a slow disk.
#[test]
fn e4_disk_stall_triggers_transfer() {
    let mut election = coordinator();
    election.step(ms(5), peer_report(2, 900, NodeState::Active));
    let disk = |milliseconds| ElectionInput::DiskWait { duration: Duration::from_millis(milliseconds) };
    assert_eq!(election.step(ms(1000), disk(499)), []);
    assert_eq!(election.step(ms(1001), disk(500)), transfer_effects(2, ElectionCause::DiskStall));
    let mut on_shared_disk = coordinator();
    let ElectionInput::Heartbeat(heartbeat) = peer_report(2, 0, NodeState::Active) else {
        unreachable!("expected a heartbeat input")
    };
    on_shared_disk.step(ms(5), ElectionInput::Heartbeat(Heartbeat { disk_waits_ms: 250, ..heartbeat }));
    assert_eq!(on_shared_disk.step(ms(1001), disk(9000)), [], "node 2's disk is also slow");
    let mut follower = follower(2, 0);
    assert_eq!(follower.step(ms(1000), disk(5000)), [], "a follower has no leadership to transfer");
}

/// Returns a coordinator whose only peer finished a 700 ms fsync at 10 ms.
fn coordinator_with_slow_peer() -> Election {
    let mut election = coordinator();
    let idle = peer_report(2, 0, NodeState::Active);
    let ElectionInput::Heartbeat(heartbeat) = idle.clone() else { unreachable!("expected a heartbeat input") };
    election.step(ms(5), ElectionInput::Heartbeat(Heartbeat { disk_waits_ms: 700, ..heartbeat }));
    election.step(ms(10), idle);
    election
}

/// E4: a disk that is idle between two slow syncs is still slow, until 10 s have passed.
#[test]
fn e4_disk_stall_requires_much_faster_target() {
    let disk = |milliseconds| ElectionInput::DiskWait { duration: Duration::from_millis(milliseconds) };
    let transfer = transfer_effects(2, ElectionCause::DiskStall);
    let mut election = coordinator_with_slow_peer();
    assert_eq!(election.step(ms(1000), disk(1400)), []);
    assert_eq!(election.step(ms(1001), disk(1401)), transfer);
    let mut election = coordinator_with_slow_peer();
    assert_eq!(election.step(ms(10_000), disk(500)), []);
    assert_eq!(election.step(ms(10_005), peer_report(2, 0, NodeState::Active)), transfer);
}

/// E4: the time that slow disks take is not mistaken for a replication stall.
#[test]
fn e4_replication_stall_allows_for_slow_disks() {
    let entries = |milliseconds| ElectionInput::QuorumWait { duration: Duration::from_millis(milliseconds) };
    let mut election = coordinator_with_slow_peer();
    assert_eq!(election.step(ms(1000), entries(4099)), []);
    assert_ne!(election.step(ms(1001), entries(4100)), []);
}

/// E4: a coordinator transfers leadership after 2 s without a quorum acknowledgment. Its network link may deliver
/// heartbeats but drop larger messages, so the new leader does not wait for in-flight entries.
#[test]
fn e4_replication_stall_triggers_transfer() {
    let mut election = coordinator();
    election.step(ms(5), peer_report(2, 900, NodeState::Active));
    let entries = |milliseconds| ElectionInput::QuorumWait { duration: Duration::from_millis(milliseconds) };
    assert_eq!(election.step(ms(1000), entries(1999)), []);
    let [notice, ElectionEffect::Transfer { waits_for_entries: false, to, .. }] =
        &election.step(ms(1001), entries(2000))[..]
    else {
        panic!("expected a leadership transfer")
    };
    assert_eq!((notice, *to), (&transfer_effects(2, ElectionCause::Transfer)[0], member(2)));
}

/// E4: a coordinator that is being removed transfers leadership immediately, unless the step-down request has expired.
#[test]
fn e4_pending_removal_triggers_transfer() {
    let mut election = coordinator();
    run_until_effects(&mut election, 0, 0, [50, 50]);
    let effects = election.step(ms(10), ElectionInput::GiveUpLead { until: ms(5010) });
    assert_eq!(effects, transfer_effects(2, ElectionCause::MembershipChange));
    let mut expired_request = coordinator();
    run_until_effects(&mut expired_request, 0, 0, [50, 50]);
    assert_eq!(
        expired_request.step(ms(5010), ElectionInput::GiveUpLead { until: ms(5010) }),
        [],
        "the step-down request has expired"
    );
}

/// During a member replacement, the node has two incarnations. Only heartbeats from the voter are accepted.
#[test]
fn heartbeats_from_non_voter_incarnation_are_ignored() {
    let mut election = coordinator();
    let new_member = MemberId { node: node(2), incarnation: Incarnation(9) };
    let ElectionInput::Heartbeat(old_heartbeat) = peer_report(2, 10, NodeState::Active) else {
        unreachable!("expected a heartbeat input")
    };
    election.step(ms(0), ElectionInput::Heartbeat(Heartbeat { member: new_member, ..old_heartbeat }));
    assert!(!election.peer_reports.contains_key(&node(2)), "the new incarnation is a learner");
    election.step(ms(0), ElectionInput::Heartbeat(old_heartbeat.clone()));
    assert!(election.peer_reports.contains_key(&node(2)));
    let voters = vec![member(1), new_member, member(3)];
    election.step(ms(1), ElectionInput::Raft(RaftView { voters, ..view(2, Some(1)) }));
    assert!(!election.peer_reports.contains_key(&node(2)), "the old incarnation's report is dropped");
    election.step(ms(2), ElectionInput::Heartbeat(old_heartbeat));
    assert!(!election.peer_reports.contains_key(&node(2)), "the old incarnation is now ignored");
}

/// E4: each failed transfer is an outage, so their interval grows beyond the 16 minutes of successful ones.
#[test]
fn e4_failing_transfers_become_ever_rarer() {
    let mut election = coordinator();
    let mut times = vec![0];
    for term in 3..=9 {
        let start = times[times.len() - 1] + 100;
        let (time, _) = run_until_effects(&mut election, start, 10_000 * SECOND, [300, 50]).unwrap();
        reelect(&mut election, time + 10, term);
        times.push(time);
    }
    assert_eq!(times[7] - times[6], 32 * 60 * SECOND, "{times:?}");
}

/// Lets node 1 win `term`, with both followers caught up.
fn reelect(election: &mut Election, now_ms: u64, term: u64) {
    let matched = [(member(2), log(term, 11)), (member(3), log(term, 11))].into();
    let reelected = RaftView { matched, last_log: log(term, 11), commit: 11, ..view(term, Some(1)) };
    election.step(ms(now_ms), ElectionInput::Raft(reelected));
}

/// E4: a long partition defeats every transfer away from a stalled disk. Whenever it ends, the next attempt is at most
/// 15 minutes away.
#[test]
fn e4_stalled_coordinator_keeps_trying_during_a_long_partition() {
    let mut election = coordinator();
    run_until_effects(&mut election, 0, 0, [500, 500]);
    let mut term = 2;
    let mut attempt_minutes = Vec::new();
    for now in (0..45 * 60 * SECOND).step_by(2_000) {
        election.step(ms(now), ElectionInput::DiskWait { duration: Duration::from_millis(600) });
        if election.phase() == ElectionPhase::Transferring {
            attempt_minutes.push(now / (60 * SECOND));
            election.step(ms(now + SECOND), ElectionInput::DiskWait { duration: Duration::ZERO });
            term += 1;
            reelect(&mut election, now + SECOND, term);
        }
    }
    assert_eq!(attempt_minutes, [0, 0, 1, 4, 11, 26, 41]);
}

/// E4: in a cluster without writes, one slow sync does not keep the role from a less loaded node forever.
#[test]
fn e4_slow_sync_is_forgotten_in_an_idle_cluster() {
    let mut election = coordinator();
    let ElectionInput::Heartbeat(heartbeat) = peer_report(2, 0, NodeState::Active) else {
        unreachable!("expected a heartbeat input")
    };
    election.step(ms(0), ElectionInput::Heartbeat(Heartbeat { disk_waits_ms: 700, last_log: log(2, 11), ..heartbeat }));
    let transfer = run_until_effects(&mut election, 100, 400 * SECOND, [0, 500]);
    assert_eq!(transfer, Some((330 * SECOND, transfer_effects(2, ElectionCause::LessLoaded))));
}

/// E4: with `raft_election_min_ms = 600`, a transfer times out before Raft has given up on a silent target. Raft still
/// accepts writes, so the coordinator stops asking to be replaced.
#[test]
fn e4_rejection_after_the_timeout_ends_the_rounds() {
    let mut election =
        coordinator_with(ElectionSettings { transfer_timeout: Duration::from_millis(300), ..settings(1) });
    let (start, _) = run_until_effects(&mut election, 0, 100 * SECOND, [300, 50]).unwrap();
    election.step(ms(start + 300), ElectionInput::Tick);
    assert_eq!(election.phase(), ElectionPhase::Calling);
    election.step(ms(start + 600), ElectionInput::TransferRefused { term: Term(2), why: "timed out".into() });
    election.step(ms(start + SECOND), ElectionInput::Tick);
    assert_eq!(run_until_effects(&mut election, start + SECOND, start + 3 * SECOND, [300, 50]), None);
}
