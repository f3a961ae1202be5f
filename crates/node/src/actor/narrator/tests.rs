//! Tests what node 1 shows in a terminal, and when.

use image_cloud_core::election::ElectionInput;
use image_cloud_core::failure_detector::FailureDetectorInput;
use image_cloud_core::node_lifecycle::NodeLifecycleInput;

use super::*;
use crate::actor::node_core::KnownPeers;
use crate::actor::node_core::tests::{NOW, hear, member, start_among, won_by};

fn after(millis: u64) -> MonotonicTime {
    NOW + Duration::from_millis(millis)
}

#[test]
fn election_is_shown_once_unless_a_later_one_was_shown() {
    let core = start_among(3);
    let mut narrator = Narrator::default();
    let victory = NodeCoreEffect::Election(ElectionEffect::Decided(won_by(1, 7)));
    assert!(narrator.on_effect(&core, &victory).unwrap().starts_with("node 1 elected coordinator in term 7"));
    assert_eq!(narrator.on_election(&won_by(1, 7)), None);
    assert_eq!(narrator.on_election(&won_by(3, 6)), None);
    assert!(narrator.on_election(&won_by(2, 8)).unwrap().starts_with("node 2 elected coordinator in term 8"));
}

#[test]
fn failed_peer_is_shown_with_its_symptom_and_role_if_it_ever_responded() {
    let mut core = start_among(4);
    hear(&mut core, 2, NodeState::Active, 10);
    hear(&mut core, 3, NodeState::Active, 10);
    core.raft.leader = Some(NodeId(3));
    let describe = |node, cause| {
        let suspicion = FailureDetectorEffect::Suspected { node: NodeId(node), cause };
        Narrator::default().on_effect(&core, &NodeCoreEffect::Detector(suspicion))
    };
    assert_eq!(describe(2, ElectionCause::ConnectionRefused).unwrap(), "node 2 has exited");
    assert_eq!(describe(3, ElectionCause::Silence).unwrap(), "node 3 stopped responding; it was the coordinator");
    assert_eq!(describe(4, ElectionCause::ConnectionRefused), None);
}

#[test]
fn node_that_becomes_active_without_a_sync_says_so() {
    let mut core = start_among(3);
    let effects = core.step(after(2_000), NodeLifecycleInput::Tick);
    let lines: Vec<_> = effects.iter().filter_map(|effect| Narrator::default().on_effect(&core, effect)).collect();
    assert_eq!(lines, ["node 1 accepts jobs, but has not synced its state yet"]);
}

#[test]
fn first_election_waits_for_all_nodes() {
    let mut core = start_among(4);
    hear(&mut core, 2, NodeState::Recovering, 10);
    let expected = "waiting for node 3 and node 4 to start (run `cloud-node 3` in this directory)";
    assert_eq!(describe_wait(NOW, &core).unwrap(), expected);
    hear(&mut core, 3, NodeState::Recovering, 10);
    hear(&mut core, 4, NodeState::Recovering, 10);
    assert_eq!(describe_wait(NOW, &core), None);
}

#[test]
fn directory_is_not_mentioned_if_any_peer_is_remote() {
    let mut core = start_among(3);
    let addresses = [(NodeId(2), "127.0.0.1:8002".parse().unwrap()), (NodeId(3), "192.0.2.3:8003".parse().unwrap())];
    core.peers = KnownPeers::new(NodeId(1), addresses.into());
    assert!(describe_wait(NOW, &core).unwrap().ends_with("(run `cloud-node 2`)"));
}

#[test]
fn later_election_waits_for_a_majority() {
    let mut core = start_among(5);
    core.raft.voters = (1..=5).map(member).collect();
    hear(&mut core, 2, NodeState::Active, 10);
    hear(&mut core, 3, NodeState::Active, 10);
    assert_eq!(describe_wait(NOW, &core), None);

    core.step(NOW, ElectionInput::Suspected { node: NodeId(2), cause: ElectionCause::Silence });
    let expected = "waiting for node 2 or node 4 or node 5: an election needs 3 of 5 nodes";
    assert_eq!(describe_wait(NOW, &core).unwrap(), expected);

    core.step(NOW, NodeLifecycleInput::Failed { why: "test".to_owned() });
    assert_eq!(describe_wait(NOW, &core), None);
}

#[test]
fn situation_is_shown_once_after_it_has_settled() {
    let mut core = start_among(3);
    let mut narrator = Narrator::default();
    assert_eq!(narrator.on_tick(NOW, &core), None);
    hear(&mut core, 2, NodeState::Recovering, 10);
    assert_eq!(narrator.on_tick(after(200), &core), None);
    assert_eq!(narrator.on_tick(after(499), &core), None);
    assert!(narrator.on_tick(after(500), &core).unwrap().starts_with("waiting for node 3 to start"));
    assert_eq!(narrator.on_tick(after(900), &core), None);
}

#[test]
fn coordinator_is_named_after_its_first_heartbeat_unless_its_election_was_shown() {
    let mut core = start_among(3);
    let mut narrator = Narrator::default();
    let result = won_by(2, 7);
    core.step(NOW, ElectionInput::Learned(result.coordinator));
    assert!(narrator.describe_situation(NOW, &core).unwrap().starts_with("waiting for node 2"));
    core.step(NOW, FailureDetectorInput::Heard { node: NodeId(2), sent_unix_ms: 0 });
    assert_eq!(narrator.describe_situation(NOW, &core).unwrap(), "node 2 is the coordinator in term 7");
    narrator.on_election(&result);
    assert_eq!(narrator.describe_situation(NOW, &core), None);
}

#[test]
fn message_is_new_once_per_situation() {
    let core = start_among(3);
    let mut narrator = Narrator::default();
    for (from, to, name) in [(1, 2, "LoadQuery"), (1, 3, "LoadQuery"), (3, 2, "LoadQuery"), (1, 2, "LoadResponse")] {
        assert!(narrator.record_message(NodeId(from), NodeId(to), name));
    }
    for is_new_situation in [true, false] {
        narrator.on_tick(NOW, &core);
        assert_eq!(narrator.record_message(NodeId(1), NodeId(2), "LoadQuery"), is_new_situation);
    }
}
