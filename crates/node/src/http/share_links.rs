//! Endpoints for managing share links. Recipients open links on a separate port (`share_page/`).
//!
//! A link's owner refers to it by its *number*. `node.link_base_url` holds the base URL under which links are opened.

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::inbox::InboxResponse;
use image_cloud_protocol::share_links::{
    CreateShareLinkRequest, CreateShareLinkResponse, PutShareLinkRequest, ShareLinkListResponse, route,
};
use serde::Deserialize;
use utoipa::IntoParams;

use super::chunked_body::json;
use super::error::ApiError;
use super::openapi_errors::{FencedWriteErrors, SignedReadErrors, SignedWriteErrors};
use super::owners::Fence;
use super::{body_limits, signature_auth};
use crate::services::Node;

/// List the caller's share links
///
/// Returns the active links with their view counts.
#[utoipa::path(get, path = route::SHARE_LINKS, operation_id = "links_list", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Unique ID of this request")),
    security(("signature" = [])),
    responses((status = 200, description = "The share links, oldest first", body = ShareLinkListResponse), SignedReadErrors))]
pub async fn list(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let signer = signature_auth::authenticate_without_body(&node, &request).await?;
    let links = node.share_links.list(signer).await?;
    let image_list_hashes = node.share_links.link_lists(signer.user);
    let base_url = node.link_base_url.address.clone();
    json(&ShareLinkListResponse { address: base_url, links, lists: image_list_hashes, is_editable: true }, &request)
}

/// Create a share link
///
/// The images and the encrypted image list must already be stored in the cluster. If the caller already has a link with
/// this ID, the images are added to it.
#[utoipa::path(post, path = route::SHARE_LINKS, operation_id = "links_make", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Request ID; reuse it in retries")),
    request_body = CreateShareLinkRequest, security(("signature" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = CreateShareLinkResponse), SignedWriteErrors))]
pub async fn make(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallRawBody,
) -> Result<HttpResponse, ApiError> {
    let (signer, link_request) =
        signature_auth::parse_signed_command::<CreateShareLinkRequest>(&node, &request, &body).await?;
    let committed = node.share_links.create(signer, link_request).await?;
    let link_number = committed.number.unwrap_or_default();
    json(&node.link_base_url.to_create_response(link_number), &request)
}

/// Create or edit a share link
///
/// Adds and removes images, and sets the expiry and the views, in one atomic write. A link holds up to 1,000 images.
#[utoipa::path(put, path = route::SHARE_LINKS, operation_id = "links_put", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Request ID; reuse it in retries"), Fence),
    request_body = PutShareLinkRequest, security(("signature" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = CreateShareLinkResponse), FencedWriteErrors))]
pub async fn put(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::LargeRawBody,
) -> Result<HttpResponse, ApiError> {
    let (signer, link_request) = signature_auth::parse_large_signed_command(&node, &request, &body).await?;
    let fence = Fence::of(&request)?;
    let committed = node.share_links.put(signer, link_request, fence.seen).await?;
    let link_number = committed.number.unwrap_or_default();
    json(&node.link_base_url.to_create_response(link_number), &request)
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ShareLinkUrlQuery {
    /// Number of the share link.
    number: u64,
}

/// Revoke a share link
///
/// A revoked link no longer grants access to any image, even one that was already viewed.
#[utoipa::path(delete, path = route::SHARE_LINKS, operation_id = "links_close", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Request ID; reuse it in retries"), ShareLinkUrlQuery),
    security(("signature" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = InboxResponse), SignedWriteErrors))]
pub async fn close(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<ShareLinkUrlQuery>,
) -> Result<HttpResponse, ApiError> {
    // This write has no body, so it is authenticated like a read.
    let signer = signature_auth::authenticate_without_body(&node, &request).await?;
    json(&node.share_links.close(signer, query.number).await?, &request)
}
