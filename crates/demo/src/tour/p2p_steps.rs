//! The user-to-user steps of the tour: Bob downloads the file from Alice's machine, and an unauthorized user requests
//! views from Alice.

use std::fs;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail, ensure};
use image_cloud_base::protocol::inbox::{LetterRequest, LetterState};
use image_cloud_base::protocol::rights::Right;
use image_cloud_base::units::format::{count, size};
use image_cloud_client::p2p::{self, HandOut, Offered, PeerError};
use image_cloud_client::sharing::output_file::locked_name;

use super::steps::{People, Photo, Stage};

const REQUESTED_VIEWS: u64 = 3;
const GRANTED_VIEWS: u64 = 1;

impl Stage<'_> {
    pub(super) async fn bob_fetches_the_file(&mut self, people: &People, photo: &Photo) -> Result<()> {
        self.story.step("Alice offers bob the file, and he fetches it from her machine");
        let (alice_directory, bob_directory) = (self.own.directory().join("alice"), self.own.directory().join("bob"));
        for directory in [&alice_directory, &bob_directory] {
            fs::create_dir_all(directory).with_context(|| format!("cannot make {}", directory.display()))?;
        }
        let file = alice_directory.join(locked_name(photo.picture.name.as_ref()));
        fs::write(&file, &photo.sealed.bytes).with_context(|| format!("cannot write {}", file.display()))?;
        people.alice.identity.keep(&photo.sealed.to_keep(photo.picture.name.clone(), Some(file)))?;
        let bob = people.bob.identity.user();
        let number = people.alice.offer(&photo.sealed, bob).await?.number.context("the offer has no number")?;
        let server = HandOut::open(people.alice.clone(), 0).await?;

        let offered = Offered::of(&people.bob.letter(number).await?, bob)?;
        let until_half =
            |have| if have < offered.bytes / 2 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        let connections = p2p::Connections::default();
        let received = match p2p::fetch(&people.bob, &connections, &offered, &bob_directory, &until_half).await {
            Err(PeerError::Stopped { have }) => have,
            Err(error) => return Err(error.into()),
            Ok(_) => bail!("a transfer that was cut has come to its end"),
        };
        let first_progress = AtomicU64::new(u64::MAX);
        let note = |have| {
            first_progress.fetch_min(have, Ordering::Relaxed);
            ControlFlow::Continue(())
        };
        let place = p2p::fetch(&people.bob, &connections, &offered, &bob_directory, &note).await?;
        server.close().await;
        ensure!(first_progress.into_inner() > received, "the second attempt began anew");
        ensure!(fs::read(&place)? == photo.sealed.bytes, "bob has another file than alice");
        let state = people.alice.letter(number).await?.letter.state;
        ensure!(state == LetterState::Fetched, "the offer is {state:?}");
        self.story.say(format!(
            "Both showed the keys that the cluster has for them. After {} the transfer was cut; the second attempt brought the other {}, and \
             the file has the hash that alice had offered. No node has seen it on its way.",
            size(received),
            size(offered.bytes - received)
        ));
        Ok(())
    }

    pub(super) async fn a_stranger_asks(&mut self, people: &People, photo: &Photo) -> Result<()> {
        self.story.step("The stranger asks for views, and alice gives one");
        let request = people.mallory.request_views(&photo.sealed, REQUESTED_VIEWS).await?;
        let number = request.number.context("the request has no number")?;
        let letter = people.alice.letter(number).await?;
        let picture = letter.picture.context("the request does not name the picture")?;
        ensure!(picture == photo.picture.name, "the request is about {picture}");
        people.alice.write(&LetterRequest::Approve { number, views: Some(GRANTED_VIEWS) }).await?;
        let right = Right { granted: GRANTED_VIEWS, left: 0, spent: GRANTED_VIEWS, ..Right::default() };
        let opened = self.must_open(&people.mallory, photo, right).await?;
        self.story.say(format!(
            "Alice reads in her inbox: {} asks for {} of {picture}. She gives {}, and the file that mallory has opens.",
            letter.letter.from.name,
            count(REQUESTED_VIEWS, "view", "views"),
            count(GRANTED_VIEWS, "view", "views")
        ));
        self.story.picture("mallory-opens.jpg", &opened, "What mallory sees")
    }
}
