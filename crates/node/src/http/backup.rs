//! Backups: all that the cluster keeps, as one file.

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

/// `Retry-After` while another backup is under way, in milliseconds.
const PAUSE_MS: u64 = 1000;

/// Allows one backup at a time. Each keeps a CPU core busy, and the state from its beginning in memory.
pub struct Turn(Arc<Semaphore>);

impl Default for Turn {
    fn default() -> Self {
        Turn(Arc::new(Semaphore::new(1)))
    }
}

/// A backup of the replicated state
///
/// The users, rights, view counts, keys and values as they are when it is asked for. `cloud-node restore` reads it.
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
    // The stream holds the turn until its last piece is taken or the reader has gone.
    let next = |(mut pieces, turn): (Backup, _)| async { Some((pieces.next().await?, (pieces, turn))) };
    let pieces = stream::unfold((pieces, turn), next);
    Ok(chunked_body::stream("application/octet-stream", pieces, &request))
}
