//! Finishes an upgrade of the cluster.

use std::time::Duration;

use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::status::Upgraded;
use reqwest::Method;

use super::cluster::Cluster;
use super::error::ClientError;
use super::http;
use super::leader_search::Patience;

/// How long the leader may take: it asks every member.
const ANSWER: Duration = Duration::from_secs(10);

impl Cluster {
    /// Raises the cluster to the level of its newest release.
    ///
    /// # Errors
    /// [`ClientError`]; [`ProblemCode::Conflict`](crate::protocol::problem::ProblemCode::Conflict) as long as a member runs an older
    /// program.
    pub async fn finish_upgrade(&self) -> Result<Upgraded, ClientError> {
        let build = |base: &str| self.unsigned(Method::POST, &format!("{base}{}", route::UPGRADE));
        let patience = Patience { first: ANSWER, later: ANSWER };
        self.at_leader_within(patience, build, http::json).await.map_err(|unanswered| unanswered.error)
    }
}
