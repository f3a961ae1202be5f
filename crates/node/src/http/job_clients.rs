//! The headers in which a client identifies itself and states its deadline, and the node's report in response.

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

/// A client is the signing user, or else the ID that its process has chosen, or else its IP address.
pub fn job_terms(request: &HttpRequest, claim: Option<&UnverifiedSignature>) -> Result<JobTerms, ApiError> {
    let address = || digest("address", request.peer_addr().map(|peer| peer.ip().to_string()).unwrap_or_default());
    let process = process_id(request).unwrap_or_else(address);
    let client = claim.map_or(process, |claim| digest("user", claim.authorization.user.0));
    let timeout = request.headers().get(route::TIMEOUT_MS).map(parse_timeout).transpose()?;
    Ok(JobTerms { client, process, deadline: timeout.map(|timeout| now() + timeout) })
}

/// Adds the node's report to the response, if the client has identified itself.
pub fn add_node_report(response: &mut HttpResponseBuilder, node: &Node, request: &HttpRequest) {
    let Some(process) = process_id(request) else { return };
    let report = node.desk.report_to(process, node.shared.view().state == NodeState::Active);
    if let Ok(json) = serde_json::to_string(&report) {
        response.insert_header((route::NODE_REPORT, json));
    }
}

fn process_id(request: &HttpRequest) -> Option<u64> {
    request.headers().get(route::CLIENT_ID).map(|id| digest("process", id))
}

fn parse_timeout(value: &HeaderValue) -> Result<Duration, ApiError> {
    let milliseconds = value.to_str().ok().and_then(|text| text.parse::<u64>().ok()).ok_or_else(|| {
        let detail = format!("{} must be a whole number of milliseconds, e.g. 30000", route::TIMEOUT_MS);
        ApiError::new(ProblemCode::BadRequest, detail)
    })?;
    Ok(Duration::from_millis(milliseconds.min(u32::MAX.into())))
}

fn digest(kind: &str, name: impl AsRef<[u8]>) -> u64 {
    let mut bytes = [0; 8];
    blake3::Hasher::new().update(kind.as_bytes()).update(name.as_ref()).finalize_xof().fill(&mut bytes);
    u64::from_le_bytes(bytes)
}
