//! Gallery handlers that share the user's photos, edit albums, and give views. The page names each photo by one of its
//! encrypted images, so nothing is uploaded again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use actix_web::Error;
use actix_web::error::ErrorBadRequest;
use actix_web::web::{Data, Json, Query};
use image_cloud_image::PreviewKind;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::MAX_VIEWS;
use image_cloud_protocol::sharing_api::parse_rights;
use image_cloud_sharing::albums::AlbumEdit;
use image_cloud_sharing::give_back::GiveBack;
use image_cloud_sharing::photos::{PermissionChange, PermissionChanges};
use image_cloud_sharing::{ClusterStorage, ImageSource, LinkRecipient, ShareRequest, parse_display_name};
use serde::Deserialize;

use super::owned_images::survey;
use super::report::Report;
use super::tasks::{TaskUrlQuery, run_task};
use super::wording::UNNAMED_PHOTO;
use super::{GalleryAppState, JsonResult, api_error, text_error};

const SECONDS_PER_DAY: u64 = 24 * 3600;

/// What to give, and to whom.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Terms {
    images: Vec<ImageId>,
    /// Users and their views, e.g. `bob=3,carol=1`.
    to: String,
    link: Option<LinkTerms>,
    preview: Option<PreviewKind>,
    keep_location: Option<bool>,
    restore: bool,
}

#[derive(Deserialize)]
struct LinkTerms {
    name: String,
    /// `None` for unlimited views.
    views: Option<u64>,
    /// `None` keeps the expiry of an album's link.
    days: Option<u64>,
    title: Option<String>,
}

impl Terms {
    fn link_lifetime(&self) -> Option<Duration> {
        let days = self.link.as_ref()?.days?;
        Some(Duration::from_secs(days.saturating_mul(SECONDS_PER_DAY)))
    }
}

pub(super) fn parse_users(text: &str) -> Result<Vec<(String, u64)>, Error> {
    if text.is_empty() { Ok(Vec::new()) } else { parse_rights(text).map_err(text_error) }
}

/// Shares photos with users, or through a new link.
pub async fn share(
    gallery: Data<GalleryAppState>,
    Query(task): Query<TaskUrlQuery>,
    Json(terms): Json<Terms>,
) -> JsonResult<Report> {
    let link = terms.link.as_ref();
    let recipient = link.map(|link| LinkRecipient::new(&link.name, link.views)).transpose().map_err(ErrorBadRequest)?;
    let title = link.and_then(|link| link.title.as_deref()).map(parse_display_name).transpose();
    let mut request = ShareRequest::default();
    request.to = parse_users(&terms.to)?;
    request.links = Vec::from_iter(recipient);
    request.expires_in = terms.link_lifetime();
    request.title = title.map_err(ErrorBadRequest)?;
    request.preview = terms.preview;
    request.keep_location = terms.keep_location.unwrap_or(false);
    request.restore = terms.restore;
    // Recipients can also download a photo from the running gallery.
    request.storage = ClusterStorage::Preferred;
    request.limits = gallery.limits.clone();
    run_task(gallery, task, async move |gallery, on_event| {
        let session = &gallery.session;
        let sources = sources_of(gallery, &terms.images).await?;
        let outcome = session.share_with_events(&sources, &request, on_event).await.map_err(api_error)?;
        Ok(Report::of_outcome(outcome, &session.identity))
    })
    .await
}

#[derive(Deserialize)]
pub struct AlbumRequest {
    name: String,
    #[serde(flatten)]
    terms: Terms,
    /// The names of users, the numbers of links, and the IDs of images.
    #[serde(default)]
    remove: Vec<String>,
    #[serde(default)]
    delete: bool,
    /// Whether the page has told the owner that the album is new.
    #[serde(default)]
    is_new: bool,
}

/// Creates, changes or deletes an album.
pub async fn edit_album(
    gallery: Data<GalleryAppState>,
    Query(task): Query<TaskUrlQuery>,
    Json(AlbumRequest { name, terms, remove, delete, is_new }): Json<AlbumRequest>,
) -> JsonResult<Report> {
    let name = parse_display_name(&name).map_err(ErrorBadRequest)?;
    if is_new && gallery.session.album_store().readable_album(&name).is_some() {
        return Err(text_error(format!(
            "the album {name} already exists; hint: enter its name again to see who has it"
        )));
    }
    // Without a number, an album's link would keep its limit.
    let link = terms.link.as_ref().map(|link| LinkRecipient::new(&link.name, link.views.or(Some(MAX_VIEWS))));
    let mut edit = AlbumEdit::default();
    edit.to = parse_users(&terms.to)?;
    edit.links = Vec::from_iter(link.transpose().map_err(ErrorBadRequest)?);
    edit.links_expire_in = terms.link_lifetime();
    edit.remove = remove;
    edit.restore = terms.restore;
    edit.delete = delete;
    edit.preview = terms.preview;
    edit.keep_location = terms.keep_location;
    edit.limits = gallery.limits.clone();
    run_task(gallery, task, async move |gallery, on_event| {
        let session = &gallery.session;
        edit.add = sources_of(gallery, &terms.images).await?;
        let outcome = session.edit_album(&name, &edit, on_event).await.map_err(api_error)?;
        Ok(Report::of_outcome(outcome, &session.identity))
    })
    .await
}

/// Finds the encrypted file of each image. A missing one fails alone, when it is read.
async fn sources_of(gallery: &Data<GalleryAppState>, images: &[ImageId]) -> Result<Vec<ImageSource>, Error> {
    if images.is_empty() {
        return Ok(Vec::new());
    }
    let unrecorded = gallery.unrecorded_files(usize::MAX).await?;
    let mut moved: BTreeMap<ImageId, PathBuf> = unrecorded.into_iter().map(|(path, file)| (file.image, path)).collect();
    let mut sources = Vec::new();
    for &image in images {
        let entry = gallery.session.identity.catalog_entry(image).map_err(api_error)?;
        let name = entry.as_ref().map_or(UNNAMED_PHOTO, |entry| &entry.name);
        let recorded = entry.as_ref().and_then(|entry| entry.file.clone()).filter(|path| path.is_file());
        sources.push(ImageSource::own_copy(name, recorded.or(moved.remove(&image)).unwrap_or_default()));
    }
    Ok(sources)
}

#[derive(Deserialize)]
pub struct HolderRequest {
    holder: UserId,
    images: Vec<ImageId>,
}

/// Grants a user or a link one more view of each image, even of a photo that was taken away.
pub async fn grant_view(gallery: Data<GalleryAppState>, Json(request): Json<HolderRequest>) -> JsonResult<Report> {
    let session = &gallery.session;
    let grant = PermissionChange::Grant { grantee: request.holder.to_string(), views: 1 };
    let changes =
        PermissionChanges::of_images(session, &gallery.limits, &request.images, grant).await.map_err(api_error)?;
    let completed = changes.complete(&|_| ()).await.map_err(api_error)?;
    if completed.applied.is_empty() && changes.withheld().is_empty() {
        return Err(text_error("this link no longer has the photo; hint: reload the page"));
    }
    Ok(Json(Report::of_warnings(&completed.warnings, &session.identity)))
}

/// Gives withheld photos back.
pub async fn give_back(
    gallery: Data<GalleryAppState>,
    Query(task): Query<TaskUrlQuery>,
    Json(HolderRequest { holder, images }): Json<HolderRequest>,
) -> JsonResult<Report> {
    run_task(gallery, task, async move |gallery, on_event| {
        let session = &*gallery.session;
        let is_quick = false;
        let (overview, warnings) = survey(gallery, is_quick).await?;
        let give_back = GiveBack { session, limits: &gallery.limits, overview: &overview, holder };
        let outcome = give_back.run(&BTreeSet::from_iter(images), on_event).await.map_err(api_error)?;
        let mut report = Report::of_outcome(outcome, &session.identity);
        report.warnings.extend(warnings);
        Ok(report)
    })
    .await
}
