//! Request authentication: verifies the user signature in the headers and checks the body against the signed hash.

use actix_web::http::header::AUTHORIZATION;
use actix_web::{HttpMessage, HttpRequest, web};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::id::RequestId;
use image_cloud_base::identity::{Authorization, SCHEME};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::ledger::RefusedWhy;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::user::{BodyHash, SIGNED_WITHIN_MS};
use serde::de::DeserializeOwned;

use super::body_limits;
use super::error::Refusal;
use crate::services::{Authenticated, Claim, Node, SignedHeader};

/// Returns the request's idempotency key, or a new ID if it has none.
pub fn request_id(node: &web::Data<Node>, request: &HttpRequest) -> Result<RequestId, Refusal> {
    let Some(value) = request.headers().get(route::REQUEST_ID) else { return Ok(node.fresh_id()) };
    let text = value.to_str().unwrap_or("(not text)");
    text.parse().map_err(|error| Refusal::new(ProblemCode::BadRequest, format!("{}: {error}", route::REQUEST_ID)))
}

/// Parses the signature headers without verifying them. Returns `None` for an unsigned request.
///
/// # Errors
/// Fails if the signature is malformed or the request has no ID.
pub fn claim(request: &HttpRequest) -> Result<Option<Claim>, Refusal> {
    let refused = |detail: String| Refusal::new(ProblemCode::SignatureRefused, detail);
    let header = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let Some((_, parameters)) =
        header.and_then(|text| text.split_once(' ')).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(SCHEME))
    else {
        return Ok(None);
    };
    let authorization = Authorization::parse(parameters).map_err(|error| refused(error.to_string()))?;
    let id = request.headers().get(route::REQUEST_ID).and_then(|value| value.to_str().ok()?.parse().ok());
    let id = id.ok_or_else(|| refused(format!("a signed request has an id of its own in {}", route::REQUEST_ID)))?;
    let path = request.uri().path_and_query().map_or_else(String::new, ToString::to_string);
    Ok(Some(Claim { authorization, id, method: request.method().to_string(), path }))
}

/// Like [`claim`], but rejects unsigned requests.
pub fn required_claim(request: &HttpRequest) -> Result<Claim, Refusal> {
    claim(request)?.ok_or_else(|| {
        let detail = format!(
            "{} {} needs a user's signature: `client` signs with the keys that `client register NAME` makes",
            request.method(),
            request.path()
        );
        Refusal::new(ProblemCode::SignatureRefused, detail)
    })
}

/// Checks that the body matches the signed hash.
pub fn check_body(claim: &Claim, body: &[u8]) -> Result<(), Refusal> {
    check_hash(claim, BodyHash::of(body))
}

/// Like [`check_body`], for a body that was hashed while streaming.
pub fn check_hash(claim: &Claim, body: BodyHash) -> Result<(), Refusal> {
    if claim.authorization.body == body {
        return Ok(());
    }
    Err(Refusal::new(ProblemCode::SignatureRefused, "the body is not the one that was signed"))
}

/// Authenticates a command and parses its JSON body. The ledger checks the signature's timestamp.
pub async fn signed_command<T: DeserializeOwned>(
    node: &web::Data<Node>,
    request: &HttpRequest,
    body: &body_limits::SmallBytes,
) -> Result<(Authenticated, T), Refusal> {
    check_and_parse(node, request, body, required_claim(request)?).await
}

/// Like [`signed_command`], for a query. A query creates no log entry, so this node checks the timestamp itself.
pub async fn signed_question<T: DeserializeOwned>(
    node: &web::Data<Node>,
    request: &HttpRequest,
    body: &body_limits::SmallBytes,
) -> Result<(Authenticated, T), Refusal> {
    let claim = required_claim(request)?;
    check_time(node, &claim)?;
    check_and_parse(node, request, body, claim).await
}

/// Authenticates a query without a body, including its timestamp.
pub async fn signed_read(node: &web::Data<Node>, request: &HttpRequest) -> Result<Authenticated, Refusal> {
    let claim = required_claim(request)?;
    check_body(&claim, &[])?;
    check_time(node, &claim)?;
    authenticated(node, request, claim).await
}

async fn check_and_parse<T: DeserializeOwned>(
    node: &web::Data<Node>,
    request: &HttpRequest,
    body: &body_limits::SmallBytes,
    claim: Claim,
) -> Result<(Authenticated, T), Refusal> {
    check_body(&claim, &body.0)?;
    // Check the signature before parsing the body.
    let signer = authenticated(node, request, claim).await?;
    Ok((signer, json(&body.0)?))
}

/// Verifies the signature and returns the signer.
pub async fn authenticated(
    node: &web::Data<Node>,
    request: &HttpRequest,
    claim: Claim,
) -> Result<Authenticated, Refusal> {
    // If the listener requires authentication on every route, `access::authorize` has already verified the signature.
    let known = request.extensions().get::<Authenticated>().copied();
    match known {
        Some(signer) => Ok(signer),
        None => Ok(node.rights.authenticate(claim).await?),
    }
}

/// Rejects a signature whose timestamp is too far from the current time. Used for requests that create no log entry to
/// compare it with.
pub fn check_time(node: &web::Data<Node>, claim: &Claim) -> Result<(), Refusal> {
    let (at, now) = (claim.authorization.at.0, node.rights.date().0);
    if at.abs_diff(now) <= SIGNED_WITHIN_MS {
        return Ok(());
    }
    let why = RefusedWhy::NotOfThisTime { now_unix_ms: now };
    Err(Refusal::new(ProblemCode::SignatureRefused, why.to_string()))
}

/// Parses a JSON request body.
pub fn json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(body).map_err(|error| {
        Refusal::new(ProblemCode::BadRequest, format!("the body is not what this route takes: {error}"))
    })
}

/// Decodes a base64 image header and pairs it with the request's signer.
pub fn signed_header(signer: Authenticated, header: &str) -> Result<SignedHeader, Refusal> {
    let header = BASE64_STANDARD.decode(header).map_err(|error| {
        Refusal::new(ProblemCode::BadRequest, format!("the header of the image is not base64: {error}"))
    })?;
    Ok(SignedHeader { signer, header })
}
