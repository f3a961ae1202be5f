//! Links to pictures, for their owners. Whoever opens a link uses another port (`link_page/`).

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::inbox::LetterAnswer;
use image_cloud_base::protocol::share_links::{LinkMade, LinkRequest, Links, route};
use serde::Deserialize;
use utoipa::IntoParams;

use super::chunked_body::json;
use super::error::Refusal;
use super::openapi_errors::{OfSignedReads, OfSignedWrites};
use super::{auth, body_limits};
use crate::services::Node;

/// The caller's links
///
/// Those that work, each with its views.
#[utoipa::path(get, path = route::LINKS, operation_id = "links_list", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "Of this request")),
    security(("signature" = [])),
    responses((status = 200, description = "The oldest first", body = Links), OfSignedReads))]
pub async fn list(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, Refusal> {
    let signer = auth::signed_read(&node, &request).await?;
    let links = node.rights.links(signer).await?;
    json(&Links { address: node.link_place.address.clone(), links }, &request)
}

/// Make a link to pictures
///
/// The cluster has their kept files and the encrypted list by now. If the caller has a link with this id, the pictures are added to it.
#[utoipa::path(post, path = route::LINKS, operation_id = "links_make", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "The same in every attempt")),
    request_body = LinkRequest, security(("signature" = [])),
    responses((status = 200, description = "On the disks of a majority", body = LinkMade), OfSignedWrites))]
pub async fn make(
    node: web::Data<Node>,
    request: HttpRequest,
    body: body_limits::SmallBytes,
) -> Result<HttpResponse, Refusal> {
    let (signer, asked) = auth::signed_command::<LinkRequest>(&node, &request, &body).await?;
    let made = node.rights.make_link(signer, asked).await?;
    json(&node.link_place.made(made.number.unwrap_or_default()), &request)
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LinkQuery {
    /// The number of the link.
    number: u64,
}

/// Take a link back
///
/// From then on it opens nothing, not even a picture for which a view was spent.
#[utoipa::path(delete, path = route::LINKS, operation_id = "links_close", tag = "letters",
    params(("idempotency-key" = RequestId, Header, description = "The same in every attempt"), LinkQuery),
    security(("signature" = [])),
    responses((status = 200, description = "On the disks of a majority", body = LetterAnswer), OfSignedWrites))]
pub async fn close(
    node: web::Data<Node>,
    request: HttpRequest,
    query: web::Query<LinkQuery>,
) -> Result<HttpResponse, Refusal> {
    let signer = auth::signed_read(&node, &request).await?;
    json(&node.rights.close_link(signer, query.number).await?, &request)
}
