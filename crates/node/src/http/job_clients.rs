//! Identifies the client of an image job, so that the queue can share the workers fairly among clients. A client that
//! sends its ID also gets a report of the node's load in a response header.

use std::time::Duration;

use actix_web::http::header::HeaderValue;
use actix_web::{HttpRequest, HttpResponseBuilder};
use image_cloud_base::time::now;
use image_cloud_core::job_scheduler::JobTerms;
use image_cloud_protocol::job::route;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::status::NodeState;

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
    let report = node.jobs.report_to(process, is_active);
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

#[cfg(test)]
mod tests {
    use actix_web::test::TestRequest;
    use image_cloud_base::identity::{AuthorizationHeader, UserPrivateKeys};
    use image_cloud_protocol::id::{RequestId, UserId, UserKeyId};
    use image_cloud_protocol::user::{BodyHash, UnixMillis};

    use super::*;

    fn request_from(address: &str) -> TestRequest {
        TestRequest::default().peer_addr(address.parse().unwrap())
    }

    fn signature_of(user: u8) -> UnverifiedSignature {
        let authorization = AuthorizationHeader {
            user: UserId([user; 32]),
            key: UserKeyId([0; 8]),
            at: UnixMillis(0),
            body: BodyHash([0; 32]),
            signature: UserPrivateKeys::from_bytes(&[1; 64]).sign(&[]),
        };
        UnverifiedSignature { authorization, id: RequestId([0; 16]), method: String::new(), path: String::new() }
    }

    #[test]
    fn anonymous_clients_are_identified_by_their_ip_address() {
        let client = |address: &str| job_terms(&request_from(address).to_http_request(), None).unwrap().client;
        assert_eq!(client("192.0.2.1:5000"), client("192.0.2.1:6000"));
        assert_ne!(client("192.0.2.1:5000"), client("192.0.2.2:5000"));
    }

    #[test]
    fn processes_of_one_user_count_as_one_client() {
        let terms = |user: u8, process: &str| {
            let request = request_from("192.0.2.1:5000").insert_header((route::CLIENT_ID, process));
            job_terms(&request.to_http_request(), Some(&signature_of(user))).unwrap()
        };
        assert_eq!(terms(1, "a").client, terms(1, "b").client);
        assert_ne!(terms(1, "a").process, terms(1, "b").process);
        assert_ne!(terms(1, "a").client, terms(2, "a").client);
    }

    #[test]
    fn deadline_is_the_timeout_after_arrival() {
        let request = TestRequest::default().insert_header((route::TIMEOUT_MS, "30000")).to_http_request();
        let earliest = now() + Duration::from_secs(30);
        let deadline = job_terms(&request, None).unwrap().deadline.unwrap();
        let latest = now() + Duration::from_secs(30);
        assert!((earliest..=latest).contains(&deadline), "{deadline:?}");
    }
}
