//! End-to-end tests of the `client` binary against real nodes, covering users and rights as documented in README.md and
//! docs/sharing.md.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_base::time::now;
use image_cloud_client::SealedImageFile;
use image_cloud_image::{ImageSizeLimits, read_header};
use image_cloud_protocol::id::{ImageId, RequestId};
use image_cloud_protocol::rights::ImageRightsAction;
use testkit::binary_paths::binary;
use testkit::files::{with_forward_slashes, write_private};
use testkit::p2p::open_session;
use testkit::program::{Program, quote};
use testkit::signals::Signal;
use testkit::{SharingFixture, TestCluster, WAIT_TIMEOUT, test_png};

fn journal_path(fixture: &SharingFixture, name: &str) -> PathBuf {
    let image = image_id(fixture);
    let cluster = fs::read_dir(fixture.path("keys")).unwrap().next().unwrap().unwrap().path();
    cluster.join(name).join("journal").join(image.to_string())
}

/// Returns the ID of the request that spent the image's first view.
async fn first_view_request_id(fixture: &SharingFixture) -> RequestId {
    let views = fixture.run_ok("views @sealed.png --user alice -o json").await;
    let views: serde_json::Value = serde_json::from_str(views.lines().next().unwrap()).unwrap();
    views[0]["id"].as_str().unwrap().parse().unwrap()
}

/// Recreates the journal entry for `view`, as if the client had been killed after the response but before writing the
/// image.
fn simulate_interrupted_view(fixture: &SharingFixture, name: &str, view: RequestId) {
    write_private(&journal_path(fixture, name), format!("{{\"id\":\"{view}\",\"action\":\"view\"}}\n"));
}

fn image_id(fixture: &SharingFixture) -> ImageId {
    let header = read_header(&fixture.read("sealed.png"), &ImageSizeLimits::default()).unwrap();
    ImageId(*blake3::hash(header.as_bytes()).as_bytes())
}

#[tokio::test(flavor = "multi_thread")]
async fn view_quota_is_enforced() {
    let fixture = SharingFixture::start_with_nodes(3, &["alice", "bob"], "").await;
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=2 -o @sealed.png").await;
    let output = fixture.run_ok("view --input @sealed.png --user bob -o @a.png").await;
    assert!(output.contains("1 of 2 views left"), "{output}");
    fixture.run_ok("view --input @sealed.png --user bob -o @b.png").await;
    assert!(
        fixture.read("a.png") == fixture.original && fixture.read("b.png") == fixture.original,
        "the output should be identical to the original"
    );
    fixture.run_expecting(5, "view --input @sealed.png --user bob -o @c.jpg").await;
    assert_eq!(
        fixture.read("c.png"),
        fixture.read("sealed.png"),
        "the Access Denied cover should be written as a .png"
    );
    assert!(!fixture.path("c.jpg").exists());
    fixture.run_expecting(5, "view --input @sealed.png --user bob -o @denied.png").await;
    assert_eq!(
        fixture.read("denied.png"),
        fixture.read("sealed.png"),
        "the cover should be written to the requested path"
    );

    fixture.run_ok("grant @sealed.png bob --views 1 --user alice").await;
    fixture.run_expecting(1, "view --input @sealed.png --user bob -o @a.png").await;
    let rights = fixture.run_ok("rights @sealed.png --user bob").await;
    assert!(rights.contains("bob") && rights.contains("alice"), "{rights}");
    fixture.run_ok("view --input @sealed.png --user bob -o @d.png").await;
    assert_eq!(fixture.read("d.png"), fixture.original, "a failed write must not spend a view");

    fixture.run_ok("grant @sealed.png bob --views 5 --user alice").await;
    fixture.run_expecting(5, "grant @sealed.png bob --views 5 --user bob").await;
    fixture.run_ok("revoke @sealed.png bob --user alice").await;
    fixture.run_expecting(5, "view --input @sealed.png --user bob -o @e.png").await;
    fixture.run_ok("view --input @sealed.png --user alice -o @f.png").await;
    assert_eq!(fixture.read("f.png"), fixture.original, "the owner's views should not be counted");

    let views = fixture.run_ok("views @sealed.png --user alice").await;
    assert_eq!(views.matches("viewed").count(), 3, "{views}");
    assert!(fixture.run_ok("images --user alice").await.contains(&image_id(&fixture).to_string()));
    let audit = fixture.run_ok("audit verify @sealed.png --user alice").await;
    assert!(audit.contains("audit chain is intact: 6 entries"), "{audit}");
    fixture.run_expecting(5, "audit verify @sealed.png --user bob").await;
}

/// The examples in README.md and docs/sharing.md run verbatim. Blocks that need several machines are tagged `bash`
/// instead of `sh` and are skipped.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs Bash")]
async fn documented_examples_run_verbatim() {
    let read = |path: &str| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap();
    let readme = read("README.md");
    let (_, examples) = readme.split_once("\n## Share an image\n").expect("the sharing section is missing");
    run_doc_examples(examples.split_once("\n## Limits\n").expect("the limits section is missing").0).await;
    // The examples after this heading use the cluster key file, which has a different path in tests.
    let page = read("docs/sharing.md");
    run_doc_examples(page.split("\n## Without an owner\n").next().unwrap()).await;
}

/// Runs a page's examples in a shell, with a fresh cluster and `photo.jpg` in the working directory.
async fn run_doc_examples(page: &str) {
    let blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let with_exit_code_check = |line: &str| match line.split_once("exit code ") {
        Some((command, code)) => {
            let command = command.split('#').next().unwrap();
            format!("{command} && exit 99 || test $? = {}", code.chars().next().unwrap())
        }
        None => line.to_owned(),
    };
    let lines: Vec<String> = blocks.flat_map(str::lines).map(with_exit_code_check).collect();
    assert!(lines.len() > 9 && lines.iter().any(|line| line.ends_with("= 5")), "{lines:#?}");

    let cluster = TestCluster::single("").await;
    let directory = tempfile::tempdir().unwrap();
    let mut photo = std::io::Cursor::new(Vec::new());
    let decoded = image::load_from_memory(&test_png(7)).unwrap();
    decoded.write_to(&mut photo, image::ImageFormat::Jpeg).unwrap();
    fs::write(directory.path().join("photo.jpg"), photo.into_inner()).unwrap();
    let client = format!(
        "client() {{ {} \"$@\" --config {}/cluster.toml; }}",
        quote(binary("client")),
        quote(cluster.directory())
    );
    let script = format!("set -ex\n{client}\n{}\n", lines.join("\n"));
    let shell = Program::at("bash", &directory).arg("-c").arg(script);
    shell.env("CLOUD_KEYS", directory.path().join("keys")).run().expect_success();
}

/// The journal entry is written before the request is sent, so after any failure the client retries with the same
/// request ID.
#[tokio::test(flavor = "multi_thread")]
async fn lost_response_does_not_spend_second_view() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=2 -o @sealed.png").await;
    fixture.run_ok("view --input @sealed.png --user bob -o @a.png").await;
    assert!(!journal_path(&fixture, "bob").exists(), "a completed view should leave no journal entry");

    let first_request_id = first_view_request_id(&fixture).await;
    simulate_interrupted_view(&fixture, "bob", first_request_id);
    let output = fixture.run_ok("view --input @sealed.png --user bob -o @b.png").await;
    assert!(output.contains("1 of 2 views left"), "{output}");
    assert_eq!(fixture.read("b.png"), fixture.original);
    let output = fixture.run_ok("view --input @sealed.png --user bob -o @c.png").await;
    assert!(output.contains("0 of 2 views left"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn view_spent_by_late_copy_of_denied_request_opens_once() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=1 -o @sealed.png").await;
    let view = "view --input @sealed.png --user bob -o @seen.png --force";
    fixture.run_ok(view).await;
    let id = RequestId([7; 16]);
    simulate_interrupted_view(&fixture, "bob", id);
    fixture.run_expecting(5, view).await;
    let bob = open_session(&fixture, "bob").await;
    assert!(!bob.has_pending_view(image_id(&fixture)).unwrap(), "the gallery must not call a denied view free");

    fixture.run_ok("grant @sealed.png bob --views 1 --user alice").await;
    let file = SealedImageFile::parse(fixture.read("sealed.png").into(), ImageSizeLimits::default()).unwrap();
    bob.cluster.apply_rights_action(bob.signer(), id, &file.request(ImageRightsAction::View)).await.unwrap();
    let output = fixture.run_ok(view).await;
    assert!(output.contains("0 of 2 views left"), "{output}");
    fixture.run_expecting(5, view).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_copy_of_denied_lease_spends_nothing() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=1 -o @sealed.png").await;
    let bob = open_session(&fixture, "bob").await;
    let file = SealedImageFile::parse(fixture.read("sealed.png").into(), ImageSizeLimits::default()).unwrap();
    let request = file.request(ImageRightsAction::Lease { views: 1, for_ms: 60_000 });
    let lease =
        async |id: u8| bob.cluster.apply_rights_action(bob.signer(), RequestId([id; 16]), &request).await.is_ok();
    assert!(lease(1).await);
    assert!(!lease(2).await, "no views are left");
    fixture.run_ok("revoke @sealed.png bob --user alice").await;
    assert!(!lease(1).await, "a replay must not release the key after a revocation");
    assert!(!lease(3).await, "the right is revoked");

    fixture.run_ok("grant @sealed.png bob --views 1 --user alice").await;
    assert!(!lease(2).await);
    assert!(!lease(3).await);
    assert!(lease(4).await);
}

/// A retry gets the ledger's cached result, so the key release needs its own revocation check.
#[tokio::test(flavor = "multi_thread")]
async fn replayed_view_is_denied_after_revocation() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=5 -o @sealed.png").await;
    fixture.run_ok("view --input @sealed.png --user bob -o @a.png").await;
    let first_request_id = first_view_request_id(&fixture).await;

    fixture.run_ok("revoke @sealed.png bob --user alice").await;
    simulate_interrupted_view(&fixture, "bob", first_request_id);
    let output = fixture.run_expecting(5, "view --input @sealed.png --user bob -o @b.png").await;
    assert!(output.contains("revoked permission to open this image"), "{output}");

    fixture.run_ok("grant @sealed.png bob --views 5 --user alice").await;
    simulate_interrupted_view(&fixture, "bob", first_request_id);
    fixture.run_ok("view --input @sealed.png --user bob -o @c.png").await;
    assert_eq!(fixture.read("c.png"), fixture.original, "a new grant should restore access");

    fixture.cluster.run_client_ok("expel alice").await;
    let output = fixture.run_expecting(5, "view --input @sealed.png --user bob -o @d.png").await;
    assert!(output.contains("its owner was banned from the cluster"), "{output}");
}

/// If the client is killed at any point between sending the request and writing the image, the next run reuses the view
/// that was already spent.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs SIGSTOP")]
async fn client_killed_mid_request_does_not_spend_second_view() {
    // The kills are spread over the first 12 ms of a request.
    let views: u64 = quick_or_thorough(4, 12);
    let delay_step_ms = 12 / views;
    let fixture = SharingFixture::start_with_nodes(3, &["alice", "bob"], "").await;
    fixture.run_ok(&format!("encrypt --input @photo.png --owner alice --to bob={views} -o @sealed.png")).await;
    let (mut killed_in_flight, mut free_views) = (0, 0);
    let coordinator = fixture.cluster.wait_until_stable().await.node;
    let signal_followers = |signal| {
        for id in fixture.cluster.running().into_iter().filter(|id| *id != coordinator.0) {
            fixture.cluster.signal(id, signal);
        }
    };
    // A kill can leave an empty file, before the entry is written or while it is removed.
    let has_pending_entry = || fs::metadata(journal_path(&fixture, "bob")).is_ok_and(|file| file.len() > 0);
    for index in 0..views {
        let view = format!("view --input @sealed.png --user bob -o @{index}.png");
        // The first client is guaranteed to be killed mid-request, because its view cannot commit. The others are
        // killed at arbitrary points.
        if index == 0 {
            signal_followers(Signal::STOP);
        }
        let mut client = fixture.cluster.client_command(&fixture.expand_args(&view)).spawn();
        // The whole operation takes a few milliseconds, so poll faster than `wait_for`.
        let deadline = now() + WAIT_TIMEOUT;
        while !has_pending_entry() && client.exit_status().is_none() {
            assert!(now() < deadline, "view {index}: the client neither sent its request nor exited");
            std::thread::sleep(Duration::from_micros(500));
        }
        tokio::time::sleep(Duration::from_millis(index * delay_step_ms)).await;
        client.kill();
        if index == 0 {
            signal_followers(Signal::CONT);
            fixture.cluster.wait_until_stable().await;
        }
        let (has_entry, has_image) = (has_pending_entry(), fixture.path(&format!("{index}.png")).exists());
        killed_in_flight += u64::from(has_entry && !has_image);
        // The journal entry is deleted last. If the client is killed after writing the image but before that deletion,
        // the next run reuses the same view. There is no next run after the last iteration.
        free_views += u64::from(has_entry && has_image && index + 1 < views);
        if !has_image {
            fixture.run_ok(&view).await;
        }
        assert!(fixture.read(&format!("{index}.png")) == fixture.original, "view {index}");
    }
    println!("{killed_in_flight} of {views} clients were killed mid-request");
    assert!(killed_in_flight > 0, "no client was killed mid-request");
    let rights = fixture.run_ok("rights @sealed.png --user bob -o json").await;
    let rights: serde_json::Value = serde_json::from_str(rights.lines().next().unwrap()).unwrap();
    assert_eq!(rights["right"]["spent"], views - free_views, "{rights}");
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_file_is_reported_without_spending_view() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=1 --form stored -o @sealed.png").await;
    let mut damaged = fixture.read("sealed.png");
    let offset = damaged.len() - 2000;
    damaged[offset] ^= 1;
    fs::write(fixture.path("damaged.png"), damaged).unwrap();
    fixture.run_expecting(6, "view --input @damaged.png --user bob -o @a.png").await;
    assert!(!fixture.path("a.png").exists());
    let rights = fixture.run_ok("rights @sealed.png --user bob -o json").await;
    assert!(rights.contains(r#""left":1"#), "{rights}");
    fixture.run_ok("view --input @sealed.png --user bob -o @a.png").await;
    assert_eq!(fixture.read("a.png"), fixture.original);
    fixture.run_expecting(5, "view --input @sealed.png --user bob -o @b.png").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leased_views_work_offline_and_are_returnable_if_allowed() {
    let mut fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=3 --local -o @sealed.png").await;
    fixture.run_expecting(1, "lease @sealed.png --views 4 --for 1h --user bob").await;
    fixture.run_ok("lease @sealed.png --views 3 --for 1h --user bob").await;
    fixture.run_expecting(5, "view --input @sealed.png --user bob -o @no.png").await;
    fixture.run_expecting(1, "lease return @sealed.png --views 1 --user bob").await;
    fixture.run_ok("returns @sealed.png --allow --user alice").await;
    fixture.run_ok("lease return @sealed.png --views 1 --user bob").await;
    let output = fixture.run_ok("view --input @sealed.png --user bob -o @a.png").await;
    assert!(output.contains("0 of 3 views left"), "{output}");
    fixture.run_ok("audit verify @sealed.png --user alice").await;

    // Alice can also allow lease returns at seal time, whether she seals on a node or locally.
    for (local_flag, file_name) in [("", "returned-1.png"), ("--local", "returned-2.png")] {
        let seal = format!(
            "encrypt --input @photo.png --owner alice --to bob=1 --leases-returnable {local_flag} -o @{file_name}"
        );
        fixture.run_ok(&seal).await;
        fixture.run_ok(&format!("lease @{file_name} --views 1 --for 1h --user bob")).await;
        fixture.run_ok(&format!("lease return @{file_name} --views 1 --user bob")).await;
        fixture.run_ok(&format!("returns @{file_name} --user alice --forbid")).await;
        fixture.run_ok(&format!("audit verify @{file_name} --user alice")).await;
        fixture.run_ok(&format!("view --input @{file_name} --user bob -o @back-{file_name}")).await;
    }
    fixture.run_expecting(2, "encrypt --input @photo.png --leases-returnable -o @no.png").await;
    for node in fixture.cluster.running() {
        fixture.cluster.kill(node);
    }
    let output = fixture.run_ok("view --input @sealed.png --user bob --offline -o @b.png").await;
    assert!(output.contains("1 leased view left"), "{output}");
    fixture.run_ok("view --input @sealed.png --user bob --offline -o @c.png").await;
    assert!(
        [fixture.read("a.png"), fixture.read("b.png"), fixture.read("c.png")]
            .iter()
            .all(|file| *file == fixture.original)
    );
    fixture.run_expecting(5, "view --input @sealed.png --user bob --offline -o @d.png").await;
}

/// An owner can refer to an image by an ID prefix immediately after sealing, even if the file has been deleted.
#[tokio::test(flavor = "multi_thread")]
async fn image_can_be_referenced_by_id_prefix() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=1 -o @sealed.png").await;
    let id = image_id(&fixture).to_string();
    let images = fixture.run_ok("images --user alice").await;
    assert!(images.contains(&id) && images.contains("photo.png") && images.contains("bob: 1 of 1"), "{images}");
    let id_prefix = &id[..12];
    assert!(fixture.run_ok(&format!("inspect {id_prefix}")).await.contains("payload bytes"));
    fixture.run_ok(&format!("view {id_prefix} --user alice -o @a.png")).await;
    assert_eq!(fixture.read("a.png"), fixture.original);

    fs::remove_file(fixture.path("sealed.png")).unwrap();
    let missing_file_error = fixture.run_expecting(3, &format!("view {id_prefix} --user alice -o @b.png")).await;
    assert!(missing_file_error.contains("sealed.png but is no longer there"), "{missing_file_error}");
    fixture.run_ok(&format!("revoke {id_prefix} bob --user alice")).await;
    assert!(fixture.run_ok(&format!("rights {id_prefix} --user alice")).await.contains("revoked"));
    fixture.run_expecting(3, "rights 0123456789abcdef --user alice").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn key_rotation_preserves_access_and_names_are_unique() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=2 -o @sealed.png").await;
    fixture.run_ok("keys export --user bob -o @old.toml").await;
    fixture.run_ok("keys rotate --user bob").await;
    fixture.run_ok("view --input @sealed.png --user bob -o @a.png").await;
    assert_eq!(fixture.read("a.png"), fixture.original);
    let whoami = fixture.run_ok("whoami --user bob -o json").await;
    assert!(whoami.contains("\"key_is_current\":true"), "{whoami}");

    // The old keys are no longer valid.
    let old_keys_dir = fixture.path("elsewhere");
    fixture
        .cluster
        .run_client_ok(&format!("keys import {} --keys {}", quote(fixture.path("old.toml")), quote(&old_keys_dir)))
        .await;
    let view = format!("view --input {} --user bob --keys {}", quote(fixture.path("sealed.png")), quote(&old_keys_dir));
    let (code, _, stderr) = fixture.cluster.run_client(&format!("{view} -o {}", quote(fixture.path("b.png")))).await;
    assert!(code == 5 && stderr.contains("replaced"), "{code}: {stderr}");

    let register_args = format!("register Bob --keys {}", quote(fixture.path("third")));
    let (code, _, stderr) = fixture.cluster.run_client(&register_args).await;
    assert!(code == 1 && stderr.contains("name is already taken"), "{code}: {stderr}");
    let duplicate_error = fixture.run_expecting(1, "register Alice").await;
    assert!(duplicate_error.contains("alice is already registered with keys on this machine"), "{duplicate_error}");
    let unknown_user_error =
        fixture.run_expecting(3, "encrypt --input @photo.png --owner alice --to dave=1 -o @other.png").await;
    assert!(unknown_user_error.contains("client register dave"), "{unknown_user_error}");
    let users = fixture.cluster.run_client("users").await.1;
    assert!(users.contains("alice") && users.contains("bob"), "{users}");
    fixture.cluster.run_client_ok("expel bob").await;
    fixture.run_expecting(5, "view --input @sealed.png --user bob -o @c.png").await;
    for command in ["grant @sealed.png bob --views 1", "encrypt --input @photo.png --to bob=1 -o @other.png"] {
        let command = if command.starts_with("grant") {
            format!("{command} --user alice")
        } else {
            format!("{command} --owner alice")
        };
        let error = fixture.run_expecting(3, &command).await;
        assert!(error.contains("bob is banned") && !error.contains("register"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_revokes_by_id_on_another_computer() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let shared = fixture.run_client("share @photo.png --to bob=3 --user alice --json").await.1;
    let image = serde_json::from_str::<serde_json::Value>(&shared).unwrap()["image"].as_str().unwrap().to_owned();
    fixture.run_ok("keys export --user alice -o @alice.toml").await;
    // Nobody has opened the image, so the ledger knows it only from the offer.
    for command in ["keys import @alice.toml", &format!("revoke {} bob --user alice", &image[..12])] {
        fixture.cluster.run_client_ok(&format!("{}-laptop", fixture.expand_args(command))).await;
    }
    fixture.run_expecting(5, "view @locked_photo.png --user bob -o @seen.png").await;
    // The Access Denied image does not block the retry.
    fixture.run_ok("grant @photo.png bob --views 1 --user alice").await;
    fixture.run_ok("view @locked_photo.png --user bob -o @seen.png").await;
    assert!(fixture.read("seen.png") == fixture.original);
}

#[tokio::test(flavor = "multi_thread")]
async fn original_selects_its_own_copy_and_label_takes_several_images() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fs::write(fixture.path("twin.png"), &fixture.original).unwrap();
    fixture.run_ok("share @photo.png @twin.png --to bob=1 --user alice").await;
    fixture.run_ok("grant @photo.png bob --views 4 --user alice").await;
    for (name, left) in [("photo", 5), ("twin", 1)] {
        let rights = fixture.run_ok(&format!("rights @locked_{name}.png --user bob -o json")).await;
        assert!(rights.contains(&format!("\"left\":{left}")), "{name}: {rights}");
    }
    fixture.run_ok("label @photo.png @twin.png --to bob --quota 3 -o @labels/").await;
    assert!(["photo", "twin"].iter().all(|name| fixture.path(&format!("labels/labelled_{name}.png")).is_file()));
    fixture.run_ok("label @twin.png --to bob --quota 3 -o @single/").await;
    assert!(fixture.path("single/labelled_twin.png").is_file());
}

mod slow {
    use super::*;

    /// Carol got the file from a third party. She requests views while Alice is offline, and Alice later approves fewer
    /// than requested.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn holder_of_sealed_image_can_request_views() {
        let fixture = SharingFixture::start(&["alice", "carol", "dave"]).await;
        fixture.run_ok("encrypt --input @photo.png --owner alice --to dave=1 -o @sealed.png").await;
        let carol_view_error = async || fixture.run_expecting(5, "view --input @sealed.png --user carol -o -").await;
        let initial_error = carol_view_error().await;
        let request_output = fixture.run_ok("request @sealed.png --views 5 --user carol").await;
        assert!(
            request_output.contains("request 1 is awaiting") && !request_output.contains("alice"),
            "the owner must not be revealed to a requester: {request_output}"
        );
        assert!(request_output.contains("`client inbox --user carol`"), "{request_output}");
        // Carol's error does not reveal that another user has viewed the image.
        fixture.run_ok("view --input @sealed.png --user dave -o @dave.png").await;
        assert_eq!(carol_view_error().await, initial_error);
        assert_eq!(fixture.run_ok("request @sealed.png --views 5 --user carol").await, request_output);
        let carol_inbox = fixture.run_ok("inbox --user carol").await;
        assert!(
            carol_inbox.contains("5 views of sealed.png: pending"),
            "the inbox should use the requester's file name: {carol_inbox}"
        );

        let inbox = fixture.run_ok("inbox --user alice").await;
        assert!(
            inbox.contains("1     carol requests 5 views of photo.png\n") && inbox.contains("client approve"),
            "{inbox}"
        );
        fixture.run_expecting(3, "approve 1 --user dave").await;
        fixture.run_expecting(3, "approve 2 --user alice").await;
        // An image keeps its name in a directory, and a second one does not overwrite the first.
        for name in ["opened/photo.png", "opened/photo-2.png"] {
            let output = fixture.run_ok("view --input @sealed.png --user alice -o @opened/").await;
            assert!(with_forward_slashes(&output).contains(name), "{output}");
        }
        let approval = fixture.run_ok("approve 1 --views 3 --user alice").await;
        assert!(approval.contains("granted carol 3 views of photo.png"), "{approval}");
        let second_approval = fixture.run_expecting(1, "approve 1 --user alice").await;
        assert!(second_approval.contains("already approved for 3 views"), "{second_approval}");
        let output = fixture.run_ok("view --input @sealed.png --user carol -o @carol.png").await;
        assert!(output.contains("2 of 3 views left") && fixture.read("carol.png") == fixture.original, "{output}");
        let inbox_after_approval = fixture.run_ok("inbox --all --user carol").await;
        assert!(
            inbox_after_approval.contains("you asked alice for 5 views")
                && inbox_after_approval.contains("approved, 3 views"),
            "{inbox_after_approval}"
        );

        fixture.run_ok("request @sealed.png --user dave").await;
        // Using the wrong command with this number must not permanently reject Dave's request.
        fixture.run_expecting(5, "withdraw 2 --user alice").await;
        fixture.run_expecting(5, "refuse 2 --user dave").await;
        fixture.run_ok("refuse 2 --user alice").await;
        fixture.run_ok("request @sealed.png --user dave").await;
        let replacement = fixture.run_ok("request @sealed.png --views 2 --user dave").await;
        assert!(
            replacement.contains("request 4 is awaiting") && replacement.contains("replaces request 3"),
            "{replacement}"
        );
        fixture.run_ok("withdraw 4 --user dave").await;
        assert!(fixture.run_ok("inbox --user alice").await.contains("No pending requests or offers"));
        fixture.run_expecting(1, "request @sealed.png --user alice").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn commands_accept_multiple_images() {
        let fixture = SharingFixture::start(&["alice", "bob"]).await;
        fs::write(fixture.path("hill.png"), test_png(8)).unwrap();
        fixture.run_ok("encrypt @photo.png @hill.png --owner alice --to bob=2 -o @got/").await;
        let sealed_files = "@got/locked_photo.png @got/locked_hill.png";
        let output =
            fixture.run_expecting(1, &format!("encrypt {sealed_files} --owner alice --to bob=1 -o @twice/")).await;
        assert_eq!(output.matches("is already encrypted").count(), 2, "{output}");
        fixture.run_ok(&format!("view {sealed_files} --user bob -o @opened/")).await;
        assert!(fixture.read("opened/photo.png") == fixture.original && fixture.read("opened/hill.png") == test_png(8));
        let output = fixture.run_expecting(1, &format!("view {sealed_files} @photo.png --user bob -o @opened/")).await;
        assert!(
            output.contains("opened 2 of 3 images") && output.contains("photo.png: image is not encrypted"),
            "{output}"
        );
        assert!(fixture.read("opened/photo-2.png") == fixture.original);
        fixture.run_expecting(5, &format!("view {sealed_files} --user bob -o @opened/")).await;
        assert_eq!(fs::read_dir(fixture.path("opened")).unwrap().count(), 4, "a denied view should not write a file");
        fixture.run_expecting(2, &format!("view {sealed_files} --user bob -o @one.png")).await;

        // A directory expands to its images. The last positional argument is the user, regardless of flag order.
        fixture.run_ok("grant @got/ --views 1 bob --user alice").await;
        fs::write(fixture.path("other.png"), test_png(77)).unwrap();
        let output = fixture.run_expecting(1, "grant @got/ @other.png bob --views 1 --user alice").await;
        assert!(
            output.contains("changed permissions for 2 of 3 images")
                && output.contains("other.png: image is not encrypted"),
            "{output}"
        );
        let missing_user_error = fixture.run_expecting(2, &format!("revoke {sealed_files} --user alice")).await;
        assert!(missing_user_error.contains("locked_hill.png is an image, not a user"), "{missing_user_error}");
        let rights = fixture.run_client("rights @got/ --user bob -o json").await.1;
        for (line, name) in rights.lines().zip(["locked_hill.png", "locked_photo.png"]) {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            assert!(line["file"].as_str().unwrap().ends_with(name) && line["right"]["left"] == 2, "{line}");
        }

        // A range, unlike explicit numbers, is listed for confirmation first.
        fixture.run_ok("request @got/ --user bob").await;
        let confirmation = fixture.run_expecting(1, "refuse 1-9 --user alice").await;
        assert!(
            confirmation.contains("2     bob requests 1 view of") && confirmation.contains("pass --yes"),
            "{confirmation}"
        );
        fixture.run_ok("approve 1 --user alice").await;
        let output = fixture.run_expecting(1, "refuse 1 2 --user alice").await;
        assert!(output.contains("refused 1 of 2 requests and offers") && output.contains("1: "), "{output}");
    }
}
