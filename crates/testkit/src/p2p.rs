//! Helpers for tests of peer-to-peer transfers (`share --no-keep`).

use std::fs::{self, File};
use std::process::Stdio;

use image_cloud_base::protocol::inbox::{LetterRequest, Presence};
use image_cloud_client::keystore::KeyStore;
use image_cloud_client::sharing::Person;
use image_cloud_client::{ClientSettings, Cluster, SealedFile};
use image_cloud_image::Limits;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;

use crate::{Story, wait_for};

/// An address with no listener.
pub const NOWHERE: &str = "127.0.0.1:1";

/// Starts `client serve` and waits until it accepts downloads. The process is killed when the returned handle is
/// dropped.
pub async fn serve(story: &Story, name: &str) -> Child {
    let log = story.path(&format!("serve-{name}.log"));
    let mut command = story.cluster.client_command(&story.words(&format!("serve --user {name} --page-port 0")));
    let mut child =
        command.stdout(Stdio::null()).stderr(File::create(&log).unwrap()).kill_on_drop(true).spawn().unwrap();
    wait_for(&format!("{name} is here"), async || {
        let said = fs::read_to_string(&log).unwrap();
        assert!(child.try_wait().unwrap().is_none(), "client serve has ended: {said}");
        said.contains("is here").then_some(())
    })
    .await;
    child
}

/// Sends a signal such as SIGINT, waits for the process to exit, and returns its exit code.
pub async fn end(mut serving: Child, signal: Signal) -> i32 {
    let pid = Pid::from_raw(serving.id().unwrap() as i32).unwrap();
    kill_process(pid, signal).unwrap();
    serving.wait().await.unwrap().code().unwrap_or(-1)
}

/// Returns the presence of the user who sent the recipient's latest inbox item.
pub async fn presence_of(story: &Story, reader: &str) -> Presence {
    let inbox = story.done(&format!("inbox --user {reader} -o json")).await;
    let letters: serde_json::Value = serde_json::from_str(inbox.lines().next().unwrap()).unwrap();
    serde_json::from_value(letters.as_array().unwrap().last().unwrap()["presence"].clone()).unwrap()
}

/// Opens a library session for one of the fixture's users.
pub async fn person(story: &Story, name: &str) -> Person {
    let nodes = story.cluster.urls().iter().map(|url| url.parse().unwrap()).collect();
    let cluster = Cluster::new(ClientSettings::new(nodes, 1)).unwrap();
    let about = cluster.identity().await.unwrap();
    let keys = KeyStore::open(&story.path("keys")).unwrap();
    let nobody_asks = |_: &str| unreachable!("no passphrase");
    Person::open(cluster, about, &keys, Some(name), &nobody_asks).await.unwrap()
}

/// Publishes a user's peer-to-peer address to the cluster.
pub async fn appear(story: &Story, name: &str, presence: Presence) {
    person(story, name).await.write(&LetterRequest::Appear(presence)).await.unwrap();
}

/// Pads the shared sealed image to `mebibytes` MiB and offers the result to Bob.
pub async fn make_it_long(story: &Story, mebibytes: usize) -> Vec<u8> {
    let mut long = story.read("locked_photo.png");
    let small = SealedFile::of(long.clone().into(), Limits::default()).unwrap();
    let start = long.len();
    long.extend(vec![0; (mebibytes << 20) - start]);
    // Use BLAKE3 for filler bytes: unlike the RNG, it is optimized in debug builds.
    blake3::Hasher::new().finalize_xof().fill(&mut long[start..]);
    fs::write(story.path("locked_photo.png"), &long).unwrap();
    let alice = person(story, "alice").await;
    let bob = alice.user("bob").await.unwrap();
    alice.offer(&SealedFile { bytes: long.clone().into(), ..small }, bob).await.unwrap();
    long
}
