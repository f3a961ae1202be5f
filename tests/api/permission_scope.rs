//! Which images and recipients a permission command reaches, if a photo was encrypted several times.

use std::fs;

use testkit::files::with_forward_slashes;
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::{SharingFixture, test_png};

#[tokio::test(flavor = "multi_thread")]
async fn folder_never_widens_access_in_another_folder() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    for folder in ["trip", "work", "plain"] {
        fs::create_dir(fixture.path(folder)).unwrap();
        fs::write(fixture.path(&format!("{folder}/a.png")), test_png(1)).unwrap();
    }
    for folder in ["trip", "work"] {
        fixture.run_ok(&format!("encrypt @{folder} --owner alice --to bob=1 -o @{folder}/")).await;
    }
    let history = async || fixture.run_ok("views @work/locked_a.png --user alice -o json").await;
    let mut before = history().await;
    for (command, reaches_work) in [
        ("grant @trip bob --views 1", false),
        ("quota @trip bob --views 5", false),
        ("expire @trip --never", false),
        ("expire @trip --in 1d", false),
        ("returns @trip --allow", false),
        ("grant @trip @trip/a.png bob --views 1", true),
        ("grant @trip @work bob --views 1", true),
        ("grant @plain bob --views 1", true),
        ("quota @trip bob --views 0", true),
        ("revoke @trip bob", true),
        ("expire @trip --in 0s", true),
    ] {
        let output = fixture.run_ok(&format!("{command} --user alice")).await;
        let after = history().await;
        assert_eq!(after != before, reaches_work, "{command}: {output}");
        assert_eq!(output.contains("not among the inputs"), !reaches_work, "{command}: {output}");
        before = after;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoke_closes_or_names_a_link_with_the_name_of_a_user() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    let cases = [
        ("", "/a.png"),
        ("--to carol=1", "/a.png"),
        ("--to carol=1", ""),
        ("--to bob=1", ""),
        ("--to bob=1", "/locked_a.png"),
    ];
    for (seed, (recipient, file)) in (1..).zip(cases) {
        fs::create_dir(fixture.path(&format!("{seed}"))).unwrap();
        fs::write(fixture.path(&format!("{seed}/a.png")), test_png(seed)).unwrap();
        let url = fixture.run_client(&format!("share @{seed} --link Bob=3 {recipient} --user alice")).await.1;
        let link = ShareLinkClient::new(&fixture, &url);
        let views = async || remaining_views(&link.status().await.unwrap()).iter().sum::<u64>();
        let output = fixture.run_ok(&format!("revoke @{seed}{file} Bob --user alice")).await;
        let hint = output.split('`').find_map(|text| text.strip_prefix("client "));
        assert_eq!(hint.is_some(), recipient.contains("bob"), "{output}");
        if let Some(command) = hint {
            assert_eq!(views().await, 3);
            fixture.run_ok(&with_forward_slashes(command)).await;
        }
        assert_eq!(views().await, 0, "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_show_unlimited_and_withdrawn_links() {
    let fixture = SharingFixture::start(&["alice"]).await;
    fixture.run_ok("share @photo.png --link Grandma --user alice").await;
    for command in ["rights @photo.png", "views @photo.png", "images"] {
        let table = fixture.run_client(&format!("{command} --user alice")).await.1;
        assert!(table.contains("unlimited") && !table.contains("1000000"), "{table}");
    }
    fixture.run_ok("withdraw 1 --user alice").await;
    for command in ["rights @photo.png", "images"] {
        let table = fixture.run_ok(&format!("{command} --user alice")).await;
        assert!(table.contains("withdrawn"), "{table}");
    }
    assert!(fixture.run_ok("rights @photo.png --user alice -o json").await.contains("\"left\":1000000"));
}
