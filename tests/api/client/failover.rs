//! Tests the retry policy and the placement baselines against fake nodes.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_client::api::follow_members;
use image_cloud_client::jobs::PlacementPolicy;
use image_cloud_client::{ClientSettings, Cluster, Job, JobPlacementSource, UserRequestSigner};
use image_cloud_protocol::id::{ClusterId, NodeId, RequestId};
use image_cloud_protocol::load::{JobWork, ServiceTime, WorkReport};
use image_cloud_protocol::placement::NodeReport;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use testkit::wait::wait_for;

use super::fake_node::{FakeAnnounceBehavior, FakeNode, FakeUploadBehavior, fake_output};
use super::{attempt_outcomes, connect, job, relaxed_settings, set_coordinator, start_nodes, unreachable_address};

fn upload_counts(nodes: &[FakeNode]) -> Vec<usize> {
    nodes.iter().map(|node| node.received().uploads.len()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn job_waits_at_a_live_node() {
    let nodes: [FakeNode; 1] = start_nodes();
    nodes[0].configure(|script| script.uploads = [FakeUploadBehavior::OkAfter(Duration::from_millis(1200))].into());
    let settings = ClientSettings { attempt_timeout: Duration::from_millis(200), ..relaxed_settings(&nodes) };
    let output = Cluster::new(settings).unwrap().run(job(1)).await.unwrap();
    assert_eq!(attempt_outcomes(&output), ["ok"]);
    assert!(nodes[0].received().probes > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn job_fails_over_from_a_silent_node_with_the_same_id() {
    let nodes: [FakeNode; 2] = start_nodes();
    set_coordinator(&nodes, 1, 2);
    nodes[1].configure(|script| script.uploads = [FakeUploadBehavior::HangNode].into());
    let cluster = connect(&nodes);
    let image = Bytes::from(vec![7; 1 << 20]);
    let output = cluster.run(Job { image: image.clone(), ..job(5) }).await.unwrap();
    assert!(output.image == fake_output(&image));
    assert_eq!(attempt_outcomes(&output), ["timeout", "ok"]);
    let path: Vec<_> = output.attempts.iter().map(|attempt| (attempt.node, attempt.placed_by)).collect();
    assert_eq!(
        path,
        [(Some(NodeId(2)), JobPlacementSource::Coordinator), (Some(NodeId(1)), JobPlacementSource::Client)],
        "the client must avoid node 2 even though the coordinator still selects it"
    );
    assert!(nodes.iter().all(|node| node.received().uploads[0].0 == job(5).id));
    assert_eq!(attempt_outcomes(&cluster.run(job(6)).await.unwrap()), ["ok"], "the silent node must be remembered");
}

/// The members respond later than the foreign nodes, whose rejections must not end the job.
#[tokio::test]
async fn job_fails_at_foreign_nodes_only_if_no_member_is_left() {
    let nodes: [FakeNode; 3] = start_nodes();
    let problem = ProblemDetails::new(ProblemCode::WrongCluster, "the node belongs to a different cluster than yours");
    for node in &nodes {
        node.configure(|script| {
            script.announce_behavior = FakeAnnounceBehavior::RespondAfter(Duration::from_millis(20));
        });
    }
    for (node, expected_error) in nodes.iter().zip([None, None, Some("wrong_cluster")]) {
        node.configure(|script| {
            script.announce_behavior = FakeAnnounceBehavior::Reject(Box::new(problem.clone()));
            script.uploads = vec![FakeUploadBehavior::Reject(Box::new(problem.clone())); 100].into();
        });
        for policy in
            [PlacementPolicy::Load, PlacementPolicy::Coordinator, PlacementPolicy::RoundRobin, PlacementPolicy::Single]
        {
            let settings = ClientSettings { announce_timeout: Duration::ZERO, ..relaxed_settings(&nodes) };
            let result = Cluster::new(settings).unwrap().with_placement(policy).run(job(1)).await;
            let error = result.err().map(|error| error.last.code());
            assert_eq!(error.as_deref(), expected_error, "{policy:?}, foreign up to node {}", node.id);
        }
    }
}

/// A node would otherwise report the progress of one client's upload to another.
#[tokio::test]
async fn clients_with_equal_settings_use_different_upload_ids() {
    let nodes: [FakeNode; 1] = start_nodes();
    for _ in 0..2 {
        connect(&nodes).run(job(1)).await.unwrap();
    }
    let ids = nodes[0].received().upload_ids;
    assert!(ids[0].abs_diff(ids[1]) > 1_000_000, "IDs count up, so they must start far apart: {ids:?}");
}

fn report_job_time(node: &FakeNode, time: Duration) {
    let mean_micros = time.as_micros() as u64;
    let time = ServiceTime { mean_micros, mean_work: JobWork(1), variable_percent: 0, is_lower_bound: false };
    let others = WorkReport { service_time: Some(time), ..WorkReport::default() };
    let report = NodeReport { is_active: true, workers: 1, others, jobs_ended: 100, ..NodeReport::default() };
    node.configure(|script| script.report = Some(report));
}

#[tokio::test]
async fn upload_that_never_arrives_is_repeated_at_the_only_node() {
    let nodes: [FakeNode; 1] = start_nodes();
    report_job_time(&nodes[0], Duration::from_millis(1));
    nodes[0].configure(|script| script.uploads = [FakeUploadBehavior::Hang].into());
    let settings = ClientSettings { attempt_timeout: Duration::ZERO, ..relaxed_settings(&nodes) };
    Cluster::new(settings).unwrap().run(job(1)).await.unwrap();
    let received = nodes[0].received();
    assert!(received.probed_uploads.contains(&received.upload_ids[0]), "{received:?}");
}

/// Without a trial, the node could never show that it has recovered.
#[tokio::test]
async fn node_that_seems_slow_gets_a_copy_of_a_job() {
    let nodes: [FakeNode; 2] = start_nodes();
    report_job_time(&nodes[0], Duration::from_millis(1));
    report_job_time(&nodes[1], Duration::from_secs(60));
    let cluster = connect(&nodes);
    let mut number = 0;
    let mut placed_on_fast_node = Vec::new();
    wait_for("the slow node gets a trial", async || {
        number += 1;
        let output = cluster.run(job(number)).await.unwrap();
        if output.attempts.iter().all(|attempt| attempt.node == Some(nodes[0].id)) {
            placed_on_fast_node.push(job(number).id);
        }
        nodes[1].received().uploads.iter().any(|(id, ..)| placed_on_fast_node.contains(id)).then_some(())
    })
    .await;
}

/// There are more jobs than the retry budget allows, and they hold every upload permit.
#[tokio::test(flavor = "multi_thread")]
async fn all_jobs_leave_a_silent_node() {
    const JOBS: usize = 50;
    let nodes: [FakeNode; 2] = start_nodes();
    nodes[0].configure(|script| script.uploads = vec![FakeUploadBehavior::HangNode; JOBS].into());
    let settings = ClientSettings { upload_limit: JOBS, ..relaxed_settings(&nodes) };
    let cluster = Cluster::new(settings).unwrap().with_placement(PlacementPolicy::Single);
    let outputs = join_all((0..JOBS as u128).map(|number| cluster.run(job(number)))).await;
    assert!(outputs.into_iter().all(|output| output.unwrap().node == NodeId(2)));
}

#[tokio::test(flavor = "multi_thread")]
async fn job_behind_a_hung_worker_is_hedged_before_the_deadline() {
    // On a busy machine, the deadline can pass before the client acts.
    wait_for("the job is hedged", async || {
        let nodes: [FakeNode; 2] = start_nodes();
        for node in &nodes {
            node.configure(|script| script.uploads = [FakeUploadBehavior::Hang].into());
        }
        let settings = ClientSettings {
            request_deadline: Duration::from_secs(2),
            attempt_timeout: Duration::ZERO,
            ..relaxed_settings(&nodes)
        };
        let cluster = Cluster::new(settings).unwrap().with_placement(PlacementPolicy::Single);
        let error = cluster.run(job(1)).await.unwrap_err();
        assert_eq!(error.last.code(), "timeout");
        (error.attempts.len() == 2).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_calls_do_not_wait_for_a_silent_node() {
    let nodes: [FakeNode; 2] = start_nodes();
    nodes[0].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Hang);
    let (cluster, signer) = (connect(&nodes), UserRequestSigner::generate(ClusterId([1; 32])).unwrap());
    // Each call starts at a random node, and would fail at its deadline if it stayed at the silent one.
    let uploads = join_all((0..16).map(|_| cluster.upload_blob(&signer, Bytes::from_static(b"blob"))));
    let downloads = join_all((0..16).map(|_| cluster.download_blob(&signer, 1, 0)));
    let (uploads, downloads) = tokio::join!(uploads, downloads);
    assert!(uploads.iter().all(Result::is_ok) && downloads.iter().all(Result::is_ok));
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_upload_leaves_a_dead_connection_to_a_live_node() {
    let nodes: [FakeNode; 2] = start_nodes();
    nodes[0].configure(|script| script.uploads = [FakeUploadBehavior::Hang].into());
    let (request_deadline, attempt_timeout) = (Duration::from_secs(6), Duration::ZERO);
    let cluster =
        Cluster::new(ClientSettings { request_deadline, attempt_timeout, ..relaxed_settings(&nodes) }).unwrap();
    let signer = UserRequestSigner::generate(ClusterId([1; 32])).unwrap();
    let uploads = join_all((0..16).map(|_| cluster.upload_blob(&signer, Bytes::from_static(b"blob")))).await;
    assert!(uploads.iter().all(Result::is_ok));
}

#[tokio::test(flavor = "multi_thread")]
async fn query_waits_for_a_slow_node_but_not_for_a_silent_one() {
    let nodes: [FakeNode; 2] = start_nodes();
    nodes[0].configure(|script| script.status_delay = Duration::from_millis(2300));
    nodes[1].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Hang);
    let settings = ClientSettings { query_timeout: Duration::from_secs(60), ..relaxed_settings(&nodes) };
    let reports = Cluster::new(settings).unwrap().status().await;
    assert!(reports[0].result.is_ok(), "{reports:?}");
    let error = reports[1].result.as_ref().unwrap_err();
    assert!(error.starts_with("no response within") && !error.contains("60000"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn baselines_skip_unreachable_nodes_and_announce_nothing() {
    for (policy, expected) in [(PlacementPolicy::RoundRobin, [3, 3]), (PlacementPolicy::Single, [6, 0])] {
        let nodes: [FakeNode; 2] = start_nodes();
        let mut settings = relaxed_settings(&nodes);
        settings.nodes.insert(0, unreachable_address());
        let cluster = Cluster::new(settings).unwrap().with_placement(policy);
        let has_met_unreachable_node = async || (cluster.run(job(0)).await.unwrap().attempts.len() > 1).then_some(());
        wait_for("the unreachable node is tried", has_met_unreachable_node).await;
        let before = upload_counts(&nodes);
        for number in 1..=6 {
            assert_eq!(attempt_outcomes(&cluster.run(job(number)).await.unwrap()), ["ok"]);
        }
        let counts: Vec<usize> =
            upload_counts(&nodes).iter().zip(before).map(|(after, before)| after - before).collect();
        assert_eq!(counts, expected, "{policy}");
        assert!(nodes.iter().all(|node| node.received().announce_calls == 0));
    }
}

/// The coordinator would count each of these jobs against a node that never receives it.
#[tokio::test(flavor = "multi_thread")]
async fn jobs_placed_while_the_coordinator_is_late_are_not_announced_to_it_afterwards() {
    let nodes: [FakeNode; 2] = start_nodes();
    set_coordinator(&nodes, 1, 1);
    nodes[0].configure(|script| script.announce_behavior = FakeAnnounceBehavior::RespondAfter(Duration::from_secs(1)));
    let settings = ClientSettings { announce_timeout: Duration::from_millis(100), ..relaxed_settings(&nodes) };
    let cluster = Cluster::new(settings).unwrap();
    for number in 0..5 {
        cluster.run(job(number)).await.unwrap();
    }
    wait_for("the second announcement arrives", async || (nodes[0].received().announce_calls >= 2).then_some(())).await;
    // The jobs ran one after another, so at most one was waiting for each announcement.
    let received = nodes[0].received();
    assert!(received.announced.len() <= received.announce_calls, "{received:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_gives_up_early_on_a_silent_node_that_its_peers_have_lost() {
    // Every fake node reports that it has lost contact with node 3.
    let nodes: [FakeNode; 3] = start_nodes();
    nodes[2].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Hang);
    let mut settings = ClientSettings { query_timeout: Duration::from_secs(60), ..relaxed_settings(&nodes) };
    settings.nodes[2].node = Some(NodeId(3));
    // Silence alone takes two seconds. A busy machine may need several tries to beat that.
    wait_for("the query gives up early", async || {
        let cluster = Cluster::new(settings.clone()).unwrap();
        let reports = tokio::time::timeout(Duration::from_millis(1700), cluster.status()).await.ok()?;
        (reports[0].result.is_ok() && reports[2].result.is_err()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invitation_is_not_hedged_against_a_live_node() {
    // On a busy machine, the first node can appear silent.
    wait_for("only one node receives the invitation", async || {
        let nodes: [FakeNode; 2] = start_nodes();
        connect(&nodes).invite(RequestId([7; 16]), 60_000, None).await.unwrap_err();
        let invitations: usize = nodes.iter().map(|node| node.received().invitations).sum();
        (invitations == 1).then_some(())
    })
    .await;
}

fn reject_once(node: &FakeNode, code: ProblemCode) {
    let rejection = FakeUploadBehavior::Reject(Box::new(ProblemDetails::new(code, "rejected")));
    node.configure(|script| script.uploads = [rejection].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_is_avoided_only_after_it_fails_a_job_that_another_completes() {
    for (code, is_avoided) in [(ProblemCode::TooLarge, true), (ProblemCode::Internal, true), (ProblemCode::Busy, false)]
    {
        let nodes: [FakeNode; 2] = start_nodes();
        nodes[1].configure(|script| script.load = 1000.0);
        reject_once(&nodes[0], code);
        let cluster = connect(&nodes);
        let output = cluster.run(job(1)).await.unwrap();
        assert_eq!((attempt_outcomes(&output), output.node), (vec![&*code.name(), "ok"], NodeId(2)));
        assert_eq!(cluster.run(job(2)).await.unwrap().node == NodeId(2), is_avoided, "{code:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn image_that_is_too_large_for_all_nodes_fails_without_waiting_for_one_that_is_down() {
    let nodes: [FakeNode; 2] = start_nodes();
    nodes.iter().for_each(|node| reject_once(node, ProblemCode::TooLarge));
    let mut settings = relaxed_settings(&nodes);
    settings.nodes.push(unreachable_address());
    let error = Cluster::new(settings).unwrap().run(job(1)).await.unwrap_err();
    assert_eq!((error.last.code(), upload_counts(&nodes)), ("too_large".to_owned(), vec![1, 1]));
    assert!(error.attempts.len() <= 3, "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn following_client_finds_members_but_keeps_its_tunnel_and_its_cluster() {
    let given: [FakeNode; 2] = start_nodes();
    let cluster = connect(&given);
    cluster.status().await;
    let [tunnel, before_move] = given;
    let [behind_tunnel, moved, added, foreign] = [1, 2, 3, 4].map(FakeNode::start);
    drop(before_move);
    foreign.configure(|script| script.cluster_id = ClusterId([2; 32]));
    let advertised = [&behind_tunnel, &moved, &added, &foreign].map(|node| node.url.clone());
    for node in [&tunnel, &behind_tunnel, &moved, &added, &foreign] {
        node.configure(|script| script.advertised = advertised.to_vec());
    }

    follow_members(&cluster);
    let mut expected = [&tunnel.url, &moved.url, &added.url];
    expected.sort();
    wait_for("the client has exactly one address per member", async || {
        // A second query shows that the first refresh has ended.
        let has_refreshed = foreign.received().identity_calls >= 2;
        let reports = cluster.status().await;
        let mut urls: Vec<_> = reports.iter().map(|report| &report.address).collect();
        urls.sort();
        (has_refreshed && urls == expected).then_some(())
    })
    .await;
    assert_eq!(foreign.received().status_calls, 0, "a status query would carry the token");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_uses_only_the_nodes_that_it_was_given() {
    let nodes: [FakeNode; 2] = start_nodes();
    set_coordinator(&nodes, 1, 2);
    let cluster = connect(&nodes[..1]);
    assert_eq!(cluster.run(job(1)).await.unwrap().node, NodeId(1));
    for mut address in [unreachable_address(), nodes[1].address(), nodes[1].address()] {
        address.node = Some(NodeId(2));
        cluster.clone().add_node(&address).unwrap();
    }
    assert_eq!(cluster.run(job(2)).await.unwrap().node, NodeId(2));
    assert!(cluster.add_node(&"https://127.0.0.1:1".parse().unwrap()).is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn check_before_a_job_outlasts_the_query_timeout() {
    let nodes: [FakeNode; 1] = start_nodes();
    nodes[0].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Hang);
    let cluster = connect(&nodes);
    let recover = async {
        cluster.ping_any().await.unwrap_err();
        nodes[0].configure(|script| script.announce_behavior = FakeAnnounceBehavior::Respond);
    };
    tokio::join!(cluster.wait_for_any_node(), recover).0.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn placements_from_a_follower_and_a_stale_coordinator_are_ignored() {
    let nodes: [FakeNode; 2] = start_nodes();
    set_coordinator(&nodes, 1, 1);
    let late = FakeAnnounceBehavior::RespondAfter(Duration::from_millis(100));
    nodes[0].configure(|script| script.announce_behavior = late);
    nodes[1].configure(|script| (script.coordinator, script.placement) = (Some((5, 3)), Some(2)));
    // On a busy machine, the stale coordinator can respond before the later term is known.
    wait_for("the client chooses", async || {
        let output = connect(&nodes).run(job(1)).await.unwrap();
        (output.attempts[0].placed_by == JobPlacementSource::Client).then_some(())
    })
    .await;
}
