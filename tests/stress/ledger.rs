//! Key-value store tests with 25,000 keys and with five nodes.

use image_cloud_base::protocol::kv::{Batch, BatchOperation, BulkRequest, Written};
use image_cloud_base::protocol::ledger::KvResult;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_client::Consistency;
use testkit::kv::{check, client, code, id, library, put};
use testkit::{PATIENT, TestCluster, write};

/// A restart recovers 25,000 keys from the snapshot and the log.
#[tokio::test(flavor = "multi_thread")]
async fn a_restart_finds_log_and_snapshot() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::single("[log]\nsnapshot_entries = 4\n").await;
    let users = library(&cluster, &[1]);
    // Write concurrently so that writes share log entries and fsyncs.
    let writers = (0..64u64).map(|writer| {
        let users = users.clone();
        async move {
            for round in 0..2u64 {
                let number = writer * 2 + round;
                let put = |index: u64| BatchOperation::Put {
                    key: format!("key-{number}-{index}"),
                    value: Some("x".repeat(16)),
                    value_base64: None,
                    expires_in_ms: None,
                };
                let batch = Batch { operations: (0..200).map(put).collect() };
                let written: Written = write(&users, id(1000 + number), &batch).await.unwrap();
                assert_eq!(written.results, vec![KvResult::Put; 200]);
            }
        }
    });
    futures::future::join_all(writers).await;
    let before = users.state_hashes().await[0].1.clone().unwrap();
    let snapshot = cluster.directory().join("data/node-1/raft/snapshot/snapshot");
    testkit::wait_for("a snapshot is written", async || snapshot.exists().then_some(())).await;
    cluster.kill(1);
    cluster.spawn(1);
    let settled = cluster.settled().await;
    assert_eq!(settled.node.0, 1);
    for key in ["key-0-0", "key-127-199"] {
        assert!(users.get_key(key, Consistency::Linearizable).await.unwrap().is_some(), "{key}");
    }
    let after = users.state_hashes().await[0].1.clone().unwrap();
    assert!(after.commit >= before.commit);
    check(&client(&cluster, &["incr", "visits"]), 0, "1");
}

/// Without a quorum, no write is committed or acknowledged. When the quorum returns, no data is lost.
#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_there_is_no_answer_but_no_quorum() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(5, PATIENT).await;
    let users = library(&cluster, &[1, 2, 3, 4, 5]);
    users.write(id(1), &put("color", "blue")).await.unwrap();
    let leader = cluster.settled().await.node.0;
    let others: Vec<u16> = (1..=5).filter(|node| *node != leader).collect();
    cluster.kill(others[0]);
    cluster.kill(others[1]);
    write(&users, id(2), &put("color", "red")).await.unwrap();

    // Only the leader and one follower remain. The leader has not stepped down yet and may append the write to its log.
    cluster.kill(others[2]);
    let refused = users.write(id(3), &put("color", "lost")).await.unwrap_err();
    assert!(matches!(code(&refused), Some(ProblemCode::NoQuorum | ProblemCode::OutcomeUnknown)), "{refused}");
    assert!(refused.to_string().contains("no quorum"), "{refused}");
    let refused = users.get_key("color", Consistency::Linearizable).await.unwrap_err();
    assert_eq!(code(&refused), Some(ProblemCode::NoQuorum), "{refused}");
    let read = BulkRequest::Read { key: "color".to_owned(), stale: false };
    let refused = users.bulk(vec![read]).await.unwrap_err();
    assert_eq!(code(&refused), Some(ProblemCode::NoQuorum), "{refused}");
    check(&client(&cluster, &["set", "color", "lost"]), 4, "");
    let stale = users.get_key("color", Consistency::Stale).await.unwrap().unwrap();
    assert_eq!(&stale.bytes[..], b"red", "what is known can still be read");

    for node in &others[..3] {
        cluster.spawn(*node);
    }
    cluster.settled().await;
    write(&users, id(4), &put("shape", "round")).await.unwrap();
    cluster.replicas_are_equal(&[1, 2, 3, 4, 5]).await;
}
