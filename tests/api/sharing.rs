//! End-to-end tests of the `client` binary against real nodes, covering users and rights as documented in README.md and
//! docs/sharing.md.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use image_cloud_base::id::{ImageId, RequestId};
use image_cloud_base::time::now;
use image_cloud_image::{Limits, header_of};
use rustix::process::Signal;
use testkit::{DEADLINE, Story, TestCluster, picture};

fn journal(story: &Story, name: &str) -> PathBuf {
    let image = image_id(story);
    let cluster = fs::read_dir(story.path("keys")).unwrap().next().unwrap().unwrap().path();
    cluster.join(name).join("journal").join(image.to_string())
}

/// Returns the ID of the request that spent the image's first view.
async fn first_view(story: &Story) -> RequestId {
    let views = story.done("views @sealed.png --user alice -o json").await;
    let views: serde_json::Value = serde_json::from_str(views.lines().next().unwrap()).unwrap();
    views[0]["id"].as_str().unwrap().parse().unwrap()
}

/// Recreates the journal entry for `view`, as if the client had been killed after the response but before writing the
/// image.
fn interrupt(story: &Story, name: &str, view: RequestId) {
    fs::write(journal(story, name), format!("{{\"id\":\"{view}\",\"action\":\"view\"}}\n")).unwrap();
    fs::set_permissions(journal(story, name), PermissionsExt::from_mode(0o600)).unwrap();
}

fn image_id(story: &Story) -> ImageId {
    let header = header_of(&story.read("sealed.png"), &Limits::default()).unwrap();
    ImageId(*blake3::hash(header.as_bytes()).as_bytes())
}

#[tokio::test(flavor = "multi_thread")]
async fn bob_opens_it_as_often_as_alice_says() {
    let story = Story::on_nodes(3, &["alice", "bob"], "").await;
    story.done("encrypt --input @photo.png --owner alice --to bob=2 -o @sealed.png").await;
    let said = story.done("view --input @sealed.png --user bob -o @a.png").await;
    assert!(said.contains("1 of 2 views left"), "{said}");
    story.done("view --input @sealed.png --user bob -o @b.png").await;
    assert!(story.read("a.png") == story.original && story.read("b.png") == story.original, "bit for bit");
    story.ends(5, "view --input @sealed.png --user bob -o @c.jpg").await;
    assert_eq!(story.read("c.png"), story.read("sealed.png"), "the Access Denied picture, as a .png");
    assert!(!story.path("c.jpg").exists());
    assert!(!journal(&story, "bob").exists(), "nothing was spent, so nothing is left to open at no cost");
    story.ends(5, "view --input @sealed.png --user bob -o @denied.png").await;
    assert_eq!(story.read("denied.png"), story.read("sealed.png"), "the same where the picture would have been");

    story.done("grant @sealed.png bob --views 1 --user alice").await;
    story.ends(1, "view --input @sealed.png --user bob -o @a.png").await;
    let rights = story.done("rights @sealed.png --user bob").await;
    assert!(rights.contains("bob") && rights.contains("alice"), "{rights}");
    story.done("view --input @sealed.png --user bob -o @d.png").await;
    assert_eq!(story.read("d.png"), story.original, "what could not be written was not spent");

    story.done("grant @sealed.png bob --views 5 --user alice").await;
    story.ends(5, "grant @sealed.png bob --views 5 --user bob").await;
    story.done("revoke @sealed.png bob --user alice").await;
    story.ends(5, "view --input @sealed.png --user bob -o @e.png").await;
    story.done("view --input @sealed.png --user alice -o @f.png").await;
    assert_eq!(story.read("f.png"), story.original, "the owner's views are not counted");

    let views = story.done("views @sealed.png --user alice").await;
    assert_eq!(views.matches("viewed").count(), 3, "{views}");
    assert!(story.done("images --user alice").await.contains(&image_id(&story).to_string()));
    let audit = story.done("audit verify @sealed.png --user alice").await;
    assert!(audit.contains("the chain is whole: 6 entries"), "{audit}");
    story.ends(5, "audit verify @sealed.png --user bob").await;
}

/// The examples in README.md and docs/sharing.md run verbatim. Blocks that need several machines are tagged `bash`
/// instead of `sh` and are skipped.
#[tokio::test(flavor = "multi_thread")]
async fn the_examples_can_be_typed_as_they_stand() {
    let readme = include_str!("../../README.md").split("\n## Share a picture\n").nth(1).unwrap();
    type_as_it_stands(readme.split("\n## Limits\n").next().unwrap()).await;
    // The examples after this heading use the cluster key file, which has a different path in tests.
    let page = include_str!("../../docs/sharing.md");
    type_as_it_stands(page.split("\n## Without an owner\n").next().unwrap()).await;
}

/// Runs a page's examples in a shell, with a fresh cluster and `photo.jpg` in the working directory.
async fn type_as_it_stands(page: &str) {
    let blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let may_end_with = |line: &str| match line.split_once("exit code ") {
        Some((command, code)) => {
            let command = command.split('#').next().unwrap();
            format!("{command} && exit 99 || test $? = {}", code.chars().next().unwrap())
        }
        None => line.to_owned(),
    };
    let lines: Vec<String> = blocks.flat_map(str::lines).map(may_end_with).collect();
    assert!(lines.len() > 9 && lines.iter().any(|line| line.ends_with("= 5")), "{lines:#?}");

    let cluster = TestCluster::single("").await;
    let directory = tempfile::tempdir().unwrap();
    let mut photo = std::io::Cursor::new(Vec::new());
    let decoded = image::load_from_memory(&picture(7)).unwrap();
    decoded.write_to(&mut photo, image::ImageFormat::Jpeg).unwrap();
    fs::write(directory.path().join("photo.jpg"), photo.into_inner()).unwrap();
    let client = format!(
        "client() {{ {} \"$@\" --config {}/cluster.toml; }}",
        env!("CARGO_BIN_EXE_client"),
        cluster.directory().display()
    );
    let script = format!("set -ex\n{client}\n{}\n", lines.join("\n"));
    let mut shell = tokio::process::Command::new("bash");
    shell.arg("-c").arg(script).current_dir(directory.path()).env("CLOUD_KEYS", directory.path().join("keys"));
    let output = shell.env_remove("CLOUD_NODES").output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The journal entry is written before the request is sent, so after any failure the client retries with the same
/// request ID.
#[tokio::test(flavor = "multi_thread")]
async fn a_view_whose_answer_was_lost_is_not_spent_twice() {
    let story = Story::begin(&["alice", "bob"]).await;
    story.done("encrypt --input @photo.png --owner alice --to bob=2 -o @sealed.png").await;
    story.done("view --input @sealed.png --user bob -o @a.png").await;
    assert!(!journal(&story, "bob").exists(), "complete");

    let first = first_view(&story).await;
    interrupt(&story, "bob", first);
    let said = story.done("view --input @sealed.png --user bob -o @b.png").await;
    assert!(said.contains("1 of 2 views left"), "{said}");
    assert_eq!(story.read("b.png"), story.original);
    let said = story.done("view --input @sealed.png --user bob -o @c.png").await;
    assert!(said.contains("0 of 2 views left"), "{said}");
}

/// A retry gets the ledger's cached result, so the key release needs its own revocation check.
#[tokio::test(flavor = "multi_thread")]
async fn a_spent_view_opens_nothing_once_the_right_is_taken_back() {
    let story = Story::begin(&["alice", "bob"]).await;
    story.done("encrypt --input @photo.png --owner alice --to bob=5 -o @sealed.png").await;
    story.done("view --input @sealed.png --user bob -o @a.png").await;
    let first = first_view(&story).await;

    story.done("revoke @sealed.png bob --user alice").await;
    interrupt(&story, "bob", first);
    let said = story.ends(5, "view --input @sealed.png --user bob -o @b.png").await;
    assert!(said.contains("taken the right to open this image back"), "{said}");

    story.done("grant @sealed.png bob --views 5 --user alice").await;
    interrupt(&story, "bob", first);
    story.done("view --input @sealed.png --user bob -o @c.png").await;
    assert_eq!(story.read("c.png"), story.original, "granted again");

    story.cluster.done("expel alice").await;
    let said = story.ends(5, "view --input @sealed.png --user bob -o @d.png").await;
    assert!(said.contains("expelled"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn several_pictures_open_under_their_names() {
    let story = Story::begin(&["alice", "bob"]).await;
    fs::write(story.path("hill.png"), picture(8)).unwrap();
    story.done("encrypt @photo.png @hill.png --owner alice --to bob=2 -o @got/").await;
    let locked = "@got/locked_photo.png @got/locked_hill.png";
    let said = story.ends(1, &format!("encrypt {locked} --owner alice --to bob=1 -o @twice/")).await;
    assert_eq!(said.matches("is locked already").count(), 2, "{said}");
    story.done(&format!("view {locked} --user bob -o @opened/")).await;
    assert!(story.read("opened/photo.png") == story.original && story.read("opened/hill.png") == picture(8));
    let said = story.ends(1, &format!("view {locked} @photo.png --user bob -o @opened/")).await;
    assert!(
        said.contains("opened 2 of 3 pictures") && said.contains("photo.png: this picture is not locked"),
        "{said}"
    );
    assert!(story.read("opened/photo-2.png") == story.original);
    story.ends(5, &format!("view {locked} --user bob -o @opened/")).await;
    assert_eq!(fs::read_dir(story.path("opened")).unwrap().count(), 4, "nothing is written for a refusal");
    story.ends(2, &format!("view {locked} --user bob -o @one.png")).await;

    // A directory expands to its images. The last positional argument is the user, regardless of flag order.
    story.done("grant @got/ --views 1 bob --user alice").await;
    fs::write(story.path("other.png"), picture(77)).unwrap();
    let said = story.ends(1, "grant @got/ @other.png bob --views 1 --user alice").await;
    assert!(said.contains("changed the rights to 2 of 3 pictures") && said.contains("other.png: this"), "{said}");
    let forgotten = story.ends(2, &format!("revoke {locked} --user alice")).await;
    assert!(forgotten.contains("locked_hill.png is a picture: name the user"), "{forgotten}");
    let rights = story.client("rights @got/ --user bob -o json").await.1;
    for (line, name) in rights.lines().zip(["locked_hill.png", "locked_photo.png"]) {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        assert!(line["file"].as_str().unwrap().ends_with(name) && line["right"]["left"] == 2, "{line}");
    }

    // A range, unlike explicit numbers, is listed for confirmation first.
    story.done("request @got/ --user bob").await;
    let shown = story.ends(1, "refuse 1-9 --user alice").await;
    assert!(shown.contains("2     bob asks for 1 view of") && shown.contains("add --yes"), "{shown}");
    story.done("approve 1 --user alice").await;
    let said = story.ends(1, "refuse 1 2 --user alice").await;
    assert!(said.contains("refused 1 of 2 requests and offers") && said.contains("1: "), "{said}");
}

/// If the client is killed at any point between sending the request and writing the image, the next run reuses the view
/// that was already spent.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_is_killed_on_its_way_pays_no_second_view() {
    const VIEWS: u64 = 12;
    let story = Story::on_nodes(3, &["alice", "bob"], "").await;
    story.done(&format!("encrypt --input @photo.png --owner alice --to bob={VIEWS} -o @sealed.png")).await;
    let (mut killed_on_the_way, mut for_nothing) = (0, 0);
    let coordinator = story.cluster.settled().await.node;
    let followers = |signal| {
        for id in story.cluster.running().into_iter().filter(|id| *id != coordinator.0) {
            story.cluster.signal(id, signal);
        }
    };
    for number in 0..VIEWS {
        let view = format!("view --input @sealed.png --user bob -o @{number}.png");
        // The first client is guaranteed to be killed mid-request, because its view cannot commit. The others are
        // killed at arbitrary points.
        if number == 0 {
            followers(Signal::STOP);
        }
        let mut client = story.cluster.client_command(&story.words(&view));
        let mut client = client.stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        // The whole operation takes a few milliseconds, so poll faster than `wait_for`.
        let deadline = now() + DEADLINE;
        while !journal(&story, "bob").exists() && client.try_wait().unwrap().is_none() {
            assert!(now() < deadline, "view {number} neither asks nor ends");
            tokio::task::yield_now().await;
        }
        tokio::time::sleep(Duration::from_millis(number)).await;
        client.kill().await.unwrap();
        if number == 0 {
            followers(Signal::CONT);
            story.cluster.settled().await;
        }
        let (has_entry, has_picture) = (journal(&story, "bob").exists(), story.path(&format!("{number}.png")).exists());
        killed_on_the_way += u64::from(has_entry && !has_picture);
        // The journal entry is deleted last. If the client is killed after writing the image but before that deletion,
        // the next run reuses the same view. There is no next run after the last iteration.
        for_nothing += u64::from(has_entry && has_picture && number + 1 < VIEWS);
        if !has_picture {
            story.done(&view).await;
        }
        assert!(story.read(&format!("{number}.png")) == story.original, "view {number}");
    }
    println!("{killed_on_the_way} of {VIEWS} were killed on the way");
    assert!(killed_on_the_way > 0, "never killed on the way");
    let rights = story.done("rights @sealed.png --user bob -o json").await;
    let rights: serde_json::Value = serde_json::from_str(rights.lines().next().unwrap()).unwrap();
    assert_eq!(rights["right"]["spent"], VIEWS - for_nothing, "{rights}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_copy_is_told_and_costs_no_view() {
    let story = Story::begin(&["alice", "bob"]).await;
    story.done("encrypt --input @photo.png --owner alice --to bob=1 --form stored -o @sealed.png").await;
    let mut damaged = story.read("sealed.png");
    let place = damaged.len() - 2000;
    damaged[place] ^= 1;
    fs::write(story.path("damaged.png"), damaged).unwrap();
    story.ends(6, "view --input @damaged.png --user bob -o @a.png").await;
    assert!(!story.path("a.png").exists());
    let rights = story.done("rights @sealed.png --user bob -o json").await;
    assert!(rights.contains(r#""left":1"#), "{rights}");
    story.done("view --input @sealed.png --user bob -o @a.png").await;
    assert_eq!(story.read("a.png"), story.original);
    story.ends(5, "view --input @sealed.png --user bob -o @b.png").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leased_views_open_without_any_node_and_go_back_where_the_owner_allows_it() {
    let mut story = Story::begin(&["alice", "bob"]).await;
    story.done("encrypt --input @photo.png --owner alice --to bob=3 --local -o @sealed.png").await;
    story.ends(1, "lease @sealed.png --views 4 --for 1h --user bob").await;
    story.done("lease @sealed.png --views 3 --for 1h --user bob").await;
    story.ends(5, "view --input @sealed.png --user bob -o @no.png").await;
    story.ends(1, "lease return @sealed.png --views 1 --user bob").await;
    story.done("returns @sealed.png --allow --user alice").await;
    story.done("lease return @sealed.png --views 1 --user bob").await;
    let said = story.done("view --input @sealed.png --user bob -o @a.png").await;
    assert!(said.contains("0 of 3 views left"), "{said}");
    story.done("audit verify @sealed.png --user alice").await;

    // Alice can also allow lease returns at seal time, whether she seals on a node or locally.
    for (where_, to) in [("", "returned-1.png"), ("--local", "returned-2.png")] {
        let seal = format!("encrypt --input @photo.png --owner alice --to bob=1 --leases-returnable {where_} -o @{to}");
        story.done(&seal).await;
        story.done(&format!("lease @{to} --views 1 --for 1h --user bob")).await;
        story.done(&format!("lease return @{to} --views 1 --user bob")).await;
        story.done(&format!("returns @{to} --user alice --forbid")).await;
        story.done(&format!("audit verify @{to} --user alice")).await;
        story.done(&format!("view --input @{to} --user bob -o @back-{to}")).await;
    }
    story.ends(2, "encrypt --input @photo.png --leases-returnable -o @no.png").await;
    for node in story.cluster.running() {
        story.cluster.kill(node);
    }
    let said = story.done("view --input @sealed.png --user bob --offline -o @b.png").await;
    assert!(said.contains("1 leased view left"), "{said}");
    story.done("view --input @sealed.png --user bob --offline -o @c.png").await;
    assert!([story.read("a.png"), story.read("b.png"), story.read("c.png")].iter().all(|file| *file == story.original));
    story.ends(5, "view --input @sealed.png --user bob --offline -o @d.png").await;
}

/// An owner can refer to an image by an ID prefix immediately after sealing, even if the file has been deleted.
#[tokio::test(flavor = "multi_thread")]
async fn a_picture_is_named_by_its_id_too() {
    let story = Story::begin(&["alice", "bob"]).await;
    story.done("encrypt --input @photo.png --owner alice --to bob=1 -o @sealed.png").await;
    let id = image_id(&story).to_string();
    let images = story.done("images --user alice").await;
    assert!(images.contains(&id) && images.contains("photo.png") && images.contains("bob: 1 of 1"), "{images}");
    let short = &id[..12];
    assert!(story.done(&format!("inspect {short}")).await.contains("payload bytes"));
    story.done(&format!("view {short} --user alice -o @a.png")).await;
    assert_eq!(story.read("a.png"), story.original);

    fs::remove_file(story.path("sealed.png")).unwrap();
    let gone = story.ends(3, &format!("view {short} --user alice -o @b.png")).await;
    assert!(gone.contains("sealed.png, and is not there any more"), "{gone}");
    story.done(&format!("revoke {short} bob --user alice")).await;
    assert!(story.done(&format!("rights {short} --user alice")).await.contains("revoked"));
    story.ends(3, "rights 0123456789abcdef --user alice").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_keys_open_what_was_sealed_before_and_a_name_is_taken_once() {
    let story = Story::begin(&["alice", "bob"]).await;
    story.done("encrypt --input @photo.png --owner alice --to bob=2 -o @sealed.png").await;
    story.done("keys export --user bob -o @old.toml").await;
    story.done("keys rotate --user bob").await;
    story.done("view --input @sealed.png --user bob -o @a.png").await;
    assert_eq!(story.read("a.png"), story.original);
    let whoami = story.done("whoami --user bob -o json").await;
    assert!(whoami.contains("\"key_is_current\":true"), "{whoami}");

    // The old keys are no longer valid.
    let old = story.path("elsewhere");
    story.cluster.done(&format!("keys import {} --keys {}", story.path("old.toml").display(), old.display())).await;
    let view = format!("view --input {} --user bob --keys {}", story.path("sealed.png").display(), old.display());
    let (code, _, stderr) = story.cluster.client(&format!("{view} -o {}", story.path("b.png").display())).await;
    assert!(code == 5 && stderr.contains("replaced"), "{code}: {stderr}");

    let elsewhere = format!("register Bob --keys {}", story.path("third").display());
    let (code, _, stderr) = story.cluster.client(&elsewhere).await;
    assert!(code == 1 && stderr.contains("this name is taken"), "{code}: {stderr}");
    let mine = story.ends(1, "register Alice").await;
    assert!(mine.contains("alice is registered already, with keys on this machine"), "{mine}");
    let stranger = story.ends(3, "encrypt --input @photo.png --owner alice --to dave=1 -o @other.png").await;
    assert!(stranger.contains("client register dave"), "{stranger}");
    let users = story.cluster.client("users").await.1;
    assert!(users.contains("alice") && users.contains("bob"), "{users}");
    story.cluster.done("expel bob").await;
    story.ends(5, "view --input @sealed.png --user bob -o @c.png").await;
    for gift in ["grant @sealed.png bob --views 1", "encrypt --input @photo.png --to bob=1 -o @other.png"] {
        let gift =
            if gift.starts_with("grant") { format!("{gift} --user alice") } else { format!("{gift} --owner alice") };
        let told = story.ends(3, &gift).await;
        assert!(told.contains("bob was expelled") && !told.contains("register"), "{told}");
    }
}

/// Carol got the file from a third party. She requests views while Alice is offline, and Alice later approves fewer
/// than requested.
#[tokio::test(flavor = "multi_thread")]
async fn whoever_has_a_locked_picture_may_ask_its_owner_for_views() {
    let story = Story::begin(&["alice", "carol", "dave"]).await;
    story.done("encrypt --input @photo.png --owner alice --to dave=1 -o @sealed.png").await;
    let carols_refusal = async || story.ends(5, "view --input @sealed.png --user carol -o -").await;
    let refusal_before_any_view = carols_refusal().await;
    let asked = story.done("request @sealed.png --views 5 --user carol").await;
    assert!(
        asked.contains("request 1 waits") && !asked.contains("alice"),
        "a stranger does not learn whose it is: {asked}"
    );
    // Carol's error does not reveal that another user has viewed the image.
    story.done("view --input @sealed.png --user dave -o @dave.png").await;
    assert_eq!(carols_refusal().await, refusal_before_any_view);
    assert_eq!(story.done("request @sealed.png --views 5 --user carol").await, asked);
    let own = story.done("inbox --user carol").await;
    assert!(own.contains("5 views of sealed.png: no answer yet"), "by the name that she knows: {own}");

    let inbox = story.done("inbox --user alice").await;
    assert!(
        inbox.contains("1     carol asks for 5 views of photo.png\n") && inbox.contains("client approve"),
        "{inbox}"
    );
    story.ends(3, "approve 1 --user dave").await;
    story.ends(3, "approve 2 --user alice").await;
    // With the default output name, a second image does not overwrite the first.
    for name in ["viewable_image.png", "viewable_image-2.png"] {
        let said = story.done("view --input @sealed.png --user alice -o @opened/").await;
        assert!(said.contains(name), "{said}");
    }
    let given = story.done("approve 1 --views 3 --user alice").await;
    assert!(given.contains("gave carol 3 views of photo.png"), "{given}");
    let again = story.ends(1, "approve 1 --user alice").await;
    assert!(again.contains("approved before: 3 views"), "{again}");
    let said = story.done("view --input @sealed.png --user carol -o @carol.png").await;
    assert!(said.contains("2 of 3 views left") && story.read("carol.png") == story.original, "{said}");
    let answered = story.done("inbox --all --user carol").await;
    assert!(answered.contains("you asked alice for 5 views") && answered.contains("approved, 3 views"), "{answered}");

    story.done("request @sealed.png --user dave").await;
    // Using the wrong command with this number must not permanently reject Dave's request.
    story.ends(5, "withdraw 2 --user alice").await;
    story.ends(5, "refuse 2 --user dave").await;
    story.done("refuse 2 --user alice").await;
    story.done("request @sealed.png --user dave").await;
    let other = story.done("request @sealed.png --views 2 --user dave").await;
    assert!(other.contains("request 4 waits") && other.contains("in place of request 3"), "{other}");
    story.done("withdraw 4 --user dave").await;
    assert!(story.done("inbox --user alice").await.contains("nothing waits"));
    story.ends(1, "request @sealed.png --user alice").await;
}
