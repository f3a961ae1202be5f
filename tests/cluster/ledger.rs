//! Key-value store tests with real processes: CLI commands, leader crashes and quorum loss.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_client::ReadConsistency;
use image_cloud_node::raft::handle::REQUEST_TIMEOUT;
use image_cloud_protocol::job::route as job_route;
use image_cloud_protocol::kv::{
    KvAtomicBatch, KvBatchOperation, KvBulkItemResult, KvBulkRequestItem, route, text_or_base64,
};
use image_cloud_protocol::ledger::KvOperationResult;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use testkit::kv::{add, assert_output, connect, problem_code, put, request_id, run_client};
use testkit::signals::Signal;
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for, write_with_retries};

async fn parse_problem(response: reqwest::Response) -> ProblemDetails {
    serde_json::from_slice(&response.bytes().await.unwrap()).unwrap()
}

/// The commands in the README and docs/store.md produce the documented output and exit codes.
#[tokio::test(flavor = "multi_thread")]
async fn kv_commands_behave_as_documented() {
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    assert_output(&run_client(&cluster, &["set", "color", "blue"]), 0, "");
    assert_output(&run_client(&cluster, &["get", "color"]), 0, "blue");
    assert_output(&run_client(&cluster, &["cas", "color", "blue", "red"]), 0, "");
    assert_output(&run_client(&cluster, &["cas", "color", "blue", "green"]), 1, "");
    assert_output(&run_client(&cluster, &["read", "color", "--raw"]), 0, "red");
    assert_output(&run_client(&cluster, &["incr", "views", "2"]), 0, "2");
    assert_output(&run_client(&cluster, &["incr", "views", "-1", "--floor", "0"]), 0, "1");
    assert_output(&run_client(&cluster, &["incr", "views", "-2", "--floor", "0"]), 1, "");
    assert_output(&run_client(&cluster, &["set", "color", "x", "--if-absent"]), 1, "");
    // A value piped from `echo` has a trailing newline like these.
    for (value, failing_command) in [("7\n", &["incr", "color"][..]), ("blue\n", &["cas", "color", "blue", "red"])] {
        assert_output(&run_client(&cluster, &["set", "color", value]), 0, "");
        let output = run_client(&cluster, failing_command);
        assert_output(&output, 1, "");
        assert!(String::from_utf8_lossy(&output.stderr).contains("ends with a newline"), "{output:?}");
    }
    assert_output(&run_client(&cluster, &["delete", "color"]), 0, "");
    assert_output(&run_client(&cluster, &["delete", "color"]), 3, "");
    assert_output(&run_client(&cluster, &["get", "color"]), 3, "");
    let listing = run_client(&cluster, &["list", "-o", "json"]);
    assert!(String::from_utf8_lossy(&listing.stdout).contains(r#""key":"views","value":"1""#), "{listing:?}");
    let leader = cluster.wait_until_stable().await;
    assert_output(&run_client(&cluster, &["leader"]), 0, &format!("node {} in term {}", leader.node, leader.term));
    let hash = run_client(&cluster, &["hash"]);
    assert!(hash.status.success() && String::from_utf8_lossy(&hash.stdout).contains("equal"), "{hash:?}");
}

/// Requests in a bulk call succeed or fail independently on any node, and retrying the call is idempotent.
#[tokio::test(flavor = "multi_thread")]
async fn bulk_requests_are_independent_and_idempotent() {
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    write_with_retries(&connect(&cluster, &[1]), request_id(1), &put("color", "blue")).await.unwrap();
    let write_request =
        |index, batch: KvAtomicBatch| KvBulkRequestItem::Write { id: request_id(index), operations: batch.operations };
    let read_request = |key: &str, stale| KvBulkRequestItem::Read { key: key.to_owned(), stale };
    let requests = vec![
        read_request("color", false),
        write_request(2, add("views", 3, 0)),
        write_request(3, add("color", 1, 0)),
        read_request("nothing", true),
        write_request(4, put("", "x")),
        write_request(5, put("shape", "round")),
    ];
    // Send the same call to each node in turn, covering the leader and both followers.
    for node in 1..=3 {
        let kv_client = connect(&cluster, &[node]);
        let responses = wait_for("no request is rejected with 503", async || {
            let responses = kv_client.bulk(requests.clone()).await.ok()?;
            let is_busy = |response: &KvBulkItemResult| matches!(response, KvBulkItemResult::Refused(problem) if problem.status == 503);
            (!responses.iter().any(is_busy)).then_some(responses)
        });
        let [
            KvBulkItemResult::Read { item: Some(color), .. },
            KvBulkItemResult::Written(views),
            KvBulkItemResult::Refused(not_a_number),
            KvBulkItemResult::Read { item: None, .. },
            KvBulkItemResult::Refused(empty_key),
            KvBulkItemResult::Written(shape),
        ] = &responses.await[..]
        else {
            panic!("unexpected bulk responses");
        };
        assert_eq!(color.value.as_deref(), Some("blue"));
        assert_eq!(views.results, [KvOperationResult::Sum(3)], "the increment should be applied once");
        assert_eq!((not_a_number.code, empty_key.code), (ProblemCode::Conflict, ProblemCode::BadRequest));
        assert_eq!(shape.results, [KvOperationResult::Put]);
        assert_eq!(views.commit, shape.commit, "the writes should share one log entry");
    }
    let too_many = connect(&cluster, &[1]).bulk(vec![read_request("color", false); 257]).await;
    assert_eq!(problem_code(&too_many.unwrap_err()), Some(ProblemCode::BadRequest));
}

/// Plain HTTP clients such as `curl` can send any request to any node. Errors for invalid keys state the reason.
#[tokio::test(flavor = "multi_thread")]
async fn any_node_serves_requests_and_invalid_keys_are_rejected() {
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let leader = cluster.wait_until_stable().await.node.0;
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let http = testkit::http::builder().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    let url = |node: u16, key: &str| format!("{}{}/{key}", cluster.url(node), route::KV);
    for round in 1..=10u8 {
        let value = vec![0xff, 0, round];
        let write_result = http.put(url(follower, "a%2Fb")).body(value.clone()).send().await.unwrap();
        assert!(
            write_result.status().is_success(),
            "the write should be forwarded: {:?}",
            parse_problem(write_result).await
        );
        let other_follower = 6 - leader - follower;
        for node in [other_follower, leader, follower] {
            let read = http.get(url(node, "a/b")).send().await.unwrap();
            let leader_header = read.headers().get(job_route::LEADER).map(|leader| leader.to_str().unwrap().to_owned());
            assert_eq!(leader_header, (node != leader).then(|| cluster.url(leader)));
            assert_eq!(read.headers()[route::VERSION], round.to_string(), "stale read on node {node}");
            assert_eq!(read.bytes().await.unwrap(), value);
        }
    }

    let long_key = "k".repeat(4097);
    let oversized_value = vec![0; (1 << 20) + 1];
    let cases = [
        (url(leader, ""), vec![1], ProblemCode::BadRequest, "empty"),
        (url(leader, "%ff"), vec![1], ProblemCode::BadRequest, "UTF-8"),
        (url(leader, &long_key), vec![1], ProblemCode::TooLarge, "4097"),
        (url(leader, "k?expires_in_ms=0"), vec![1], ProblemCode::BadRequest, "must be at least 1"),
        (url(leader, "k"), oversized_value, ProblemCode::TooLarge, "1048577"),
        (url(leader, "k?expires=5"), vec![1], ProblemCode::BadRequest, "expires"),
    ];
    for (url, body, code, expected_detail) in cases {
        let problem = parse_problem(http.put(&url).body(body).send().await.unwrap()).await;
        assert_eq!(problem.code, code, "{problem:?}");
        assert!(problem.detail.contains(expected_detail), "{problem:?}");
    }
    let max_value = vec![5; 1 << 20];
    let response = http.put(url(leader, &long_key[..4096])).body(max_value).send().await.unwrap();
    assert!(
        response.status().is_success(),
        "a key and value at the limit should be accepted: {:?}",
        parse_problem(response).await
    );
    cluster.assert_replicas_converge(&[1, 2, 3]).await;
}

/// An acknowledged write survives `kill -9` of the leader, and the next leader deduplicates a retry.
#[tokio::test(flavor = "multi_thread")]
async fn writes_survive_leader_crash_and_retries_are_deduplicated() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let kv_client = connect(&cluster, &[1, 2, 3]);
    let first_result = write_with_retries(&kv_client, request_id(1), &add("views", 5, 0)).await.unwrap();
    let mut term = 0;
    for round in 0..3 {
        let leader = cluster.wait_until_stable_after(term).await;
        term = leader.term.0;
        cluster.kill(leader.node.0);
        assert_eq!(
            write_with_retries(&kv_client, request_id(1), &add("views", 5, 0)).await.unwrap(),
            first_result,
            "a retry should return the original result"
        );
        write_with_retries(&kv_client, request_id(10 + round), &add("views", -1, 0)).await.unwrap();
        cluster.spawn(leader.node.0);
    }
    cluster.wait_until_stable().await;
    let views = kv_client.get_key("views", ReadConsistency::Linearizable).await.unwrap().unwrap();
    assert_eq!(&views.bytes[..], b"2");
    let error = write_with_retries(&kv_client, request_id(1), &add("views", 6, 0)).await.unwrap_err();
    assert_eq!(problem_code(&error), Some(ProblemCode::BadRequest), "{error}");
    cluster.assert_replicas_converge(&[1, 2, 3]).await;
}

/// A node always responds within its deadline. Here a majority, including the leader, is paused, so no new leader can
/// be elected.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs SIGSTOP")]
async fn requests_fail_promptly_while_leader_is_paused() {
    let cluster = TestCluster::start(3, "").await;
    let leader = cluster.wait_until_stable().await.node.0;
    let mut others = (1..=3).filter(|node| *node != leader);
    let (target, paused_follower) = (others.next().unwrap(), others.next().unwrap());
    let http = testkit::http::client();
    let url = format!("{}{}/color", cluster.url(target), route::KV);
    assert!(http.put(&url).body("blue").send().await.unwrap().status().is_success());
    cluster.signal(leader, Signal::STOP);
    cluster.signal(paused_follower, Signal::STOP);
    // Stagger the requests so that the last ones arrive after the leader's failure is detected.
    let calls = (0..40).map(async |index| {
        tokio::time::sleep(Duration::from_millis(50 * index)).await;
        let write = async { parse_problem(http.put(&url).body("red").send().await.unwrap()).await.code };
        let read = async { parse_problem(http.get(&url).send().await.unwrap()).await.code };
        // Allow an extra 500 ms for a loaded machine.
        tokio::time::timeout(REQUEST_TIMEOUT + Duration::from_millis(500), async { tokio::join!(write, read) }).await
    });
    for (index, response) in futures::future::join_all(calls).await.into_iter().enumerate() {
        let (write, read) = response.unwrap_or_else(|_| panic!("request {index} timed out"));
        assert!(
            matches!(write, ProblemCode::OutcomeUnknown | ProblemCode::NoLeader | ProblemCode::NoQuorum),
            "{write:?}"
        );
        assert!(matches!(read, ProblemCode::NoLeader | ProblemCode::NoQuorum), "{read:?}");
    }
    cluster.signal(leader, Signal::CONT);
    cluster.signal(paused_follower, Signal::CONT);
}

/// A partitioned follower reports that there is no quorum instead of redirecting clients to the unreachable leader.
#[tokio::test(flavor = "multi_thread")]
async fn partitioned_follower_reports_no_quorum() {
    let cluster = TestCluster::start(3, "").await;
    let leader = cluster.wait_until_stable().await.node.0;
    let isolated = (1..=3).find(|node| *node != leader).unwrap();
    let others: Vec<String> = (1..=3).filter(|node| *node != isolated).map(|node| node.to_string()).collect();
    cluster.run_client_ok(&format!("partition {}/{isolated}", others.join(","))).await;
    let http = testkit::http::builder().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    let url = format!("{}{}/color", cluster.url(isolated), route::KV);
    testkit::wait_for("the follower reports no quorum", async || {
        let write_result = parse_problem(http.put(&url).body("lost").send().await.unwrap()).await;
        let read = parse_problem(http.get(&url).send().await.unwrap()).await;
        (write_result.code == ProblemCode::NoQuorum && read.code == ProblemCode::NoQuorum).then_some(())
    })
    .await;
    cluster.run_client_ok("heal").await;
    cluster.wait_until_stable().await;
    cluster.assert_replicas_converge(&[1, 2, 3]).await;
}

/// A key expires on time even if there are no writes.
#[tokio::test(flavor = "multi_thread")]
async fn key_expires_on_idle_cluster() {
    let cluster = TestCluster::single("").await;
    let kv_client = connect(&cluster, &[1]);
    let operations = vec![KvBatchOperation::Put {
        key: "session".into(),
        value: Some("alice".into()),
        value_base64: None,
        expires_in_ms: Some(300),
    }];
    kv_client.write(request_id(1), &KvAtomicBatch { operations }).await.unwrap();
    testkit::wait_for("the key has expired", async || {
        kv_client.get_key("session", ReadConsistency::Linearizable).await.unwrap().is_none().then_some(())
    })
    .await;
}

/// Writes beyond the queue limit are rejected with a dedicated error code and a retry delay. Acknowledged writes are
/// stored and rejected ones are not.
#[tokio::test(flavor = "multi_thread")]
async fn excess_writes_are_shed_without_data_loss() {
    let cluster = TestCluster::start(3, &format!("{RELAXED_TIMINGS}[limits]\nwaiting_writes = 8\n")).await;
    let leader = cluster.wait_until_stable().await.node.0;
    let http = testkit::http::client();
    let (mut acknowledged, mut shed) = (BTreeSet::new(), 0);
    for round in 0..100 {
        let writes = (0..80).map(async |index| {
            let key = format!("{round:03}-{index:02}");
            let url = format!("{}{}/{key}", cluster.url(leader), route::KV);
            (key, http.put(url).body("x").send().await.unwrap())
        });
        for (key, response) in futures::future::join_all(writes).await {
            if response.status().is_success() {
                acknowledged.insert(key);
                continue;
            }
            let retry_after: u64 = response.headers()["retry-after"].to_str().unwrap().parse().unwrap();
            let problem = parse_problem(response).await;
            assert_eq!((problem.code, problem.status), (ProblemCode::Overloaded, 503), "{problem:?}");
            assert!(problem.retry_after_ms.unwrap().div_ceil(1000) == retry_after && retry_after > 0, "{problem:?}");
            shed += 1;
        }
        if round >= 2 && shed > 0 {
            break;
        }
    }
    assert!(shed > 0, "none of {} writes was shed", acknowledged.len());
    let kv_client = connect(&cluster, &[1, 2, 3]);
    let (mut stored, mut after) = (BTreeSet::new(), None);
    loop {
        let page = kv_client.list_keys("", after.as_deref(), 1000, ReadConsistency::Linearizable).await.unwrap();
        stored.extend(page.items.into_iter().map(|item| item.key));
        if !page.more {
            break;
        }
        after = stored.last().cloned();
    }
    assert_eq!(stored, acknowledged);
}

/// Key and value size limits are configurable. Errors name the exceeded setting, and values up to a raised limit are
/// replicated.
#[tokio::test(flavor = "multi_thread")]
async fn key_and_value_limits_are_configurable() {
    let cluster = TestCluster::start(3, &format!("{RELAXED_TIMINGS}[limits]\nkey_bytes = 8\nvalue_kib = 1536\n")).await;
    let leader = cluster.wait_until_stable().await.node.0;
    let url = |key: &str| format!("{}{}/{key}", cluster.url(leader), route::KV);
    let http = testkit::http::client();
    let value = vec![7; 1536 << 10];
    assert!(http.put(url("12345678")).body(value.clone()).send().await.unwrap().status().is_success());
    let kv_client = connect(&cluster, &[1, 2, 3]);
    assert_eq!(
        kv_client.get_key("12345678", ReadConsistency::Linearizable).await.unwrap().unwrap().bytes.len(),
        value.len()
    );
    for (key, body, limit) in
        [("123456789", value.clone(), "limits.key_bytes"), ("k", [value, vec![7]].concat(), "limits.value_kib")]
    {
        let rejection = parse_problem(http.put(url(key)).body(body).send().await.unwrap()).await;
        assert_eq!(rejection.code, ProblemCode::TooLarge);
        assert!(rejection.detail.contains(limit), "{rejection:?}");
    }
    cluster.assert_replicas_converge(&[1, 2, 3]).await;
}

/// A watcher receives every change exactly once and in order, even if the node it is connected to is killed.
#[tokio::test(flavor = "multi_thread")]
async fn watch_fails_over_without_gaps() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let leader = cluster.wait_until_stable().await.node.0;
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let kv_client = connect(&cluster, &[leader]);
    let first_result = kv_client.write(request_id(1), &put("seen/0", "0")).await.unwrap();
    let mut watch = connect(&cluster, &[follower, leader]).watch("seen/", Some(first_result.revision - 1));
    assert_eq!(watch.next().await.unwrap().key, "seen/0", "the watch should replay changes from the given revision");
    for index in 1..=20u64 {
        if index == 10 {
            cluster.kill(follower);
        }
        kv_client.write(request_id(100 + index), &put("other", "x")).await.unwrap();
        let write_result = kv_client.write(request_id(1 + index), &put(&format!("seen/{index}"), "x")).await.unwrap();
        let change =
            tokio::time::timeout(testkit::WAIT_TIMEOUT, watch.next()).await.expect("a change should arrive").unwrap();
        assert_eq!((change.key, change.revision), (format!("seen/{index}"), write_result.revision));
    }
    kv_client
        .write(request_id(1000), &KvAtomicBatch { operations: vec![KvBatchOperation::Delete { key: "seen/1".into() }] })
        .await
        .unwrap();
    assert_eq!(watch.next().await.unwrap().item, None);
}

/// `set`, `get` and `delete` work for any key, including keys that have special meaning in a URL.
#[tokio::test(flavor = "multi_thread")]
async fn keys_with_url_special_characters_round_trip() {
    let cluster = TestCluster::single("").await;
    let kv_client = connect(&cluster, &[1]);
    let keys = [
        "foo", "/foo", "//foo", "foo/", "a/../b", "b", "a/./b", "a//b", ".", "..", "../a", "%2e%2e", "a%2fb",
        "a b?c#d", "\\",
    ];
    for (index, key) in (1..).zip(keys) {
        kv_client.write(request_id(index), &put(key, key)).await.unwrap();
    }
    for (index, key) in (100..).zip(keys) {
        let item = kv_client.get_key(key, ReadConsistency::Linearizable).await.unwrap();
        assert_eq!(item.expect(key).bytes, key.as_bytes(), "{key:?}");
        let delete = KvAtomicBatch { operations: vec![KvBatchOperation::Delete { key: key.into() }] };
        kv_client.write(request_id(index), &delete).await.unwrap();
        assert_eq!(kv_client.get_key(key, ReadConsistency::Linearizable).await.unwrap(), None, "{key:?}");
    }
}

/// A value that expands sixfold in JSON can still be read, listed and watched. A watcher also receives its starting
/// revision before any change occurs.
#[tokio::test(flavor = "multi_thread")]
async fn max_size_values_can_be_listed_and_watched() {
    let cluster = TestCluster::single("").await;
    let kv_client = connect(&cluster, &[1]);
    let zeros = vec![0u8; 1 << 20];
    let (value, value_base64) = text_or_base64(&zeros);
    let mut revisions = Vec::new();
    for index in 1..=3u64 {
        let (value, value_base64) = (value.clone(), value_base64.clone());
        let operation = KvBatchOperation::Put { key: format!("k{index}"), value, value_base64, expires_in_ms: None };
        revisions.push(
            kv_client.write(request_id(index), &KvAtomicBatch { operations: vec![operation] }).await.unwrap().revision,
        );
    }
    let page = kv_client.list_keys("k", None, 1000, ReadConsistency::Linearizable).await.unwrap();
    assert_eq!((page.items.len(), page.more), (1, true), "the page size should be bounded");
    assert_eq!(page.items[0].bytes().unwrap(), zeros);
    let mut watch = kv_client.watch("k", Some(revisions[0] - 1));
    for revision in revisions {
        let change =
            tokio::time::timeout(testkit::WAIT_TIMEOUT, watch.next()).await.expect("a change should arrive").unwrap();
        assert_eq!((change.revision, change.item.unwrap().bytes().unwrap().len()), (revision, zeros.len()));
    }
}
