//! Commands that reach a node late, and nodes that are late to learn of a key rotation.

use image_cloud_base::config::secrets::key_ring;
use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::{MembershipChangeKind, MembershipChangeRequest, route};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::sharing_api;
use image_cloud_protocol::sharing_api::ImageRightsActionResponse;
use testkit::files::copy_dir;
use testkit::membership::{change_membership, fetch_members, voters, wait_until_responsive};
use testkit::signals::Signal;
use testkit::users::{TestUser, read_header, rights_request, unique_request_id};
use testkit::{RELAXED_TIMINGS, TestCluster, test_png};

/// The position of the cluster key's ID in a header.
const KEY_ID_OFFSET: usize = 41;

fn removal(node: u16) -> MembershipChangeRequest {
    let change = MembershipChangeKind::Remove;
    MembershipChangeRequest { change, node: NodeId(node), address: None, peer_address: None, wait_ms: None }
}

#[tokio::test(flavor = "multi_thread")]
async fn late_removal_spares_the_member_that_was_added_since() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let seen = fetch_members(&cluster).await;
    change_membership(&cluster, "members remove 3").await;
    cluster.wait_for_exit(3).await;
    cluster.join(13, 3);
    wait_until_responsive(&cluster, 13).await;
    change_membership(&cluster, &cluster.membership_command("add", 13)).await;
    cluster.wait_until_stable().await;

    // At least one of the two nodes forwards the request.
    for (id, commit, status) in
        [(1, seen.commit.to_string(), 412), (2, seen.commit.to_string(), 412), (1, "x".into(), 400)]
    {
        let request = testkit::http::client()
            .post(cluster.url(id) + route::MEMBERS)
            .bearer_auth(cluster.admin_token().secret())
            .header(route::IF_MEMBERSHIP, commit)
            .body(serde_json::to_vec(&removal(3)).unwrap());
        assert_eq!(request.send().await.unwrap().status(), status);
    }
    let mut settings = ClientSettings::new(vec![cluster.url(1).parse().unwrap()], 1);
    settings.credentials.token = Some(cluster.admin_token());
    let client = Cluster::new(settings).unwrap();
    let error = client.change_members_from(&seen, &removal(3)).await.unwrap_err();
    assert_eq!(error.problem_code(), Some(ProblemCode::Conflict));
    assert_eq!(voters(&cluster).await.len(), 3);

    // Node 2 is still as the user saw it. The second call stands for a retry after a lost response.
    for _ in 0..2 {
        client.change_members_from(&seen, &removal(2)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs SIGSTOP")]
async fn error_says_whether_a_node_may_still_execute_the_command() {
    let mut cluster = TestCluster::start(2, RELAXED_TIMINGS).await;
    let commands = ["fail 2 --for 1s", "load 2 --clear", "shutdown 2 --yes", "restart 2"];
    cluster.signal(2, Signal::STOP);
    for (code, _, stderr) in futures::future::join_all(commands.map(|command| cluster.run_client(command))).await {
        assert!(code == 4 && stderr.contains("may still take effect"), "{code}: {stderr}");
    }
    cluster.kill(2);
    for command in commands {
        let (code, _, stderr) = cluster.run_client(command).await;
        assert!(code == 4 && !stderr.contains("may still"), "{code}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_fetches_a_missing_key_before_it_rejects_an_image() {
    let mut cluster = TestCluster::start(2, RELAXED_TIMINGS).await;
    let secrets = cluster.directory().join("data/cluster");
    let own_secrets = cluster.directory().join("secrets-2");
    cluster.stop(2).await;
    copy_dir(&secrets, &own_secrets);
    cluster.spawn_with_args(2, &["--secrets", own_secrets.to_str().unwrap()]);
    cluster.wait_until_stable().await;
    let alice = TestUser::register(&cluster, "alice", 1).await;
    let url = cluster.url(2);
    let view = async |header: &[u8]| {
        let body = rights_request(header, ImageRightsAction::View);
        let request = alice.sign_json_request(sharing_api::route::RIGHTS, &body, unique_request_id());
        alice.send::<ImageRightsActionResponse>(&url, &request).await
    };
    let rotate_and_seal = async || {
        let key = key_ring::rotate(&secrets).unwrap();
        (key, read_header(&alice.seal(&cluster.url(1), &test_png(1), "").await.unwrap()))
    };

    let (key, retired_header) = rotate_and_seal().await;
    view(&retired_header).await.unwrap();
    let (_, mut header) = rotate_and_seal().await;
    view(&header).await.unwrap();
    key_ring::retire(&own_secrets, key).unwrap();

    header[KEY_ID_OFFSET] ^= 1;
    assert_eq!(view(&header).await.unwrap_err().code, ProblemCode::WrongCluster);
    cluster.kill(1);
    let problem = view(&header).await.unwrap_err();
    assert!(problem.code.is_retryable() && problem.detail.contains("lacks the cluster key"), "{problem:?}");
    assert_eq!(view(&retired_header).await.unwrap_err().code, ProblemCode::WrongCluster);
}
