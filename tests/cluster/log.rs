//! Tests of `client log` and `cloud-node log`, which print the entries of the replicated log.

use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;
use testkit::{PATIENT, TestCluster, picture, wait_for};

/// Returns the rows of `client log -o json` whose description contains `part`.
async fn rows(cluster: &TestCluster, part: &str) -> Vec<Value> {
    let (code, out, error) = cluster.client("log -o json --last 100").await;
    assert_eq!(code, 0, "{error}");
    let table: Value = serde_json::from_str(&out).unwrap();
    let rows = table["entries"].as_array().unwrap().iter();
    rows.filter(|row| row["does"].as_str().unwrap().contains(part)).cloned().collect()
}

fn of_directory(cluster: &TestCluster, id: u16) -> String {
    let directory = cluster.directory().join(format!("data/node-{id}"));
    let output = Command::new(env!("CARGO_BIN_EXE_cloud-node")).arg("log").arg(directory).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// A partitioned leader holds an uncommitted entry. The log shows it on that node until the partition heals.
#[tokio::test(flavor = "multi_thread")]
async fn an_entry_without_a_majority_is_seen_and_goes_when_the_links_are_healed() {
    let cluster = TestCluster::start(3, PATIENT).await;
    let leader = cluster.settled().await;
    let others: Vec<String> = (1..=3).filter(|id| *id != leader.node.0).map(|id| id.to_string()).collect();
    cluster.done("set color blue").await;
    cluster.done(&format!("partition {}/{}", leader.node, others.join(","))).await;
    let (code, _, _) = cluster.client(&format!("set color lost --node {} --timeout 1s", leader.node)).await;
    assert_ne!(code, 0, "no majority can confirm it");
    cluster.done(&format!("set color green --node {}", others[0])).await;

    let lost = rows(&cluster, "lost").await;
    assert_eq!(lost.len(), 1, "{lost:?}");
    assert_eq!(lost[0]["nodes"][leader.node.to_string()], "written");
    assert_eq!(lost[0]["nodes"][&others[0]], "missing");
    assert!(of_directory(&cluster, leader.node.0).contains("set color = lost"));

    cluster.done("heal").await;
    wait_for("the entry is gone", async || rows(&cluster, "lost").await.is_empty().then_some(())).await;
    let agreed = wait_for("all have the other one", async || {
        let green = rows(&cluster, "set color = green").await;
        green[0]["nodes"].as_object()?.values().all(|held| held == "committed").then(|| green[0].clone())
    })
    .await;
    assert_eq!(agreed["nodes"].as_object().unwrap().len(), 3);
}

/// The log output does not reveal user or image names. Reading a running node's files does not modify them.
#[tokio::test(flavor = "multi_thread")]
async fn people_and_pictures_stay_hidden_and_files_stay_as_they_are() {
    let cluster = TestCluster::single("").await;
    let directory = cluster.directory();
    let (image, locked) = (directory.join("holiday.png"), directory.join("locked.png"));
    std::fs::write(&image, picture(1)).unwrap();
    let keys = directory.join("keys");
    for command in [
        format!("register alice --keys {}", keys.display()),
        format!("register bob --keys {}", keys.display()),
        format!(
            "encrypt {} --user alice --to bob=3 -o {} --keys {}",
            image.display(),
            locked.display(),
            keys.display()
        ),
        format!(
            "view {} --user bob -o {} --keys {}",
            locked.display(),
            directory.join("seen.png").display(),
            keys.display()
        ),
    ] {
        cluster.done(&command).await;
    }
    cluster.signal(1, Signal::STOP);
    let log = directory.join("data/node-1/raft/log");
    let files = || {
        let mut files: Vec<_> = std::fs::read_dir(&log).unwrap().map(|file| file.unwrap().path()).collect();
        files.sort();
        files.into_iter().map(|path| std::fs::read(path).unwrap()).collect::<Vec<_>>()
    };
    let before = files();
    let text = of_directory(&cluster, 1);
    assert!(before == files(), "reading has changed the log");
    cluster.signal(1, Signal::CONT);
    assert!(text.contains("a user registers") && text.contains("a locked picture is opened"), "{text}");
    let (_, shown, _) = cluster.client("log --all --last 1000").await;
    for secret in ["alice", "bob", "holiday"] {
        assert!(!text.contains(secret) && !shown.contains(secret), "{secret} is in the log:\n{text}\n{shown}");
    }
}
