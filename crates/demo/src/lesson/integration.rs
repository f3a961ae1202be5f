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
use image_cloud_base::units::format::listed;
use image_cloud_client::api::fresh_id;
use image_cloud_client::sharing::{self, Sharing, ViewAnswer};
use image_cloud_client::{SealedFile, Signer};
use image_cloud_image::Limits;

use super::cluster::{Class, others};
use super::kv::{Revisions, get, missing, put, write};
use super::transcript::{Notes, Step};

const PREFIX: &str = "letter/";
const VIEWS: u64 = 2;

/// The data written by the lesson so far.
struct Stored {
    letters: Revisions,
    picture: SealedFile,
    original: Bytes,
    bob: Arc<Signer>,
}

pub async fn give(class: &mut Class, notes: &mut Notes) -> Result<()> {
    let first = class.first;
    let mut stored = store(class, notes).await?;
    let second = the_coordinator_is_shut_down(class, notes, &[], first, &mut stored).await?;
    the_coordinator_is_shut_down(class, notes, &[first.node], second, &mut stored).await?;
    no_view_is_left(class, notes, &stored).await?;
    the_old_coordinators_come_back(class, notes, &[first.node, second.node], &stored).await
}

async fn store(class: &Class, notes: &mut Notes) -> Result<Stored> {
    notes.begin(Step {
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
        ..Step::default()
    })
    .await;
    let mut letters = Revisions::new();
    store_letter(class, notes, &mut letters).await?;
    let (alice, bob) = (register(class, "alice").await?, register(class, "bob").await?);
    let original = photo()?;
    let sharing = Sharing { to: vec![("bob".to_owned(), VIEWS)], ..Sharing::default() };
    let photo = ("photo.png", original.clone());
    let answer = sharing::lock(&class.cluster, &alice, photo, &sharing, fresh_id()).await?;
    let picture = SealedFile::of(answer.image, Limits::default())?;
    notes.kept(format!("Node {} has locked the picture, and the letter is there.", answer.node));
    Ok(Stored { letters, picture, original, bob })
}

/// Generates a small image that seals quickly.
fn photo() -> Result<Bytes> {
    let mut file = Cursor::new(Vec::new());
    RgbImage::from_fn(320, 240, |x, y| Rgb([x as u8, y as u8, 128])).write_to(&mut file, ImageFormat::Png)?;
    Ok(file.into_inner().into())
}

/// Registers a user with new keys.
async fn register(class: &Class, name: &str) -> Result<Arc<Signer>> {
    let signer = Signer::fresh(class.cluster.identity().await?.cluster_id)?;
    let registration = Registration { name: name.to_owned(), keys: signer.keys(), invitation: None };
    class.cluster.register(&signer, fresh_id(), &registration).await?;
    Ok(Arc::new(signer))
}

/// Writes the next key and reads it back.
async fn store_letter(class: &Class, notes: &mut Notes, letters: &mut Revisions) -> Result<()> {
    let key = format!("{PREFIX}{}", letters.len() + 1);
    let began = now();
    let written = write(&class.cluster, vec![put(&key, "hello")]).await?;
    let found = get(&class.cluster, &key).await?;
    ensure!(found == "hello", "{key} is \"{found}\", and \"hello\" was stored");
    notes.saw(format!("{key} is stored and read in {} ms: {found}", now().since(began).as_millis()));
    letters.insert(key, written.revision);
    Ok(())
}

/// Requests a view as bob. Returns his remaining views, or the reason for the denial.
async fn bob_opens(class: &Class, stored: &Stored) -> Result<Result<u64, String>> {
    let Stored { picture, bob, .. } = stored;
    let secrets = std::iter::once(bob.secret());
    match sharing::ask(&class.cluster, bob, secrets, picture, fresh_id()).await.1? {
        ViewAnswer::Denied(why) => Ok(Err(why.reason())),
        ViewAnswer::Released(answer, released) => {
            ensure!(picture.open(&released)? == stored.original, "what bob opened is not what alice locked");
            Ok(Ok(answer.right.context("the cluster does not say what is left")?.left))
        }
    }
}

async fn the_coordinator_is_shut_down(
    class: &mut Class,
    notes: &mut Notes,
    gone: &[NodeId],
    leader: Leadership,
    stored: &mut Stored,
) -> Result<Leadership> {
    let number = stored.letters.len() + 1;
    let left = others(&[gone, &[leader.node]].concat());
    notes.begin(Step {
        title: if gone.is_empty() { "The coordinator is shut down" } else { "The next one, too" },
        done: format!(
            "Node {} is told to stand by, that is, to live on but to take part in nothing. First it hands over to another node, so nobody has to \
             find out that it is gone. Nodes {} are left.",
            leader.node,
            listed(&left)
        ),
        watch_for: "another node leads, a letter is stored and read, and bob opens the picture",
        by_hand: vec![
            "client shutdown coordinator".to_owned(),
            format!("client set letter/{number} hello; client get letter/{number}"),
            format!("client view locked.png --user bob -o bob-{}.jpg", number - 1),
        ],
        ..Step::default()
    })
    .await;
    class.cluster.shut_down(leader.node).await?;
    store_letter(class, notes, &mut stored.letters).await?;
    match bob_opens(class, stored).await? {
        Ok(views) => notes.saw(format!("bob has opened the picture, and has {views} of {VIEWS} views left")),
        Err(why) => bail!("bob is denied: {why}"),
    }
    let next = class.agreed(&left, Some(leader)).await?;
    notes.kept(format!("Node {} took over from node {} in term {}.", next.node, leader.node, next.term));
    Ok(next)
}

async fn no_view_is_left(class: &Class, notes: &mut Notes, stored: &Stored) -> Result<()> {
    notes.begin(Step {
        title: "As often as allowed, and no more",
        done: format!(
            "Bob has opened the picture {VIEWS} times, under two coordinators. Both views are in the log, so whoever leads knows of them."
        ),
        watch_for: "bob is denied",
        by_hand: vec!["client view locked.png --user bob -o once-more.jpg".to_owned()],
        ..Step::default()
    })
    .await;
    match bob_opens(class, stored).await? {
        Ok(_) => bail!("bob has opened it once more"),
        Err(why) => notes.kept(format!("Bob is denied: {why}.")),
    }
    Ok(())
}

async fn the_old_coordinators_come_back(
    class: &mut Class,
    notes: &mut Notes,
    gone: &[NodeId],
    stored: &Stored,
) -> Result<()> {
    notes
        .begin(Step {
            title: "Those who went come back",
            done: format!("Nodes {} take part again, and get what they have missed.", listed(gone)),
            watch_for: "they have every letter, and all nodes have the same hash",
            by_hand: vec![
                gone.iter().map(|node| format!("client restart {node}")).collect::<Vec<_>>().join("; "),
                format!("client list {PREFIX}; client hash"),
            ],
            ..Step::default()
        })
        .await;
    for node in gone {
        class.cluster.restart(*node).await?;
    }
    class.caught_up(gone).await?.into_iter().for_each(|line| notes.saw(line));
    for node in gone {
        let lost = missing(&class.cluster.only(*node).await?, PREFIX, &stored.letters).await?;
        notes.saw(format!("node {node} has {} of {} letters", stored.letters.len() - lost.len(), stored.letters.len()));
        ensure!(lost.is_empty(), "node {node} does not have {}", lost.join(", "));
    }
    notes.kept(class.equal().await?);
    Ok(())
}
