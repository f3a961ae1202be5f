//! The health check of the share link port, with which a reverse proxy chooses a node.

use actix_web::web;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::status::NodeState;

use super::error::ApiError;
use crate::services::Node;
use crate::state::quorum::time_without_quorum;

/// Succeeds if the node can serve share links. During a simulated failure, the check waits until the node recovers, as
/// requests for share links do.
///
/// This port is public, so the response has no details. A call to the API's readiness check can delay a later shutdown.
/// A call to this check does not, because anyone can make one.
pub(super) async fn readyz(node: web::Data<Node>) -> Result<&'static str, ApiError> {
    if let Some(recovery) = node.shared.until_failure_ends() {
        recovery.await;
    }
    let is_active = node.shared.ledger_state() == NodeState::Active;
    if is_active && time_without_quorum(&node.shared).is_none() {
        return Ok("ready\n");
    }
    Err(ApiError::new(ProblemCode::NotActive, "this node cannot serve share links; hint: try another node"))
}
