//! Tests for check-quorum (E8): a coordinator that loses contact with a quorum mutes itself.

use image_cloud_protocol::heartbeat_acks::{HeartbeatAcks, PeerAck};

use super::slow_disks::peer_sync;
use super::*;
use crate::election::check_quorum::Missing;

/// Node 1, the coordinator of term 1.
fn coordinator() -> Election {
    let mut election = Election::new(settings(1), 0);
    election.step(ms(0), local_load(10));
    election.step(ms(0), ElectionInput::Raft(view(1, Some(1))));
    for peer in [2, 3] {
        election.step(ms(0), heartbeat(peer, leadership(1, 1)));
    }
    assert_eq!(election.coordinator(), Some(leadership(1, 1)));
    election
}

/// E8: the coordinator mutes itself after two suspicion timeouts without a quorum. It starts no round, and unmutes when
/// the quorum is reachable again.
#[test]
fn e8_coordinator_without_quorum_mutes_itself() {
    let mut election = coordinator();
    assert_eq!(election.step(ms(100), suspected(2)), []);
    assert_eq!(election.step(ms(110), suspected(3)), []);
    assert_eq!(election.step(ms(259), ElectionInput::Tick), [], "node 3 may still recover");
    assert_eq!(election.step(ms(260), ElectionInput::Tick), [ElectionEffect::Mute, ElectionEffect::CoordinatorLost]);
    assert_eq!(election.step(ms(1_000), ElectionInput::Tick), []);
    let trusted = ElectionInput::Trusted { node: node(3) };
    let expected = [ElectionEffect::Unmute, ElectionEffect::CoordinatorConfirmed(leadership(1, 1))];
    assert_eq!(election.step(ms(1_001), trusted), expected);
}

/// E8: with high latency, the coordinator mutes itself only after three round trips without a quorum.
#[test]
fn e8_high_latency_extends_timeout_to_three_round_trips() {
    let mut election = coordinator();
    // The default lease, which allows for this round trip.
    election.settings.lease = Duration::from_millis(1_200);
    election.step(ms(0), ElectionInput::RoundTrip(Duration::from_millis(200)));
    election.step(ms(150), suspected(2));
    election.step(ms(150), suspected(3));
    assert_eq!(election.step(ms(599), ElectionInput::Tick), []);
    assert_eq!(election.step(ms(600), ElectionInput::Tick), [ElectionEffect::Mute, ElectionEffect::CoordinatorLost]);
}

/// E8: a voter that has never sent this process a heartbeat does not count toward the quorum.
#[test]
fn e8_peer_without_heartbeat_does_not_count_toward_quorum() {
    let mut election = Election::new(settings(1), 0);
    election.step(ms(0), local_load(10));
    election.step(ms(0), ElectionInput::Raft(view(1, Some(1))));
    election.step(ms(10), heartbeat(2, leadership(1, 1)));
    assert_eq!(election.step(ms(1_000), ElectionInput::Tick), []);
    election.step(ms(1_000), suspected(2));
    assert_eq!(election.step(ms(1_150), ElectionInput::Tick), [ElectionEffect::Mute, ElectionEffect::CoordinatorLost]);
}

/// E8: neither a coordinator that can reach one of its two peers nor a fully partitioned follower mutes itself.
#[test]
fn e8_followers_and_coordinators_with_quorum_stay_unmuted() {
    let mut election = coordinator();
    election.step(ms(100), suspected(2));
    assert_eq!(election.step(ms(1_000), ElectionInput::Tick), []);

    let mut follower = follower(2, 10);
    follower.step(ms(100), suspected(1));
    follower.step(ms(100), suspected(3));
    for now in 101..1_000 {
        assert!(!follower.step(ms(now), ElectionInput::Tick).contains(&ElectionEffect::Mute));
    }
}

/// Returns a coordinator that lacks `missing` from both peers, which still reach each other.
fn coordinator_without(missing: Missing) -> Election {
    let mut election = coordinator();
    election.step(ms(0), ElectionInput::QuorumAckAge(None));
    for (peer, other) in [(2, 3), (3, 2)] {
        let mut acks = vec![PeerAck::new(member(other), None, true)];
        if missing == Missing::RaftAcks {
            acks.push(PeerAck::new(member(1), None, true));
        }
        election.step(ms(0), ElectionInput::Acks { from: member(peer), acks: Some(HeartbeatAcks::new(ms(0), acks)) });
        if missing == Missing::Heartbeats {
            election.step(ms(0), suspected(peer));
        }
    }
    election
}

/// E8: whatever a muted leader lacks, it keeps retrying. Each retry ends within a lease, and is followed by a silence
/// in which its peers can elect another node.
#[test]
fn e8_muted_leader_falls_silent_after_each_failed_retry() {
    let lease = settings(1).lease;
    for missing in [Missing::Heartbeats, Missing::HeartbeatAcks, Missing::RaftAcks] {
        let mut election = coordinator_without(missing);
        let mut changed_at = ms(0);
        let mut silences = 0;
        for now in (0..5_000).step_by(10).map(ms) {
            let effects = election.step(now, ElectionInput::Tick);
            if effects.contains(&ElectionEffect::Mute) {
                assert!(now.since(changed_at) <= lease, "{missing:?}: sent until {now:?}");
                changed_at = now;
                silences += 1;
            }
            if effects.contains(&ElectionEffect::Unmute) {
                assert!(now.since(changed_at) >= 4 * lease, "{missing:?}: retried at {now:?}");
                changed_at = now;
            }
            assert_eq!(election.coordinator().is_some(), silences == 0, "{missing:?} at {now:?}");
        }
        assert_eq!(silences, 4, "{missing:?}");
    }
}

/// E8: node 2 reaches node 3, but cannot sync its own vote. Muting would leave the cluster without any leader.
#[test]
fn e8_peer_with_hung_disk_is_no_successor() {
    let mut election = coordinator_without(Missing::RaftAcks);
    election.step(ms(0), peer_sync(2, 6_000));
    let only_coordinator = vec![PeerAck::new(member(1), None, true)];
    election
        .step(ms(0), ElectionInput::Acks { from: member(3), acks: Some(HeartbeatAcks::new(ms(0), only_coordinator)) });
    for now in (0..2_000).step_by(10) {
        assert!(!election.step(ms(now), ElectionInput::Tick).contains(&ElectionEffect::Mute));
    }
}
