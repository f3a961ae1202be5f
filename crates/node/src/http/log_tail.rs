//! Endpoint that shows the tail of the Raft log in human-readable form.

use actix_web::{HttpResponse, web};
use image_cloud_protocol::job::route;
use image_cloud_protocol::log_tail::{LogTail, MAX_ENTRIES};
use image_cloud_protocol::problem_details::ProblemCode;
use serde::Deserialize;
use utoipa::IntoParams;

use super::error::ApiError;
use super::openapi_errors::QueryErrors;
use crate::services::Node;

/// Number of entries returned if the query has no `last` parameter.
const DEFAULT_ENTRY_COUNT: usize = 20;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RaftLogTailUrlQuery {
    /// Maximum number of entries. Default: 20.
    #[param(minimum = 1, maximum = 1000)]
    last: Option<usize>,
    /// Include entries that only advance the ledger's clock.
    #[serde(default)]
    all: bool,
}

/// List the most recent entries in this node's log
///
/// Some entries may be uncommitted: `commit` is the number of committed entries. The users and images that an entry
/// refers to are not shown.
#[utoipa::path(get, path = route::LOG, operation_id = "cluster_log", tag = "cluster", params(RaftLogTailUrlQuery),
    responses((status = 200, description = "The most recent entries, oldest first", body = LogTail), QueryErrors))]
pub async fn log(node: web::Data<Node>, query: web::Query<RaftLogTailUrlQuery>) -> Result<HttpResponse, ApiError> {
    let last = query.last.unwrap_or(DEFAULT_ENTRY_COUNT);
    if last == 0 || last > MAX_ENTRIES {
        let detail = format!("last={last} is out of range (1 to {MAX_ENTRIES})");
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }
    let tail = node.raft.last_entries(last, query.all).await;
    let tail = tail.map_err(|error| ApiError::new(ProblemCode::Internal, format!("cannot read the log: {error}")))?;
    Ok(HttpResponse::Ok().json(tail))
}
