//! The user-to-user steps of the tour: Bob downloads the file from Alice's machine, and an unauthorized user requests
//! views from Alice.
//!
//! Offers and requests are numbered items in a user's inbox on the cluster. The *sealed* photo is the encrypted file.

use std::fs;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail, ensure};
use image_cloud_protocol::inbox::{InboxItemState, InboxRequest};
use image_cloud_protocol::rights::ViewBalance;
use image_cloud_protocol::units::format::{format_size, pluralize};
use image_cloud_sharing::output_file::default_sealed_name;
use image_cloud_sharing::p2p;
use image_cloud_sharing::p2p::{IncomingOffer, P2pServer, P2pTransferError};

use super::steps::{DemoTourContext, TourPhoto, TourUsers};

const REQUESTED_VIEWS: u64 = 3;
const GRANTED_VIEWS: u64 = 1;
/// Lets the operating system choose a free port.
const ANY_PORT: u16 = 0;

impl DemoTourContext<'_> {
    pub(super) async fn transfer_file(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("Alice offers Bob the file, and he downloads it from her machine");
        let alice_directory = self.create_user_directory("alice")?;
        let bob_directory = self.create_user_directory("bob")?;
        let file = alice_directory.join(default_sealed_name(photo.original.name.as_ref()));
        fs::write(&file, &photo.sealed.bytes).with_context(|| format!("cannot write {}", file.display()))?;
        let catalog_entry = photo.sealed.to_catalog_entry(photo.original.name.clone(), Some(file));
        users.alice.identity.save_catalog_entry(&catalog_entry)?;
        let bob_id = users.bob.identity.user();
        let item_number = users.alice.offer(&photo.sealed, bob_id).await?.number.context("the offer has no number")?;
        let server = P2pServer::open(users.alice.clone(), ANY_PORT).await?;

        // The first attempt is stopped halfway by its progress callback.
        let offer = IncomingOffer::from_inbox_item(&users.bob.inbox_item(item_number).await?, bob_id)?;
        let stop_at_half = |bytes_received| {
            if bytes_received < offer.bytes / 2 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let connections = p2p::P2pHttpClients::default();
        let first_attempt_bytes =
            match p2p::fetch(&users.bob, &connections, &offer, &bob_directory, &stop_at_half).await {
                Err(P2pTransferError::Stopped { have: bytes_received }) => bytes_received,
                Err(error) => return Err(error.into()),
                Ok(_) => bail!("the transfer completed despite being interrupted"),
            };

        // The second attempt must resume where the first one stopped. Progress includes the bytes of earlier attempts,
        // so even the lowest progress that it reports must exceed `first_attempt_bytes`.
        let lowest_progress = AtomicU64::new(u64::MAX);
        let record_progress = |bytes_received| {
            lowest_progress.fetch_min(bytes_received, Ordering::Relaxed);
            ControlFlow::Continue(())
        };
        let download_path = p2p::fetch(&users.bob, &connections, &offer, &bob_directory, &record_progress).await?;
        server.close().await;
        ensure!(lowest_progress.into_inner() > first_attempt_bytes, "the second attempt restarted instead of resuming");

        ensure!(fs::read(&download_path)? == photo.sealed.bytes, "Bob's file differs from Alice's");
        let offer_item = users.alice.inbox_item(item_number).await?.item;
        let state = offer_item.state;
        ensure!(state == InboxItemState::Fetched, "unexpected offer state: {state:?}");
        self.narrator.add_paragraph(format!(
            "Both peers authenticated with the keys registered in the cluster. The transfer was interrupted after \
             {}, and the second attempt downloaded the remaining {}. The file's hash matches Alice's offer. The file \
             did not pass through any node.",
            format_size(first_attempt_bytes),
            format_size(offer.bytes - first_attempt_bytes)
        ));
        Ok(())
    }

    fn create_user_directory(&self, user: &str) -> Result<PathBuf> {
        let directory = self.nodes.local.directory().join(user);
        fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
        Ok(directory)
    }

    pub(super) async fn request_access(&mut self, users: &TourUsers, photo: &TourPhoto) -> Result<()> {
        self.narrator.start_step("Mallory requests access, and Alice grants one view");
        let request = users.mallory.request_views(&photo.sealed, REQUESTED_VIEWS).await?;
        let item_number = request.number.context("the request has no number")?;
        let response = users.alice.inbox_item(item_number).await?;
        let request_item = &response.item;
        let image_name = response.image_name.context("the request has no image name")?;
        ensure!(image_name == photo.original.name, "the request is for the wrong image: {image_name}");

        let approval = InboxRequest::Approve { number: item_number, views: Some(GRANTED_VIEWS) };
        users.alice.send_inbox_request(&approval).await?;
        let balance_after_view =
            ViewBalance { granted: GRANTED_VIEWS, left: 0, spent: GRANTED_VIEWS, ..ViewBalance::default() };
        let plaintext = self.expect_view(&users.mallory, photo, balance_after_view).await?;
        self.narrator.add_paragraph(format!(
            "Alice's inbox shows a request from user {} for {} of {image_name}. She grants {}, and Mallory can now \
             open the file.",
            request_item.from.name,
            pluralize(REQUESTED_VIEWS, "view", "views"),
            pluralize(GRANTED_VIEWS, "view", "views")
        ));
        self.narrator.add_image("mallory-opens.jpg", &plaintext, "What Mallory sees")
    }
}
