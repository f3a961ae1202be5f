//! A replaced admin token and a retired key end on every member. The core `secret_sync` tests the rules.

use std::path::PathBuf;

use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, AdminToken, CLUSTER_KEY_FILE, key_ring, read_cluster_keys};
use image_cloud_protocol::id::KeyId;
use image_cloud_protocol::membership::route;
use testkit::files::copy_dir;
use testkit::{RELAXED_TIMINGS, TestCluster, http, wait_for};

fn secrets_of(cluster: &TestCluster, id: u16) -> PathBuf {
    cluster.directory().join(format!("secrets/node-{id}"))
}

fn token_of(cluster: &TestCluster, id: u16) -> AdminToken {
    AdminToken::read(&secrets_of(cluster, id).join(ADMIN_TOKEN_FILE)).unwrap()
}

fn spawn(cluster: &mut TestCluster, id: u16) {
    cluster.spawn_with_args(id, &["--secrets", secrets_of(cluster, id).to_str().unwrap()]);
}

/// Starts nodes with one bundle each, and waits until they follow each other.
async fn start(nodes: u16) -> TestCluster {
    let mut cluster = TestCluster::configure(nodes, RELAXED_TIMINGS);
    cluster.command("cloud-node init").arg("--out").arg(cluster.directory().join("secrets")).run().expect_success();
    for id in 1..=nodes {
        spawn(&mut cluster, id);
    }
    for id in 1..=nodes {
        let records = cluster.directory().join(format!("data/node-{id}/secrets"));
        let has_records =
            || ["admin-token.json", "local-retirements.json"].iter().all(|name| records.join(name).exists());
        wait_for("the node follows its peers", async || has_records().then_some(())).await;
    }
    cluster
}

/// Returns whether the node accepts the token, or `None` if it does not respond.
async fn accepts(cluster: &TestCluster, id: u16, token: &AdminToken) -> Option<bool> {
    // The token is checked before the missing body is noticed.
    let request = http::client().post(cluster.url(id) + route::MEMBERS).bearer_auth(token.secret());
    Some(request.send().await.ok()?.status() != 403)
}

async fn wait_until_accepted(cluster: &TestCluster, id: u16, token: &AdminToken) {
    wait_for("the node accepts the token", async || accepts(cluster, id, token).await?.then_some(())).await;
}

async fn wait_until_retired(cluster: &TestCluster, id: u16, key: KeyId) {
    let path = secrets_of(cluster, id).join(CLUSTER_KEY_FILE);
    wait_for("the key is retired", async || read_cluster_keys(&path).ok()?.retired.contains(&key).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_was_down_follows_the_new_token_and_the_retirement() {
    let mut cluster = start(2).await;
    cluster.kill(2);
    let secrets = secrets_of(&cluster, 1);
    let old_token = token_of(&cluster, 1);
    let old_key = read_cluster_keys(&secrets.join(CLUSTER_KEY_FILE)).unwrap().current.id();
    AdminToken::renew(&secrets).unwrap();
    key_ring::rotate(&secrets).unwrap();
    key_ring::retire(&secrets, old_key).unwrap();

    spawn(&mut cluster, 2);
    wait_until_accepted(&cluster, 2, &token_of(&cluster, 1)).await;
    assert_eq!(accepts(&cluster, 2, &old_token).await, Some(false));
    wait_until_retired(&cluster, 2, old_key).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn rescued_cluster_keeps_the_supplied_token_when_a_newer_directory_joins() {
        let mut cluster = start(2).await;
        let supplied_token = token_of(&cluster, 1);
        let secrets = secrets_of(&cluster, 1);
        let copy = cluster.directory().join("copy");
        copy_dir(&secrets, &copy);
        AdminToken::renew(&secrets_of(&cluster, 2)).unwrap();
        let lost_token = token_of(&cluster, 2);
        wait_until_accepted(&cluster, 1, &lost_token).await;
        cluster.kill(1);
        cluster.kill(2);
        cluster.wipe(2);
        std::fs::remove_dir_all(&secrets).unwrap();
        copy_dir(&copy, &secrets);
        cluster.command("cloud-node rescue 1 --yes").arg("--secrets").arg(&secrets).run().expect_success();

        spawn(&mut cluster, 1);
        cluster.spawn_with_args(2, &["--join", "--secrets", secrets_of(&cluster, 2).to_str().unwrap()]);
        wait_until_accepted(&cluster, 1, &supplied_token).await;
        wait_until_accepted(&cluster, 2, &lost_token).await;
        let add = cluster.client_command(&cluster.membership_command("add", 2));
        add.arg("--admin-token-file").arg(copy.join(ADMIN_TOKEN_FILE)).run().expect_success();
        wait_until_accepted(&cluster, 2, &supplied_token).await;
        assert_eq!(accepts(&cluster, 1, &lost_token).await, Some(false));
    }
}
