//! Inbox endpoints: view requests, image offers and user presence.

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::inbox::{LETTERS_LIMIT, LetterAnswer, LetterRequest, Letters, MOST_ADDRESSES, route};
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::rights::MOST_VIEWS;
use serde::Deserialize;
use utoipa::IntoParams;

use super::chunked_body::json;
use super::error::Refusal;
use super::openapi_errors::{OfSignedReads, OfSignedWrites};
use super::{auth, body_limits};
use crate::services::Node;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LettersQuery {
    /// Return only items after this number.
    after: Option<u64>,
    /// Maximum number of items, up to 200.
    limit: Option<usize>,
}

/// List the caller's sent and received offers and requests
///
/// Includes pending and resolved items, which are retained for 30 days.
#[utoipa::path(get, path = route::LETTERS, operation_id = "letters_list", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Of this request"), LettersQuery),
    security(("signature" = [])),
    responses((status = 200, description = "A page; `more` says whether there are others behind it", body = Letters), OfSignedReads))]
pub async fn list(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<LettersQuery>,
) -> Result<HttpResponse, Refusal> {
    let signer = auth::signed_read(&node, &request).await?;
    let (after, limit) = (query.after.unwrap_or_default(), query.limit.unwrap_or(LETTERS_LIMIT));
    json(&node.rights.letters(signer, after, limit).await?, &request)
}

/// Send or respond to an offer or request
///
/// Request views from the owner of an encrypted image, offer one of your own images, or approve, reject or withdraw an
/// item. Resending a pending item keeps its number. A request for a different number of views replaces the pending one.
#[utoipa::path(post, path = route::LETTERS, operation_id = "letters_write", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "The same in every attempt")),
    request_body = LetterRequest, security(("signature" = [])),
    responses((status = 200, description = "On the disks of a majority", body = LetterAnswer), OfSignedWrites))]
pub async fn write(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallBytes,
) -> Result<HttpResponse, Refusal> {
    let (signer, asked) = auth::signed_command::<LetterRequest>(&node, &request, &body).await?;
    check(&asked)?;
    json(&node.rights.write_letter(signer, asked).await?, &request)
}

fn check(asked: &LetterRequest) -> Result<(), Refusal> {
    let bad = |detail: String| Err(Refusal::new(ProblemCode::BadRequest, detail));
    match asked {
        LetterRequest::Request { views, .. } | LetterRequest::Approve { views: Some(views), .. }
            if !(1..=MOST_VIEWS).contains(views) =>
        {
            bad(format!("views: 1 to {MOST_VIEWS} are expected, not {views}"))
        }
        LetterRequest::Appear(presence) if presence.addresses.len() > MOST_ADDRESSES => {
            bad(format!("addresses: at most {MOST_ADDRESSES} are kept, the best first"))
        }
        _ => Ok(()),
    }
}
