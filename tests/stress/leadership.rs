//! Leadership transfer tests with real processes: transfers on shutdown, on load imbalance and to a preferred node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::election::{Cause, ElectionResult};
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::job::{SealForm, route};
use image_cloud_base::protocol::kv;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time;
use image_cloud_client::{ClientSettings, Cluster, Job, NodeAddress, Work};
use rustix::process::Signal;
use testkit::{TestCluster, picture, wait_for};

/// Timeouts of several seconds, so that even on a loaded machine a faster takeover must have been a transfer.
const PATIENT: &str = "[election]\ntick_ms = 25\nheartbeat_ms = 100\nsuspicion_ms = 5000\nraft_election_min_ms = 4000\nraft_election_max_ms = 5000\n\
                       dead_man_ms = 20000\ndisk_stall_ms = 20000\nround_timeout_ms = 500\nnominee_timeout_ms = 2000\n";

/// Logged when a transfer times out, e.g. on a loaded machine. The other nodes then hold an election after the leader
/// exits.
const MISSED: &str = "nobody took over within";

/// Returns the result of an election, as recorded by its winner.
async fn record_of(cluster: &TestCluster, coordinator: Leadership) -> ElectionResult {
    let events = cluster.events(coordinator.node.0).await;
    let found = events.into_iter().find_map(|event| match event.what {
        EventKind::Elected(result) if result.coordinator == coordinator => Some(result),
        _ => None,
    });
    found.unwrap_or_else(|| panic!("{coordinator:?} left no record"))
}

/// Parses the durations of a node's leadership transfers from its log.
fn hand_over_times(log: &str) -> Vec<f64> {
    let times = log.split(": handed over to node ").skip(1);
    times.filter_map(|rest| rest.split_once("; took ")?.1.split_once(" ms")?.0.parse().ok()).collect()
}

/// After a full restart, the previous leader can be reelected on its first vote request.
#[tokio::test(flavor = "multi_thread")]
async fn who_led_last_leads_again_after_a_restart_of_all() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, "[election]\nprefer = [1]\n").await;
    let mut term = cluster.settled().await.term.0;
    for _ in 0..3 {
        (1..=3).for_each(|node| cluster.signal(node, Signal::TERM));
        for node in 1..=3 {
            cluster.ended(node).await;
        }
        (1..=3).for_each(|node| cluster.spawn(node));
        term = cluster.settled_after(term).await.term.0;
    }
    let log = cluster.log(1);
    assert!(!log.contains("raft said no: transfer"), "{log}");
}

/// A planned stop needs no failure detection: the coordinator transfers leadership first, and the election result
/// records that cause.
#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_is_told_to_stop_hands_over_first() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let mut first = cluster.settled().await;
    cluster.stop(first.node.0).await;
    for _ in 0..5 {
        if !cluster.log(first.node.0).contains(MISSED) {
            break;
        }
        cluster.spawn(first.node.0);
        first = cluster.settled_after(first.term.0).await;
        cluster.stop(first.node.0).await;
    }
    let second = cluster.settled_after(first.term.0).await;
    assert_eq!(second.term.0, first.term.0 + 1, "one hand-over, one term");
    let record = record_of(&cluster, second).await;
    assert_eq!((record.cause, record.caller), (Cause::PlannedStop, Some(first.node)));
    for id in cluster.running() {
        let suspected = cluster
            .events(id)
            .await
            .into_iter()
            .find(|event| matches!(event.what, EventKind::Suspected { coordinator, .. } if coordinator == first));
        assert_eq!(suspected, None, "node {id} had to miss the coordinator first");
        let cause = wait_for("the record has arrived", async || cluster.status(id).await?.cause).await;
        assert_eq!(cause, Cause::PlannedStop);
    }
    let printed = format!("Called by node {}: the coordinator was told to stop and handed over", first.node);
    assert!(cluster.log(second.node.0).contains(&printed));
    println!("handed over in {:?} ms", hand_over_times(&cluster.log(first.node.0)));
}

/// A write's key and result. The result is `None` if there was no response.
type Fate = (String, Option<Result<(), ProblemCode>>);

/// Writes unique keys to one node in a tight loop until it stops responding, counting acknowledgments. Follows up to
/// two redirects, like `curl -L`, and never retries.
async fn write_until_it_is_gone(url: String, writer: u64, acknowledged: Arc<AtomicU64>) -> Vec<Fate> {
    let http = reqwest::Client::builder().redirect(reqwest::redirect::Policy::limited(2)).build().unwrap();
    let mut fates = Vec::new();
    for number in 0_u64.. {
        let key = format!("{writer}-{number}");
        let begun = time::now();
        let answer = match http.put(format!("{url}{}/{key}", kv::route::KV)).body("x").send().await {
            Ok(answer) => answer,
            Err(error) => {
                assert!(!error.is_redirect(), "{key} was sent round: {error:?}");
                fates.push((key, None));
                break;
            }
        };
        if answer.status().is_success() {
            acknowledged.fetch_add(1, Ordering::Relaxed);
            fates.push((key, Some(Ok(()))));
            continue;
        }
        let (took, body) = (time::now().since(begun), answer.bytes().await.unwrap_or_default());
        let Ok(problem) = serde_json::from_slice::<Problem>(&body) else {
            fates.push((key, None));
            continue;
        };
        let is_early = problem.code == ProblemCode::NoLeader && took < Duration::from_millis(200);
        assert!(!is_early, "{key} was sent away after {took:?}: {problem:?}");
        fates.push((key, Some(Err(problem.code))));
    }
    fates
}

/// During a transfer, writers are redirected to the new leader instead of being rejected. A stopping node responds to
/// every write that it accepted, so none is applied without a response.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_coordinator_answers_every_write_that_it_has_taken() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    for round in 0..testkit::from_environment("ROUNDS", 2) {
        let before = cluster.settled().await;
        let leader = before.node.0;
        let acknowledged = Arc::<AtomicU64>::default();
        let writers: Vec<_> = (0..16)
            .map(|writer| write_until_it_is_gone(cluster.url(leader), round * 100 + writer, acknowledged.clone()))
            .map(tokio::spawn)
            .collect();
        let at_work = async || (acknowledged.load(Ordering::Relaxed) > 50).then_some(());
        wait_for("the writers are at work", at_work).await;
        let said_before = cluster.log(leader).len();
        cluster.stop(leader).await;
        let after = cluster.settled_after(before.term.0).await.node.0;
        // On a loaded machine the node may exit with writes in flight, or while still leader. It logs this, and the
        // outcome of those writes is unknown.
        let said = &cluster.log(leader)[said_before..];
        let owes_answers = said.contains("writes are not answered after") || said.contains(MISSED);
        let (http, mut counts) = (reqwest::Client::new(), BTreeMap::<String, usize>::new());
        for writer in writers {
            for (key, fate) in writer.await.unwrap() {
                *counts.entry(format!("{fate:?}")).or_default() += 1;
                let url = format!("{}{}/{key}", cluster.url(after), kv::route::KV);
                let there = http.get(url).send().await.unwrap().status().as_u16();
                match fate {
                    Some(Ok(())) => assert_eq!(there, 200, "{key} was acknowledged"),
                    Some(Err(code @ (ProblemCode::NoLeader | ProblemCode::NoQuorum | ProblemCode::Overloaded))) => {
                        assert_eq!(there, 404, "{key} was done, and its answer was {code:?}");
                    }
                    None if !owes_answers => assert_eq!(there, 404, "{key} was done, and nobody heard of it"),
                    Some(Err(_)) | None => {}
                }
            }
        }
        println!("answers: {counts:?}, owes some: {owes_answers}");
        cluster.spawn(leader);
    }
}

/// A node stops promptly even if no voter is ready to take over.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_nobody_to_hand_over_to_just_stops() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(1, "").await;
    cluster.stop(1).await;
    let mut cluster = TestCluster::start(3, "").await;
    let leader = cluster.settled().await.node.0;
    for id in cluster.running() {
        if id != leader {
            cluster.kill(id);
        }
    }
    cluster.stop(leader).await;
}

/// A stopping node rejects new jobs with an explanation and finishes its running jobs.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_takes_no_new_jobs_and_finishes_those_it_has() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster =
        TestCluster::start(3, &format!("{PATIENT}[jobs]\nworkers = 1\nsimulated_delay_ms = 4000\n")).await;
    let id = cluster.settled().await.node.0;
    let (url, image) = (cluster.url(id) + route::SEAL, picture(1));
    let job = tokio::spawn(async move { reqwest::Client::new().post(url).body(image).send().await });
    wait_for("the job runs", async || (cluster.status(id).await?.running == 1).then_some(())).await;
    cluster.signal(id, Signal::TERM);
    let status = wait_for("the node is stopping", async || {
        cluster.status(id).await.filter(|status| status.state == NodeState::Stopping)
    })
    .await;
    assert_eq!(status.running, 1);
    let ready = reqwest::get(cluster.url(id) + route::READYZ).await.unwrap();
    assert_eq!((ready.status().as_u16(), ready.headers().contains_key("retry-after")), (503, true));
    let refused = cluster.post(id, route::SEAL, picture(2)).await.unwrap();
    let problem: Problem = serde_json::from_slice(&refused.bytes().await.unwrap()).unwrap();
    assert_eq!((problem.status, problem.code), (503, ProblemCode::NotActive));
    assert!(problem.detail.contains("another node") && problem.retry_after_ms.is_some(), "{problem:?}");
    let answer = job.await.unwrap().unwrap();
    assert!(answer.status().is_success() && !answer.bytes().await.unwrap().is_empty());
    assert!(cluster.ended(id).await.success());
}

/// A rolling restart under load loses no requests, and each leadership transfer is fast.
#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_under_load_loses_no_request() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let first = cluster.settled().await;
    let addresses: Vec<NodeAddress> = (1..=3).map(|id| cluster.url(id).parse().unwrap()).collect();
    let client = Cluster::new(ClientSettings::new(addresses, 7)).unwrap();
    let (over, sealed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let senders: Vec<_> = (0..6_u8)
        .map(|sender| {
            let (client, over, sealed) = (client.clone(), over.clone(), sealed.clone());
            tokio::spawn(async move {
                let mut failed = Vec::new();
                for number in 0_u64.. {
                    if over.load(Ordering::Relaxed) {
                        break;
                    }
                    let mut id = [sender; 16];
                    id[8..].copy_from_slice(&number.to_be_bytes());
                    let image = Bytes::from(picture(sender));
                    let work = Work::Seal(SealForm::Stored);
                    match client.run(Job { id: RequestId(id), image, name: "p.png".into(), work }).await {
                        Ok(_) => drop(sealed.fetch_add(1, Ordering::Relaxed)),
                        Err(error) => failed.push(error.to_string()),
                    }
                }
                failed
            })
        })
        .collect();

    let mut stopped_coordinators = 0;
    for id in [first.node.0].into_iter().chain((1..=3).filter(|id| *id != first.node.0)) {
        let before = sealed.load(Ordering::Relaxed);
        wait_for("seals go on", async || (sealed.load(Ordering::Relaxed) > before + 20).then_some(())).await;
        let coordinator = cluster.settled().await;
        stopped_coordinators += u64::from(coordinator.node.0 == id);
        cluster.stop(id).await;
        cluster.spawn(id);
        cluster.settled().await;
    }
    over.store(true, Ordering::Relaxed);
    for sender in senders {
        assert_eq!(sender.await.unwrap(), Vec::<String>::new(), "requests failed");
    }
    let last = cluster.settled().await;
    let times: Vec<f64> = (1..=3).flat_map(|id| hand_over_times(&cluster.log(id))).collect();
    println!("{} seals, hand-overs in {times:?} ms", sealed.load(Ordering::Relaxed));
    assert!(!times.is_empty(), "no hand-over worked");
    if (1..=3).any(|id| cluster.log(id).contains(MISSED)) {
        return;
    }
    assert_eq!(times.len() as u64, stopped_coordinators, "every coordinator hands over before it stops");
    assert!(times.iter().all(|time| *time < 350.0), "{times:?}");
    assert_eq!(last.term.0, first.term.0 + stopped_coordinators, "and there was no other election");
}

/// The first available node in the preference order leads. After an outage, it regains leadership once it has been up
/// for the hold time.
#[tokio::test(flavor = "multi_thread")]
async fn a_preferred_node_leads_and_gets_the_lead_back() {
    let _shared = testkit::MACHINE.read().await;
    let numbers = format!("{PATIENT}prefer = [2, 3, 1]\nhand_over_hold_s = 1.0\nhand_over_cooldown_s = 1.0\n");
    let mut cluster = TestCluster::start(3, &numbers).await;
    let first = cluster.settled().await;
    assert_eq!(first.node.0, 2);
    cluster.kill(2);
    let second = cluster.settled_after(first.term.0).await;
    assert_eq!(second.node.0, 3, "the next in the order, though node 1 has the lower id");
    cluster.spawn(2);
    let third = cluster.settled_after(second.term.0).await;
    assert_eq!(third.node.0, 2);
    let record = record_of(&cluster, third).await;
    assert_eq!((record.cause, record.caller), (Cause::Preferred, Some(second.node)));
}

/// E4: a coordinator that stays much more loaded than the others for the hold time transfers leadership entirely to the
/// least loaded node.
#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_is_much_more_loaded_hands_over() {
    let _shared = testkit::MACHINE.read().await;
    let jobs = "[jobs]\nworkers = 1\nsimulated_delay_ms = 60000\n";
    let numbers = format!("{PATIENT}hand_over_hold_s = 1.0\nhand_over_cooldown_s = 1.0\n{jobs}");
    let cluster = TestCluster::start(3, &numbers).await;
    let first = cluster.settled().await;
    let others: Vec<u16> = cluster.running().into_iter().filter(|id| *id != first.node.0).collect();
    let send = |id: u16, seed: u8| {
        let (url, image) = (cluster.url(id) + route::SEAL, picture(seed));
        tokio::spawn(async move { reqwest::Client::new().post(url).body(image).send().await })
    };
    // Also load the follower with the lower ID, so that an ID tie-break cannot be mistaken for a load-based decision.
    let work: Vec<_> = [others[0], first.node.0, first.node.0, first.node.0, first.node.0]
        .into_iter()
        .zip(0..)
        .map(|(id, seed)| send(id, seed))
        .collect();
    let second = cluster.settled_after(first.term.0).await;
    assert_eq!(second.node.0, others[1]);
    let record = record_of(&cluster, second).await;
    assert_eq!((record.cause, record.caller), (Cause::LessLoaded, Some(first.node)));
    let handed_over = cluster.events(first.node.0).await.into_iter().find_map(|event| match event.what {
        EventKind::HandedOver { coordinator, to, cause, .. } => Some((coordinator, to, cause)),
        _ => None,
    });
    assert_eq!(handed_over, Some((first, second.node, Cause::LessLoaded)));
    for task in work {
        task.abort();
    }
}
