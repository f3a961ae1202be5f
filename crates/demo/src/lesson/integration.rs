//! The `integration` lesson: keys and a sealed image stay available while two successive coordinators shut down.

use std::io::Cursor;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use image::{ImageFormat, Rgb, RgbImage};
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::sharing::Registration;
use image_cloud_base::protocol::status::Leadership;
use image_cloud_base::time::now;
use image_cloud_base::units::format::format_list;
use image_cloud_client::api::new_request_id;
use image_cloud_client::sharing::{self, ShareOptions, ViewOutcome};
use image_cloud_client::{SealedFile, Signer};
use image_cloud_image::Limits;

use super::cluster::{LessonCluster, nodes_except};
use super::kv::{Revisions, find_missing, get, put, write};
use super::transcript::{LessonNotes, LessonStep};

const PREFIX: &str = "letter/";
const VIEWS: u64 = 2;

/// The data written by the lesson so far.
struct LessonData {
    revisions: Revisions,
    sealed: SealedFile,
    original: Bytes,
    bob: Arc<Signer>,
}

pub async fn run(lab: &mut LessonCluster, notes: &mut LessonNotes) -> Result<()> {
    let first = lab.initial_leader;
    let mut data = store_initial_data(lab, notes).await?;
    let second = shut_down_coordinator(lab, notes, &[], first, &mut data).await?;
    shut_down_coordinator(lab, notes, &[first.node], second, &mut data).await?;
    verify_quota_exhausted(lab, notes, &data).await?;
    restart_old_coordinators(lab, notes, &[first.node, second.node], &data).await
}

async fn store_initial_data(lab: &LessonCluster, notes: &mut LessonNotes) -> Result<LessonData> {
    notes.start_step(LessonStep {
        title: "A letter and a picture",
        done: format!(
            "A letter is stored as a key with its value. Alice locks a picture for bob, who may open it {VIEWS} times. How often he did is in \
             the log, like everything else."
        ),
        watch_for: "the letter is read as it was written, and the picture is locked",
        by_hand: vec![
            "client set letter/1 hello; client get letter/1".to_owned(),
            "client register alice; client register bob".to_owned(),
            "# with any photo of yours as photo.jpg:".to_owned(),
            format!("client encrypt photo.jpg --owner alice --to bob={VIEWS} -o locked.png"),
        ],
        ..LessonStep::default()
    })
    .await;
    let mut revisions = Revisions::new();
    write_and_read_key(lab, notes, &mut revisions).await?;
    let (alice, bob) = (register(lab, "alice").await?, register(lab, "bob").await?);
    let original = generate_photo()?;
    let options = ShareOptions { to: vec![("bob".to_owned(), VIEWS)], ..ShareOptions::default() };
    let photo = ("photo.png", original.clone());
    let response = sharing::seal_on_node(&lab.cluster, &alice, photo, &options, new_request_id()).await?;
    let sealed = SealedFile::parse(response.image, Limits::default())?;
    notes.pass(format!("Node {} has locked the picture, and the letter is there.", response.node));
    Ok(LessonData { revisions, sealed, original, bob })
}

/// Generates a small image that seals quickly.
fn generate_photo() -> Result<Bytes> {
    let mut file = Cursor::new(Vec::new());
    RgbImage::from_fn(320, 240, |x, y| Rgb([x as u8, y as u8, 128])).write_to(&mut file, ImageFormat::Png)?;
    Ok(file.into_inner().into())
}

/// Registers a user with new keys.
async fn register(lab: &LessonCluster, name: &str) -> Result<Arc<Signer>> {
    let signer = Signer::generate(lab.cluster.identity().await?.cluster_id)?;
    let registration = Registration { name: name.to_owned(), keys: signer.keys(), invitation: None };
    lab.cluster.register(&signer, new_request_id(), &registration).await?;
    Ok(Arc::new(signer))
}

/// Writes the next key and reads it back.
async fn write_and_read_key(lab: &LessonCluster, notes: &mut LessonNotes, revisions: &mut Revisions) -> Result<()> {
    let key = format!("{PREFIX}{}", revisions.len() + 1);
    let start = now();
    let written = write(&lab.cluster, vec![put(&key, "hello")]).await?;
    let value = get(&lab.cluster, &key).await?;
    ensure!(value == "hello", "{key} is \"{value}\", and \"hello\" was stored");
    notes.observe(format!("{key} is stored and read in {} ms: {value}", now().since(start).as_millis()));
    revisions.insert(key, written.revision);
    Ok(())
}

/// Requests a view as bob. Returns his remaining views, or the reason for the denial.
async fn view_as_bob(lab: &LessonCluster, data: &LessonData) -> Result<Result<u64, String>> {
    let LessonData { sealed, bob, .. } = data;
    let secrets = std::iter::once(bob.secret());
    match sharing::request_view(&lab.cluster, bob, secrets, sealed, new_request_id()).await.1? {
        ViewOutcome::Denied(denial) => Ok(Err(denial.reason())),
        ViewOutcome::Released(response, view_key) => {
            ensure!(sealed.open(&view_key)? == data.original, "what bob opened is not what alice locked");
            Ok(Ok(response.right.context("the cluster does not say what is left")?.left))
        }
    }
}

async fn shut_down_coordinator(
    lab: &mut LessonCluster,
    notes: &mut LessonNotes,
    stopped: &[NodeId],
    leader: Leadership,
    data: &mut LessonData,
) -> Result<Leadership> {
    let number = data.revisions.len() + 1;
    let remaining = nodes_except(&[stopped, &[leader.node]].concat());
    notes.start_step(LessonStep {
        title: if stopped.is_empty() { "The coordinator is shut down" } else { "The next one, too" },
        done: format!(
            "Node {} is told to stand by, that is, to live on but to take part in nothing. First it hands over to another node, so nobody has to \
             find out that it is gone. Nodes {} are left.",
            leader.node,
            format_list(&remaining)
        ),
        watch_for: "another node leads, a letter is stored and read, and bob opens the picture",
        by_hand: vec![
            "client shutdown coordinator".to_owned(),
            format!("client set letter/{number} hello; client get letter/{number}"),
            format!("client view locked.png --user bob -o bob-{}.jpg", number - 1),
        ],
        ..LessonStep::default()
    })
    .await;
    lab.cluster.shut_down(leader.node).await?;
    write_and_read_key(lab, notes, &mut data.revisions).await?;
    match view_as_bob(lab, data).await? {
        Ok(views) => notes.observe(format!("bob has opened the picture, and has {views} of {VIEWS} views left")),
        Err(denial) => bail!("bob is denied: {denial}"),
    }
    let next = lab.wait_for_coordinator(&remaining, Some(leader)).await?;
    notes.pass(format!("Node {} took over from node {} in term {}.", next.node, leader.node, next.term));
    Ok(next)
}

async fn verify_quota_exhausted(lab: &LessonCluster, notes: &mut LessonNotes, data: &LessonData) -> Result<()> {
    notes.start_step(LessonStep {
        title: "As often as allowed, and no more",
        done: format!(
            "Bob has opened the picture {VIEWS} times, under two coordinators. Both views are in the log, so whoever leads knows of them."
        ),
        watch_for: "bob is denied",
        by_hand: vec!["client view locked.png --user bob -o once-more.jpg".to_owned()],
        ..LessonStep::default()
    })
    .await;
    match view_as_bob(lab, data).await? {
        Ok(_) => bail!("bob has opened it once more"),
        Err(denial) => notes.pass(format!("Bob is denied: {denial}.")),
    }
    Ok(())
}

async fn restart_old_coordinators(
    lab: &mut LessonCluster,
    notes: &mut LessonNotes,
    stopped: &[NodeId],
    data: &LessonData,
) -> Result<()> {
    notes
        .start_step(LessonStep {
            title: "Those who went come back",
            done: format!("Nodes {} take part again, and get what they have missed.", format_list(stopped)),
            watch_for: "they have every letter, and all nodes have the same hash",
            by_hand: vec![
                stopped.iter().map(|node| format!("client restart {node}")).collect::<Vec<_>>().join("; "),
                format!("client list {PREFIX}; client hash"),
            ],
            ..LessonStep::default()
        })
        .await;
    for node in stopped {
        lab.cluster.restart(*node).await?;
    }
    lab.wait_for_catch_up(stopped).await?.into_iter().for_each(|line| notes.observe(line));
    for node in stopped {
        let lost = find_missing(&lab.cluster.for_node(*node).await?, PREFIX, &data.revisions).await?;
        notes.observe(format!(
            "node {node} has {} of {} letters",
            data.revisions.len() - lost.len(),
            data.revisions.len()
        ));
        ensure!(lost.is_empty(), "node {node} does not have {}", lost.join(", "));
    }
    notes.pass(lab.verify_replicas().await?);
    Ok(())
}
