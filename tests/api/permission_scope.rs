//! Which images and recipients a permission command reaches, if a photo was encrypted several times.

use std::fs;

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
        ("expire @trip --in 1d", true),
        ("returns @trip --allow", false),
        ("grant @trip @trip/a.png bob --views 1", true),
        ("grant @trip @work bob --views 1", true),
        ("grant @plain bob --views 1", true),
        ("quota @trip bob --views 0", true),
        ("expire @trip --in 0s", true),
    ] {
        let output = fixture.run_ok(&format!("{command} --user alice")).await;
        let after = history().await;
        assert_eq!(after != before, reaches_work, "{command}: {output}");

        before = after;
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
