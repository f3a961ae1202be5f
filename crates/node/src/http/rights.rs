//! Rights to locked images: views, grants, leases. Clients send only the header of an image, never the image itself.

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_base::id::{ImageId, RequestId};
use image_cloud_base::protocol::sharing::{
    HeaderAnswer, HeaderRequest, Images, Look, LookRequest, RightsAnswer, RightsRequest, route,
};
use serde::Deserialize;
use utoipa::IntoParams;

use super::chunked_body::json;
use super::error::Refusal;
use super::openapi_errors::{OfSignedReads, OfSignedWrites};
use super::{auth, body_limits};
use crate::services::Node;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ImagesQuery {
    /// Images behind this one.
    after: Option<ImageId>,
}

/// Spend a view, or change who may
///
/// A view or a lease is answered with the key of the image, encrypted to the caller. The same id is answered again and spends nothing, for
/// as long as anything is known of the image.
#[utoipa::path(post, path = route::RIGHTS, operation_id = "images_rights", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "The same in every attempt")),
    request_body = RightsRequest, security(("signature" = [])),
    responses((status = 200, description = "On the disks of a majority", body = RightsAnswer), OfSignedWrites))]
pub async fn rights(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallBytes,
) -> Result<HttpResponse, Refusal> {
    let (signer, RightsRequest { header, action }) = auth::signed_command(&node, &request, &body).await?;
    json(&node.rights.act(auth::signed_header(signer, &header)?, action).await?, &request)
}

/// Look at the rights to an image
///
/// Spends nothing. The owner sees everybody's right, and the audit chain.
#[utoipa::path(post, path = route::LOOK, operation_id = "images_look", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Of this request")),
    request_body = LookRequest, security(("signature" = [])),
    responses((status = 200, description = "The caller's right", body = Look), OfSignedReads))]
pub async fn look(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallBytes,
) -> Result<HttpResponse, Refusal> {
    let (signer, LookRequest { header, after }) = auth::signed_question(&node, &request, &body).await?;
    json(&node.rights.look(auth::signed_header(signer, &header)?, after).await?, &request)
}

/// One's own images
///
/// Those of which anything is known: with the first view or grant.
#[utoipa::path(get, path = route::IMAGES, operation_id = "images_list", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Of this request")),
    security(("signature" = [])),
    responses((status = 200, description = "A page; `more` says whether there are others behind it", body = Images), OfSignedReads))]
pub async fn images(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<ImagesQuery>,
) -> Result<HttpResponse, Refusal> {
    let signer = auth::signed_read(&node, &request).await?;
    json(&node.rights.images(signer, query.after).await?, &request)
}

/// Get a header for an image that one locks by oneself
///
/// No picture comes to the cluster. The node draws the nonce; the key comes encrypted to the cluster's public key.
#[utoipa::path(post, path = route::HEADER, operation_id = "images_header", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Of this request")),
    request_body = HeaderRequest, security(("signature" = [])),
    responses((status = 200, description = "The finished header", body = HeaderAnswer), OfSignedReads))]
pub async fn header(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallBytes,
) -> Result<HttpResponse, Refusal> {
    let (signer, asked) = auth::signed_question::<HeaderRequest>(&node, &request, &body).await?;
    json(&node.rights.wrap(signer, asked)?, &request)
}
