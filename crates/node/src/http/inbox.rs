//! Inbox endpoints: view requests, image offers and user presence.
//!
//! The API calls inbox items "letters". A user's *presence* says where other users can connect to them, and is
//! published with an `Appear` request.

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::inbox::{
    InboxPage, InboxRequest, InboxResponse, MAX_INBOX_PAGE_SIZE, MAX_PRESENCE_ADDRESSES, route,
};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::MAX_VIEWS;
use serde::Deserialize;
use utoipa::IntoParams;

use super::error::ApiError;
use super::openapi_errors::{FencedWriteErrors, SignedReadErrors};
use super::owners::Fence;
use super::{body_limits, chunked_body, signature_auth};
use crate::services::Node;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct InboxPageUrlQuery {
    /// Return only items after this number.
    after: Option<u64>,
    /// Maximum number of items, up to 200.
    limit: Option<usize>,
}

/// List the caller's sent and received offers and requests
///
/// Includes pending and resolved items, which are retained for 30 days.
#[utoipa::path(get, path = route::INBOX, operation_id = "letters_list", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Unique ID of this request"), InboxPageUrlQuery),
    security(("signature" = [])),
    responses((status = 200, description = "One page; `more` indicates whether further pages exist", body = InboxPage), SignedReadErrors))]
pub async fn list(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<InboxPageUrlQuery>,
) -> Result<HttpResponse, ApiError> {
    let signer = signature_auth::authenticate_without_body(&node, &request).await?;
    let after = query.after.unwrap_or_default();
    let limit = query.limit.unwrap_or(MAX_INBOX_PAGE_SIZE);
    let page = node.inbox.list(signer, after, limit).await?;
    chunked_body::json(&page, &request)
}

/// Send or respond to an offer or request
///
/// Request views from the owner of an encrypted image, offer one of your own images, or approve, reject or withdraw an
/// item. Resending a pending item does not change its number. A request for a different number of views replaces the
/// pending one.
#[utoipa::path(post, path = route::INBOX, operation_id = "letters_write", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Request ID; reuse it in retries"), Fence),
    request_body = InboxRequest, security(("signature" = [])),
    responses((status = 200, description = "Committed on a majority of the nodes", body = InboxResponse), FencedWriteErrors))]
pub async fn write(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallRawBody,
) -> Result<HttpResponse, ApiError> {
    let (signer, inbox_request) = signature_auth::parse_signed_command::<InboxRequest>(&node, &request, &body).await?;
    validate(&inbox_request)?;
    let fence = Fence::of(&request)?;
    let response = node.inbox.submit(signer, inbox_request, fence.seen).await?;
    chunked_body::json(&response, &request)
}

fn validate(inbox_request: &InboxRequest) -> Result<(), ApiError> {
    let bad_request = |detail: String| Err(ApiError::new(ProblemCode::BadRequest, detail));
    match inbox_request {
        InboxRequest::Request { views, .. } | InboxRequest::Approve { views: Some(views), .. }
            if !(1..=MAX_VIEWS).contains(views) =>
        {
            bad_request(format!("views must be between 1 and {MAX_VIEWS}, found {views}"))
        }
        InboxRequest::Appear(presence) if presence.addresses.len() > MAX_PRESENCE_ADDRESSES => {
            bad_request(format!("addresses must have at most {MAX_PRESENCE_ADDRESSES} entries, in order of preference"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_approvals_have_one_to_a_million_views() {
        for (views, is_valid) in [(0, false), (1, true), (1_000_000, true), (1_000_001, false)] {
            assert_eq!(validate(&InboxRequest::Request { header: String::new(), views }).is_ok(), is_valid);
            assert_eq!(validate(&InboxRequest::Approve { number: 7, views: Some(views) }).is_ok(), is_valid);
        }
    }
}
