//! The `integration` lesson: keys and an encrypted ("sealed") image stay available while two successive coordinators
//! shut down.
//!
//! Each step first announces a [`LessonStep`]. It then runs the experiment on `lab`, the lesson's five nodes,
//! whose client is `lab.cluster`. Any error fails the step.

use std::io::Cursor;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use image::{ImageFormat, Rgb, RgbImage};
use image_cloud_base::time::now;
use image_cloud_client::api::new_request_id;
use image_cloud_client::{SealedImageFile, UserRequestSigner};
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::sharing_api::RegisterUserRequest;
use image_cloud_protocol::status::ElectedCoordinator;
use image_cloud_protocol::units::format::format_list;
use image_cloud_sharing as sharing;
use image_cloud_sharing::{ImageViewOutcome, ShareOptions};

use super::kv_helpers::{RevisionsByKey, find_missing, get, put, write};
use super::lesson_cluster::{LessonCluster, nodes_except};
use super::transcript::{LessonStep, LessonTranscript};
use crate::console::terminal::error_reason;

const PREFIX: &str = "message/";
/// Bob's view quota. He spends one view after each of the two shutdowns.
const VIEW_QUOTA: u64 = 2;

/// The data written by the lesson so far.
struct LessonData {
    revisions: RevisionsByKey,
    sealed: SealedImageFile,
    original: Bytes,
    bob: Arc<UserRequestSigner>,
}

pub async fn run(lab: &mut LessonCluster, transcript: &mut LessonTranscript) -> Result<()> {
    let first = lab.initial_coordinator;
    let mut data = store_initial_data(lab, transcript).await?;
    let none_stopped = [];
    let second = shut_down_coordinator(lab, transcript, &none_stopped, first, &mut data).await?;
    shut_down_coordinator(lab, transcript, &[first.node], second, &mut data).await?;
    verify_quota_exhausted(lab, transcript, &data).await?;
    restart_old_coordinators(lab, transcript, &[first.node, second.node], &data).await
}

async fn store_initial_data(lab: &LessonCluster, transcript: &mut LessonTranscript) -> Result<LessonData> {
    let step = LessonStep {
        title: "Store a key and encrypt an image",
        description: format!(
            "A message is stored in the key-value store. Alice encrypts an image for Bob, who may view it {VIEW_QUOTA} \
             times. His view count is recorded in the log, like all other state."
        ),
        expected_result: "the key reads back as written, and the image is encrypted",
        manual_commands: vec![
            "client set message/1 hello; client get message/1".to_owned(),
            "client register alice; client register bob".to_owned(),
            "# use any photo as photo.jpg:".to_owned(),
            format!("client encrypt photo.jpg --owner alice --to bob={VIEW_QUOTA} -o encrypted.png"),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    let mut revisions = RevisionsByKey::new();
    write_and_read_key(lab, transcript, &mut revisions).await?;
    let alice = register(lab, "alice").await?;
    let bob = register(lab, "bob").await?;
    let original = generate_photo()?;
    let options = ShareOptions { to: vec![("bob".to_owned(), VIEW_QUOTA)], ..ShareOptions::default() };
    let photo = ("photo.png", original.clone());
    let response = sharing::seal_on_node(&lab.cluster, &alice, photo, &options, new_request_id()).await?;
    let sealed = SealedImageFile::parse(response.image, ImageSizeLimits::default())?;
    transcript.pass(format!("Node {} encrypted the image, and the key is stored.", response.node));
    Ok(LessonData { revisions, sealed, original, bob })
}

/// Generates a small image that seals quickly.
fn generate_photo() -> Result<Bytes> {
    let mut file = Cursor::new(Vec::new());
    RgbImage::from_fn(320, 240, |x, y| Rgb([x as u8, y as u8, 128])).write_to(&mut file, ImageFormat::Png)?;
    Ok(file.into_inner().into())
}

/// Registers a user with new keys.
async fn register(lab: &LessonCluster, name: &str) -> Result<Arc<UserRequestSigner>> {
    let signer = UserRequestSigner::generate(lab.cluster.identity().await?.cluster_id)?;
    let registration = RegisterUserRequest { name: name.to_owned(), keys: signer.keys(), invitation: None };
    lab.cluster.register(&signer, new_request_id(), &registration).await?;
    Ok(Arc::new(signer))
}

/// Writes the next key and reads it back.
async fn write_and_read_key(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    revisions: &mut RevisionsByKey,
) -> Result<()> {
    let key = format!("{PREFIX}{}", revisions.len() + 1);
    let start = now();
    let written = write(&lab.cluster, vec![put(&key, "hello")]).await?;
    let value = get(&lab.cluster, &key).await?;
    ensure!(value == "hello", "{key} is \"{value}\", expected \"hello\"");
    transcript.observe(format!("{key} written and read back in {} ms: {value}", now().since(start).as_millis()));
    revisions.insert(key, written.revision);
    Ok(())
}

enum ViewResult {
    Granted { views_left: u64 },
    Denied { reason: String },
}

/// Requests a view as Bob. If it is granted, checks that he sees Alice's original.
async fn view_as_bob(lab: &LessonCluster, data: &LessonData) -> Result<ViewResult> {
    let LessonData { sealed, bob, .. } = data;
    let secrets = std::iter::once(bob.secret());
    let (_tried_nodes, outcome) = sharing::request_view(&lab.cluster, bob, secrets, sealed, new_request_id()).await;
    match outcome? {
        ImageViewOutcome::Denied(denial) => Ok(ViewResult::Denied { reason: error_reason(denial.reason()) }),
        ImageViewOutcome::Released(response, view_key) => {
            ensure!(sealed.open(&view_key)? == data.original, "the image Bob decrypted differs from Alice's original");
            let balance = response.right.context("the response does not include the remaining views")?;
            Ok(ViewResult::Granted { views_left: balance.left })
        }
    }
}

/// Shuts down `coordinator` and returns its successor. `stopped` lists the nodes that earlier steps shut down.
async fn shut_down_coordinator(
    lab: &mut LessonCluster,
    transcript: &mut LessonTranscript,
    stopped: &[NodeId],
    coordinator: ElectedCoordinator,
    data: &mut LessonData,
) -> Result<ElectedCoordinator> {
    let key_number = data.revisions.len() + 1;
    // Bob has viewed the image once for each earlier shutdown.
    let view_number = stopped.len() + 1;
    let mut remaining = nodes_except(stopped);
    remaining.retain(|node| *node != coordinator.node);
    let step = LessonStep {
        title: if stopped.is_empty() { "Shut down the coordinator" } else { "Shut down the next coordinator" },
        description: format!(
            "Node {} is put on standby: its process keeps running but no longer participates in the cluster. It \
             transfers leadership first, so the other nodes do not have to wait to detect a failure. Nodes {} remain.",
            coordinator.node,
            format_list(&remaining)
        ),
        expected_result: "another node becomes coordinator, a key is written and read, and Bob views the image",
        manual_commands: vec![
            "client shutdown coordinator".to_owned(),
            format!("client set message/{key_number} hello; client get message/{key_number}"),
            format!("client view encrypted.png --user bob -o bob-{view_number}.jpg"),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    lab.cluster.shut_down(coordinator.node).await?;
    write_and_read_key(lab, transcript, &mut data.revisions).await?;
    match view_as_bob(lab, data).await? {
        ViewResult::Granted { views_left } => {
            transcript.observe(format!("Bob viewed the image and has {views_left} of {VIEW_QUOTA} views left"));
        }
        ViewResult::Denied { reason } => bail!("Bob was denied access: {reason}"),
    }
    let successor = lab.wait_for_coordinator(&remaining, Some(coordinator)).await?;
    transcript
        .pass(format!("Node {} took over from node {} in term {}.", successor.node, coordinator.node, successor.term));
    Ok(successor)
}

async fn verify_quota_exhausted(
    lab: &LessonCluster,
    transcript: &mut LessonTranscript,
    data: &LessonData,
) -> Result<()> {
    let step = LessonStep {
        title: "The view quota is enforced",
        description: format!(
            "Bob has viewed the image {VIEW_QUOTA} times, under two different coordinators. Both views are in the \
             log, so every later coordinator counts them."
        ),
        expected_result: "Bob is denied access",
        manual_commands: vec!["client view encrypted.png --user bob -o bob-3.jpg".to_owned()],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    match view_as_bob(lab, data).await? {
        ViewResult::Granted { .. } => bail!("Bob was able to exceed his quota"),
        ViewResult::Denied { reason } => transcript.pass(format!("Bob was denied access: {reason}.")),
    }
    Ok(())
}

async fn restart_old_coordinators(
    lab: &mut LessonCluster,
    transcript: &mut LessonTranscript,
    stopped: &[NodeId],
    data: &LessonData,
) -> Result<()> {
    let step = LessonStep {
        title: "Restart the old coordinators",
        description: format!(
            "Nodes {} rejoin the cluster and catch up on the entries they missed.",
            format_list(stopped)
        ),
        expected_result: "the restarted nodes have every key, and all nodes have the same state hash",
        manual_commands: vec![
            stopped.iter().map(|node| format!("client restart {node}")).collect::<Vec<_>>().join("; "),
            format!("client list {PREFIX}; client hash"),
        ],
        ..LessonStep::default()
    };
    transcript.start_step(step).await;

    for node in stopped {
        lab.cluster.restart(*node).await?;
    }
    let recovery_lines = lab.wait_for_catch_up(stopped).await?;
    for line in recovery_lines {
        transcript.observe(line);
    }
    for node in stopped {
        let client = lab.cluster.for_node(*node).await?;
        let lost = find_missing(&client, PREFIX, &data.revisions).await?;
        transcript.observe(format!(
            "node {node} has {} of {} keys",
            data.revisions.len() - lost.len(),
            data.revisions.len()
        ));
        ensure!(lost.is_empty(), "node {node} is missing {}", lost.join(", "));
    }
    let replica_summary = lab.verify_replicas().await?;
    transcript.pass(replica_summary);
    Ok(())
}
