//! Leadership transfer tests with real processes: transfers on shutdown, on load imbalance and to a preferred node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::time;
use image_cloud_client::{ClientSettings, Cluster, Job, JobSpec, NodeAddress};
use image_cloud_protocol::election::{ElectionCause, ElectionResult};
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::job::{SealedImageEncoding, route};
use image_cloud_protocol::kv;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use testkit::signals::Signal;
use testkit::{TestCluster, test_png, wait_for};

/// Timeouts of several seconds, so that even on a loaded machine a faster takeover must have been a transfer.
const LONG_TIMEOUTS: &str = "[election]\ntick_ms = 25\nheartbeat_ms = 100\nsuspicion_ms = 5000\nraft_election_min_ms = 4000\n\
     raft_election_max_ms = 5000\ndead_man_ms = 20000\ndisk_stall_ms = 20000\nround_timeout_ms = 500\n\
     nominee_timeout_ms = 2000\n";

/// Logged when a transfer times out, e.g. on a loaded machine. The other nodes then hold an election after the leader
/// exits.
const TRANSFER_TIMEOUT_LOG: &str = "leadership transfer timed out after";

/// Returns the result of an election, as recorded by its winner.
async fn election_result(cluster: &TestCluster, coordinator: ElectedCoordinator) -> ElectionResult {
    let events = cluster.events(coordinator.node.0).await;
    let result = events.into_iter().find_map(|event| match event.what {
        NodeEventKind::Elected(result) if result.coordinator == coordinator => Some(result),
        _ => None,
    });
    result.unwrap_or_else(|| panic!("no election result recorded for {coordinator:?}"))
}

/// Parses the durations of a node's leadership transfers from its log.
fn transfer_times_ms(log: &str) -> Vec<f64> {
    let times = log.split(": transferred leadership to node ").skip(1);
    times.filter_map(|rest| rest.split_once(" in ")?.1.split_once(" ms")?.0.parse().ok()).collect()
}

/// After a full restart, the previous leader can be reelected on its first vote request.
#[tokio::test(flavor = "multi_thread")]
async fn previous_leader_is_reelected_after_full_restart() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, "[election]\nprefer = [1]\n").await;
    let mut term = cluster.wait_until_stable().await.term.0;
    for _ in 0..3 {
        (1..=3).for_each(|node| cluster.signal(node, Signal::TERM));
        for node in 1..=3 {
            cluster.wait_for_exit(node).await;
        }
        (1..=3).for_each(|node| cluster.spawn(node));
        term = cluster.wait_until_stable_after(term).await.term.0;
    }
    let log = cluster.log(1);
    assert!(!log.contains("Raft rejected the campaign: transfer"), "{log}");
}

/// A planned stop needs no failure detection: the coordinator transfers leadership first, and the election result
/// records that cause.
#[tokio::test(flavor = "multi_thread")]
async fn coordinator_transfers_leadership_before_stopping() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, LONG_TIMEOUTS).await;
    let mut first = cluster.wait_until_stable().await;
    cluster.stop(first.node.0).await;
    for _ in 0..5 {
        if !cluster.log(first.node.0).contains(TRANSFER_TIMEOUT_LOG) {
            break;
        }
        cluster.spawn(first.node.0);
        first = cluster.wait_until_stable_after(first.term.0).await;
        cluster.stop(first.node.0).await;
    }
    let second = cluster.wait_until_stable_after(first.term.0).await;
    assert_eq!(second.term.0, first.term.0 + 1, "the transfer should take exactly one term");
    let result = election_result(&cluster, second).await;
    assert_eq!((result.cause, result.caller), (ElectionCause::PlannedStop, Some(first.node)));
    for id in cluster.running() {
        let suspected =
            cluster.events(id).await.into_iter().find(
                |event| matches!(event.what, NodeEventKind::Suspected { coordinator, .. } if coordinator == first),
            );
        assert_eq!(suspected, None, "node {id} should not have suspected the coordinator");
        let cause = wait_for("the election result is replicated", async || cluster.status(id).await?.cause).await;
        assert_eq!(cause, ElectionCause::PlannedStop);
    }
    let expected = format!("Started by node {}: leadership transfer before shutdown", first.node);
    assert!(cluster.log(second.node.0).contains(&expected));
    println!("transfer took {:?} ms", transfer_times_ms(&cluster.log(first.node.0)));
}

/// A write's key and result. The result is `None` if there was no response.
type KvWriteOutcome = (String, Option<Result<(), ProblemCode>>);

/// Writes unique keys to one node in a tight loop until it stops responding, counting acknowledgments. Follows up to
/// two redirects, like `curl -L`, and never retries.
async fn write_until_disconnected(url: String, writer: u64, acknowledged: Arc<AtomicU64>) -> Vec<KvWriteOutcome> {
    let http = testkit::http::builder().redirect(reqwest::redirect::Policy::limited(2)).build().unwrap();
    let mut outcomes = Vec::new();
    for sequence in 0_u64.. {
        let key = format!("{writer}-{sequence}");
        let start = time::now();
        let response = match http.put(format!("{url}{}/{key}", kv::route::KV)).body("x").send().await {
            Ok(response) => response,
            Err(error) => {
                assert!(!error.is_redirect(), "redirect loop for {key}: {error:?}");
                outcomes.push((key, None));
                break;
            }
        };
        if response.status().is_success() {
            acknowledged.fetch_add(1, Ordering::Relaxed);
            outcomes.push((key, Some(Ok(()))));
            continue;
        }
        let (elapsed, body) = (time::now().since(start), response.bytes().await.unwrap_or_default());
        let Ok(problem) = serde_json::from_slice::<ProblemDetails>(&body) else {
            outcomes.push((key, None));
            continue;
        };
        let is_premature = problem.code == ProblemCode::NoLeader && elapsed < Duration::from_millis(200);
        assert!(!is_premature, "{key} was rejected after only {elapsed:?}: {problem:?}");
        outcomes.push((key, Some(Err(problem.code))));
    }
    outcomes
}

/// During a transfer, writers are redirected to the new leader instead of being rejected. A stopping node responds to
/// every write that it accepted, so none is applied without a response.
#[tokio::test(flavor = "multi_thread")]
async fn stopping_coordinator_drains_accepted_writes() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, LONG_TIMEOUTS).await;
    for round in 0..testkit::env_or("ROUNDS", 2) {
        let initial = cluster.wait_until_stable().await;
        let leader = initial.node.0;
        let acknowledged = Arc::<AtomicU64>::default();
        let writers: Vec<_> = (0..16)
            .map(|writer| write_until_disconnected(cluster.url(leader), round * 100 + writer, acknowledged.clone()))
            .map(tokio::spawn)
            .collect();
        let has_progress = async || (acknowledged.load(Ordering::Relaxed) > 50).then_some(());
        wait_for("the writers are making progress", has_progress).await;
        let log_offset = cluster.log(leader).len();
        cluster.stop(leader).await;
        let new_leader = cluster.wait_until_stable_after(initial.term.0).await.node.0;
        // On a loaded machine the node may exit with writes in flight, or while still leader. It logs this, and the
        // outcome of those writes is unknown.
        let new_log = &cluster.log(leader)[log_offset..];
        let has_unfinished_writes =
            new_log.contains("writes still pending after") || new_log.contains(TRANSFER_TIMEOUT_LOG);
        let (http, mut counts) = (testkit::http::client(), BTreeMap::<String, usize>::new());
        for writer in writers {
            for (key, outcome) in writer.await.unwrap() {
                *counts.entry(format!("{outcome:?}")).or_default() += 1;
                let url = format!("{}{}/{key}", cluster.url(new_leader), kv::route::KV);
                let status = http.get(url).send().await.unwrap().status().as_u16();
                match outcome {
                    Some(Ok(())) => assert_eq!(status, 200, "acknowledged key {key} is missing"),
                    Some(Err(code @ (ProblemCode::NoLeader | ProblemCode::NoQuorum | ProblemCode::Overloaded))) => {
                        assert_eq!(status, 404, "{key} was applied despite being rejected with {code:?}");
                    }
                    None if !has_unfinished_writes => assert_eq!(status, 404, "{key} was applied without a response"),
                    Some(Err(_)) | None => {}
                }
            }
        }
        println!("responses: {counts:?}, unfinished writes: {has_unfinished_writes}");
        cluster.spawn(leader);
    }
}

/// A node stops promptly even if no voter is ready to take over.
#[tokio::test(flavor = "multi_thread")]
async fn node_stops_without_transfer_target() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(1, "").await;
    cluster.stop(1).await;
    let mut cluster = TestCluster::start(3, "").await;
    let leader = cluster.wait_until_stable().await.node.0;
    for id in cluster.running() {
        if id != leader {
            cluster.kill(id);
        }
    }
    cluster.stop(leader).await;
}

/// A stopping node rejects new jobs with an explanation and finishes its running jobs.
#[tokio::test(flavor = "multi_thread")]
async fn stopping_node_rejects_new_jobs_and_drains_running_jobs() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster =
        TestCluster::start(3, &format!("{LONG_TIMEOUTS}[jobs]\nworkers = 1\nsimulated_delay_ms = 4000\n")).await;
    let id = cluster.wait_until_stable().await.node.0;
    let (url, image) = (cluster.url(id) + route::SEAL, test_png(1));
    let job = tokio::spawn(async move { testkit::http::client().post(url).body(image).send().await });
    wait_for("the job is running", async || (cluster.status(id).await?.running == 1).then_some(())).await;
    cluster.signal(id, Signal::TERM);
    let status = wait_for("the node is stopping", async || {
        cluster.status(id).await.filter(|status| status.state == NodeState::Stopping)
    })
    .await;
    assert_eq!(status.running, 1);
    let ready = testkit::http::get(cluster.url(id) + route::READYZ).await.unwrap();
    assert_eq!((ready.status().as_u16(), ready.headers().contains_key("retry-after")), (503, true));
    let rejected = cluster.post(id, route::SEAL, test_png(2)).await.unwrap();
    let problem: ProblemDetails = serde_json::from_slice(&rejected.bytes().await.unwrap()).unwrap();
    assert_eq!((problem.status, problem.code), (503, ProblemCode::NotActive));
    assert!(problem.detail.contains("another node") && problem.retry_after_ms.is_some(), "{problem:?}");
    let response = job.await.unwrap().unwrap();
    assert!(response.status().is_success() && !response.bytes().await.unwrap().is_empty());
    assert!(cluster.wait_for_exit(id).await.success());
}

/// A rolling restart under load loses no requests, and each leadership transfer is fast.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_under_load_loses_no_requests() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, LONG_TIMEOUTS).await;
    let first = cluster.wait_until_stable().await;
    let addresses: Vec<NodeAddress> = (1..=3).map(|id| cluster.url(id).parse().unwrap()).collect();
    let client = Cluster::new(ClientSettings::new(addresses, 7)).unwrap();
    let (stop, sealed_count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let senders: Vec<_> = (0..6_u8)
        .map(|sender| {
            let (client, stop, sealed_count) = (client.clone(), stop.clone(), sealed_count.clone());
            tokio::spawn(async move {
                let mut errors = Vec::new();
                for sequence in 0_u64.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let mut id = [sender; 16];
                    id[8..].copy_from_slice(&sequence.to_be_bytes());
                    let image = Bytes::from(test_png(sender));
                    let work = JobSpec::Seal(SealedImageEncoding::Stored);
                    match client.run(Job { id: RequestId(id), image, name: "p.png".into(), work }).await {
                        Ok(_) => drop(sealed_count.fetch_add(1, Ordering::Relaxed)),
                        Err(error) => errors.push(error.to_string()),
                    }
                }
                errors
            })
        })
        .collect();

    let mut stopped_coordinators = 0;
    for id in [first.node.0].into_iter().chain((1..=3).filter(|id| *id != first.node.0)) {
        let sealed_before = sealed_count.load(Ordering::Relaxed);
        wait_for("seal jobs are completing", async || {
            (sealed_count.load(Ordering::Relaxed) > sealed_before + 20).then_some(())
        })
        .await;
        let coordinator = cluster.wait_until_stable().await;
        stopped_coordinators += u64::from(coordinator.node.0 == id);
        cluster.stop(id).await;
        cluster.spawn(id);
        cluster.wait_until_stable().await;
    }
    stop.store(true, Ordering::Relaxed);
    for sender in senders {
        assert_eq!(sender.await.unwrap(), Vec::<String>::new(), "requests failed");
    }
    let last = cluster.wait_until_stable().await;
    let times: Vec<f64> = (1..=3).flat_map(|id| transfer_times_ms(&cluster.log(id))).collect();
    println!("{} seal jobs, transfers took {times:?} ms", sealed_count.load(Ordering::Relaxed));
    assert!(!times.is_empty(), "no leadership transfer succeeded");
    if (1..=3).any(|id| cluster.log(id).contains(TRANSFER_TIMEOUT_LOG)) {
        return;
    }
    assert_eq!(
        times.len() as u64,
        stopped_coordinators,
        "every coordinator should transfer leadership before stopping"
    );
    assert!(times.iter().all(|time| *time < 350.0), "{times:?}");
    assert_eq!(last.term.0, first.term.0 + stopped_coordinators, "there should be no other elections");
}

/// The first available node in the preference order leads. After an outage, it regains leadership once it has been up
/// for the hold time.
#[tokio::test(flavor = "multi_thread")]
async fn preferred_node_leads_and_regains_leadership() {
    let _shared = testkit::HOST_LOCK.read().await;
    let config = format!("{LONG_TIMEOUTS}prefer = [2, 3, 1]\nhand_over_hold_s = 1.0\nhand_over_cooldown_s = 1.0\n");
    let mut cluster = TestCluster::start(3, &config).await;
    let first = cluster.wait_until_stable().await;
    assert_eq!(first.node.0, 2);
    cluster.kill(2);
    let second = cluster.wait_until_stable_after(first.term.0).await;
    assert_eq!(second.node.0, 3, "the preference order should override the lower ID");
    cluster.spawn(2);
    let third = cluster.wait_until_stable_after(second.term.0).await;
    assert_eq!(third.node.0, 2);
    let result = election_result(&cluster, third).await;
    assert_eq!((result.cause, result.caller), (ElectionCause::Preferred, Some(second.node)));
}

/// E4: a coordinator that stays much more loaded than the others for the hold time transfers leadership entirely to the
/// least loaded node.
#[tokio::test(flavor = "multi_thread")]
async fn overloaded_coordinator_transfers_leadership() {
    let _shared = testkit::HOST_LOCK.read().await;
    let jobs = "[jobs]\nworkers = 1\nsimulated_delay_ms = 60000\n";
    let config = format!("{LONG_TIMEOUTS}hand_over_hold_s = 1.0\nhand_over_cooldown_s = 1.0\n{jobs}");
    let cluster = TestCluster::start(3, &config).await;
    let first = cluster.wait_until_stable().await;
    let followers: Vec<u16> = cluster.running().into_iter().filter(|id| *id != first.node.0).collect();
    let submit_job = |id: u16, seed: u8| {
        let (url, image) = (cluster.url(id) + route::SEAL, test_png(seed));
        tokio::spawn(async move { testkit::http::client().post(url).body(image).send().await })
    };
    // Also load the follower with the lower ID, so that an ID tie-break cannot be mistaken for a load-based decision.
    let tasks: Vec<_> = [followers[0], first.node.0, first.node.0, first.node.0, first.node.0]
        .into_iter()
        .zip(0..)
        .map(|(id, seed)| submit_job(id, seed))
        .collect();
    let second = cluster.wait_until_stable_after(first.term.0).await;
    assert_eq!(second.node.0, followers[1]);
    let result = election_result(&cluster, second).await;
    assert_eq!((result.cause, result.caller), (ElectionCause::LessLoaded, Some(first.node)));
    let transfer = cluster.events(first.node.0).await.into_iter().find_map(|event| match event.what {
        NodeEventKind::Transferred { coordinator, to, cause, .. } => Some((coordinator, to, cause)),
        _ => None,
    });
    assert_eq!(transfer, Some((first, second.node, ElectionCause::LessLoaded)));
    for task in tasks {
        task.abort();
    }
}
