//! The web gallery of `client serve`. It shows pending requests and offers, received images, and the user's own images
//! with their view history.
//!
//! Opening an image spends a view. The journal retains the request ID until the page confirms that the image was
//! displayed or saved. Until then, reopening is free, even after a reload, a closed dialog or a browser crash.

mod files;
mod owned_images;
mod previews;
mod seal;
mod share_links;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::UNIX_EPOCH;

use actix_web::HttpResponse;
use actix_web::error::{Error, ErrorConflict, ErrorNotFound};
use actix_web::http::header::{CONTENT_DISPOSITION, CONTENT_SECURITY_POLICY};
use actix_web::web::{self, Data, Json, PayloadConfig, Query, ServiceConfig, get, post};
use futures::{StreamExt, TryStreamExt, stream};
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::inbox::{LetterAnswer, LetterRequest, LetterState};
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::rights::Right;
use image_cloud_base::protocol::sharing::Look;
use image_cloud_base::protocol::user::Date;
use image_cloud_image::{Format, Limits, safe_file_name};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use self::files::Files;
use super::Page;
use crate::SealedFile;
use crate::api::fresh_id;
use crate::p2p::{self, Offered};
use crate::sharing::{Person, ReadLetter, SentCopy};

const FILES: super::Files = super::Files {
    html: include_str!("page.html"),
    style: concat!(include_str!("../common.css"), include_str!("style.css")),
    script: concat!(include_str!("../common.js"), include_str!("script.js")),
};

/// Formats that browsers can display. Others can only be downloaded.
const DRAWN: [Format; 6] = [Format::Png, Format::Jpeg, Format::WebP, Format::Avif, Format::Gif, Format::Bmp];

/// The maximum number of concurrent rights queries.
const AT_ONCE: usize = 16;

/// The shared state of one user's gallery.
pub struct Gallery {
    person: Arc<Person>,
    limits: Limits,
    files: Files,
    /// Serializes opens, so that a double click spends one view. The journal's file lock blocks its thread, so all
    /// journal users wait here first.
    opening: tokio::sync::Mutex<()>,
    /// Bytes received for each offer being downloaded.
    fetching: Mutex<BTreeMap<u64, u64>>,
    connections: p2p::Connections,
    /// Serializes preview generation.
    drawing: tokio::sync::Mutex<()>,
    /// Renditions staged for the next share link.
    copies: Mutex<BTreeMap<u64, SentCopy>>,
    next_copy: AtomicU64,
}

impl Gallery {
    /// Creates a gallery that lists the sealed images in `directory` and saves newly sealed ones there.
    pub fn new(person: Arc<Person>, directory: &Path, limits: &Limits) -> Gallery {
        let files = Files::new(directory.to_owned(), limits.clone());
        Gallery {
            person,
            limits: limits.clone(),
            files,
            opening: tokio::sync::Mutex::default(),
            fetching: Mutex::default(),
            connections: p2p::Connections::default(),
            drawing: tokio::sync::Mutex::default(),
            copies: Mutex::default(),
            next_copy: AtomicU64::new(0),
        }
    }

    /// Starts serving the gallery. See [`Page::open`].
    pub fn open(self, port: u16) -> io::Result<Page> {
        let most = usize::try_from(self.limits.original_bytes).unwrap_or(usize::MAX);
        let gallery = Data::new(self);
        Page::open(port, FILES, move |api: &mut ServiceConfig| {
            api.app_data(gallery.clone())
                .app_data(PayloadConfig::new(most))
                .route("/letters", get().to(letters))
                .route("/letters", post().to(answer))
                .route("/fetch", post().to(fetch))
                .route("/fetch", get().to(fetched))
                .route("/pictures", get().to(pictures))
                .route("/request", post().to(request))
                .route("/open", post().to(open))
                .route("/seen", post().to(seen))
                .route("/preview", get().to(previews::of_picture))
                .route("/preview-of-offer", get().to(previews::of_offer))
                .route("/preview-of-own", get().to(previews::of_own))
                .route("/own", get().to(owned_images::own))
                .route("/views", get().to(owned_images::views))
                .route("/give", post().to(owned_images::give))
                .route("/take-back", post().to(owned_images::take_back))
                .route("/copy", post().to(share_links::copy))
                .route("/link", post().to(share_links::make))
                .route("/lock", post().to(seal::lock));
        })
    }

    /// Returns the sealed images in the gallery directory.
    async fn locked(self: &Arc<Self>) -> Result<Vec<(PathBuf, SealedFile)>, Error> {
        let gallery = self.clone();
        let cannot_read = |error| refused(format!("cannot read {}: {error}", self.files.directory().display()));
        web::block(move || gallery.files.locked()).await?.map_err(cannot_read)
    }

    /// Returns the sealed images that belong to this cluster, deduplicated.
    async fn of_cluster(self: &Arc<Self>) -> Result<Vec<(PathBuf, SealedFile)>, Error> {
        let mut seen = BTreeSet::new();
        let mut locked = self.locked().await?;
        let cluster = self.person.about.cluster_id;
        locked.retain(|(_, file)| file.header.public.cluster_id == cluster && seen.insert(file.image));
        Ok(locked)
    }

    /// Loads an image's header from the catalog or the gallery directory.
    async fn header(self: &Arc<Self>, image: ImageId) -> Result<SealedFile, Error> {
        let kept = self.person.identity.picture(image).map_err(refused)?;
        if let Some(file) = kept.and_then(|kept| SealedFile::of_kept(&kept, self.limits.clone())) {
            return Ok(file);
        }
        let found = self.locked().await?.into_iter().find(|(_, file)| file.image == image);
        found
            .map(|(_, file)| file)
            .ok_or_else(|| ErrorNotFound("this picture was locked elsewhere, and its file is not here"))
    }

    /// Opens one of the user's own images.
    async fn open_own(self: &Arc<Self>, image: ImageId) -> Result<Vec<u8>, Error> {
        let file = self.whole(image).await?;
        let _alone = self.opening.lock().await;
        self.person.open_own(&file).await.map_err(refused)
    }

    /// Loads a complete sealed file from the gallery directory or the path in the catalog.
    async fn whole(self: &Arc<Self>, image: ImageId) -> Result<SealedFile, Error> {
        let found = self.locked().await?.into_iter().find(|(_, file)| file.image == image).map(|(path, _)| path);
        let kept = self.person.identity.picture(image).map_err(refused)?.and_then(|kept| kept.file);
        let gone = || ErrorNotFound("the file of this picture is not here any more: load this page again");
        let path = found.or(kept).ok_or_else(gone)?;
        let limits = self.limits.clone();
        let read = move || SealedFile::of(std::fs::read(path).ok()?.into(), limits).ok();
        web::block(read).await?.filter(|file| file.image == image).ok_or_else(gone)
    }
}

/// Converts an error to an HTTP error with the same message as the CLI.
fn refused(error: impl Debug + Display + 'static) -> Error {
    ErrorConflict(error)
}

type Answered<T> = Result<Json<T>, Error>;

#[derive(Serialize)]
struct Inbox {
    user: UserId,
    name: String,
    letters: Vec<ReadLetter>,
    /// The maximum size of an image to seal.
    largest_bytes: u64,
}

/// Lists pending requests and offers.
async fn letters(gallery: Data<Gallery>) -> Answered<Inbox> {
    let person = &gallery.person;
    let mut letters = person.letters().await.map_err(refused)?;
    letters.retain(|read| read.letter.state == LetterState::Open);
    let (user, name) = (person.identity.user(), person.identity.name().to_owned());
    Ok(Json(Inbox { user, name, letters, largest_bytes: gallery.limits.original_bytes }))
}

/// Responds to a request or an offer.
async fn answer(gallery: Data<Gallery>, Json(request): Json<LetterRequest>) -> Answered<LetterAnswer> {
    gallery.person.write(&request).await.map(Json).map_err(refused)
}

#[derive(Deserialize)]
struct Offer {
    number: u64,
}

/// Downloads an offered image into the gallery directory and returns its file name.
async fn fetch(gallery: Data<Gallery>, Query(offer): Query<Offer>) -> Answered<String> {
    let person = &gallery.person;
    let letter = person.letter(offer.number).await.map_err(refused)?;
    let offered = Offered::of(&letter, person.identity.user()).map_err(refused)?;
    let fetching = || gallery.fetching.lock();
    let progress = |have| {
        fetching().insert(offer.number, have);
        ControlFlow::Continue(())
    };
    let place = p2p::fetch(person, &gallery.connections, &offered, gallery.files.directory(), &progress).await;
    fetching().remove(&offer.number);
    Ok(Json(shown(&place.map_err(refused)?)))
}

/// Returns the number of bytes downloaded for an offer.
async fn fetched(gallery: Data<Gallery>, Query(offer): Query<Offer>) -> Json<u64> {
    let fetching = gallery.fetching.lock();
    Json(fetching.get(&offer.number).copied().unwrap_or_default())
}

/// A sealed image owned by another user.
#[derive(Serialize)]
struct Picture {
    image: ImageId,
    file: String,
    changed: Option<Date>,
    /// The owner's name. `None` if the user has no right to the image, since the owner is not disclosed to other users.
    owner: Option<String>,
    right: Option<Right>,
    expires: Option<Date>,
    /// Whether the image was opened but never displayed, so reopening it is free.
    is_unseen: bool,
    /// The original file name, if the owner's client provided it.
    name: Option<String>,
    albums: Vec<String>,
    has_preview: bool,
}

#[derive(Deserialize)]
struct Newest {
    /// The maximum number of files to query, newest first. Unlimited if absent.
    first: Option<usize>,
}

/// Lists the sealed images owned by other users.
async fn pictures(gallery: Data<Gallery>, Query(Newest { first }): Query<Newest>) -> Answered<Vec<Picture>> {
    let (person, mut here) = (&gallery.person, gallery.of_cluster().await?);
    here.truncate(first.unwrap_or(usize::MAX));
    let look = async |(path, file): (PathBuf, SealedFile)| {
        let name = (shown(&path), changed(&path));
        match person.cluster.look(person.signer(), fresh_id(), &file.look(u64::MAX)).await {
            Ok(Look { owned: Some(_), .. }) => Ok(None),
            Ok(look) => Ok(Some((name, file.image, Some(look)))),
            Err(error) if error.refusal() == Some(ProblemCode::Denied) => Ok(Some((name, file.image, None))),
            // The image can no longer be opened, e.g. because its key was retired.
            Err(error) if error.refusal().is_some_and(|code| !code.is_worth_a_retry()) => Ok(None),
            Err(error) => Err(refused(error)),
        }
    };
    let looks = stream::iter(here.into_iter().map(look)).buffered(AT_ONCE);
    let found: Vec<_> = looks.try_filter_map(async |found| Ok(found)).try_collect().await?;
    let owners = found.iter().filter_map(|(_, _, look)| Some(look.as_ref()?.owner));
    let names = person.names(owners).await.map_err(refused)?;
    let picture = |((file, changed), image, look): ((String, Option<Date>), ImageId, Option<Look>)| {
        // Hide the preview once access is revoked.
        let may_see = look.as_ref().and_then(|look| look.right).is_some_and(|right| !right.is_revoked);
        let glimpse = person.identity.glimpse(image).filter(|_| may_see).unwrap_or_default();
        Picture {
            has_preview: glimpse.preview.is_some(),
            albums: glimpse.album.into_iter().collect(),
            name: glimpse.name,
            image,
            file,
            changed,
            owner: look.as_ref().map(|look| names.of(look.owner)),
            right: look.as_ref().and_then(|look| look.right),
            expires: look.and_then(|look| look.expires),
            // A journal read error is reported when the image is opened.
            is_unseen: person.has_unseen(image).unwrap_or(false),
        }
    };
    Ok(Json(found.into_iter().map(picture).collect()))
}

#[derive(Deserialize)]
struct Wanted {
    image: ImageId,
    views: u64,
}

/// Requests views from an image's owner.
async fn request(gallery: Data<Gallery>, Query(wanted): Query<Wanted>) -> Answered<LetterAnswer> {
    let file = gallery.header(wanted.image).await?;
    gallery.person.request_views(&file, wanted.views).await.map(Json).map_err(refused)
}

#[derive(Deserialize)]
struct Opening {
    image: ImageId,
}

/// Spends a view, or resumes a pending one, and returns the original.
async fn open(gallery: Data<Gallery>, Query(opening): Query<Opening>) -> Result<HttpResponse, Error> {
    let file = gallery.whole(opening.image).await?;
    // Do not spend a view on a corrupt file.
    file.check().map_err(refused)?;
    let _alone = gallery.opening.lock().await;
    let mut opened = gallery.person.open_picture(&file).await.map_err(refused)?;
    let original = std::mem::take(&mut opened.original);
    let left = opened.right.map_or_else(String::new, |right| right.left.to_string());
    let name = utf8_percent_encode(&safe_file_name(&opened.released.name, &original), NON_ALPHANUMERIC).to_string();
    // Detect the type from the contents instead of trusting the owner's media type.
    let drawn = Format::of(&original).filter(|format| DRAWN.contains(format));
    Ok(HttpResponse::Ok()
        .content_type(drawn.map_or("application/octet-stream", Format::media_type))
        .insert_header((CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'"))
        .insert_header((CONTENT_DISPOSITION, "attachment"))
        .insert_header(("x-name", name))
        .insert_header(("x-left", left))
        .body(original))
}

/// Records that the page displayed the image or the user saved it.
async fn seen(gallery: Data<Gallery>, Query(opening): Query<Opening>) -> Answered<()> {
    let _alone = gallery.opening.lock().await;
    gallery.person.mark_seen(opening.image).map(Json).map_err(refused)
}

/// Returns a file's modification time.
fn changed(path: &Path) -> Option<Date> {
    let since = path.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(Date(u64::try_from(since.as_millis()).ok()?))
}

/// Returns a path's file name for display.
fn shown(path: &Path) -> String {
    path.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned())
}
