//! Endpoints for blobs: the encrypted images that the cluster stores for their recipients.
//!
//! An *offer*, which the API calls a "letter", shares an image with a recipient.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use actix_web::body::SizedStream;
use actix_web::http::header::CONTENT_LENGTH;
use actix_web::{HttpRequest, HttpResponse, web};
use futures::StreamExt;
use image_cloud_protocol::blobs::{BlobRef, BlobStatus, FileHash, LostShareList, route};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::problem_details::ProblemCode;
use serde::Deserialize;
use tokio::time::timeout;
use utoipa::IntoParams;

use super::error::ApiError;
use super::openapi_errors::{BlobReadErrors, BlobWriteErrors, CommonErrors, SignedReadErrors};
use super::signature_auth;
use super::upload_progress::{UploadBody, UploadCounter};
use crate::services::{BlobDownload, BlobWriter, Node, store_problem};

/// Idle timeout for uploads. A photo can take a long time on a slow network, so the total time is limited only by the
/// connection age (`http.connection_s`).
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Store an image in the cluster
///
/// The body is an encrypted image, encrypted a second time with a key that only the caller holds, optionally followed
/// by its preview. `Content-Length` is required. The response is sent once a majority of the nodes have stored it on
/// disk. Unless an offer references it within an hour, it is quarantined and later deleted. The upload counts against
/// the caller's storage quota, which is checked before the body is read.
#[utoipa::path(put, path = route::BLOBS, operation_id = "kept_put", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Unique ID of this request")),
    request_body(content = [u8], content_type = "application/octet-stream"), security(("signature" = [])),
    responses((status = 200, description = "Stored on a majority of the nodes", body = BlobRef), BlobWriteErrors))]
pub async fn put(node: web::Data<Node>, request: HttpRequest, body: web::Payload) -> Result<HttpResponse, ApiError> {
    let signature = signature_auth::require_signature(&request)?;
    signature_auth::check_timestamp(&node, &signature)?;
    // The signature covers the body hash, which is also the blob's content address.
    let hash = FileHash(signature.authorization.body.0);
    let signer = signature_auth::authenticate(&node, &request, signature).await?;

    let Some(bytes) = content_length(&request) else {
        return Err(ApiError::new(ProblemCode::BadRequest, "the Content-Length header is required"));
    };
    let blob = BlobRef { hash, bytes };
    let quota_reservation = node.blobs.reserve_upload(signer, blob).await?;
    let (mut writer, _permit) = node.blobs.start_upload(blob).await?;
    // Count the received bytes, so that the client can query the progress of its upload.
    let counter = UploadCounter::new(&request);
    receive_body(&mut writer, counter.count(body)).await?;
    node.blobs.finish_upload(quota_reservation, writer).await?;
    Ok(HttpResponse::Ok().json(blob))
}

fn content_length(request: &HttpRequest) -> Option<u64> {
    let header = request.headers().get(CONTENT_LENGTH)?;
    header.to_str().ok()?.parse().ok()
}

/// Writes the body to `writer`. If the node already has the blob, there is no writer and the body is discarded.
async fn receive_body(writer: &mut Option<BlobWriter>, mut body: impl UploadBody) -> Result<(), ApiError> {
    loop {
        let Ok(next_chunk) = timeout(UPLOAD_IDLE_TIMEOUT, body.next()).await else {
            let detail =
                format!("the upload stalled for {} s; hint: upload the file again", UPLOAD_IDLE_TIMEOUT.as_secs());
            return Err(ApiError::new(ProblemCode::TooSlow, detail));
        };
        let Some(read_result) = next_chunk else { return Ok(()) };
        let chunk = read_result.map_err(|error| ApiError::new(ProblemCode::BadRequest, error.to_string()))?;
        if let Some(writer) = writer {
            writer.write_chunk(&chunk).await.map_err(store_problem)?;
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct BlobDownloadQuery {
    /// Number of an offer sent or received by the caller, or of one of the caller's share links.
    #[serde(rename = "letter")]
    offer: u64,
    /// Byte offset to start from.
    #[serde(default)]
    #[serde(rename = "from")]
    offset: u64,
}

/// Download the stored image of an offer, or the image list of a share link
///
/// The image is still encrypted twice. The offer contains the outer key, encrypted for its recipient.
#[utoipa::path(get, path = route::BLOBS, operation_id = "kept_get", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Unique ID of this request"), BlobDownloadQuery),
    security(("signature" = [])),
    responses((status = 200, description = "The file, starting at the requested offset", body = [u8], content_type = "application/octet-stream"),
        BlobReadErrors))]
pub async fn get(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<BlobDownloadQuery>,
) -> Result<HttpResponse, ApiError> {
    let signer = signature_auth::authenticate_without_body(&node, &request).await?;
    let BlobDownloadQuery { offer, offset } = query.into_inner();
    node.inbox.check_offer_not_ended(signer.user, offer).await?;
    let download = node.blobs.open_offer(signer.user, offer, offset).await?;
    download_response(download, node.into_inner())
}

/// Streams a blob, aborting if a simulated failure of the node starts.
pub(super) fn download_response(download: BlobDownload, node: Arc<Node>) -> Result<HttpResponse, ApiError> {
    let bytes = download.blob.bytes;
    let offset = download.offset;
    let Some(remaining) = bytes.checked_sub(offset) else {
        let detail = format!("from={offset} is beyond the end of the file ({bytes} bytes)");
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    };
    let chunks = download
        .into_stream()
        .map_err(|error| ApiError::new(ProblemCode::Internal, format!("cannot read the image: {error}")))?;

    let failures_at_start = node.shared.failures();
    let chunks = chunks.map(move |chunk| {
        if node.shared.failures() != failures_at_start {
            return Err(io::Error::other("the node failed during the download"));
        }
        chunk
    });
    Ok(HttpResponse::Ok().content_type("application/octet-stream").body(SizedStream::new(remaining, chunks)))
}

/// Count the stored, missing and lost images of this node
///
/// The node first catches up with the ledger and checks its disk. If that takes more than two seconds, `is_current` is
/// false.
#[utoipa::path(get, path = route::STATUS, operation_id = "kept_status", tag = "node",
    params(("cached" = Option<bool>, Query, description = "Return the last known values immediately")),
    responses((status = 200, description = "The counts for this node", body = BlobStatus), CommonErrors))]
pub async fn status(node: web::Data<Node>, request: HttpRequest) -> HttpResponse {
    let is_cached = request.query_string().split('&').any(|parameter| parameter == "cached=true");
    let status = if is_cached { node.blobs.cached_status() } else { node.blobs.status().await };
    HttpResponse::Ok().json(status)
}

/// List the caller's offers and share links whose stored images are lost
///
/// An image is lost if every member has confirmed that it has no intact copy.
#[utoipa::path(get, path = route::LOST, operation_id = "kept_lost", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Unique ID of this request")),
    security(("signature" = [])),
    responses((status = 200, description = "The affected offers and share links", body = LostShareList), SignedReadErrors))]
pub async fn lost(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let signer = signature_auth::authenticate_without_body(&node, &request).await?;
    Ok(HttpResponse::Ok().json(node.blobs.lost_shares(signer.user).await?))
}
