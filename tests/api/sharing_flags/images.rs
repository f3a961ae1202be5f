//! The flags that decide which files, previews and links a command produces, and where it serves them.

use std::fs;

use image_cloud_admin::node_runner::find_free_addresses;
use image_cloud_base::time::unix_millis;
use image_cloud_image::{ImageSizeLimits, PreviewKind};
use image_cloud_protocol::inbox::InboxItemKind;
use image_cloud_protocol::job::SealedImageEncoding;
use image_cloud_sharing::{PreviewMetadata, UserSession};
use serde_json::{Value, json};
use testkit::p2p::open_session;
use testkit::program::quote;
use testkit::share_link::ShareLinkClient;
use testkit::{SharingFixture, test_png};

use super::{assert_lifetime, run_json};

/// Runs a command of Alice's for two recipients, Bob and a share link, and returns the link.
async fn share(fixture: &SharingFixture, command: &str) -> ShareLinkClient {
    let (code, url, stderr) = fixture.run_client(&format!("{command} --to bob=1 --link Grandma=1 --user alice")).await;
    assert_eq!(code, 0, "{command}: {stderr}");
    ShareLinkClient::new(fixture, &url)
}

fn encoding(fixture: &SharingFixture, file: &str) -> SealedImageEncoding {
    image_cloud_image::inspect(&fixture.read(file), &ImageSizeLimits::default()).unwrap().form.unwrap()
}

async fn share_with_defaults(fixture: &SharingFixture) {
    let start_ms = unix_millis();
    let link = share(fixture, "share @photo.png").await;
    assert_lifetime(&json!(link.status().await.unwrap().until), start_ms, 30 * 24);
    let list = link.list().await;
    assert!(list["title"].is_null() && list["preview"].is_null(), "{list}");
    assert_eq!(list["pictures"][0]["type"], "image/jpeg");
    assert_eq!(encoding(fixture, "locked_photo.png"), SealedImageEncoding::Compact);
    assert_eq!(latest_preview(&open_session(fixture, "bob").await).await, None);
}

async fn share_with_flags(fixture: &SharingFixture) {
    fs::write(fixture.path("hill.png"), test_png(8)).unwrap();
    let start_ms = unix_millis();
    let link = share(fixture, "share @hill.png --title Hike --original --expires 2h --form stored -o @shared/").await;
    assert_lifetime(&json!(link.status().await.unwrap().until), start_ms, 2);
    let list = link.list().await;
    assert_eq!(list["title"], "Hike");
    assert_eq!(list["pictures"][0]["type"], "image/png");
    assert_eq!(encoding(fixture, "shared/locked_hill.png"), SealedImageEncoding::Stored);
    let rights = run_json(fixture, "rights @shared/locked_hill.png --user bob").await;
    assert_lifetime(&rights["expires"], start_ms, 2);
}

async fn serve_shared_directory(fixture: &SharingFixture) {
    let free = find_free_addresses().unwrap();
    let port = free.peer.port();
    let page_port = free.http.port();
    let serve = format!("serve --port {port} --page-port {page_port} --pictures @shared --user bob --json");
    let server = fixture.cluster.client_command(&fixture.expand_args(&serve)).spawn();
    let report: Value = serde_json::from_str(&server.stdout_line("serving").await).unwrap();
    assert_eq!(report["addresses"], json!([format!("127.0.0.1:{port}")]));
    let (page, code) = report["url"].as_str().unwrap().split_once('#').unwrap();
    assert_eq!(page, format!("http://127.0.0.1:{page_port}/"));

    let request = testkit::http::client().get(format!("{page}api/pictures")).header("x-code", code);
    let images: Vec<Value> = request.send().await.unwrap().json().await.unwrap();
    let files: Vec<&str> = images.iter().map(|image| image["file"].as_str().unwrap()).collect();
    assert_eq!(files, ["locked_hill.png"]);
}

async fn assert_recipients_get_requested_preview(fixture: &SharingFixture) {
    let bob = open_session(fixture, "bob").await;
    for (seed, command, kind) in [
        (1, "share --preview", PreviewKind::Blurred),
        (2, "share --preview=sharp", PreviewKind::Sharp),
        (3, "album Fog --preview", PreviewKind::Blurred),
        (4, "album Sun --preview=sharp", PreviewKind::Sharp),
    ] {
        let original = test_png(seed);
        fs::write(fixture.path(&format!("{seed}.png")), &original).unwrap();
        let link = share(fixture, &format!("{command} @{seed}.png")).await;
        assert_eq!(link.list().await["preview"], json!(kind), "{command}");
        let expected = PreviewMetadata::default().with_preview(&original, kind, &ImageSizeLimits::default());
        assert_eq!(latest_preview(&bob).await.expect(command), expected.preview.unwrap(), "{command}");
    }
}

/// Returns the thumbnail of the latest offer to `recipient`.
async fn latest_preview(recipient: &UserSession) -> Option<String> {
    let offer = recipient.inbox().await.unwrap().pop().unwrap().item;
    let InboxItemKind::Offer { bytes, .. } = offer.kind else { panic!("the latest item is not an offer") };
    let stored_copy = offer.blob.unwrap();
    let metadata = recipient.fetch_preview_metadata(offer.number, offer.image, bytes, &stored_copy).await.unwrap();
    metadata?.preview
}

async fn assert_send_sets_encoding_and_owner(fixture: &SharingFixture) {
    let alice = open_session(fixture, "alice").await.identity.user();
    let key = quote(fixture.cluster.directory().join("data/cluster/cluster.key"));
    for (flag, owner) in [("", "has no owner".to_owned()), ("--user alice", format!("{alice} owner"))] {
        fixture.run_ok(&format!("send 1 1 --form stored --out @sent {flag}")).await;
        assert_eq!(encoding(fixture, "sent/request-1.png"), SealedImageEncoding::Stored, "{flag}");
        let terms = fixture.run_ok(&format!("decrypt @sent/request-1.png --cluster-key {key} -o @opened/")).await;
        assert!(terms.contains(&owner), "{terms}");
    }
}

async fn assert_label_is_embedded(fixture: &SharingFixture) {
    fixture.run_ok("label @photo.png --to 'ann, ben;cy' --to dee --quota 7 -o @labeled.png").await;
    let label = image_cloud_image::read_label(&fixture.read("labeled.png"), &ImageSizeLimits::default()).unwrap();
    assert_eq!(json!(label), json!({"usernames": ["ann", "ben", "cy", "dee"], "quota": 7}));
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn image_flags_shape_files_previews_and_links() {
        let fixture = SharingFixture::start(&["alice", "bob"]).await;
        share_with_defaults(&fixture).await;
        share_with_flags(&fixture).await;
        serve_shared_directory(&fixture).await;
        assert_recipients_get_requested_preview(&fixture).await;
        assert_send_sets_encoding_and_owner(&fixture).await;
        assert_label_is_embedded(&fixture).await;
    }
}
