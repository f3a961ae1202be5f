//! Repeating `share --expires` adds no views, and every share reports when its file expires.

use std::fs;

use image_cloud_base::time::format_local;
use serde_json::Value;
use testkit::files::with_forward_slashes;
use testkit::{SharingFixture, test_png};

/// Returns the results of the images.
async fn run_json(fixture: &SharingFixture, command: &str) -> Vec<Value> {
    let output = fixture.run_ok(&format!("{command} --json --user alice")).await;
    let results = output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    results.filter(|result| result["type"] == "shared").collect()
}

fn warnings(result: &Value) -> Vec<&str> {
    result["warnings"].as_array().unwrap().iter().map(|warning| warning.as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn file_is_reused_only_on_the_same_terms_and_any_other_open_copy_is_named() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    // The first share, a change, the second share, whether that reuses the file, and whether it warns.
    let cases = [
        ("--to bob=2 --expires 100h", "", "--to bob=2 --expires 100h", true, false),
        ("--to bob=2,carol=2 --expires 100h", "", "--to bob=1 --expires 111h", true, false),
        ("--to bob=2 --expires 100h", "", "--to bob=2 --expires 112h", false, true),
        ("--to bob=2 --expires 100h", "", "--to bob=2 --expires 99h", false, true),
        ("--to bob=2", "", "--to bob=2 --expires 100h", false, true),
        ("--to bob=2 --expires 100h", "", "--to bob=2 --expires 100h -o @elsewhere/", false, true),
        ("--to carol=2 --expires 100h", "", "--to bob=2 --expires 100h", false, false),
        ("--to carol=2 --expires 100h", "grant ID bob --views 1", "--to bob=2 --expires 100h", false, true),
        ("--to bob=2 --expires 100h", "expire ID --in 99h", "--to bob=2 --expires 100h", false, true),
        ("--to bob=2 --expires 100h", "", "--to bob=2 -o @elsewhere/", false, false),
    ];
    for (seed, case) in (10..).zip(cases) {
        let (first_options, change, second_options, should_reuse, should_warn) = case;
        fs::write(fixture.path(&format!("{seed}.png")), test_png(seed)).unwrap();
        let first = run_json(&fixture, &format!("share @{seed}.png {first_options}")).await.remove(0);
        let first_id = &first["image"].as_str().unwrap()[..12];
        if !change.is_empty() {
            fixture.run_ok(&format!("{} --user alice", change.replace("ID", first_id))).await;
        }
        let second_share = format!("share @{seed}.png {second_options}");
        let second = run_json(&fixture, &second_share).await.remove(0);
        assert_eq!(second["image"] == first["image"], should_reuse, "{case:?}");
        assert_eq!(warnings(&second).len(), usize::from(should_warn), "{case:?}: {second}");
        let Some(warning) = warnings(&second).pop() else { continue };

        // A repeat reuses the new file, and warns for as long as the first one is open.
        let repeat = run_json(&fixture, &second_share).await.remove(0);
        assert_eq!((&repeat["image"], &repeat["warnings"]), (&second["image"], &second["warnings"]), "{case:?}");
        let hint = format!("revoke {first_id} bob --user alice");
        assert!(warning.ends_with(&format!("if that copy should end too, run `client {hint}`")), "{warning}");
        fixture.run_ok(&with_forward_slashes(&hint)).await;
        assert!(warnings(&run_json(&fixture, &second_share).await[0]).is_empty(), "{case:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_share_of_equal_photos_reuses_each_file_without_a_warning() {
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
    assert!(resumed.iter().all(|result| warnings(result).is_empty()), "{resumed:?}");
    assert_eq!(warnings(&share("@trip/0.png").await[0]).len(), 1, "this command does not share 6.png");
}

#[tokio::test(flavor = "multi_thread")]
async fn expiry_is_reported_for_new_reused_encrypted_and_edited_files() {
    let fixture = SharingFixture::start(&["alice", "bob", "carol"]).await;
    assert!(
        fixture.run_ok("share @photo.png --to bob=1 --expires 31d -o @long/ --user alice").await.contains("30 days")
    );
    let expiry = run_json(&fixture, "share @photo.png --to bob=1 --expires 1d").await[0]["expires_unix_ms"].clone();
    let date = format_local(expiry.as_u64().unwrap());
    for command in [
        "share @photo.png --to bob=1 --expires 1d",
        "share @photo.png --to bob=1",
        "share @locked_photo.png --to bob=1",
        "album Trip @photo.png --to bob=1",
        "album Trip --to carol=1",
    ] {
        assert_eq!(run_json(&fixture, command).await[0]["expires_unix_ms"], expiry, "{command}");
        let text = fixture.run_ok(&format!("{command} --user alice")).await;
        assert!(text.contains(&date) && !text.contains("30 days"), "{command}: {text}");
    }

    // Such a file cannot be renewed, and a hint to do so would remove the expiry of the other copies.
    let expired = fixture.run_ok("share @photo.png --to bob=1 --expires 0s -o @expired/ --user alice").await;
    assert!(!expired.contains("--never"), "{expired}");

    fs::write(fixture.path("photo.png"), test_png(1)).unwrap();
    assert_eq!(run_json(&fixture, "album Trip @photo.png").await[0]["expires_unix_ms"], expiry, "an edit inherits it");
}
