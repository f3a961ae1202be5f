//! Disaster recovery after losing a majority of disks: from a backup, or from the one surviving disk.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use image_cloud_base::config::secrets;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::backup;
use testkit::users::{Person, header_of};
use testkit::{PATIENT, TestCluster, picture, wait_for};

/// Runs `cloud-node` for this cluster and returns its exit code, stdout and stderr.
fn cloud_node(cluster: &TestCluster, arguments: &str) -> (i32, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cloud-node"));
    command.current_dir(cluster.directory()).args(arguments.split_whitespace()).args(["--config", "cluster.toml"]);
    let output = command.stdin(Stdio::null()).env_remove("RUST_LOG").output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

#[track_caller]
fn refused(cluster: &TestCluster, arguments: &str, code: i32, words: &str) {
    let (found, _, stderr) = cloud_node(cluster, arguments);
    assert!(found == code && stderr.contains(words), "{arguments}: {found}: {stderr}");
}

/// A backup and the cluster keys are enough to restore the state as of the backup.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_comes_back_from_its_backup() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let here = cluster.directory();
    let (alice, bob) = (Person::register(&cluster, "alice", 1).await, Person::register(&cluster, "bob", 2).await);
    let original = picture(1);
    let sealed = alice.seal(&cluster.url(1), &original, "&to=bob%3D3").await.unwrap();
    assert_eq!(bob.view(&cluster, &sealed).await.unwrap(), original);
    cluster.done("set color blue").await;

    let saved = here.join("saved.icb");
    let backup = format!("backup {}", saved.display());
    let (code, _, stderr) = cluster.client(&backup).await;
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("2 users, 1 picture with counted views, 1 key"), "{stderr}");
    assert_eq!(fs::metadata(&saved).unwrap().permissions().mode() & 0o777, 0o600);
    let (code, _, stderr) = cluster.client(&backup).await;
    assert!(code == 1 && stderr.contains("--force"), "{stderr}");
    let (_, said, _) = cluster.client(&format!("{backup} --force -o json")).await;
    let said: serde_json::Value = serde_json::from_str(&said).unwrap();
    assert_eq!(
        (&said["cluster"], &said["bytes"]),
        (&alice.cluster.to_string().into(), &saved.metadata().unwrap().len().into())
    );
    let piped = cluster.client_command("backup -").output().await.unwrap();
    assert_eq!(backup::read(&piped.stdout).unwrap().0.cluster, alice.cluster);
    // The restore rolls back these later changes.
    bob.view(&cluster, &sealed).await.unwrap();
    cluster.done("set color red").await;

    // Unsafe restores are rejected and have no effect.
    let elsewhere = "restore saved.icb 1 --data empty --secrets data/cluster";
    refused(&cluster, elsewhere, 1, &format!("node 2 answers at {}", cluster.url(2)));
    (1..=3).for_each(|id| cluster.kill(id));
    refused(&cluster, "restore saved.icb 1", 2, "`cloud-node reset 1`");
    fs::rename(here.join("data"), here.join("old")).unwrap();
    refused(&cluster, "restore saved.icb 1", 2, "data/cluster lacks the cluster key");
    secrets::of_one_machine(&here.join("foreign"), NodeId(1)).unwrap();
    refused(&cluster, "restore saved.icb 1 --secrets foreign", 2, "foreign lacks the cluster key");
    let whole = fs::read(&saved).unwrap();
    let mut damaged = whole.clone();
    damaged[whole.len() / 2] ^= 1;
    let mut later = whole.clone();
    later[7] += 1;
    for (bytes, code, words) in [
        (&damaged[..], 6, "damaged"),
        (&whole[..whole.len() - 1], 6, "cut off"),
        (&later, 2, "form 2"),
        (b"", 2, "not a backup"),
    ] {
        fs::write(here.join("wrong.icb"), bytes).unwrap();
        refused(&cluster, "restore wrong.icb 1 --secrets old/cluster", code, words);
    }
    assert!(!here.join("data").exists() && !here.join("empty").exists());

    fs::create_dir(here.join("kept")).unwrap();
    fs::copy(here.join("old/cluster/cluster.key"), here.join("kept/cluster.key")).unwrap();
    let (code, said, stderr) = cloud_node(&cluster, "restore saved.icb 1 --secrets kept");
    assert_eq!(code, 0, "{stderr}");
    assert!(said.contains("views that were spent since are there again"), "{said}");
    assert!(said.contains(&format!("client members add 2 {}", cluster.http_address(2))), "{said}");
    // Restoring a second node would create a second cluster.
    refused(&cluster, "restore saved.icb 2", 1, "not older than the backup, that of node 1");
    cluster.spawn(1);
    cluster.settled().await;
    assert_eq!(cluster.client("get color").await.1.trim(), "blue");
    assert_eq!(bob.look(&cluster, &header_of(&sealed)).await.unwrap().right.unwrap().left, 2);
    assert_eq!(bob.view(&cluster, &sealed).await.unwrap(), original);

    // A node started from an old disk detects that it is no longer a member.
    fs::rename(here.join("old/node-3"), here.join("data/node-3")).unwrap();
    cluster.spawn(3);
    assert_eq!(cluster.ended(3).await.code(), Some(5), "{}", cluster.log(3));
    cluster.spawn_with(2, &["--join"]);
    cluster.status_of(2).await;
    cluster.done(&cluster.change("add", 2)).await;
    cluster.settled().await;
    cluster.done("set color green").await;
    cluster.replicas_are_equal(&[1, 2]).await;
}

/// Two of three disks are lost. The survivor has every write that was committed while only two nodes were running, even
/// those it did not know were committed.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_goes_on_from_the_disk_that_is_left() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let alice = Person::register(&cluster, "alice", 1).await;
    let sealed = alice.seal(&cluster.url(1), &picture(1), "").await.unwrap();
    let leader = cluster.settled().await.node.0;
    let [left, dead] = *(1..=3).filter(|id| *id != leader).collect::<Vec<u16>>() else { panic!("three nodes") };
    cluster.kill(dead);
    for number in 0..20 {
        cluster.done(&format!("set key-{number} {number}")).await;
    }
    refused(&cluster, &format!("rescue {left} --yes"), 1, "in use");
    cluster.kill(left);
    refused(&cluster, &format!("rescue {left} --yes"), 1, &format!("node {leader} answers at"));
    cluster.kill(leader);
    refused(&cluster, &format!("rescue {left} --yes"), 1, "it is a majority: `cloud-node up` starts them");
    cluster.wipe(leader);
    cluster.wipe(dead);
    // A node with an empty disk does not belong to another cluster, so it does not block the rescue.
    cluster.spawn(dead);
    cluster.status_of(dead).await;

    refused(&cluster, &format!("rescue {left}"), 2, "to do so, add --yes");
    refused(&cluster, &format!("rescue {leader} --yes"), 2, "there is no");
    let (code, said, stderr) = cloud_node(&cluster, &format!("rescue {left} --yes"));
    assert_eq!(code, 0, "{stderr}");
    let kept = said.split_whitespace().find(|word| word.contains(".old-")).unwrap();
    assert!(cluster.directory().join(kept).join("raft").exists(), "{said}");

    cluster.spawn(left);
    wait_for("it leads alone", async || cluster.status(left).await?.coordinator).await;
    let (_, keys, _) = cluster.client("list key-").await;
    assert_eq!((0..20).filter(|number| keys.contains(&format!("key-{number} "))).count(), 20, "{keys}");
    assert_eq!(alice.view(&cluster, &sealed).await.unwrap(), picture(1));
    cluster.done(&cluster.change("add", dead)).await;
    cluster.settled().await;
    cluster.replicas_are_equal(&[left, dead]).await;
}
