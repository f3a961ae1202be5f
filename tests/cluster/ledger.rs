//! Key-value store tests with real processes: CLI commands, leader crashes and quorum loss.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::job::route as job_route;
use image_cloud_base::protocol::kv::{Batch, BatchOperation, BulkAnswer, BulkRequest, route, text_or_base64};
use image_cloud_base::protocol::ledger::KvResult;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_client::{ClientError, ClientSettings, Cluster, Consistency};
use image_cloud_node::raft::group::ANSWER_LIMIT;
use rustix::process::Signal;
use testkit::kv::{add, check, client, code, id, library, put};
use testkit::{PATIENT, TestCluster, wait_for, write};

async fn problem(response: reqwest::Response) -> Problem {
    serde_json::from_slice(&response.bytes().await.unwrap()).unwrap()
}

/// The commands in docs/store.md produce the documented output and exit codes.
#[tokio::test(flavor = "multi_thread")]
async fn the_commands_that_users_type() {
    let cluster = TestCluster::start(3, PATIENT).await;
    check(&client(&cluster, &["set", "color", "blue"]), 0, "");
    check(&client(&cluster, &["get", "color"]), 0, "blue");
    check(&client(&cluster, &["cas", "color", "blue", "red"]), 0, "");
    check(&client(&cluster, &["cas", "color", "blue", "green"]), 1, "");
    check(&client(&cluster, &["read", "color", "--raw"]), 0, "red");
    check(&client(&cluster, &["incr", "views", "2"]), 0, "2");
    check(&client(&cluster, &["incr", "views", "-1", "--floor", "0"]), 0, "1");
    check(&client(&cluster, &["incr", "views", "-2", "--floor", "0"]), 1, "");
    check(&client(&cluster, &["set", "color", "x", "--if-absent"]), 1, "");
    // A value piped from `echo` has a trailing newline like these.
    for (value, refused) in [("7\n", &["incr", "color"][..]), ("blue\n", &["cas", "color", "blue", "red"])] {
        check(&client(&cluster, &["set", "color", value]), 0, "");
        let output = client(&cluster, refused);
        check(&output, 1, "");
        assert!(String::from_utf8_lossy(&output.stderr).contains("ends with a line feed"), "{output:?}");
    }
    check(&client(&cluster, &["delete", "color"]), 0, "");
    check(&client(&cluster, &["delete", "color"]), 3, "");
    check(&client(&cluster, &["get", "color"]), 3, "");
    let listed = client(&cluster, &["list", "-o", "json"]);
    assert!(String::from_utf8_lossy(&listed.stdout).contains(r#""key":"views","value":"1""#), "{listed:?}");
    let leader = cluster.settled().await;
    check(&client(&cluster, &["leader"]), 0, &format!("node {} in term {}", leader.node, leader.term));
    let hash = client(&cluster, &["hash"]);
    assert!(hash.status.success() && String::from_utf8_lossy(&hash.stdout).contains("equal"), "{hash:?}");
}

/// Requests in a bulk call succeed or fail independently on any node, and retrying the call is idempotent.
#[tokio::test(flavor = "multi_thread")]
async fn bulk_requests_are_done_each_for_itself() {
    let cluster = TestCluster::start(3, PATIENT).await;
    write(&library(&cluster, &[1]), id(1), &put("color", "blue")).await.unwrap();
    let writes = |number, batch: Batch| BulkRequest::Write { id: id(number), operations: batch.operations };
    let reads = |key: &str, stale| BulkRequest::Read { key: key.to_owned(), stale };
    let requests = vec![
        reads("color", false),
        writes(2, add("views", 3, 0)),
        writes(3, add("color", 1, 0)),
        reads("nothing", true),
        writes(4, put("", "x")),
        writes(5, put("shape", "round")),
    ];
    // Send the same call to each node in turn, covering the leader and both followers.
    for node in 1..=3 {
        let users = library(&cluster, &[node]);
        let answers = wait_for("all are answered", async || {
            let answers = users.bulk(requests.clone()).await.ok()?;
            let is_busy = |answer: &BulkAnswer| matches!(answer, BulkAnswer::Refused(problem) if problem.status == 503);
            (!answers.iter().any(is_busy)).then_some(answers)
        });
        let [
            BulkAnswer::Read { item: Some(color), .. },
            BulkAnswer::Written(views),
            BulkAnswer::Refused(no_number),
            BulkAnswer::Read { item: None, .. },
            BulkAnswer::Refused(no_key),
            BulkAnswer::Written(shape),
        ] = &answers.await[..]
        else {
            panic!("other answers");
        };
        assert_eq!(color.value.as_deref(), Some("blue"));
        assert_eq!(views.results, [KvResult::Sum(3)], "it is added once");
        assert_eq!((no_number.code, no_key.code), (ProblemCode::Conflict, ProblemCode::BadRequest));
        assert_eq!(shape.results, [KvResult::Put]);
        assert_eq!(views.commit, shape.commit, "they share an entry");
    }
    let too_many = library(&cluster, &[1]).bulk(vec![reads("color", false); 257]).await;
    assert_eq!(code(&too_many.unwrap_err()), Some(ProblemCode::BadRequest));
}

/// Plain HTTP clients such as `curl` can send any request to any node. Errors for invalid keys state the reason.
#[tokio::test(flavor = "multi_thread")]
async fn every_node_takes_every_call_and_bad_keys_are_refused() {
    let cluster = TestCluster::start(3, PATIENT).await;
    let leader = cluster.settled().await.node.0;
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let http = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    let url = |node: u16, key: &str| format!("{}{}/{key}", cluster.url(node), route::KV);
    for round in 1..=10u8 {
        let value = vec![0xff, 0, round];
        let written = http.put(url(follower, "a%2Fb")).body(value.clone()).send().await.unwrap();
        assert!(written.status().is_success(), "it is handed on: {:?}", problem(written).await);
        let other = 6 - leader - follower;
        for node in [other, leader, follower] {
            let read = http.get(url(node, "a/b")).send().await.unwrap();
            let names = read.headers().get(job_route::LEADER).map(|leader| leader.to_str().unwrap().to_owned());
            assert_eq!(names, (node != leader).then(|| cluster.url(leader)));
            assert_eq!(read.headers()[route::VERSION], round.to_string(), "the latest, at node {node}");
            assert_eq!(read.bytes().await.unwrap(), value);
        }
    }

    let long = "k".repeat(4097);
    let large = vec![0; (1 << 20) + 1];
    let cases = [
        (url(leader, ""), vec![1], ProblemCode::BadRequest, "empty"),
        (url(leader, "%ff"), vec![1], ProblemCode::BadRequest, "UTF-8"),
        (url(leader, &long), vec![1], ProblemCode::TooLarge, "4097"),
        (url(leader, "k?expires_in_ms=0"), vec![1], ProblemCode::BadRequest, "1ms at least"),
        (url(leader, "k"), large, ProblemCode::TooLarge, "1048577"),
        (url(leader, "k?expires=5"), vec![1], ProblemCode::BadRequest, "expires"),
    ];
    for (url, body, code, word) in cases {
        let problem = problem(http.put(&url).body(body).send().await.unwrap()).await;
        assert_eq!(problem.code, code, "{problem:?}");
        assert!(problem.detail.contains(word), "{problem:?}");
    }
    let limit = vec![5; 1 << 20];
    let at_limit = http.put(url(leader, &long[..4096])).body(limit).send().await.unwrap();
    assert!(at_limit.status().is_success(), "what is allowed fits: {:?}", problem(at_limit).await);
    cluster.replicas_are_equal(&[1, 2, 3]).await;
}

/// An acknowledged write survives `kill -9` of the leader, and the next leader deduplicates a retry.
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_the_leader_and_repeated_ids_are_done_once() {
    let mut cluster = TestCluster::start(3, "").await;
    let users = library(&cluster, &[1, 2, 3]);
    let first = write(&users, id(1), &add("views", 5, 0)).await.unwrap();
    let mut term = 0;
    for round in 0..3 {
        let leader = cluster.settled_after(term).await;
        term = leader.term.0;
        cluster.kill(leader.node.0);
        assert_eq!(write(&users, id(1), &add("views", 5, 0)).await.unwrap(), first, "the answer of the first time");
        write(&users, id(10 + round), &add("views", -1, 0)).await.unwrap();
        cluster.spawn(leader.node.0);
    }
    cluster.settled().await;
    let views = users.get_key("views", Consistency::Linearizable).await.unwrap().unwrap();
    assert_eq!(&views.bytes[..], b"2");
    let other = write(&users, id(1), &add("views", 6, 0)).await.unwrap_err();
    assert_eq!(code(&other), Some(ProblemCode::BadRequest), "{other}");
    cluster.replicas_are_equal(&[1, 2, 3]).await;
}

/// A node always responds within its deadline. Here a majority, including the leader, is paused, so no new leader can
/// be elected.
#[tokio::test(flavor = "multi_thread")]
async fn a_caller_is_answered_in_time_while_the_leader_hangs() {
    let cluster = TestCluster::start(3, "").await;
    let leader = cluster.settled().await.node.0;
    let mut others = (1..=3).filter(|node| *node != leader);
    let (asked, hung) = (others.next().unwrap(), others.next().unwrap());
    let http = reqwest::Client::new();
    let url = format!("{}{}/color", cluster.url(asked), route::KV);
    assert!(http.put(&url).body("blue").send().await.unwrap().status().is_success());
    cluster.signal(leader, Signal::STOP);
    cluster.signal(hung, Signal::STOP);
    // Stagger the requests so that the last ones arrive after the leader's failure is detected.
    let calls = (0..40).map(async |number| {
        tokio::time::sleep(Duration::from_millis(50 * number)).await;
        let write = async { problem(http.put(&url).body("red").send().await.unwrap()).await.code };
        let read = async { problem(http.get(&url).send().await.unwrap()).await.code };
        // Allow an extra 500 ms for a loaded machine.
        tokio::time::timeout(ANSWER_LIMIT + Duration::from_millis(500), async { tokio::join!(write, read) }).await
    });
    for (number, answer) in futures::future::join_all(calls).await.into_iter().enumerate() {
        let (write, read) = answer.unwrap_or_else(|_| panic!("caller {number} was left waiting"));
        assert!(
            matches!(write, ProblemCode::OutcomeUnknown | ProblemCode::NoLeader | ProblemCode::NoQuorum),
            "{write:?}"
        );
        assert!(matches!(read, ProblemCode::NoLeader | ProblemCode::NoQuorum), "{read:?}");
    }
    cluster.signal(leader, Signal::CONT);
    cluster.signal(hung, Signal::CONT);
}

/// A partitioned follower reports that there is no quorum instead of redirecting clients to the unreachable leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_misses_its_leader_sends_nobody_there() {
    let cluster = TestCluster::start(3, "").await;
    let leader = cluster.settled().await.node.0;
    let lonely = (1..=3).find(|node| *node != leader).unwrap();
    let others: Vec<String> = (1..=3).filter(|node| *node != lonely).map(|node| node.to_string()).collect();
    cluster.done(&format!("partition {}/{lonely}", others.join(","))).await;
    let http = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    let url = format!("{}{}/color", cluster.url(lonely), route::KV);
    testkit::wait_for("it says that there is no quorum", async || {
        let written = problem(http.put(&url).body("lost").send().await.unwrap()).await;
        let read = problem(http.get(&url).send().await.unwrap()).await;
        (written.code == ProblemCode::NoQuorum && read.code == ProblemCode::NoQuorum).then_some(())
    })
    .await;
    cluster.done("heal").await;
    cluster.settled().await;
    cluster.replicas_are_equal(&[1, 2, 3]).await;
}

/// A key expires on time even if there are no writes.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_expires_although_nobody_writes() {
    let cluster = TestCluster::single("").await;
    let users = library(&cluster, &[1]);
    let operations = vec![BatchOperation::Put {
        key: "session".into(),
        value: Some("alice".into()),
        value_base64: None,
        expires_in_ms: Some(300),
    }];
    users.write(id(1), &Batch { operations }).await.unwrap();
    testkit::wait_for("the key is gone", async || {
        users.get_key("session", Consistency::Linearizable).await.unwrap().is_none().then_some(())
    })
    .await;
}

/// Writes beyond the queue limit are rejected with a dedicated error code and a retry delay. Acknowledged writes are
/// stored and rejected ones are not.
#[tokio::test(flavor = "multi_thread")]
async fn writes_over_the_limit_are_shed_and_none_is_lost() {
    let cluster = TestCluster::start(3, &format!("{PATIENT}[limits]\nwaiting_writes = 8\n")).await;
    let leader = cluster.settled().await.node.0;
    let http = reqwest::Client::new();
    let (mut done, mut shed) = (BTreeSet::new(), 0);
    for round in 0..100 {
        let writes = (0..80).map(async |number| {
            let key = format!("{round:03}-{number:02}");
            let url = format!("{}{}/{key}", cluster.url(leader), route::KV);
            (key, http.put(url).body("x").send().await.unwrap())
        });
        for (key, response) in futures::future::join_all(writes).await {
            if response.status().is_success() {
                done.insert(key);
                continue;
            }
            let pause: u64 = response.headers()["retry-after"].to_str().unwrap().parse().unwrap();
            let problem = problem(response).await;
            assert_eq!((problem.code, problem.status), (ProblemCode::Overloaded, 503), "{problem:?}");
            assert!(problem.retry_after_ms.unwrap().div_ceil(1000) == pause && pause > 0, "{problem:?}");
            shed += 1;
        }
        if round >= 2 && shed > 0 {
            break;
        }
    }
    assert!(shed > 0, "nothing was shed of {} writes", done.len());
    let users = library(&cluster, &[1, 2, 3]);
    let (mut found, mut after) = (BTreeSet::new(), None);
    loop {
        let page = users.list_keys("", after.as_deref(), 1000, Consistency::Linearizable).await.unwrap();
        found.extend(page.items.into_iter().map(|item| item.key));
        if !page.more {
            break;
        }
        after = found.last().cloned();
    }
    assert_eq!(found, done);
}

/// Key and value size limits are configurable. Errors name the exceeded setting, and values up to a raised limit are
/// replicated.
#[tokio::test(flavor = "multi_thread")]
async fn the_limits_of_keys_and_values_can_be_configured() {
    let cluster = TestCluster::start(3, &format!("{PATIENT}[limits]\nkey_bytes = 8\nvalue_kib = 1536\n")).await;
    let leader = cluster.settled().await.node.0;
    let url = |key: &str| format!("{}{}/{key}", cluster.url(leader), route::KV);
    let http = reqwest::Client::new();
    let value = vec![7; 1536 << 10];
    assert!(http.put(url("12345678")).body(value.clone()).send().await.unwrap().status().is_success());
    let users = library(&cluster, &[1, 2, 3]);
    assert_eq!(users.get_key("12345678", Consistency::Linearizable).await.unwrap().unwrap().bytes.len(), value.len());
    for (key, body, limit) in
        [("123456789", value.clone(), "limits.key_bytes"), ("k", [value, vec![7]].concat(), "limits.value_kib")]
    {
        let refused = problem(http.put(url(key)).body(body).send().await.unwrap()).await;
        assert_eq!(refused.code, ProblemCode::TooLarge);
        assert!(refused.detail.contains(limit), "{refused:?}");
    }
    cluster.replicas_are_equal(&[1, 2, 3]).await;
}

/// A watcher receives every change exactly once and in order, even if the node it is connected to is killed.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_goes_on_at_another_node_without_a_gap() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let leader = cluster.settled().await.node.0;
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let users = library(&cluster, &[leader]);
    let first = users.write(id(1), &put("seen/0", "0")).await.unwrap();
    let mut watch = library(&cluster, &[follower, leader]).watch("seen/", Some(first.revision - 1));
    assert_eq!(watch.next().await.unwrap().key, "seen/0", "what was before is asked for by its revision");
    for number in 1..=20u64 {
        if number == 10 {
            cluster.kill(follower);
        }
        users.write(id(100 + number), &put("other", "x")).await.unwrap();
        let written = users.write(id(1 + number), &put(&format!("seen/{number}"), "x")).await.unwrap();
        let changed = tokio::time::timeout(testkit::DEADLINE, watch.next()).await.expect("it is told").unwrap();
        assert_eq!((changed.key, changed.revision), (format!("seen/{number}"), written.revision));
    }
    users.write(id(1000), &Batch { operations: vec![BatchOperation::Delete { key: "seen/1".into() }] }).await.unwrap();
    assert_eq!(watch.next().await.unwrap().item, None);
}

/// `set`, `get` and `delete` work for any key, including keys that have special meaning in a URL.
#[tokio::test(flavor = "multi_thread")]
async fn any_key_is_set_read_and_removed() {
    let cluster = TestCluster::single("").await;
    let users = library(&cluster, &[1]);
    let keys = [
        "foo", "/foo", "//foo", "foo/", "a/../b", "b", "a/./b", "a//b", ".", "..", "../a", "%2e%2e", "a%2fb",
        "a b?c#d", "\\",
    ];
    for (number, key) in (1..).zip(keys) {
        users.write(id(number), &put(key, key)).await.unwrap();
    }
    for (number, key) in (100..).zip(keys) {
        let found = users.get_key(key, Consistency::Linearizable).await.unwrap();
        assert_eq!(found.expect(key).bytes, key.as_bytes(), "{key:?}");
        let delete = Batch { operations: vec![BatchOperation::Delete { key: key.into() }] };
        users.write(id(number), &delete).await.unwrap();
        assert_eq!(users.get_key(key, Consistency::Linearizable).await.unwrap(), None, "{key:?}");
    }
}

/// A value that expands sixfold in JSON can still be read, listed and watched. A watcher also receives its starting
/// revision before any change occurs.
#[tokio::test(flavor = "multi_thread")]
async fn the_largest_values_are_listed_and_watched() {
    let cluster = TestCluster::single("").await;
    let users = library(&cluster, &[1]);
    let zeros = vec![0u8; 1 << 20];
    let (value, value_base64) = text_or_base64(&zeros);
    let mut revisions = Vec::new();
    for number in 1..=3u64 {
        let (value, value_base64) = (value.clone(), value_base64.clone());
        let operation = BatchOperation::Put { key: format!("k{number}"), value, value_base64, expires_in_ms: None };
        revisions.push(users.write(id(number), &Batch { operations: vec![operation] }).await.unwrap().revision);
    }
    let page = users.list_keys("k", None, 1000, Consistency::Linearizable).await.unwrap();
    assert_eq!((page.items.len(), page.more), (1, true), "a page is bounded");
    assert_eq!(page.items[0].bytes().unwrap(), zeros);
    let mut watch = users.watch("k", Some(revisions[0] - 1));
    for revision in revisions {
        let changed = tokio::time::timeout(testkit::DEADLINE, watch.next()).await.expect("it is told").unwrap();
        assert_eq!((changed.revision, changed.item.unwrap().bytes().unwrap().len()), (revision, zeros.len()));
    }
}

/// A full store rejects new data but stays available: retries return their cached results, and deletes free space.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_store_refuses_to_grow_and_nothing_else() {
    let cluster = TestCluster::single("[limits]\nledger_mib = 1\n").await;
    let users = Cluster::new(ClientSettings::new(vec![cluster.url(1).parse().unwrap()], 7)).unwrap();
    let put = async |number: u128| {
        let (key, value) = (number.to_string(), Some("v".repeat((1 << 20) * 6 / 10)));
        let put = BatchOperation::Put { key, value, value_base64: None, expires_in_ms: None };
        users.write(RequestId(number.to_be_bytes()), &Batch { operations: vec![put] }).await
    };
    let is_full = |error: &ClientError| match error {
        ClientError::Exchange { source: image_cloud_client::AttemptError::Refused(problem), .. } => {
            problem.code == ProblemCode::StorageFull
        }
        _ => false,
    };
    let first = put(1).await.unwrap();
    let refused = put(2).await.unwrap_err();
    assert!(is_full(&refused), "{refused}");
    assert_eq!(put(1).await.unwrap(), first, "it was done already");
    let delete = Batch { operations: vec![BatchOperation::Delete { key: "1".to_owned() }] };
    users.write(RequestId(99u128.to_be_bytes()), &delete).await.unwrap();
    put(2).await.unwrap();
}
