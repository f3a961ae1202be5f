//! Endpoints for an owner's fence and record (`protocol/src/owner.rs`).

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::owner::{OwnerChangeResponse, OwnerState, RecordWriteRequest, route};
use image_cloud_protocol::problem_details::ProblemCode;
use serde::Deserialize;
use utoipa::IntoParams;

use super::blobs::download_response;
use super::chunked_body::json;
use super::error::ApiError;
use super::openapi_errors::{FencedWriteErrors, OwnerReadErrors, SignedWriteErrors};
use super::{body_limits, signature_auth};
use crate::services::Node;

/// The header of a request that may widen access.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct Fence {
    /// The `fence` from `GET /api/v1/owner`. If it has risen since, a request that may widen access fails with 412.
    #[param(rename = "x-fence")]
    pub seen: Option<u64>,
}

impl Fence {
    pub fn of(request: &HttpRequest) -> Result<Fence, ApiError> {
        let Some(value) = request.headers().get(route::FENCE_HEADER) else { return Ok(Fence { seen: None }) };
        let text = value.to_str().unwrap_or_default();
        let invalid = |error| ApiError::new(ProblemCode::BadRequest, format!("{}: {error}", route::FENCE_HEADER));
        Ok(Fence { seen: Some(text.parse().map_err(invalid)?) })
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct OwnerStateUrlQuery {
    /// Return only the parts after the one with this hash. All are returned if it is unknown, or if a part is lost.
    after: Option<FileHash>,
}

/// Get the caller's fence and record
///
/// The fence rises whenever the caller takes access away. The record tells the caller's computers what was shared and
/// revoked, and is encrypted to the caller's keys. Requires cluster version 14.
#[utoipa::path(get, path = route::OWNER, operation_id = "owner_state", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Unique ID of this request"), OwnerStateUrlQuery),
    security(("signature" = [])),
    responses((status = 200, description = "The fence and the parts of the record", body = OwnerState), OwnerReadErrors))]
pub async fn state(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<OwnerStateUrlQuery>,
) -> Result<HttpResponse, ApiError> {
    let signer = signature_auth::authenticate_without_body(&node, &request).await?;
    json(&node.owners.owner_state(signer.user, query.after).await?, &request)
}

/// Raise the caller's fence
///
/// Stops the caller's delayed requests that carry an earlier `x-fence`. A revocation or expiry without that header
/// raises the fence too.
#[utoipa::path(post, path = route::FENCE, operation_id = "owner_raise_fence", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Request ID; reuse it in retries")),
    security(("signature" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = OwnerChangeResponse), SignedWriteErrors))]
pub async fn raise_fence(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let signer = signature_auth::authenticate_without_body(&node, &request).await?;
    json(&node.owners.raise_fence(signer).await?, &request)
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RecordPartUrlQuery {
    /// The hash of a part that is not inline.
    part: FileHash,
}

/// Download a part of the caller's record
#[utoipa::path(get, path = route::RECORD, operation_id = "owner_read_record", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Unique ID of this request"), RecordPartUrlQuery),
    security(("signature" = [])),
    responses((status = 200, description = "The encrypted part", body = [u8], content_type = "application/octet-stream"),
        OwnerReadErrors))]
pub async fn read_record(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<RecordPartUrlQuery>,
) -> Result<HttpResponse, ApiError> {
    let signer = signature_auth::authenticate_without_body(&node, &request).await?;
    let download = node.owners.open_record_part(signer.user, query.part).await?;
    download_response(download, node.into_inner())
}

/// Change the caller's record
///
/// Upload the parts that are not inline first, like images. A record may use 1 MiB of the ledger.
#[utoipa::path(post, path = route::RECORD, operation_id = "owner_write_record", tag = "images",
    params(("idempotency-key" = RequestId, Header, description = "Request ID; reuse it in retries")),
    request_body = RecordWriteRequest, security(("signature" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = OwnerChangeResponse), FencedWriteErrors))]
pub async fn write_record(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::LargeRawBody,
) -> Result<HttpResponse, ApiError> {
    let (signer, write) = signature_auth::parse_large_signed_command(&node, &request, &body).await?;
    json(&node.owners.write_record(signer, write).await?, &request)
}
