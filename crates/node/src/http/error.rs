//! API errors, rendered as `application/problem+json`.

use std::fmt;
use std::time::Duration;

use actix_web::error::{JsonPayloadError, PayloadError, QueryPayloadError};
use actix_web::http::StatusCode;
use actix_web::http::header::{CONTENT_TYPE, HeaderValue, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use actix_web::{HttpRequest, HttpResponse, ResponseError};
use image_cloud_base::identity::AUTH_SCHEME;
use image_cloud_protocol::job::route;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};

/// Wraps a [`ProblemDetails`] as an actix-web error response.
#[derive(Debug)]
pub struct ApiError(pub ProblemDetails);

impl ApiError {
    pub fn new(code: ProblemCode, detail: impl Into<String>) -> Self {
        ApiError(ProblemDetails::new(code, detail))
    }
}

impl From<ProblemDetails> for ApiError {
    fn from(problem: ProblemDetails) -> Self {
        ApiError(problem)
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl ResponseError for ApiError {
    fn status_code(&self) -> StatusCode {
        StatusCode::from_u16(self.0.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    fn error_response(&self) -> HttpResponse {
        let ApiError(problem) = self;
        let mut response = HttpResponse::build(self.status_code());
        response.insert_header((CONTENT_TYPE, "application/problem+json"));
        if let Some(milliseconds) = problem.retry_after_ms {
            response.insert_header((RETRY_AFTER, milliseconds.div_ceil(1000).to_string()));
        }
        if problem.code == ProblemCode::Unauthorized {
            response.insert_header((WWW_AUTHENTICATE, "Bearer"));
            // Makes browsers prompt for credentials, which they then send with every request, including event streams.
            response.append_header((WWW_AUTHENTICATE, "Basic realm=\"Image Cloud: the admin token is the password\""));
        }
        if problem.code == ProblemCode::SignatureRefused {
            response.insert_header((WWW_AUTHENTICATE, AUTH_SCHEME));
        }
        response.body(serde_json::to_vec(problem).unwrap_or_default())
    }
}

/// Builds a redirect for a leader-only request, with the target URL in `Location` and in the error detail.
/// `rewrite_url` maps the leader's URL to one that the client can reach. Returns `None` if the error names no leader.
pub fn redirect_to_leader(
    ApiError(problem): &ApiError,
    request: &HttpRequest,
    rewrite_url: impl Fn(String) -> String,
) -> Option<HttpResponse> {
    let internal_url = problem.leader.as_ref()?;
    let leader = rewrite_url(internal_url.clone());
    let location = format!("{leader}{}", request.uri());
    let mut problem = problem.clone();
    problem.detail = problem.detail.replace(internal_url, &location);
    problem.leader = Some(leader);
    let mut response = ApiError(problem).error_response();
    response.headers_mut().insert(LOCATION, HeaderValue::from_str(&location).ok()?);
    Some(response)
}

/// Error handler for invalid or oversized JSON bodies.
pub fn json_error(error: JsonPayloadError, _request: &HttpRequest) -> actix_web::Error {
    let code = match error {
        JsonPayloadError::OverflowKnownLength { .. } | JsonPayloadError::Overflow { .. } => ProblemCode::TooLarge,
        _ => ProblemCode::BadRequest,
    };
    let reason = match &error {
        JsonPayloadError::Deserialize(reason) => reason.to_string(),
        other => other.to_string(),
    };
    ApiError::new(code, format!("invalid request body: {reason}")).into()
}

/// Error handler for invalid query strings.
pub fn query_error(error: QueryPayloadError, request: &HttpRequest) -> actix_web::Error {
    let reason = match &error {
        QueryPayloadError::Deserialize(reason) => reason.to_string(),
        other => other.to_string(),
    };
    ApiError::new(ProblemCode::BadRequest, format!("invalid query for {}: {reason}", request.path())).into()
}

/// Returns the error for an oversized or interrupted body.
pub fn payload_error(error: &PayloadError, limit: usize) -> ApiError {
    match error {
        PayloadError::Overflow => {
            let detail = format!("the request body exceeds this route's limit of {limit} bytes");
            let mut problem = ProblemDetails::new(ProblemCode::TooLarge, detail);
            // In a size error, `have` is the limit.
            problem.have = Some(limit as u64);
            ApiError(problem)
        }
        other => ApiError::new(ProblemCode::BadRequest, format!("the upload was interrupted: {other}")),
    }
}

/// Returns the error for an upload that timed out.
pub fn upload_timeout_error(limit: Duration) -> ApiError {
    let detail = format!("the upload timed out after {} s (http.upload_s)", limit.as_secs_f64());
    ApiError::new(ProblemCode::TooSlow, detail)
}

pub async fn not_found(request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let detail = format!(
        "no route for {} {}; hint: GET {} for the list of routes",
        request.method(),
        request.path(),
        route::OPENAPI
    );
    Err(ApiError::new(ProblemCode::NotFound, detail))
}

pub async fn method_not_allowed(request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let detail = format!(
        "{} does not support {}; hint: GET {} for the list of routes",
        request.path(),
        request.method(),
        route::OPENAPI
    );
    Err(ApiError::new(ProblemCode::MethodNotAllowed, detail))
}

#[cfg(test)]
mod tests {
    use actix_web::body::MessageBody;
    use actix_web::test::TestRequest;
    use image_cloud_protocol::id::NodeId;

    use super::*;

    #[test]
    fn retry_after_is_rounded_up_to_seconds() {
        for (milliseconds, seconds) in [(100, "1"), (2_000, "2"), (2_001, "3")] {
            let problem = ProblemDetails::new(ProblemCode::Busy, "busy").retry_after(milliseconds);
            let response = ApiError(problem).error_response();
            assert_eq!(response.headers().get(RETRY_AFTER).unwrap(), seconds);
        }
    }

    #[test]
    fn redirect_uses_the_reachable_address_and_keeps_the_query() {
        let error = ApiError(ProblemDetails::not_leader(NodeId(2), "http://inner:8002".to_owned()));
        let request = TestRequest::with_uri("/path?add=1").to_http_request();
        let response = redirect_to_leader(&error, &request, |url| url.replace("inner", "outer")).unwrap();
        let location = "http://outer:8002/path?add=1";
        assert_eq!(response.headers().get(LOCATION).unwrap(), location);
        let body = response.into_body().try_into_bytes().unwrap();
        let problem: ProblemDetails = serde_json::from_slice(&body).unwrap();
        assert_eq!(problem.leader.as_deref(), Some("http://outer:8002"));
        assert!(problem.detail.ends_with(location), "{problem:?}");
    }
}
