//! Cluster upgrade API.

use std::time::Duration;

use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::status::Upgraded;
use reqwest::Method;

use super::cluster::Cluster;
use super::error::ClientError;
use super::http;
use super::leader_search::Patience;

/// Request timeout. It is long because the leader queries every member.
const ANSWER: Duration = Duration::from_secs(10);

impl Cluster {
    /// Raises the cluster version to that of the newest release in the cluster.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`](image_cloud_base::protocol::problem::ProblemCode::Conflict) while any
    /// member runs an older binary.
    pub async fn finish_upgrade(&self) -> Result<Upgraded, ClientError> {
        let build = |base: &str| self.unsigned(Method::POST, &format!("{base}{}", route::UPGRADE));
        let patience = Patience { first: ANSWER, later: ANSWER };
        self.at_leader_within(patience, build, http::json).await.map_err(|unanswered| unanswered.error)
    }
}
