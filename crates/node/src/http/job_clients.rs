//! Identifies the client of an image job, so that the queue can share the workers fairly among clients. A client that
//! sends its ID also gets a report of the node's load in a response header.

use std::time::Duration;

use actix_web::http::header::HeaderValue;
use actix_web::{HttpRequest, HttpResponseBuilder};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::now;
use image_cloud_core::job_scheduler::JobTerms;

use super::error::ApiError;
use crate::services::{Node, UnverifiedSignature};

/// Longer timeouts are shortened to this, about 50 days.
const MAX_TIMEOUT_MS: u64 = u32::MAX as u64;

/// Returns the sender and the deadline of a job.
///
/// The sender has two IDs. `process` identifies the sending program, by the `x-client-id` header or else by its IP
/// address. `client` identifies who gets a fair share: the user who signed the request, or else that process.
pub fn job_terms(request: &HttpRequest, signature: Option<&UnverifiedSignature>) -> Result<JobTerms, ApiError> {
    let process = id_from_header(request).unwrap_or_else(|| id_from_address(request));
    let client = match signature {
        Some(signature) => digest("user", signature.authorization.user.0),
        None => process,
    };
    let deadline = match request.headers().get(route::TIMEOUT_MS) {
        Some(header) => {
            let timeout = parse_timeout(header)?;
            Some(now() + timeout)
        }
        None => None,
    };
    Ok(JobTerms { client, process, deadline })
}

/// Adds the node's report to the response, if the client has identified itself.
pub fn add_node_report(response: &mut HttpResponseBuilder, node: &Node, request: &HttpRequest) {
    let Some(process) = id_from_header(request) else { return };
    let is_active = node.shared.view().state == NodeState::Active;
    let job_queue = &node.desk;
    let report = job_queue.report_to(process, is_active);
    if let Ok(json) = serde_json::to_string(&report) {
        response.insert_header((route::NODE_REPORT, json));
    }
}

fn id_from_header(request: &HttpRequest) -> Option<u64> {
    request.headers().get(route::CLIENT_ID).map(|id| digest("process", id))
}

fn id_from_address(request: &HttpRequest) -> u64 {
    let ip = request.peer_addr().map(|peer| peer.ip().to_string()).unwrap_or_default();
    digest("address", ip)
}

fn parse_timeout(value: &HeaderValue) -> Result<Duration, ApiError> {
    let text = value.to_str().unwrap_or_default();
    let Ok(milliseconds) = text.parse::<u64>() else {
        let detail = format!("{} must be a whole number of milliseconds, e.g. 30000", route::TIMEOUT_MS);
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    };
    Ok(Duration::from_millis(milliseconds.min(MAX_TIMEOUT_MS)))
}

/// Hashes a name to a 64-bit ID. `kind` keeps equal names of different kinds apart.
fn digest(kind: &str, name: impl AsRef<[u8]>) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(kind.as_bytes());
    hasher.update(name.as_ref());
    let mut bytes = [0; 8];
    hasher.finalize_xof().fill(&mut bytes);
    u64::from_le_bytes(bytes)
}
