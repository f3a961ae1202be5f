//! Cluster membership endpoints. Changes require the admin token.

use actix_web::{HttpResponse, web};
use image_cloud_base::protocol::membership::{MemberList, MembershipChangeRequest, MembershipChangeResponse, route};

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
/// The response is sent once the change is complete and any new member has caught up on the log. Unlike
/// `client members`, this endpoint does not check that another member has every stored image, so replacing or removing
/// a node can discard the only copy. First wait until `GET /api/v1/kept/status` on a remaining member reports
/// `is_current` and no `missing` images, or run `cloud-node ready`.
#[utoipa::path(post, path = route::MEMBERS, operation_id = "change_members", tag = "cluster", security(("admin_token" = [])),
    request_body = MembershipChangeRequest,
    responses((status = 200, description = "The change is complete", body = MembershipChangeResponse), MembershipErrors))]
pub async fn change(
    node: web::Data<Node>,
    change: SmallJsonBody<MembershipChangeRequest>,
) -> Result<HttpResponse, ApiError> {
    Ok(HttpResponse::Ok().json(node.membership.change(change.0).await?))
}
