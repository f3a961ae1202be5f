//! Repeating `share --expires` adds no views, and every share reports when its file expires.

use std::fs;

use image_cloud_base::time::format_local;
use serde_json::Value;
use testkit::{SharingFixture, test_png};

/// Returns the results of the images.
async fn run_json(fixture: &SharingFixture, command: &str) -> Vec<Value> {
    let output = fixture.run_ok(&format!("{command} --json --user alice")).await;
    let results = output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    results.filter(|result| result["type"] == "shared").collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn file_is_reused_only_on_the_same_terms_and_otherwise_the_views_move() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    // The first share, the second share, and whether that reuses the file.
    let cases = [
        ("--to bob=2 --expires 100h", "--to bob=2 --expires 100h", true),
        ("--to bob=2,carol=2 --expires 100h", "--to bob=2 --expires 111h", true),
        ("--to bob=2 --expires 100h", "--to bob=2 --expires 112h", false),
        ("--to bob=2 --expires 100h", "--to bob=2 --expires 99h", false),
        ("--to bob=2", "--to bob=2 --expires 100h", false),
        ("--to bob=2 --expires 100h", "--to bob=2 -o @elsewhere/", false),
    ];
    for (seed, case) in (10..).zip(cases) {
        let (first_options, second_options, should_reuse) = case;
        fs::write(fixture.path(&format!("{seed}.png")), test_png(seed)).unwrap();
        let first = run_json(&fixture, &format!("share @{seed}.png {first_options}")).await.remove(0);
        let second = run_json(&fixture, &format!("share @{seed}.png {second_options}")).await.remove(0);
        assert_eq!(second["image"] == first["image"], should_reuse, "{case:?}");
        assert!(second["recipients"][0]["views"] == 2 && second["expires_unix_ms"].is_u64(), "{case:?}: {second}");
        let rights = fixture.run_ok(&format!("rights @locked_{seed}.png --user bob -o json")).await;
        assert_eq!(rights.contains("\"left\":0"), !should_reuse, "{case:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_share_of_equal_photos_reuses_each_file() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fs::create_dir(fixture.path("trip")).unwrap();
    // The equal photos are too far apart to be in progress at the same time.
    for (number, seed) in [1, 2, 3, 4, 5, 6, 1, 7].into_iter().enumerate() {
        fs::write(fixture.path(&format!("trip/{number}.png")), test_png(seed)).unwrap();
    }
    let share = async |inputs: &str| run_json(&fixture, &format!("share {inputs} --to bob=1 --expires 7d")).await;
    share("@trip/0.png @trip/1.png @trip/6.png").await;
    let resumed = share("@trip").await;
    let reused: Vec<usize> = (0..resumed.len()).filter(|index| resumed[*index]["already_encrypted"] == true).collect();
    assert_eq!(reused, [0, 1, 6]);
}

#[tokio::test(flavor = "multi_thread")]
async fn expiry_is_reported_and_stays_with_its_recipient() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    let expiry = run_json(&fixture, "share @photo.png --to bob=1 --expires 1d").await[0]["expires_unix_ms"].clone();
    let date = format_local(expiry.as_u64().unwrap());
    for command in
        ["share @photo.png --to bob=1", "share @locked_photo.png --to bob=1", "album Trip @photo.png --to bob=1"]
    {
        let text = fixture.run_ok(&format!("{command} --user alice")).await;
        assert!(text.contains(&date) && !text.contains("30 days"), "{command}: {text}");
    }
    assert!(run_json(&fixture, "album Trip --to carol=1").await[0]["expires_unix_ms"].is_null());

    fs::write(fixture.path("photo.png"), test_png(1)).unwrap();
    for result in run_json(&fixture, "album Trip @photo.png").await {
        let expected = if result["recipients"][0]["user"] == "bob" { &expiry } else { &Value::Null };
        assert_eq!(&result["expires_unix_ms"], expected, "an edit inherits it");
    }
}
