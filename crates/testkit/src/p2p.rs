//! Helpers for tests of peer-to-peer transfers (`share --no-keep`).

use std::fs;

use image_cloud_client::keystore::KeyStore;
use image_cloud_client::{ClientSettings, Cluster, SealedImageFile};
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::inbox::{InboxRequest, UserPresence};
use image_cloud_sharing::UserSession;

use crate::SharingFixture;
use crate::program::Process;
use crate::signals::Signal;

/// An address with no listener.
pub const UNREACHABLE_ADDRESS: &str = "127.0.0.1:1";

/// Starts `client serve` and waits until it accepts downloads. The process is killed when the returned handle is
/// dropped.
pub async fn serve(fixture: &SharingFixture, name: &str) -> Process {
    let arguments = fixture.expand_args(&format!("serve --user {name} --page-port 0"));
    let server = fixture.cluster.client_command(&arguments).spawn();
    server.stderr_line(&format!("serving {name}'s images on ")).await;
    server
}

/// Sends a signal such as SIGINT, waits for the process to exit, and returns its exit code.
pub async fn signal_and_wait(server: Process, signal: Signal) -> i32 {
    server.signal(signal);
    server.wait_async().await.status.code().unwrap_or(-1)
}

/// Returns the presence of the user who sent the recipient's latest inbox item.
pub async fn sender_presence(fixture: &SharingFixture, recipient: &str) -> UserPresence {
    let inbox = fixture.run_ok(&format!("inbox --user {recipient} -o json")).await;
    let items: serde_json::Value = serde_json::from_str(inbox.lines().next().unwrap()).unwrap();
    serde_json::from_value(items.as_array().unwrap().last().unwrap()["presence"].clone()).unwrap()
}

/// Opens a library session for one of the fixture's users.
pub async fn open_session(fixture: &SharingFixture, name: &str) -> UserSession {
    let nodes = fixture.cluster.urls().iter().map(|url| url.parse().unwrap()).collect();
    let cluster = Cluster::new(ClientSettings::new(nodes, 1)).unwrap();
    let identity = cluster.identity().await.unwrap();
    let keys = KeyStore::open(&fixture.path("keys")).unwrap();
    let no_passphrase = |_: &str| unreachable!("no passphrase");
    UserSession::open(cluster, identity, &keys, Some(name), &no_passphrase).await.unwrap()
}

/// Publishes a user's peer-to-peer address to the cluster.
pub async fn announce_presence(fixture: &SharingFixture, name: &str, presence: UserPresence) {
    open_session(fixture, name).await.send_inbox_request(&InboxRequest::Appear(presence)).await.unwrap();
}

/// Pads the shared sealed image to `mebibytes` MiB and offers the result to Bob.
pub async fn offer_large_file(fixture: &SharingFixture, mebibytes: usize) -> Vec<u8> {
    let mut contents = fixture.read("locked_photo.png");
    let original = SealedImageFile::parse(contents.clone().into(), ImageSizeLimits::default()).unwrap();
    let start = contents.len();
    contents.extend(vec![0; (mebibytes << 20) - start]);
    // Use BLAKE3 for filler bytes: unlike the RNG, it is optimized in debug builds.
    blake3::Hasher::new().finalize_xof().fill(&mut contents[start..]);
    fs::write(fixture.path("locked_photo.png"), &contents).unwrap();
    let alice = open_session(fixture, "alice").await;
    let bob = alice.resolve_user("bob").await.unwrap();
    alice.offer(&SealedImageFile { bytes: contents.clone().into(), ..original }, bob).await.unwrap();
    contents
}
