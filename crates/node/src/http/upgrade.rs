//! The endpoint that finalizes a cluster upgrade.

use actix_web::{HttpResponse, web};
use image_cloud_protocol::job::route;
use image_cloud_protocol::status::ClusterUpgradeResponse;

use super::error::ApiError;
use super::openapi_errors::UpgradeErrors;
use crate::services::Node;

/// Finish an upgrade
///
/// Raises the cluster version to the newest release. After this, older binaries can no longer join the cluster or read
/// its data. Fails if any member still runs an older binary.
#[utoipa::path(post, path = route::UPGRADE, operation_id = "finish_upgrade", tag = "cluster", security(("admin_token" = [])),
    responses((status = 200, description = "Upgrade finished (or already finished)", body = ClusterUpgradeResponse), UpgradeErrors))]
pub async fn finish(node: web::Data<Node>) -> Result<HttpResponse, ApiError> {
    Ok(HttpResponse::Ok().json(node.membership.finish_upgrade().await?))
}
