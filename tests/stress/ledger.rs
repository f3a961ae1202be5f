//! Key-value store tests with 25,000 keys and with five nodes.

use image_cloud_client::ReadConsistency;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation, KvBulkRequestItem, KvWriteResponse};
use image_cloud_protocol::ledger::KvOperationResult;
use image_cloud_protocol::problem_details::ProblemCode;
use testkit::kv::{assert_output, connect, problem_code, put, request_id, run_client};
use testkit::{RELAXED_TIMINGS, TestCluster, write_with_retries};

/// A restart recovers 25,000 keys from the snapshot and the log.
#[tokio::test(flavor = "multi_thread")]
async fn restart_recovers_from_snapshot_and_log() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::single("[log]\nsnapshot_entries = 4\n").await;
    let kv_client = connect(&cluster, &[1]);
    // Write concurrently so that writes share log entries and fsyncs.
    let writers = (0..64u64).map(|writer| {
        let kv_client = kv_client.clone();
        async move {
            for round in 0..2u64 {
                let batch_index = writer * 2 + round;
                let put = |index: u64| KvBatchOperation::Put {
                    key: format!("key-{batch_index}-{index}"),
                    value: Some("x".repeat(16)),
                    value_base64: None,
                    expires_in_ms: None,
                };
                let batch = KvAtomicBatch { operations: (0..200).map(put).collect() };
                let result: KvWriteResponse =
                    write_with_retries(&kv_client, request_id(1000 + batch_index), &batch).await.unwrap();
                assert_eq!(result.results, vec![KvOperationResult::Put; 200]);
            }
        }
    });
    futures::future::join_all(writers).await;
    // A snapshot is due only once the log has outgrown the state, so overwrite one key until a snapshot has all keys.
    let snapshot = cluster.directory().join("data/node-1/raft/snapshot/snapshot");
    let (padding, mut next_id) = (put("padding", &"x".repeat(60_000)), 2000..);
    testkit::wait_for("a snapshot contains all keys", async || {
        for id in next_id.by_ref().take(4) {
            write_with_retries(&kv_client, request_id(id), &padding).await.unwrap();
        }
        let content = std::fs::read(&snapshot).unwrap_or_default();
        content.windows(7).any(|window| window == b"padding").then_some(())
    })
    .await;
    write_with_retries(&kv_client, request_id(1), &put("last", "write")).await.unwrap();
    let before = kv_client.state_hashes().await[0].1.clone().unwrap();
    cluster.kill(1);
    cluster.spawn(1);
    let leadership = cluster.wait_until_stable().await;
    assert_eq!(leadership.node.0, 1);
    for key in ["key-0-0", "key-127-199", "last"] {
        assert!(kv_client.get_key(key, ReadConsistency::Linearizable).await.unwrap().is_some(), "{key}");
    }
    let after = kv_client.state_hashes().await[0].1.clone().unwrap();
    assert!(after.commit >= before.commit);
    assert_output(&run_client(&cluster, &["incr", "visits"]), 0, "1");
}

/// Without a quorum, no write is committed or acknowledged. When the quorum returns, no data is lost.
#[tokio::test(flavor = "multi_thread")]
async fn requests_fail_with_no_quorum_without_majority() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(5, RELAXED_TIMINGS).await;
    let kv_client = connect(&cluster, &[1, 2, 3, 4, 5]);
    kv_client.write(request_id(1), &put("color", "blue")).await.unwrap();
    let leader = cluster.wait_until_stable().await.node.0;
    let followers: Vec<u16> = (1..=5).filter(|node| *node != leader).collect();
    cluster.kill(followers[0]);
    cluster.kill(followers[1]);
    write_with_retries(&kv_client, request_id(2), &put("color", "red")).await.unwrap();

    // Only the leader and one follower remain. The leader has not stepped down yet and may append the write to its log.
    cluster.kill(followers[2]);
    let error = kv_client.write(request_id(3), &put("color", "lost")).await.unwrap_err();
    assert!(matches!(problem_code(&error), Some(ProblemCode::NoQuorum | ProblemCode::OutcomeUnknown)), "{error}");
    assert!(error.to_string().contains("no quorum"), "{error}");
    let error = kv_client.get_key("color", ReadConsistency::Linearizable).await.unwrap_err();
    assert_eq!(problem_code(&error), Some(ProblemCode::NoQuorum), "{error}");
    let read = KvBulkRequestItem::Read { key: "color".to_owned(), stale: false };
    let error = kv_client.bulk(vec![read]).await.unwrap_err();
    assert_eq!(problem_code(&error), Some(ProblemCode::NoQuorum), "{error}");
    assert_output(&run_client(&cluster, &["set", "color", "lost"]), 4, "");
    let stale = kv_client.get_key("color", ReadConsistency::Stale).await.unwrap().unwrap();
    assert_eq!(&stale.bytes[..], b"red", "stale reads should still work");

    for node in &followers[..3] {
        cluster.spawn(*node);
    }
    cluster.wait_until_stable().await;
    write_with_retries(&kv_client, request_id(4), &put("shape", "round")).await.unwrap();
    cluster.assert_replicas_converge(&[1, 2, 3, 4, 5]).await;
}
