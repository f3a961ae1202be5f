//! HTTP error responses: `application/problem+json` (RFC 9457) with a stable, machine-readable code.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{NodeId, RequestId};

/// A machine-readable error code. Each code maps to one HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ProblemCode {
    /// The request is malformed (400).
    BadRequest,
    /// The body is not an image, or the image is corrupt (422).
    BadImage,
    /// A size limit was exceeded (413).
    TooLarge,
    /// The image is too small to hold the data (422). `need` and `have` give the sizes in bytes.
    CarrierTooSmall,
    /// The node's job queue is full (503). Retry after `retry_after_ms`.
    Busy,
    /// The node is not Active (503).
    NotActive,
    /// The node does not have the cluster ID yet, so it cannot encrypt images (503).
    NoClusterId,
    /// The route or resource does not exist (404).
    NotFound,
    /// The route does not support this method (405).
    MethodNotAllowed,
    /// The request body timed out (408).
    TooSlow,
    /// The request requires the admin token (401).
    Unauthorized,
    /// The `Host` or `Origin` header is not allowed, or the admin token is invalid (403).
    Forbidden,
    /// The required user signature is missing or invalid (401).
    SignatureRefused,
    /// The user lacks permission, or the image does not exist (403).
    Denied,
    /// The image belongs to another cluster, or was encrypted with a retired cluster key (409).
    WrongCluster,
    /// The job was dropped because the node failed (503).
    Dropped,
    /// Leadership has changed (307). The `Location` header points to the leader.
    NotLeader,
    /// A condition on a key was not met, or an increment would go out of bounds (409).
    Conflict,
    /// The requested changes have been compacted (410).
    Forgotten,
    /// There is currently no confirmed leader (503). Retry after `retry_after_ms`.
    NoLeader,
    /// A majority of nodes is unreachable (503). The request was not applied.
    NoQuorum,
    /// The write queue is full (503). The request was not applied; retry after `retry_after_ms`.
    Overloaded,
    /// Storage is full (507). The request was not applied.
    StorageFull,
    /// The request may still be applied (504). Retry with the same request ID.
    OutcomeUnknown,
    /// Internal node error (500).
    Internal,
    /// The request is based on a fence or a record that has changed since (412). It was not applied.
    Outdated,
}

impl ProblemCode {
    /// Returns the HTTP status.
    pub const fn status(self) -> u16 {
        match self {
            ProblemCode::NotLeader => 307,
            ProblemCode::BadRequest => 400,
            ProblemCode::Unauthorized => 401,
            ProblemCode::SignatureRefused => 401,
            ProblemCode::Forbidden => 403,
            ProblemCode::Denied => 403,
            ProblemCode::NotFound => 404,
            ProblemCode::MethodNotAllowed => 405,
            ProblemCode::TooSlow => 408,
            ProblemCode::Conflict => 409,
            ProblemCode::WrongCluster => 409,
            ProblemCode::Forgotten => 410,
            ProblemCode::Outdated => 412,
            ProblemCode::TooLarge => 413,
            ProblemCode::BadImage => 422,
            ProblemCode::CarrierTooSmall => 422,
            ProblemCode::Internal => 500,
            ProblemCode::Busy => 503,
            ProblemCode::NotActive => 503,
            ProblemCode::NoClusterId => 503,
            ProblemCode::Dropped => 503,
            ProblemCode::NoLeader => 503,
            ProblemCode::NoQuorum => 503,
            ProblemCode::Overloaded => 503,
            ProblemCode::OutcomeUnknown => 504,
            ProblemCode::StorageFull => 507,
        }
    }

    /// Returns whether the same request may succeed later or on another node.
    pub const fn is_retryable(self) -> bool {
        match self {
            ProblemCode::NotLeader
            | ProblemCode::Internal
            | ProblemCode::Busy
            | ProblemCode::NotActive
            | ProblemCode::NoClusterId
            | ProblemCode::Dropped
            | ProblemCode::NoLeader
            | ProblemCode::NoQuorum
            | ProblemCode::Overloaded
            | ProblemCode::OutcomeUnknown => true,
            ProblemCode::BadRequest
            | ProblemCode::Unauthorized
            | ProblemCode::SignatureRefused
            | ProblemCode::Forbidden
            | ProblemCode::Denied
            | ProblemCode::NotFound
            | ProblemCode::MethodNotAllowed
            | ProblemCode::TooSlow
            | ProblemCode::Conflict
            | ProblemCode::WrongCluster
            | ProblemCode::Forgotten
            | ProblemCode::Outdated
            | ProblemCode::TooLarge
            | ProblemCode::BadImage
            | ProblemCode::CarrierTooSmall
            | ProblemCode::StorageFull => false,
        }
    }

    /// Returns the code's JSON name.
    pub fn name(self) -> String {
        match serde_json::to_value(self) {
            Ok(serde_json::Value::String(name)) => name,
            _ => String::new(),
        }
    }
}

/// The body of an error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Problem)]
#[non_exhaustive]
pub struct ProblemDetails {
    /// The RFC 9457 problem type, as `about:blank#code`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The machine-readable error code.
    pub code: ProblemCode,
    /// The HTTP status code.
    pub status: u16,
    /// A one-line description of the error and how to resolve it.
    pub detail: String,
    /// Bytes required, for size errors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub need: Option<u64>,
    /// Bytes available, for size errors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub have: Option<u64>,
    /// Commit index at which the ledger rejected the request, for ledger errors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<u64>,
    /// The ledger revision at that point. Together with `commit`, it orders the rejection relative to other commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The leader's URL, as `http://host:port`, if another node is the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// The leader's ID, for use within the rejecting node. Not serialized; `detail` names the leader instead.
    #[serde(skip)]
    pub leader_id: Option<NodeId>,
    /// Time to wait before retrying, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
}

impl ProblemDetails {
    /// Creates an error response. `detail` is a one-line description of the error and how to resolve it.
    pub fn new(code: ProblemCode, detail: impl Into<String>) -> Self {
        ProblemDetails {
            kind: format!("about:blank#{}", code.name()),
            code,
            status: code.status(),
            detail: detail.into(),
            need: None,
            have: None,
            commit: None,
            revision: None,
            leader: None,
            leader_id: None,
            retry_after_ms: None,
        }
    }

    /// Parses an error response. An unknown code from a newer release is mapped to the closest known code for `status`,
    /// so that the detail still reaches the user.
    ///
    /// # Errors
    /// Fails if the body is not a valid problem document.
    pub fn read(body: &[u8], status: u16) -> Result<ProblemDetails, serde_json::Error> {
        let mut problem: serde_json::Value = serde_json::from_slice(body)?;
        if let Some(code) = problem.get_mut("code")
            && ProblemCode::deserialize(&*code).is_err()
        {
            let closest_code = match status {
                409 => ProblemCode::Conflict,
                500.. => ProblemCode::Internal,
                _ => ProblemCode::BadRequest,
            };
            *code = serde_json::to_value(closest_code)?;
        }
        serde_json::from_value(problem)
    }

    /// Sets the time to wait before retrying, in milliseconds.
    pub fn retry_after(self, milliseconds: u64) -> Self {
        ProblemDetails { retry_after_ms: Some(milliseconds), ..self }
    }

    /// Creates a redirect to `leader` at the URL `base_url`.
    pub fn not_leader(leader: NodeId, base_url: String) -> Self {
        let detail = format!("node {leader} is the leader; hint: send the request to {base_url}");
        ProblemDetails {
            leader: Some(base_url),
            leader_id: Some(leader),
            ..ProblemDetails::new(ProblemCode::NotLeader, detail)
        }
    }

    /// Creates the error for a request ID that was reused with different content. The response that is cached under
    /// this ID belongs to the earlier request, so it must not be replayed.
    pub fn reused_id(id: RequestId) -> Self {
        let detail =
            format!("request ID {id} was already used for a different request; hint: use a unique ID for each request");
        ProblemDetails::new(ProblemCode::BadRequest, detail)
    }
}

impl std::fmt::Display for ProblemDetails {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_code_preserves_detail() {
        let problem = ProblemDetails::new(ProblemCode::Conflict, "the album is full");
        let current = serde_json::to_string(&problem).unwrap();
        assert_eq!(ProblemDetails::read(current.as_bytes(), 409).unwrap(), problem);
        let newer = current.replace("\"conflict\"", "\"album_full\"");
        assert_eq!(ProblemDetails::read(newer.as_bytes(), 409).unwrap(), problem);
        assert!(ProblemDetails::read(b"<html>", 409).is_err());
    }
}
