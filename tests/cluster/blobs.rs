//! Blob storage tests: recipients can fetch shared images while the owner is offline, and no one else can read them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use testkit::share_link::{Opened, left};
use testkit::{Story, TestCluster, picture, wait_for};

fn kept(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_file() && path.extension().is_none()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn bob_gets_the_pictures_while_alice_is_away() {
    let story = Story::on_nodes(3, &["alice", "bob", "carol"], "").await;
    fs::write(story.path("hill.png"), picture(8)).unwrap();
    let said = story.done("share @photo.png @hill.png --to bob=2,carol=1 --user alice").await;
    assert!(said.contains("the cluster keeps them"), "{said}");
    let directory = story.cluster.directory().join("data/kept");
    assert_eq!(kept(&directory).len(), 2, "one file for all readers");

    let inbox = story.done("inbox --user bob").await;
    assert_eq!(inbox.matches("2 views; the cluster has it").count(), 2, "{inbox}");
    story.done("keys rotate --user bob").await;
    story.done("fetch all --user bob -o @bob/").await;
    for name in ["locked_photo.png", "locked_hill.png"] {
        assert!(story.read(&format!("bob/{name}")) == story.read(name), "{name}");
    }
    assert_eq!(fs::read_dir(story.path("bob")).unwrap().count(), 2, "nothing half done stays");
    story.done("view @bob/locked_hill.png --user bob -o @hill.jpg").await;
    assert!(story.read("hill.jpg") == picture(8));

    // A duplicate of the same image is skipped and does not spend a view.
    fs::copy(story.path("bob/locked_photo.png"), story.path("bob/copy.png")).unwrap();
    let said = story.done("view @bob/locked_photo.png @bob/copy.png --user bob -o @both/").await;
    assert!(said.contains("passed over") && fs::read_dir(story.path("both")).unwrap().count() == 1, "{said}");

    // A stolen disk, even with the cluster key on it, does not reveal the images.
    let key = story.cluster.directory().join("data/cluster/cluster.key");
    for file in kept(&directory) {
        let (file, key) = (file.display().to_string(), key.display());
        let (code, _, said) = story.client(&format!("decrypt {file} --cluster-key {key} -o @stolen.png")).await;
        assert!(code != 0 && !story.path("stolen.png").exists(), "{said}");
    }

    // Sharing is idempotent.
    story.done("share @photo.png --to bob=2 --user alice").await;
    assert_eq!(kept(&directory).len(), 2);

    // Non-recipients cannot fetch the blob, and neither can Bob once the offer is withdrawn.
    let number = |inbox: &str, name: &str| {
        let line = inbox.lines().find(|line| line.contains(name)).unwrap().to_owned();
        line.split_whitespace().next().unwrap().to_owned()
    };
    let photo = number(&story.done("inbox --user bob --all").await, "photo.png");
    story.ends(3, &format!("fetch {photo} --user carol -o @carol/")).await;
    story.done(&format!("withdraw {photo} --user alice")).await;
    let said = story.ends(3, &format!("fetch {photo} --user bob -o @again/")).await;
    assert!(said.contains("alice has withdrawn it"), "{said}");

    // With the blobs corrupted and Alice offline, the error suggests a next step.
    for file in kept(&directory) {
        let mut content = fs::read(&file).unwrap();
        content[100] ^= 1;
        fs::write(&file, content).unwrap();
    }
    let said = story.ends(4, "fetch all --user carol -o @carol/").await;
    assert!(said.contains("alice is away") && said.contains("run this again later"), "{said}");
    assert_eq!(fs::read_dir(story.path("carol")).unwrap().count(), 0, "nothing half done stays");
    assert!(kept(&directory).is_empty(), "damaged copies are deleted");
    story.done("share @photo.png @hill.png --to carol=1 --user alice").await;
    story.done("fetch all --user carol -o @carol/").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_stop_pictures_with_one_sentence() {
    let story = Story::begin_with(&["alice", "bob"], "[limits]\nkept_user_mib = 1\nkept_free_mib = 0\n").await;
    let many: Vec<String> = (1..=9).map(|number| format!("{number}.png")).collect();
    for (name, number) in many.iter().zip(1..) {
        fs::write(story.path(name), picture(number)).unwrap();
    }
    let size = |story: &Story| story.read("locked_1.png").len();
    story.done("share @1.png --to bob=1 --user alice").await;
    let fit = (1 << 20) / size(&story);
    if fit < many.len() {
        let all: Vec<String> = many.iter().map(|name| format!("@{name}")).collect();
        let said = story.ends(1, &format!("share {} --to bob=1 --user alice", all.join(" "))).await;
        assert!(said.contains("client withdraw") && said.contains("--no-keep"), "{said}");
    }
    let full = Story::begin_with(&["alice", "bob"], "[limits]\nkept_free_mib = 1048576\n").await;
    let said = full.ends(1, "share @photo.png --to bob=1 --user alice").await;
    assert!(said.contains("make room there") && said.contains("it is locked, but not offered"), "{said}");
    assert!(full.done("inbox --user bob").await.contains("nothing waits"));
    full.cluster.done("set a b").await;
    full.done("share @photo.png --to bob=1 --user alice --no-keep").await;
    assert!(full.done("inbox --user bob").await.contains("alice is away"));
}

/// Node 4 uses a separate data directory.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_the_pictures_that_it_lacks() {
    let mut story = Story::on_nodes(3, &["alice", "bob"], "").await;
    story.cluster.join(4, 4);
    let admit = story.cluster.change("add", 4);
    wait_for("node 4 is a member", async || (story.cluster.client(&admit).await.0 == 0).then_some(())).await;
    story.done("share @photo.png --to bob=1 --user alice").await;
    let directory = story.cluster.directory().join("elsewhere-4/kept");
    let file = wait_for("node 4 has the picture", async || kept(&directory).pop()).await;
    story.cluster.stop(4).await;
    fs::remove_file(&file).unwrap();
    story.cluster.spawn_elsewhere(4, &[]);
    wait_for("node 4 has it again", async || file.exists().then_some(())).await;
    // Node 4 also fetches a rotated cluster key automatically.
    let mut rotate = Command::new(&story.cluster.program);
    let rotated = rotate.args(["key", "rotate", "--config", "cluster.toml"]).current_dir(story.cluster.directory());
    assert!(rotated.output().unwrap().status.success());
    let key = |data: &str| fs::read(story.cluster.directory().join(data).join("cluster/cluster.key")).unwrap();
    wait_for("node 4 has the new key", async || (key("elsewhere-4") == key("data")).then_some(())).await;
    fs::remove_dir_all(story.cluster.directory().join("data/kept")).unwrap();
    story.done("fetch all --user bob -o @bob/").await;
    assert!(story.read("bob/locked_photo.png") == story.read("locked_photo.png"));
}

/// Backdates the blobs so that the upload grace period no longer protects them.
fn backdate(directory: &Path) {
    kept(directory).iter().for_each(|blob| fs::File::open(blob).unwrap().set_modified(UNIX_EPOCH).unwrap());
}

/// Restores the stopped node from a backup and starts it.
async fn restore(story: &mut Story, backup: &str) {
    story.cluster.wipe(1);
    let mut command = Command::new(&story.cluster.program);
    command.arg("restore").arg(story.path(backup)).args(["1", "--config", "cluster.toml"]);
    let output = command.current_dir(story.cluster.directory()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    story.cluster.spawn(1);
    story.cluster.settled().await;
}

async fn wait_for_log(story: &Story, text: &str) {
    wait_for(text, async || story.cluster.log(1).contains(text).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_new_cluster_nor_an_older_backup_deletes_blobs() {
    let mut story = Story::begin(&["alice", "bob"]).await;
    let directory = story.cluster.directory().join("data/kept");
    story.cluster.done(&format!("backup {}", story.path("older.icb").display())).await;
    story.done("share @photo.png --to bob=1 --user alice").await;
    story.cluster.done(&format!("backup {}", story.path("newer.icb").display())).await;
    story.cluster.stop(1).await;
    backdate(&directory);

    story.cluster.wipe(1);
    story.cluster.spawn(1);
    story.cluster.settled().await;
    for command in ["register carol", "share @photo.png --link Grandma --user carol"] {
        story.done(command).await;
    }
    wait_for_log(&story, "belongs to another cluster").await;
    story.cluster.stop(1).await;
    assert_eq!(kept(&directory).len(), 1, "the new cluster neither adds nor removes blobs here");

    restore(&mut story, "older.icb").await;
    wait_for_log(&story, "moved 1 unreferenced blob").await;
    story.cluster.stop(1).await;
    assert_eq!((kept(&directory).len(), kept(&directory.join("quarantine")).len()), (0, 1));

    restore(&mut story, "newer.icb").await;
    story.done("fetch all --user bob -o @bob/").await;
    assert!(story.read("bob/locked_photo.png") == story.read("locked_photo.png"));
}

#[tokio::test(flavor = "multi_thread")]
async fn withdrawn_blobs_are_deleted_at_the_next_collection_and_logged() {
    let mut story = Story::begin(&["alice", "bob"]).await;
    let directory = story.cluster.directory().join("data/kept");
    story.done("share @photo.png --to bob=1 --user alice").await;
    let still_shared = kept(&directory);
    fs::write(story.path("oops.png"), picture(9)).unwrap();
    story.done("share @oops.png --to bob=1 --link Grandma --user alice").await;
    assert_eq!(kept(&directory).len(), 4, "two offers, and a link with its list");
    story.done("withdraw 2 3 --user alice").await;

    // A node collects garbage shortly after it starts.
    story.cluster.stop(1).await;
    story.cluster.spawn(1);
    let deletions = || story.cluster.log(1).matches("(withdrawn)").count();
    wait_for("three deletions are logged", async || (deletions() == 3).then_some(())).await;
    assert_eq!(kept(&directory), still_shared);
    assert!(!directory.join("quarantine").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn album_edits_after_a_restore_expose_no_image() {
    let mut story = Story::begin(&["alice"]).await;
    for (name, seed) in [("private.png", 1), ("plumbing.png", 2), ("later.png", 3)] {
        fs::write(story.path(name), picture(seed)).unwrap();
    }
    let open_images = async |story: &Story, url: &str| {
        left(&Opened::new(story, url).look().await.unwrap()).into_iter().filter(|views| *views > 0).count()
    };
    let trip = story.client("album Trip @photo.png @private.png --link Grandma=3 --user alice").await.1;
    story.cluster.done(&format!("backup {}", story.path("backup.icb").display())).await;
    story.done("album Trip --remove private.png --user alice").await;
    story.done("album Family @private.png --link Mum=1 --user alice").await;
    story.cluster.stop(1).await;
    restore(&mut story, "backup.icb").await;

    // The restored cluster reuses the number of Mum's share link for the next one.
    let plumber = story.client("share @plumbing.png --link Plumber=9 --user alice").await.1;
    story.done("album Family @later.png --user alice").await;
    let list = Opened::new(&story, &plumber).list().await.to_string();
    assert!(list.contains("plumbing") && !list.contains("later"), "{list}");

    assert_eq!(open_images(&story, &trip).await, 2, "the restore undid the removal");
    story.done("album Trip --link Grandma=5 --user alice").await;
    assert_eq!(open_images(&story, &trip).await, 1, "the next edit repeats it");
}

/// Until the upgrade is finalized, new blobs are stored where release 0.2.0 expects them. They must not cause the
/// cluster to adopt the directory.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_at_level_8_does_not_adopt_a_directory_through_its_own_uploads() {
    let mut cluster = TestCluster::configure(1, "");
    let directory = cluster.directory().join("data/kept");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("ab".repeat(32)), "a blob of another cluster").unwrap();
    backdate(&directory);
    let foreign = kept(&directory);
    let level_8 = [("CLOUD_NEWEST", "8".into())];
    cluster.spawn_in(1, &level_8);
    let mut story = Story::with_cluster(cluster, &["alice", "bob"]).await;
    story.done("share @photo.png --to bob=1 --user alice").await;
    assert_eq!(kept(&directory).len(), 2);
    story.done("withdraw 1 --user alice").await;
    story.cluster.stop(1).await;
    story.cluster.spawn_in(1, &level_8);
    wait_for_log(&story, "(withdrawn)").await;
    assert!(kept(&directory) == foreign && !directory.join("cluster.id").exists());
}
