//! The web gallery of `client serve`. It shows pending requests and offers, received images, and the user's own photos
//! with their albums and the people who can open them. The browser's half is in `page/`. Every action runs the plan of
//! the corresponding command, so the gallery has no sharing rule of its own.
//!
//! The *catalog* is the local list of the user's own images. Routes and JSON fields use older names: a `letter` is an
//! inbox item, a `picture` is an image, and to `lock` is to seal (encrypt).

mod assets;
mod file_scanner;
mod giving;
mod owned_images;
mod previews;
mod received_images;
mod report;
mod seal;
mod taking;
mod tasks;
mod wording;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use actix_web::error::{Error, ErrorConflict, ErrorNotFound};
use actix_web::web::{self, Data, Json, PayloadConfig, Query, ServiceConfig, get, post};
use image_cloud_client::SealedImageFile;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::inbox::{InboxItemState, InboxRequest, InboxResponse};
use image_cloud_protocol::user::UnixMillis;
use image_cloud_sharing::batch::{BatchError, PlannedImage, read_intact};
use image_cloud_sharing::p2p::IncomingOffer;
use image_cloud_sharing::photos::{CopyCache, Photos};
use image_cloud_sharing::{DecryptedInboxItem, ShareError, UserSession, p2p};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::file_scanner::SealedFileScanner;
use super::WebPageServer;

/// The shared state of one user's gallery.
pub struct GalleryAppState {
    session: Arc<UserSession>,
    limits: ImageSizeLimits,
    scanner: SealedFileScanner,
    /// Held while an image is opened or marked as seen, so that a double click spends only one view. The request
    /// journal, which records pending views, has its own file lock, but waiting for that would block the server thread.
    /// Handlers wait here first.
    open_lock: tokio::sync::Mutex<()>,
    /// Bytes received for each running download, by offer number.
    download_progress: Mutex<BTreeMap<u64, u64>>,
    connections: p2p::P2pHttpClients,
    /// Serializes preview generation.
    preview_lock: tokio::sync::Mutex<()>,
    copy_cache: CopyCache,
    tasks: tasks::RunningTasks,
}

impl GalleryAppState {
    /// Creates a gallery that lists the sealed images in `directory` and saves newly sealed ones there.
    pub fn new(session: Arc<UserSession>, directory: &Path, limits: &ImageSizeLimits) -> GalleryAppState {
        let scanner = SealedFileScanner::new(directory.to_owned(), limits.clone());
        GalleryAppState {
            session,
            limits: limits.clone(),
            scanner,
            open_lock: tokio::sync::Mutex::default(),
            download_progress: Mutex::default(),
            connections: p2p::P2pHttpClients::default(),
            preview_lock: tokio::sync::Mutex::default(),
            copy_cache: CopyCache::default(),
            tasks: tasks::RunningTasks::default(),
        }
    }

    /// Starts serving the gallery. See [`WebPageServer::open`].
    pub fn open(self, port: u16) -> io::Result<WebPageServer> {
        let max_payload = usize::try_from(self.limits.original_bytes).unwrap_or(usize::MAX);
        let gallery = Data::new(self);
        let routes = move |api: &mut ServiceConfig| {
            api.app_data(gallery.clone())
                .app_data(PayloadConfig::new(max_payload))
                .route("/letters", get().to(list_inbox))
                .route("/letters", post().to(respond))
                .route("/fetch", post().to(fetch_offer))
                .route("/fetch", get().to(fetch_progress))
                .route("/pictures", get().to(received_images::list_received))
                .route("/request", post().to(received_images::request_views))
                .route("/open", post().to(received_images::open_image))
                .route("/seen", post().to(received_images::mark_seen))
                .route("/preview", get().to(previews::received_preview))
                .route("/preview-of-offer", get().to(previews::offer_preview))
                .route("/preview-of-own", get().to(previews::owned_preview))
                .route("/own", get().to(owned_images::list_owned))
                .route("/views", post().to(owned_images::view_history))
                .route("/share", post().to(giving::share))
                .route("/album", post().to(giving::edit_album))
                .route("/give", post().to(giving::grant_view))
                .route("/give-back", post().to(giving::give_back))
                .route("/related", post().to(taking::related))
                .route("/revoke", post().to(taking::revoke))
                .route("/withdraw", post().to(taking::withdraw))
                .route("/progress", get().to(tasks::progress))
                .route("/lock", post().to(seal::seal_and_offer));
        };
        WebPageServer::open_with_modules(port, assets::PAGE, assets::MODULES, Box::new(routes))
    }

    /// Returns the paths and the header of the newest `limit` sealed images in the gallery directory. Skips the files
    /// that the catalog has, because scanning reads each whole file.
    async fn sealed_images(self: &Arc<Self>, limit: usize) -> Result<Vec<(PlannedImage, SealedImageFile)>, Error> {
        let gallery = self.clone();
        let scan = move || {
            let catalog = gallery.session.identity.readable_catalog_entries().readable;
            let recorded: BTreeSet<PathBuf> = catalog.into_iter().filter_map(|entry| entry.file).collect();
            gallery.scanner.sealed_images(&recorded, limit)
        };
        let read_error = |error| text_error(format!("cannot read {}: {error}", self.scanner.directory().display()));
        web::block(scan).await?.map_err(read_error)
    }

    /// Returns those of [`sealed_images`](Self::sealed_images) that belong to this cluster: received images, and the
    /// user's own that were moved here.
    async fn unrecorded_files(self: &Arc<Self>, limit: usize) -> Result<Vec<(PathBuf, SealedImageFile)>, Error> {
        let mut images = self.sealed_images(limit).await?;
        images.retain(|(_, file)| file.header.public.cluster_id == self.session.about.cluster_id);
        Ok(images.into_iter().map(|(image, file)| (image.path, file)).collect())
    }

    /// Loads an image's header from the catalog or the gallery directory.
    async fn load_header(self: &Arc<Self>, image: ImageId) -> Result<SealedImageFile, Error> {
        let entry = self.session.identity.catalog_entry(image).map_err(api_error)?;
        if let Some(entry) = entry
            && let Some(file) = SealedImageFile::from_catalog_entry(&entry, self.limits.clone())
        {
            return Ok(file);
        }
        let scanned = self.sealed_images(usize::MAX).await?.into_iter().find(|(_, header)| header.image == image);
        scanned
            .map(|(_, header)| header)
            .ok_or_else(|| ErrorNotFound("this image was encrypted on another machine, and no local copy was found"))
    }

    /// Opens one of the user's own images.
    async fn open_as_owner(self: &Arc<Self>, image: ImageId) -> Result<Vec<u8>, Error> {
        let file = self.load_file(image).await?;
        let _guard = self.open_lock.lock().await;
        self.session.open_as_owner(&file).await.map_err(api_error)
    }

    /// Loads the first intact file of an image, from the path in the catalog or the gallery directory.
    async fn load_file(self: &Arc<Self>, image: ImageId) -> Result<SealedImageFile, Error> {
        let entry = self.session.identity.catalog_entry(image).map_err(api_error)?;
        let recorded = Vec::from_iter(entry.and_then(|entry| entry.file));
        let from_catalog = self.read_first_intact(image, recorded).await;
        if from_catalog.is_ok() {
            return from_catalog;
        }
        match self.sealed_images(usize::MAX).await?.into_iter().find(|(_, header)| header.image == image) {
            Some((planned, _)) => self.read_first_intact(image, planned.files).await,
            None => from_catalog,
        }
    }

    async fn read_first_intact(&self, image: ImageId, paths: Vec<PathBuf>) -> Result<SealedImageFile, Error> {
        let mut corruption_error = None;
        for path in paths {
            let limits = self.limits.clone();
            match web::block(move || read_intact(&path, image, &limits)).await? {
                Ok(file) => return Ok(file),
                // The file was read, but is not a valid sealed image.
                Err(BatchError::Sharing(error)) => corruption_error = Some(error),
                // The file is unreadable, or no longer holds this image.
                Err(_) => {}
            }
        }
        match corruption_error {
            Some(error) => Err(api_error(error)),
            None => Err(ErrorNotFound("the image file no longer exists; reload the page")),
        }
    }
}

/// Converts an error to an HTTP error in the gallery's words. The status is 409, whatever the cause.
fn api_error(error: impl Into<ShareError>) -> Error {
    ErrorConflict(wording::describe_error(&error.into()))
}

/// Like [`api_error`], for any other message.
fn text_error(message: impl Display) -> Error {
    ErrorConflict(wording::plain(&message.to_string()))
}

type JsonResult<T> = Result<Json<T>, Error>;

#[derive(Serialize)]
struct GalleryInboxResponse {
    user: UserId,
    name: String,
    #[serde(rename = "letters")]
    items: Vec<DecryptedInboxItem>,
    /// The maximum size of an image to seal.
    #[serde(rename = "largest_bytes")]
    max_image_bytes: u64,
}

/// Lists pending requests and offers.
async fn list_inbox(gallery: Data<GalleryAppState>) -> JsonResult<GalleryInboxResponse> {
    let session = &gallery.session;
    let mut items = session.inbox().await.map_err(api_error)?;
    items.retain(|item| item.item.state == InboxItemState::Open);
    Ok(Json(GalleryInboxResponse {
        user: session.identity.user(),
        name: session.identity.name().to_owned(),
        items,
        max_image_bytes: gallery.limits.original_bytes,
    }))
}

/// Responds to a request or an offer.
async fn respond(gallery: Data<GalleryAppState>, Json(request): Json<InboxRequest>) -> JsonResult<InboxResponse> {
    let session = &gallery.session;
    let InboxRequest::Approve { number, views } = request else {
        return session.send_inbox_request(&request).await.map(Json).map_err(api_error);
    };
    let item = session.inbox_item(number).await.map_err(api_error)?.item;
    let mut photos = Photos::open(session, &gallery.limits).await.map_err(api_error)?;
    let restores = false;
    let result = photos.approve(&item, views, restores).await;
    photos.finish_giving().await;
    match result.map_err(api_error)? {
        Ok(response) => Ok(Json(response)),
        Err(image) => Err(text_error(format!(
            "you have taken {} away from {}; hint: give it back under People, or deny this request",
            image.input, item.from.name
        ))),
    }
}

#[derive(Deserialize)]
struct OfferNumberUrlQuery {
    number: u64,
}

/// Downloads an offered image into the gallery directory and returns its file name.
async fn fetch_offer(gallery: Data<GalleryAppState>, Query(offer): Query<OfferNumberUrlQuery>) -> JsonResult<String> {
    let session = &gallery.session;
    let item = session.inbox_item(offer.number).await.map_err(api_error)?;
    let incoming = IncomingOffer::from_inbox_item(&item, session.identity.user()).map_err(text_error)?;
    let progress = |received| {
        gallery.download_progress.lock().insert(offer.number, received);
        ControlFlow::Continue(())
    };
    let result = p2p::fetch(session, &gallery.connections, &incoming, gallery.scanner.directory(), &progress).await;
    gallery.download_progress.lock().remove(&offer.number);
    let path = result.map_err(text_error)?;
    Ok(Json(display_name(&path)))
}

/// Returns the number of bytes downloaded for an offer.
async fn fetch_progress(gallery: Data<GalleryAppState>, Query(offer): Query<OfferNumberUrlQuery>) -> Json<u64> {
    let downloads = gallery.download_progress.lock();
    Json(downloads.get(&offer.number).copied().unwrap_or_default())
}

/// Returns a file's modification time.
fn modified_at(path: &Path) -> Option<UnixMillis> {
    let modified = path.metadata().ok()?.modified().ok()?;
    let since_epoch = modified.duration_since(UNIX_EPOCH).ok()?;
    Some(UnixMillis(u64::try_from(since_epoch.as_millis()).ok()?))
}

/// Returns a path's file name for display.
fn display_name(path: &Path) -> String {
    path.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use image_cloud_client::keystore::KeyStore;
    use image_cloud_protocol::id::ClusterId;

    use super::*;
    use crate::test_fixtures::{connect, identity_json, start_node};

    #[tokio::test]
    async fn each_offer_has_its_own_progress() {
        let directory = tempfile::tempdir().unwrap();
        let store = KeyStore::open(&directory.path().join("keys")).unwrap();
        let session = UserSession {
            cluster: connect(&[start_node(|_| Vec::new()).await]),
            about: serde_json::from_str(&identity_json(1).to_string()).unwrap(),
            identity: store.prepare(ClusterId([1; 32]), "alice", None, &|_| unreachable!()).unwrap(),
        };
        let gallery = Data::new(GalleryAppState::new(Arc::new(session), directory.path(), &ImageSizeLimits::default()));
        *gallery.download_progress.lock() = BTreeMap::from([(3, 700), (5, 900)]);
        for (number, bytes) in [(3, 700), (4, 0), (5, 900)] {
            assert_eq!(fetch_progress(gallery.clone(), Query(OfferNumberUrlQuery { number })).await.0, bytes);
        }
    }
}
