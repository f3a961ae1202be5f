//! Cluster membership endpoints. Changes require the admin token.

use actix_web::{HttpRequest, HttpResponse, web};
use image_cloud_protocol::membership::{MemberList, MembershipChangeRequest, MembershipChangeResponse, route};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};

use super::body_limits::SmallJsonBody;
use super::error::ApiError;
use super::openapi_errors::{CommonErrors, MembershipErrors};
use crate::services::Node;

/// List the cluster members known to this node
#[utoipa::path(get, path = route::MEMBERS, operation_id = "members", tag = "cluster",
    responses((status = 200, description = "The members", body = MemberList), CommonErrors))]
pub async fn members(node: web::Data<Node>) -> Result<HttpResponse, ApiError> {
    Ok(HttpResponse::Ok().json(node.membership.list().await?))
}

/// Add, replace or remove a member
///
/// The response is sent once the change is complete and any new member has caught up on the log. Replacing or removing
/// a node fails with `conflict` if that node may hold the only copy of a stored image.
#[utoipa::path(post, path = route::MEMBERS, operation_id = "change_members", tag = "cluster", security(("admin_token" = [])),
    params(("x-if-membership" = Option<u64>, Header,
        description = "Apply the change only if the member list still has this `commit`, so that a late copy changes nothing"),
        ("x-allow-image-loss" = Option<bool>, Header,
        description = "Replace or remove the node even if it may hold the only copy of a stored image")),
    request_body = MembershipChangeRequest,
    responses(
        (status = 200, description = "The change is complete", body = MembershipChangeResponse),
        (status = 412, description = "`conflict`: the `X-If-Membership` precondition failed, or the membership changed during the request", body = ProblemDetails,
            content_type = "application/problem+json"),
        MembershipErrors,
    ))]
pub async fn change(
    node: web::Data<Node>,
    request: HttpRequest,
    change: SmallJsonBody<MembershipChangeRequest>,
) -> Result<HttpResponse, ApiError> {
    let expected_commit = parse_precondition(&request)?;
    let response = if allows_image_loss(&request)? {
        node.membership.change(change.0, expected_commit).await?
    } else {
        node.membership.change_unless_images_are_lost(&node.blobs, change.0, expected_commit).await?
    };
    Ok(HttpResponse::Ok().json(response))
}

fn allows_image_loss(request: &HttpRequest) -> Result<bool, ApiError> {
    let Some(value) = request.headers().get(route::ALLOW_IMAGE_LOSS) else { return Ok(false) };
    value.to_str().unwrap_or_default().parse().map_err(|_| {
        let detail = format!("{} is not a Boolean; hint: pass `true`, or omit the header", route::ALLOW_IMAGE_LOSS);
        ApiError::new(ProblemCode::BadRequest, detail)
    })
}

fn parse_precondition(request: &HttpRequest) -> Result<Option<u64>, ApiError> {
    let Some(value) = request.headers().get(route::IF_MEMBERSHIP) else { return Ok(None) };
    let Ok(commit) = value.to_str().unwrap_or_default().parse() else {
        let detail =
            format!("{} is not a number; hint: pass the `commit` from GET {}", route::IF_MEMBERSHIP, route::MEMBERS);
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    };
    Ok(Some(commit))
}
