//! Tests the client library against fake nodes.

mod administration;
mod cli;
mod dashboard;
mod election_history;
mod failover;
mod fake_node;
mod gallery;
mod image_kinds;
mod json;
mod kv;
mod monitoring;
mod shell;
mod write_errors;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_base::time::now;
use image_cloud_client::{
    ClientError, ClientSettings, Cluster, Job, JobOutput, JobPlacementSource, JobSpec, NodeAddress, NodeRequestError,
    ReadConsistency, SimulatedFailureTarget,
};
use image_cloud_protocol::id::{NodeId, RequestId};
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation, KvWatchEvent};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::status::NodeState;
use testkit::wait::{WAIT_TIMEOUT, wait_for};

use fake_node::{FakeAnnounceBehavior, FakeNode, FakeUploadBehavior, fake_output};

const SEED: u64 = 42;

/// The start of a liveness probe, which the client sends whenever the machine is slow.
const PROBE: &[u8] = b"GET /livez ";

/// Returns a seal job with `number` as its request ID.
fn job(number: u128) -> Job {
    Job {
        id: RequestId(number.to_be_bytes()),
        image: Bytes::from_static(b"any image"),
        name: "cat.png".into(),
        work: JobSpec::Seal(SealedImageEncoding::Compact),
    }
}

fn start_nodes<const N: usize>() -> [FakeNode; N] {
    println!("seed {SEED}");
    std::array::from_fn(|index| FakeNode::start(index as u16 + 1))
}

/// Returns settings with timeouts long enough for a busy machine. Timing tests override them.
fn relaxed_settings(nodes: &[FakeNode]) -> ClientSettings {
    ClientSettings {
        attempt_timeout: Duration::from_secs(20),
        announce_timeout: Duration::from_secs(10),
        announce_hang: Duration::from_secs(20),
        ..ClientSettings::new(nodes.iter().map(FakeNode::address).collect(), SEED)
    }
}

fn connect_with_default_announce_timeouts(nodes: &[FakeNode]) -> Cluster {
    let ClientSettings { announce_timeout, announce_hang, .. } = ClientSettings::new(Vec::new(), SEED);
    Cluster::new(ClientSettings { announce_timeout, announce_hang, ..relaxed_settings(nodes) }).unwrap()
}

fn connect(nodes: &[FakeNode]) -> Cluster {
    Cluster::new(relaxed_settings(nodes)).unwrap()
}

/// Returns an address with no listener.
fn unreachable_address() -> NodeAddress {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    NodeAddress { node: None, url: format!("http://{}", listener.local_addr().unwrap()) }
}

fn attempt_outcomes(output: &JobOutput) -> Vec<&str> {
    output.attempts.iter().map(|attempt| attempt.failure.as_deref().unwrap_or("ok")).collect()
}

fn set_coordinator(nodes: &[FakeNode], coordinator: u16, placement: u16) {
    for node in nodes {
        node.configure(|script| {
            script.coordinator = Some((4, coordinator));
            script.placement = (node.id.0 == coordinator).then_some(placement);
        });
    }
}

#[test]
fn futures_are_send_and_cluster_is_shareable() {
    fn check(cluster: Cluster) {
        fn assert_send(_: impl Send) {}
        assert_send(cluster.run(job(1)));
        assert_send(cluster.status());
        assert_send(cluster.fail(SimulatedFailureTarget::Coordinator, Duration::ZERO));
        assert_send(cluster.events(NodeId(1), 0));
        assert_send(cluster.coordinator());
    }
    let _ = check;
    fn assert_shareable<T: Send + Sync + Clone + 'static>() {}
    assert_shareable::<Cluster>();
}

#[tokio::test(flavor = "multi_thread")]
async fn coordinator_placement_overrides_lowest_load() {
    let nodes: [FakeNode; 3] = start_nodes();
    set_coordinator(&nodes, 2, 3);
    nodes[2].configure(|script| script.load = 9.0);
    let cluster = connect(&nodes);
    // The client learns node IDs from the first responses, so it can follow placements from the second request at the
    // latest.
    for number in 0..10 {
        let output = cluster.run(job(number)).await.unwrap();
        assert_eq!(output.node, NodeId(3));
        assert_eq!(output.image, fake_output(b"any image"));
        assert_eq!(output.job_time, Duration::from_micros(1500));
        assert_eq!(output.attempts[0].placed_by, JobPlacementSource::Coordinator);
        assert_eq!(attempt_outcomes(&output), ["ok"]);
    }
    let is_expected_upload = |query: &str, size| query == "form=compact&name=cat.png" && size == 9;
    assert!(nodes[2].received().uploads.iter().all(|(_, query, size)| is_expected_upload(query, *size)));
    for node in &nodes[..2] {
        assert!(node.received().uploads.is_empty(), "the image must be uploaded only once");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn label_request_includes_usernames_and_quota() {
    let nodes: [FakeNode; 1] = start_nodes();
    let work = JobSpec::Label(ImageLabel { usernames: vec!["alice".into(), "bob".into()], quota: 5 });
    connect(&nodes).run(Job { work, ..job(1) }).await.unwrap();
    assert_eq!(nodes[0].received().uploads[0].1, "to=alice%2Cbob&quota=5");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_picks_least_loaded_node_without_coordinator() {
    let nodes: [FakeNode; 3] = start_nodes();
    // The client also counts round trips, so the difference in load must outweigh any scheduling delay.
    nodes[0].configure(|script| script.load = 1000.0);
    nodes[1].configure(|script| script.load = 0.5);
    nodes[2].configure(|script| script.state = NodeState::Recovering);
    let output = connect(&nodes).run(job(1)).await.unwrap();
    assert_eq!((output.node, output.attempts[0].placed_by), (NodeId(2), JobPlacementSource::Client));
    assert_eq!(nodes[1].received().uploads.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_coordinator_is_bypassed_after_announce_timeout() {
    let nodes: [FakeNode; 3] = start_nodes();
    set_coordinator(&nodes, 1, 2);
    nodes[0].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Hang);
    let announce_timeout = Duration::from_millis(100);
    let first_client = Cluster::new(ClientSettings { announce_timeout, ..relaxed_settings(&nodes) }).unwrap();
    let first = first_client.run(job(1)).await.unwrap();
    assert_eq!(first.attempts[0].placed_by, JobPlacementSource::Client);
    assert!(first.attempts[0].announce >= Duration::from_millis(95), "{:?}", first.attempts);
    assert!(first.attempts[0].took < Duration::from_secs(10), "{:?}", first.attempts);

    // From here on, the coordinator is first slow and then unresponsive. Requests must not wait for it: 200 in a row
    // take far less than 200 × 100 ms.
    let cluster = connect_with_default_announce_timeouts(&nodes);
    let mut announce_time = Duration::ZERO;
    for number in 2..202 {
        announce_time += cluster.run(job(number)).await.unwrap().attempts[0].announce;
    }
    assert!(announce_time < Duration::from_secs(10), "{announce_time:?}");

    // The coordinator resumes placement as soon as it responds again.
    nodes[0].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Respond);
    let start = now();
    let mut number = 1000;
    while cluster.run(job(number)).await.unwrap().attempts[0].placed_by != JobPlacementSource::Coordinator {
        number += 1;
        assert!(now().since(start) < WAIT_TIMEOUT, "the client never retried the coordinator");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn probes_of_unresponsive_node_are_rate_limited() {
    let nodes: [FakeNode; 2] = start_nodes();
    nodes[0].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Hang);
    let cluster = connect_with_default_announce_timeouts(&nodes);
    let start = now();
    let mut number = 0;
    while nodes[0].received().announce_calls < 4 {
        assert!(now().since(start) < WAIT_TIMEOUT, "the unresponsive node was not probed again");
        cluster.run(job(number)).await.unwrap();
        number += 1;
    }
    // The first three announcements each timed out after 500 ms.
    let elapsed = now().since(start);
    assert!(elapsed >= Duration::from_millis(1500), "a hung node received 4 announcements within {elapsed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_node_is_awaited_when_it_is_the_only_node() {
    let nodes: [FakeNode; 1] = start_nodes();
    nodes[0]
        .configure(|script| script.announce_behavior = FakeAnnounceBehavior::RespondAfter(Duration::from_millis(250)));
    let announce_timeout = Duration::from_millis(100);
    let cluster = Cluster::new(ClientSettings { announce_timeout, ..relaxed_settings(&nodes) }).unwrap();
    for number in 0..3 {
        assert_eq!(attempt_outcomes(&cluster.run(job(number)).await.unwrap()), ["ok"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_and_unreachable_nodes_are_skipped() {
    let nodes: [FakeNode; 2] = start_nodes();
    nodes[0].configure(|script| script.announce_behavior = FakeAnnounceBehavior::InvalidJson);
    let mut settings = relaxed_settings(&nodes);
    settings.nodes.push(unreachable_address());
    let output = Cluster::new(settings).unwrap().run(job(1)).await.unwrap();
    assert_eq!((output.node, attempt_outcomes(&output)), (NodeId(2), vec!["ok"]));
    assert!(output.attempts[0].announce < Duration::from_secs(5), "the client must not wait after an error response");
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_is_retried_with_same_id_after_retry_delay() {
    let nodes: [FakeNode; 1] = start_nodes();
    let busy = ProblemDetails::new(ProblemCode::Busy, "32 jobs are queued").retry_after(60);
    let busy = FakeUploadBehavior::Reject(Box::new(busy));
    nodes[0].configure(|script| script.uploads = [busy.clone(), busy].into());
    let start = now();
    let output = connect(&nodes).run(job(77)).await.unwrap();
    assert_eq!(attempt_outcomes(&output), ["busy", "busy", "ok"]);
    assert!(now().since(start) >= Duration::from_millis(120));
    let received = nodes[0].received();
    assert_eq!(received.uploads.iter().map(|upload| upload.0).collect::<Vec<_>>(), [job(77).id; 3]);
    assert_eq!(received.announced, [job(77).id; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn non_retryable_error_fails_immediately() {
    let nodes: [FakeNode; 2] = start_nodes();
    for node in &nodes {
        let problem = ProblemDetails::new(ProblemCode::BadImage, "unsupported image format");
        node.configure(|script| script.uploads = [FakeUploadBehavior::Reject(Box::new(problem))].into());
    }
    let error = connect(&nodes).run(job(1)).await.unwrap_err();
    assert!(matches!(&error.last, NodeRequestError::Refused(problem) if problem.code == ProblemCode::BadImage));
    assert_eq!(error.attempts.len(), 1);
    assert_eq!(error.attempts[0].failure.as_deref(), Some("bad_image"));
    assert_eq!(nodes.iter().map(|node| node.received().uploads.len()).sum::<usize>(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn bare_http_error_is_retried_only_for_5xx() {
    let nodes: [FakeNode; 1] = start_nodes();
    nodes[0]
        .configure(|script| script.uploads = [FakeUploadBehavior::Status(502), FakeUploadBehavior::Status(418)].into());
    let error = connect(&nodes).run(job(1)).await.unwrap_err();
    let codes: Vec<_> = error.attempts.iter().map(|attempt| attempt.failure.as_deref().unwrap()).collect();
    assert_eq!(codes, ["http_502", "http_418"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn endless_response_is_aborted_at_size_limit() {
    let nodes: [FakeNode; 1] = start_nodes();
    nodes[0].configure(|script| script.uploads = [FakeUploadBehavior::EndlessBody].into());
    let cluster = Cluster::new(ClientSettings { answer_limit: 100_000, ..relaxed_settings(&nodes) }).unwrap();
    let error = cluster.run(job(1)).await.unwrap_err();
    assert!(matches!(error.last, NodeRequestError::AnswerTooLarge { limit: 100_000, .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn deadline_bounds_all_attempts() {
    let nodes: [FakeNode; 1] = start_nodes();
    nodes[0].configure(|script| script.state = NodeState::Recovering);
    let mut settings = relaxed_settings(&nodes);
    settings.nodes.push(unreachable_address());
    settings.request_deadline = Duration::from_secs(2);
    let start = now();
    let error = Cluster::new(settings).unwrap().run(job(1)).await.unwrap_err();
    let elapsed = now().since(start);
    assert!(elapsed < Duration::from_secs(10), "{elapsed:?}");
    assert!(error.attempts.len() >= 2, "{error:?}");
    assert!(error.attempts.iter().all(|attempt| attempt.node.is_none()));
    assert!(matches!(error.last, NodeRequestError::NoNode), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn recovered_node_is_used_again() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let nodes = vec![NodeAddress { node: None, url: format!("http://{}", listener.local_addr().unwrap()) }];
    let cluster = Cluster::new(ClientSettings::new(nodes, SEED)).unwrap();
    let task = tokio::spawn({
        let cluster = cluster.clone();
        async move { cluster.run(job(1)).await }
    });
    // First accept and drop a connection, as a crashing process would. Then start a node on the same port.
    let listener = tokio::task::spawn_blocking(move || {
        drop(listener.accept().unwrap());
        listener
    });
    let _node = FakeNode::start_on(1, listener.await.unwrap());
    let output = task.await.unwrap().unwrap();
    let outcomes = attempt_outcomes(&output);
    assert!(outcomes.len() > 1 && outcomes[0] == "no_node" && outcomes.ends_with(&["ok"]), "{outcomes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn announcements_are_batched_and_reach_every_node() {
    // Each request takes two sockets of this process, whose limit may be 1,024.
    const REQUESTS: usize = 200;
    let nodes: [FakeNode; 3] = start_nodes();
    for node in &nodes {
        node.configure(|script| {
            script.announce_behavior = FakeAnnounceBehavior::RespondAfter(Duration::from_millis(5));
        });
    }
    let cluster = Cluster::new(ClientSettings { upload_limit: REQUESTS, ..relaxed_settings(&nodes) }).unwrap();
    let results = join_all((0..REQUESTS as u128).map(|number| cluster.run(job(number)))).await;
    assert!(results.iter().all(Result::is_ok), "{:?}", results.iter().find_map(|result| result.as_ref().err()));
    let has_all = |node: &FakeNode| node.received().announced.into_iter().collect::<BTreeSet<_>>().len() == REQUESTS;
    wait_for("every request is announced to every node", async || nodes.iter().all(has_all).then_some(())).await;
    let announce_calls: usize = nodes.iter().map(|node| node.received().announce_calls).sum();
    assert!(announce_calls <= REQUESTS * 3 / 20, "{announce_calls} announcements for {REQUESTS} requests to 3 nodes");
    println!("{announce_calls} announcements for {REQUESTS} requests to 3 nodes");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_without_coordinator_are_spread_across_nodes() {
    let nodes: [FakeNode; 3] = start_nodes();
    for (node, load) in nodes.iter().zip([0.0, 0.5, 0.5]) {
        node.configure(|script| script.load = load);
    }
    let cluster = connect(&nodes);
    let results = join_all((0..50).map(|number| cluster.run(job(number)))).await;
    assert!(results.iter().all(Result::is_ok));
    // Based on reported load alone, node 1 would get every request.
    let shares: Vec<usize> = nodes.iter().map(|node| node.received().uploads.len()).collect();
    assert_eq!(shares.iter().sum::<usize>(), 50);
    assert!(shares.iter().all(|&share| share >= 10), "{shares:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_lists_every_node_and_commands_reach_their_target() {
    let nodes: [FakeNode; 3] = start_nodes();
    set_coordinator(&nodes, 2, 1);
    nodes[2].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Hang);
    let mut settings = relaxed_settings(&nodes);
    // Windows takes two seconds to refuse a connection.
    settings.query_timeout = Duration::from_secs(if cfg!(windows) { 5 } else { 2 });
    settings.nodes.push(unreachable_address());
    let cluster = Cluster::new(settings).unwrap();

    let reports = cluster.status().await;
    let ids: Vec<_> = reports.iter().map(|report| report.result.as_ref().map(|status| status.node).ok()).collect();
    assert_eq!(ids, [Some(NodeId(1)), Some(NodeId(2)), None, None]);
    assert!(reports[2].result.as_ref().unwrap_err().contains("no response within"));
    assert!(reports[3].result.as_ref().unwrap_err().contains("refused"), "{:?}", reports[3]);

    assert_eq!(cluster.fail(SimulatedFailureTarget::Coordinator, Duration::from_secs(5)).await.unwrap(), NodeId(2));
    assert_eq!(nodes[1].received().fail_durations_ms, [5000]);
    assert_eq!(cluster.fail(SimulatedFailureTarget::Node(NodeId(1)), Duration::from_secs(1)).await.unwrap(), NodeId(1));
    let error = cluster.fail(SimulatedFailureTarget::Node(NodeId(9)), Duration::from_secs(1)).await.unwrap_err();
    assert!(matches!(error, ClientError::UnknownNode { .. }), "{error}");

    let events = cluster.events(NodeId(1), 2).await.unwrap();
    assert_eq!(events.iter().map(|event| event.seq).collect::<Vec<_>>(), [2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_or_invalid_node_list_is_rejected() {
    assert!(matches!(Cluster::new(ClientSettings::new(Vec::new(), SEED)), Err(ClientError::NoNodes)));
    let invalid = vec![NodeAddress { node: None, url: "ftp://x".into() }];
    assert!(matches!(Cluster::new(ClientSettings::new(invalid, SEED)), Err(ClientError::BadAddress { .. })));
}

/// The client sends its token over any TLS connection, so a node must not be able to redirect it to a different scheme.
#[tokio::test(flavor = "multi_thread")]
async fn redirect_to_different_scheme_is_not_followed() {
    let nodes = vec![start_canned_node(Some(redirect_response("https://127.0.0.1:1"))).await.0];
    let cluster = Cluster::new(ClientSettings::new(nodes, SEED)).unwrap();
    let error = cluster.get_key("color", ReadConsistency::Linearizable).await.unwrap_err().to_string();
    assert!(error.contains("not following the redirect to https://127.0.0.1:1, which does not use http"), "{error}");
}

/// A no-quorum error only proves that this attempt had no effect. An earlier attempt may have been disconnected after
/// its request was sent.
#[tokio::test(flavor = "multi_thread")]
async fn possibly_applied_write_is_not_reported_as_rejected() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let problem = ProblemDetails::new(ProblemCode::NoQuorum, "no quorum");
    let response = http_response("503 Service Unavailable", &serde_json::to_string(&problem).unwrap());
    // Starts a node that drops the given number of connections after reading the request, and rejects all later
    // requests.
    let start_node = async |connections_to_drop: usize| {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let response = response.clone();
        tokio::spawn(async move {
            for number in 0.. {
                let Ok((mut stream, _)) = listener.accept().await else { return };
                let _ = stream.read(&mut [0; 4096]).await;
                if number >= connections_to_drop {
                    let _ = stream.write_all(response.as_bytes()).await;
                }
            }
        });
        url.parse::<NodeAddress>().unwrap()
    };
    let batch = KvAtomicBatch { operations: vec![KvBatchOperation::Add { key: "views".into(), by: 1, floor: None }] };
    for (connections_to_drop, expected) in [(0, ProblemCode::NoQuorum), (1, ProblemCode::OutcomeUnknown)] {
        let id = RequestId([7; 16]);
        let error = wait_for("the write is rejected", async || {
            let nodes = vec![start_node(connections_to_drop).await, start_node(0).await];
            let cluster = Cluster::new(ClientSettings::new(nodes, SEED)).unwrap();
            let error = cluster.write(id, &batch).await.unwrap_err();
            // On a busy machine, the rejection can arrive too late, which makes the outcome unknown.
            (connections_to_drop > 0 || error.problem_code() != Some(ProblemCode::OutcomeUnknown)).then_some(error)
        })
        .await;
        assert_eq!(error.problem_code(), Some(expected), "{error}");
        assert_eq!(error.to_string().contains(&id.to_string()), connections_to_drop > 0, "{error}");
    }
}

/// Starts a server that sends a fixed response on every connection, or never responds if given `None`. Returns its
/// address and a counter of the requests other than probes.
async fn start_canned_node(response: Option<String>) -> (NodeAddress, Arc<AtomicUsize>) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let request_count = Arc::new(AtomicUsize::new(0));
    let counter = request_count.clone();
    tokio::spawn(async move {
        let mut open_streams = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 4096];
            let _ = stream.read(&mut request).await;
            counter.fetch_add(usize::from(!request.starts_with(PROBE)), Ordering::Relaxed);
            match &response {
                Some(response) => drop(stream.write_all(response.as_bytes()).await),
                None => open_streams.push(stream),
            }
        }
    });
    (url.parse().unwrap(), request_count)
}

fn http_response(status: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n\
         {body}"
    )
}

/// Returns a follower's redirect to the leader at this URL.
fn redirect_response(leader: &str) -> String {
    let mut problem = ProblemDetails::new(ProblemCode::NotLeader, "node 2 is the leader");
    problem.leader = Some(leader.to_owned());
    http_response("307 Temporary Redirect", &serde_json::to_string(&problem).unwrap())
}

/// An unresponsive leader that followers still redirect to delays a request only once. After that, the client tries all
/// other nodes first.
#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_leader_is_retried_last() {
    let (unresponsive, request_count) = start_canned_node(None).await;
    let follower = redirect_response(&unresponsive.url);
    let written = http_response("200 OK", r#"{"commit":1,"revision":1,"results":[]}"#);
    let (other, other_request_count) = start_canned_node(Some(written)).await;
    let nodes = vec![start_canned_node(Some(follower)).await.0, unresponsive, other];
    let cluster = Cluster::new(ClientSettings::new(nodes, SEED)).unwrap();
    cluster.write(RequestId([7; 16]), &KvAtomicBatch { operations: Vec::new() }).await.unwrap();
    // If the other node is also slow, the client retries both.
    assert!(request_count.load(Ordering::Relaxed) == 1 || other_request_count.load(Ordering::Relaxed) > 1);
}

/// A retrying client must not flood the nodes, regardless of which transient error they return.
#[tokio::test(flavor = "multi_thread")]
async fn retries_always_back_off() {
    let (unresponsive, _) = start_canned_node(None).await;
    let error_response = |code| {
        http_response("503 Service Unavailable", &serde_json::to_string(&ProblemDetails::new(code, "?")).unwrap())
    };
    let starting_up = ProblemDetails::new(ProblemCode::NoQuorum, "no quorum: waiting for node 3").retry_after(50);
    let responses = [
        error_response(ProblemCode::NoClusterId),
        error_response(ProblemCode::NoLeader),
        error_response(ProblemCode::Internal),
        http_response("503 Service Unavailable", &serde_json::to_string(&starting_up).unwrap()),
        redirect_response(&unreachable_address().url),
        redirect_response(&unresponsive.url),
    ];
    let checks = responses.into_iter().map(async |response| {
        let (node, request_count) = start_canned_node(Some(response.clone())).await;
        let request_deadline = Duration::from_secs(2);
        let settings =
            ClientSettings { request_deadline, ..ClientSettings::new(vec![node, unreachable_address()], SEED) };
        let start = now();
        let error = Cluster::new(settings).unwrap().identity().await.unwrap_err();
        let (elapsed, request_count) = (now().since(start), request_count.load(Ordering::Relaxed));
        assert!(elapsed >= Duration::from_secs(1), "the client gave up after {elapsed:?}: {error}");
        assert!(request_count < 90, "{request_count} requests in {elapsed:?}: {response}");
    });
    futures::future::join_all(checks).await;
}

/// When a write gets no response, the error reports an unknown outcome and includes the request ID for a retry.
#[tokio::test(flavor = "multi_thread")]
async fn timed_out_write_reports_unknown_outcome() {
    let nodes = vec![start_canned_node(None).await.0];
    let settings = ClientSettings { request_deadline: Duration::from_millis(300), ..ClientSettings::new(nodes, SEED) };
    let id = RequestId([7; 16]);
    let error = Cluster::new(settings).unwrap().write(id, &KvAtomicBatch { operations: Vec::new() }).await.unwrap_err();
    assert_eq!(error.problem_code(), Some(ProblemCode::OutcomeUnknown), "{error}");
    assert!(error.to_string().contains(&format!("retry with --request-id {id}")), "{error}");
}

/// Serves `text` as an event stream for one request, then closes the connection. The thread returns the request line.
fn serve_events_once(text: String) -> (NodeAddress, std::thread::JoinHandle<String>) {
    use std::io::{BufRead, BufReader, Write};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let thread = std::thread::spawn(move || {
        let (mut stream, request_line) = loop {
            let mut stream = listener.accept().unwrap().0;
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map(|line| line.unwrap());
            let request_line = lines.next().unwrap();
            lines.find(String::is_empty).expect("the request head ends with an empty line");
            if !request_line.as_bytes().starts_with(PROBE) {
                break (stream, request_line);
            }
            let _ = stream.write_all(http_response("200 OK", "").as_bytes());
        };
        let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n";
        // The client may close the connection before it has read everything.
        let _ = stream.write_all(format!("{head}{text}").as_bytes());
        request_line
    });
    (NodeAddress { node: None, url }, thread)
}

fn change_event(revision: u64, key: &str) -> String {
    let change = KvWatchEvent { revision, key: key.to_owned(), item: None };
    format!("data: {}\n\n", serde_json::to_string(&change).unwrap())
}

/// The connection drops between two changes of one revision, before any revision is complete. The watch resumes from
/// its starting revision and yields each change exactly once.
#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_mid_revision_without_gaps_or_duplicates() {
    let (first, first_server) = serve_events_once(format!("id: 5\n: watching\n\n{}", change_event(6, "a")));
    let rest = format!(
        "id: 5\n: watching\n\n{}id: 6\n{}id: 7\n{}",
        change_event(6, "a"),
        change_event(6, "b"),
        change_event(7, "c")
    );
    let (second, second_server) = serve_events_once(rest);
    let mut watch = Cluster::new(ClientSettings::new(vec![first, second], SEED)).unwrap().watch("", None);
    let mut keys = Vec::new();
    for _ in 0..3 {
        let change = tokio::time::timeout(Duration::from_secs(10), watch.next())
            .await
            .expect("timed out waiting for a change")
            .unwrap();
        keys.push((change.revision, change.key));
    }
    assert_eq!(keys, [(6, "a".to_owned()), (6, "b".to_owned()), (7, "c".to_owned())]);
    assert!(!first_server.join().unwrap().contains("after="));
    assert!(second_server.join().unwrap().contains("after=5"));
}

/// Invalid events are reported as errors instead of being retried forever.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_and_malformed_watch_events_are_errors() {
    for event in [format!("data: {}", "x".repeat(5 << 20)), "data: {}\n\n".to_owned()] {
        let (node, thread) = serve_events_once(event);
        let mut watch = Cluster::new(ClientSettings::new(vec![node], SEED)).unwrap().watch("", None);
        let error = tokio::time::timeout(Duration::from_secs(10), watch.next())
            .await
            .expect("timed out waiting for the error")
            .unwrap_err();
        let ClientError::Exchange { source, .. } = &error else { panic!("{error}") };
        assert!(matches!(source, NodeRequestError::AnswerTooLarge { .. } | NodeRequestError::BadAnswer(_)), "{error}");
        thread.join().unwrap();
    }
}
