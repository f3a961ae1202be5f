//! Disaster recovery after losing a majority of disks: from a backup, or from the one surviving disk.

use std::fs;

use image_cloud_base::config::secrets;
use image_cloud_base::platform::fs::path_mode;
use image_cloud_protocol::backup;
use image_cloud_protocol::id::NodeId;
use testkit::program::{Program, quote};
use testkit::users::{TestUser, read_header};
use testkit::{RELAXED_TIMINGS, TestCluster, test_png, wait_for};

/// Runs `cloud-node` for this cluster and returns its exit code, stdout and stderr.
fn cloud_node(cluster: &TestCluster, arguments: &str) -> (i32, String, String) {
    Program::new("cloud-node", cluster.directory()).words(arguments).words("--config cluster.toml").run().into_parts()
}

#[track_caller]
fn assert_fails(cluster: &TestCluster, arguments: &str, code: i32, expected: &str) {
    let (actual_code, _, stderr) = cloud_node(cluster, arguments);
    assert!(actual_code == code && stderr.contains(expected), "{arguments}: {actual_code}: {stderr}");
}

/// A backup and the cluster keys are enough to restore the state as of the backup.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_restored_from_backup() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let root = cluster.directory();
    let (alice, bob) = (TestUser::register(&cluster, "alice", 1).await, TestUser::register(&cluster, "bob", 2).await);
    let original = test_png(1);
    let sealed = alice.seal(&cluster.url(1), &original, "&to=bob%3D3").await.unwrap();
    assert_eq!(bob.view(&cluster, &sealed).await.unwrap(), original);
    cluster.run_client_ok("set color blue").await;

    let backup_path = root.join("saved.icb");
    let backup_args = format!("backup {} --ledger-only", quote(&backup_path));
    let (code, _, stderr) = cluster.run_client(&backup_args).await;
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("2 users, 1 image with tracked views, 1 key"), "{stderr}");
    assert_eq!(path_mode(&backup_path).unwrap(), 0o600);
    let (code, _, stderr) = cluster.run_client(&backup_args).await;
    assert!(code == 1 && stderr.contains("--force"), "{stderr}");
    let (_, stdout, _) = cluster.run_client(&format!("{backup_args} --force -o json")).await;
    let summary: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        (&summary["cluster"], &summary["bytes"]),
        (&alice.cluster.to_string().into(), &backup_path.metadata().unwrap().len().into())
    );
    let piped = cluster.client_command("backup - --ledger-only").output_async().await;
    assert_eq!(backup::read(&piped.stdout).unwrap().0.cluster, alice.cluster);
    // The restore rolls back these later changes.
    bob.view(&cluster, &sealed).await.unwrap();
    cluster.run_client_ok("set color red").await;

    // Unsafe restores are rejected and have no effect.
    let restore_args = "restore saved.icb 1 --data empty --secrets data/cluster";
    assert_fails(&cluster, restore_args, 1, &format!("node 2 is running at {}", cluster.url(2)));
    (1..=3).for_each(|id| cluster.kill(id));
    assert_fails(&cluster, "restore saved.icb 1", 2, "`cloud-node reset 1`");
    fs::rename(root.join("data"), root.join("old")).unwrap();
    assert_fails(&cluster, "restore saved.icb 1", 2, "data/cluster is missing cluster key");
    secrets::load_or_create(&root.join("foreign"), NodeId(1)).unwrap();
    assert_fails(&cluster, "restore saved.icb 1 --secrets foreign", 2, "foreign is missing cluster key");
    let intact = fs::read(&backup_path).unwrap();
    let mut corrupted = intact.clone();
    corrupted[intact.len() / 2] ^= 1;
    let mut newer_format = intact.clone();
    newer_format[7] = 9;
    for (bytes, code, expected) in [
        (&corrupted[..], 6, "corrupt"),
        (&intact[..intact.len() - 1], 6, "truncated"),
        (&newer_format, 2, "format version 9"),
        (b"", 2, "not a backup"),
    ] {
        fs::write(root.join("wrong.icb"), bytes).unwrap();
        assert_fails(&cluster, "restore wrong.icb 1 --secrets old/cluster", code, expected);
    }
    assert!(!root.join("data").exists() && !root.join("empty").exists());

    fs::create_dir(root.join("secrets")).unwrap();
    fs::copy(root.join("old/cluster/cluster.key"), root.join("secrets/cluster.key")).unwrap();
    let (code, stdout, stderr) = cloud_node(&cluster, "restore saved.icb 1 --secrets secrets");
    assert_eq!(code, 0, "{stderr}");
    assert!(stdout.contains("spent views and revoked permissions are restored"), "{stdout}");
    assert!(stdout.contains(&format!("client members add 2 {}", cluster.http_address(2))), "{stdout}");
    // Restoring a second node would create a second cluster.
    let expected = "this machine has data for node 1 that is at least as recent as the backup";
    assert_fails(&cluster, "restore saved.icb 2", 1, expected);
    cluster.spawn(1);
    cluster.wait_until_stable().await;
    assert_eq!(cluster.run_client("get color").await.1.trim(), "blue");
    assert_eq!(bob.query_rights(&cluster, &read_header(&sealed)).await.unwrap().right.unwrap().left, 2);
    assert_eq!(bob.view(&cluster, &sealed).await.unwrap(), original);

    // A node started from an old disk detects that it is no longer a member.
    fs::rename(root.join("old/node-3"), root.join("data/node-3")).unwrap();
    cluster.spawn(3);
    assert_eq!(cluster.wait_for_exit(3).await.code(), Some(5), "{}", cluster.log(3));
    cluster.spawn_with_args(2, &["--join"]);
    cluster.wait_for_status(2).await;
    cluster.run_client_ok(&cluster.membership_command("add", 2)).await;
    cluster.wait_until_stable().await;
    cluster.run_client_ok("set color green").await;
    cluster.assert_replicas_converge(&[1, 2]).await;
}

/// Two of three disks are lost. The survivor has every write that was committed while only two nodes were running, even
/// those it did not know were committed.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_rescued_from_surviving_disk() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let alice = TestUser::register(&cluster, "alice", 1).await;
    let sealed = alice.seal(&cluster.url(1), &test_png(1), "").await.unwrap();
    let leader = cluster.wait_until_stable().await.node.0;
    let [survivor, dead] = *(1..=3).filter(|id| *id != leader).collect::<Vec<u16>>() else {
        panic!("expected two followers")
    };
    cluster.kill(dead);
    for index in 0..20 {
        cluster.run_client_ok(&format!("set key-{index} {index}")).await;
    }
    assert_fails(&cluster, &format!("rescue {survivor} --yes"), 1, "in use");
    cluster.kill(survivor);
    assert_fails(&cluster, &format!("rescue {survivor} --yes"), 1, &format!("node {leader} is running at"));
    cluster.kill(leader);
    let expected = format!("forms a majority with node {survivor}\nhint: run `cloud-node up`");
    assert_fails(&cluster, &format!("rescue {survivor} --yes"), 1, &expected);
    cluster.wipe(leader);
    cluster.wipe(dead);
    // A node with an empty disk does not belong to another cluster, so it does not block the rescue.
    cluster.spawn(dead);
    cluster.wait_for_status(dead).await;

    assert_fails(&cluster, &format!("rescue {survivor}"), 2, "hint: add --yes to confirm");
    assert_fails(&cluster, &format!("rescue {leader} --yes"), 2, "does not exist");
    let (code, stdout, stderr) = cloud_node(&cluster, &format!("rescue {survivor} --yes"));
    assert_eq!(code, 0, "{stderr}");
    let old_data_dir = stdout.split_whitespace().find(|word| word.contains(".old-")).unwrap();
    assert!(cluster.directory().join(old_data_dir).join("raft").exists(), "{stdout}");

    cluster.spawn(survivor);
    wait_for("the rescued node is coordinator", async || cluster.status(survivor).await?.coordinator).await;
    let (_, keys, _) = cluster.run_client("list key-").await;
    assert_eq!((0..20).filter(|index| keys.contains(&format!("key-{index} "))).count(), 20, "{keys}");
    assert_eq!(alice.view(&cluster, &sealed).await.unwrap(), test_png(1));
    cluster.run_client_ok(&cluster.membership_command("add", dead)).await;
    cluster.wait_until_stable().await;
    cluster.assert_replicas_converge(&[survivor, dead]).await;
}
