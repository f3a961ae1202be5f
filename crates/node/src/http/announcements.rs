//! The endpoint for job announcements, in which a client lists its image jobs and asks which node should run each.

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_protocol::job::{EncryptionResponse, JobAnnouncementBatch, route};
use image_cloud_protocol::placement::PlacementHints;
use image_cloud_protocol::problem_details::ProblemCode;

use super::body_limits::SmallRawBody;
use super::error::ApiError;
use super::openapi_errors::CommandErrors;
use super::{job_clients, signature_auth};
use crate::services::Node;

/// Announce image jobs
///
/// Every node responds with its load. The coordinator also returns the node assigned to each job. An announcement can
/// contain up to 256 jobs.
#[utoipa::path(post, path = route::ANNOUNCEMENTS, operation_id = "announce", tag = "images",
    request_body = JobAnnouncementBatch,
    responses((status = 200, description = "One response per job, in request order", body = [EncryptionResponse]), CommandErrors))]
pub async fn announcements(
    node: web::Data<Node>,
    request: HttpRequest,
    body: SmallRawBody,
) -> Result<HttpResponse, ApiError> {
    // Authorization is up to the middleware, which does not read the body. If the request is signed, check here that
    // the body matches the signed hash.
    if let Some(signature) = signature_auth::parse_signature(&request)? {
        signature_auth::check_body(&signature, &body.0)?;
    }
    let announcement: JobAnnouncementBatch = signature_auth::parse_json(&body.0)?;
    if announcement.requests.len() > JobAnnouncementBatch::MAX_REQUESTS {
        let detail = format!(
            "the announcement contains {} requests, which exceeds the limit of {}",
            announcement.requests.len(),
            JobAnnouncementBatch::MAX_REQUESTS
        );
        return Err(ApiError::new(ProblemCode::TooLarge, detail));
    }

    let hints = parse_hints(&request).unwrap_or_default();
    let job_responses = node.place_jobs(announcement, hints).await?;
    let mut response = HttpResponse::Ok();
    job_clients::add_node_report(&mut response, &node, &request);
    Ok(response.json(job_responses))
}

/// Hints are optional, so invalid ones are ignored.
fn parse_hints(request: &HttpRequest) -> Option<PlacementHints> {
    let header = request.headers().get(route::PLACEMENT_HINTS)?;
    if header.len() > PlacementHints::MAX_BYTES {
        return None;
    }
    serde_json::from_slice(header.as_bytes()).ok()
}
