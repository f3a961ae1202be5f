//! The backup endpoint, which streams the replicated state as a single file.

use std::sync::Arc;

use actix_web::{HttpRequest, HttpResponse, web};
use futures::{StreamExt, stream};
use image_cloud_base::protocol::backup::route;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use tokio::sync::Semaphore;

use super::chunked_body;
use super::error::Refusal;
use super::openapi_errors::OfBackups;
use crate::services::Node;
use crate::services::backup::{self, Backup};

/// `Retry-After` value while another backup is in progress, in milliseconds.
const PAUSE_MS: u64 = 1000;

/// Allows one backup at a time, because each occupies a CPU core and holds a snapshot of the state in memory.
pub struct Turn(Arc<Semaphore>);

impl Default for Turn {
    fn default() -> Self {
        Turn(Arc::new(Semaphore::new(1)))
    }
}

/// Download a backup of the replicated state
///
/// Contains the users, permissions, view counts, keys and values at the time of the request. Restore it with
/// `cloud-node restore`.
#[utoipa::path(get, path = route::BACKUP, operation_id = "backup", tag = "cluster", security(("admin_token" = [])),
    responses((status = 200, description = "A file that ends with a hash of all before it", body = [u8],
        content_type = "application/octet-stream"), OfBackups))]
pub async fn backup(
    node: web::Data<Node>,
    turn: web::Data<Turn>,
    request: HttpRequest,
) -> Result<HttpResponse, Refusal> {
    let Ok(turn) = turn.0.clone().try_acquire_owned() else {
        let detail = "another backup is on its way from this node: try again, or at another node";
        return Err(Problem::new(ProblemCode::Overloaded, detail).retry_after(PAUSE_MS).into());
    };
    let pieces = backup::make(&node).await?;
    // The stream holds the permit until the last chunk is sent or the client disconnects.
    let next = |(mut pieces, turn): (Backup, _)| async { Some((pieces.next().await?, (pieces, turn))) };
    let pieces = stream::unfold((pieces, turn), next);
    Ok(chunked_body::stream("application/octet-stream", pieces, &request))
}
