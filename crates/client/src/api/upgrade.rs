//! Cluster upgrade API.

use std::time::Duration;

use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::status::ClusterUpgradeResponse;
use reqwest::Method;

use super::cluster_client::Cluster;
use super::error::ClientError;
use super::http;
use super::leader_search::AttemptTimeouts;

/// Request timeout. It is long because the leader queries every member.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);

impl Cluster {
    /// Raises the cluster version to that of the newest release in the cluster.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`](image_cloud_base::protocol::problem_details::ProblemCode::Conflict) while
    /// any member runs an older binary.
    pub async fn finish_upgrade(&self) -> Result<ClusterUpgradeResponse, ClientError> {
        let build = |base: &str| self.unsigned_request(Method::POST, &format!("{base}{}", route::UPGRADE));
        let timeouts = AttemptTimeouts { initial: UPGRADE_TIMEOUT, extended: UPGRADE_TIMEOUT };
        self.call_leader_with_timeouts(timeouts, build, http::read_json).await.map_err(|failure| failure.error)
    }
}
