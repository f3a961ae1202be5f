//! The figures that a node derives from its peers' heartbeats and logs.

use image_cloud_protocol::heartbeat_acks::{HeartbeatAcks, PeerAck};
use image_cloud_protocol::membership::MAX_CATCH_UP_LAG;

use super::*;
use crate::election::transfer_policy::LogProgress;

#[test]
fn round_trips_determine_the_quorum_latency_and_the_reachable_peers() {
    let mut election = follower(2, 0);
    for (peer, sent_ms, round_trip_ms) in [(1, 5000, 100), (3, 7000, 30)] {
        election.step(ms(200), heartbeat(peer, leadership(1, 1)));
        let ack = PeerAck::new(member(2), Some(ms(200 - round_trip_ms)), true);
        election.step(
            ms(200),
            ElectionInput::Acks { from: member(peer), acks: Some(HeartbeatAcks::new(ms(sent_ms), vec![ack])) },
        );
    }
    assert_eq!(election.quorum_round_trip(), Some(Duration::from_millis(30)));
    // Each echo includes the time that this node held it. A round trip must take under a third of the lease.
    let expected = [PeerAck::new(member(1), Some(ms(5008)), false), PeerAck::new(member(3), Some(ms(7008)), true)];
    assert_eq!(election.heartbeat_acks(ms(208)).peers, expected);
}

#[test]
fn log_progress_depends_on_the_distance_from_the_commit_index() {
    let commit = MAX_CATCH_UP_LAG + 20;
    for (length, expected) in [(commit, LogProgress::CaughtUp), (20, LogProgress::Trailing), (19, LogProgress::Behind)]
    {
        let mut election = follower(2, 0);
        let matched = [(member(3), log(2, length))].into();
        let raft = RaftView { matched, commit, last_log: log(2, commit + 5), ..view(2, Some(2)) };
        election.step(ms(10), ElectionInput::Raft(raft));
        assert_eq!(election.log_progress(member(3)), expected);
    }
}
