//! Gallery handlers that end access.

use actix_web::web::{Data, Json, Query};
use image_cloud_protocol::id::ImageId;
use image_cloud_sharing::photos::{PermissionChange, PermissionChanges, Photos};
use serde::Deserialize;

use super::report::Report;
use super::tasks::{TaskUrlQuery, run_task};
use super::{GalleryAppState, JsonResult, api_error};

/// Returns the copies of the other photos that would close too, so that the page can name them before it asks.
pub async fn related(gallery: Data<GalleryAppState>, Json(images): Json<Vec<ImageId>>) -> JsonResult<Vec<ImageId>> {
    let photos = Photos::open(&gallery.session, &gallery.limits).await.map_err(api_error)?;
    Ok(Json(photos.related_copies(&images)))
}

#[derive(Deserialize)]
pub struct RevokeRequest {
    /// Covers the user and all links with this name.
    name: String,
    /// `None` ends everything: photos, albums, links and offers.
    images: Option<Vec<ImageId>>,
}

pub async fn revoke(
    gallery: Data<GalleryAppState>,
    Query(task): Query<TaskUrlQuery>,
    Json(RevokeRequest { name: grantee, images }): Json<RevokeRequest>,
) -> JsonResult<Report> {
    let change = match images {
        Some(_) => PermissionChange::Revoke { grantee },
        None => PermissionChange::RevokeAll { grantee },
    };
    run_task(gallery, task, async move |gallery, on_event| {
        let session = &gallery.session;
        let images = images.unwrap_or_default();
        let changes =
            PermissionChanges::of_images(session, &gallery.limits, &images, change).await.map_err(api_error)?;
        let completed = changes.complete(on_event).await.map_err(api_error)?;
        Ok(Report::of_warnings(&completed.warnings, &session.identity))
    })
    .await
}

#[derive(Deserialize)]
pub struct LinkUrlQuery {
    number: u64,
}

/// Withdraws a share link. One that has ended meanwhile needs nothing.
pub async fn withdraw(gallery: Data<GalleryAppState>, Query(query): Query<LinkUrlQuery>) -> JsonResult<Report> {
    let session = &gallery.session;
    let links = session.share_links().await.map_err(api_error)?;
    if let Some(link) = links.iter().find(|link| link.number == query.number) {
        session.withdraw_share_link(link).await.map_err(api_error)?;
    }
    Ok(Json(Report::default()))
}
