//! Request authentication: verifies the user signature in the headers and checks the body against the signed hash.
//!
//! A *command* becomes a log entry, which the ledger (the replicated state) applies. A *query* only reads.

use actix_web::http::header::{AUTHORIZATION, AsHeaderName};
use actix_web::{HttpMessage, HttpRequest, web};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::{AUTH_SCHEME, AuthorizationHeader};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::job::route;
use image_cloud_protocol::ledger::LedgerError;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::user::{BodyHash, MAX_SIGNATURE_SKEW_MS};
use serde::de::DeserializeOwned;

use super::body_limits;
use super::error::ApiError;
use crate::services::{AuthenticatedUser, Node, SignedImageHeader, UnverifiedSignature, new_request_id};

/// Returns the request's idempotency key, or a new ID if it has none.
pub fn request_id(request: &HttpRequest) -> Result<RequestId, ApiError> {
    let Some(value) = request.headers().get(route::REQUEST_ID) else { return Ok(new_request_id()?) };
    let text = value.to_str().unwrap_or("(not text)");
    text.parse().map_err(|error| ApiError::new(ProblemCode::BadRequest, format!("{}: {error}", route::REQUEST_ID)))
}

/// Parses the signature headers without verifying them. Returns `None` for an unsigned request.
///
/// # Errors
/// Fails if the signature is malformed or the request has no ID.
pub fn parse_signature(request: &HttpRequest) -> Result<Option<UnverifiedSignature>, ApiError> {
    let signature_error = |detail: String| ApiError::new(ProblemCode::SignatureRefused, detail);
    let Some(header) = header_text(request, AUTHORIZATION) else { return Ok(None) };
    let Some((scheme, parameters)) = header.split_once(' ') else { return Ok(None) };
    if !scheme.eq_ignore_ascii_case(AUTH_SCHEME) {
        return Ok(None);
    }

    let authorization = AuthorizationHeader::parse(parameters).map_err(|error| signature_error(error.to_string()))?;
    let id = header_text(request, route::REQUEST_ID).and_then(|text| text.parse().ok());
    let id = id.ok_or_else(|| {
        signature_error(format!("a signed request requires a unique ID in the {} header", route::REQUEST_ID))
    })?;
    let path = request.uri().path_and_query().map_or_else(String::new, ToString::to_string);
    Ok(Some(UnverifiedSignature { authorization, id, method: request.method().to_string(), path }))
}

fn header_text(request: &HttpRequest, name: impl AsHeaderName) -> Option<&str> {
    request.headers().get(name)?.to_str().ok()
}

/// Like [`parse_signature`], but rejects unsigned requests.
pub fn require_signature(request: &HttpRequest) -> Result<UnverifiedSignature, ApiError> {
    parse_signature(request)?.ok_or_else(|| {
        let detail = format!(
            "{} {} requires a user's signature; hint: run `client register NAME` to create the keys that `client` \
             signs with",
            request.method(),
            request.path()
        );
        ApiError::new(ProblemCode::SignatureRefused, detail)
    })
}

/// Checks that the body matches the signed hash.
pub fn check_body(signature: &UnverifiedSignature, body: &[u8]) -> Result<(), ApiError> {
    check_hash(signature, BodyHash::from_body(body))
}

/// Like [`check_body`], for a body that was hashed while streaming.
pub fn check_hash(signature: &UnverifiedSignature, body_hash: BodyHash) -> Result<(), ApiError> {
    let signed_hash = &signature.authorization.body;
    if *signed_hash == body_hash {
        return Ok(());
    }
    Err(ApiError::new(ProblemCode::SignatureRefused, "the request body does not match the signed hash"))
}

/// Authenticates a command and parses its JSON body. The ledger checks the signature's timestamp.
pub async fn parse_signed_command<T: DeserializeOwned>(
    node: &web::Data<Node>,
    request: &HttpRequest,
    body: &body_limits::SmallRawBody,
) -> Result<(AuthenticatedUser, T), ApiError> {
    verify_and_parse(node, request, &body.0, require_signature(request)?).await
}

/// Like [`parse_signed_command`], for a large body.
pub async fn parse_large_signed_command<T: DeserializeOwned>(
    node: &web::Data<Node>,
    request: &HttpRequest,
    body: &body_limits::LargeRawBody,
) -> Result<(AuthenticatedUser, T), ApiError> {
    verify_and_parse(node, request, &body.0, require_signature(request)?).await
}

/// Like [`parse_signed_command`], for a query. A query creates no log entry, so this node checks the timestamp itself.
pub async fn parse_signed_query<T: DeserializeOwned>(
    node: &web::Data<Node>,
    request: &HttpRequest,
    body: &body_limits::SmallRawBody,
) -> Result<(AuthenticatedUser, T), ApiError> {
    let signature = require_signature(request)?;
    check_timestamp(node, &signature)?;
    verify_and_parse(node, request, &body.0, signature).await
}

/// Authenticates a query without a body, including its timestamp.
pub async fn authenticate_without_body(
    node: &web::Data<Node>,
    request: &HttpRequest,
) -> Result<AuthenticatedUser, ApiError> {
    let signature = require_signature(request)?;
    check_body(&signature, &[])?;
    check_timestamp(node, &signature)?;
    authenticate(node, request, signature).await
}

async fn verify_and_parse<T: DeserializeOwned>(
    node: &web::Data<Node>,
    request: &HttpRequest,
    body: &[u8],
    signature: UnverifiedSignature,
) -> Result<(AuthenticatedUser, T), ApiError> {
    check_body(&signature, body)?;
    // Check the signature before parsing the body.
    let signer = authenticate(node, request, signature).await?;
    Ok((signer, parse_json(body)?))
}

/// Verifies the signature and returns the signer.
pub async fn authenticate(
    node: &web::Data<Node>,
    request: &HttpRequest,
    signature: UnverifiedSignature,
) -> Result<AuthenticatedUser, ApiError> {
    // If the listener requires authentication on every route, the middleware has already verified the signature.
    let verified_signer = request.extensions().get::<AuthenticatedUser>().copied();
    match verified_signer {
        Some(signer) => Ok(signer),
        None => Ok(node.users.authenticate(signature).await?),
    }
}

/// Rejects a signature whose timestamp is too far from the current time. The ledger does this for requests
/// that create a log entry, so only other requests need this check.
pub fn check_timestamp(node: &web::Data<Node>, signature: &UnverifiedSignature) -> Result<(), ApiError> {
    let signed_at = signature.authorization.at.0;
    let cluster_time = node.raft.cluster_time().0;
    if signed_at.abs_diff(cluster_time) <= MAX_SIGNATURE_SKEW_MS {
        return Ok(());
    }
    let error = LedgerError::NotOfThisTime { now_unix_ms: cluster_time };
    Err(ApiError::new(ProblemCode::SignatureRefused, error.to_string()))
}

/// Parses a JSON request body.
pub fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body)
        .map_err(|error| ApiError::new(ProblemCode::BadRequest, format!("invalid request body: {error}")))
}

/// Decodes a base64 image header and pairs it with the request's signer.
pub fn decode_signed_header(signer: AuthenticatedUser, header_base64: &str) -> Result<SignedImageHeader, ApiError> {
    let header = BASE64_STANDARD.decode(header_base64).map_err(|error| {
        ApiError::new(ProblemCode::BadRequest, format!("the image header is not valid base64: {error}"))
    })?;
    Ok(SignedImageHeader { signer, header })
}
