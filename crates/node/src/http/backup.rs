//! The backup endpoints, which stream the replicated state as a single file, and each blob that it references.
//!
//! A blob is a stored image file.

use std::collections::BTreeSet;
use std::sync::Arc;

use actix_web::http::header::{HeaderName, HeaderValue};
use actix_web::{HttpRequest, HttpResponse, web};
use bytes::Bytes;
use futures::{StreamExt, stream};
use image_cloud_protocol::backup::route;
use image_cloud_protocol::backup_archive::encode_blob_ref;
use image_cloud_protocol::backup_archive::route::{BLOB, BLOB_COUNT};
use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use serde::Deserialize;
use tokio::sync::Semaphore;
use utoipa::IntoParams;

use super::authorization::UnloggedAdminRequest;
use super::error::ApiError;
use super::openapi_errors::{BackupBlobErrors, BackupErrors};
use super::{blobs, chunked_body};
use crate::services::Node;
use crate::services::backup::{self, BackupStream};

/// `Retry-After` value while another backup is in progress, in milliseconds.
const RETRY_AFTER_MS: u64 = 1000;

/// Number of blob references per chunk of the response.
const REFERENCES_PER_CHUNK: usize = 4096;

/// Allows one backup at a time, because each occupies a CPU core and holds a snapshot of the state in memory.
pub struct BackupLimiter(Arc<Semaphore>);

impl Default for BackupLimiter {
    fn default() -> Self {
        BackupLimiter(Arc::new(Semaphore::new(1)))
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct BackupQuery {
    /// Prepend the list of referenced blobs: for each, its size (8 bytes, big-endian) and its hash (32 bytes).
    #[serde(default)]
    blobs: bool,
}

/// Download a backup of the replicated state
///
/// Contains the users, permissions, view counts, keys and values at the time of the request. Restore it with
/// `cloud-node restore`.
#[utoipa::path(get, path = route::BACKUP, operation_id = "backup", tag = "cluster", security(("admin_token" = [])),
    params(BackupQuery),
    responses((status = 200, description = "The backup file, ending with a hash of its contents", body = [u8],
        content_type = "application/octet-stream",
        headers(("x-blob-count" = String, description = "Number of blobs that the backup references"))), BackupErrors))]
pub async fn backup(
    node: web::Data<Node>,
    limiter: web::Data<BackupLimiter>,
    request: HttpRequest,
    query: web::Query<BackupQuery>,
) -> Result<HttpResponse, ApiError> {
    let Ok(permit) = limiter.0.clone().try_acquire_owned() else {
        let detail = "another backup is in progress on this node; hint: retry later or use another node";
        return Err(ProblemDetails::new(ProblemCode::Overloaded, detail).retry_after(RETRY_AFTER_MS).into());
    };

    let (state_chunks, referenced_blobs) = backup::start_backup_with_references(&node).await?;
    let blob_count = HeaderValue::from(referenced_blobs.len());
    let blobs_to_list = if query.blobs { referenced_blobs } else { BTreeSet::new() };
    let chunks = encode_blob_list(blobs_to_list).chain(state_chunks).boxed();

    // The stream holds the permit until the last chunk is sent or the client disconnects.
    let body = stream::unfold((chunks, permit), |(mut chunks, permit)| async {
        let chunk = chunks.next().await?;
        Some((chunk, (chunks, permit)))
    });
    let mut response = chunked_body::stream("application/octet-stream", body, &request);
    response.headers_mut().insert(HeaderName::from_static(BLOB_COUNT), blob_count);
    Ok(response)
}

fn encode_blob_list(blobs: BTreeSet<BlobRef>) -> BackupStream {
    stream::iter(blobs)
        .chunks(REFERENCES_PER_CHUNK)
        .map(|chunk| Ok(chunk.into_iter().flat_map(encode_blob_ref).collect::<Bytes>()))
        .boxed()
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct BackupBlobQuery {
    /// The blob's hash.
    #[param(value_type = String)]
    hash: FileHash,
    /// The blob's size in bytes.
    bytes: u64,
    /// Byte offset to start from.
    #[serde(default)]
    from: u64,
}

/// Download a blob that a backup references
///
/// The blob is encrypted with a key that neither the cluster nor the backup holds.
#[utoipa::path(get, path = BLOB, operation_id = "backup_blob", tag = "cluster", security(("admin_token" = [])),
    params(BackupBlobQuery),
    responses((status = 200, description = "The blob, starting at the requested offset", body = [u8],
        content_type = "application/octet-stream"), BackupBlobErrors))]
pub async fn blob(node: web::Data<Node>, query: web::Query<BackupBlobQuery>) -> Result<HttpResponse, ApiError> {
    let BackupBlobQuery { hash, bytes, from: offset } = query.into_inner();
    let download = node.blobs.open_referenced(BlobRef { hash, bytes }, offset).await?;
    let mut response = blobs::download_response(download, node.into_inner())?;
    response.extensions_mut().insert(UnloggedAdminRequest);
    Ok(response)
}
