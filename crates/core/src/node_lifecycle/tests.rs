use image_cloud_protocol::id::Term;

use super::*;

const LOCAL: NodeId = NodeId(2);
const LEADER: NodeId = NodeId(1);
const PEER: NodeId = NodeId(3);
/// The sync response timeout: twice the delay after which the node tries another peer.
const SYNC_TIMEOUT: Duration = Duration::from_millis(400);

fn settings() -> NodeLifecycleSettings {
    NodeLifecycleSettings { response_timeout: SYNC_TIMEOUT / 2, ..NodeLifecycleSettings::new(LOCAL) }
}

fn at(milliseconds: u64) -> MonotonicTime {
    MonotonicTime::from_millis(milliseconds)
}

fn leadership(node: NodeId) -> Option<ElectedCoordinator> {
    Some(ElectedCoordinator { term: Term(3), node })
}

fn sync_response(node: NodeId, commit: u64) -> StateSyncResponse {
    StateSyncResponse { node, active: true, coordinator: leadership(LEADER), placements: Vec::new(), commit }
}

fn recovering_node() -> NodeLifecycle {
    let mut recovery = NodeLifecycle::new(settings(), at(0));
    let effects = recovery.step(at(0), NodeLifecycleInput::Coordinator(leadership(LEADER)));
    assert_eq!(effects, [NodeLifecycleEffect::AskStateSync { peer: LEADER, applied: 0, timeout: SYNC_TIMEOUT }]);
    recovery
}

fn state_change(from: NodeState, to: NodeState, reason: &str) -> NodeLifecycleEffect {
    NodeLifecycleEffect::StateChanged { from, to, why: reason.into() }
}

#[test]
fn node_is_active_after_sync_catch_up_and_warm_up() {
    let mut recovery = recovering_node();
    let effects = recovery.step(at(10), NodeLifecycleInput::Synced(sync_response(LEADER, 7)));
    assert_eq!(effects, [NodeLifecycleEffect::Adopt(sync_response(LEADER, 7))]);
    assert_eq!(recovery.step(at(60), NodeLifecycleInput::Applied { applied: 6, own_term: false }), []);
    assert_eq!(recovery.state(), NodeState::Recovering);
    assert_eq!(
        recovery.step(at(61), NodeLifecycleInput::Applied { applied: 7, own_term: false }),
        [
            state_change(NodeState::Recovering, NodeState::Active, "in sync with node 1"),
            NodeLifecycleEffect::Recovered { from: Some(LEADER), entries: 7, took: Duration::from_millis(61) },
        ]
    );
}

/// The sync is stuck before or after the response, and the coordinator comes and goes.
#[test]
fn node_accepts_jobs_exactly_at_the_deadline_wherever_its_sync_is_stuck() {
    for (has_response, is_flapping) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut recovery = recovering_node();
        recovery.step(at(1), NodeLifecycleInput::Applied { applied: 1000, own_term: false });
        if has_response {
            recovery.step(at(2), NodeLifecycleInput::Synced(sync_response(LEADER, 1001)));
        }
        for milliseconds in (5..3_000).step_by(5) {
            let coordinator = leadership(LEADER).filter(|_| !is_flapping || milliseconds % 1000 < 500);
            recovery.step(at(milliseconds), NodeLifecycleInput::Coordinator(coordinator));
            assert_eq!(recovery.state() == NodeState::Active, milliseconds >= 2_000);
            assert_eq!(recovery.state_for_elections(), NodeState::Recovering);
        }
    }
}

#[test]
fn sync_falls_back_to_active_peer() {
    let mut recovery = recovering_node();
    recovery.step(at(1), NodeLifecycleInput::ActivePeers(BTreeSet::from([PEER])));
    assert_eq!(recovery.step(at(199), NodeLifecycleInput::Tick), []);
    assert_eq!(
        recovery.step(at(200), NodeLifecycleInput::Tick),
        [NodeLifecycleEffect::AskStateSync { peer: PEER, applied: 0, timeout: SYNC_TIMEOUT }]
    );
    // The coordinator's response is too late, because the node has since queried the other peer.
    assert_eq!(recovery.step(at(201), NodeLifecycleInput::Synced(sync_response(LEADER, 0))), []);
    assert_eq!(
        recovery.step(at(400), NodeLifecycleInput::Tick),
        [NodeLifecycleEffect::AskStateSync { peer: LEADER, applied: 0, timeout: SYNC_TIMEOUT }]
    );
}

#[test]
fn response_from_inactive_node_is_ignored() {
    let mut recovery = recovering_node();
    recovery.step(at(1), NodeLifecycleInput::ActivePeers(BTreeSet::from([PEER])));
    let inactive_response = StateSyncResponse { active: false, ..sync_response(LEADER, 0) };
    assert_eq!(recovery.step(at(2), NodeLifecycleInput::Synced(inactive_response)), []);
    assert_eq!(recovery.step(at(21), NodeLifecycleInput::Tick), [], "the retry is delayed");
    assert_eq!(
        recovery.step(at(22), NodeLifecycleInput::Tick),
        [NodeLifecycleEffect::AskStateSync { peer: PEER, applied: 0, timeout: SYNC_TIMEOUT }]
    );
}

#[test]
fn new_coordinator_is_active_after_first_entry_of_term() {
    let mut recovery = NodeLifecycle::new(settings(), at(0));
    assert_eq!(recovery.step(at(1), NodeLifecycleInput::Coordinator(leadership(LOCAL))), []);
    assert_eq!(recovery.step(at(2), NodeLifecycleInput::Applied { applied: 4, own_term: false }), []);
    assert_eq!(
        recovery.step(at(3), NodeLifecycleInput::Applied { applied: 5, own_term: true }),
        [
            state_change(NodeState::Recovering, NodeState::Active, "confirmed as coordinator"),
            NodeLifecycleEffect::Recovered { from: Some(LOCAL), entries: 0, took: Duration::from_millis(3) },
        ]
    );
}

#[test]
fn node_accepts_no_jobs_before_its_cluster_has_formed() {
    let mut recovery = NodeLifecycle::new(settings(), at(0));
    recovery.step(at(0), NodeLifecycleInput::Log { length: 0, overwritten: 0 });
    assert_eq!(recovery.step(at(60_000), NodeLifecycleInput::Tick), []);
    recovery.step(at(60_000), NodeLifecycleInput::Log { length: 1, overwritten: 0 });
    recovery.step(at(62_000), NodeLifecycleInput::Tick);
    assert_eq!(recovery.state(), NodeState::Active);
}

#[test]
fn leaderless_node_accepts_jobs_after_timeout_and_syncs_later() {
    let mut recovery = NodeLifecycle::new(settings(), at(0));
    assert_eq!(recovery.step(at(1995), NodeLifecycleInput::Tick), []);
    let reason = "no coordinator for 2 s; accepting jobs and deferring sync until one is elected";
    assert_eq!(
        recovery.step(at(2000), NodeLifecycleInput::Tick),
        [state_change(NodeState::Recovering, NodeState::Active, reason)]
    );
    assert_eq!(recovery.state_for_elections(), NodeState::Recovering, "the node is not in sync for election purposes");

    let effects = recovery.step(at(5000), NodeLifecycleInput::Coordinator(leadership(LEADER)));
    assert_eq!(effects, [NodeLifecycleEffect::AskStateSync { peer: LEADER, applied: 0, timeout: SYNC_TIMEOUT }]);
    let effects = recovery.step(at(5001), NodeLifecycleInput::Synced(sync_response(LEADER, 0)));
    assert_eq!(
        effects[1],
        NodeLifecycleEffect::Recovered { from: Some(LEADER), entries: 0, took: Duration::from_millis(1) }
    );
    assert_eq!(recovery.state_for_elections(), NodeState::Active);
}

#[test]
fn excluded_node_accepts_no_jobs() {
    let mut node = NodeLifecycle::new(NodeLifecycleSettings::new(LOCAL), at(0));
    node.step(at(2_000), NodeLifecycleInput::Tick);
    assert_eq!(node.state(), NodeState::Active, "a leaderless node accepts jobs");
    let excluded = state_change(NodeState::Active, NodeState::Recovering, "excluded from the cluster");
    assert_eq!(node.step(at(2_100), NodeLifecycleInput::Excluded(true)), [excluded]);
    assert_eq!(node.step(at(9_000), NodeLifecycleInput::Tick), []);
    assert_eq!(node.step(at(9_005), NodeLifecycleInput::Excluded(false)), [], "a new member first tries to sync");
}

#[test]
fn recovery_counts_missed_entries() {
    let mut recovery = recovering_node();
    recovery.step(at(1), NodeLifecycleInput::Applied { applied: 3, own_term: false });
    recovery.step(at(60), NodeLifecycleInput::Synced(sync_response(LEADER, 3)));
    assert_eq!(recovery.state(), NodeState::Active);
    let effects = recovery.step(at(100), NodeLifecycleInput::Failed { why: "requested".into() });
    assert_eq!(effects, [state_change(NodeState::Active, NodeState::Failed, "requested")]);
    assert_eq!(
        recovery.step(at(150), NodeLifecycleInput::Synced(sync_response(LEADER, 3))),
        [],
        "a Failed node ignores messages"
    );
    assert_eq!(
        recovery.step(at(1100), NodeLifecycleInput::FailureOver),
        [
            state_change(NodeState::Failed, NodeState::Recovering, "simulated failure ended"),
            NodeLifecycleEffect::AskStateSync { peer: LEADER, applied: 3, timeout: SYNC_TIMEOUT },
        ]
    );
    recovery.step(at(1110), NodeLifecycleInput::Synced(sync_response(LEADER, 9)));
    let effects = recovery.step(at(1200), NodeLifecycleInput::Applied { applied: 9, own_term: false });
    assert_eq!(
        effects[1],
        NodeLifecycleEffect::Recovered { from: Some(LEADER), entries: 6, took: Duration::from_millis(100) }
    );
}

/// A single node has no peer to query, and in a larger cluster another node may have been elected during the failure.
/// Either way, the node must confirm its leadership.
#[test]
fn leader_must_reconfirm_leadership_after_failure() {
    let mut recovery = NodeLifecycle::new(settings(), at(0));
    recovery.step(at(1), NodeLifecycleInput::Coordinator(leadership(LOCAL)));
    recovery.step(at(2), NodeLifecycleInput::Applied { applied: 2, own_term: true });
    recovery.step(at(100), NodeLifecycleInput::Failed { why: "requested".into() });
    let effects = recovery.step(at(1100), NodeLifecycleInput::FailureOver);
    assert_eq!(effects, [state_change(NodeState::Failed, NodeState::Recovering, "simulated failure ended")]);
    assert_eq!(recovery.step(at(1299), NodeLifecycleInput::Tick), []);
    assert_eq!(recovery.step(at(1300), NodeLifecycleInput::Tick), [NodeLifecycleEffect::ProveLeadership]);
    assert_eq!(recovery.state(), NodeState::Recovering);

    let mut deposed = recovery.clone();
    let effects = recovery.step(at(1301), NodeLifecycleInput::Applied { applied: 3, own_term: true });
    assert_eq!(effects[0], state_change(NodeState::Recovering, NodeState::Active, "confirmed as coordinator"));

    let effects = deposed.step(at(1301), NodeLifecycleInput::Coordinator(leadership(LEADER)));
    assert_eq!(
        effects,
        [NodeLifecycleEffect::AskStateSync { peer: LEADER, applied: 2, timeout: SYNC_TIMEOUT }],
        "the node immediately syncs with its successor"
    );
}

/// A stopping node never accepts jobs again and ignores simulated failures.
#[test]
fn stopping_state_is_final() {
    let mut recovery = recovering_node();
    recovery.step(at(10), NodeLifecycleInput::Synced(sync_response(LEADER, 0)));
    recovery.step(at(60), NodeLifecycleInput::Tick);
    assert_eq!(recovery.state(), NodeState::Active);
    let stop = || NodeLifecycleInput::Stop { why: "told to stop".into() };
    assert_eq!(recovery.step(at(70), stop()), [state_change(NodeState::Active, NodeState::Stopping, "told to stop")]);
    assert_eq!(recovery.step(at(71), stop()), []);
    assert_eq!(recovery.step(at(72), NodeLifecycleInput::Failed { why: "dice".into() }), []);
    recovery.step(at(73), NodeLifecycleInput::Coordinator(None));
    recovery.step(at(60_000), NodeLifecycleInput::Tick);
    assert_eq!((recovery.state(), recovery.state_for_elections()), (NodeState::Stopping, NodeState::Stopping));

    let mut failed = recovering_node();
    failed.step(at(10), NodeLifecycleInput::Failed { why: "dice".into() });
    assert_eq!(failed.step(at(20), stop()), []);
    assert_eq!(failed.state(), NodeState::Failed);
}

#[test]
fn received_entries_include_overwritten_but_not_retained_ones() {
    let mut recovery = recovering_node();
    recovery.step(at(0), NodeLifecycleInput::Log { length: 10, overwritten: 2 });
    recovery.step(at(10), NodeLifecycleInput::Synced(sync_response(LEADER, 15)));
    recovery.step(at(70), NodeLifecycleInput::Log { length: 15, overwritten: 5 });
    let effects = recovery.step(at(70), NodeLifecycleInput::Applied { applied: 15, own_term: false });
    let took = Duration::from_millis(70);
    assert_eq!(effects[1], NodeLifecycleEffect::Recovered { from: Some(LEADER), entries: 8, took });
}

#[test]
fn deadline_is_the_next_timer_of_the_recovery() {
    let mut recovery = recovering_node();
    assert_eq!(recovery.deadline(at(5)), Some(at(200)), "the response timeout");
    recovery.step(at(10), NodeLifecycleInput::Synced(sync_response(LEADER, 7)));
    assert_eq!(recovery.deadline(at(10)), Some(at(50)), "the end of the warm-up");
    assert_eq!(recovery.deadline(at(50)), Some(at(2000)), "the time to accept jobs anyway");
}
