//! A share link's thumbnails, images and expiry follow its edits.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::BlobKey;
use image_cloud_image::{ImageSizeLimits, PreviewKind};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::MAX_VIEWS;
use image_cloud_protocol::user::UnixMillis;
use image_cloud_sharing::{ShareLinkImageCopy, ShareLinkOptions};
use testkit::p2p::open_session;
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::{SharingFixture, test_png};

/// Returns every thumbnail of the link's first image that the link's holder can decrypt.
async fn disclosed_thumbnails(link: &ShareLinkClient) -> Vec<Vec<u8>> {
    let key = |key: &serde_json::Value| Some(BlobKey(BASE64_STANDARD.decode(key.as_str()?).ok()?.try_into().ok()?));
    let entry = link.list().await["pictures"][0].clone();
    let blob = link.fetch_blob(entry["file"].as_str().unwrap()).await;
    let contents = key(&entry["key"]).unwrap().open(blob).unwrap();
    let decrypt = |thumbnail: &serde_json::Value| {
        let [offset, size] = ["offset", "size"].map(|field| thumbnail[field].as_u64().unwrap() as usize);
        key(&thumbnail["key"])?.open_with_nonce(&contents[offset..offset + size])
    };
    entry["thumbnails"].as_array().unwrap().iter().filter_map(decrypt).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_change_thumbnails_images_and_expiry() {
    let fixture = SharingFixture::start(&["alice"]).await;
    let (alice, limits) = (open_session(&fixture, "alice").await, ImageSizeLimits::default());
    let copies =
        [1, 2].map(|seed| ShareLinkImageCopy::from_original("a.png", test_png(seed).into(), false, &limits).unwrap());
    let thumbnail = |kind| copies[0].thumbnail(kind).unwrap().to_vec();
    let until = UnixMillis(alice.about.now.0 + 3_600_000);
    let options = ShareLinkOptions::new("Grandma", None, until);
    let visitor =
        ShareLinkClient::new(&fixture, &alice.create_share_link(&options, &copies, &limits).await.unwrap().url);
    let link = alice.share_links().await.unwrap().remove(0);
    assert_eq!(disclosed_thumbnails(&visitor).await, [thumbnail(PreviewKind::Sharp)]);
    let list = visitor.list().await;
    assert_eq!([&list["from"], &list["to"]], ["alice", "Grandma"]);
    let entry = &list["pictures"][0];
    assert_eq!(entry["dimensions"], serde_json::json!([96, 64]));
    assert_eq!(entry["size"], visitor.fetch_blob(entry["file"].as_str().unwrap()).await.len());

    let blurred = Some(PreviewKind::Blurred);
    for (views, preview, shown) in
        [(Some(3), None, None), (Some(5), blurred, blurred), (None, blurred, Some(PreviewKind::Sharp))]
    {
        let mut editor = alice.edit_share_link(&link, None).await.unwrap();
        editor.set_view_limit(views);
        editor.set_preview(preview);
        editor.commit().await.unwrap();
        assert_eq!(disclosed_thumbnails(&visitor).await, Vec::from_iter(shown.map(thumbnail)));
        assert_eq!(remaining_views(&visitor.status().await.unwrap()), [MAX_VIEWS; 2]);
    }

    let mut overtaken = alice.edit_share_link(&link, None).await.unwrap();
    let mut editor = alice.edit_share_link(&link, None).await.unwrap();
    let [(removed, _), (kept, _)] = editor.images().try_into().unwrap();
    let removed_blob = visitor.list().await["pictures"][0]["file"].as_str().unwrap().to_owned();
    editor.retain(|image| image != removed);
    assert_eq!([999, 1_000].map(|count| editor.check_room(count).is_ok()), [true, false]);
    editor.set_expiry(UnixMillis(until.0 + 1)).unwrap();
    editor.commit().await.unwrap();
    let status = visitor.status().await.unwrap();
    assert_eq!((status.until.0, Vec::from_iter(status.left.into_keys())), (until.0 + 1, vec![kept]));
    assert!(String::from_utf8(visitor.fetch_blob(&removed_blob).await).unwrap().contains("not_found"));
    overtaken.set_title(Some("Seaside"));
    assert_eq!(overtaken.commit().await.unwrap_err().problem_code(), Some(ProblemCode::Conflict));
    // The audit log of an image verifies after all these changes.
    fixture.run_ok(&format!("views {kept} --user alice")).await;

    let kept_blob = visitor.list().await["pictures"][0]["file"].as_str().unwrap().to_owned();
    fixture.run_ok(&format!("revoke {kept} Grandma --user alice")).await;
    assert!(String::from_utf8(visitor.fetch_blob(&kept_blob).await).unwrap().contains("denied"));
}

#[tokio::test(flavor = "multi_thread")]
async fn sharp_thumbnail_is_disclosed_only_while_its_views_are_unlimited() {
    let fixture = SharingFixture::start(&["alice"]).await;
    std::fs::write(fixture.path("a.png"), test_png(1)).unwrap();
    let url = fixture.run_client("album Trip @a.png --link Gran --user alice").await.1;
    let visitor = ShareLinkClient::new(&fixture, url.trim());
    let run = async |command: &str| {
        fixture.run_ok(&format!("{command} --user alice")).await;
        disclosed_thumbnails(&visitor).await.len()
    };
    assert_eq!(run("quota @a.png Gran --views 3").await, 0);
    assert_eq!(run("quota @a.png Gran --views 1000000").await, 1);
    fixture.run_ok("revoke @a.png Gran --user alice").await;
    assert_eq!(run("grant @a.png Gran --views 1").await, 0);
    std::fs::write(fixture.path("a.png"), test_png(2)).unwrap();
    assert_eq!(run("album Trip @a.png --restore").await, 0, "an edit inherits the limit");
}
