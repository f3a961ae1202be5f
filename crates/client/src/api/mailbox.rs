//! Exchanges messages through the mailbox of one node. The load generators of one test use it to find each other.

use image_cloud_protocol::mailbox::{MailboxMessage, MailboxRequest, ROUTE};
use reqwest::Method;

use super::{Cluster, NodeRequestError, http};

/// Sends `request` to the node at `address`, without a timeout. Requires the admin token.
///
/// # Errors
/// Fails if the connection fails or the node rejects the request.
pub async fn exchange(
    cluster: &Cluster,
    address: &str,
    request: &MailboxRequest,
) -> Result<Vec<MailboxMessage>, NodeRequestError> {
    let body = serde_json::to_vec(request).map_err(|error| NodeRequestError::Broken(error.to_string()))?;
    http::send_for_json(cluster.unsigned_request(Method::POST, &format!("{address}{ROUTE}")).body(body)).await
}
