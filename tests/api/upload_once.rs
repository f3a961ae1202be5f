//! A share uploads only the images that the cluster lacks.

use std::fs;

use testkit::test_png;

use crate::photos::{alice, save, start};
use crate::privacy::RecordingProxy;

#[tokio::test(flavor = "multi_thread")]
async fn image_is_uploaded_only_if_no_offer_has_it_in_the_cluster() {
    let fixture = start().await;
    fixture.run_ok("register carol").await;
    let recorder = RecordingProxy::start(fixture.cluster.http_address(1)).await;
    let count_uploads = async |command: &str| {
        alice(&fixture, &format!("{command} --nodes {}", recorder.address)).await;
        recorder.take_count("PUT /api/v1/kept")
    };
    assert_eq!(count_uploads("share @trip --to bob=9 --preview").await, 2);
    assert_eq!(count_uploads("share @trip --to bob=9 --preview").await, 0);
    save(&fixture, "trip/c.png", &test_png(3));
    assert_eq!(count_uploads("share @trip --to bob=9,carol=9 --preview").await, 1);
    save(&fixture, "album/d.png", &test_png(4));
    assert_eq!(count_uploads("album Trip @album --to bob=9").await, 1);
    assert_eq!(count_uploads("album Trip --to carol=9").await, 0);

    // The cluster may not have noticed this loss yet.
    for entry in fs::read_dir(fixture.cluster.directory().join("data/kept")).unwrap() {
        let path = entry.unwrap().path();
        if path.file_name().unwrap().len() >= 64 {
            fs::remove_file(path).unwrap();
        }
    }
    assert_eq!(count_uploads("share @trip --to bob=9,carol=9 --preview").await, 3);
    assert_eq!(count_uploads("album Trip --to carol=9").await, 1);
    fs::create_dir(fixture.path("carol")).unwrap();
    fixture.run_ok("fetch all -o @carol --user carol").await;
    fixture.run_ok("view @carol -o @seen/ --user carol").await;
    assert_eq!(fs::read_dir(fixture.path("seen")).unwrap().count(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_album_that_is_too_large_for_its_link_encrypts_nothing() {
    let fixture = start().await;
    let photo = test_png(1);
    for number in 0..=1_000_u32 {
        save(&fixture, &format!("many/{number}.png"), &[&photo[..], &number.to_le_bytes()].concat());
    }
    let stderr = fixture.run_expecting(1, "album All @many --link Oma --user alice").await;
    assert!(stderr.contains("too many images for one share link"), "{stderr}");
    assert_eq!(fs::read_dir(fixture.path("many")).unwrap().count(), 1_001);
}
