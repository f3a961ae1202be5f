//! Endpoints for the permissions ("rights") of encrypted ("sealed") images: views, grants and leases. A *lease*
//! reserves views for offline use. Clients send only an image's header, never the image.

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_protocol::id::{ImageId, RequestId};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::sharing_api::{
    ImageRightsActionRequest, ImageRightsActionResponse, ImageRightsLookupRequest, OwnedImageList, RightsInfo,
    SealedImageHeaderRequest, SealedImageHeaderResponse, route,
};
use serde::Deserialize;
use utoipa::IntoParams;

use super::chunked_body::json;
use super::error::ApiError;
use super::openapi_errors::{FencedWriteErrors, SignedReadErrors};
use super::owners::Fence;
use super::{body_limits, signature_auth};
use crate::services::Node;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ListImagesUrlQuery {
    /// Return only images after this ID.
    after: Option<ImageId>,
}

/// Consume a view or change permissions
///
/// For a view or lease, the response contains the image key, encrypted for the caller. As long as the cluster has a
/// record of the image, repeating a request ID returns the same response without consuming another view.
#[utoipa::path(post, path = route::RIGHTS, operation_id = "images_rights", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Request ID; reuse it in retries"), Fence),
    request_body = ImageRightsActionRequest, security(("signature" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = ImageRightsActionResponse), FencedWriteErrors))]
pub async fn rights(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallRawBody,
) -> Result<HttpResponse, ApiError> {
    let (signer, ImageRightsActionRequest { header, action }) =
        signature_auth::parse_signed_command(&node, &request, &body).await?;
    let signed_header = signature_auth::decode_signed_header(signer, &header)?;
    let fence = Fence::of(&request)?;
    json(&node.rights.apply_action(signed_header, action, fence.seen).await?, &request)
}

/// Change permissions by image ID
///
/// Lets the owner change permissions without the encrypted file. The cluster must know the image: it was opened, its
/// permissions were changed, or the owner offered it in the last 30 days.
#[utoipa::path(post, path = route::IMAGE_RIGHTS, operation_id = "images_rights_by_id", tag = "images",
    params(("image" = ImageId, Path, description = "Image ID"),
        ("idempotency-key" = RequestId, Header, description = "Request ID; reuse it in retries"), Fence),
    request_body = ImageRightsAction, security(("signature" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = ImageRightsActionResponse), FencedWriteErrors))]
pub async fn rights_by_id(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallRawBody,
) -> Result<HttpResponse, ApiError> {
    let (signer, action) = signature_auth::parse_signed_command(&node, &request, &body).await?;
    let path_parameter = request.match_info().query("image");
    let image = path_parameter
        .parse::<ImageId>()
        .map_err(|error| ApiError::new(ProblemCode::BadRequest, format!("invalid image ID: {error}")))?;
    let fence = Fence::of(&request)?;
    json(&node.rights.apply_owner_action(signer, image, action, fence.seen).await?, &request)
}

/// Get the permissions for an image
///
/// Does not consume a view. The owner also sees every user's permissions and the audit chain.
#[utoipa::path(post, path = route::RIGHTS_INFO, operation_id = "images_look", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Unique ID of this request")),
    request_body = ImageRightsLookupRequest, security(("signature" = [])),
    responses((status = 200, description = "The caller's permissions", body = RightsInfo), SignedReadErrors))]
pub async fn look(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallRawBody,
) -> Result<HttpResponse, ApiError> {
    let (signer, ImageRightsLookupRequest { header, after }) =
        signature_auth::parse_signed_query(&node, &request, &body).await?;
    let signed_header = signature_auth::decode_signed_header(signer, &header)?;
    json(&node.rights.rights_info(signed_header, after).await?, &request)
}

/// List the caller's images
///
/// Includes only images that the cluster has a record of. The record is created by the first view or grant.
#[utoipa::path(get, path = route::IMAGES, operation_id = "images_list", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Unique ID of this request"), ListImagesUrlQuery),
    security(("signature" = [])),
    responses((status = 200, description = "One page; `more` indicates whether further pages exist", body = OwnedImageList), SignedReadErrors))]
pub async fn images(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<ListImagesUrlQuery>,
) -> Result<HttpResponse, ApiError> {
    let signer = signature_auth::authenticate_without_body(&node, &request).await?;
    json(&node.rights.images(signer, query.after).await?, &request)
}

/// Create a header for client-side encryption
///
/// The image is not sent to the cluster. The client sends the image key encrypted with the cluster's public key, and
/// the node generates the nonce.
#[utoipa::path(post, path = route::HEADER, operation_id = "images_header", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Unique ID of this request")),
    request_body = SealedImageHeaderRequest, security(("signature" = [])),
    responses((status = 200, description = "The image header", body = SealedImageHeaderResponse), SignedReadErrors))]
pub async fn header(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallRawBody,
) -> Result<HttpResponse, ApiError> {
    let (signer, header_request) =
        signature_auth::parse_signed_query::<SealedImageHeaderRequest>(&node, &request, &body).await?;
    json(&node.headers.create(signer, header_request).await?, &request)
}
