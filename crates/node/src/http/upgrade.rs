//! Finishes an upgrade of the cluster.

use actix_web::{HttpResponse, web};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::status::Upgraded;

use super::error::Refusal;
use super::openapi_errors::OfUpgrades;
use crate::services::Node;

/// Finish an upgrade
///
/// From now on the cluster works like its newest release: no older program can take part, or read the data. Refused as long as a member
/// runs one.
#[utoipa::path(post, path = route::UPGRADE, operation_id = "finish_upgrade", tag = "cluster", security(("admin_token" = [])),
    responses((status = 200, description = "It is done, or was before", body = Upgraded), OfUpgrades))]
pub async fn finish(node: web::Data<Node>) -> Result<HttpResponse, Refusal> {
    Ok(HttpResponse::Ok().json(node.membership.finish_upgrade().await?))
}
