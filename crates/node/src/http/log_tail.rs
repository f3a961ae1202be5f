//! Endpoint that shows the tail of the Raft log in human-readable form.

use actix_web::{HttpResponse, web};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::log_tail::{ENTRIES_LIMIT, LogEnd};
use image_cloud_base::protocol::problem::ProblemCode;
use serde::Deserialize;
use utoipa::IntoParams;

use super::error::Refusal;
use super::openapi_errors::OfQueries;
use crate::services::Node;

/// Number of entries returned if the query has no `last` parameter.
const ENTRIES_DEFAULT: usize = 20;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LogQuery {
    /// Maximum number of entries. Default: 20.
    #[param(minimum = 1, maximum = 1000)]
    last: Option<usize>,
    /// Include entries that only advance the ledger's clock.
    #[serde(default)]
    all: bool,
}

/// Describe the last entries of this node's log
///
/// Some entries may be uncommitted: `commit` is the number of committed entries. The users and images that an entry
/// refers to are not shown.
#[utoipa::path(get, path = route::LOG, operation_id = "cluster_log", tag = "cluster",
    responses((status = 200, description = "The last entries, the oldest first", body = LogEnd), OfQueries))]
pub async fn log(node: web::Data<Node>, query: web::Query<LogQuery>) -> Result<HttpResponse, Refusal> {
    let last = query.last.unwrap_or(ENTRIES_DEFAULT);
    if last == 0 || last > ENTRIES_LIMIT {
        let detail = format!("last={last}: an answer has 1 to {ENTRIES_LIMIT} entries");
        return Err(Refusal::new(ProblemCode::BadRequest, detail));
    }
    let end = node.ledger.raft.last_entries(last, query.all).await;
    let end = end.map_err(|error| Refusal::new(ProblemCode::Internal, format!("the log cannot be read: {error}")))?;
    Ok(HttpResponse::Ok().json(end))
}
