//! Commands that take several images, end to end. The plan, the names and the runner have generated tests in
//! `crates/sharing/src/batch/`.

mod identity;
mod validity;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use image_cloud_base::config::secrets::SecretDirectory;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_sharing::batch::{BatchInputs, Scan, ScanOptions, Wanted};
use serde_json::{Value, json};
use testkit::program::CommandOutcome;
use testkit::signals::Signal;
use testkit::{SharingFixture, test_png, wait_for};

async fn start_with_photos(paths: &[&str]) -> SharingFixture {
    with_photos(SharingFixture::start(&["alice", "bob"]).await, paths)
}

fn with_photos(fixture: SharingFixture, paths: &[&str]) -> SharingFixture {
    for (seed, path) in (10..).zip(paths) {
        let path = fixture.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, test_png(seed)).unwrap();
    }
    fixture
}

async fn json_lines(fixture: &SharingFixture, command: &str) -> Vec<Value> {
    let (code, stdout, stderr) = fixture.run_client(&format!("{command} --json")).await;
    assert_eq!(code, 0, "{stderr}");
    stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns one of Bob's counters for each image in a folder.
async fn counters(fixture: &SharingFixture, folder: &str, counter: &str) -> Vec<u64> {
    let lines = json_lines(fixture, &format!("rights @{folder} --user bob")).await;
    lines.iter().map(|line| line["right"][counter].as_u64().unwrap()).collect()
}

fn bobs_keys(fixture: &SharingFixture) -> PathBuf {
    let entries = fs::read_dir(fixture.path("keys")).unwrap();
    entries.map(|entry| entry.unwrap().path().join("bob")).find(|path| path.exists()).unwrap()
}

/// Puts the requests of Bob's unfinished batch back into his journal, as if it had been killed after saving each image.
fn reopen_saved_requests(fixture: &SharingFixture) {
    let keys = bobs_keys(fixture);
    let journal = SecretDirectory::open(&keys.join("journal")).unwrap();
    let record = fs::read_dir(keys.join("batches")).unwrap().next().unwrap().unwrap().path();
    let record = fs::read_to_string(record).unwrap();
    let (_start_time, results) = record.split_once('\n').unwrap();
    for line in results.lines() {
        let result: Value = serde_json::from_str(line).unwrap();
        let image = result[0].as_str().unwrap();
        let id = result[1].pointer("/payment/Request/id").unwrap();
        let entry = json!({ "id": id, "action": ImageRightsAction::View });
        journal.write(image, &format!("{entry}\n")).unwrap();
    }
}

async fn image_id(fixture: &SharingFixture, file: &str) -> String {
    let inspected = json_lines(fixture, &format!("inspect @{file}")).await;
    inspected[0]["image"].as_str().unwrap().to_owned()
}

/// Makes Bob's requests for one image fail like on a broken disk, until the returned directory is removed.
async fn block_journal(fixture: &SharingFixture, file: &str, suffix: &str) -> PathBuf {
    let image = image_id(fixture, file).await;
    let entry = bobs_keys(fixture).join("journal").join(format!("{image}{suffix}"));
    image_cloud_base::platform::fs::create_private_directories(&entry).unwrap();
    entry
}

/// Makes these users' views and leases of one image fail like on a broken disk.
async fn block_image(fixture: &SharingFixture, file: &str, users: &[&str]) {
    let image = image_id(fixture, file).await;
    for user in users {
        let keys = bobs_keys(fixture).with_file_name(user);
        for entry in [format!("journal/{image}"), format!("journal/{image}.lease"), format!("leases/{image}")] {
            image_cloud_base::platform::fs::create_private_directories(&keys.join(entry)).unwrap();
        }
    }
}

struct UnfinishedRun {
    is_resumed: bool,
    /// The report of each image that succeeded, by the name of its original without the extension.
    results: BTreeMap<String, Value>,
}

/// Runs a batch that cannot finish, because one input is a blocked image, or is stdin, which is unreadable.
async fn run_unfinished(fixture: &SharingFixture, command: &str) -> UnfinishedRun {
    let directory = fixture.path("");
    let unreadable =
        if cfg!(windows) { fs::File::create(directory.join("write-only")) } else { fs::File::open(&directory) };
    let program = fixture.cluster.client_command(&fixture.expand_args(&format!("{command} --json")));
    let output = program.current_dir(directory).stdin(unreadable.unwrap()).output_async().await;
    let (code, stdout, stderr) = CommandOutcome::from(output).into_parts();
    assert_eq!(code, 1, "{command}: {stderr}");

    let mut results = BTreeMap::new();
    for line in stdout.lines() {
        let result: Value = serde_json::from_str(line).unwrap();
        if result["type"] == "skipped" || result["type"] == "withheld" {
            continue;
        }
        let input = result["input"].as_str().or(result["file"].as_str()).expect(line);
        let stem = Path::new(input).file_stem().unwrap().to_str().unwrap();
        let name = stem.trim_start_matches("locked_").to_owned();
        results.insert(name, result);
    }
    assert!(!results.is_empty(), "{command}: {stdout}{stderr}");
    UnfinishedRun { is_resumed: stderr.contains("resuming"), results }
}

/// `copies` are a damaged and an intact file of one image.
fn assert_intact_copy_is_shared(copies: &[PathBuf; 2]) {
    let options =
        ScanOptions { wanted: Wanted::Originals, is_recursive: false, limits: ImageSizeLimits::default(), store: None };
    let (inputs, _) = BatchInputs::plan(Scan::new(copies, options));
    assert_eq!(inputs.best_path(&inputs.images[0]), copies[1].as_path());
}

/// Drops the private chunk that follows the PNG header, as an image editor does.
fn save_again(fixture: &SharingFixture, file: &str) {
    let mut png = fixture.read(file);
    png.drain(33..49);
    assert!(!image_cloud_image::has_sealed_prefix(&png));
    fs::write(fixture.path(file), png).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_folder_closes_every_image_or_names_it() {
    let fixture = start_with_photos(&["trip/a.png", "trip/b.png", "trip/c.png", "trip/day/d.png"]).await;
    fixture.run_ok("share @trip --recursive --to bob=1 --link Grandma=1 --user alice").await;
    fixture.run_ok("fetch all --user bob -o @got/").await;
    fs::remove_file(fixture.path("trip/locked_a.png")).unwrap();
    fs::remove_file(fixture.path("trip/b.png")).unwrap();
    save_again(&fixture, "trip/locked_b.png");
    fs::copy(fixture.path("trip/locked_c.png"), fixture.path("trip/copy.png")).unwrap();
    fs::copy(fixture.path("photo.png"), fixture.path("trip/private.png")).unwrap();

    fixture.run_ok("grant @trip @trip/c.png bob --views 2 --user alice").await;
    assert_eq!(counters(&fixture, "got", "left").await, [3, 3, 3, 1]);
    let output = fixture.run_ok("revoke @trip bob --user alice").await;
    assert!(output.contains("day: subdirectory") && output.contains("private.png: not encrypted"), "{output}");
    assert_eq!(counters(&fixture, "got", "left").await, [0, 0, 0, 1]);
    fixture.run_expecting(1, "revoke @missing.png @trip bob --recursive --user alice").await;
    assert_eq!(counters(&fixture, "got", "left").await, [0, 0, 0, 0]);

    let output = fixture.run_ok("expire @trip --recursive --in 1h --user alice").await;
    assert!(output.contains("all 8 images"), "the link's copy of the deleted photo expires too: {output}");
    let output = fixture.run_ok("revoke @trip Grandma --recursive --user alice").await;
    assert!(output.contains("all 4 images"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_view_and_lease_resume_without_paying_twice() {
    let fixture = start_with_photos(&["trip/1/a.png", "trip/2/a.png", "trip/b.png"]).await;
    fixture.run_ok("encrypt @trip --recursive --owner alice --to bob=9 -o @got/").await;
    let mut damaged = fixture.read("got/locked_b.png");
    *damaged.iter_mut().nth_back(40).unwrap() ^= 1;
    fs::write(fixture.path("got/locked_b-damaged.png"), damaged).unwrap();
    assert_intact_copy_is_shared(&[fixture.path("got/locked_b-damaged.png"), fixture.path("got/locked_b.png")]);

    // The blocked image sorts first, and has the same name as one that is saved.
    let view = "view @got --user bob -o @opened/ --force";
    let blocked = block_journal(&fixture, "got/locked_a-2.png", "").await;
    fixture.run_expecting(1, view).await;
    fs::remove_dir(blocked).unwrap();
    fs::remove_file(fixture.path("opened/b.png")).unwrap();
    fixture.run_ok("view @got/locked_a.png --user bob -o @single.png").await;
    assert_eq!(counters(&fixture, "got", "spent").await, [0, 2, 1], "another command should pay");

    reopen_saved_requests(&fixture);
    let output = fixture.run_ok(view).await;
    assert!(output.contains("resuming") && output.contains("opened all 3 images"), "{output}");
    assert!(output.contains("locked_b-damaged.png is damaged; used "), "{output}");
    assert_eq!(counters(&fixture, "got", "spent").await, [1, 2, 1]);
    for (opened, original) in [("a.png", "1/a.png"), ("a-2.png", "2/a.png"), ("b.png", "b.png")] {
        assert!(fixture.read(&format!("opened/{opened}")) == fixture.read(&format!("trip/{original}")), "{opened}");
    }
    fixture.run_ok(view).await;
    assert_eq!(counters(&fixture, "got", "spent").await, [2, 3, 2], "a finished batch should start over");

    let lease = "lease @got --views 1 --for 1h --user bob";
    let blocked = block_journal(&fixture, "got/locked_a.png", ".lease").await;
    fixture.run_expecting(1, lease).await;
    fs::remove_dir(blocked).unwrap();
    assert_eq!(json_lines(&fixture, lease).await.len(), 3);
    assert_eq!(counters(&fixture, "got", "leased").await, [1, 1, 1]);
    fixture.run_ok("view @got --user bob --offline -o @offline/").await;
    fixture.run_expecting(5, "view @got --user bob --offline -o @offline/").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_encrypt_resumes_and_keeps_its_inputs() {
    // With this many workers, the batch has room for all five inputs at once.
    let fixture = SharingFixture::start_with_config(&["alice", "bob"], "[jobs]\nworkers = 8\n").await;
    let fixture = with_photos(fixture, &["trip/a.png", "trip/b.png", "trip/c.png", "trip/locked_a.png"]);
    let namesake = fixture.read("trip/locked_a.png");
    let arguments = fixture.expand_args("encrypt @trip - --owner alice --to bob=1 -o @trip --force --json");
    // The last input never arrives, so the batch cannot finish.
    let mut first = fixture.cluster.client_command(&arguments).stdin(Stdio::piped()).spawn();
    let first_result = first.stdout_line("").await;
    first.kill();

    let stdin = fs::File::open(fixture.path("photo.png")).unwrap();
    let repeat = fixture.cluster.client_command(&arguments).stdin(stdin).output_async().await;
    assert!(String::from_utf8_lossy(&repeat.stdout).starts_with(&first_result), "{repeat:?}");
    assert_eq!(counters(&fixture, "trip", "left").await, [1; 5]);
    assert!(fixture.read("trip/locked_a.png") == namesake);
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_pipe_delays_no_earlier_image_and_no_image_is_paid_for_twice() {
    let fixture = start_with_photos(&["trip/a.png", "trip/b.png"]).await;
    fixture.run_ok("encrypt @trip --owner alice --to bob=9 -o @got/").await;
    let command = |name: &str| {
        let arguments = fixture.expand_args(&format!("{name} @got/locked_a.png - --json"));
        fixture.cluster.client_command(&arguments)
    };
    let view = "view --user bob -o @opened/";
    for name in ["inspect", "rights --user bob", view] {
        let mut waiting = command(name).stdin(Stdio::piped()).spawn();
        waiting.stdout_line("locked_a.png").await;
        waiting.kill();
    }

    if cfg!(unix) {
        // In a terminal, Ctrl-C ends both sides of the pipe.
        let (reader, writer) = std::io::pipe().unwrap();
        let waiting = command(view).stdin(reader).spawn();
        waiting.stdout_line("locked_a.png").await;
        waiting.signal(Signal::INT);
        drop(writer);
        assert_eq!(waiting.wait_async().await.status.code(), Some(130));
    }

    // The killed batch stays unfinished until the pipe delivers an image. Only a run after that pays again.
    fs::write(fixture.path("empty"), "").unwrap();
    for (piped, code, expected, views_left) in [
        ("empty", 1, "viewed".to_owned(), [8, 9]),
        ("got/locked_a.png", 0, "duplicate".to_owned(), [8, 9]),
        ("got/locked_b.png", 0, image_id(&fixture, "got/locked_b.png").await, [7, 8]),
    ] {
        let stdin = fs::File::open(fixture.path(piped)).unwrap();
        let output = command(view).stdin(stdin).output_async().await;
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains(&expected), "{output:?}");
        assert_eq!(counters(&fixture, "got", "left").await, views_left, "{piped}");
    }

    let mut contents = fixture.read("got/locked_a.png");
    fs::write(fixture.path("intact.png"), &contents).unwrap();
    *contents.iter_mut().nth_back(40).unwrap() ^= 1;
    fs::write(fixture.path("got/locked_a.png"), contents).unwrap();
    let intact = fs::File::open(fixture.path("intact.png")).unwrap();
    let output = command(view).stdin(intact).output_async().await;
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains(r#""input":"-","output""#), "{output:?}");
    assert_eq!(counters(&fixture, "got", "left").await, [6, 8]);

    // The damaged image waits for the pipe, but the image before it does not.
    let arguments = fixture.expand_args(&format!("{view} @got/locked_b.png @got/locked_a.png - --json"));
    let waiting = fixture.cluster.client_command(&arguments).stdin(Stdio::piped()).spawn();
    waiting.stdout_line("locked_b.png").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn named_input_is_replaced_only_by_a_forced_command_that_succeeds() {
    let fixture = start_with_photos(&[]).await;
    for (code, command) in [
        (1, "encrypt --owner alice"),
        (0, "encrypt --owner alice --force"),
        (5, "view --user bob --force"),
        (1, "view --user alice"),
        (0, "view --user alice --force"),
        (0, "label --to bob --quota 1 --force"),
    ] {
        let before = fixture.read("photo.png");
        fixture.run_expecting(code, &format!("{command} @photo.png -o @photo.png")).await;
        let is_replaced = fixture.read("photo.png") != before;
        assert_eq!(is_replaced, code == 0, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_holds_no_lock_while_it_waits_for_a_busy_image() {
    let fixture = start_with_photos(&["trip/a.png", "trip/b.png", "trip/c.png"]).await;
    fixture.run_ok("encrypt @trip --owner alice --to bob=9 -o @got/").await;
    let journal = SecretDirectory::create(&bobs_keys(&fixture).join("journal")).unwrap();
    let busy_image = image_id(&fixture, "got/locked_b.png").await;
    for (command, suffix) in [("view -o @opened/", ""), ("lease --views 1 --for 1h", ".lease")] {
        let busy_entry = format!("{busy_image}{suffix}");
        let lock = journal.open_locked(&busy_entry).unwrap();
        let arguments = fixture.expand_args(&format!("{command} @got --user bob --json"));
        let process = fixture.cluster.client_command(&arguments).spawn();
        process.stdout_line("locked_a.png").await;
        wait_for("the other entries to be closed", async || {
            (journal.names().unwrap() == [busy_entry.as_str()]).then_some(())
        })
        .await;
        drop(lock);
        let output = process.wait_async().await;
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(counters(&fixture, "got", "left").await, [7; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypting_a_folder_uses_every_worker() {
    let fixture = SharingFixture::start_with_config(&[], "[jobs]\nworkers = 7\nsimulated_delay_ms = 60000\n").await;
    fs::create_dir(fixture.path("trip")).unwrap();
    for number in 0..7 {
        fs::write(fixture.path(&format!("trip/{number}.png")), &fixture.original).unwrap();
    }
    let _process = fixture.cluster.client_command(&fixture.expand_args("encrypt @trip -o @got/")).spawn();
    wait_for("all workers to be busy", async || fixture.cluster.status(1).await.filter(|node| node.running == 7)).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn expired_copy_elsewhere_does_not_fail_a_folder() {
        let fixture = start_with_photos(&["trip/a.png", "trip/b.png"]).await;
        fixture.run_ok("encrypt @trip --owner alice --to bob=1 --expires 5s -o @old/").await;
        fixture.run_ok("share @trip/a.png --to bob=1 --user alice").await;
        wait_for("the copies to expire", async || {
            // A write advances the cluster's time.
            fixture.cluster.run_client_ok("set tick 1").await;
            let (code, ..) = fixture.run_client("rights @old --user alice").await;
            (code == 5).then_some(())
        })
        .await;
        for command in ["rights @trip", "expire @trip --in 1d", "grant @trip bob --views 1", "revoke @trip bob"] {
            let output = fixture.run_ok(&format!("{command} --user alice")).await;
            assert!(output.contains("locked_a.png"), "{output}");
        }
    }
}
