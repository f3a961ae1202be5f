//! Cluster upgrade API.

use image_cloud_protocol::job::route;
use image_cloud_protocol::status::ClusterUpgradeResponse;
use reqwest::Method;

use super::client_core::Hedging;
use super::cluster_client::Cluster;
use super::error::ClientError;
use super::http;
use super::leader::CallKind;

impl Cluster {
    /// Raises the cluster version to that of the newest release in the cluster.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`](image_cloud_protocol::problem_details::ProblemCode::Conflict) while
    /// any member runs an older binary.
    pub async fn finish_upgrade(&self) -> Result<ClusterUpgradeResponse, ClientError> {
        let build_request =
            |node_url: &str| self.unsigned_request(Method::POST, &format!("{node_url}{}", route::UPGRADE));
        let kind = CallKind::Write { advice: "repeat the command" };
        self.call_leader_with(kind, Hedging::OnSilence, build_request, http::read_json).await
    }
}
