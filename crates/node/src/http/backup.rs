//! The backup endpoint, which streams the replicated state as a single file.

use std::sync::Arc;

use actix_web::{HttpRequest, HttpResponse, web};
use futures::{StreamExt, stream};
use image_cloud_base::protocol::backup::route;
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use tokio::sync::Semaphore;

use super::chunked_body;
use super::error::ApiError;
use super::openapi_errors::BackupErrors;
use crate::services::Node;
use crate::services::backup::{self, BackupStream};

/// `Retry-After` value while another backup is in progress, in milliseconds.
const RETRY_AFTER_MS: u64 = 1000;

/// Allows one backup at a time, because each occupies a CPU core and holds a snapshot of the state in memory.
pub struct BackupLimiter(Arc<Semaphore>);

impl Default for BackupLimiter {
    fn default() -> Self {
        BackupLimiter(Arc::new(Semaphore::new(1)))
    }
}

/// Download a backup of the replicated state
///
/// Contains the users, permissions, view counts, keys and values at the time of the request. Restore it with
/// `cloud-node restore`.
#[utoipa::path(get, path = route::BACKUP, operation_id = "backup", tag = "cluster", security(("admin_token" = [])),
    responses((status = 200, description = "The backup file, ending with a hash of its contents", body = [u8],
        content_type = "application/octet-stream"), BackupErrors))]
pub async fn backup(
    node: web::Data<Node>,
    limiter: web::Data<BackupLimiter>,
    request: HttpRequest,
) -> Result<HttpResponse, ApiError> {
    let Ok(permit) = limiter.0.clone().try_acquire_owned() else {
        let detail = "another backup is in progress on this node; hint: retry later or use another node";
        return Err(ProblemDetails::new(ProblemCode::Overloaded, detail).retry_after(RETRY_AFTER_MS).into());
    };
    let chunks = backup::start_backup(&node).await?;
    // The stream holds the permit until the last chunk is sent or the client disconnects.
    let next = |(mut chunks, permit): (BackupStream, _)| async { Some((chunks.next().await?, (chunks, permit))) };
    let chunks = stream::unfold((chunks, permit), next);
    Ok(chunked_body::stream("application/octet-stream", chunks, &request))
}
