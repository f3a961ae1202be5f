//! Tests of the counts and times that the handle reports.

use std::ops::Range;
use std::path::Path;

use image_cloud_protocol::codec;

use super::*;
use crate::raft::RaftNode;
use crate::raft::messages::{AppendRequest, RaftRequestEnvelope, RaftRpcRequest};
use crate::raft::tests::NoPeers;
use crate::raft::types::{Entry, LogId, Payload, Vote};

async fn open(directory: &Path) -> RaftNode {
    RaftNode::open(RaftConfig::new(MemberId::from(1), directory.join("raft")), Arc::new(NoPeers)).await.unwrap()
}

/// Appends entries of `term` after an entry of term 1, and waits until Raft has published the new log end.
async fn append(raft: &RaftNode, term: u64, indexes: Range<u64>) {
    let leader = MemberId::from(2);
    let log_end = LogPosition { term: Term(term), length: indexes.end };
    let previous = indexes.start.checked_sub(1).map(|index| LogId::new_term_index(1, index));
    let entries =
        indexes.map(|index| Entry { log_id: LogId::new_term_index(term, index), payload: Payload::Blank }).collect();
    let request = AppendRequest { vote: Vote::new_committed(term, leader), previous, entries, committed: None };
    let envelope =
        RaftRequestEnvelope { from: leader, to: raft.group().me(), request: RaftRpcRequest::Append(request) };
    raft.receive(leader, codec::encode(&envelope).unwrap()).await;
    let mut views = raft.views();
    let published = views.wait_for(|view| view.last_log == log_end);
    tokio::time::timeout(Duration::from_secs(60), published).await.unwrap().unwrap();
}

#[tokio::test]
async fn overwritten_entries_are_counted_once() {
    let directory = tempfile::tempdir().unwrap();
    let raft = open(directory.path()).await;
    for (term, indexes, total) in [(1, 0..9, 0), (2, 4..6, 5), (2, 4..6, 5), (3, 3..4, 8)] {
        append(&raft, term, indexes).await;
        assert_eq!(raft.group().overwritten_entries(), total, "term {term}");
    }
    raft.shutdown().await;
}

#[tokio::test]
async fn delays_follow_the_disk_the_slowest_follower_and_the_current_terms_entry() {
    let directory = tempfile::tempdir().unwrap();
    let raft = open(directory.path()).await;
    let group = raft.group().clone().with_timers(|| MonotonicTime::from_millis(10_000), Arc::default());
    for (sync_ms, delay_ms) in [(400, 800), (2_000, 3_000)] {
        group.sync_timer.start(MonotonicTime::from_millis(10_000 - sync_ms));
        assert_eq!(group.slow_disk_delay(), Duration::from_millis(delay_ms));
    }

    // The leader lease is 1,200 ms.
    for (node, round_trip_ms, slowest_ms) in [(2, 30, 30), (3, 70, 70), (4, 50, 70), (5, 9_000, 1_200)] {
        let round_trip = Duration::from_millis(round_trip_ms);
        group.replication_health.lock().entry(MemberId::from(node)).or_default().round_trip = round_trip;
        assert_eq!(group.slowest_round_trip(), Duration::from_millis(slowest_ms));
    }

    group.quorum_timer.start(MonotonicTime::from_millis(9_750));
    assert_eq!(group.quorum_wait_time(), Duration::from_millis(250));
    group.quorum_timer_term.store(7, Ordering::Relaxed);
    assert_eq!(group.quorum_wait_time(), Duration::ZERO);
    raft.shutdown().await;
}
