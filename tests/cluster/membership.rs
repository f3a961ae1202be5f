//! Membership tests with real processes under load: adding, removing and replacing nodes in a running cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use image_cloud_base::config::secrets::SecretDirectory;
use image_cloud_base::config::{ConfiguredNode, JoinStage, JoinedNode};
use image_cloud_base::time;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::route as job_route;
use image_cloud_protocol::membership::{MemberList, route};
use image_cloud_protocol::status::NodeState;
use testkit::membership::{
    assert_exited_as_removed, change_membership, follower, restart_from_stale_copy, voters, wait_until_responsive,
};
use testkit::program::quote;
use testkit::{RELAXED_TIMINGS, TestCluster, test_png, wait_for};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Waits until each running node has exactly the others as peers, whatever its configuration lists (invariant 23).
async fn wait_until_peers_are_the_running_nodes(cluster: &TestCluster) {
    for id in cluster.running() {
        let others = cluster.running().into_iter().filter(|other| *other != id);
        let expected: BTreeSet<_> = others.map(|other| Some(cluster.http_address(other).to_string())).collect();
        wait_for(&format!("node {id} has heartbeats from exactly {expected:?}"), async || {
            let peers = cluster.status(id).await?.peers;
            let has_heartbeats = peers.iter().all(|peer| peer.last_seen_ms.is_some());
            let addresses: BTreeSet<_> = peers.into_iter().map(|peer| peer.address).collect();
            (has_heartbeats && addresses == expected).then_some(())
        })
        .await;
    }
}

async fn wait_for_log(cluster: &TestCluster, id: u16, text: &str) {
    wait_for(&format!("node {id} logs {text:?}"), async || cluster.log(id).contains(text).then_some(())).await;
}

/// Grows from one voter to three and back. Each step reports the cluster's fault tolerance. The last voter cannot be
/// removed.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_grows_to_three_voters_and_shrinks_to_one() {
    let mut cluster = TestCluster::start(1, RELAXED_TIMINGS).await;
    wait_for("the single node logs its fault tolerance", async || {
        cluster.log(1).contains("a single voter tolerates no failures").then_some(())
    })
    .await;
    for id in [2, 3] {
        cluster.join(id, id);
        wait_until_responsive(&cluster, id).await;
        change_membership(&cluster, &cluster.membership_command("add", id)).await;
    }
    cluster.wait_until_stable().await;
    // A joining node replays the earlier memberships, and must not warn about them.
    for (id, outdated) in [(2, "a single voter"), (3, "a single voter"), (3, "2 voters"), (3, "no longer a member")] {
        assert!(!cluster.log(id).contains(outdated), "{}", cluster.log(id));
    }
    // The configuration still lists only node 1.
    cluster.stop(1).await;
    cluster.spawn(1);
    cluster.wait_until_stable().await;
    wait_until_peers_are_the_running_nodes(&cluster).await;
    for id in [2, 3] {
        change_membership(&cluster, &format!("members remove {id}")).await;
        assert_exited_as_removed(&mut cluster, id).await;
    }
    let (code, _, stderr) = cluster.run_client("members remove 1").await;
    assert_eq!(code, 1);
    assert!(stderr.contains("node 1 because it is the last voter"), "{stderr}");
    cluster.run_client_ok("set still here").await;
}

/// A node awaiting admission receives no data, accepts no jobs and contacts no peers, however long it waits.
#[tokio::test(flavor = "multi_thread")]
async fn pending_node_receives_no_data_or_jobs() {
    let mut cluster = TestCluster::single("").await;
    cluster.run_client_ok("set secret word").await;
    cluster.join(4, 4);
    wait_until_responsive(&cluster, 4).await;
    // Wait longer than the delay after which a node would accept jobs without a coordinator.
    let start = time::now();
    wait_for("2.5 s have elapsed", async || {
        let status = cluster.status(4).await?;
        assert_eq!((status.state, status.last_log.length), (NodeState::Recovering, 0));
        assert!(status.peers.is_empty() && status.cluster_id.is_none(), "{status:?}");
        (time::now().since(start) > Duration::from_millis(2_500)).then_some(())
    })
    .await;
    let hint = format!("`client members add 4 {}`", cluster.http_address(4));
    assert!(cluster.log(4).contains(&hint), "{}", cluster.log(4));
    let seal_response = cluster.post(4, job_route::SEAL, test_png(1)).await.unwrap();
    assert_eq!(seal_response.status().as_u16(), 503);
    let read_response = testkit::http::get(cluster.url(4) + "/api/v1/kv/secret?stale=true").await.unwrap();
    assert_eq!(read_response.status().as_u16(), 404);
    assert!(!cluster.log(1).contains("node 4"), "node 4 should not have contacted a peer: {}", cluster.log(1));
    assert!(cluster.wait_for_status(1).await.peers.is_empty());
    assert!(cluster.log(4).contains(&format!("listening on {},", cluster.url(4))), "{}", cluster.log(4));
}

/// A node with an existing log is not admitted, even if it is a former member. It can join after its data directory is
/// wiped.
#[tokio::test(flavor = "multi_thread")]
async fn removed_incarnation_cannot_rejoin() {
    let mut cluster = TestCluster::single("").await;
    cluster.join(4, 4);
    wait_until_responsive(&cluster, 4).await;
    change_membership(&cluster, &cluster.membership_command("add", 4)).await;
    change_membership(&cluster, "members remove 4").await;
    assert_exited_as_removed(&mut cluster, 4).await;
    cluster.spawn_unconfigured(4, &["--join"]);
    assert_eq!(
        cluster.wait_for_exit(4).await.code(),
        Some(5),
        "the node should contact the peers in its log and find that it was removed"
    );
    std::fs::remove_dir_all(cluster.directory().join("elsewhere-4/node-4")).unwrap();
    cluster.spawn_unconfigured(4, &["--join"]);
    wait_until_responsive(&cluster, 4).await;
    change_membership(&cluster, &cluster.membership_command("add", 4)).await;
    cluster.wait_until_stable().await;
    cluster.assert_replicas_converge(&[1, 4]).await;
}

/// Forwards connections to `target`. They close when the future is dropped.
async fn run_proxy(listener: TcpListener, target: SocketAddr) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((mut inbound, _)) = listener.accept().await else { continue };
        connections.spawn(async move {
            let mut outbound = TcpStream::connect(target).await?;
            tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_logs_its_move_its_pre_vote_and_the_loss_of_its_data() {
    let mut cluster = TestCluster::single("").await;
    let next_term = cluster.wait_for_status(1).await.term.0 + 1;
    let old_address = cluster.http_address(1);
    cluster.stop(1).await;
    cluster.reassign_ports();
    cluster.spawn(1);
    wait_for_log(&cluster, 1, &format!("moving from {old_address} to {}", cluster.http_address(1))).await;
    wait_for_log(&cluster, 1, &format!("requesting pre-votes for term {next_term}")).await;

    cluster.kill(1);
    cluster.wipe(1);
    // A finished `cloud-node join` leaves this record.
    let node = ConfiguredNode {
        id: NodeId(1),
        http: cluster.http_address(1).into(),
        peer: Some(cluster.peer_address(1).into()),
    };
    let joined =
        JoinedNode { stage: JoinStage::Done, has_one_address: Some(true), nodes: vec![node.clone()], preferred: node };
    joined.save(&SecretDirectory::open(&cluster.directory().join("data/cluster")).unwrap()).unwrap();
    cluster.spawn(1);
    wait_for_log(&cluster, 1, "its data is missing").await;
    wait_for_log(&cluster, 1, "`cloud-node join --replace 1`").await;
}

/// A running node with stale data is replaced by a new node at another address. It detects the replacement and exits.
#[tokio::test(flavor = "multi_thread")]
async fn running_node_with_stale_data_can_be_replaced() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let id = follower(&cluster).await;
    let data = restart_from_stale_copy(&mut cluster, id).await;
    let stale = wait_for("the node detects its stale data", async || cluster.status(id).await?.old_copy).await;
    assert!(stale.has < stale.had, "{stale:?}");
    wait_for("the node withdraws from elections", async || cluster.status(id).await?.is_outsider.then_some(())).await;

    // Invariant 22: a later leader could not detect the stale data, so the node must remember it.
    wait_for("the node marks its data", async || data.join("old-copy.toml").exists().then_some(())).await;
    for node in 1..=3 {
        cluster.kill(node);
    }
    cluster.spawn(id);
    assert!(cluster.wait_for_status(id).await.old_copy.is_some(), "the node forgot that its data is stale");
    for other in (1..=3).filter(|other| *other != id) {
        cluster.spawn(other);
    }
    wait_for("writes succeed again", async || (cluster.run_client("set after restart").await.0 == 0).then_some(()))
        .await;

    cluster.join(10 + id, id);
    wait_until_responsive(&cluster, 10 + id).await;
    change_membership(&cluster, &cluster.membership_command("replace", 10 + id)).await;
    assert_exited_as_removed(&mut cluster, id).await;
    cluster.wait_until_stable().await;
    cluster.assert_replicas_converge(&cluster.running()).await;
    wait_until_peers_are_the_running_nodes(&cluster).await;
}

mod slow {
    use super::*;

    /// A node that missed a start with `--bootstrap` is admitted by following the first command of each hint literally.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn hints_admit_a_node_that_missed_the_bootstrap() {
        let first_command = |text: &str| Some(text.split_once("hint: run `client ")?.1.split_once('`')?.0.to_owned());
        let mut cluster = TestCluster::configure(3, RELAXED_TIMINGS);
        cluster.spawn_with_args(1, &["--bootstrap"]);
        wait_for_log(&cluster, 1, "node 1: waiting for node 2 and node 3 to join").await;
        cluster.spawn(2);
        cluster.wait_until_stable().await;
        cluster.spawn(3);

        let command = wait_for("node 3 gives a hint", async || {
            cluster.log(3).lines().filter(|line| line.contains("ALARM")).find_map(first_command)
        })
        .await;
        let command =
            wait_for("that command gives a hint", async || first_command(&cluster.run_client(&command).await.1)).await;
        // Unlike the default ports, a test's peer port does not follow from its HTTP port.
        change_membership(&cluster, &format!("{command} --peer {}", cluster.peer_address(3))).await;
        cluster.wait_until_stable().await;
    }

    /// Invalid changes are rejected with a reason and have no effect. Every change request requires the admin token.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn invalid_membership_changes_are_rejected() {
        let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
        cluster.join(4, 4);
        wait_until_responsive(&cluster, 4).await;
        let initial_voters = voters(&cluster).await;
        let assert_rejected = async |cluster: &TestCluster, arguments: &str, code: i32, expected: &str| {
            let (actual_code, _, stderr) = cluster.run_client(arguments).await;
            assert_eq!(actual_code, code, "{arguments}: {stderr}");
            assert!(stderr.contains(expected), "{arguments}: {stderr}");
        };
        let (node_4_address, unused_address) = (cluster.http_address(4), "127.0.0.1:9");
        assert_rejected(&cluster, &format!("members replace 7 {node_4_address}"), 3, "there is no node 7").await;
        assert_rejected(&cluster, "members remove 7", 3, "there is no node 7").await;
        assert_rejected(&cluster, &cluster.membership_command("replace", 1), 1, "node 1 is already a member").await;
        assert_rejected(&cluster, &format!("members add 2 {node_4_address}"), 1, "node 2 is already a member").await;
        assert_rejected(&cluster, &format!("members add 4 {}", cluster.http_address(3)), 1, "conflicts with node 3")
            .await;
        let duplicate_peer_args = format!("members add 4 {node_4_address} --peer {}", cluster.peer_address(3));
        assert_rejected(&cluster, &duplicate_peer_args, 1, "conflicts with node 3").await;
        assert_rejected(
            &cluster,
            &format!("members add 4 {unused_address} --peer {unused_address}"),
            2,
            "cannot serve both clients and peers",
        )
        .await;
        assert_rejected(&cluster, &format!("members add 4 {unused_address}"), 1, "cannot reach node 4 of this cluster")
            .await;
        assert_rejected(&cluster, "members add 4 0.0.0.0:8004", 2, "not an address that other nodes can connect to")
            .await;
        // The process at this address is node 4, so it cannot be added as node 5.
        let wrong_id_args = format!("members add 5 {node_4_address} --peer {}", cluster.peer_address(4));
        assert_rejected(&cluster, &wrong_id_args, 1, "node 4").await;
        let missing_token_args =
            format!("members add 4 {node_4_address} --admin-token-file {}/none", quote(cluster.directory()));
        assert_rejected(&cluster, &missing_token_args, 3, "none").await;
        let post =
            testkit::http::client().post(cluster.url(1) + route::MEMBERS).header("content-type", "application/json");
        let unauthenticated = post.body("{\"change\":\"remove\",\"node\":2}").send().await.unwrap();
        assert_eq!(unauthenticated.status().as_u16(), 401);

        // With one of three nodes down, removing a live node or adding a fourth that is not running would lose the quorum.
        // Removing the dead node is allowed.
        cluster.kill(4);
        let dead = follower(&cluster).await;
        cluster.kill(dead);
        let leader = cluster.wait_until_stable().await.node.0;
        let live_follower = [1, 2, 3].into_iter().find(|id| ![dead, leader].contains(id)).unwrap();
        let expected = format!(
            "would break quorum: 1 of the 2 resulting voters are reachable, but 2 are required\nhint: start node {dead}"
        );
        wait_for("the dead node is detected", async || {
            let (code, _, stderr) = cluster.run_client(&format!("members remove {live_follower}")).await;
            assert_eq!(code, 1, "{stderr}");
            stderr.contains(&expected).then_some(())
        })
        .await;
        assert_eq!(voters(&cluster).await, initial_voters, "the membership should be unchanged");
        change_membership(&cluster, &format!("members remove {dead}")).await;
    }

    /// Invariant 38. The membership lists a node at a proxy, so the node keeps reporting a move to its own address.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn member_moves_only_once_its_old_address_stops_responding() {
        let cluster = TestCluster::start(2, RELAXED_TIMINGS).await;
        let id = follower(&cluster).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let old_address = listener.local_addr().unwrap();
        let new_address = cluster.peer_address(id);
        let proxy = tokio::spawn(run_proxy(listener, new_address));
        change_membership(&cluster, &format!("members replace {id} {} --peer {old_address}", cluster.http_address(id)))
            .await;
        let is_listed = async |address: SocketAddr| {
            let request = testkit::http::client().get(cluster.url(id) + route::MEMBERS);
            let response = request.bearer_auth(cluster.admin_token().secret()).send().await.unwrap();
            let list: MemberList = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
            list.members.iter().any(|member| member.peer_address == address.to_string())
        };

        // A declined move leaves no trace to wait for. The node checks its address every 200 ms.
        tokio::time::sleep(Duration::from_secs(2)).await;
        wait_for("the old address is listed", async || is_listed(old_address).await.then_some(())).await;
        proxy.abort();
        wait_for("the new address is listed", async || is_listed(new_address).await.then_some(())).await;
    }

    /// Of two concurrent changes, one succeeds. The other either runs after it or is rejected with a hint to retry.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn concurrent_membership_changes_are_serialized() {
        let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
        for id in [4, 5] {
            cluster.join(id, id);
            wait_until_responsive(&cluster, id).await;
        }
        let changes = [cluster.membership_command("add", 4), cluster.membership_command("add", 5)];
        let (first, second) = tokio::join!(cluster.run_client(&changes[0]), cluster.run_client(&changes[1]));
        for (code, _, stderr) in [&first, &second] {
            assert!(*code == 0 || stderr.contains("another membership change is in progress"), "{stderr}");
        }
        assert!([first.0, second.0].contains(&0));
        for (id, (code, ..)) in [4, 5].into_iter().zip([first, second]) {
            if code != 0 {
                change_membership(&cluster, &cluster.membership_command("add", id)).await;
            }
        }
        assert_eq!(voters(&cluster).await.len(), 5);
        cluster.wait_until_stable().await;
    }
}
